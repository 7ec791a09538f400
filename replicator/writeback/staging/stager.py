"""Step 3 of a round: pins the contents of a plan, reads the small files, and sends the large ones.

Invariant: contents on this node are pinned before anything is sent. If the job has destroyed some, the round ends. If
they are lost, or the cut was forced, the rest is planned again without them, once a recovery has had its chance.
"""

import itertools
import stat
from dataclasses import dataclass

from fs.checkpoints.kinds import LOG, SMALL_BYTES, kind_of
from fs.fair_limiter import Run, current_run
from fs.threads import in_slices
from replicator.writeback.context import CutOutdated, TransferContext
from replicator.writeback.cutting.cut_order import Held
from replicator.writeback.cutting.cuts import SAMPLES, Cuts
from replicator.writeback.cutting.cutter import Cut
from replicator.writeback.planning.differences import Difference
from replicator.writeback.planning.plan import Plan
from replicator.writeback.staging.contents import CutContents
from replicator.writeback.staging.parts import Parts
from replicator.writeback.transfer.object_writer import ObjectWriter

MAX_STAGED = 64  # files of a cut that go in parts although one request could carry them


@dataclass
class Stager:
    """Stages one cut of *unit*. Methods that return files mean those whose contents are missing, and why."""

    unit: str
    transfer: TransferContext
    writer: ObjectWriter
    cuts: Cuts
    contents: CutContents
    parts: Parts

    async def read_cut(self, cut: Cut) -> Held:
        """Reads the files of a cut that may be pointers."""
        unreadable = await self.contents.open(cut.changes)
        self._note_lost(cut, unreadable)
        return unreadable

    async def pin(self, cut: Cut, plan: Plan) -> Held:
        current_run.set(Run(self.unit, any(found.is_of_save for found in plan.uploads[:SAMPLES])))
        missing = await self.contents.pin_all(plan.uploads)
        return missing or await self._stage_small(cut, plan.uploads)

    async def send(self, plan: Plan) -> Held:
        return await self.parts.send(plan.uploads, {found.key for found in plan.first})

    def require_cut_without(self, cut: Cut, missing: Held) -> None:
        """Raises CutOutdated if a new cut does better than this one without some files."""
        self._note_lost(cut, missing)
        unrefused = list(itertools.filterfalse(self.transfer.caller.refusal, missing))
        if cut.is_exact and any(self._has_gone_on(cut.changes[key]) for key in unrefused):
            self.cuts.note_lost(self.unit)
            raise CutOutdated
        if any(self._keeps_earlier_files(cut, cut.changes[key]) for key in unrefused):
            raise CutOutdated

    def leave_to_next_round(self, cut: Cut) -> bool:
        """Passes the parts on if a cut came too early, and the next one can use them all. Returns whether it has."""
        if is_left := self.cuts.was_too_early(self.unit, cut.choice) and self.parts.are_current():
            self.parts.pass_on()
        return is_left

    def close(self) -> None:
        self.parts.close()
        self.contents.close()

    def _note_lost(self, cut: Cut, lost: Held) -> None:
        """Raises CutOutdated if the next round can keep a file that this one has lost."""
        if cut.order.note_lost(cut.changes, lost):
            self.parts.pass_on()
            raise CutOutdated

    def _keeps_earlier_files(self, cut: Cut, lost: Difference) -> bool:
        """Returns whether a cut would overwrite the state.json that must return if lost weights are undone."""
        others = (one for one in cut.changes.values() if one is not lost and not one.is_output)
        return (
            lost.size > SMALL_BYTES
            and not cut.choice.is_forced
            and any(one.old and one.has_new_contents for one in others)
            and not self._has_gone_on(lost)
            and self.cuts.awaits_recovery(self.unit, lost)
        )

    def _has_gone_on(self, found: Difference) -> bool:
        """Returns whether the job has changed a file of its save since the cut."""
        now = self.transfer.paths.find(found.key)
        if found.new is None or found.is_output:
            return False
        if now is None or (now.ino, now.version) != (found.new.attr.ino, found.new.attr.version):
            return True
        return found.is_data and self.cuts.choose(self.unit).wait_s > 0

    async def _stage_small(self, cut: Cut, uploads: list[Difference]) -> Held:
        """Reads the smallest files of a cut, and lets the others go in parts. Returns those that are lost."""
        transfer = self.transfer
        files = {
            found.key: found.new.attr
            async for found in in_slices(uploads)
            if found.new and found.has_new_contents and stat.S_ISREG(found.new.attr.mode)
            if kind_of(found.key) is not LOG
            if not found.is_output or self.writer.append_offset(found.key, found.new.attr) is None
        }
        if len(files) < 2 and not (self.contents.snapshots.taken and len(uploads) > 1):
            return {}
        sent = [key async for key in in_slices(files) if not transfer.objects.copy_of(files[key])]
        small = {
            key: files[key]
            for key in sent
            if 0 < files[key].size <= min(SMALL_BYTES, transfer.sizes.single_put_bytes)
        }
        medium = {
            key for key in sent if SMALL_BYTES < files[key].size <= transfer.sizes.single_put_bytes
        }
        weights = sum(attr.size > SMALL_BYTES for attr in files.values())
        can_mix = weights > 1 or any(cut.changes[key].old for key in files)
        # a forced cut may be a whole save too, and has an intent only if its contents are staged
        written = map(cut.changes.__getitem__, files)
        is_save = cut.is_exact or any(found.is_data and not found.is_output for found in written)
        if ((is_save and can_mix) or self.contents.snapshots.taken) and len(medium) <= MAX_STAGED:
            self.parts.medium = {
                key
                for key in medium
                if key in self.contents.pins or transfer.sender_of(files[key], is_here=False)
            }
        return await self.contents.read_ahead(small)
