"""Tests that the suite reports errors in threads, destructors and daemons, and skipped tests in CI."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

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


def test_thread_errors_and_skips_in_ci_are_failures(tmp_path: Path) -> None:
    path = tmp_path / "test_sample.py"
    path.write_text(TESTS)
    options = ("-c", REPO_ROOT / "pyproject.toml", "--rootdir", tmp_path, "-p", "tests.conftest")
    output = subprocess.run(
        [sys.executable, "-m", "pytest", *options, "-p", "no:cacheprovider", path],
        cwd=REPO_ROOT,
        env=os.environ | {"CI": "true"},
        capture_output=True,
        text=True,
        timeout=PROGRAM_S,
    ).stdout
    assert "3 failed, 1 passed, 1 xfailed, 2 errors" in output, output
    for noticed in ("in a thread", "in a destructor", "in a daemon", "when skipped", "when marked"):
        assert f"noticed {noticed}" in output
