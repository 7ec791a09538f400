"""Tests that the suite reports errors in threads, destructors and daemons, and skips in CI, and keeps evidence."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import daemon_logs, evidence
from tests.support.harness import REPO_ROOT
from tests.support.waiting import PROGRAM_S

TESTS = """
import threading
import pytest
from tests.support.harness import Mount

def test_thread():
    def check():
        assert not "noticed in a thread"
    thread = threading.Thread(target=check)
    thread.start()
    thread.join()

def test_destructor():
    class Broken:
        def __del__(self):
            raise ValueError("noticed in a destructor")
    Broken()

def test_skipped():
    pytest.skip("noticed when skipped")

@pytest.mark.skipif(True, reason="noticed when marked")
def test_marked(): ...

@pytest.mark.mount
@pytest.mark.expects_traceback("KeyError")
def test_daemon():
    mount = Mount.prepare()
    log = mount.run_dir / mount.name / "log"
    log.parent.mkdir(parents=True)
    head = "ERROR failed\\nTraceback (most recent call last):\\n  File x\\n"
    log.write_text(f"{head}KeyError\\n{head}ValueError: noticed in a daemon\\n")
    mount.close()

@pytest.mark.xfail
def test_expected():
    raise ValueError
"""


FAILURES = """
import os, signal, time
import pytest
from tests.mount.run.conftest import site
from tests.support.daemon_logs import KEPT_BYTES
from tests.support.harness import Mount

pytestmark = pytest.mark.mount

@pytest.fixture
def daemon(request):
    mount = Mount.prepare()
    request.addfinalizer(mount.close)
    (mount.run_dir / "x").mkdir(parents=True)
    (mount.run_dir / "x/log").write_text("." * 2 * KEPT_BYTES + f"logged by {request.node.name}")
    return mount

@pytest.fixture
def bad_start(daemon):
    daemon.close()
    raise ValueError

@pytest.fixture
def bad_end():
    yield
    raise ValueError

def test_passes(daemon): ...

@pytest.mark.xfail
def test_expected(daemon):
    raise ValueError

@pytest.mark.xfail
def test_unexpected(daemon): ...

def test_setup(bad_start): ...

def test_teardown(bad_end, daemon): ...

@pytest.mark.timeout(1, func_only=True)
def test_timeout(daemon):
    time.sleep(600)

def test_ended(site, make_mount, own_etcd):
    site.start("echo the job has printed").succeeds()
    make_mount().umount()
    own_etcd(1).close()
    assert not site.leftovers()
    raise ValueError

def test_interrupt(daemon):
    signal.signal(signal.SIGINT, signal.default_int_handler)
    os.kill(os.getpid(), signal.SIGINT)
    time.sleep(600)
"""


def run_pytest(tmp_path: Path, tests: str, *arguments: str) -> str:
    path = tmp_path / "test_sample.py"
    path.write_text(tests)
    options = ("-c", REPO_ROOT / "pyproject.toml", "--rootdir", tmp_path, "-p", "tests.conftest")
    return subprocess.run(
        [sys.executable, "-m", "pytest", *options, "-p", "no:cacheprovider", path, *arguments],
        cwd=REPO_ROOT,
        env=os.environ | {"CI": "true", "CKPTFS_SEED": "77"},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=PROGRAM_S,
    ).stdout


def test_thread_errors_and_skips_in_ci_are_failures(tmp_path: Path) -> None:
    output = run_pytest(tmp_path, TESTS)
    assert "3 failed, 1 passed, 1 xfailed, 2 errors" in output, output
    for noticed in ("in a thread", "in a destructor", "in a daemon", "when skipped", "when marked"):
        assert f"noticed {noticed}" in output


@pytest.mark.services
@pytest.mark.usefixtures("make_mount", "own_etcd")  # for their reasons to skip
@pytest.mark.parametrize("processes", ["0", pytest.param("1", marks=pytest.mark.long)])
def test_each_kind_of_failure_leaves_its_evidence(tmp_path: Path, processes: str) -> None:
    failures = tmp_path / evidence.DIRECTORY
    for number in range(evidence.KEPT_TESTS):
        (failures / f"1999-{number:02}").mkdir(parents=True)
    output = run_pytest(tmp_path, FAILURES, "-n", processes)
    kept = {path.name.rpartition("test_")[2]: path for path in failures.glob("*test_*")}
    assert kept.keys() == {"unexpected", "setup", "teardown", "timeout", "ended", "interrupt"}
    assert len(os.listdir(failures)) == evidence.KEPT_TESTS and not (failures / "1999-00").exists()
    for name, directory in kept.items():
        files = {path.name: path.read_text() for path in directory.iterdir()}
        assert f"kept in {directory}\n" in output
        assert re.search(r"CKPTFS_SEED=77 .*\nload: \d", files.pop("report.txt"))
        if name == "ended":
            for source in ("job-.*-log", r"t\d+-log", "m0-log", "output-0"):
                (text,) = (files[file] for file in files if re.search(f"{source}$", file))
                assert text.splitlines()[-1] in output
        else:
            (text,) = files.values()
            assert text.endswith(f"logged by test_{name}") and len(text) == daemon_logs.KEPT_BYTES
            assert f".logged by test_{name}" in output
