"""Uploads one file beside the rounds: a user or fsync(2) waits for it, or it is a log that a long round would delay."""

from dataclasses import dataclass

import trio

from fs.storage.retry import KeyRefused
from replicator.writeback.context import RETRY_S, CutOutdated, Events, TransferContext
from replicator.writeback.cutting.open_outputs import OpenOutputs
from replicator.writeback.manifests.store_side import SafeStore
from replicator.writeback.planning.differences import Difference, Differences
from replicator.writeback.planning.displacement import Displacement
from replicator.writeback.staging.contents import CutContents
from replicator.writeback.staging.parts import Parts
from replicator.writeback.switching.objects import ObjectChanges
from replicator.writeback.switching.spare_copies import SpareCopies


@dataclass
class SingleFile:
    """The upload of one file that no pointer names."""

    transfer: TransferContext
    differences: Differences
    safe: SafeStore
    outputs: OpenOutputs
    contents: CutContents
    parts: Parts
    spares: SpareCopies
    changes: ObjectChanges
    events: Events

    async def upload(self, found: Difference) -> None:
        contents, parts, safe = self.contents, self.parts, self.safe
        try:
            is_bulky = any(one.key == found.key for one in self.outputs.bulky())
            try:
                found = await contents.snapshots.take_one(found)
            finally:
                self.events.start_task(contents.snapshots.keep)
            taken_ns = self.transfer.now_ns()
            changes = {found.key: found}
            await self.differences.update()
            await safe.open_series([found])
            if Displacement(self.differences, self.transfer.objects).hold(changes):
                await trio.sleep(RETRY_S)
                return
            await self.changes.put_private_directories(found.key)
            if await contents.read_pointers(changes) or changes[found.key].new_names:
                return
            if await contents.pin_all([found]) or await parts.send([found]):
                contents.note_gone(found.key)
            elif await self._follows_synced(found, taken_ns, may_wait=is_bulky):
                async with safe.changing(safe.series_of(changes)):
                    await self.spares.save_kept([found], self.changes.require_unchanged)
                    await self.transfer.record_intent(found.key, [found.key])
                    await self.changes.put(found)
                    await self.transfer.record_intent(found.key, [])
        except CutOutdated, KeyRefused:
            return
        finally:
            contents.snapshots.close()
            parts.close()
            contents.close()

    async def _follows_synced(self, found: Difference, taken_ns: int, *, may_wait: bool) -> bool:
        """Returns whether the store has what was synced before the bytes of an output, which goes alone."""
        outputs, unit = self.outputs, found.unit
        if found.forced or found.key not in self.contents.snapshots.taken:
            return True
        while outputs.would_pass_synced(found):
            if outputs.cut_ns.setdefault(unit, 0) > taken_ns:
                break
            if not may_wait:
                return False
            await self.events.next_progress()
        return True
