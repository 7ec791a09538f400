"""`ckptfs status RUN`: finds out how safe the files in a directory are.

Invariants:
- A run, and each save, is safe only if each of its files is. Names only choose the save that the answer speaks of.
- The answer is about the save that the job will load. So it follows pointers, and needs proof that no file is missing.
- A save that cannot be read is in doubt, but not incomplete.
- The keeper adds the saves that the job has deleted or overwritten, and that are still kept.
- While the store may lack the newest `latest`, no numbered save after the keeper's safe one counts as stored.
"""

import contextlib
import itertools
import os
import posixpath
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

import msgspec

from fs.checkpoints.kinds import LOG, WEIGHTS, kind_of
from fs.checkpoints.learning import is_named_like_state
from fs.checkpoints.names import is_best, recognise
from mount.cli.checkpoints.contents import UNREADABLE
from mount.cli.checkpoints.finder import Directory, Files, safety_of, survives_node
from mount.cli.checkpoints.mount_view import MountView, doubts_about, key_of
from mount.cli.checkpoints.other_saves import holds_data, later_saves, saved_ns
from mount.cli.checkpoints.pointer_check import may_lag_in_store, pointer_problem
from mount.cli.checkpoints.store_view import ask_store
from mount.console.output import count_text
from mount.protocol.answers import MAX_LISTED, CheckpointsAnswer, FileReport, KeptSaves
from mount.protocol.calls import ask_worker, entries
from mount.protocol.errors import CommandError, NoSuchFile
from mount.protocol.requests import CheckpointsRequest, UnsavedRequest
from mount.system.run_dir import RunDir

EXAMINED = 10  # checkpoints at most; the keeper knows an older one that is safe
# listed at most; with an object store a listing is slower, and the queue of uploads knows the rest
DIRECTORIES, DIRECTORIES_WITH_STORE, ENTRIES = 200, 32, 4000
SAME_SAVE_NS = 60 * 10**9  # older weights under fixed names are no part of the newest save
# A job may write its own format into step_5.pt. The keeper then judges by its other saves.
_OWN_FORMAT = "it does not start like a file of torch.save"


class RunSave(msgspec.Struct):
    """A complete save. *path*: relative to the mount. *numbers*: those in its name.

    *more_files*: the data files that are known to lie beside its file *name*, or *path* if it is numbered.
    """

    name: str
    path: str
    saved_ns: int
    numbers: tuple[int, ...] = ()
    more_files: int = 0

    @property
    def title(self) -> str:
        more = f" and {count_text(self.more_files, 'more file')}" if self.more_files else ""
        return self.name if self.numbers else self.name + more


class SavesAtRisk(msgspec.Struct):
    """The distance from a safe save to the newest. *steps*: None if their names do not show it.

    If the newest save itself is safe, *files* counts the other files that are not, and *paths* has the newest of them,
    relative to the run. Newer weights among these may be a save, so *is_newest_safe* is then false.
    """

    is_newest_safe: bool
    steps: int | None
    for_s: float
    files: int = 0
    paths: list[str] = []


class RunStatus(msgspec.Struct):
    """The key "run" of `ckptfs status --json`.

    newest: the newest complete save, with its *size_bytes*, its *copies* and the state of its *upload* as in `ls`
    survives_node: the newest that is on two nodes or in the object store
    in_store: the newest in the object store
    risk_node, risk_all_nodes: the work that such a loss takes; None if no save survives it
    save_s: how long the last saves took, the oldest first
    problems: why newer saves are not complete
    unproven: why *newest* may lack files, although nothing shows that
    bad_pointer: why a job that follows a pointer cannot resume; it is among the *problems* too
    is_known: the answer covers all files
    is_private: the files of *newest* cannot be listed, so its safety is unknown
    is_file: the path is a file, which stands for the newest save
    is_keeper_silent: unfinished saves, and kept ones, may be unknown
    is_job: `ckptfs run` has made the mount, so the end of its allocation counts as the loss of all nodes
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
    copies: int | None = None
    is_known: bool = True
    is_file: bool = False
    is_keeper_silent: bool = False
    is_job: bool = False
    unproven: str = ""
    bad_pointer: str = ""
    is_private: bool = False


class _Listed(NamedTuple):
    """A save that has its names. *files*: by their paths in the run. *damaged*: one that is truncated.

    *unreadable*: why it could not be examined. Then it may have no *files*, although the save has.
    """

    save: RunSave
    files: Files
    problem: str
    damaged: FileReport | None = None
    unreadable: str = ""


def file_status(run: RunDir, relative: str) -> RunStatus:
    """Examines one file. Raises CkptfsError."""
    parent, name = posixpath.split(relative)
    problem = _directory(run, parent or ".", relative).problems_of_files([relative])[relative]
    entry = next(entries(run, relative))
    status = RunStatus(is_file=True, is_job=run.is_of_job())
    if problem.startswith(UNREADABLE):
        status.unproven, problem = problem, ""
    _add_listed_save(
        status, _Listed(RunSave(name, relative, entry.mtime_ns), {name: entry}, problem)
    )
    _add_distances(status)
    return status


def run_status(
    run: RunDir, relative: str, *, has_store: bool, searches: bool = True, vouches: bool = True
) -> RunStatus:
    """Examines the files below the directory of a run. Raises CkptfsError.

    *searches*: whether to look into the subdirectories that are no checkpoints.
    *vouches*: whether to follow pointers, and to ask for proof. The names of the saves need neither.
    """
    try:
        top = numbered = _directory(run, relative)
    except NoSuchFile:
        return RunStatus(exists=False, is_job=run.is_of_job())
    may_be_below = searches and next(top.newest_first(), None) is None
    if may_be_below and (below := top.newest_below(relative)):
        numbered = _directory(run, posixpath.dirname(below) or ".")
    request = CheckpointsRequest(os.fsencode(relative), timeout_s=0, with_tiers=True)
    facts = ask_worker(run, request)
    saves = list(_numbered_saves(numbered, top.relative, facts))
    directories = DIRECTORIES_WITH_STORE if has_store else DIRECTORIES
    files = dict(top.survey(directories if searches else 1, ENTRIES, ()))
    others = {
        path: entry
        for path, entry in files.items()
        if holds_data(path, entry) and not numbered.is_numbered(_in(top, path))
    }
    written_whole = {path: entry for path, entry in others.items() if not _goes_on(path, entry)}
    others = written_whole if written_whole or saves else others
    fixed_home = None if any(not save.problem for save in saves) else numbered.relative
    if fixed := _fixed_save(run, top, _later_files(others, saves, numbered.steps), facts):
        since_ns = fixed.save.saved_ns
        unfinished = itertools.takewhile(lambda listed: listed.problem, saves)
        saves.insert(sum(not 0 < one.save.saved_ns < since_ns for one in unfinished), fixed)
        fixed_home = fixed.save.path
    status = RunStatus(has_store=has_store, is_job=run.is_of_job())
    for save in saves:
        _add_listed_save(status, save)
    broken_ns = {key_of(_in(top, path)): at_ns for path, at_ns in _broken_since(saves, others)}
    stored = _add_kept_saves(status, run, facts.kept, numbered.relative, fixed_home, broken_ns)
    if stored and status.in_store and () < stored.numbers < status.in_store.numbers:
        # A forced cut has uploaded step_4/ with the target step_3/. The store's `latest` names step_3/, so the job
        # would resume from that, and nothing keeps step_4/ once the job deletes it.
        is_uploading = any(series.uploading_ns for series in facts.kept)
        if any(may_lag_in_store(one, is_uploading=is_uploading) for one in (top, numbered)):
            status.in_store = stored
    _add_distances(status)
    _add_other_files(status, run, top, files)
    # They can also concern a small file, or a save that is not the newest in the directory.
    reasons = {doubt.key: doubt.reason for doubt in reversed(facts.doubts) if doubt.reason}
    status.problems = status.problems or [
        f"a save may be broken: {why}" for why in reasons.values()
    ]
    if vouches:
        _add_doubts(status, run, top, numbered, saves, others)
    if top.is_offline:
        status.is_known = False  # other nodes may have saved since
    if facts.is_keeper_silent:
        status.is_known, status.is_keeper_silent = False, True
    return status


def _directory(run: RunDir, relative: str, only: str = "") -> Directory:
    """Lists a directory, after the store has confirmed its checkpoints, or *only* one path."""
    return Directory(run, relative, damaged=ask_store(run, only or relative).damaged)


def _add_doubts(
    status: RunStatus,
    run: RunDir,
    top: Directory,
    numbered: Directory,
    saves: list[_Listed],
    others: Files,
) -> None:
    """Adds why the job may not resume, although the files of its newest save are intact."""
    if newest := next((save for save in saves if not save.problem), None):
        status.unproven = (
            newest.unreadable or _doubt_about(run, top, newest) or _lacking_weights(newest, others)
        )
    if not status.problems:  # actor/ is whole, and critic/ is not
        status.problems = [
            f"a save in {one.key or './'} is damaged: {one.reason}"
            for one in top.damaged
            if not (newest and _is_before(one.paths, newest.save))
        ]
    directories = {one.relative: one for one in (top, numbered)}
    path = posixpath.dirname(newest.save.path) if newest else ""
    while path.startswith(top.relative + "/") or (path and top.relative == "."):
        # checkpoints/latest names checkpoints/slot_a/.
        directories[path] = directories.get(path) or Directory(run, path)
        path = posixpath.dirname(path)
    problems = (pointer_problem(run, directory) for directory in directories.values())
    if problem := next(filter(None, problems), ""):
        status.bad_pointer = problem
        status.problems.append(f"{problem}; restore that checkpoint, or point to a complete one")


def _doubt_about(run: RunDir, top: Directory, listed: _Listed) -> str:
    """Returns why a save that looks complete may lack files, or ""."""
    files = {_in(top, path): entry for path, entry in listed.files.items()}
    if not listed.save.numbers:  # its index is no data file
        home = top if listed.save.path == top.relative else Directory(run, listed.save.path)
        files |= {
            _in(home, os.fsdecode(one.name)): one
            for one in home.others(())
            if one.name == b".metadata"
        }
    if not files:
        return ""
    largest = max(files, key=lambda path: files[path].size_bytes)
    return top.doubt_about(files, doubts_about(run, top.relative, [largest]).get(largest, ""))


def _is_before(keys: Iterable[str], save: RunSave) -> bool:
    """Returns whether some files are of a checkpoint that the job has left behind."""
    groups = list(filter(None, map(recognise, keys)))
    return bool(groups) and all(group.numbers < save.numbers for group in groups)


def _lacking_weights(listed: _Listed, others: Files) -> str:
    """Returns a doubt about epoch_7.json, if the weights of the run end with actor/epoch_6.pt."""
    if not listed.save.numbers or any(itertools.starmap(holds_data, listed.files.items())):
        return ""
    steps = {group.numbers for group in filter(None, map(recognise, others))}
    return "it has no weights" if steps and listed.save.numbers not in steps else ""


def _broken_since(saves: list[_Listed], others: Files) -> Iterator[tuple[str, int]]:
    """Yields files, and since when their save is broken.

    The keeper accepts an empty first save, and what may be raw tensors, but nothing resumes from them.
    """

    def since_ns(damaged: FileReport) -> int:
        # once it is durable, the store has no complete save under these names
        return 0 if damaged.durable else damaged.mtime_ns

    for files in (others, *(save.files for save in saves)):
        yield from ((path, since_ns(one)) for path, one in files.items() if not one.size_bytes)
    for save in saves:
        if save.damaged:
            yield from ((path, since_ns(save.damaged)) for path in save.files)


def _goes_on(path: str, entry: FileReport) -> bool:
    """Returns True for an output such as embeddings.npy. A slow last.pt can count as one too, but is a save."""
    return entry.is_output and not is_named_like_state(path)


def _in(top: Directory, path: str) -> str:
    return posixpath.normpath(posixpath.join(top.relative, path))


def _numbered_saves(directory: Directory, top: str, facts: CheckpointsAnswer) -> Iterator[_Listed]:
    """Yields the newest checkpoints, up to the first that is as safe as the mount can make it."""
    for candidate in itertools.islice(directory.newest_first(), EXAMINED):
        checkpoint = directory.examine(candidate)
        safety = checkpoint.safety
        files = directory.files_in(candidate, top) if safety.files else {}
        path = min(candidate.members)
        save = RunSave(
            candidate.group.label,
            path,
            saved_ns(files) or candidate.mtime_ns * checkpoint.is_unknown,
            checkpoint.numbers,
        )
        if all(entry.kind == "file" for entry in candidate.members.values()):
            save.more_files = len(candidate.members) - 1
        problem, unreadable = (
            ("", checkpoint.problem) if checkpoint.is_unknown else (checkpoint.problem, "")
        )
        problem = problem or _objection(facts, top, files)
        paths = {posixpath.normpath(f"{top}/{name}"): files[name] for name in files if problem}
        damaged = (
            paths[path] for path in paths if directory.damage_of(path) not in ("", _OWN_FORMAT)
        )
        yield _Listed(save, files, problem, next(damaged, None), unreadable)
        has_replicas = safety.replicas is None or all(map(survives_node, files.values()))
        if files and not problem and (safety.store == "durable" if safety.store else has_replicas):
            return


def _later_files(others: Files, numbered: list[_Listed], steps: set[tuple[int, ...]]) -> Files:
    """Returns the data files that may be a later save than the numbered ones."""
    if complete := next((save for save in numbered if not save.problem), None):
        return {path: others[path] for path in later_saves(complete.files, steps, others)}
    return {path: others[path] for path in others if kind_of(path) is WEIGHTS} or others


def _fixed_save(
    run: RunDir, top: Directory, later: Files, facts: CheckpointsAnswer
) -> _Listed | None:
    """Returns the save that the newest of some files forms with those beside it."""
    if not later:
        return None
    newest = max(later, key=lambda path: (not is_best(path), later[path].mtime_ns))
    folder, last_ns = posixpath.dirname(newest), later[newest].mtime_ns
    home = _directory(run, _in(top, folder)) if folder else top
    files = {path: later[path] for path in later if posixpath.dirname(path) == folder}
    recent = [path for path in files if files[path].mtime_ns > last_ns - SAME_SAVE_NS]
    name = max(recent, key=lambda path: (not is_best(path), files[path].size_bytes))
    problems = home.problems_of_files(_in(top, path) for path in recent)
    unreadable = {path: text for path, text in problems.items() if text.startswith(UNREADABLE)}
    problems |= dict.fromkeys(unreadable, "")
    name = next((path for path in recent if problems[_in(top, path)]), name)
    problem = (
        problems[_in(top, name)]
        or _objection(facts, top.relative, files)
        or _missing_part(home, last_ns - SAME_SAVE_NS)
    )
    save = RunSave(name, home.relative, max(files[path].mtime_ns for path in recent))
    # an older file may be the first of a slow save
    recent += [path for path in files if not (files[path].durable or is_best(path))]
    save.more_files = len(set(recent)) - 1
    damaged = files[name] if home.damage_of(_in(top, name)) else None
    return _Listed(
        save,
        {path: files[path] for path in recent},
        problem,
        damaged,
        min(unreadable.values(), default=""),
    )


def _objection(facts: CheckpointsAnswer, top: str, files: Files) -> str:
    """Returns why the keeper does not take the save with these files for complete; "" if it does."""
    keys = {key_of(posixpath.normpath(f"{top}/{path}")) for path in files}
    for series in facts.kept:
        if series.paths and series.key in keys:
            name = series.paths[0].removeprefix(key_of(top) + "/")
            return f"it lacks a new file like {name}"
    return next((doubt.reason for doubt in facts.doubts if doubt.key in keys), "")


def _missing_part(home: Directory, since_ns: int) -> str:
    """Names a file that the save under the fixed names of a directory still lacks; "" if none."""
    beside = {os.fsdecode(entry.name): entry for entry in home.others(())}
    for key in home.open_files():
        if key in beside and _goes_on(key, beside[key]):
            continue
        if "/" not in key and kind_of(key) is WEIGHTS and not home.is_numbered(_in(home, key)):
            return f"{key} is being written"
    for entry in home.others(()):
        name = os.fsdecode(entry.name)
        is_cut = name.endswith(".json") and not entry.size_bytes and entry.state != "writing"
        if is_cut and entry.mtime_ns > since_ns and kind_of(name) is not LOG:
            return f"{name} is empty"
    return home.problem_of_names()


def _directory_of(key: str) -> str:
    return posixpath.dirname(key) or key_of(".")


def _add_listed_save(status: RunStatus, listed: _Listed) -> None:
    """Adds a save that is older than those added before."""
    save, files = listed.save, listed.files.values()
    status.has_store |= any(file.store for file in files)  # a pod gets no report of its mount
    if listed.problem:
        if status.newest is None:
            name = save.name if save.numbers or status.is_file else f"the last save of {save.name}"
            status.problems.append(f"{name} is not complete: {listed.problem}")
        return
    if status.newest is None:
        safety = safety_of(files)
        status.newest, status.size_bytes = save, safety.size_bytes
        status.upload, status.copies = safety.store, safety.copies
    if not files:  # its directory is private
        status.is_known, status.is_private = False, status.is_private or status.newest is save
        return
    if all(map(survives_node, files)):
        status.survives_node = status.survives_node or save
    if all(file.durable for file in files):
        status.in_store = status.in_store or save


def _add_kept_saves(
    status: RunStatus,
    run: RunDir,
    kept: list[KeptSaves],
    home: str,
    fixed_home: str | None,
    broken_ns: dict[str, int],
) -> RunSave | None:
    """Adds the keeper's numbered saves in the directory *home*, and those under fixed names in *fixed_home*.

    Returns the newest of them that is in the store. *broken_ns*: since when the save with a key is broken.
    """
    view = MountView(run, home, after_recovery=False)

    def save_of(key: str, at_ns: int) -> RunSave | None:
        if not key or (key in broken_ns and at_ns >= broken_ns[key]):
            return None
        if (group := view.group_of(key)) is None:
            if fixed_home is None or _directory_of(key) != key_of(fixed_home):
                return None
            return RunSave(posixpath.basename(key), fixed_home, at_ns)
        if (group.directory or key_of(".")) != key_of(home):
            return None
        if status.newest is not None and () < status.newest.numbers < group.numbers:
            return None  # a user has deleted it
        return RunSave(group.label, group.entry, at_ns, group.numbers)

    newest_stored = None
    for series in kept:
        stored, replicated = (
            None if save.is_partial else save_of(save.key, save.saved_ns)
            for save in (series.stored, series.replicated)
        )
        if any(_directory_of(key) != _directory_of(series.key) for key in series.paths):
            # the series may be whole by itself, and keep its part of half a save
            half = save_of(series.key, 0)
            stored = None if stored and half and stored.path == half.path else stored
            replicated = (
                None if replicated and half and replicated.path == half.path else replicated
            )
        newest_stored = _newest([newest_stored, stored])
        status.in_store = _newest([status.in_store, stored])
        status.survives_node = _newest([status.survives_node, stored, replicated])
        if save_of(series.key, 0) is not None:
            status.save_s = status.save_s or series.save_s
    return newest_stored


def _newest(saves: Iterable[RunSave | None]) -> RunSave | None:
    """Returns the newest save; the first one if several have the same numbers."""
    found = [save for save in saves if save is not None]
    if all(save.numbers for save in found):
        return max(found, key=lambda save: save.numbers, default=None)
    return max(found, key=lambda save: save.saved_ns)


def _add_distances(status: RunStatus) -> None:
    status.risk_node = _distance(status.survives_node, status.newest)
    status.risk_all_nodes = _distance(status.in_store, status.newest)


def _distance(safe: RunSave | None, newest: RunSave | None) -> SavesAtRisk | None:
    if safe is None or newest is None:
        return None
    steps = None
    if safe.numbers and len(safe.numbers) == len(newest.numbers):
        steps = max(0, newest.numbers[-1] - safe.numbers[-1])
    # a save of the keeper is never the newest, even under its name: the files of that one say otherwise
    return SavesAtRisk(safe is newest, steps, max(0, newest.saved_ns - safe.saved_ns) / 1e9)


def _leaves_run(run: RunDir, top: Directory, link: str) -> bool:
    """Returns whether a symlink may lead to files elsewhere on the mount."""
    path = run.local_path(_in(top, link))
    if not os.path.islink(path):
        return True
    target = Path(os.path.realpath(path))
    is_on_mount = target.is_relative_to(run.local_path(run.top))
    return is_on_mount and not target.is_relative_to(run.local_path(top.relative))


def _add_other_files(status: RunStatus, run: RunDir, top: Directory, surveyed: Files) -> None:
    """Names the files that are at risk although the newest save is safe."""
    files = {path: entry for path, entry in surveyed.items() if entry.kind == "file"}
    unsaved: list[str] = []
    if any(entry.kind == "directory" for entry in surveyed.values()):
        status.is_known = False
        with contextlib.suppress(CommandError):  # there is no store, or no node publishes
            answer = ask_worker(run, UnsavedRequest(os.fsencode(top.relative)))
            keys = (report.key for report in answer.unsaved if report.size_bytes)
            unsaved = [key.removeprefix(key_of(top.relative) + "/") for key in keys]
            status.is_known = not answer.next_cookie
    links = (path for path, entry in surveyed.items() if entry.kind == "symlink")
    status.is_known &= not any(_leaves_run(run, top, path) for path in links)
    unlisted = [path for path in unsaved if path not in files]
    since_ns = status.newest.saved_ns if status.newest else 0

    def add(risk: SavesAtRisk | None, is_safe: Callable[[FileReport], bool]) -> None:
        if risk is None or not risk.is_newest_safe:
            return
        unsafe = [path for path in files if not is_safe(files[path])]
        unsafe.sort(key=lambda path: -files[path].mtime_ns)
        newer = [path for path in unsafe if files[path].mtime_ns >= since_ns]
        newer = [path for path in newer if holds_data(path, files[path])]
        paths = list(dict.fromkeys([*newer, *unsafe, *top.open_files(), *unlisted]))
        risk.files, risk.paths = len(paths), paths[:MAX_LISTED]
        risk.is_newest_safe = not newer or bool(status.problems)  # then they are no complete save

    add(status.risk_node, survives_node)
    add(status.risk_all_nodes, lambda file: file.durable)
