"""Removes displaced objects from the object store, as replicator.writeback.planning.displacement plans it."""

from dataclasses import dataclass

from fs.threads import run_in_thread
from replicator.writeback.context import TransferContext
from replicator.writeback.cutting.cuts import Cuts
from replicator.writeback.planning.differences import Differences
from replicator.writeback.planning.displacement import Displacement
from replicator.writeback.planning.plan import Plan, make_plan
from replicator.writeback.switching.objects import ObjectChanges
from replicator.writeback.switching.trashing import Trashing


@dataclass
class Displacer:
    """Clears the paths of *unit* that other users have taken, before its round waits for a cut."""

    unit: str
    transfer: TransferContext
    differences: Differences
    trashing: Trashing
    cuts: Cuts
    changes: ObjectChanges

    async def clear_paths(self) -> bool:
        """Deletes the displaced objects that the trash has or does not want. Returns whether the store has changed."""
        if not self.differences.displaced:
            return False
        await self.differences.update()
        leaving = Displacement(self.differences, self.transfer.objects).deletions(self.unit)
        if leaving:
            large_bytes = self.transfer.sizes.single_put_bytes
            plan = await run_in_thread(make_plan, leaving, {}, large_bytes)
            if held := await self.trashing.take(plan):
                plan = await run_in_thread(make_plan, leaving, held, large_bytes)
            await self.changes.publish(Plan(plan.last, [], [], {}))
        if self.changes.has_changed:
            self.cuts.force(self.unit)  # the store is between two cuts now
        return self.changes.has_changed
