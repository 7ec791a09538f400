"""Decides which changes of one cut stay behind, and keeps the order of synced files if some must.

Invariant: a synced file goes with each later change of its owner, or that change waits
(replicator.writeback.planning.synced_order). Its name can only delay the cut.
"""

from collections.abc import Collection, Mapping

from fs.checkpoints.kinds import LOG, kind_of
from fs.policy.rules import PersistMode
from fs.policy.series import QUEUED, UploadAction, UploadDecision
from fs.storage.base import as_directory
from fs.threads import in_slices, run_in_thread
from replicator.writeback.cutting.open_outputs import CutSnapshots, OpenOutputs
from replicator.writeback.cutting.save_signs import is_complete
from replicator.writeback.planning.differences import Difference
from replicator.writeback.planning.plan import PathSet
from replicator.writeback.planning.scheduler import BEING_REMOVED, REMOVAL_NS
from replicator.writeback.planning.synced_order import (
    deletions_behind,
    held_behind,
    is_plain_log,
    last_reliance_ns,
    must_precede,
    needed_checkpoints,
    side_files,
)

REWRITE_NS = 30 * 10**9  # for a synced file that was emptied to get its next contents
SPACE_S = 3.0  # for early deletions to make room for weights
BEING_WRITTEN = UploadDecision(UploadAction.HOLD, "it is being written")
LOST = UploadDecision(UploadAction.HOLD, "neither a node nor the store has its contents")
_OPEN = UploadDecision(UploadAction.HOLD, "it is open, and is uploaded at intervals")
_NAMES_PART = UploadDecision(UploadAction.HOLD, "it names a checkpoint that is still changing")

Changes = Mapping[str, Difference]
Held = dict[str, UploadDecision]


class CutOrder:
    """One cut of *unit*. It goes on without its *side_files* if the store refuses them."""

    def __init__(self, outputs: OpenOutputs, snapshots: CutSnapshots, unit: str) -> None:
        self.side_files: set[str] = set()
        self._outputs = outputs
        self._snapshots = snapshots
        self._unit = unit
        self._transfer = outputs.transfer
        self._schedule = outputs.schedule
        self._missing: list[Difference] = []  # synced files that the cut lacks
        self._giving_way: list[str] = []

    def close(self) -> None:
        for key in self._giving_way:
            self._transfer.caller.giving_way_s.pop(key, None)

    def hidden_by_targets(self, before: Changes, changes: Changes, *, is_forced: bool) -> Changes:
        """Returns the changes from *before* that older versions of the keeper's targets must not replace."""
        keys = {*self._schedule.differences.synced, *self._outputs.in_rounds[self._unit]}
        series_of, passed, hidden = self._schedule.book.series_of, set(), {}
        files = list(filter(None, map(before.get, keys | self._snapshots.taken.keys())))
        going = {one.key: one for one in files if _is_same(one, changes.get(one.key))}
        last_ns = last_reliance_ns(going.values())
        for found in files:
            now, series = changes.get(found.key), series_of(found.key)
            if found.new is None or found.key in going:
                continue
            if found.new_names or (now and now.new_names) or is_plain_log(found):
                continue
            if found.is_output or (must_precede(found) and (series is None or found.is_stepwise)):
                hidden[found.key] = found
            elif must_precede(found) and series:
                is_passed = found.new.attr.mtime_ns <= last_ns
                if is_passed or not is_forced or is_complete(series):
                    passed.add(series)  # all files of its newer save go, not only the synced ones
        for key, found in before.items() if passed else ():
            if not found.checkpoint and series_of(key) in passed:
                hidden[key] = found
        return hidden

    def note_beside(self, changes: Changes, keys: Collection[str]) -> None:
        """Notes the files that are being uploaded outside of the round."""
        for found in filter(None, map(changes.get, keys)):
            if found.is_output and must_precede(found):
                self._note_missing(found)

    def _note_missing(self, found: Difference) -> None:
        # O_SYNC and msync(2) can have come long before the version.
        is_early = found.is_stepwise and found.size and not found.forced
        self._missing.append(found._replace(since_ns=0) if is_early else found)

    async def hold(self, changes: Changes, held: Held, running: frozenset[str]) -> Held:
        """Returns the changes that stay. *held*: by the rules. *running*: the checkpoints that are being written."""
        self._add_outputs(changes, held)
        self.side_files = await run_in_thread(side_files, changes.values())
        await self._hold_changing(changes, held, running)
        async for found in in_slices(changes.values()):
            is_new = found.is_synced and not (found.old or found.checkpoint)
            if found.key in self.side_files or is_new:
                self._giving_way.append(found.key)
                self._transfer.caller.giving_way_s[found.key] = SPACE_S * found.is_data
        return held

    async def _hold_changing(self, changes: Changes, held: Held, running: frozenset[str]) -> None:
        """Leaves out the checkpoints that are being written or removed, unless other changes need their files."""
        removed = {changes[key].group for key, why in held.items() if why is BEING_REMOVED}
        if not (changing := running | removed):
            return
        files = [found async for found in in_slices(changes.values()) if found.group in changing]
        place = self._schedule.book.group_of
        unclosed = [
            key for key in self._outputs.open_keys() if (one := place(key)) and one.name in running
        ]
        partial = PathSet([*unclosed, *(one.key for one in files if one.size)])
        pointers = [
            one.key for one in changes.values() if any(map(partial.overlaps, one.new_names))
        ]
        staying = {*held, *pointers}
        # A checkpoint stays as a whole, so an fsync of one of its files would never return.
        forced = self._schedule.differences.forced
        needed = {one.group for one in files if one.is_synced and one.key in forced}
        while more := await run_in_thread(
            needed_checkpoints, changes.values(), changing - needed, staying
        ):
            needed |= more  # their files can need further ones
        async for found in in_slices(files):
            if found.group not in needed:
                if found.group in running and not (found.forced or found.is_output):
                    held.setdefault(found.key, BEING_WRITTEN)
            elif held.get(found.key) is BEING_REMOVED:
                held[found.key] = self._schedule.decide(found, self._transfer.now_ns() + REMOVAL_NS)
                if held[found.key].action is UploadAction.UPLOAD:
                    del held[found.key]
        for key in pointers:
            held.setdefault(key, _NAMES_PART)

    def _add_outputs(self, changes: Changes, held: Held) -> None:
        """Lets the outputs go with any other change, and alone only at their intervals."""
        outputs, taken = self._outputs, self._snapshots.taken
        for key, found in taken.items():
            if found.is_stepwise and held.get(key) is QUEUED:
                del held[key]
        keys = outputs.in_rounds.get(self._unit, set())
        if not (files := list(filter(None, map(changes.get, keys)))):
            return
        apart = {found.key for found in outputs.bulky()} - taken.keys()
        open_keys = outputs.open_keys()
        for found in files:
            is_open = found.key in open_keys and kind_of(found.key) is not LOG
            if found.key in apart or (is_open and not outputs.is_due(found)):
                held.setdefault(found.key, _OPEN)
        if all(key in held or (kind_of(key) is LOG and not taken) for key in changes):
            return
        is_directory = as_directory(self._transfer.store) is not None
        _, with_save = outputs.early_logs(changes)
        for found in files:
            is_delayed = found.key in held and held[found.key].action is UploadAction.HOLD
            rule = self._schedule.policy.rule_for(found.key)
            is_cheap = is_directory and rule.persist.mode is PersistMode.ALWAYS
            is_wanted = found.is_synced or found.key in taken or found.key in with_save or is_cheap
            is_wanted &= found.key not in apart
            if is_delayed and is_wanted and not self._transfer.caller.refusal(found.key):
                del held[found.key]

    def note_lost(self, changes: Changes, lost: Mapping[str, UploadDecision]) -> bool:
        """Returns whether a synced file or an output was lost that the next round can keep."""
        can_keep, taken = False, self._snapshots.taken
        for key, why in lost.items():
            found, now = changes[key], self._transfer.paths.find(key)
            is_emptied = found.is_synced and not (found.size or found.checkpoint)
            if is_emptied and self._transfer.now_ns() < found.since_ns + REWRITE_NS:
                self._note_missing(found)
            if found.new is None or not (must_precede(found) or key in taken):
                continue
            has_gone_on = now is None or now.version != found.new.attr.version
            if why is BEING_WRITTEN or (why is LOST and has_gone_on):
                can_keep |= self._outputs.note_lost(key, is_snapshot=key in taken)
                if must_precede(found):
                    self._note_missing(found)
        return can_keep

    def behind_missing(self, changes: Changes) -> Held:
        """Returns the changes that wait for files which the cut lacks, or the store refuses."""
        caller, held = self._transfer.caller, Held()
        refused = [
            changes[key] for key in caller.troubles if key in changes and caller.refusal(key)
        ]
        needed = (found for found in refused if found.key not in self.side_files)
        missing = [*self._missing, *filter(must_precede, needed)]
        missing.sort(key=lambda found: -found.since_ns)
        for first in {found.new.attr.uid: found for found in missing if found.new}.values():
            held |= held_behind(first, changes.values())
        if unfit := [one for one in refused if one.size and one.key in self.side_files]:
            has_name = self._transfer.paths.keys
            gone = (one for one in changes.values() if one.old and not one.new)
            deleted = (one for one in gone if one.old and not has_name(one.old.ino))
            held |= deletions_behind(min(unfit, key=lambda found: found.since_ns), deleted)
        return held


def _is_same(found: Difference, other: Difference | None) -> bool:
    return bool(found.new and other and other.new and other.new.attr == found.new.attr)
