"""Finds the changes after which a job resumes from an earlier checkpoint. It changes nothing.

Invariants:
- Only checkpoints with higher numbers move: those of the series, and of series that the same tracker names.
- Only trackers are rewritten. Other pointers, such as `best`, mean one particular save, and get a warning.
"""

import contextlib
import os
import stat
from collections.abc import Iterator
from typing import NamedTuple

import msgspec

from fs.checkpoints.frameworks import name_to_resume, without_newer
from fs.checkpoints.kinds import WEIGHTS, kind_of
from fs.checkpoints.names import ASIDE, Group, has_temporary, is_best, is_rank_directory
from fs.checkpoints.pointers import MAX_TRACKER_BYTES, may_point, mentions, retarget
from fs.checkpoints.vocabulary import is_tracker
from fs.errors import CkptfsError
from mount.cli.checkpoints.finder import Directory
from mount.cli.checkpoints.mount_tree import MountTree
from mount.cli.checkpoints.mount_view import MountView, key_of
from mount.protocol.calls import WithoutMount, ask_worker
from mount.protocol.calls import path_of as path_of
from mount.protocol.requests import RetainedRequest
from mount.system.run_dir import RunDir


class RollbackPlan(msgspec.Struct):
    """The changes of a rollback. Paths are relative to the mount.

    chosen: the entries of the checkpoint
    aside: the entries of newer checkpoints, newest first
    pointers: the old and the new text of each tracker
    copies: saves under a fixed name (`last.ckpt`), each with the entry whose copy replaces it
    added: new entries, each with the entry that it is a copy of
    retained: entries that only the object store has
    series: all entries that each series had before the rollback
    """

    directory: str
    chosen: list[str] = []
    aside: list[str] = []
    pointers: dict[str, tuple[str, str]] = {}
    copies: dict[str, str] = {}
    retained: list[str] = []
    warnings: list[str] = []
    series: dict[str, list[str]] = {}
    added: dict[str, str] = {}

    @property
    def rewritten(self) -> list[str]:
        """The entries that lead a job to the chosen checkpoint."""
        return [*self.pointers, *self.copies, *self.added]


class _NumberedSave(NamedTuple):
    """A checkpoint. *listing*: None if only the object store has it; *problem* then says why it is incomplete."""

    group: Group
    paths: list[str]
    listing: Directory | None
    problem: str = ""


class RollbackPlanner:
    """Plans a rollback on the mount *run*. Raises CkptfsError, OSError."""

    def __init__(self, run: RunDir, tree: MountTree, *, has_store: bool) -> None:
        self._run = run
        self._tree = tree
        self._has_store = has_store

    def plan(self, path: str) -> RollbackPlan | None:
        """Returns the plan, or None if *path* is no numbered checkpoint."""
        directory = _series_directory(path)
        saves = self._saves_in(directory, after_recovery=True)
        chosen = next((save for save in saves if path in save.paths), None)
        if chosen is None:
            return None
        plan = RollbackPlan(directory)
        homes = {directory, *map(os.path.dirname, chosen.paths)}
        pointers = {path: text for home in homes for path, text in self._pointers_in(home).items()}
        has_tracker = any(map(is_tracker, pointers))
        for pointer, text in self._pointers_in(os.path.dirname(directory)).items():
            if not (has_tracker and text.strip().isdecimal()):  # else it counts another job's steps
                pointers[pointer] = text
        parts = {chosen.group.series: (chosen, saves)}
        for pointer, text in pointers.items():
            if is_tracker(pointer) and chosen.group.series in _named_series(pointer, text, saves):
                parts = dict(self._other_parts(pointer, text, chosen)) | parts
        for part, beside in parts.values():
            self._add_series(plan, part, beside, pointers)
        for home in sorted(homes):
            self._add_fixed_names(plan, home, pointers, saves)
        self._warn_about_other_series(plan, chosen, saves)
        return plan

    def _warn_about_other_series(
        self, plan: RollbackPlan, chosen: _NumberedSave, saves: list[_NumberedSave]
    ) -> None:
        """Names later saves that stay: a job that looks for the newest file would resume from them."""
        newest = {save.group.series: save for save in reversed(saves) if save.listing}
        for series, save in sorted(newest.items()):
            if series in plan.series or is_best(save.group.label) or not chosen.listing:
                continue
            with contextlib.suppress(FileNotFoundError, PermissionError):  # another job's
                if self._tree.saved_ns(save.paths[0]) > self._tree.saved_ns(chosen.paths[0]):
                    plan.warnings.append(
                        f"{save.paths[0]} was saved later, but is of another series, and stays as it is"
                    )

    def saved_since(self, plan: RollbackPlan) -> list[str]:
        """Returns the entries that the series of an executed plan have gained in the mount."""
        added: set[str] = set()
        for series, before in plan.series.items():
            listing = Directory(
                self._run, _series_directory(before[0]) or ".", after_recovery=False
            )
            for entries in listing.newest_first():
                if entries.group.series == series:
                    added |= entries.members.keys() - {*before, *plan.added}
        return sorted(added)

    def _saves_in(self, directory: str, *, after_recovery: bool = False) -> list[_NumberedSave]:
        listing = Directory(
            self._run, directory or ".", after_recovery=after_recovery, reads_all=True
        )
        saves = [
            _NumberedSave(entries.group, sorted(entries.members), listing)
            for entries in listing.newest_first()
        ]
        if not self._has_store:
            return saves
        view = MountView(self._run, directory or ".", after_recovery=False)
        answer = ask_worker(self._run, RetainedRequest(os.fsencode(directory)))
        for report in (one for one in answer.retained if not one.deleted_ns):  # not the trash
            key = report.keys[0]
            # a name that is only a number needs a sign that it is a checkpoint
            group = view.group_of(key) or view.group_of(f"{key}/.metadata")
            if group is not None and group.directory == key_of(directory):
                saves.append(
                    _NumberedSave(group, list(map(path_of, report.keys)), None, report.problem)
                )
        return saves

    def _pointers_in(self, directory: str) -> dict[str, str]:
        """Returns the texts of the trackers and symlinks in a directory."""
        texts = {}
        paths: list[str] = []
        with contextlib.suppress(PermissionError):  # the directory above a user's run
            paths = self._tree.entries(directory)
        for path in paths:
            with contextlib.suppress(FileNotFoundError, PermissionError):
                status = self._tree.status(path)
                is_text = (
                    stat.S_ISREG(status.st_mode)
                    and is_tracker(path)
                    and kind_of(path) is not WEIGHTS
                )
                if (is_text or stat.S_ISLNK(status.st_mode)) and may_point(path, status.st_size):
                    texts[path] = self._tree.read(path, MAX_TRACKER_BYTES)
        return texts

    def _other_parts(
        self, tracker: str, text: str, chosen: _NumberedSave
    ) -> Iterator[tuple[str, tuple[_NumberedSave, list[_NumberedSave]]]]:
        """Yields each series that a tracker names, with its save of the chosen step and the saves beside that."""
        top = os.path.dirname(tracker)
        saves = self._saves_in(top)
        excluded = {ASIDE, *(path for save in saves for path in save.paths)}
        for path in set(self._tree.entries(top)) - excluded:
            if not stat.S_ISDIR(self._tree.status(path).st_mode) or has_temporary(path[len(top) :]):
                continue
            if not os.access(self._tree.absolute(path), os.R_OK | os.X_OK):
                continue
            if not is_rank_directory(os.path.basename(path)) and not any(
                map(is_tracker, self._tree.entries(path))
            ):
                saves += self._saves_in(path)
        named = _named_series(tracker, text, saves)
        parts = {
            save.group.series: save for save in saves if save.group.numbers == chosen.group.numbers
        }
        for series in sorted(named - {chosen.group.series}):
            if series not in parts:
                raise CkptfsError(
                    f"{self._tree.absolute(tracker)} also names {series}, which lacks step {chosen.group.last}: "
                    "choose another checkpoint"
                )
            yield series, (parts[series], saves)

    def _add_series(
        self,
        plan: RollbackPlan,
        chosen: _NumberedSave,
        saves: list[_NumberedSave],
        pointers: dict[str, str],
    ) -> None:
        group = chosen.group
        self._require_complete(chosen)
        self._require_no_writer(group)
        newer = [
            save
            for save in saves
            if save.group.series == group.series and save.group.numbers > group.numbers
        ]
        newer.sort(key=lambda save: save.group.numbers, reverse=True)
        plan.series[group.series] = [
            path for save in saves if save.group.series == group.series for path in save.paths
        ]
        plan.chosen += chosen.paths
        plan.aside += [path for save in newer for path in save.paths]
        plan.retained += [
            path for save in (chosen, *newer) if not save.listing for path in save.paths
        ]
        leaving = [path for save in newer for path in save.paths]
        if len(chosen.paths) == 1 and (copy := name_to_resume(chosen.paths[0], leaving)):
            plan.added[copy] = chosen.paths[0]
        for pointer, original in pointers.items():
            _, text = plan.pointers.get(pointer, (original, original))
            key = key_of(pointer)
            old = next(
                (each for save in newer if mentions(key, text, each := _seen_from(pointer, save))),
                None,
            )
            if old is not None and not is_tracker(key):
                plan.warnings.append(f"{pointer} names {old.label}, which moves to .ckptfs-aside")
            elif old is not None:
                new = _seen_from(pointer, chosen)
                changed = retarget(key, text, old, new) or without_newer(
                    text, new.entry, [save.group.entry for save in newer]
                )
                if changed is None:
                    raise CkptfsError(
                        f"{self._tree.absolute(pointer)}: cannot make it name {group.label}: edit it, and try again"
                    )
                plan.pointers[pointer] = original, changed

    def _require_complete(self, save: _NumberedSave) -> None:
        problem = save.problem
        if listing := save.listing:
            name = os.path.relpath(save.paths[0], listing.relative)
            problem = listing.examine(next(listing.newest_first(only=name))).problem
        if problem:
            raise CkptfsError(
                f"{self._tree.absolute(save.paths[0])}: not complete: {problem}; choose another checkpoint"
            )

    def _require_no_writer(self, group: Group) -> None:
        if isinstance(self._run, WithoutMount):
            return  # its job must have ended, whatever files it had open
        view = MountView(self._run, path_of(group.directory) or ".", after_recovery=False)
        view.learn(view.writing)
        for key in sorted(view.writing):
            own = view.group_of(key)
            entry = key.removeprefix(group.directory).lstrip("/").partition("/")[0]
            if (own and own.series == group.series) or has_temporary(entry) or is_tracker(entry):
                raise CkptfsError(
                    f"{self._tree.absolute(key)}: it is being written: stop the job first"
                )

    def _add_fixed_names(
        self, plan: RollbackPlan, home: str, pointers: dict[str, str], saves: list[_NumberedSave]
    ) -> None:
        """Plans for the entries that are named like a tracker, but name no checkpoint."""
        tree = self._tree
        for path in filter(is_tracker, tree.entries(home)):
            if has_temporary(os.path.basename(path)):
                continue
            if path in pointers:
                if not _named_series(path, pointers[path], saves):
                    plan.warnings.append(f"{path} names no existing checkpoint, and stays as it is")
                continue
            sources = [
                source
                for source in plan.chosen
                if os.path.dirname(source) == home and _suffix(source) == _suffix(path)
            ]
            is_known = len(sources) == 1 and tree.exists(sources[0])
            if len(sources) != 1 or (is_known and self._kind(sources[0]) != self._kind(path)):
                plan.warnings.append(f"{path} may hold a newer save, and stays as it is")
            elif not is_known or tree.saved_ns(path) > tree.saved_ns(sources[0]):
                plan.copies[path] = sources[0]

    def _kind(self, path: str) -> int:
        return stat.S_IFMT(self._tree.status(path).st_mode)


def _suffix(path: str) -> str:
    suffix = os.path.splitext(path)[1]
    return suffix if suffix[1:2].isalpha() else ""


def _seen_from(pointer: str, save: _NumberedSave) -> Group:
    """Returns the group of a save with the entry beside a pointer: each rank's directory may have its own."""
    beside = (path for path in save.paths if os.path.dirname(path) == os.path.dirname(pointer))
    return save.group._replace(entry=key_of(next(beside, save.paths[0])))


def _named_series(pointer: str, text: str, saves: list[_NumberedSave]) -> set[str]:
    named = (
        save.group for save in saves if mentions(key_of(pointer), text, _seen_from(pointer, save))
    )
    return {group.series for group in named if not is_best(group.label)}


def _series_directory(path: str) -> str:
    """Returns the directory whose listing shows the checkpoint of an entry."""
    directory = os.path.dirname(path)
    return (
        os.path.dirname(directory) if is_rank_directory(os.path.basename(directory)) else directory
    )
