"""`ckptfs logs`: prints the log of a mount that runs, has ended or has failed to start.

Invariant: the command opens the log file itself, so it shows only what the file's mode allows.
"""

import collections
import contextlib
import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO

import click

from fs import presence
from fs.errors import CkptfsError
from mount.console.output import only_mount, optional_mountpoint, say, say_warnings
from mount.login.places import plain_store
from mount.system import run_dir
from mount.system.run_dir import NoSuchMount, PodVolume, RunDir

POLL_S = 0.2
_FOREGROUND = (
    "a mount with --foreground logs to its standard error: see journalctl, or kubectl logs"
)


@click.command(short_help="Show the log of a mount.")
@optional_mountpoint
@click.option(
    "--lines",
    "-n",
    type=click.IntRange(0, 1 << 31),
    default=50,
    show_default=True,
    metavar="N",
    help="Show the last N lines.",
)
@click.option("--all", "all_lines", is_flag=True, help="Show all lines that are kept.")
@click.option("--follow", "-f", is_flag=True, help="Then show new lines, until Ctrl-C.")
def logs(mountpoint: str | None, lines: int, all_lines: bool, follow: bool) -> None:
    """Show the log of the mount at MOUNTPOINT, or of the mount with this name. Default: the only mount.

    The log of a mount that has failed or ended is kept until `ckptfs umount --discard` or a reboot. Only the user who
    has mounted can read it. A mount with --foreground logs to its standard error instead. For a directory store
    without a mount, it shows the logs that your jobs have kept there after trouble.

    Example: ckptfs logs /fsx/me/run -n 20
    """
    try:
        run = _find(mountpoint)
    except NoSuchMount:
        if (store := plain_store(mountpoint or ".")) is None:
            raise
        from mount.login.logs import show_logs  # slow to import

        show_logs(store, None if all_lines else lines, follow=follow)
        return
    with _open(run) as log:
        if _logs_elsewhere(run, log):
            say_warnings([f"this is the log of an earlier start; {_FOREGROUND}"])
        last = collections.deque(_rotated_lines(run.log, 0), None if all_lines else lines)
        last.extend(_new_lines(log) if follow else log)
        for line in last:
            _say(line)
        if follow:
            with contextlib.suppress(KeyboardInterrupt):
                for line in _follow(run.log, log):
                    _say(line)


def _say(line: bytes) -> None:
    say(line.removesuffix(b"\n").decode(errors="backslashreplace"))


def _find(named: str | None) -> RunDir:
    """Finds a mount, or else the log that a failed one has left. Raises CkptfsError, UsageError."""
    kept = _kept_logs()
    names = ", ".join(kept)
    if named is None:
        if not kept or any(run.is_live() for run in run_dir.all_mounts()[0]):
            return run_dir.find(only_mount())
        if len(kept) > 1:
            raise click.UsageError(f"there are several logs: name one of {names}")
        return kept[names]
    try:
        return run_dir.find_containing(named)
    except NoSuchMount as error:
        if not kept:
            raise
        run = kept.get(named) or kept.get(run_dir.default_name(os.path.realpath(named)))
        if run is None or run.mountpoint():  # /a/b and /a-b have the same default name
            raise NoSuchMount(
                f"{named}: no ckptfs mount; these names have a log: {names}"
            ) from error
        return run


def _kept_logs() -> dict[str, RunDir]:
    """Returns this user's run directories that have a log, by name. That of a failed mount has nothing else."""
    base = run_dir.base_dir()
    if not os.path.lexists(base) or base.lstat().st_uid != os.getuid():
        return {}
    runs = [RunDir(name, base) for name in sorted(os.listdir(base)) if run_dir.is_valid_name(name)]
    return {run.name: run for run in runs if run.is_own() and presence.exists(run.log)}


def _open(run: RunDir) -> BinaryIO:
    """Opens the log. Raises CkptfsError, OSError."""
    where = run.mountpoint() or run.name
    if isinstance(run, PodVolume):
        raise CkptfsError(f"{where}: read the log of this node's ckptfs pod with kubectl logs")
    try:
        return open(run.log, "rb")
    except FileNotFoundError:
        raise CkptfsError(f"{where}: has no log file; {_FOREGROUND}") from None
    except PermissionError:
        run.require_own()
        raise


def _logs_elsewhere(run: RunDir, log: BinaryIO) -> bool:
    """Returns whether the supervisor is known to write to another file."""
    with contextlib.suppress(CkptfsError, OSError):
        if run.is_live():
            output = os.stat(f"/proc/{run.supervisor_pid()}/fd/2")
            return not os.path.samestat(output, os.fstat(log.fileno()))
    return False


def _rotated_lines(path: Path, offset: int) -> Iterator[bytes]:
    """Yields the lines that mount.monitoring.log_format.rotate has moved out of a log, from *offset* on."""
    with contextlib.suppress(FileNotFoundError), open(path.with_suffix(".old"), "rb") as old:
        old.seek(offset)
        yield from old


def _new_lines(log: BinaryIO) -> Iterator[bytes]:
    """Yields the complete lines after the current position."""
    while (line := log.readline()).endswith(b"\n"):
        yield line
    log.seek(-len(line), os.SEEK_CUR)


def _follow(path: Path, log: BinaryIO) -> Iterator[bytes]:
    """Yields new lines, until the log is deleted."""
    while True:
        status = os.fstat(log.fileno())
        if status.st_size < log.tell():
            yield from _rotated_lines(path, log.tell())
            log.seek(0, os.SEEK_END)  # drops the buffer
            log.seek(0)
        yield from _new_lines(log)
        if not status.st_nlink:
            return
        time.sleep(POLL_S)
