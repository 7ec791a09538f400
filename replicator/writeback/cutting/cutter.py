"""Step 1 of a round: waits for a cut (replicator.writeback.cutting.cuts), and takes it.

Invariant: a forced cut, and one without a new save, shows the targets of the keeper as they were saved
(replicator.writeback.planning.targets).
"""

import itertools
from collections.abc import Awaitable, Callable, Collection, Iterator
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

import trio

from fs.checkpoints.aside import is_aside
from fs.policy.series import UploadAction, UploadDecision
from fs.threads import in_slices
from replicator.saves.book import KeptSeries
from replicator.saves.keeper import Keeper
from replicator.writeback.context import LOOK_S, CutOutdated, Events, TransferContext
from replicator.writeback.cutting.closed_versions import ClosedVersions
from replicator.writeback.cutting.cut_order import BEING_WRITTEN, LOST, CutOrder, Held
from replicator.writeback.cutting.cuts import SAMPLES, CutChoice, Cuts
from replicator.writeback.cutting.open_outputs import CutSnapshots, OpenOutputs
from replicator.writeback.cutting.scopes import Scopes
from replicator.writeback.cutting.withheld_saves import LACKS_RANK, keys_without_rank
from replicator.writeback.manifests.store_side import SafeStore
from replicator.writeback.planning.deletions import EarlyDeletions
from replicator.writeback.planning.differences import Difference
from replicator.writeback.planning.displacement import Displacement
from replicator.writeback.planning.plan import PathSet, former_names
from replicator.writeback.planning.scheduler import Schedule
from replicator.writeback.transfer.unsure_keys import UnsureKeys

BUSY_LOOK_S = 0.1  # between two looks at a save of many files, which shares the event loop
_NAMES_UPLOAD = UploadDecision(UploadAction.HOLD, "it names a file that is being uploaded")
_ReadPointers = Callable[[dict[str, Difference]], Awaitable[object]]


class Cut(NamedTuple):
    """The differences of a unit at one instant."""

    changes: dict[str, Difference]
    choice: CutChoice
    order: CutOrder
    at_s: float  # on trio's clock
    at_ns: int
    is_exact: bool  # it has a new save, and was not forced
    spared: set[int]  # deleted inodes whose objects stay for the keeper
    left_out: PathSet  # files that are uploaded outside of the round
    withheld: Collection[str] = ()  # keys of saves that lack a silent rank

    @property
    def has_whole_save(self) -> bool:
        return self.is_exact and self.choice.is_whole

    async def add_holds(self, by_rules: Held, unreadable: Held) -> Held:
        """Returns the changes that wait. It adds a running save, and the pointers to files that the cut lacks."""
        by_rules = by_rules | dict.fromkeys(self.withheld, LACKS_RANK)
        held = await self.order.hold(self.changes, by_rules, self.choice.running) | unreadable
        async for found in in_slices(self.changes.values()):
            if any(map(self.left_out.overlaps, found.new_names)):
                held[found.key] = _NAMES_UPLOAD
        return held


@dataclass
class Cutter:
    """Takes one cut of *unit*, with *snapshots* of its open files."""

    unit: str
    transfer: TransferContext
    schedule: Schedule
    cuts: Cuts
    scopes: Scopes
    outputs: OpenOutputs
    snapshots: CutSnapshots
    closed: ClosedVersions
    deletions: EarlyDeletions
    safe: SafeStore
    keeper: Keeper
    unsure: UnsureKeys
    claimed: Collection[str]
    events: Events

    def __post_init__(self) -> None:
        self.differences = self.schedule.differences
        self._order = CutOrder(self.outputs, self.snapshots, self.unit)

    def close(self) -> None:
        self.outputs.in_rounds.pop(self.unit, None)
        self.snapshots.close()
        self._order.close()

    async def wait(
        self, meanwhile: Callable[[trio.CancelScope], Awaitable[None]]
    ) -> CutChoice | None:
        """Returns when the differences are a cut, and then cancels *meanwhile*. None: other work comes first."""
        unit, schedule, sending, reviewed = self.unit, self.schedule, None, set[KeptSeries]()
        is_caught_up = False
        schedule.uncut.add(unit)
        try:
            self.safe.review_outdated()
            while True:
                await self.differences.update()
                is_joined = self.scopes.widen(unit)
                schedule.review(self.transfer.now_ns())
                if outdated := schedule.choose_backlog(unit, self.transfer.now_ns()) - reviewed:
                    reviewed |= outdated
                    self.safe.review_outdated()
                    with trio.move_on_after(LOOK_S):  # a cut would take the target along
                        await self.keeper.until_current(outdated)
                    continue
                if schedule.book.restoring or (sending and self.unsure.of(unit)):
                    return None
                choice = self.cuts.choose(unit) if is_joined else CutChoice(LOOK_S)
                if not choice.wait_s and not self.cuts.is_urgent(unit):
                    choice = choice._replace(wait_s=self.outputs.wait_s(unit, self._has_save))
                if not choice.wait_s:
                    remote = self.transfer.remote
                    if remote is None or is_caught_up or not self._changes_stored_files():
                        return choice
                    # This node may know only some of the renames, or a deletion but not the save before it.
                    await remote.catch_up()
                    is_caught_up = True
                    continue
                is_caught_up = False
                if sending is None and is_joined:
                    self.events.start_task(partial(meanwhile, sending := trio.CancelScope()))
                # a recovery needs the series of the files that the running save replaces
                await self.safe.open_series(list(self._newest()))
                with trio.move_on_after(choice.wait_s):
                    looked_s = trio.current_time()
                    await self.events.next_progress()
                    if len(self.differences.units.get(unit, ())) > SAMPLES // 4:
                        await trio.sleep_until(looked_s + BUSY_LOOK_S)
        finally:
            schedule.uncut.discard(unit)
            if sending is not None:
                sending.cancel()

    async def take(self, choice: CutChoice, read_pointers: _ReadPointers) -> Cut | None:
        """Returns the cut of this instant. None: the keeper must first learn of a series that it would change."""
        at_s, at_ns = trio.current_time(), self.transfer.now_ns()
        spared = self.deletions.spared_in(self.unit)
        changes = await self._take_changes(choice, at_s, read_pointers)
        withheld = {
            key: changes.pop(key) for key in await keys_without_rank(self.schedule, changes)
        }
        is_exact = not choice.is_forced and any(map(self._is_new_weights, changes.values()))
        if not choice.is_forced:
            self.closed.add_to(changes, has_save=is_exact)
        if await self.safe.open_series(changes.values()):
            return None
        before = dict(changes)
        await self.safe.add_to(changes, self.unit, is_exact=is_exact)
        changes |= self._order.hidden_by_targets(before, changes, is_forced=choice.is_forced)
        self._order.note_beside(before, self.claimed)
        # Alice has deleted run/, and Bob has made his own. A new mount would show him her objects, so they leave first.
        displacement = Displacement(self.differences, self.transfer.objects)
        displacing = displacement.hold(changes)
        for found in former_names(filter(None, map(changes.get, self.claimed)), changes):
            del changes[found.key]
        left_out = PathSet([key for key in (*self.claimed, *displacing) if changes.pop(key, None)])
        changes |= displacement.deletions(self.unit)
        keys = withheld.keys() - changes.keys() - {*self.claimed}  # a target may have such a name
        changes |= {key: withheld[key] for key in keys}
        return Cut(changes, choice, self._order, at_s, at_ns, is_exact, spared, left_out, keys)

    async def _take_changes(
        self, choice: CutChoice, at_s: float, read_pointers: _ReadPointers
    ) -> dict[str, Difference]:
        """Returns the differences of the unit, with snapshots of the files that its job goes on writing."""
        try:
            changes = await self.snapshots.take_cut(self.claimed)
            keys = filter(changes.__contains__, {*self.differences.outputs, *self.snapshots.taken})
            self.outputs.in_rounds[self.unit] = {key for key in keys if changes[key].is_output}
            if self.snapshots.taken:  # while their writers pause, pointers name files that exist
                await read_pointers(self.snapshots.taken)
                changes |= self.snapshots.taken
        finally:
            if self.snapshots.is_used:
                self.events.start_task(self.snapshots.keep)
        is_late = self.snapshots.is_used and not choice.is_forced
        if is_late and self.cuts.has_saved_since(self.unit, at_s):
            self.cuts.note_lost(self.unit)
            raise CutOutdated
        return changes

    def _newest(self) -> Iterator[Difference]:
        changes = self.differences.units.get(self.unit, {})
        return itertools.islice(reversed(changes.values()), SAMPLES)

    def _has_save(self) -> bool:
        return any(map(self._is_new_weights, self._newest()))

    def _changes_stored_files(self) -> bool:
        return any(one.old and not one.is_output for one in self._newest())

    def _is_new_weights(self, found: Difference) -> bool:
        if not found.has_new_contents or is_aside(found.key) or found.is_output:
            return False
        if not found.is_data or found.key.endswith("/"):
            return False
        decision = self.differences.decisions.get(found.key)
        schedule, now_ns = self.schedule, self.transfer.now_ns()
        is_stuck = decision in (LOST, BEING_WRITTEN) or found.key in self.transfer.caller.troubles
        return not is_stuck and schedule.decide(found, now_ns).action is UploadAction.UPLOAD
