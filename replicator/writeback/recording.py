"""Step 5 of a round: tells the keeper, the next round and users what the store gets.

The keeper then writes the manifest that makes a checkpoint safe (replicator.writeback.manifests.store_side).
"""

from collections.abc import Mapping
from dataclasses import dataclass, field

from fs.policy.series import UploadAction, UploadDecision
from fs.threads import in_slices
from replicator.saves.book import KeptSeries
from replicator.writeback.context import TransferContext
from replicator.writeback.cutting.cuts import Cuts
from replicator.writeback.cutting.cutter import Cut
from replicator.writeback.cutting.open_outputs import OpenOutputs
from replicator.writeback.manifests.store_side import SafeStore
from replicator.writeback.planning.deletions import EarlyDeletions
from replicator.writeback.planning.differences import Difference
from replicator.writeback.planning.plan import Plan
from replicator.writeback.planning.scheduler import Schedule
from replicator.writeback.switching.switch import Switched


@dataclass
class Recorder:
    """Records one round of *unit*. All rounds share *oldest_ns*: since when the oldest change of each unit waits."""

    unit: str
    transfer: TransferContext
    schedule: Schedule
    safe: SafeStore
    cuts: Cuts
    outputs: OpenOutputs
    deletions: EarlyDeletions
    oldest_ns: dict[str, int | None]
    _checkpoints: set[str] = field(default_factory=set)  # that the round is uploading

    async def note_plan(self, cut: Cut, plan: Plan) -> set[KeptSeries]:
        """Records which files go, and why the others wait. Returns the series that get new objects."""
        await self._note_decisions(cut.changes, plan.stays)
        self.schedule.uploading -= self._checkpoints  # those of the previous plan
        self._checkpoints = {
            found.checkpoint async for found in in_slices(plan.uploads) if found.has_new_contents
        }
        self.schedule.uploading |= self._checkpoints
        series: set[KeptSeries] = set()
        async for found in in_slices(plan.uploads):
            series |= self.safe.series_of([found.key])
        if series:
            self.safe.review(series)  # they may be due now
        return series

    def note_published(self, cut: Cut, plan: Plan, switched: Switched) -> None:
        """Records that the store has a cut."""
        if cut.has_whole_save and plan.uploads:
            self.safe.note_cut(self.unit, cut.at_ns, switched.replaced)
        self.cuts.note_published(self.unit, cut.choice)
        self.outputs.note_published(self.unit, cut.at_ns, plan.uploads)
        self.deletions.note_published(self.unit, switched.spared, switched.replaced)
        if self._checkpoints:
            self.transfer.open_files.pins.end_alarm()

    def close(self) -> None:
        self.schedule.uploading -= self._checkpoints

    async def _note_decisions(
        self, changes: Mapping[str, Difference], stays: Mapping[str, UploadDecision]
    ) -> None:
        staying: dict[str, Difference | None] = {}  # one file of each checkpoint that stays
        oldest_ns = None
        async for found in in_slices(changes.values()):
            decision = stays.get(found.key)
            if found.new is not None and (decision is None or decision.action is UploadAction.HOLD):
                since_ns = found.unstored_since_ns
                oldest_ns = min(oldest_ns or since_ns, since_ns)
            if self.schedule.differences.at(found.key) is found:
                self.schedule.differences.decide(found, decision)
            if found.checkpoint and not staying.get(found.checkpoint):
                staying[found.checkpoint] = None if decision is None else found
        self.schedule.note_plan(staying)
        if changes:  # else all are uploaded beside the round
            self.oldest_ns[self.unit] = oldest_ns
