"""The supervisor at moments that a real worker passes too quickly."""

import os
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

from fs.syscalls import seqpacket_pair
from mount.daemon.supervision.worker_process import Worker
from tests.support.harness import Mount, kill_pid, pid_alive
from tests.support.waiting import wait_until


def test_last_message_of_a_dead_worker_is_received():
    ours, theirs = seqpacket_pair()
    worker = Worker(ours, None)
    worker.send({"type": "serve"})  # never read
    theirs.send(b'{"type": "failed", "error": "why"}')
    theirs.close()
    assert worker.receive() == [{"type": "failed", "error": "why"}]
    assert worker.receive() is None
    worker.close()


@pytest.mark.mount
@pytest.mark.parametrize("has_file", [True, False])
def test_sigterm_right_after_the_mount_keeps_files(has_file):
    """A job can write before the supervisor knows that the worker serves. Only an empty new arena is removed."""
    mount = Mount.prepare(env={"CKPTFS_NO_REPORT": "1"})
    command = "mount", str(mount.path), "--size", "1GiB", "--name", mount.name
    try:
        with ThreadPoolExecutor() as pool:
            mounting = pool.submit(mount.cli, *command, check=False)
            wait_until(lambda: os.path.ismount(mount.path), "the mount")
            if has_file:
                (mount.path / "f").write_text("saved")
            wait_until((mount.run_dir / mount.name / "state.json").exists, "the supervisor's pid")
            supervisor_pid = mount.supervisor_pid
            kill_pid(supervisor_pid, signal.SIGTERM)
            assert mounting.result().returncode == 1
        wait_until(lambda: not pid_alive(supervisor_pid), "the supervisor's exit")
        assert (mount.run_dir / mount.name / "index/index.sqlite").exists() == has_file
        del mount.env["CKPTFS_NO_REPORT"]
        mount.mount()
        assert [file.read_text() for file in mount.path.iterdir()] == ["saved"] * has_file
    finally:
        mount.close()
