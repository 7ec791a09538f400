"""`ckptfs restore`: restores a deleted checkpoint from the object store."""

import contextlib
import os
import secrets
import shutil
import stat
import subprocess
import time
from pathlib import Path

import click

from fs.errors import CkptfsError
from mount.console.output import count_text, json_option, path_argument, print_json, say, size_text
from mount.console.progress import ProgressBar
from mount.protocol.answers import RestoreAnswer
from mount.protocol.calls import ask_about
from mount.protocol.requests import RestoreRequest
from mount.system import run_dir

POLL_S = 0.5
MEASURING_SHARE = 0.1  # of the time of a copy: listing many files slows it down


@click.command(short_help="Restore a deleted checkpoint from the store.")
@path_argument
@click.option("--to", "new_path", type=click.Path(), help="Copy it to this path on the same mount.")
@json_option
def restore(path: str, new_path: str | None, as_json: bool) -> None:
    """Restore PATH, a deleted checkpoint that a rule (`retain`) keeps in the store.

    `ckptfs ls --store` lists such checkpoints. Contents are downloaded when they are read. If the command was
    interrupted, run it again: it restores the remaining files. It also shows objects that another program has just
    added at or below PATH.

    --to downloads and copies the checkpoint, which is visible at PATH meanwhile. The original stays retained.

    Example: ckptfs restore /fsx/me/run/step_100 --to /fsx/me/run/start
    """
    destination = new_path or path
    if run_dir.find_by_path(destination)[0].path != run_dir.find_by_path(path)[0].path:
        raise CkptfsError(f"{destination}: not on the mount of {path}")
    if new_path is not None and Path(new_path).resolve().is_relative_to(Path(path).resolve()):
        raise CkptfsError(f"{new_path}: is or lies in the checkpoint; choose another --to, or none")
    if new_path is not None and os.path.lexists(new_path):
        raise CkptfsError(f"{new_path}: exists already; choose another --to, or none")
    # this also lets a mount of an existing bucket look the path up there
    if os.path.lexists(path) and new_path is not None:
        raise CkptfsError(f"{path}: exists already; copy it with `cp -a`")
    created = _missing_directories(os.path.dirname(os.path.abspath(path)))  # by the worker
    try:
        with ProgressBar("restoring", quiet=as_json) as bar:
            answer = ask_about(
                path,
                RestoreRequest(imports=new_path is None),
                lambda _: bar.show_step("reading the names in the store"),
            )
        for restored in (*created, path):
            with contextlib.suppress(FileExistsError):
                # fails, and makes the kernel drop its cached answer that the path does not exist
                os.mkdir(restored)
        if new_path is not None:
            try:
                with ProgressBar("copying", quiet=as_json) as bar:
                    _copy(os.path.abspath(path), os.path.abspath(new_path), answer, bar)
            finally:
                _remove(path)
    finally:
        for directory in reversed(created):
            with contextlib.suppress(OSError):
                os.rmdir(directory)  # unless it is in use now
    if as_json:
        print_json({"path": destination, "files": answer.files, "bytes": answer.bytes})
        return
    files, size = count_text(answer.files, "file"), size_text(answer.bytes)
    say(f"{destination}: restored {files} ({size})")


def _copy(source: str, destination: str, whole: RestoreAnswer, bar: ProgressBar) -> None:
    """Copies with owners, modes and times. The destination appears only when it is whole."""
    parent = os.path.dirname(destination)
    os.makedirs(parent, exist_ok=True)
    temporary = os.path.join(parent, f".restore-{secrets.token_hex(4)}.tmp")
    try:
        with subprocess.Popen(["cp", "-a", source, temporary], stderr=subprocess.PIPE) as process:
            try:
                errors = _follow_copy(process, temporary, whole, bar)
            finally:
                process.kill()
                process.wait()
        if process.returncode:
            reason = errors.decode(errors="replace").partition("\n")[0]
            raise CkptfsError(
                f"{destination}: cannot copy the checkpoint, which stays retained: {reason}"
            )
        os.rename(temporary, destination)
    finally:
        _remove(temporary)


def _follow_copy(
    process: subprocess.Popen[bytes], path: str, whole: RestoreAnswer, bar: ProgressBar
) -> bytes:
    """Shows the size of *path* until the process exits. Returns its stderr."""
    pause_s = POLL_S if bar.is_shown else None
    while True:
        with contextlib.suppress(subprocess.TimeoutExpired):
            return process.communicate(timeout=pause_s)[1]
        began_s = time.monotonic()
        bar.show(count_text(whole.files, "file"), _bytes_below(path), whole.bytes)
        pause_s = max(POLL_S, (time.monotonic() - began_s) / MEASURING_SHARE)


def _bytes_below(path: str) -> int:
    try:
        status = os.lstat(path)
        if stat.S_ISDIR(status.st_mode):
            return sum(_bytes_below(os.path.join(path, name)) for name in os.listdir(path))
    except OSError:
        return 0
    return status.st_size


def _remove(path: str) -> None:
    with contextlib.suppress(FileNotFoundError):
        if os.path.isdir(path) and not os.path.islink(path):
            shutil.rmtree(path)
        else:
            os.unlink(path)


def _missing_directories(path: str) -> list[str]:
    """Returns the directories at or above a path that do not exist, from the top."""
    missing = []
    while not os.path.lexists(path):
        missing.append(path)
        path = os.path.dirname(path)
    return missing[::-1]
