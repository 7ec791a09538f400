"""`ckptfs ls`: lists checkpoints, other directories and files, and says how safe each is."""

from __future__ import annotations

import contextlib
import datetime
import itertools
import os
import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple

import click
import msgspec

from fs.checkpoints.formats import has_format
from fs.errors import CkptfsError
from mount.cli.calls import ask_about
from mount.cli.checkpoints.finder import Directory, Safety, safety_of
from mount.cli.output import age_text, json_option, print_json, print_table, say, size_text
from mount.protocol import client
from mount.protocol.answers import FileReport
from mount.protocol.errors import Denied
from mount.protocol.requests import RetainedRequest
from mount.system import run_dir
from mount.system.run_dir import NoSuchMount, RunDir

PARALLEL_CHECKPOINTS = 8  # examined at once
MAX_FILES = 5000  # read at most, in directories that are not checkpoints, to add up their sizes
PROBLEMS_LISTED = 5
STORE_WORDS = {"": "no", "durable": "yes", "local": "waiting"}


class ListRow(NamedTuple):
    """One line of the list.

    complete: None if the format is unknown
    entry: None for a checkpoint that consists of several files in this directory
    safety: None for entries without contents, and for directories that have more than `MAX_FILES` files or cannot be
        read
    place: for a checkpoint, its paths, the numbers in its name, and how many checkpoints are newer
    """

    names: list[str]
    safety: Safety | None
    complete: bool | None = None
    problem: str = ""
    entry: FileReport | None = None
    is_checkpoint: bool = False
    target: str = ""
    place: dict[str, Any] | None = None

    @property
    def name(self) -> str:
        return ", ".join(self.names)


@click.command(short_help="List checkpoints: whether complete, and how safe.")
@click.argument("path", default=".", type=click.Path())
@click.option("-v", "--verbose", is_flag=True, help="Also show state, version and backing file.")
@click.option(
    "--store", "in_store", is_flag=True, help="List the checkpoints that only the object store has."
)
@json_option
def ls(path: str, verbose: bool, in_store: bool, as_json: bool) -> None:
    """List PATH, one line for each checkpoint, other directory or file, and show how safe each is.

    COMPLETE: as for `ckptfs latest`; - means that the format is unknown. RAM: whether this node has all files in
    memory. REPLICAS: number of other nodes that have all files in memory. STORE: yes (all files are in the object
    store), waiting, uploading, held (a rule delays the upload), skipped (a rule excludes them) or no (the mount has no
    object store). A checkpoint is as safe as its least safe file.

    --store lists checkpoints at or below PATH that were deleted here and that a rule retains in the object store.
    `ckptfs restore` restores them. COMPLETE: no if the names of their files show an unfinished save.

    Example: ckptfs ls /ckpt/run-7
    """
    if in_store:
        _list_retained(path, as_json=as_json)
        return
    run, relative = _find(path)
    try:
        own, rows = _rows(run, relative)
    except CkptfsError as error:
        raise client.with_user_path(path, error) from error
    if as_json:
        arena = str(run.arena / "data")
        found = {
            "path": path,
            "arena": arena,
            "checkpoint": None if own is None else _json_row(own),
        }
        print_json(found | {"entries": [_json_row(row) for row in rows]})
        return
    _print_rows(rows, verbose=verbose)
    problems = [f"{row.name} is not complete: {row.problem}" for row in rows if row.problem]
    for text in problems[:PROBLEMS_LISTED]:
        say(text)
    if len(problems) > PROBLEMS_LISTED:
        say(f"... and {len(problems) - PROBLEMS_LISTED} more are not complete")
    if own is not None and own.safety is not None:
        state = f"not complete: {own.problem}" if own.problem else "complete"
        say(f"{own.name}: {state}; {safety_text(own.safety)}")
    if verbose:
        say(f"backing files are in {run.arena}")


def _list_retained(path: str, *, as_json: bool) -> None:
    answer = ask_about(path, RetainedRequest())
    found = sorted(answer.retained, key=lambda each: _natural_sort_key(each.keys[0]))
    if as_json:
        print_json({"path": path, "retained": found})
        return
    rows = (
        [
            size_text(each.size_bytes),
            _short_age(each.at_ns),
            "no" if each.problem else "yes",
            str(each.files),
            ", ".join(each.keys),
        ]
        for each in found
    )
    print_table(("size", "age", "complete", "files", "name"), rows, right=(0, 1))


def _short_age(since_ns: int) -> str:
    return age_text(since_ns).partition(" ")[0]


def _find(path: str) -> tuple[RunDir, str]:
    """Returns the mount and the path relative to it. Follows a symlink if its target is on a mount, too."""
    found = run_dir.find_by_path(path)
    if os.path.islink(path) and os.path.exists(path):
        with contextlib.suppress(NoSuchMount):
            found = run_dir.find_by_path(os.path.realpath(path))
    return found


def _rows(run: RunDir, relative: str) -> tuple[ListRow | None, list[ListRow]]:
    """Returns the path's own row if it is a checkpoint, and a row for each entry in it. Raises CkptfsError."""
    checkpoint = None
    if relative != run.top:
        parent, name = os.path.split(relative)
        own = next(_rows_of(run, Directory(run, parent or "."), only=name), None)
        if own is None:
            raise CkptfsError(f"no such file: {relative}")
        checkpoint = own if own.is_checkpoint else None
        if own.entry is None or own.entry.kind != "directory":
            return checkpoint, [own]
    rows = _rows_of(run, Directory(run, relative))
    return checkpoint, sorted(rows, key=lambda row: _natural_sort_key(row.names[0]))


def _rows_of(run: RunDir, directory: Directory, only: str = "") -> Iterator[ListRow]:
    """Yields a row for each entry of a directory, or for the one named *only*."""
    found = list(directory.newest_first(only))
    with ThreadPoolExecutor(PARALLEL_CHECKPOINTS) as pool:
        examined = zip(found, pool.map(directory.examine, found), strict=True)
        for newer, (candidate, checkpoint) in enumerate(examined):
            first = os.path.normpath(os.path.join(directory.relative, candidate.names[0]))
            entry = candidate.members[first] if len(candidate.names) == 1 else None
            names, problem = candidate.names, checkpoint.problem
            row = ListRow(names, checkpoint.safety, not problem, problem, entry, is_checkpoint=True)
            place = {"paths": checkpoint.paths, "numbers": candidate.group.numbers}
            yield row._replace(place=place | {"newer": None if only else newer})
    left = MAX_FILES
    for entry in directory.others(found):
        name = os.fsdecode(entry.name)
        if only and name != only:
            continue
        path = os.path.normpath(os.path.join(directory.relative, name))
        if entry.kind == "file":
            problem = directory.problem_of_file(path)
            is_known = bool(problem) or has_format(name)
            complete = not problem if is_known else None
            yield ListRow([name], safety_of([entry]), complete, problem, entry)
        elif entry.kind == "directory" and not only:
            safety: Safety | None = None
            with contextlib.suppress(Denied):
                below = itertools.islice(client.files_below(run, path), left + 1)
                files = [each for _, each in below]
                left = max(0, left - len(files))
                safety = safety_of(files) if left else None
            yield ListRow([name], safety, entry=entry)
        else:
            target = ""
            with contextlib.suppress(OSError):  # no symlink, or just removed
                target = os.readlink(run.local_path(path))
            yield ListRow([name], None, entry=entry, target=target)


def _natural_sort_key(name: str) -> list[str | int]:
    """Returns a sort key that compares numbers in names as numbers: step_9 comes before step_10."""
    return [int(part) if part.isdecimal() else part for part in re.split(r"(\d+)", name)]


def safety_text(safety: Safety) -> str:
    """Describes which failures a checkpoint survives."""
    if safety.store == "durable":
        return "stored in the object store"
    is_here = safety.here_files == safety.files
    replicas = safety.replicas or 0
    if is_here + replicas > 1 and replicas:
        return f"in the memory of {is_here + replicas} nodes, not in the object store"
    if is_here:
        return "only in the memory of this node: lost if the node reboots"
    return "parts of it are only in the memory of one node: incomplete if that node reboots"


def _print_rows(rows: list[ListRow], *, verbose: bool) -> None:
    columns = ["size", "age", "complete", "RAM", "replicas", "store"]
    if verbose:
        columns += ["files", "in memory", "modified", "state", "waiting for", "version", "backing"]
    cells = []
    for row in rows:
        shown = [] if row.safety is None else _cells(row, row.safety)[: len(columns)]
        suffix = "/" if row.entry is not None and row.entry.kind == "directory" else ""
        suffix = f" -> {row.target}" if row.target else suffix
        cells.append([*shown, *[""] * (len(columns) - len(shown)), row.name + suffix])
    print_table((*columns, "name"), cells, right=(0, 1))


def _cells(row: ListRow, safety: Safety) -> list[str]:
    in_ram = "yes" if safety.here_files == safety.files else "part" if safety.here_files else "no"
    modified = datetime.datetime.fromtimestamp(safety.mtime_ns // 10**9)
    entry = row.entry
    return [
        size_text(safety.size_bytes),
        _short_age(safety.mtime_ns),
        {True: "yes", False: "no", None: "-"}[row.complete],
        in_ram,
        str(safety.replicas or 0),
        STORE_WORDS.get(safety.store, safety.store),
        # with --verbose
        str(safety.files),
        size_text(safety.memory_bytes),
        str(modified),
        *(
            [entry.state, age_text(entry.since_ns), str(entry.generation), f"data/{entry.ino}"]
            if entry
            else []
        ),
    ]


def _json_row(row: ListRow) -> dict[str, Any]:
    """Converts a row for JSON. A row of a single entry includes the worker's report."""
    entry = {} if row.entry is None else msgspec.structs.asdict(row.entry)
    safety = {} if row.safety is None else row.safety._asdict()
    return {
        **entry,
        **safety,
        **(row.place or {}),
        "name": os.fsencode(row.name),
        "checkpoint": row.is_checkpoint,
        "complete": row.complete,
        "problem": row.problem,
        "target": row.target,
    }
