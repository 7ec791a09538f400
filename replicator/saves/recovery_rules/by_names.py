"""Plans the recovery of one series by its names, where the record of writers is silent. Pure.

That is after the loss of a file whose job has no save to undo, on a new mount of a store, and for `ckptfs rollback`.

Invariants:
- Nothing changes without proof that a save is broken: one of its files is lost, or it has lost a writer that has no
  record, and is truncated, lacks its declared end, or is known to have gone on. Habits are no proof.
- Only broken saves that the job could prefer to the last whole one move aside. Nothing is deleted.
- Of the last whole save, only the files return that a broken save has replaced, or that the job has deleted.
- If no whole checkpoint can be named, nothing changes.
"""

import shlex
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple

from fs.checkpoints.learning import is_named_like_state
from fs.checkpoints.names import without_ranks
from fs.checkpoints.pointers import is_index
from fs.checkpoints.records import Restoration, SavedFile, WholeSave, replace
from fs.checkpoints.save import Save, SaveListing
from fs.checkpoints.saves import SaveHistory
from fs.checkpoints.vocabulary import is_result
from fs.types import NO_INODE
from replicator.saves.recovery_rules.comparison import DUE_NS
from replicator.saves.recovery_rules.undo import UndoRefusal


class Aftermath(NamedTuple):
    """The facts for a recovery. *is_requested*: a user says that the job was interrupted, so no proof is needed.

    *is_lost*: whether reading a file by its name fails. *can_return*: whether all files of a checkpoint have a copy.
    *numbers_of*: the numbers in the name of a checkpoint. *accepted_ns*: see SeriesRecord.
    *is_abandoned*: whether a save has lost a writer that has no record. *outlived_ns*: see SeriesRecord.
    *begun_ns*: a save has gone on after its file of that time (replicator.saves.evidence.begun_saves).
    """

    is_lost: Callable[[SavedFile], bool]
    can_return: Callable[[WholeSave], bool]
    numbers_of: Callable[[WholeSave], tuple[int, ...]]
    is_abandoned: Callable[[Save], bool] = lambda save: False
    is_requested: bool = False
    accepted_ns: int = 0
    outlived_ns: int = 0
    begun_ns: int = 0

    def is_interrupted(self, save: Save) -> bool:
        return save.touched_ns > self.outlived_ns and self.is_abandoned(save)


def plan_recovery(
    history: SaveHistory,
    complete: Iterable[WholeSave],
    trackers: Mapping[str, SavedFile],
    facts: Aftermath,
) -> Restoration | UndoRefusal:
    """Returns the changes after which the job finds a whole checkpoint, or why there are none.

    *complete*: all known checkpoints. *trackers*: the pointers that exist now. New inodes have number 0.
    """
    planner = _Planner(history, facts)
    plan = planner.plan(complete, trackers)
    if isinstance(plan, UndoRefusal) or not planner.broken:
        return plan
    if _Planner(history, facts._replace(is_lost=lambda file: False)).broken:
        return plan
    return replace(plan, is_only_lost=True)


def _is_state_of(file: SavedFile, others: Iterable[SavedFile]) -> bool:
    """Returns whether a small file is named like state, and was written at the time of some weights."""
    if file.is_data or is_result(file.key) or not is_named_like_state(file.key):
        return False
    return any(one.is_data and abs(one.mtime_ns - file.mtime_ns) <= DUE_NS for one in others)


class _Planner:
    def __init__(self, history: SaveHistory, facts: Aftermath) -> None:
        self._history = history
        self._facts = facts
        self._is_interrupted = facts.is_requested or any(
            map(facts.is_interrupted, history.saves[-1:])
        )
        self._saves = [save for save in history.saves if history.current.get(save.label) is save]
        self.broken = [save for save in self._saves if self._is_broken(save)]

    def plan(
        self, complete: Iterable[WholeSave], trackers: Mapping[str, SavedFile]
    ) -> Restoration | UndoRefusal:
        facts, broken = self._facts, self.broken
        if not (broken or self._is_interrupted or any(map(facts.is_lost, trackers.values()))):
            return self._without_proof()
        known = sorted(complete, key=lambda checkpoint: checkpoint.saved_ns, reverse=True)
        back = next(filter(facts.can_return, known), None)
        if back is None:
            return self._refusal("no complete checkpoint has a copy")
        own = self._history.current.get(back.label)
        numbers = facts.numbers_of(back)
        later = [
            save
            for save in self._saves
            if save is not own
            and (save.saved_ns >= back.saved_ns or (own and save.listing.numbers > numbers > ()))
        ]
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
            return self._refusal("no earlier checkpoint can take its place")
        return Restoration(back, tuple((file, NO_INODE) for file in restored), tuple(aside))

    def _refusal(self, obstacle: str) -> UndoRefusal:
        if not self._saves or (save := self._saves[-1]) not in self.broken:
            return self._without_proof()
        # Lost files have a warning of their own.
        is_known = not self._facts.is_abandoned(save)
        return UndoRefusal(f"{save.problem or 'it lacks a file'}, but {obstacle}", is_known)

    def _without_proof(self) -> UndoRefusal:
        missing = self._history.stale_names(self._facts.accepted_ns)
        if missing and self._facts.is_abandoned(self._history.saves[-1]):
            # model.pt was written a minute before the nodes were lost, and optim.pt was not.
            return UndoRefusal(
                f"{missing[0]} is from an earlier save, and the job may have died before it wrote that file; "
                f"`ckptfs rollback {shlex.quote(missing[0])}` at the top of the mount brings back that save, "
                "and a rule with `commit` settles such cases",
                key=missing[0],
            )
        return UndoRefusal("no file of it is lost, truncated or missing", is_harmless=True)

    # proof

    def _is_broken(self, save: Save) -> bool:
        facts, listing = self._facts, save.listing
        replaced = {writer.key for writer in listing.writing}
        if any(facts.is_lost(file) for key, file in listing.files.items() if key not in replaced):
            return True
        is_accepted = not save.problem and save.last_ns <= facts.accepted_ns
        if facts.is_requested:
            # The end of `ckptfs run` has waited for model.pt, and the user knows that optim.pt is missing.
            is_partial = save is self._saves[-1] and self._history.missing_names(save)
            return bool(listing.writing or is_partial) or not (save.is_complete or is_accepted)
        if save.is_complete or save.checkpoint is not None:
            return False  # it stays whole, whatever a user has edited or deleted since
        is_last = save in self._history.since_complete() and not is_accepted
        history = self._history
        # Without the rest that the job is known to have written, model.pt may be its final model.
        has_gone_on = (
            max((one.mtime_ns for one in history.usual_files(save)), default=0) <= facts.begun_ns
        )
        lacks_rest = has_gone_on and (history.missing_names(save) or history.is_out_of_order(save))
        lacks_end = save.verdict.is_unfinished or lacks_rest
        is_unfinished = (save.flaw and not save.is_flaw_foreign) or (is_last and lacks_end)
        return bool(is_unfinished) and facts.is_interrupted(save)

    def _usual_names(self, save: Save) -> Counter[str]:
        """Returns the names of the job's habit; without one, the data files of the only whole save."""
        before = self._history.predecessor_of(save) or save
        data = (key for key, file in before.written.items() if file.is_data)
        return Counter(before.habit.names or map(self._history.name_of, data))

    # changes

    def _undo(self, save: Save, back: WholeSave) -> tuple[list[SavedFile], list[SavedFile]]:
        """Returns the files of *back* that a broken save has replaced, and the files to set aside that it has added."""
        history, facts, listing = self._history, self._facts, save.listing
        is_same = save.checkpoint is not None and save.checkpoint.continues(back)
        is_other_save = not is_same or facts.is_requested
        usual, before = self._usual_names(save), history.predecessor_of(save)
        writing, first_ns = {writer.key for writer in listing.writing}, save.first_ns

        def is_of_save(now: SavedFile) -> bool:
            name = history.name_of(now.key)
            is_repeated = before is not None and name in before.names
            is_export = history.is_fixed and before is not None and bool(before.habit.names)
            is_written = now.key in save.written and not is_export
            is_written |= is_repeated and now.mtime_ns >= first_ns
            return is_other_save and (name in usual or is_written)

        def is_replaced(file: SavedFile, now: SavedFile) -> bool:
            if facts.is_lost(now) or file.key in writing:
                return True
            # A habit lacks state.json if that has come a little early once.
            is_state = (
                history.is_fixed and is_other_save and _is_state_of(now, save.written.values())
            )
            is_state = is_state and _is_state_of(file, back.files)
            return now.id != file.id and (is_of_save(now) or is_state)

        kept = {file.key: file for file in back.files}
        replaced = [
            file
            for key, file in kept.items()
            if key in listing.files and is_replaced(file, listing.files[key])
        ]
        ranks = {without_ranks(file.key) for file in replaced}

        def is_added(now: SavedFile) -> bool:
            if facts.is_lost(now):
                return True
            if history.is_fixed:
                # optim_rank2.pt of a grown job goes with optim_rank1.pt. An export stays.
                return is_other_save and now.key in save.written and without_ranks(now.key) in ranks
            return is_of_save(now)

        added = [now for key, now in listing.files.items() if key not in kept and is_added(now)]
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
        # The upload deletes .metadata before it replaces the shards. A habit may have been learned without it.
        return [file for file in missing if file.key in usual or is_index(file.key)]

    def _job_has_deleted(self, back: WholeSave, own: Save | None, later: list[Save]) -> bool:
        broken = [save for save in (*later, own) if save is not None and save in self.broken]
        if any(save not in broken and len(save.pointers) >= len(back.pointers) for save in later):
            return False  # the job resumes from that one
        if not broken:
            return False  # a save returns only in place of its broken successor
        if own is not None:
            is_same = own.checkpoint is not None and own.checkpoint.continues(back)
            return broken != [own] or not is_same
        # a job that starts again from scratch saves lower numbers
        return any(save.listing.numbers >= self._facts.numbers_of(back) for save in broken)

    def _is_misleading(
        self, pointer: SavedFile, now: SavedFile | None, later: list[Save], has_returned: bool
    ) -> bool:
        """Returns whether a tracker must get the text *pointer* again. *has_returned*: files of its checkpoint have."""
        if now is None:
            is_hit = self._is_interrupted or any(save in self.broken for save in later)
            return has_returned or self._facts.is_requested or (is_hit and bool(later))
        if self._facts.is_lost(now):
            return True
        named = [save for save in self._saves if now in save.listing.pointers]
        if now.id == pointer.id or any(save not in self.broken for save in named):
            return False
        is_torn = self._is_interrupted and not now.size
        return bool(named) or has_returned or is_torn or self._facts.is_requested
