"""A temporary mount for a benchmark.

Invariants:
- Its name contains the benchmark's pid, so the next benchmark removes the mount of one that was killed.
- Unmounting does not wait for the object store.
- Peak memory is VmHWM: everything that the worker has mapped, with libraries, but without files in the arena.
"""

import contextlib
import os
import re
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import msgspec

from fs.errors import CkptfsError
from mount import lifecycle
from mount.bench.targets import PREFIX
from mount.config.loader import LoadedSettings
from mount.config.settings import Settings
from mount.protocol import client
from mount.protocol.answers import Answer
from mount.protocol.requests import (
    EvictRequest,
    Request,
    StatusRequest,
    WaitRequest,
)
from mount.system import run_dir

NAME = "bench-{pid}-{label}"
UMOUNT_TIMEOUT_S = 60.0
REPLY_TIMEOUT_S = 60.0  # the mount reports progress more often than this
DURABLE_TIMEOUT_S = 1800.0
WORKER_TIMEOUT_S = 20.0
_RESET_PEAK = "5"


class PrivateMount:
    """A mount whose files survive `umount(discard=False)` until the next `mount()`."""

    def __init__(self, path: Path, settings: Settings) -> None:
        self.path = path
        self.run = run_dir.RunDir(settings.name)
        self.settings = settings

    def mount(self) -> float:
        """Mounts, and returns the seconds until the mount answers. Raises CkptfsError."""
        start_s = time.perf_counter()
        lifecycle.mount(str(self.path), LoadedSettings(self.settings, {}, None, []))
        return time.perf_counter() - start_s

    def umount(self, *, discard: bool) -> None:
        """Unmounts. *discard*: delete the files. Raises CkptfsError."""
        lifecycle.umount(
            str(self.path),
            timeout_s=UMOUNT_TIMEOUT_S,
            force=True,
            discard=discard,
            check_pending=False,
        )

    def umount_with_listing(self) -> None:
        """Unmounts so that the next mount need not ask the store for names. That takes one stored file."""
        os.listdir(self.path)
        (self.path / "listed").touch()
        self.wait_durable()
        self.umount(discard=False)

    def wait_durable(self, name: str = "") -> None:
        """Waits until a file, or everything, is uploaded. Raises CkptfsError on a timeout, or if no rule uploads it."""
        answer = self._ask(WaitRequest(os.fsencode(name), DURABLE_TIMEOUT_S))
        if answer.timed_out or answer.skipped_count:
            reason = answer.unsaved[0].reason if answer.unsaved else "unknown reason"
            raise CkptfsError(
                f"{self.path / name}: not uploaded within {DURABLE_TIMEOUT_S:.0f} s: {reason}"
            )

    def evict(self, name: str) -> None:
        """Frees the memory of an uploaded file. Raises CkptfsError."""
        answer = self._ask(EvictRequest(os.fsencode(name)))
        if answer.results:
            raise CkptfsError(f"cannot evict {self.path / name}: {answer.results[0].text}")

    def count_pending(self) -> int:
        """Returns the number of changes that are not uploaded."""
        status = client.ask(self.run.control, StatusRequest(), REPLY_TIMEOUT_S).status
        return int(status["durable"]["pending_objects"])

    def _ask[AnswerT: Answer](self, request: Request[AnswerT]) -> AnswerT:
        return client.ask(self.run.control, request, REPLY_TIMEOUT_S)

    def reset_peak(self) -> None:
        """Resets the worker's peak to its current memory. Has no effect without root."""
        with contextlib.suppress(PermissionError):
            Path(f"/proc/{self._worker_pid()}/clear_refs").write_text(_RESET_PEAK)

    def peak_bytes(self) -> int:
        """Returns the worker's peak memory."""
        pid = self._worker_pid()
        for line in Path(f"/proc/{pid}/status").read_text().splitlines():
            if line.startswith("VmHWM:"):
                return int(line.split()[1]) << 10
        raise CkptfsError(f"/proc/{pid}/status has no VmHWM: cannot measure memory")

    def _worker_pid(self) -> int:
        deadline_s = time.monotonic() + WORKER_TIMEOUT_S
        while time.monotonic() < deadline_s:
            state = self.run.supervisor()
            if state is not None and state.worker_pid is not None:
                return state.worker_pid
            time.sleep(0.01)
        raise CkptfsError(
            f"{self.path}: no worker within {WORKER_TIMEOUT_S:.0f} s; see {self.run.log}"
        )


@contextlib.contextmanager
def private_mount(settings: Settings, label: str) -> Iterator[PrivateMount]:
    """Mounts in a temporary directory; unmounts and deletes everything at the end. Raises CkptfsError."""
    _remove_stale()
    named = msgspec.structs.replace(settings, name=NAME.format(pid=os.getpid(), label=label))
    path = Path(tempfile.mkdtemp(prefix=f"{PREFIX}{os.getpid()}-{label}-"))
    mounted = PrivateMount(path, named)
    try:
        mounted.mount()
        yield mounted
    finally:
        _discard(mounted.run)
        with contextlib.suppress(OSError):
            path.rmdir()


def _discard(run: run_dir.RunDir) -> None:
    if run.is_live() or run.has_data():
        lifecycle.umount(
            run.name, timeout_s=UMOUNT_TIMEOUT_S, force=True, discard=True, check_pending=False
        )
    elif run.path.exists():
        lifecycle.discard_arena(run)


def _remove_stale() -> None:
    for run in run_dir.all_run_dirs():
        match = re.fullmatch(NAME.format(pid=r"(\d+)", label="[a-z]+"), run.name)
        if match and not Path(f"/proc/{match[1]}").exists():
            mountpoint = run.mountpoint()
            _discard(run)
            with contextlib.suppress(OSError):
                os.rmdir(mountpoint)
