"""Mounts the minimal filesystem (mount.bench.mounts.minimal_fs) for the duration of a benchmark."""

import contextlib
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from fs.errors import CkptfsError
from mount.bench.targets import temporary_directory
from mount.system import fuse_device, isolated, mounts

START_TIMEOUT_S = 60.0


@contextlib.contextmanager
def mount_baseline() -> Iterator[Path]:
    """Yields the mountpoint. Raises CkptfsError if the filesystem does not start."""
    with temporary_directory(Path(tempfile.gettempdir()).resolve()) as path:
        command = isolated.command("mount.bench.mounts.minimal_fs", str(path))
        # in its own session, so that it still serves while the benchmark cleans up after Ctrl-C
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, start_new_session=True)
        try:
            deadline_s = time.monotonic() + START_TIMEOUT_S
            while mounts.mount_at(str(path)) is None:
                if process.poll() is not None or time.monotonic() > deadline_s:
                    raise CkptfsError("cannot mount the minimal filesystem: run without --baseline")
                time.sleep(0.02)
            yield path
        finally:
            process.kill()
            process.wait()
            if mounts.mount_at(str(path)) is not None:
                fuse_device.unmount(str(path), detach=True)
