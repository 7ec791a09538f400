"""`ckptfs latest`: prints the newest complete checkpoint. fs.checkpoints defines newest and complete."""

from __future__ import annotations

import contextlib
import errno
import os
import secrets

import click

from fs.errors import CkptfsError
from mount.cli.checkpoints.finder import TIERS, Directory
from mount.cli.output import (
    count_text,
    json_option,
    print_json,
    quiet_option,
    say,
    say_error,
    size_text,
)
from mount.system import run_dir
from mount.system.exit_status import EXIT_FAILED


@click.command(short_help="Print the newest complete checkpoint.")
@click.argument("directory", type=click.Path())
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

    Newest: the highest number in names such as step_100, checkpoint-500 or epoch=1-step=40.ckpt, or in those that a
    rule's `group` matches. After the loss of a node, the command first waits for the recovery.

    Complete: no file is being written, lost, empty or truncated, and no file is missing. ckptfs knows the expected
    files from the format, the framework and the two previous checkpoints. Newer but incomplete checkpoints are listed
    on stderr.

    How safe: durable (in the object store), replicated (on as many nodes as configured), remote (only on other nodes)
    or memory (only on this node). With -q only the path is printed.

    Exit status: 1 if there is no complete checkpoint; --link then does not change the symlink.

    Example: ckptfs latest /ckpt/run-7 --link
    """
    run, relative = run_dir.find_by_path(os.path.realpath(directory))
    if not os.path.isdir(directory):
        problem = "not a directory" if os.path.lexists(directory) else "no such directory"
        raise CkptfsError(f"{directory}: {problem}")
    checkpoints = Directory(run, relative, after_recovery=True)
    found, skipped = None, False
    for each in map(checkpoints.examine, checkpoints.newest_first()):
        why = each.problem
        if not why and tier is not None and TIERS.index(each.safety.tier) < TIERS.index(tier):
            why = f"not {tier} yet, only {each.safety.tier}"
        if not why:
            found = each
            break
        skipped = True
        if not quiet:
            say_error(f"{each.paths[0]}: skipped: {why}")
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
