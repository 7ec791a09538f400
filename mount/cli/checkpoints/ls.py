"""`ckptfs ls`: lists checkpoints, other directories and files, and says how safe each is."""

import contextlib
import datetime
import itertools
import os
import re
from collections.abc import Iterator
from functools import partial
from typing import Any, NamedTuple

import click
import msgspec

from fs.checkpoints.formats import has_format
from fs.checkpoints.names import ASIDE
from fs.checkpoints.records import MAX_FILES, too_many_files
from fs.errors import CkptfsError
from mount.cli.checkpoints.contents import UNREADABLE
from mount.cli.checkpoints.default_path import or_default_path
from mount.cli.checkpoints.finder import OFFLINE, Directory, Safety, safety_of
from mount.cli.checkpoints.mount_view import key_of
from mount.cli.checkpoints.store_view import ask_store
from mount.console.output import (
    age_text,
    json_option,
    print_json,
    print_table,
    say,
    say_warnings,
    say_wrapped,
    size_text,
    unicode_text,
)
from mount.login.places import bucket_store, locate
from mount.protocol import client
from mount.protocol.answers import FileReport
from mount.protocol.calls import WithoutMount, ask_about
from mount.protocol.errors import Denied, NoSuchFile
from mount.protocol.requests import RetainedRequest
from mount.system import run_dir
from mount.system.run_dir import NoSuchMount, RunDir

# entries listed at most, in directories that are not checkpoints, to add up their sizes
MAX_ADDED = 5000
MAX_STEPS = 100  # the table does not add up a run with more directories: each costs requests
MAX_RUNS = 100  # the directories that have changed last, whose newest checkpoints are shown
PROBLEMS_LISTED = 5
STORE_WORDS = {"": "no", "durable": "yes", "local": "waiting"}
UPLOAD_WORDS = {
    "local": "upload next",
    "uploading": "uploading",
    "held": "upload later",
    "skipped": "no upload",
}
DETAILS = (
    *("size", "age", "complete", "RAM", "replicas", "store", "files", "in memory", "modified"),
    *("state", "waiting for", "version", "backing"),
)


class ListRow(NamedTuple):
    """One line of the list.

    complete: None if the format is unknown
    is_unknown: the problem is only that a file cannot be read now
    entry: None for a checkpoint that consists of several files in this directory
    safety: None for entries without contents, and for directories that have more than `MAX_ADDED` entries, are too
        deep or cannot be read
    place: for a checkpoint, its paths, the numbers in its name, and how many checkpoints are newer
    newest: the newest checkpoint below a directory that is none itself, relative to that
    unproven: why a complete checkpoint may lack files all the same
    """

    names: list[str]
    safety: Safety | None
    complete: bool | None = None
    problem: str = ""
    entry: FileReport | None = None
    is_checkpoint: bool = False
    target: str = ""
    place: dict[str, Any] | None = None
    newest: str = ""
    is_unknown: bool = False
    unproven: str = ""

    @property
    def name(self) -> str:
        return ", ".join(self.names)

    @property
    def verdict(self) -> str:
        """The problem, and whether it proves that the row is incomplete."""
        is_open = self.is_unknown or self.unproven
        return (
            f"{'not known to be' if is_open else 'not'} complete: {self.problem or self.unproven}"
        )


@click.command(short_help="List checkpoints: whether complete, and how safe.")
@click.argument("path", required=False, callback=or_default_path, type=click.Path())
@click.option(
    "-v", "--verbose", is_flag=True, help="Also show copies, state, version and backing file."
)
@click.option(
    "--store", "in_store", is_flag=True, help="List deleted files that the store still has."
)
@json_option
def ls(path: str, verbose: bool, in_store: bool, as_json: bool) -> None:
    """List PATH, one line for each checkpoint, other directory or file, and show how safe each is.

    Without PATH: the working directory if it is on a mount, or else the only mount. The directory of a run shows the
    name of its newest checkpoint, complete or not. PATH may also lie in a directory store without a mount, or be
    s3://BUCKET/PATH.

    COMPLETE: as for `ckptfs latest`; - means that the format is unknown, and ? that a file cannot be read now, or
    that nothing proves that no file is missing, as in a checkpoint that another program has copied into the store.
    KEPT IN: the store, or else the memory of nodes, and what becomes of the upload: it runs, is next, comes later (it
    waits for a rule, a newer checkpoint, a node or the interval of a log), or a rule excludes it. A checkpoint is as
    safe as its least safe file.

    With -v, RAM: whether this node has all files in memory; part: some of them; disk: all, but some on its local disk.
    REPLICAS: number of other nodes that have all files. STORE: yes (all files are in the store), waiting,
    uploading, held (a rule delays the upload), skipped (a rule excludes them) or no (the mount has no store).

    --store lists what was deleted at or below PATH and can be restored with `ckptfs restore`: your files in the trash,
    and the checkpoints that a rule retains. DELETED: how long ago; - for a checkpoint that is still under its keys.
    COMPLETE: no if the names of its files show an unfinished save.

    Example: ckptfs ls /fsx/me/run
    """
    if in_store:
        _list_retained(path, as_json=as_json)
        return
    run, relative = follow_link(path)
    try:
        own, rows = _rows(run, relative, adds_all=as_json)
    except CkptfsError as error:
        raise client.with_user_path(path, error) from error
    too_large = [row for row in (own, *rows) if row is not None and _is_too_large(row)]
    say_warnings(f"{row.name}: {too_many_files()}" for row in too_large[-PROBLEMS_LISTED:])
    job = run.tell_job(key_of(relative), quiet=as_json) if isinstance(run, WithoutMount) else {}
    if as_json:
        arena = "" if job else str(run.arena / "data")
        found = {
            "path": path,
            "arena": arena,
            "checkpoint": None if own is None else _json_row(own),
        }
        print_json(found | job | {"entries": [_json_row(row) for row in rows]})
        return
    (_print_details if verbose and not job else _print_rows)(rows)
    problems = [f"{row.name} is {row.verdict}" for row in rows if row.problem]
    for text in problems[:PROBLEMS_LISTED]:
        say_wrapped(text)
    if len(problems) > PROBLEMS_LISTED:
        say(f"... and {len(problems) - PROBLEMS_LISTED} more have problems")
    for row in [row for row in rows if row.unproven][-1:]:
        say_wrapped(f"{row.name} is {row.verdict}")
    if own is not None and own.safety is not None:
        state = own.verdict if own.problem or own.unproven else "complete"
        say_wrapped(f"{own.name}: {state}; {safety_text(own.safety)}")
    if verbose and not job:
        say_wrapped(f"backing files are in {run.arena}")


def _is_too_large(row: ListRow) -> bool:
    """Returns whether a checkpoint has too many files for the keeper, which needs a store or a cluster."""
    if not row.is_checkpoint or row.safety is None or row.safety.files <= MAX_FILES:
        return False
    return bool(row.safety.store) or row.safety.replicas is not None


def _list_retained(path: str, *, as_json: bool) -> None:
    answer = ask_about(path, RetainedRequest())
    found = sorted(
        (*answer.deleted, *answer.retained),
        key=lambda each: (_natural_sort_key(each.keys[0]), each.deleted_ns),
    )
    others = set(map(id, answer.deleted))
    if as_json:
        retained = [each for each in found if id(each) not in others]
        deleted = [each for each in found if id(each) in others]
        print_json({"path": path, "retained": retained, "deleted": deleted})
        return
    rows = (
        [
            size_text(each.size_bytes),
            _short_age(each.at_ns),
            _short_age(each.deleted_ns) if each.deleted_ns else "-",
            "-" if id(each) in others else "no" if each.problem else "yes",
            str(each.files),
            ", ".join(each.keys),
        ]
        for each in found
    )
    columns = "size", "age", "deleted", "complete", "files", "name"
    print_table(columns, rows, right=(0, 1, 2), heading="name")


def _short_age(since_ns: int) -> str:
    return age_text(since_ns).partition(" ")[0]


def follow_link(path: str) -> tuple[RunDir, str]:
    """Returns the mount and the path relative to it. Follows a symlink if its target is on a mount, too."""
    if store := bucket_store(path):
        return store, store.relative(path)
    found = locate(path)
    if os.path.islink(path) and os.path.exists(path):
        with contextlib.suppress(NoSuchMount):
            found = run_dir.find_by_path(os.path.realpath(path))
    return found


def _rows(run: RunDir, relative: str, *, adds_all: bool) -> tuple[ListRow | None, list[ListRow]]:
    """Returns the path's own row if it is a checkpoint, and a row for each entry in it. Raises CkptfsError."""
    checkpoint, store = None, ask_store(run, relative)
    say_warnings(store.warnings())
    directory_at = partial(Directory, run, damaged=store.damaged)
    above, (parent, name) = None, os.path.split(relative)
    try:
        above = directory_at(parent or ".") if relative != run.top else None
    except Denied:
        if not isinstance(run, WithoutMount):  # a key may be valid for one run only
            raise
    if above is not None:
        own = next(_rows_of(run, above, only=name), None)
        if own is None:
            raise NoSuchFile(f"no such file: {relative}")
        checkpoint = own if own.is_checkpoint else None
        if own.entry is None or own.entry.kind != "directory":
            return checkpoint, [own]
    rows = _rows_of(run, directory_at(relative), adds_all=adds_all)
    return checkpoint, sorted(rows, key=lambda row: _natural_sort_key(row.names[0]))


def _rows_of(
    run: RunDir, directory: Directory, only: str = "", *, adds_all: bool = False
) -> Iterator[ListRow]:
    """Yields a row for each entry of a directory, or for the one named *only*."""
    if not only:
        say_warnings([OFFLINE] if directory.is_offline else [])
        directory.list_all()
    found = list(directory.newest_first(only))
    examined = list(zip(found, directory.examine_all(found), strict=True))
    doubts = directory.doubts([candidate for candidate, one in examined if not one.problem])
    for newer, (candidate, checkpoint) in enumerate(examined):
        first = os.path.normpath(os.path.join(directory.relative, candidate.names[0]))
        member = candidate.members[first] if len(candidate.names) == 1 else None
        names, problem = candidate.names, checkpoint.problem
        row = ListRow(names, checkpoint.safety, not problem, problem, member, is_checkpoint=True)
        place = {"paths": checkpoint.paths, "numbers": candidate.group.numbers}
        row = row._replace(
            is_unknown=checkpoint.is_unknown, unproven=doubts.get(candidate.group.name, "")
        )
        yield row._replace(place=place | {"newer": None if only else newer})
    others = {
        os.path.normpath(os.path.join(directory.relative, name)): entry
        for entry in sorted(directory.others(found), key=lambda entry: -entry.mtime_ns)
        if (name := os.fsdecode(entry.name)) == only or not only
    }
    problems = directory.problems_of_files(path for path in others if others[path].kind == "file")
    left, runs = MAX_ADDED, 0
    for path, entry in others.items():
        name = os.fsdecode(entry.name)
        if entry.kind == "file":
            problem = problems[path]
            is_known = bool(problem) or has_format(name)
            complete = not problem if is_known else None
            row = ListRow([name], safety_of([entry]), complete, problem, entry)
            yield row._replace(is_unknown=problem.startswith(UNREADABLE))
        elif entry.kind == "directory" and not only:
            runs += 1
            newest = directory.newest_below(path) if runs <= MAX_RUNS else ""
            safety: Safety | None = None
            if adds_all or not newest or directory.directories_seen(path) <= MAX_STEPS:
                with contextlib.suppress(Denied):
                    files, tree = [], directory.files_below(path, with_directories=True)
                    for _, below in itertools.islice(tree, left):
                        left -= 1
                        if below.kind == "file":
                            files.append(below)
                    safety = safety_of(files) if left else None
            row = ListRow([name], safety, entry=entry, newest=newest.removeprefix(path + "/"))
            lacks = (one.reason for one in directory.damaged if one.key == key_of(path) + "/")
            yield row._replace(complete=False, problem=lack) if (lack := next(lacks, "")) else row
        else:
            target = ""
            with contextlib.suppress(OSError):  # it was just removed
                target = run.read_link(path) if entry.kind == "symlink" else ""
            yield ListRow([name], None, entry=entry, target=target)


def _natural_sort_key(name: str) -> list[str | int]:
    """Returns a sort key that compares numbers in names as numbers: step_9 comes before step_10."""
    return [int(part) if part.isdecimal() else part for part in re.split(r"(\d+)", name)]


def safety_text(safety: Safety) -> str:
    """Describes which failures a checkpoint survives."""
    if safety.store == "durable":
        return "durable in the store"
    if safety.copies == 0:
        return "files are lost" if safety.lost_files else "on nodes that do not answer"
    is_here = safety.here_files == safety.files and not safety.replicas
    if safety.copies is not None and safety.copies > 1:
        place = "on" if safety.disk_bytes else "in the memory of"
        return f"{place} {safety.copies} nodes, not in the store"
    if safety.disk_bytes and is_here:
        return "only in the memory and on the disk of this node: lost if the node reboots"
    if is_here:
        return "only in the memory of this node: lost if the node reboots"
    return "parts of it are only in the memory of one node: incomplete if that node reboots"


def _kept_in(safety: Safety, name: str = "") -> str:
    """Says in a few words where the least safe file of a row is."""
    if safety.store == "durable":
        return "store"
    if not safety.files:
        return "-"
    is_here = safety.here_files == safety.files and not safety.replicas
    nodes = 1 if safety.copies is None else safety.copies
    if not nodes and safety.lost_files and name == ASIDE:
        # a save is moved there because it has lost a file, so this is no new loss
        return "undone saves, not all whole"
    if not nodes:
        return "nowhere: files are lost" if safety.lost_files else "no node that answers"
    place = f"{nodes} nodes" if nodes > 1 else "this node only" if is_here else "one node only"
    return ", ".join(filter(None, (place, UPLOAD_WORDS.get(safety.store))))


def _shown_name(row: ListRow) -> str:
    if row.target:
        return f"{row.name} -> {row.target}"
    slash = "/" if row.entry is not None and row.entry.kind == "directory" else ""
    return row.name + slash + (f" (newest: {row.newest})" if row.newest else "")


def _print_rows(rows: list[ListRow]) -> None:
    cells = [
        [*_cells(row, row.safety)[:3], _kept_in(row.safety, row.name), _shown_name(row)]
        if row.safety is not None and (row.safety.files or not row.is_unknown)
        else ["", "", "?" * row.is_unknown, "", _shown_name(row)]
        for row in rows
    ]
    print_table(("size", "age", "complete", "kept in", "name"), cells, right=(0, 1), heading="name")


def _print_details(rows: list[ListRow]) -> None:
    cells = []
    for row in rows:
        shown = [] if row.safety is None else _cells(row, row.safety)
        cells.append([*shown, *[""] * (len(DETAILS) - len(shown)), _shown_name(row)])
    print_table((*DETAILS, "name"), cells, right=(0, 1), heading="name")


def _cells(row: ListRow, safety: Safety) -> list[str]:
    in_ram = "yes" if safety.here_files == safety.files else "part" if safety.here_files else "no"
    if in_ram == "yes" and safety.disk_bytes:
        in_ram = "disk"
    modified = datetime.datetime.fromtimestamp(safety.mtime_ns // 10**9)
    entry = row.entry
    is_replicated = entry is not None and entry.state == safety.tier == "replicated"
    return [
        size_text(safety.size_bytes),
        _short_age(safety.mtime_ns),
        "?"
        if row.is_unknown or row.unproven
        else {True: "yes", False: "no", None: "-"}[row.complete],
        # with --verbose
        in_ram,
        str(safety.replicas or 0),
        STORE_WORDS.get(safety.store, safety.store),
        str(safety.files),
        size_text(safety.memory_bytes),
        str(modified),
        *(
            [
                safety.tier_text if is_replicated else entry.state,
                age_text(entry.since_ns),
                str(entry.generation),
                f"data/{entry.ino}",
            ]
            if entry
            else []
        ),
    ]


def _json_row(row: ListRow) -> dict[str, Any]:
    """Converts a row for JSON. A row of a single entry includes the worker's report."""
    entry = {} if row.entry is None else msgspec.structs.asdict(row.entry)
    entry.pop("is_output", None)
    safety = {} if row.safety is None else row.safety._asdict()
    return {
        **entry,
        **safety,
        **(row.place or {}),
        "name": unicode_text(row.name),
        "names": row.names,
        "checkpoint": row.is_checkpoint,
        "complete": None if row.is_unknown else row.complete,
        "problem": row.problem,
        "unproven": row.unproven,
        "target": row.target,
        "newest": row.newest,
    }
