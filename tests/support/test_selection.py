"""Tests the choice of tests by `--long PART` and `--shard`."""

import argparse
import re
import shutil
import subprocess
import sys
from fnmatch import fnmatchcase

import pytest

from tests.support.parts import LONG_PARTS, ROOT, Shard, files_of, suite_files
from tests.support.waiting import PROGRAM_S


def test_help_of_the_script_installs_nothing(tmp_path):
    for tool in ("bash", "dirname", "sed"):
        (tmp_path / tool).symlink_to(shutil.which(tool))
    output = subprocess.check_output([ROOT / "tests/run.sh", "--help"], env={"PATH": tmp_path})
    assert b"--quick" in output


def test_each_file_is_in_exactly_one_long_part(request):
    parts = {part: files_of(part) for part in LONG_PARTS}
    files = sorted(file for files in parts.values() for file in files)
    assert files == suite_files()
    assert {item.nodeid.partition("::")[0] for item in request.session.items} <= set(files)
    manual = (ROOT / "docs/CONTRIBUTING.md").read_text()
    for part, patterns in LONG_PARTS.items():
        assert f"`{part}`" in manual
        for pattern in patterns.split():
            assert any(fnmatchcase(file, f"tests/{pattern}") for file in parts[part]), pattern


def test_workflow_runs_each_file_in_exactly_one_shard():
    workflow = (ROOT / ".github/workflows/tests.yml").read_text()
    assert "run.sh tests --shard=${{ matrix.shard }}/${{ strategy.job-total }}" in workflow
    numbers = re.search(r"shard: \[(.*)\]", workflow)[1].split(", ")
    shards = [Shard.parse(f"{number}/{len(numbers)}") for number in numbers]
    files = suite_files()
    assert sorted(file for shard in shards for file in filter(shard.has, files)) == files


@pytest.mark.parametrize("text", ["", "1", "0/4", "5/4", "1/0", "-1/4", "1/4/2", "a/b"])
def test_shard_that_does_not_exist_is_refused(text):
    with pytest.raises(argparse.ArgumentTypeError, match="is no shard"):
        Shard.parse(text)


@pytest.mark.slow
def test_shards_of_a_part_have_what_the_long_tier_adds(tmp_path):
    marked = "import pytest\ndef test_short(): ...\n@pytest.mark.long\ndef test_long(): ..."
    scaled = "from tests.support.tiers import by_tier\ndef test_scaled(): ..."
    (tmp_path / "test_a.py").write_text(marked)
    (tmp_path / "test_c.py").write_text(scaled)

    def collect(shard):
        command = [sys.executable, "-m", "pytest", "-c", "pyproject.toml", "-p", "tests.conftest"]
        command += [tmp_path, f"--rootdir={tmp_path}", "--collect-only", "-q"]
        command += ["--long", "--beyond-default", f"--shard={shard}"]
        output = subprocess.check_output(command, cwd=ROOT, text=True, timeout=PROGRAM_S)
        return re.findall(r"::(\w+)", output)

    assert sorted(map(collect, ("1/2", "2/2"))) == [["test_long"], ["test_scaled"]]
