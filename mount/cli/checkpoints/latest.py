"""`ckptfs latest`: prints the newest complete checkpoint. fs.checkpoints defines newest and complete."""

from __future__ import annotations

import contextlib
import errno
import os
import secrets
import stat
from collections.abc import Callable

import click

from fs.errors import CkptfsError
from mount.cli.checkpoints.default_path import or_default_path
from mount.cli.checkpoints.finder import TIERS, Checkpoint, Directory
from mount.cli.checkpoints.late_progress import late_progress
from mount.cli.output import (
    count_text,
    json_option,
    print_json,
    quiet_option,
    say,
    say_error,
    size_text,
)
from mount.protocol.errors import NoSuchFile
from mount.system import run_dir
from mount.system.exit_status import EXIT_CANNOT_TELL, EXIT_FAILED


class _NoDirectory(CkptfsError):
    """The path is known to be no directory, so it has no checkpoint."""


@click.command(short_help="Print the newest complete checkpoint.")
@click.argument("directory", required=False, callback=or_default_path, type=click.Path())
@click.option("--link", "as_link", is_flag=True, help="Make DIRECTORY/latest a symlink to it.")
@click.option("--link-name", default="latest", show_default=True, help="Name of the symlink.")
@click.option(
    "--tier",
    type=click.Choice(["replicated", "durable"], case_sensitive=False),
    help="Skip checkpoints that are not at least this safe (durable is safer than replicated).",
)
@quiet_option
@json_option
def latest(
    directory: str, as_link: bool, link_name: str, tier: str | None, quiet: bool, as_json: bool
) -> int:
    """Print the newest complete checkpoint in DIRECTORY, and how safe it is.

    Without DIRECTORY: the working directory if it is on a mount, or else the only mount.

    Newest: the highest number in names such as step_100, checkpoint-500 or epoch=1-step=40.ckpt, or in those that a
    rule's `group` matches. After the loss of a node, the command first waits for the recovery.

    Complete: no file is being written, lost, empty or truncated, and no file is missing. ckptfs knows the expected
    files from the format, the framework and the two previous checkpoints. Newer but incomplete checkpoints are listed
    on stderr.

    How safe: durable (in the object store), replicated (on as many nodes as configured), remote (only on other nodes)
    or memory (only on this node). With -q only the path is printed.

    Exit status: 1 if there is no complete checkpoint, or no such directory. 7 if ckptfs cannot tell, because the
    directory or a checkpoint that may be the newest cannot be read: try again, and do not start the job from the
    beginning. In both cases --link does not change the symlink.

    Example: ckptfs latest /ckpt/run-7 --link
    """
    try:
        with late_progress("checking", quiet=quiet or as_json) as on_progress:
            found, skipped = _find_newest(directory, tier, on_progress, quiet=quiet)
    except (_NoDirectory, NoSuchFile, run_dir.NoSuchMount):
        raise
    except (CkptfsError, OSError) as error:
        reason = getattr(error, "strerror", None) or error
        text = f"{directory}: cannot tell which checkpoint is the newest: {reason}"
        say_error(text)
        if as_json:
            failure = {"error": text, "exit_status": EXIT_CANNOT_TELL}
            print_json({"directory": directory, "path": None, **failure})
        return EXIT_CANNOT_TELL
    if found is None:
        why = f"no complete{f' and {tier}' if tier else ''} checkpoint in this directory"
        if not skipped:
            why = (
                "no checkpoint directly in this directory; ckptfs recognises names with a number, such as step_100,"
                " checkpoint-500 or epoch=1-step=40.ckpt"
            )
        say_error(f"{directory}: {why}")
        if as_json:
            print_json({"directory": directory, "path": None})
        return EXIT_FAILED
    changed = _update_link(directory, link_name, found.paths) if as_link else False
    if as_json:
        report = {"directory": directory, "path": found.paths[0], "paths": found.paths}
        print_json(report | found.safety._asdict() | {"numbers": found.numbers, "linked": changed})
    elif quiet:
        click.echo("\n".join(found.paths))
    else:
        more = f" and {len(found.paths) - 1} more" if len(found.paths) > 1 else ""
        files, size = count_text(found.safety.files, "file"), size_text(found.safety.size_bytes)
        say(f"{found.paths[0]}{more} ({found.safety.tier}, {files}, {size})")
    return 0


def _find_newest(
    directory: str, tier: str | None, on_progress: Callable[[str], None], *, quiet: bool
) -> tuple[Checkpoint | None, bool]:
    """Returns the newest complete checkpoint, and whether others were skipped. Raises CkptfsError, OSError."""
    run, relative = run_dir.find_by_path(os.path.realpath(directory))
    _require_directory(directory)
    checkpoints = Directory(run, relative, after_recovery=True, on_progress=on_progress)
    skipped = False
    for checkpoint in map(checkpoints.examine, checkpoints.newest_first()):
        why, safety = "" if checkpoint.is_unknown else checkpoint.problem, checkpoint.safety
        if not why and tier and safety.files and TIERS.index(safety.tier) < TIERS.index(tier):
            why = f"not {tier} yet, only {safety.tier}"
        if not why and checkpoint.is_unknown:
            raise CkptfsError(f"{checkpoint.paths[0]}: {checkpoint.problem}")
        if not why:
            return checkpoint, skipped
        skipped = True
        if not quiet:
            say_error(f"{checkpoint.paths[0]}: skipped: {why}")
    return None, skipped


def _require_directory(path: str) -> None:
    """Raises _NoDirectory, or OSError if it is unknown whether the path is a directory."""
    try:
        if stat.S_ISDIR(os.stat(path).st_mode):
            return
    except OSError as error:
        if error.errno not in (errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.ENAMETOOLONG):
            raise
    problem = "not a directory" if os.path.lexists(path) else "no such directory"
    raise _NoDirectory(f"{path}: {problem}")


def _update_link(directory: str, name: str, paths: tuple[str, ...]) -> bool:
    """Atomically makes DIRECTORY/NAME a symlink to a checkpoint; returns whether that changed it."""
    if "/" in name or name in ("", ".", ".."):
        raise CkptfsError(f"--link-name {name!r}: must be a file name without '/'")
    link, target = (
        os.path.join(directory, name),
        os.path.relpath(paths[0], os.path.realpath(directory)),
    )
    if len(paths) > 1:
        names = ", ".join(os.path.basename(path) for path in paths)
        raise CkptfsError(
            f"{link}: cannot link a checkpoint that consists of several files: {names}"
        )
    if os.path.lexists(link) and not os.path.islink(link):
        raise CkptfsError(f"{link}: exists and is not a symlink; choose another --link-name")
    # a name that no other process uses, on any node
    temporary = os.path.join(directory, f".{name}.{secrets.token_hex(4)}.tmp")
    try:
        if os.path.islink(link) and os.readlink(link) == target:
            return False
        os.symlink(target, temporary)
        os.rename(temporary, link)
    except OSError as error:
        with contextlib.suppress(OSError):
            os.unlink(temporary)
        code = errno.errorcode.get(error.errno or 0, "")
        raise CkptfsError(f"{link}: {error.strerror} ({code})") from error
    return True
