"""A plugin that moves other tests from the plain lane into the direct one. pytest must have the library preloaded."""

import contextlib
import ctypes
import os
import signal

from fs.fuse.tickets import MARKS
from mount.system.preload import lane_variables
from mount.system.run_dir import RunDir
from tests.fs.direct.lib import attach
from tests.mount.run.lib import JobSite, Task
from tests.support.harness import Mount
from tests.support.waiting import wait_until

_used = set()


def _note_use(mount):
    with contextlib.suppress(FileNotFoundError):
        _used.update(
            path for path in mount.run_dir.glob(f"*/arena/{MARKS}") if any(path.read_bytes())
        )


def _kill_supervisors(mount):
    """Kills the supervisor with its standby, which would continue a job's mount."""
    os.killpg(os.getpgid(pid := mount.supervisor_pid), signal.SIGKILL)
    wait_until(lambda: not mount.answers(), "the end of the mount")
    return pid


def pytest_configure():
    mount, close, start, wait = Mount.mount, Mount.close, JobSite.start, Task.wait

    def mount_for_a_job(self, *arguments, **options):
        (run := RunDir(self.name, self.run_dir)).make()
        run.job_mark.touch()
        mount(self, *arguments, **options)
        attach(ctypes.CDLL(None), self)
        os.environ.update(lane_variables(run.arena, self.path.stat().st_dev))

    Mount.mount = mount_for_a_job
    Mount.kill_supervisor = _kill_supervisors
    Mount.close = lambda self: _note_use(self) or close(self)
    JobSite.start = lambda *arguments, **more: start(*arguments, "--force-plain", **more)
    Task.wait = lambda self: _note_use(self.node) or wait(self)  # a clean end erases the marks


def pytest_terminal_summary(terminalreporter):
    terminalreporter.write_line(f"{len(_used)} mounts have permitted direct writes")
