"""Blocking functions wait while the system cannot start a thread."""

import subprocess
import sys

from tests.support.harness import REPO_ROOT
from tests.support.waiting import DEADLINE_S

# runs in its own process, whose limited address space leaves no room for the stack of a thread
SHORTAGE = """
import resource
import threading
from pathlib import Path

import pytest
import trio

from fs.threads import run_in_thread

async def main():
    limits = resource.getrlimit(resource.RLIMIT_AS)
    used_bytes = int(Path("/proc/self/statm").read_text().split()[0]) * resource.getpagesize()
    resource.setrlimit(resource.RLIMIT_AS, (used_bytes + (2 << 20), limits[1]))
    with pytest.raises(RuntimeError, match="start new thread"):
        threading.Thread(target=print).start()
    done = []
    async with trio.open_nursery() as nursery:
        nursery.start_soon(run_in_thread, done.append, 1)
        await trio.sleep(0.3)
        assert done == []
        resource.setrlimit(resource.RLIMIT_AS, limits)
    assert done == [1]

trio.run(main)
"""


def test_work_waits_while_no_thread_can_be_started() -> None:
    done = subprocess.run(
        [sys.executable, "-c", SHORTAGE],
        cwd=REPO_ROOT,
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
    )
    assert done.returncode == 0, done.stderr
    assert done.stderr.count("cannot start a thread") == 1
