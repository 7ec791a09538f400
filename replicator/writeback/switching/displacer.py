"""Moves displaced objects in the object store, as replicator.writeback.planning.displacement plans it."""

import contextlib
import logging
import stat
from dataclasses import dataclass
from functools import partial

from fs.metadata.bucket_entries import read_object
from fs.metadata.object_table import StoredObject
from fs.storage.base import ObjectChanged, ObjectMissing
from fs.storage.retry import KeyRefused
from fs.threads import run_in_thread
from replicator.saves.site import Names
from replicator.writeback.context import CutOutdated, TransferContext
from replicator.writeback.cutting.cuts import Cuts
from replicator.writeback.planning.differences import Differences, Version
from replicator.writeback.planning.displacement import Displacement, Relocation
from replicator.writeback.planning.plan import Plan, make_plan
from replicator.writeback.switching.objects import ObjectChanges
from replicator.writeback.transfer.object_writer import ObjectWriter
from replicator.writeback.transfer.stages import ObjectStep, Stage, in_stages

log = logging.getLogger("ckptfs.upload")


@dataclass
class Displacer:
    """Clears the paths of *unit* that other users have taken, before its round waits for a cut."""

    unit: str
    transfer: TransferContext
    differences: Differences
    writer: ObjectWriter
    names: Names
    cuts: Cuts
    changes: ObjectChanges

    def _displacement(self) -> Displacement:
        return Displacement(self.differences, self.transfer.objects)

    async def clear_paths(self) -> bool:
        """Copies the retained ones of the displaced objects, then deletes. Returns whether the store has changed."""
        differences, unit, has_copied = self.differences, self.unit, False
        if not differences.displaced:
            return False
        await differences.update()
        for relocation in self._displacement().relocations(unit):
            differences.retention.arriving.add(relocation.folder)
            try:
                with contextlib.suppress(KeyRefused):  # only the files that take its path wait
                    await self._relocate(relocation)
                    has_copied = True
            finally:
                differences.retention.arriving.discard(relocation.folder)
        await differences.update()
        leaving = self._displacement().deletions(unit)
        if leaving:
            large_bytes = self.transfer.sizes.single_put_bytes
            plan = await run_in_thread(make_plan, leaving, {}, large_bytes)
            await self.changes.publish(Plan(plan.last, [], [], {}))
        if has_changed := has_copied or self.changes.has_changed:
            self.cuts.force(unit)  # the store is between two cuts now
        return has_changed

    async def _relocate(self, relocation: Relocation) -> None:
        folder, directories, files = relocation
        inos = self.names.new_inos(len(directories))
        stages: list[Stage] = []
        for (key, model), ino in zip(directories.items(), inos, strict=True):
            version = Version.of_object(model._replace(ino=int(ino), version=0, size=0))
            put = partial(self.writer.put, key, version, b"", lambda: None)
            stages.append([ObjectStep(key, 0, False, (), put)])
        steps = []
        for file in files:
            copy = partial(self._copy_aside, folder + file.key, file)
            steps.append(ObjectStep(folder + file.key, file.size, False, (file.ino,), copy))
        stages += in_stages(steps, self.transfer.sizes.single_put_bytes)
        await self.changes.run_stages(stages)
        log.warning(
            "another user has taken the path of %r: it is retained in %s", files[0].key, folder
        )

    async def _copy_aside(self, key: str, source: StoredObject) -> None:
        check = partial(self.changes.require_unchanged, source.key, source)
        version, store = Version.of_object(source), self.transfer.store
        try:
            if stat.S_ISLNK(source.mode):
                read = partial(read_object, store, source.key)
                _, target = await self.transfer.caller.attempt(key, "reading", read)
                if target is None:
                    raise ObjectChanged(f"{store.url(source.key)} is no longer a symlink")
                await self.writer.put(key, version, target, check)
            else:
                await self.writer.copy(key, version, source, check)
        except (ObjectMissing, ObjectChanged) as error:
            with self.transfer.index.transaction():  # the next round asks the store about it
                self.transfer.objects.mark_unsure(source.key, None)
            raise CutOutdated from error
