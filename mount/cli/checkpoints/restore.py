"""`ckptfs restore`: restores a deleted checkpoint from the object store."""

from __future__ import annotations

import contextlib
import os

import click

from fs.errors import CkptfsError
from mount.cli.files import send_path_command
from mount.cli.output import count_text, json_option, path_argument, print_json, say, size_text
from mount.system import run_dir


@click.command(short_help="Restore a deleted checkpoint from the object store.")
@path_argument
@click.option(
    "--to", "new_path", type=click.Path(), help="Restore it to this path on the same mount."
)
@json_option
def restore(path: str, new_path: str | None, as_json: bool) -> None:
    """Restore PATH, a deleted checkpoint that a rule (`retain`) keeps in the object store.

    `ckptfs ls --store` lists such checkpoints. Contents are downloaded when they are read. If the command was
    interrupted, run it again: it restores the remaining files.

    Example: ckptfs restore /ckpt/run-7/step_100 --to /ckpt/run-8/start
    """
    destination = new_path or path
    if run_dir.find_by_path(destination)[0].path != run_dir.find_by_path(path)[0].path:
        raise CkptfsError(f"{destination}: not on the mount of {path}")
    for each in (path, destination):
        # this also lets a mount of an existing bucket look the path up there
        if os.path.lexists(each) and new_path is not None:
            raise CkptfsError(f"{each}: exists already; choose another --to, or none")
    created = _make_directories(os.path.dirname(os.path.abspath(path)))
    try:
        *_, answer = send_path_command(path, "restore")
        with contextlib.suppress(FileExistsError):
            # fails, and makes the kernel drop its cached answer that the path does not exist
            os.mkdir(path)
        if new_path is not None:
            _make_directories(os.path.dirname(os.path.abspath(new_path)))
            os.rename(path, new_path)
    finally:
        for directory in reversed(created):
            with contextlib.suppress(OSError):
                os.rmdir(directory)  # unless it is in use now
    counts = answer.counts
    if as_json:
        print_json({"path": destination} | counts)
        return
    files, size = count_text(counts["files"], "file"), size_text(counts["bytes"])
    say(f"{destination}: restored {files} ({size})")


def _make_directories(path: str) -> list[str]:
    """Creates a directory and those above it; returns the new ones, from the top."""
    missing = []
    while not os.path.lexists(path):
        missing.append(path)
        path = os.path.dirname(path)
    missing.reverse()
    for directory in missing:
        os.mkdir(directory)
    return missing
