"""`ckptfs restore`: restores deleted files from the object store."""

import contextlib
import os
from pathlib import Path

import click

from fs.errors import CkptfsError
from mount.console.output import count_text, json_option, path_argument, print_json, say, size_text
from mount.console.progress import ProgressBar
from mount.protocol.calls import ask_about
from mount.protocol.requests import RestoreRequest
from mount.system import run_dir


@click.command(short_help="Undo a deletion, or restore a retained checkpoint.")
@path_argument
@click.option("--to", "new_path", type=click.Path(), help="Copy it to this path on the same mount.")
@click.option("--erase", is_flag=True, help="Erase it from the trash instead, for good.")
@json_option
def restore(path: str, new_path: str | None, erase: bool, as_json: bool) -> None:
    """Restore PATH, a deleted file or directory, from the trash or as a rule (`retain`) has kept it.

    `ckptfs ls --store` lists what was deleted. The command undoes the latest deletion at or below PATH, with owners,
    modes and times, and replaces no newer file. Contents are downloaded when they are read. If the command was
    interrupted, run it again: it restores the remaining files. It also shows objects that another program has just
    added at or below PATH.

    With --to, the original stays in the trash, or retained.

    Example: ckptfs restore /fsx/me/run/step_100 --to /fsx/me/run/start
    """
    destination = new_path or path
    run, relative = run_dir.find_by_path(destination)
    if run.path != run_dir.find_by_path(path)[0].path:
        raise CkptfsError(f"{destination}: not on the mount of {path}")
    if new_path is not None:
        if erase:
            raise click.UsageError("--erase and --to exclude each other")
        if Path(new_path).resolve().is_relative_to(Path(path).resolve()) and not os.path.isdir(
            path
        ):
            raise CkptfsError(f"{new_path}: is or lies in {path}; choose another --to, or none")
        if os.path.lexists(new_path):
            raise CkptfsError(f"{new_path}: exists already; choose another --to, or none")
    os.path.lexists(path)  # a mount of an existing bucket looks the path up there
    to = b"" if new_path is None else os.fsencode(relative)
    created = _missing_directories(os.path.dirname(os.path.abspath(destination)))
    try:
        if to and created:
            os.makedirs(created[-1])
        with ProgressBar("erasing" if erase else "restoring", quiet=as_json) as bar:
            request = RestoreRequest(imports=None if to or erase else True, to=to, erases=erase)
            answer = ask_about(path, request, lambda _: bar.show_step("waiting for the store"))
        for restored in () if erase else (*created, destination):
            with contextlib.suppress(FileExistsError):
                # fails, and makes the kernel drop its cached answer that the path does not exist
                os.mkdir(restored)
    finally:
        for directory in reversed(created):
            with contextlib.suppress(OSError):
                os.rmdir(directory)  # unless it is in use now
    if as_json:
        counts = {"files": answer.files, "bytes": answer.bytes}
        print_json(
            {"path": destination, **counts, "skipped": answer.skipped, "earlier": answer.earlier}
        )
        return
    files, size = count_text(answer.files, "file"), size_text(answer.bytes)
    say(f"{destination}: {'erased' if erase else 'restored'} {files} ({size})")
    if answer.skipped:
        files = count_text(answer.skipped, "file")
        reason = "saved again (restore them with --to), or owned by others (ask root)"
        say(f"left out {files}: {reason}")
    if answer.earlier:
        say(
            f"left out {count_text(answer.earlier, 'file')} of earlier deletions; see `ckptfs ls --store`"
        )


def _missing_directories(path: str) -> list[str]:
    """Returns the directories at or above a path that do not exist, from the top."""
    missing = []
    while not os.path.lexists(path):
        missing.append(path)
        path = os.path.dirname(path)
    return missing[::-1]
