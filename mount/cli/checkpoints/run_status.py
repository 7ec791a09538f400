"""`ckptfs status RUN`: says in a few lines how safe the saves in a directory are, and what to do about it.

Invariant: a save counts as safe only if each of its files is. The names in the directory show that; the keeper adds the
saves that the job has deleted or overwritten, and that are still kept.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import posixpath
import re
import shlex
from collections.abc import Iterable, Iterator
from typing import NamedTuple

import msgspec

from fs.checkpoints.names import has_weights_suffix, is_best
from fs.errors import CkptfsError
from mount.cli.checkpoints.finder import CheckpointEntries, Directory, safety_of
from mount.cli.checkpoints.mount_view import MountView, key_of
from mount.cli.output import age_text, count_text, duration_text, size_text
from mount.protocol.answers import FileReport, KeptSaves
from mount.protocol.client import ask
from mount.protocol.errors import NoSuchFile
from mount.protocol.requests import CheckpointsRequest
from mount.system.run_dir import RunDir

EXAMINED = 10  # checkpoints at most; the keeper knows an older one that is safe
SAME_SAVE_NS = 60 * 10**9  # older weights under fixed names are no part of the newest save


class RunSave(msgspec.Struct):
    """A complete save. *path*: relative to the mount. *numbers*: those in its name."""

    name: str
    path: str
    saved_ns: int
    numbers: tuple[int, ...] = ()


class SavesAtRisk(msgspec.Struct):
    """The distance from a safe save to the newest. *steps*: None if their names do not show it."""

    is_newest_safe: bool
    steps: int | None
    for_s: float


class RunStatus(msgspec.Struct):
    """The key "run" of `ckptfs status --json`.

    newest: the newest complete save, with its *size_bytes*, and the state of its *upload* as in `ls`
    survives_node: the newest that is on two nodes or in the object store
    in_store: the newest in the object store
    risk_node, risk_all_nodes: the work that such a loss takes; None if no save survives it
    save_s: how long the last saves took, the oldest first
    problems: why newer saves are not complete
    """

    newest: RunSave | None = None
    size_bytes: int = 0
    upload: str = ""
    survives_node: RunSave | None = None
    in_store: RunSave | None = None
    risk_node: SavesAtRisk | None = None
    risk_all_nodes: SavesAtRisk | None = None
    save_s: list[float] = []
    problems: list[str] = []
    has_store: bool = False
    exists: bool = True


class _Listed(NamedTuple):
    save: RunSave
    files: list[FileReport]
    problem: str


def run_status(run: RunDir, relative: str) -> RunStatus:
    """Examines the directory of a run, or the one below it that has its checkpoints. Raises CkptfsError."""
    status = RunStatus()
    try:
        directory = Directory(run, relative)
    except NoSuchFile:
        return RunStatus(exists=False)
    if next(directory.newest_first(), None) is None and (below := directory.newest_below(relative)):
        directory = Directory(run, posixpath.dirname(below) or ".")
    for save, files, problem in _listed_saves(directory):
        status.has_store |= any(file.store for file in files)
        in_cluster = any(file.replicas is not None for file in files)
        if problem:
            status.problems += [] if status.newest else [f"{save.name} is not complete: {problem}"]
            continue
        safety = safety_of(files)
        if status.newest is None:
            status.newest, status.size_bytes, status.upload = save, safety.size_bytes, safety.store
        if safety.store == "durable" or (in_cluster and safety.copies not in (0, 1)):
            status.survives_node = status.survives_node or save
        if all(file.durable for file in files):
            status.in_store = save
        if status.in_store or (not status.has_store and (status.survives_node or not in_cluster)):
            break
    _add_kept_saves(status, run, directory.relative)
    status.risk_node = _distance(status.survives_node, status.newest)
    status.risk_all_nodes = _distance(status.in_store, status.newest)
    return status


def _listed_saves(directory: Directory) -> Iterator[_Listed]:
    """Yields the newest checkpoints; without any, the files of weights that the job overwrites."""
    candidates = list(itertools.islice(directory.newest_first(), EXAMINED))
    for candidate in candidates:
        found = directory.examine(candidate)
        path = min(candidate.members)
        save = RunSave(candidate.group.label, path, found.safety.mtime_ns, found.numbers)
        yield _Listed(save, list(_files_of(directory, candidate)), found.problem)
    weights = {
        posixpath.normpath(posixpath.join(directory.relative, name)): entry
        for entry in (() if candidates else directory.others(()))
        if entry.kind == "file" and has_weights_suffix(name := os.fsdecode(entry.name))
    }
    if weights:
        saved_ns = max(entry.mtime_ns for entry in weights.values())
        recent = [path for path in weights if weights[path].mtime_ns > saved_ns - SAME_SAVE_NS]
        path = max(recent, key=lambda path: (not is_best(path), weights[path].size_bytes))
        problems = directory.problems_of_files(recent)
        broken = next((each for each in recent if problems[each]), path)
        save = RunSave(posixpath.basename(broken), directory.relative, saved_ns)
        yield _Listed(save, [weights[each] for each in recent], problems[broken])


def _files_of(directory: Directory, candidate: CheckpointEntries) -> Iterator[FileReport]:
    for path, entry in candidate.members.items():
        if entry.kind == "directory":
            with contextlib.suppress(CkptfsError):  # then its checkpoint has a problem
                yield from (file for _, file in directory.files_below(path))
        else:
            yield entry


def _add_kept_saves(status: RunStatus, run: RunDir, relative: str) -> None:
    request = CheckpointsRequest(os.fsencode(relative), timeout_s=0, with_tiers=True)
    view, top = MountView(run, relative, after_recovery=False), key_of(relative).removeprefix(".")

    def save_of(key: str, saved_ns: int) -> RunSave | None:
        """Returns a save of the keeper, unless it is of another run or series than the newest."""
        group = view.group_of(key) if key else None
        is_fixed = group is None
        if not key or (status.newest is not None and is_fixed == bool(status.newest.numbers)):
            return None
        if (posixpath.dirname(key) if group is None else group.directory) != top:
            return None
        if group is None:
            return RunSave(posixpath.basename(key), relative, saved_ns)
        if status.newest is not None and group.numbers > status.newest.numbers:
            return None  # a user has deleted it
        return RunSave(group.label, group.entry, saved_ns, group.numbers)

    kept: list[KeptSaves] = ask(run.control, request).kept
    for series in kept:
        stored = save_of(series.stored.key, series.stored.saved_ns)
        replicated = save_of(series.replicated.key, series.replicated.saved_ns)
        status.has_store |= stored is not None
        status.in_store = _newest([status.in_store, stored])
        status.survives_node = _newest([status.survives_node, stored, replicated])
        if save_of(series.key, 0) is not None:
            status.save_s = status.save_s or series.save_s


def _newest(saves: Iterable[RunSave | None]) -> RunSave | None:
    """Returns the newest save; the first one if several have the same numbers."""
    found = [save for save in saves if save is not None]
    return max(found, key=lambda save: save.numbers or (save.saved_ns,), default=None)


def _distance(safe: RunSave | None, newest: RunSave | None) -> SavesAtRisk | None:
    if safe is None or newest is None:
        return None
    steps = None
    if safe.numbers and len(safe.numbers) == len(newest.numbers):
        steps = max(0, newest.numbers[-1] - safe.numbers[-1])
    # a save of the keeper is never the newest, even under its name: the files of that one say otherwise
    return SavesAtRisk(safe is newest, steps, max(0, newest.saved_ns - safe.saved_ns) / 1e9)


# text


def headline(status: RunStatus) -> tuple[str, str]:
    """Returns the answer in one sentence, and its colour."""
    if status.newest is None:
        if not status.exists:
            return "no such directory", "yellow"
        is_kept = status.survives_node is not None
        return "an earlier save is kept" if is_kept else "no complete save", ""
    if _is_safe(status.risk_all_nodes):
        return "safe, the newest save is in the object store", "green"
    if _is_safe(status.risk_node):
        return "the newest save survives the loss of a node, but not of all", ""
    return "at risk, the newest save is on one node only", "yellow"


def facts(status: RunStatus) -> Iterator[tuple[str, str]]:
    """Yields the lines of the summary, each a title and a text."""
    if status.newest is not None:
        yield "newest save", f"{_save_text(status.newest)}, {size_text(status.size_bytes)}"
    elif status.survives_node is None:
        return
    yield "survives a node", _save_text(status.survives_node)
    yield (
        "in the store",
        _save_text(status.in_store) if status.has_store else "there is no object store",
    )
    if status.newest is not None:
        one, every = (
            _risk_text(status, each) for each in (status.risk_node, status.risk_all_nodes)
        )
        if one == every:
            yield "at risk", one if _is_safe(status.risk_node) else f"{one}, if its node is lost"
        else:
            yield "at risk", f"{one} if a node is lost, {every} if all are"
    if status.save_s:
        lengths = (f"{each:.1f}s" if each < 60 else duration_text(each) for each in status.save_s)
        yield "saves took", ", ".join(lengths)


def advice(status: RunStatus, run: RunDir, *, uploads_fail: bool) -> Iterator[str]:
    """Yields what is wrong with the run, and what to do."""
    yield from status.problems
    if status.newest is None or _is_safe(status.risk_all_nodes):
        return
    path = shlex.quote(os.path.normpath(run.local_path(status.newest.path)))
    if not status.has_store:
        yield "to keep saves when memory is lost, mount with --durable URL"
    elif uploads_fail and status.upload != "skipped":
        yield "requests to the object store fail; the uploads go on when the cause below is fixed"
    elif status.upload in ("held", "skipped"):
        cause = "a rule or another upload delays" if status.upload == "held" else "a rule prevents"
        yield f"{cause} the upload; to upload now: ckptfs persist {path}"
    else:
        yield f"the upload is not finished; to wait for it: ckptfs wait {path}"


def _is_safe(risk: SavesAtRisk | None) -> bool:
    return risk is not None and risk.is_newest_safe


def _save_text(save: RunSave | None) -> str:
    return "none" if save is None else f"{save.name}, {age_text(save.saved_ns)} ago"


def _risk_text(status: RunStatus, risk: SavesAtRisk | None) -> str:
    if risk is None:
        return "every save"
    if _is_safe(risk):
        return "nothing"
    if not risk.steps or status.newest is None:
        return f"{duration_text(risk.for_s)} of training" if risk.for_s >= 1 else "the newest save"
    unit = "epoch" if re.search(r"epoch\D?\d+\D*$", status.newest.name, re.IGNORECASE) else "step"
    return f"{count_text(risk.steps, unit)} ({duration_text(risk.for_s)})"
