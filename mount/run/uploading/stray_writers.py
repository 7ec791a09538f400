"""Ends the processes that a command has left behind with an open output, like `nvidia-smi -l > gpu.txt &`.

Slurm would kill them at the end of the step. But the step waits for the upload, and the upload for their files.
Outside of a step they would have finished, so the job then fails.

Invariants:
- Only processes with CKPTFS_DIR in their environment and a writable descriptor on the mount are killed.
- None is killed while one of them may be writing weights.
"""

import contextlib
import os
import re
import signal
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from fs.checkpoints.kinds import WEIGHTS, kind_of
from fs.errors import CkptfsError
from mount.console.output import say_warnings
from mount.protocol.calls import ask_within, path_of
from mount.protocol.client import CLIENT_S
from mount.protocol.requests import UnsavedRequest
from mount.system import mounts
from mount.system.run_dir import RunDir

POLL_S = 0.5
_ARCHIVES = tuple(".tar .tgz .gz .bz2 .xz .zst .lz4 .zip".split())
_DESCRIPTOR = re.compile(rb"pos:\s+(\d+)\nflags:\s+(\d+)\nmnt_id:\s+(\d+)")


class _Output(NamedTuple):
    """A writable descriptor."""

    pid: int
    fd: int
    path: str
    offset: int

    def may_be_weights(self, stored: tuple[str, ...]) -> bool:
        """*stored*: the ends of the paths that the mount stores while they are open."""
        if self.path.endswith(_ARCHIVES):
            return True  # tar cz step_9 > final.tgz &
        if self.fd in (1, 2) or self.path.endswith(stored):
            return kind_of(self.path) is WEIGHTS
        return kind_of(self.path, self.offset, in_save=True) is WEIGHTS


@contextlib.contextmanager
def ended_after(run: RunDir, patience_s: float) -> Iterator[set[str]]:
    """Kills the monitors of a mount if the block takes over *patience_s*. Yields the set that gets their files."""
    done, told = threading.Event(), set[str]()
    threading.Thread(target=_end_monitors, args=(run, patience_s, done, told), daemon=True).start()
    try:
        yield told
    finally:
        done.set()


def _end_monitors(run: RunDir, patience_s: float, done: threading.Event, told: set[str]) -> None:
    mount = None
    if not done.wait(patience_s):
        with contextlib.suppress(CkptfsError, OSError):
            mount = mounts.info_at(str(run.mountpoint()))
    if mount is None:
        return
    while not done.is_set() and (outputs := _find_outputs(mount.device)):
        stored = _stored_while_open(run) if any(one.may_be_weights(()) for one in outputs) else ()
        if not any(output.may_be_weights(stored) for output in outputs):
            for path in sorted({output.path for output in outputs} - told):
                told.add(path)
                remedy = "end it, or wait for it, in your script"
                say_warnings(
                    [f"{path}: killing a background process that still writes it; {remedy}"]
                )
            for pid in sorted({output.pid for output in outputs}):
                with contextlib.suppress(OSError):
                    os.kill(pid, signal.SIGKILL)  # after SIGTERM, half a save could look finished
        done.wait(POLL_S)


def _stored_while_open(run: RunDir) -> tuple[str, ...]:
    with contextlib.suppress(CkptfsError):
        unsaved = ask_within(run, UnsavedRequest(), CLIENT_S).unsaved
        return tuple(f"/{path_of(report.key)}" for report in unsaved if report.is_output)
    return ()


def _find_outputs(device: str) -> list[_Output]:
    outputs = []
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
        with contextlib.suppress(OSError):
            if b"\0CKPTFS_DIR=" in b"\0" + Path(f"/proc/{pid}/environ").read_bytes():
                outputs += list(_outputs_of(pid, device))
    return outputs


def _outputs_of(pid: int, device: str) -> Iterator[_Output]:
    rows = map(bytes.split, Path(f"/proc/{pid}/mountinfo").read_bytes().splitlines())
    mount_ids = {row[0] for row in rows if row[2:3] == [device.encode()]}
    for fd in os.listdir(f"/proc/{pid}/fdinfo"):
        with contextlib.suppress(FileNotFoundError):
            fields = _DESCRIPTOR.match(Path(f"/proc/{pid}/fdinfo/{fd}").read_bytes())
            if fields and fields[3] in mount_ids and int(fields[2], 8) & os.O_ACCMODE:
                path = os.readlink(f"/proc/{pid}/fd/{fd}").removesuffix(" (deleted)")
                yield _Output(pid, int(fd), path, int(fields[1]))
