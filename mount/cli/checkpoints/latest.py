"""`ckptfs latest`: prints the newest complete checkpoint. fs.checkpoints defines newest and complete."""

import contextlib
import errno
import itertools
import os
import secrets
import stat
import time
from collections.abc import Callable
from typing import NamedTuple

import click

from fs.errors import CkptfsError
from fs.storage.s3.options import InvalidStoreOption
from mount.cli.checkpoints.default_path import or_default_path
from mount.cli.checkpoints.finder import (
    RUN_DIRECTORIES,
    TIERS,
    Checkpoint,
    CheckpointEntries,
    Directory,
)
from mount.cli.checkpoints.mount_view import key_of
from mount.cli.checkpoints.other_saves import can_replace, later_saves, may_be_save
from mount.cli.checkpoints.store_view import ask_store
from mount.console.output import (
    count_text,
    json_option,
    print_json,
    print_path,
    quiet_option,
    say,
    say_error,
    say_remark,
    say_warnings,
    size_text,
)
from mount.login.places import bucket_store, is_url, locate
from mount.protocol.calls import WithoutMount
from mount.protocol.errors import NoSuchFile
from mount.system import run_dir
from mount.system.exit_status import EXIT_CANNOT_TELL, EXIT_FAILED

# directories and entries that are listed at most: beside a checkpoint, and before the answer that there is no save
NEAR_SEARCH, FULL_SEARCH = (RUN_DIRECTORIES, 1000), (1000, 50_000)
RETRY_S = 0.5


class _Newest(NamedTuple):
    """The result of a search. *doubt*: why a job must not rely on it, or ""."""

    checkpoint: Checkpoint | None
    doubt: str = ""
    has_skipped: bool = False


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

    Without DIRECTORY: the working directory if it is on a mount, or else the only mount. In a directory store without
    a mount, it names only a checkpoint that you can read there. DIRECTORY may also be s3://BUCKET/PATH.

    Newest: the highest number in names such as step_100, checkpoint-500 or epoch=1-step=40.ckpt, or in those that a
    rule's `group` matches; or a later file of the same kind that is named like last.ckpt. If any other file may be the
    newest save, stderr names it, and so does "doubt" in the JSON. After the loss of a node, the command first waits for
    the recovery.

    Complete: no file is being written, lost, empty or truncated, and no file is missing. ckptfs knows the expected
    files from the format, the framework and the two previous checkpoints. Newer but incomplete checkpoints are listed
    on stderr.

    How safe: durable (in the store), replicated (on as many nodes as configured), remote (only on other nodes)
    or memory (only on this node). With -q only the path is printed.

    Exit status: 1 if there is no complete checkpoint, or no such directory. 7 if ckptfs cannot tell, because the
    directory or a checkpoint that may be the newest cannot be read, or because a store has none while its mount may
    have one in RAM: try again, and do not start the job from the beginning. In both cases --link does not change the
    symlink.

    Example: ckptfs latest /fsx/me/run --link
    """
    if as_link and is_url(directory):
        raise click.UsageError("--link needs a directory on a mount, not a bucket")
    try:
        store = bucket_store(directory)
        run, relative = (
            (store, store.relative(directory)) if store else locate(os.path.realpath(directory))
        )
        found, doubt, skipped = _Newest(None)
        behind = run.why_behind(key_of(relative)) if isinstance(run, WithoutMount) else ""
        exists = store.exists(relative) if store else os.path.lexists(directory)
        if exists or not behind:
            if store is None:
                _require_directory(directory)
            elif (kind := store.kind_at(relative)) != "directory":
                raise _NoDirectory(f"{directory}: {'not a' if kind else 'no such'} directory")
            found, doubt, skipped = _find_newest(run, relative, tier, quiet=quiet)
        if behind and found is None:
            lack = (
                "the directory has no complete one" if exists else "the store lacks the directory"
            )
            raise CkptfsError(f"{lack}, but it may be in RAM: {behind}")
    except _NoDirectory, NoSuchFile, InvalidStoreOption, run_dir.NoSuchMount:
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
    if doubt:
        say_remark(f"ckptfs: {directory}: {doubt}")
    if found is None:
        if as_json:
            print_json({"directory": directory, "path": None, "doubt": doubt})
        return EXIT_FAILED
    changed = _update_link(directory, link_name, found.paths) if as_link else False
    job = (
        run.tell_job(key_of(relative), quiet=quiet or as_json)
        if isinstance(run, WithoutMount)
        else {}
    )
    if as_json:
        report = {
            "directory": directory,
            "path": found.paths[0],
            "paths": found.paths,
            "doubt": doubt,
            **job,
        }
        print_json(report | found.safety._asdict() | {"numbers": found.numbers, "linked": changed})
    elif quiet:
        for path in found.paths:
            print_path(path)
    else:
        more = f" and {len(found.paths) - 1} more" if len(found.paths) > 1 else ""
        files, size = count_text(found.safety.files, "file"), size_text(found.safety.size_bytes)
        say(f"{found.paths[0]}{more} ({found.safety.tier_text}, {files}, {size})")
    return 0


def _find_newest(run: run_dir.RunDir, relative: str, tier: str | None, *, quiet: bool) -> _Newest:
    """Returns the newest complete checkpoint. Raises CkptfsError, OSError."""
    store = ask_store(run, relative)
    say_warnings(() if quiet else store.warnings())
    for attempt in itertools.count():
        checkpoints = Directory(
            run, relative, after_recovery=True, to_load=tier is None, damaged=store.damaged
        )
        if not checkpoints.is_offline:  # else other nodes may have newer files
            break
        if not (attempt or quiet):
            say_remark("ckptfs: waiting for etcd")
        time.sleep(RETRY_S)

    def is_usable(checkpoint: Checkpoint) -> bool:
        why, safety = "" if checkpoint.is_unknown else checkpoint.problem, checkpoint.safety
        if not why and tier and safety.files and TIERS.index(safety.tier) < TIERS.index(tier):
            why = f"not {tier} yet, only {safety.tier_text}"
        if not why and checkpoint.is_unknown:
            raise CkptfsError(f"{checkpoint.paths[0]}: {checkpoint.problem}")
        if why and not quiet:
            say_error(f"{checkpoint.paths[0]}: skipped: {why}")
        return not why

    skipped = []
    for candidate in checkpoints.newest_first():
        if is_usable(checkpoint := checkpoints.examine(candidate)):
            return _or_later_save(checkpoints, candidate, checkpoint, is_usable)
        skipped.append(checkpoint)
    return _Newest(None, _doubt_of_none(checkpoints, skipped), bool(skipped))


def _or_later_save(
    directory: Directory,
    candidate: CheckpointEntries,
    numbered: Checkpoint,
    is_usable: Callable[[Checkpoint], bool],
) -> _Newest:
    """Compares the newest numbered checkpoint with the files around it."""
    own = directory.files_in(candidate, directory.relative)
    others = dict(directory.survey(*NEAR_SEARCH))
    for path in later_saves(own, directory.steps, others):
        if "/" not in path:
            if not is_usable(later := directory.examine_file(path)):
                continue
            if can_replace(own, path, others[path]):
                return _Newest(later)
        label = candidate.group.label
        return _Newest(
            numbered, f"{path} may be a later save than {label}: load it by its name, or move it"
        )
    return _Newest(numbered)


def _doubt_of_none(directory: Directory, skipped: list[Checkpoint]) -> str:
    """Says why a job may have something to resume from; "" if at most its first save was interrupted."""
    filled = [checkpoint for checkpoint in skipped if checkpoint.safety.size_bytes]
    for checkpoint in filled:
        name = os.path.basename(checkpoint.paths[0])
        if not checkpoint.problem:
            return f"{name} is complete, but not that safe yet: wait for it, or accept a checkpoint that is less safe"
        if checkpoint.safety.lost_files or directory.damaged or len(filled) > 1:
            return f"{name} is not complete ({checkpoint.problem}); to start again, move the checkpoints away"
    for path, entry in directory.survey(*FULL_SEARCH, directory.newest_first()):
        if entry.kind == "directory":
            return f"{path} cannot be searched for saves: give the checkpoints a directory of their own"
        if may_be_save(path, entry):
            return f"{path} may be a save: load it by its name, or ask for the directory of the numbered checkpoints"
    return ""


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
