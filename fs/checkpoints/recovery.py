"""Plans the recovery of one series. Pure.

Invariants:
- Nothing changes without proof that a save is broken: one of its files is lost, or a writer has died and the save is
  unfinished. Sizes and elapsed time are no proof.
- Only broken saves that the job could prefer to the last whole one move aside. Nothing is deleted.
- Of the last whole save, only the files return that a broken save has replaced, or that the job has deleted.
- If no whole checkpoint can be named, nothing changes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import NamedTuple

from fs.checkpoints.records import Restoration, SavedFile, VersionId, WholeSave, replace
from fs.checkpoints.save import SAME_WRITE_NS, Save, SaveListing
from fs.checkpoints.saves import SaveHistory
from fs.types import NO_INODE

OUTLIVED_NS = 60 * 10**9  # a death that follows a state later is no proof against it
OUTLIVED_SAVES = 3  # if these take longer than OUTLIVED_NS


class Death(NamedTuple):
    """The death of writers of a series. *has_written*: whether a dead process has written a file of a save.

    *is_of_node*: the job cannot go on, whoever has written its save. *open_keys*: files that the dead had open.
    *torn*: the versions that they have left of these. *is_of_dead*: whether one of them has written a version.
    """

    at_ns: int
    has_written: Callable[[Save], bool]
    is_of_node: bool = False
    open_keys: Collection[str] = ()
    torn: Collection[VersionId] = ()
    is_of_dead: Callable[[SavedFile], bool] = lambda file: True


class Aftermath(NamedTuple):
    """The facts for a recovery. *is_requested*: a user says that the job was interrupted, so no proof is needed.

    *is_lost*: whether reading a file by its name fails. *can_return*: whether all files of a checkpoint have a copy.
    *numbers_of*: the numbers in the name of a checkpoint. *accepted_ns*, *outlived_ns*: see SeriesRecord.
    """

    is_lost: Callable[[SavedFile], bool]
    can_return: Callable[[WholeSave], bool]
    numbers_of: Callable[[WholeSave], tuple[int, ...]]
    death: Death | None = None
    is_requested: bool = False
    accepted_ns: int = 0
    outlived_ns: int = 0


def plan_recovery(
    history: SaveHistory,
    complete: Iterable[WholeSave],
    trackers: Mapping[str, SavedFile],
    facts: Aftermath,
) -> Restoration | None:
    """Returns the changes after which the job finds a whole checkpoint; None: none are needed, or none help.

    *complete*: all known checkpoints. *trackers*: the pointers that exist now. New inodes have number 0.
    """
    planner = _Planner(history, facts)
    plan = planner.plan(complete, trackers)
    if plan is None or not planner.broken:
        return plan
    if _Planner(history, facts._replace(is_lost=lambda file: False)).broken:
        return plan
    return replace(plan, is_only_lost=True)


class _Planner:
    def __init__(self, history: SaveHistory, facts: Aftermath) -> None:
        self._history = history
        self._facts = facts
        self._is_interrupted = facts.is_requested or facts.death is not None
        self._saves = [save for save in history.saves if history.current.get(save.label) is save]
        self.broken = [save for save in self._saves if self._is_broken(save)]

    def plan(
        self, complete: Iterable[WholeSave], trackers: Mapping[str, SavedFile]
    ) -> Restoration | None:
        facts, broken = self._facts, self.broken
        if not (broken or self._is_interrupted or any(map(facts.is_lost, trackers.values()))):
            return None
        known = sorted(complete, key=lambda checkpoint: checkpoint.saved_ns, reverse=True)
        back = next(filter(self._can_return, known), None)
        if back is None:
            return None
        own = self._history.current.get(back.label)
        numbers = facts.numbers_of(back)
        later = [
            save
            for save in self._saves
            if save is not own
            and (save.saved_ns >= back.saved_ns or (own and save.listing.numbers > numbers > ()))
        ]
        broken += self._half_deleted(later)
        aside = [entry for save in later if save in broken for entry in save.listing.entries]
        restored = self._deleted(back, own, later)
        if own is not None and own in broken:
            replaced, added = self._undo(own, back)
            restored, aside = restored + replaced, aside + added
        restored += [
            pointer
            for pointer in back.pointers
            if self._is_misleading(pointer, trackers.get(pointer.key), later, bool(restored))
        ]
        if not restored and not aside:
            return None
        return Restoration(back, tuple((file, NO_INODE) for file in restored), tuple(aside))

    # proof

    def _is_broken(self, save: Save) -> bool:
        facts, death, listing = self._facts, self._facts.death, save.listing
        replaced = {writer.key for writer in listing.writing}
        if any(facts.is_lost(file) for key, file in listing.files.items() if key not in replaced):
            return True
        is_accepted = not save.problem and save.last_ns <= facts.accepted_ns
        if facts.is_requested:
            return bool(listing.writing) or not (save.is_complete or is_accepted)
        if death is None or listing.writing or save.first_ns > death.at_ns + SAME_WRITE_NS:
            return False
        if self._was_open(save):
            return True
        if save.is_complete or save.checkpoint is not None:
            return False  # it stays whole, whatever a user has edited or deleted since
        if save.flaw and death.has_written(save):
            return True
        is_hit = death.is_of_node or not save.written or death.has_written(save)
        is_last = save in self._history.since_complete()
        if not (is_hit and is_last) or is_accepted or save.touched_ns <= facts.outlived_ns:
            return False
        return bool(save.flaw or self._history.missing_names(save))

    def _half_deleted(self, later: list[Save]) -> list[Save]:
        """Returns the saves that the job was deleting when it died, after it had written one that is broken."""
        death = self._facts.death
        if death is None or self._history.is_fixed:
            return []
        successors_ns = [save.last_ns for save in later if save in self.broken]
        return [
            save
            for save in later
            if save not in self.broken
            and not save.written.keys() <= save.listing.files.keys()
            and death.at_ns - save.changed_ns < OUTLIVED_NS
            and any(
                save.last_ns < each <= save.changed_ns + SAME_WRITE_NS for each in successors_ns
            )
        ]

    def _was_open(self, save: Save) -> bool:
        """Returns whether a dead writer had a file of a save open, under a name that the job's saves have.

        That is no proof if another process has written the file.
        """
        death, written = self._facts.death, save.written
        if death is None:
            return False
        keys = (
            key for key in death.open_keys if key not in written or death.is_of_dead(written[key])
        )
        names = set(map(self._history.name_of, filter(save.contains, keys)))
        return bool(names) and not names.isdisjoint(self._usual_names(save))

    def _is_edit(self, file: SavedFile) -> bool:
        """Returns whether another process had finished a file well before the save in which the job has died."""
        facts, death = self._facts, self._facts.death
        if death is None or facts.is_requested or death.is_of_dead(file):
            return False
        margin_ns = max(SAME_WRITE_NS, OUTLIVED_SAVES * self._history.habit.length_ns)
        return file.mtime_ns <= min(facts.outlived_ns, death.at_ns - margin_ns)

    def _usual_names(self, save: Save) -> Counter[str]:
        """Returns the names of the job's habit; without one, the data files of the only whole save."""
        before = self._history.predecessor_of(save) or save
        data = (key for key, file in before.written.items() if file.is_data)
        return Counter(before.habit.names or map(self._history.name_of, data))

    def _is_damaged(self, file: SavedFile) -> bool:
        death = self._facts.death
        return self._facts.is_lost(file) or (death is not None and file.id in death.torn)

    def _can_return(self, checkpoint: WholeSave) -> bool:
        own, death = self._history.current.get(checkpoint.label), self._facts.death
        if death is not None and own in self.broken:
            carried = set(checkpoint.carried)
            if any(each.id in death.torn and each.key not in carried for each in checkpoint.files):
                return False  # it only looked complete
        return self._facts.can_return(checkpoint)

    # changes

    def _undo(self, save: Save, back: WholeSave) -> tuple[list[SavedFile], list[SavedFile]]:
        """Returns the files of *back* that a broken save has replaced, and the files to set aside that it has added."""
        history, facts, listing = self._history, self._facts, save.listing
        is_same = save.checkpoint is not None and save.checkpoint.continues(back)
        is_other_save = not is_same or self._was_open(save) or facts.is_requested
        usual, before = self._usual_names(save), history.predecessor_of(save)
        writing, first_ns = {writer.key for writer in listing.writing}, save.first_ns

        def is_of_save(now: SavedFile) -> bool:
            name = history.name_of(now.key)
            is_repeated = before is not None and name in before.names
            is_written = now.key in save.written and not history.is_foreign(save, now)
            is_written |= is_repeated and now.mtime_ns >= first_ns
            is_recent = facts.is_requested or now.mtime_ns > facts.outlived_ns
            is_saved = name in usual or (is_written and is_recent)
            return is_other_save and is_saved and not self._is_edit(now)

        def is_replaced(file: SavedFile, now: SavedFile) -> bool:
            if facts.is_lost(now) or file.key in writing:
                return True
            return now.id != file.id and (self._is_damaged(now) or is_of_save(now))

        kept = {file.key: file for file in back.files}
        replaced = [
            file
            for key, file in kept.items()
            if key in listing.files and is_replaced(file, listing.files[key])
        ]
        added = [
            now
            for key, now in listing.files.items()
            if key not in kept
            and (facts.is_lost(now) or (not history.is_fixed and is_of_save(now)))
        ]
        return replaced, added

    def _deleted(self, back: WholeSave, own: Save | None, later: list[Save]) -> list[SavedFile]:
        """Returns the files of *back* that the job has deleted, and needs."""
        listing = SaveListing() if own is None else own.listing
        missing = [file for file in back.files if file.key not in listing.files]
        if not missing or not (self._facts.is_requested or self._job_has_deleted(back, own, later)):
            return []
        if own is None or not self._history.is_fixed or listing.has_replaced(back.directories):
            return missing
        usual = self._usual_names(own)
        return [file for file in missing if file.key in usual]

    def _job_has_deleted(self, back: WholeSave, own: Save | None, later: list[Save]) -> bool:
        broken = [save for save in (*later, own) if save is not None and save in self.broken]
        if any(save not in broken and len(save.pointers) >= len(back.pointers) for save in later):
            return False  # the job resumes from that one
        deletes_first = self._history.habit.deletes_first
        is_outlived = back.saved_ns <= self._facts.outlived_ns
        if not broken:
            return self._is_interrupted and deletes_first and not is_outlived
        if own is not None:
            is_same = own.checkpoint is not None and own.checkpoint.continues(back)
            has_successor = broken != [own] or not is_same
            return has_successor and (deletes_first or not is_outlived)
        # a job that starts again from scratch saves lower numbers
        return any(save.listing.numbers >= self._facts.numbers_of(back) for save in broken)

    def _is_misleading(
        self, pointer: SavedFile, now: SavedFile | None, later: list[Save], has_returned: bool
    ) -> bool:
        """Returns whether a tracker must get the text *pointer* again. *has_returned*: files of its checkpoint have."""
        if now is None:
            is_hit = self._is_interrupted or any(save in self.broken for save in later)
            is_recent = any(save.touched_ns > self._facts.outlived_ns for save in later)
            return has_returned or self._facts.is_requested or (is_hit and is_recent)
        if self._facts.is_lost(now):
            return True
        named = [save for save in self._saves if now in save.listing.pointers]
        if now.id == pointer.id or any(save not in self.broken for save in named):
            return False
        is_torn = self._is_interrupted and (not now.size or self._is_damaged(now))
        return bool(named) or has_returned or is_torn or self._facts.is_requested
