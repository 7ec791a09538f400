"""The name, the directories and the locks of a job's mount on one node.

Invariants:
- Jobs with the same object store get the same path, so that absolute paths in their checkpoints stay valid.
- Only one `ckptfs run` at a time uses a name.
"""

import contextlib
import fcntl
import hashlib
import os
import stat
import time
from collections.abc import Iterator
from pathlib import Path

from fs import presence
from fs.errors import CkptfsError
from mount.config.settings import Settings
from mount.lifecycle import MountBusy
from mount.run.node.processes import pause_start
from mount.run.node.start_waits import FIRST_NOTICE_S, WaitNotice
from mount.run.scheduler.step import UNKNOWN_LAUNCHER, JobStep
from mount.system import namespaces
from mount.system.run_dir import RunDir, base_dir
from mount.system.shared_state import EARLIER_STATE

LOCK_POLL_S = 0.1


def job_name(settings: Settings, step: JobStep) -> str:
    """Returns the name of the mount."""
    if settings.name:
        return settings.name
    if settings.durable and not settings.read_only:
        return store_name(settings)
    return f"job-{step.job}-{step.step}" if step.step else f"job-{os.getpid()}"


def store_name(settings: Settings) -> str:
    """Returns the default name of the jobs that write to a store."""
    store = f"{settings.s3.get('endpoint_url') or ''} {settings.durable.rstrip('/')}"
    return f"job-{hashlib.sha256(os.fsencode(store)).hexdigest()[:12]}"


def default_mountpoint(name: str) -> Path:
    """Returns a path that is the same on all nodes, whatever TMPDIR is. Raises CkptfsError, OSError."""
    make_private(_top(), _base_mode(), "remove it, or pass --mountpoint")
    return _top() / name


def remove_default_mountpoint(run: RunDir) -> None:
    """Removes the empty directory of a mount, unless the user has chosen it."""
    path = Path(run.mountpoint())
    if path.parent == _top().resolve() or path == run.hidden_mountpoint:
        with contextlib.suppress(OSError):
            os.rmdir(run.mountpoint())


def _top() -> Path:
    return Path(f"/tmp/ckptfs-{os.getuid()}")


def _base_mode() -> int:
    return 0o711 if os.getuid() == 0 else 0o700  # as in mount.system.run_dir


def make_private(path: Path, mode: int = 0o700, remedy: str = "remove it") -> None:
    """Creates a directory unless it exists. Raises CkptfsError if another user can write in it."""
    with contextlib.suppress(FileExistsError):
        path.mkdir(mode=mode, parents=True)
        path.chmod(mode)
    status = path.lstat()
    if not stat.S_ISDIR(status.st_mode) or status.st_uid != os.getuid() or status.st_mode & 0o022:
        raise CkptfsError(f"{path}: not a directory in which only you can write; {remedy}")


def _beside(run: RunDir, suffix: str) -> Path:
    return run.path.parent / ".jobs" / f"{run.name}.{suffix}"


def _make_jobs_directory(base: Path) -> Path:
    base.mkdir(mode=_base_mode(), parents=True, exist_ok=True)
    if base.lstat().st_uid != os.getuid():
        raise CkptfsError(f"{base}: belongs to another user; set CKPTFS_RUN_DIR")
    make_private(base / ".jobs")
    return base / ".jobs"


def tasks_directory() -> Path:
    """Returns the directory in which the tasks of a node meet, also as a mapped root. Raises CkptfsError, OSError."""
    return _make_jobs_directory(base_dir(namespaces.true_identity().uid))


def state_directory(run: RunDir) -> Path:
    """Returns the directory for the keys and etcd's data of a node."""
    return _beside(run, "state")


def has_etcd_data(run: RunDir) -> bool:
    """Returns whether a node has a database of etcd, from which the next start could continue."""
    states = state_directory(run), run.path / EARLIER_STATE
    return any(presence.exists(state / "etcd/member") for state in states)


@contextlib.contextmanager
def reserved(run: RunDir, patience_s: float = 0) -> Iterator[int]:
    """Reserves the name of a mount. Yields a lock for the process that unmounts if this one is killed.

    Waits for that process of an earlier job, whose time is limited, and *patience_s* for the job itself.
    Raises MountBusy, CkptfsError, OSError.
    """
    _make_jobs_directory(run.path.parent)
    running, ending = _beside(run, "running"), _beside(run, "ending")
    with contextlib.ExitStack() as stack:
        deadline_s, notice = time.monotonic() + patience_s, WaitNotice(FIRST_NOTICE_S)
        while (running_fd := _lock(running)) is None and time.monotonic() < deadline_s:
            notice.update("the end of another `ckptfs run` with this store on this node")
            pause_start(LOCK_POLL_S)
        if running_fd is None:
            raise MountBusy(
                f"{run.name}: another `ckptfs run` on this node has the same store or name; "
                f"start all tasks with one srun or mpirun, wait until it ends, or choose another store; "
                f"{UNKNOWN_LAUNCHER}"
            )
        stack.callback(_unlock, running, running_fd)
        while (ending_fd := _lock(ending)) is None:
            pause_start(LOCK_POLL_S)
        stack.callback(_unlock, ending, ending_fd)
        yield ending_fd


@contextlib.contextmanager
def unless_reserved(run: RunDir) -> Iterator[None]:
    """Makes a new job with this name wait. Raises MountBusy if a job or its clean-up runs, and OSError."""
    path = _beside(run, "ending")
    if (fd := _lock(path)) is None:
        raise MountBusy(f"{run.name}: in use")
    try:
        yield
    finally:
        _unlock(path, fd)


def is_free(run: RunDir) -> bool:
    """Returns whether neither a job with this name runs, nor its clean-up. Raises CkptfsError, OSError."""
    _make_jobs_directory(run.path.parent)
    with contextlib.suppress(MountBusy), unless_reserved(run):
        return True
    return False


def _lock(path: Path) -> int | None:
    fd = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
    # errors: it is locked, or was just deleted by the process that held it
    with contextlib.suppress(BlockingIOError, FileNotFoundError):
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        if os.path.samestat(os.fstat(fd), path.stat()):
            return fd
    os.close(fd)
    return None


def _unlock(path: Path, fd: int) -> None:
    path.unlink(missing_ok=True)
    os.close(fd)
