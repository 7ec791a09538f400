"""Tests that tests/tiers.txt names existing tests, that the short tier covers the product, and which tier runs."""

import json
import re
import subprocess
import sys

import pytest

from tests.docs.test_semantics_doc import guarantees
from tests.support.harness import LANES, REPO_ROOT
from tests.support.tiers import LONG_VARIABLE, listed_tiers, names_of, only_long, tier_of
from tests.support.waiting import PROGRAM_S

# Patterns for the IDs of tests.
LANE_TESTS = [*(rf"fs/posix/.*\[{lane}" for lane in LANES), "fs/direct/"]
FRAMEWORK_TESTS = [
    *(rf"frameworks/test_{file}\.py" for file in ("torch", "distributed", "hyperpod")),
    *(f"frameworks/.*::test_{name}" for name in ("transformers", "lightning", "accelerate")),
    *(f"frameworks/.*::test_{name}" for name in ("safetensors", "h5py", "zarr", "numpy", "sqlite")),
    "test_mapped_and_chunked",  # TensorStore
]
COLLECT = """
import json, pathlib, sys, pytest

class Recorder:
    def pytest_collection_finish(self, session):
        tests = {item.nodeid: bool(item.get_closest_marker("mount")) for item in session.items}
        pathlib.Path(sys.argv[1]).write_text(json.dumps(tests))

sys.exit(pytest.main(["tests", "--collect-only", "-qq"], plugins=[Recorder()]))
"""

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def is_real(tmp_path_factory) -> dict[str, bool]:
    """Says for each test of the default tier whether it uses a real mount or service."""
    path = tmp_path_factory.mktemp("tiers") / "tests.json"
    command = "env", "-u", LONG_VARIABLE, sys.executable, "-c", COLLECT, path
    subprocess.run(command, cwd=REPO_ROOT, check=True, timeout=PROGRAM_S)
    return json.loads(path.read_text())


@pytest.fixture(scope="module")
def cases(is_real) -> dict[str, list[str]]:
    """The IDs of the default tier, by the name of their function or class."""
    by_name: dict[str, list[str]] = {}
    for test in is_real:
        for name in test.partition("[")[0].split("::")[1:]:
            by_name.setdefault(name, []).append(test)
    return by_name


def test_table_names_only_tests_of_the_default_tier(is_real):
    stale = listed_tiers().keys() - {name for test in is_real for name in names_of(test)}
    assert not stale, f"rename or remove these in tests/tiers.txt: {sorted(stale)}"


def test_each_claim_has_a_test_in_the_default_tier(cases):
    for guarantee in guarantees():
        for claim in guarantee.partition("<!--")[2].split(";"):
            assert cases.keys() & claim.split(), guarantee


def test_each_guarantee_has_a_real_test_in_the_short_tier(is_real, cases):
    """Another test counts only if the default tier has no real one for the guarantee."""
    for guarantee in guarantees():
        tests = [test for name in re.findall(r"\w+", guarantee) for test in cases.get(name, ())]
        best = list(filter(is_real.get, tests)) or tests
        assert "short" in map(tier_of, best), f"list one as short in tests/tiers.txt: {best}"


@pytest.mark.parametrize("pattern", LANE_TESTS + FRAMEWORK_TESTS)
def test_each_lane_and_framework_is_in_the_short_tier(is_real, pattern):
    tests = [test for test in is_real if is_real[test] and re.search(pattern, test)]
    assert "short" in map(tier_of, tests), f"list one as short in tests/tiers.txt: {tests}"


SAMPLE = {
    "pytest.ini": "[pytest]\nmarkers = long",
    "conftest.py": "from tests.support import tiers\ntiers.TABLE = tiers.Path('tiers.txt')",
    "tiers.txt": "rest  test_a.py\nshort test_a.py::test_a[1]\nrest  test_b.py::test_b",
    "test_a.py": "import pytest\n@pytest.mark.parametrize('n', [1, 2])\ndef test_a(n): ...",
    "test_b.py": "import pytest\ndef test_b(): ...\ndef test_new(): ...\n@pytest.mark.long\ndef test_long(): ...",
}


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("-n1", "a[1] new"),
        ("--rest", "a[2] b"),
        (".", "a[1] a[2] b new"),
        ("-k test_b", "b new"),
        only_long("--short test_b.py", "new"),
        only_long("--long", "a[1] a[2] b new long"),
    ],
)
def test_arguments_choose_the_tier(tmp_path, arguments, expected):
    for name, text in SAMPLE.items():
        (tmp_path / name).write_text(text)
    command = ["env", f"PYTHONPATH={REPO_ROOT}", sys.executable, "-m", "pytest", "-rp"]
    command += ["-p", "tests.conftest", "-p", "no:anyio", "-p", "no:zarr", *arguments.split()]
    output = subprocess.check_output(command, cwd=tmp_path, text=True, timeout=PROGRAM_S)
    assert re.findall(r"PASSED .*::test_(.*)", output) == expected.split()
