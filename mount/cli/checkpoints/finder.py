"""Finds the checkpoints of a directory: whether each is complete, and how safe it is.

Invariants:
- fs.checkpoints decides which files form a checkpoint, which is the newest, and which evidence speaks against it.
  This module collects the facts.
- A checkpoint with a file that is lost, or open for writing on any node, is not complete. Nor is a damaged one.
- A file that cannot be read proves nothing: without other evidence, the state of its checkpoint is unknown.
- Each directory is listed once, and only for the checkpoints that are asked for and their two predecessors.
- A checkpoint is as safe as its least safe file.
"""

import contextlib
import itertools
import os
import posixpath
from collections.abc import Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

from fs.checkpoints.completeness import (
    has_final_marker,
    missing_tracker,
    objection,
    shortfall,
    skipped_rank,
)
from fs.checkpoints.judge import FileVerdict, Objection, is_examined, judge
from fs.checkpoints.kinds import POINTER, WEIGHTS, kind_of
from fs.checkpoints.names import (
    ASIDE,
    Group,
    is_average,
    is_best,
    is_rank_directory,
    jobs_in,
    newest_first,
)
from fs.checkpoints.pointers import MAX_TRACKER_BYTES, earlier_save, is_index, may_point, mentions
from fs.checkpoints.save import DELETED, UNSEEN
from fs.errors import CkptfsError
from mount.cli.checkpoints.contents import CannotRead, Contents
from mount.cli.checkpoints.mount_view import MountView, doubts_about, key_of
from mount.cli.checkpoints.other_saves import SAVE_SHARE
from mount.protocol.answers import DamageReport, FileReport
from mount.protocol.calls import UNREADABLE, WithoutMount, entries
from mount.protocol.errors import CommandError, Denied, NoSuchFile
from mount.system.run_dir import RunDir

Files = Mapping[str, FileReport]  # by path relative to the mount

LISTERS = 8  # directories listed at once
RUN_DIRECTORIES = 16  # listed at most to find the newest checkpoint of a run
MAX_ASKED = 200  # the newest checkpoints about which the keeper is asked
MAX_DEPTH = 64  # levels below a directory; the time of a listing grows with its depth
OFFLINE = "this node cannot use etcd, so other nodes may have newer files"
# least safe first
TIERS = ("memory", "remote", "replicated", "durable")
STORE_STATES = ("", "skipped", "held", "local", "uploading", "durable")


class TooDeep(Denied):
    """A directory lies too deep to be listed. Like a private one, it leaves its checkpoint unknown."""


class Safety(NamedTuple):
    """How safe a group of files is: as safe as the least safe of them.

    here_files: number of files in this node's memory, or on its disk
    tier: the safest place that has all files, one of `TIERS`
    replicas: number of other nodes that have all files; None without a cluster
    store: progress of the upload, one of `STORE_STATES`
    copies: the fewest nodes that have a file which the object store lacks; None: there is no such file
    lost_files: without these, 0 copies mean that the nodes of a file do not answer
    """

    files: int
    here_files: int
    size_bytes: int
    memory_bytes: int
    mtime_ns: int
    tier: str
    replicas: int | None
    store: str
    copies: int | None
    disk_bytes: int = 0
    lost_files: int = 0

    @property
    def tier_text(self) -> str:
        """The tier for people. With `replicas = 0`, one copy is as many as configured."""
        return "one copy" if self.tier == "replicated" and self.copies == 1 else self.tier


def safety_of(files: Iterable[FileReport]) -> Safety:
    """Determines how safe *files* are as a group."""
    found = list(files)
    replicas = [each.replicas for each in found if each.replicas is not None and each.size_bytes]
    return Safety(
        len(found),
        sum(bool(each.local_bytes or not each.size_bytes) for each in found),
        sum(each.size_bytes for each in found),
        sum(each.memory_bytes for each in found),
        max((each.mtime_ns for each in found), default=0),
        min(map(_tier_of, found), key=TIERS.index, default=TIERS[0]),
        min(replicas, default=None),
        min((each.store for each in found), key=STORE_STATES.index, default=""),
        min(
            (_copies_of(each) for each in found if each.size_bytes and not each.durable),
            default=None,
        ),
        sum(each.disk_bytes for each in found),
        sum(each.state == "lost" for each in found),
    )


def survives_node(entry: FileReport) -> bool:
    """Returns whether a file survives the loss of any one node. An empty one needs only its name in etcd."""
    if entry.durable or entry.replicas is None or entry.state == "writing":
        return entry.durable
    return not entry.size_bytes or _copies_of(entry) > 1


def _copies_of(entry: FileReport) -> int:
    if entry.state == "lost":
        return 0
    if entry.copies is not None:
        return entry.copies
    return max(1, (entry.replicas or 0) + (entry.local_bytes >= entry.size_bytes))


def _tier_of(entry: FileReport) -> str:
    if entry.durable:
        return "durable"
    return entry.state if entry.state in ("replicated", "remote") else "memory"


class Checkpoint(NamedTuple):
    """One examined checkpoint.

    paths: its directory, its file, or the files in one directory that it consists of
    problem: why it is not complete, or ""
    is_unknown: the problem is only that it cannot be read, so it may be complete
    """

    paths: tuple[str, ...]
    safety: Safety
    problem: str
    numbers: tuple[int, ...] = ()
    is_unknown: bool = False


class CheckpointEntries(NamedTuple):
    """Entries that form one checkpoint. *members*: by path relative to the mount.

    *names* are those at or below the listed directory, relative to it.
    """

    group: Group
    members: dict[str, FileReport]
    names: list[str]

    @property
    def mtime_ns(self) -> int:
        return max(entry.mtime_ns for entry in self.members.values())

    @property
    def is_average(self) -> bool:
        return all(map(is_average, self.members))

    @property
    def is_directory(self) -> bool:
        """Whether it is one directory, and not the part of one rank."""
        kinds = [entry.kind for entry in self.members.values()]
        return (
            kinds == ["directory"] and posixpath.dirname(self.group.entry) == self.group.directory
        )


class Directory:
    """The checkpoints in a directory, *relative* to the mount, and in its rank directories. Raises CkptfsError.

    *after_recovery*: first wait until a pending recovery has ended. *reads_all*: see Contents.
    *damaged*: the result of mount.cli.checkpoints.store_view.
    """

    def __init__(
        self,
        run: RunDir,
        relative: str,
        *,
        after_recovery: bool = False,
        to_load: bool = False,
        reads_all: bool = False,
        damaged: Sequence[DamageReport] = (),
    ) -> None:
        self._run = run
        self.damaged = damaged
        self._lacks = {key: report.reason for report in damaged for key in report.paths}
        self._contents = Contents(run, reads_all=reads_all)
        self.relative = relative = os.path.normpath(relative)
        # the files of one rank are complete only together with those of the others
        parent, name = os.path.split(relative)
        top = (parent or ".") if is_rank_directory(name) else relative
        self._view = MountView(run, top, after_recovery=after_recovery, to_load=to_load)
        self.is_offline = self._view.is_offline
        self._listings: dict[str, Files] = {}
        # by the name of a checkpoint
        self._files: dict[str, Files] = {}
        self._own_files: dict[str, Files] = {}
        self._own_sizes: dict[str, dict[str, int]] = {}
        self._entries = self._list(relative)
        self._names = set(map(posixpath.basename, self._entries))
        self._trackers = {
            key_of(path): _read_tracker(run, path)
            for path, entry in self._entries.items()
            if entry.kind == "file" and kind_of(path) is POINTER
            if may_point(path, entry.size_bytes)
        }
        listed = dict(self._entries)
        for path, entry in (self._entries if top == relative else self._try_list(top)).items():
            if entry.kind == "directory" and is_rank_directory(os.path.basename(path)):
                listed |= self._try_list(path)
        self._candidates = self._assemble(listed)
        self.steps = {candidate.group.numbers for candidate in self._candidates}
        self._earlier = _predecessors(self._candidates)
        self._put_exports_last()

    # names

    def _list(self, directory: str) -> Files:
        if directory not in self._listings:
            if self._is_too_deep(directory):
                raise TooDeep(f"it has more than {MAX_DEPTH} levels of directories: move them away")
            prefix, listing = _prefix(directory), {}
            for entry in entries(self._run, directory, is_brief=directory != self.relative):
                listing[prefix + os.fsdecode(entry.name)] = entry
            self._listings[directory] = listing
        return self._listings[directory]

    def _is_too_deep(self, directory: str) -> bool:
        return directory.removeprefix(_prefix(self.relative)).count("/") > MAX_DEPTH

    def files_below(
        self, directory: str, *, with_directories: bool = False
    ) -> Iterator[tuple[str, FileReport]]:
        """Yields the files below a directory, unless it was just removed. Raises Denied."""
        waiting = [directory]
        while waiting:
            with contextlib.suppress(NoSuchFile):
                for path, entry in self._list(waiting.pop()).items():
                    if entry.kind == "directory":
                        waiting.append(path)
                    if entry.kind == "file" or (with_directories and entry.kind == "directory"):
                        yield path, entry

    def survey(
        self,
        max_directories: int,
        max_entries: int,
        skipped: Iterable[CheckpointEntries] | None = None,
    ) -> Iterator[tuple[str, FileReport]]:
        """Yields the entries at any depth, by their paths in this directory: the nearest and newest first.

        A directory is yielded only if it is not examined, because it cannot be read or lies beyond the limits.
        *skipped*: the checkpoints to leave out; by default all.
        """
        skipped = self._candidates if skipped is None else skipped
        excluded = {ASIDE, *(path for checkpoint in skipped for path in checkpoint.members)}
        waiting, prefix, left = [self._entries], _prefix(self.relative), max_entries
        for listing in waiting:
            for path in sorted(listing.keys() - excluded, key=lambda one: -listing[one].mtime_ns):
                below, is_cut = self._listings.get(path), False
                may_list = (
                    len(waiting) < max_directories and left > 1 and not self._is_too_deep(path)
                )
                if below is None and listing[path].kind == "directory" and may_list:
                    below = self._list_some(path, left // 2)  # a data set leaves room for the rest
                    is_cut = len(below or ()) == left // 2
                    left -= len(below or ())
                if below is not None:
                    waiting.append(below)
                if below is None or is_cut:
                    yield path.removeprefix(prefix), listing[path]

    def _list_some(self, directory: str, limit: int) -> Files | None:
        """Returns the first entries of a directory; None if it cannot be read."""
        try:
            first = itertools.islice(entries(self._run, directory, is_brief=True), limit)
            return {f"{directory}/{os.fsdecode(entry.name)}": entry for entry in first}
        except NoSuchFile:
            return {}
        except CommandError:
            return None

    def is_numbered(self, path: str) -> bool:
        """Returns whether a file belongs to a checkpoint of this directory, and not of one below or beside it."""
        group = self._view.group_of(key_of(path))
        return group is not None and group.name in self._earlier

    def open_files(self) -> list[str]:
        """Returns the keys, relative to this directory, of the files that are open for writing on any node."""
        prefix = "" if self.relative == "." else key_of(self.relative) + "/"
        return [key[len(prefix) :] for key in sorted(self._view.writing) if key.startswith(prefix)]

    def files_in(self, candidate: CheckpointEntries, top: str) -> Files:
        """Returns the files of a checkpoint, by their paths in the directory *top*. Raises Denied."""
        files = self._all_files(candidate).items()
        return {path.removeprefix(_prefix(top)): entry for path, entry in files}

    def list_all(self) -> None:
        """Lists the directories of all checkpoints. That is faster than one by one, when each is needed."""
        members = (each for one in self._candidates if one.names for each in one.members.items())
        waiting = [path for path, entry in members if entry.kind == "directory"]
        pool = ThreadPoolExecutor(LISTERS)
        try:
            while waiting:
                below = (each for one in pool.map(self._try_list, waiting) for each in one.items())
                waiting = [path for path, entry in below if entry.kind == "directory"]
        finally:
            pool.shutdown(cancel_futures=True)

    def _try_list(self, directory: str) -> Files:
        """Lists a directory, unless it is private or was just removed."""
        try:
            return self._list(directory)
        except Denied, NoSuchFile:
            return {}

    def _assemble(self, listed: Files) -> list[CheckpointEntries]:
        """Returns the checkpoints that entries form, newest first."""
        by_name: dict[str, CheckpointEntries] = {}
        prefix = _prefix(self.relative)
        for path, entry in sorted(listed.items()):
            if group := self._group_of(path, entry):
                candidate = by_name.setdefault(group.name, CheckpointEntries(group, {}, []))
                candidate.members[path] = entry
                if path.startswith(prefix):
                    candidate.names.append(path.removeprefix(prefix))
        times = {candidate.group: candidate.mtime_ns for candidate in by_name.values()}
        return [by_name[group.name] for group in newest_first(times)]

    def _put_exports_last(self) -> None:
        """Moves the checkpoints that were made from the job's saves, its longest series, behind these."""
        series: dict[str, list[CheckpointEntries]] = {}
        for candidate in reversed(self._candidates):
            if not (candidate.is_average or is_best(candidate.group.label)):
                series.setdefault(candidate.group.series, []).append(candidate)
        if not series:
            return
        saves = max(series.values(), key=len)
        steps, exports = {save.group.numbers: save for save in saves}, set()
        for candidate in self._candidates:
            if not candidate.is_average and candidate.group.series == saves[-1].group.series:
                continue  # it may be incomplete, so the order behind it matters too
            # lora_step_1 to lora_step_3 are the next stage of the job, although they are smaller
            is_alone = len(series.get(candidate.group.series, ())) < 2
            same_step = steps.get(candidate.group.numbers) if is_alone else None
            if not self._is_export(candidate, saves[-1], same_step):
                break
            exports.add(candidate.group)
        self._candidates.sort(key=lambda candidate: candidate.group in exports)

    def _is_export(
        self,
        candidate: CheckpointEntries,
        newest: CheckpointEntries,
        same_step: CheckpointEntries | None,
    ) -> bool:
        """Compares a checkpoint with two saves of the job."""
        if jobs_in(candidate.group.series) != jobs_in(newest.group.series):
            return False  # fold1_epoch_3.pt beside fold0_epoch_9.pt
        if candidate.is_average:
            # iter-3000-avg-3.pt after checkpoint-4000.pt, but not merged_step_900.pt after step_0.pt
            is_behind = candidate.group.numbers <= newest.group.numbers
            return is_behind or self._is_smaller(candidate, newest)
        # iter-3000-blend.pt lacks the optimizer of checkpoint-3000.pt
        is_later = candidate.mtime_ns >= newest.mtime_ns
        return is_later and same_step is not None and self._is_smaller(candidate, same_step)

    def _is_smaller(self, candidate: CheckpointEntries, save: CheckpointEntries) -> bool:
        try:
            own, usual = (safety_of(self._all_files(one).values()) for one in (candidate, save))
        except Denied:
            return False
        return own.size_bytes < SAVE_SHARE * usual.size_bytes

    def _names_to_load(self, candidate: CheckpointEntries) -> list[str]:
        """Leaves out epoch-30-avg-9.pt beside epoch-30.pt, unless the job writes an average with each save."""
        earlier = self._earlier[candidate.group.name]
        if earlier and all(any(map(is_average, save.names)) for save in earlier):
            return sorted(candidate.names, key=is_average)
        return [name for name in candidate.names if not is_average(name)] or candidate.names

    def _group_of(self, path: str, entry: FileReport) -> Group | None:
        if entry.kind not in ("file", "directory"):
            return None
        key = key_of(path)
        group = self._view.group_of(key if entry.kind == "file" else key + "/")
        if group is None and entry.kind == "directory" and self._view.depends_on_contents(key):
            keys = [key_of(below) for below in self._try_list(path)]
            self._view.learn(keys)
            group = next(filter(None, map(self._view.group_of, keys)), None)
        return group if group and group.entry == key else None

    def newest_first(self, only: str = "") -> Iterator[CheckpointEntries]:
        """Yields all checkpoints, newest first, or the one with an entry named *only*."""
        for candidate in self._candidates:
            is_wanted = only in candidate.names if only else candidate.names
            if is_wanted and self._is_checkpoint(candidate):
                yield candidate

    def newest_below(self, directory: str) -> str:
        """Returns the newest checkpoint in or near the top of a directory, by names and times; "" without one."""
        waiting: list[str] = [] if directory == ASIDE else [directory]
        found: dict[str, FileReport] = {}
        for listed in itertools.islice(waiting, RUN_DIRECTORIES):
            listing = self._try_list(listed)
            for path in sorted(listing, key=lambda path: -listing[path].mtime_ns):
                is_directory = listing[path].kind == "directory"
                self._view.learn([key := key_of(path) + "/" * is_directory])
                if self._view.group_of(key):
                    found[path] = listing[path]
                elif is_directory and path != ASIDE:
                    waiting.append(path)
        # the contents of a directory with an unknown name can make it a checkpoint
        found |= {
            path: self._listings[posixpath.dirname(path) or "."][path]
            for path in waiting[1:RUN_DIRECTORIES]
        }
        return next((min(each.members) for each in self._assemble(found)), "")

    def directories_seen(self, directory: str) -> int:
        """Returns how many directories below one the listings so far have shown."""
        below = (
            each for path, each in self._listings.items() if f"{path}/".startswith(f"{directory}/")
        )
        return sum(entry.kind == "directory" for listing in below for entry in listing.values())

    def others(self, checkpoints: Iterable[CheckpointEntries]) -> list[FileReport]:
        """Returns the entries of the directory that belong to none of the *checkpoints*."""
        members = {path for checkpoint in checkpoints for path in checkpoint.members}
        return [entry for path, entry in self._entries.items() if path not in members]

    def _is_checkpoint(self, candidate: CheckpointEntries) -> bool:
        """Returns False if the contents show a run or a directory of samples."""
        with contextlib.suppress(Denied):
            return not self._all_files(candidate) or bool(self._files_of(candidate))
        return True

    # judging

    def examine_all(self, candidates: Sequence[CheckpointEntries]) -> list[Checkpoint]:
        """Examines checkpoints, and reads files of several at once."""
        wanted: dict[str, FileReport] = {}
        for candidate in candidates:
            with contextlib.suppress(Denied):
                wanted |= self._to_read(self._files_of(candidate), self._top_of(candidate))
        self._contents.examine(wanted)
        return list(map(self.examine, candidates))

    def examine(self, candidate: CheckpointEntries) -> Checkpoint:
        """Finds out whether a checkpoint is complete, and how safe it is."""
        names = self._names_to_load(candidate)
        paths = tuple(self._run.local_path(_join(self.relative, name)) for name in names)
        try:
            files = self._files_of(candidate)
        except Denied as error:
            return Checkpoint(paths, safety_of([]), str(error), is_unknown=True)
        problem, doubt = self._tracker_problem(candidate, files), ""
        try:
            problem = problem or self._problem_of(self._top_of(candidate), files)
        except CannotRead as error:
            doubt = str(error)
        problem = problem or self.missing_part(candidate)
        safety = safety_of(self._all_files(candidate).values())
        is_unknown = bool(doubt) and not problem
        return Checkpoint(paths, safety, problem or doubt, candidate.group.numbers, is_unknown)

    def examine_file(self, name: str) -> Checkpoint:
        """Examines a file in this directory as a checkpoint of its own."""
        path = _join(self.relative, name)
        files = {path: self._entries[path]}
        paths, safety = (self._run.local_path(path),), safety_of(files.values())
        try:
            return Checkpoint(paths, safety, self._problem_of(path, files))
        except CannotRead as error:
            return Checkpoint(paths, safety, str(error), is_unknown=True)

    def doubt_about(self, files: Files, reason: str) -> str:
        """Returns the keeper's doubt about a save, unless an index dispels it. A deletion stays a doubt."""
        return (
            reason if reason.endswith(DELETED) or not (reason and self._is_indexed(files)) else ""
        )

    def _is_indexed(self, files: Files) -> bool:
        """Returns whether an index that ends a save names all its weights, as the .metadata of DCP does.

        The index of a model does not: an optimizer may follow it.
        """
        markers = {
            path: files[path] for path in files if is_index(path) and has_final_marker([path])
        }
        named = {
            _join(posixpath.dirname(path), name)
            for path, verdict in self._contents.examine(markers).items()
            for name in (verdict.names if isinstance(verdict, FileVerdict) else ())
        }
        weights = (path for path in files if kind_of(path, files[path].size_bytes) is WEIGHTS)
        return bool(named) and all(path in named or path in markers for path in weights)

    def doubts(self, candidates: Sequence[CheckpointEntries]) -> dict[str, str]:
        """Returns why some complete checkpoints, the newest first, may lack files all the same, by their names."""
        saves = {one.group.name: self._files_of(one) for one in candidates}
        asked = [max(files, key=lambda path: files[path].size_bytes) for files in saves.values()]
        reasons = doubts_about(self._run, self.relative, asked[:MAX_ASKED])
        reasons |= dict.fromkeys(asked[MAX_ASKED:], UNSEEN)
        doubts, proven = {}, dict[str, dict[str, int]]()
        for candidate, path in zip(candidates, asked, strict=True):
            name, series = candidate.group.name, candidate.group.series
            reason = self.doubt_about(saves[name], reasons.get(path, ""))
            # A manifest names only the newest checkpoint. An older one has its files too.
            if not reason:
                proven[series] = self._sizes(candidate)
            elif series not in proven or shortfall(
                self._sizes(candidate), {"": proven[series]}, is_confirmed=False
            ):
                doubts[name] = reason
        return doubts

    def problem_of_names(self) -> str:
        """Returns why the names in this directory show an unfinished save under fixed names, or ""."""
        return objection(path for path, entry in self._entries.items() if entry.kind == "file")

    def problems_of_files(self, paths: Iterable[str]) -> dict[str, str]:
        """Returns why files in the directory are not complete; "" if one is, or if its format is unknown."""
        problems = dict.fromkeys(paths, "it was just removed")
        files = {path: self._entries[path] for path in problems if path in self._entries}
        verdicts = self._contents.examine(self._to_read(files))
        return problems | {
            path: self._problem_of_state(path, entry)
            or self._problem_of_file(path, verdicts.get(path, FileVerdict()))
            for path, entry in files.items()
        }

    def damage_of(self, path: str) -> str:
        """Returns why the contents of an examined file are not complete, or ""."""
        return self._contents.damage_of(path)

    def _problem_of_file(self, path: str, verdict: FileVerdict | CannotRead) -> str:
        if isinstance(verdict, CannotRead):
            return str(verdict)
        named = (_join(posixpath.dirname(path), name) for name in verdict.names)
        known = (each for each in (*named, path) if each in self._entries)
        found = judge({each: self._entries[each].size_bytes for each in known}, {path: verdict})
        return found.text if found and found.key == path else verdict.problem

    def missing_part(self, candidate: CheckpointEntries) -> str:
        """Names a file that is still open, or that the two previous checkpoints have and this one lacks."""
        group = candidate.group
        for key in sorted(self._view.writing):
            if self._view.belongs(key, group):
                return f"{posixpath.basename(key)}: it is being written"
        if self._view.uncommitted.intersection(map(key_of, candidate.members)):
            return "it lacks the file that `commit` names"
        if self._view.lacking_rank.intersection(map(key_of, candidate.members)):
            return "a rank has not begun its file"
        if self._view.committed.intersection(map(key_of, candidate.members)):
            return ""
        try:
            previous = self._earlier[group.name]
            before = {other.group.label: self._sizes(other) for other in previous}
            keys = [key_of(path) for path in self._files_of(candidate)]
        except Denied:
            return ""
        is_named = any(mentions(key, text, group) for key, text in self._trackers.items())
        is_confirmed = is_named or has_final_marker(keys)
        is_usual = not self._view.whole.isdisjoint(map(key_of, candidate.members))
        if self._view.has_commit(keys):
            # The keeper of a new mount has not read it yet. An older one may have been pruned.
            is_usual |= not any(candidate in earlier for earlier in self._earlier.values())
        sizes = self._sizes(candidate)
        for label in () if is_usual else list(before)[-1:]:
            gap = skipped_rank(sizes, before[label])
            if gap and (isinstance(self._run, WithoutMount) or self.doubts([candidate])):
                return f"it has no file like {gap}, which {label} has"
        return shortfall(sizes, before, is_confirmed=is_confirmed, is_usual=is_usual)

    def _top_of(self, candidate: CheckpointEntries) -> str:
        return min(candidate.members) if len(candidate.members) == 1 else self.relative

    def _sizes(self, candidate: CheckpointEntries) -> dict[str, int]:
        if (name := candidate.group.name) not in self._own_sizes:
            top = self._top_of(candidate) if candidate.is_directory else candidate.group.directory
            files, prefix = self._files_of(candidate).items(), _prefix(top)
            self._own_sizes[name] = {
                path.removeprefix(prefix): entry.size_bytes for path, entry in files
            }
        return self._own_sizes[name]

    def _all_files(self, candidate: CheckpointEntries) -> Files:
        if candidate.group.name not in self._files:
            files: dict[str, FileReport] = {}
            for path, entry in candidate.members.items():
                is_directory = entry.kind == "directory"
                files.update(self.files_below(path) if is_directory else [(path, entry)])
            self._view.learn(map(key_of, files))
            self._files[candidate.group.name] = files
        return self._files[candidate.group.name]

    def _files_of(self, candidate: CheckpointEntries) -> Files:
        """Returns the files of the save, without logs that lie among them."""
        if (group := candidate.group).name not in self._own_files:
            files, belongs = self._all_files(candidate).items(), self._view.belongs
            self._own_files[group.name] = {
                path: entry for path, entry in files if belongs(key_of(path), group)
            }
        return self._own_files[group.name]

    def _tracker_problem(self, candidate: CheckpointEntries, files: Files) -> str:
        """Returns why the checkpoint is not finished according to the framework's tracker file.

        The framework writes that file after all ranks have saved.
        """
        for key, text in self._trackers.items():
            if named := earlier_save(key, text, candidate.group, self._view.group_of):
                return f"{posixpath.basename(key)}, which is written last, names {named}"
        tracker = missing_tracker(candidate.group, map(key_of, files), self._names)
        return f"there is no {tracker}, which is written last" if tracker else ""

    def _problem_of_state(self, path: str, entry: FileReport) -> str:
        if entry.state == "lost":
            return "it is lost: no live node has it"
        if lack := self._lacks.get(key_of(path)):
            return lack
        if key_of(path) in self._view.loaded:
            return ""
        if entry.state == "writing" or key_of(path) in self._view.writing:
            return "it is being written"
        return ""

    # contents

    def _to_read(self, files: Files, top: str = "") -> Files:
        """Returns the files whose contents matter. A file *top* is a checkpoint, whatever its name."""
        return {
            path: entry
            for path, entry in sorted(files.items())
            if (path == top or is_examined(path)) and not self._problem_of_state(path, entry)
        }

    def _problem_of(self, top: str, files: Files) -> str:
        """Returns why *files* are not a complete checkpoint, or "". The text names files relative to *top*.

        Raises CannotRead if a file cannot be read, and no other one has a problem.
        """
        if not files:
            return "it is empty, or was just removed"

        def name_of(path: str) -> str:
            return "" if path == top else posixpath.relpath(path, top)

        for path, entry in sorted(files.items()):
            if problem := self._problem_of_state(path, entry):
                return Objection(problem, path).describe(name_of)
        sizes = {path: entry.size_bytes for path, entry in files.items()}
        found = judge(sizes, {})
        # an index can show that shards are complete although their names do not
        if found is not None and (found.key or not any(map(is_index, sizes))):
            return found.describe(name_of)
        verdicts = self._contents.examine(self._to_read(files, top))
        for path in (path for path, entry in files.items() if entry.state == UNREADABLE):
            verdicts[path] = CannotRead("it cannot be read: Permission denied")
        known = {path: each for path, each in verdicts.items() if isinstance(each, FileVerdict)}
        if (found := judge(sizes, known)) is not None:
            return found.describe(name_of)
        for path in sorted(verdicts.keys() - known.keys())[:1]:
            raise CannotRead(Objection(str(verdicts[path]), path).describe(name_of))
        return ""


def _predecessors(candidates: list[CheckpointEntries]) -> dict[str, list[CheckpointEntries]]:
    """Returns, by the name of each checkpoint, the two before it in its series, the older first."""
    last: dict[tuple[str, bool, bool], list[CheckpointEntries]] = {}
    earlier = {}
    for candidate in reversed(candidates):
        series = candidate.group.series, candidate.is_directory, candidate.is_average
        earlier[candidate.group.name] = before = last.get(series, [])
        last[series] = [*before[-1:], candidate]
    return earlier


def unfinished_save(run: RunDir, relative: str) -> str:
    """Returns which part the checkpoint at a path still lacks; "" if none, or if the path is no checkpoint."""
    parent, name = os.path.split(relative)
    with contextlib.suppress(CkptfsError):  # its parent may be private
        directory = Directory(run, parent or ".")
        return next(map(directory.missing_part, directory.newest_first(only=name)), "")
    return ""


def _prefix(directory: str) -> str:
    return "" if directory in ("", ".") else directory + "/"


def _join(directory: str, name: str) -> str:
    return posixpath.normpath(posixpath.join(directory, name))


def _read_tracker(run: RunDir, relative: str) -> str:
    """Reads a tracker; "" if it was just removed."""
    try:
        return run.read_start(relative, MAX_TRACKER_BYTES).decode(errors="replace")
    except FileNotFoundError:
        return ""
    except OSError as error:
        path = run.local_path(relative)
        text = f"{path}: cannot read the name of the last complete checkpoint: {error.strerror}"
        raise CkptfsError(text) from error
