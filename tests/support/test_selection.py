"""Tests the choice of tests by `--changed`, `--long PART` and `--shard`."""

from __future__ import annotations

import argparse
import re
import shutil
import subprocess
import sys
from fnmatch import fnmatchcase

import pytest

from tests.support import changes
from tests.support.parts import LONG_PARTS, ROOT, Shard, files_of, suite_files
from tests.support.waiting import PROGRAM_S
from tests.upgrade.installing import PACKAGES


def test_each_source_folder_has_tests_of_its_own():
    sources = [path for package in PACKAGES for path in (ROOT / package).rglob("*.py")]
    folders = {path.parent.relative_to(ROOT) for path in sources}
    assert folders
    assert not [folder for folder in folders if not changes.patterns_of_folder(folder)]
    for folder, patterns in changes.FURTHER_TESTS.items():
        assert (ROOT / folder).is_dir()
        assert not [pattern for pattern in patterns.split() if not changes.expand(pattern)]


@pytest.mark.parametrize(
    ("changed", "chosen", "left_out"),
    [
        ("fs/fuse/direct.c", "fs/direct/test_permits.py", "fs/test_threads.py"),
        ("mount/lifecycle.py", "mount/test_lifecycle.py", "mount/cli/test_cli.py"),
        ("fs/policy/new [folder]/a b.py", "fs/policy/test_rules.py", "fs/test_threads.py"),
        ("SEMANTICS.md", "docs/test_semantics_doc.py", "deploy/test_files.py"),
        ("examples/deploy/helm/values.yaml", "deploy/test_files.py", "docs/test_layout.py"),
        ("tests/mount/test_drain.py", "mount/test_drain.py", "mount/test_memory.py"),
        (
            "tests/mount/cli/test_cli.py",
            "mount/cli/test_home_directories.py",
            "mount/cli/test_doctor.py",
        ),
        ("tests/s3/bucket.py", "cluster/test_soak.py", "fs/test_threads.py"),
    ],
)
def test_change_chooses_the_tests_near_it(changed, chosen, left_out):
    files = [file for pattern in changes.patterns_of(changed) for file in changes.expand(pattern)]
    assert f"tests/{chosen}" in files
    assert f"tests/{left_out}" not in files


def test_changes_are_all_work_beyond_the_upstream_or_main(tmp_path):
    def shell(script):
        commit = "commit() { git add -A; git -c user.name=a -c user.email=a@b commit -qm x; }\n"
        subprocess.run(["sh", "-ec", commit + script], cwd=tmp_path, check=True)

    shell("git init -qb main; for f in same edited old; do echo $f > $f; done")
    with pytest.raises(SystemExit, match="cannot compare with an upstream or main"):
        changes.changed_files(tmp_path)
    shell("echo ignored > .gitignore; commit; git branch work; touch theirs; commit")
    assert changes.changed_files(tmp_path) == ("main", [])
    shell("git switch -q work; touch committed; commit; git branch pushed")
    shell("git mv old new; echo more >> edited; touch ignored 'untracked é'")
    uncommitted = ["edited", "new", "old", "untracked é"]
    assert changes.changed_files(tmp_path) == ("main", ["committed", *uncommitted])
    shell("git branch -qu pushed")
    assert changes.changed_files(tmp_path) == ("pushed", uncommitted)


def test_help_of_the_script_installs_nothing(tmp_path):
    for tool in ("bash", "dirname", "sed"):
        (tmp_path / tool).symlink_to(shutil.which(tool))
    output = subprocess.check_output([ROOT / "tests/run.sh", "--help"], env={"PATH": tmp_path})
    assert b"--changed" in output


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
    assert "--shard=${{ matrix.shard }}/${{ strategy.job-total }}" in workflow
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
