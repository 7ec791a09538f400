"""The functions and classes of the package `ckptfs`.

Invariants:
- Importing it loads only the standard library.
- Each function runs a command with --json in a child process, so both always agree. Any thread can call it.
- `latest` returns None only if the mount knows that nothing in the directory can be a save.
"""

import contextlib
import dataclasses
import importlib.util
import json
import math
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from typing import Any, Literal

from . import PACKAGES

_BUCKET = "s3://"
_MAX_SIGNALS = 5  # that may end the command of one call
# A process that another thread forks while a command starts, such as a worker of a DataLoader, would keep the pipes to
# the command open, and the call would never return.
_starting = threading.RLock()
os.register_at_fork(
    before=_starting.acquire, after_in_parent=_starting.release, after_in_child=_starting.release
)


def _read_version() -> str:
    """Returns mount.VERSION without importing that name."""
    spec = importlib.util.spec_from_file_location("_", f"{PACKAGES}/mount/__init__.py")
    assert spec is not None
    assert spec.loader is not None
    spec.loader.exec_module(module := importlib.util.module_from_spec(spec))
    return str(module.VERSION)


__version__: str = _read_version()


class Error(Exception):
    """A call has failed. The message says why, and what to do."""


class NotMounted(Error):
    """The path is not on a ckptfs mount that runs."""


class NotFound(Error, FileNotFoundError):
    """The path is on a mount, but does not exist."""


class WaitTimeout(Error, TimeoutError):
    """Some files are not safe yet. The mount continues to copy them."""


class CannotTell(Error):
    """The newest checkpoint may be one that cannot be read now. Try again; do not start the job from the beginning."""


_ERRORS = {2: ValueError, 3: NotMounted, 7: CannotTell}  # by exit status


@dataclasses.dataclass(frozen=True)
class CheckpointInfo:
    """A checkpoint at the time of the call. It can be used as a path.

    paths: its directory, its file, or the files in one directory that it consists of
    numbers: those in its name, such as (1, 40) for epoch=1-step=40.ckpt; none for last.ckpt
    tier: how safe its least safe file is. remote: only on other nodes; memory: only on this node
    problem: why it is not known to be complete, or ""
    """

    paths: tuple[str, ...]
    numbers: tuple[int, ...]
    tier: Literal["memory", "remote", "replicated", "durable"]
    files: int
    size_bytes: int
    problem: str

    @property
    def path(self) -> str:
        """The first of its paths; usually the only one."""
        return self.paths[0]

    @property
    def complete(self) -> bool:
        """Whether a job can load it."""
        return not self.problem

    def __fspath__(self) -> str:
        return self.path

    def __str__(self) -> str:
        return self.path


def latest(
    directory: str | os.PathLike[str], *, tier: Literal["replicated", "durable"] | None = None
) -> CheckpointInfo | None:
    """Returns the newest complete checkpoint in *directory*; None if nothing there can be a save.

    *directory* may also be s3://BUCKET/PATH.
    *tier*: skip checkpoints that are less safe. Waits for a recovery, as `ckptfs latest` does.
    Raises CannotTell, NotMounted; Error, also if a file that it cannot judge may be the newest save.
    """
    try:
        answer = _ask("latest", [directory], "--quiet", *([f"--tier={tier}"] if tier else []))
    except NotFound:
        return None
    if doubt := answer["doubt"]:
        raise Error(f"{os.fsdecode(directory)}: {doubt}")
    return None if answer["path"] is None else _checkpoint_of(answer)


def checkpoints(directory: str | os.PathLike[str]) -> list[CheckpointInfo]:
    """Returns the checkpoints in *directory* that `ckptfs ls` shows, oldest first, also incomplete ones.

    The list is empty if there is no such directory. To resume a job, use `latest`. Raises NotMounted, Error.
    """
    try:
        rows = [row for row in _ask("ls", [directory])["entries"] if row["checkpoint"]]
    except NotFound:
        return []
    return [_checkpoint_of(row) for row in sorted(rows, key=lambda row: -(row["newer"] or 0))]


def wait(
    path: str | os.PathLike[str],
    *more: str | os.PathLike[str],
    until: Literal["local", "replicated", "durable"] = "durable",
    timeout: float | None = None,
) -> None:
    """Waits until the paths, and everything below them, are durable or replicated, as `ckptfs wait` does.

    *timeout*: in seconds; 0 only checks. A file that is open for writing is not safe before it is closed.
    Raises WaitTimeout, NotFound, NotMounted; Error, also if a rule excludes a file from the upload.
    """
    answer = _ask("wait", [path, *more], f"--until={until}", timeout_s=timeout)
    if answer["reached"]:
        return
    skipped = answer["skipped_count"]
    rows = [row for row in answer["unsaved"] if (row["state"] == "skipped") == bool(skipped)]
    first = "".join(f", such as {row['path']} ({row['reason']})" for row in rows[:1])
    names = ", ".join(map(os.fsdecode, (path, *more)))
    if skipped:
        raise Error(
            f"{names}: rules keep {skipped} of the files from being uploaded{first}; to upload anyway, call persist()"
        )
    raise WaitTimeout(
        f"{names}: timed out with {answer['unsaved_count']} of the files not {until}{first}"
    )


_wait = wait


def persist(
    path: str | os.PathLike[str],
    *more: str | os.PathLike[str],
    wait: bool = False,
    timeout: float | None = None,
) -> None:
    """Uploads the paths, and everything below them, now, regardless of rules, as `ckptfs persist` does.

    *wait*: return only when they are durable, within *timeout* seconds. Raises like the function `wait`.
    """
    if timeout is not None and not wait:
        raise ValueError("timeout needs wait=True")
    _ask("persist", [path, *more])
    if wait:
        _wait(path, *more, timeout=timeout)


def _checkpoint_of(row: dict[str, Any]) -> CheckpointInfo:
    facts = row["tier"], row["files"], row["size_bytes"], row.get("problem", "")
    return CheckpointInfo(tuple(row["paths"]), tuple(row["numbers"]), *facts)


def _ask(
    command: str, given: list[str | os.PathLike[str]], *options: str, timeout_s: float | None = None
) -> dict[str, Any]:
    """Returns the JSON of a command. Repeats it after a signal to the whole job that this process has survived."""
    if timeout_s is not None and not timeout_s >= 0:
        raise ValueError(f"timeout {timeout_s!r}: must be 0 or more seconds, or None")
    deadline_s = time.monotonic() + (math.inf if timeout_s is None else timeout_s)
    paths = [name for each in given for name in _absolute_paths(each)]
    missing = [path for path in paths if _is_missing(path)]  # another rank may create it meanwhile
    for _ in range(_MAX_SIGNALS):
        left_s = max(0.0, deadline_s - time.monotonic())
        limit = [f"--timeout={left_s:.3f}"] if math.isfinite(left_s) else []
        answer = _run([command, "--json", *options, *limit, *paths])
        if answer is None or answer.get("exit_status") == 128 + signal.SIGINT:
            continue
        if "error" not in answer:
            return answer
        is_missing = missing or any(map(_is_missing, paths))
        is_missing = is_missing or answer["error"].endswith(
            (": no such directory", ": no such file")
        )
        if answer["exit_status"] == 1 and is_missing:
            raise NotFound(answer["error"])
        raise _ERRORS.get(answer["exit_status"], Error)(answer["error"])
    raise Error(
        f"ckptfs {command}: ended by a signal {_MAX_SIGNALS} times; is the node short of memory?"
    )


def _absolute_paths(given: str | os.PathLike[str]) -> list[str]:
    paths = given.paths if isinstance(given, CheckpointInfo) else [os.fsdecode(given)]
    if "" in paths:
        raise ValueError("the path is empty")
    # abspath would remove "symlink/.."
    return [
        path if path.startswith(("/", _BUCKET)) else os.path.join(os.getcwd(), path)
        for path in paths
    ]


def _is_missing(path: str) -> bool:
    try:
        os.stat(path)
    except OSError as error:
        return isinstance(error, FileNotFoundError) and not path.startswith(_BUCKET)
    return False


def _programs() -> Iterator[list[str]]:
    """Yields the command of this installation, and those in PATH.

    After `pip install --no-deps`, its own comes last: the job's libraries may have unsuitable versions.
    """
    own = [sys.executable, "-I", f"{PACKAGES}/mount/system/isolated.py", "mount.cli.main"]
    is_complete = importlib.util.find_spec("pyfuse3") is not None
    if sys.executable and is_complete:
        yield own
    for directory in filter(os.path.isabs, os.get_exec_path()):
        if os.path.isfile(program := f"{directory}/ckptfs") and os.access(program, os.X_OK):
            yield [program]
    if sys.executable and not is_complete:
        yield own


def _start(
    command: list[str], started: list[subprocess.Popen[bytes] | Exception | None]
) -> subprocess.Popen[bytes]:
    """Starts a process in a thread, where no signal handler can lose it. It enters *started*, if that is empty."""
    done = threading.Event()

    def start() -> None:
        try:
            with _starting:
                if not started:
                    process = subprocess.Popen(
                        command,
                        stdin=subprocess.DEVNULL,
                        stdout=subprocess.PIPE,
                        stderr=subprocess.PIPE,
                        cwd="/",
                        env=os.environ | {"_CKPTFS_PROBE": "1"},  # see the script `ckptfs`
                    )
                    started.append(process)
        except Exception as error:
            started.append(error)
        done.set()

    if not sys.is_finalizing():
        with contextlib.suppress(RuntimeError):  # in a function of atexit
            threading.Thread(target=start).start()
            done.wait(5)  # a signal handler inside a fork holds the lock itself
    start()
    if isinstance(result := started[0], OSError):
        raise Error(f"cannot run {command[0]}: {result.strerror}") from result
    if isinstance(result, Exception):
        raise result
    assert result is not None
    return result


def _communicate(process: subprocess.Popen[bytes]) -> tuple[bytes, bytes]:
    """Waits in steps: a signal that comes just before poll(2), or to another thread, does not interrupt it."""
    while True:
        with contextlib.suppress(subprocess.TimeoutExpired):
            return process.communicate(timeout=0.5)


def _run(arguments: list[str]) -> dict[str, Any] | None:
    """Returns the JSON of the first program that has its libraries; None if a signal ends it. Raises Error."""
    message = ""
    for program in _programs():
        started: list[subprocess.Popen[bytes] | Exception | None] = []
        try:
            process = _start([*program, *arguments], started)
            output, errors = _communicate(process)
        except BaseException:
            with _starting:
                started.append(None)
            if isinstance(child := started[0], subprocess.Popen):
                with child:
                    child.kill()
            raise
        message = errors.decode(errors="replace").strip().rpartition("\n")[2]
        if " not installed for " in message:
            continue
        try:
            return dict(json.loads(output))
        except ValueError:
            if process.returncode < 0 or not message:  # the status is 0 if SIGCHLD is ignored
                return None
            raise Error(message) from None
    raise Error(f"no working command ckptfs in PATH; {message.removeprefix('ckptfs: ')}")
