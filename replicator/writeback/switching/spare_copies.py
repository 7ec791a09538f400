"""Copies objects to spare keys, which are deleted when nothing needs them any more.

Invariants:
- An object that is the only copy of something still needed is copied before it is replaced or deleted.
- The parts of large copies, also of renamed files, are copied beside the uploads of a round
  (replicator.writeback.transfer.copied_uploads). Spare copies are also completed then. The switch completes the
  others, in its usual order.
"""

import contextlib
import stat
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

import trio

from fs.checkpoints.kinds import SMALL_BYTES
from fs.fair_limiter import FairLimiter
from fs.metadata.object_table import StoredObject
from fs.storage.base import SPARE, ObjectChanged, ObjectMissing, UploadMissing, as_directory
from fs.storage.manifests import spare_key
from fs.storage.retry import KeyRefused
from fs.threads import for_each, in_slices
from fs.types import Attr
from replicator.saves.keeper import Keeper
from replicator.writeback.context import LOOK_S, CutOutdated, Events, TransferContext
from replicator.writeback.manifests.store_side import SafeStore
from replicator.writeback.planning.differences import Difference, Version
from replicator.writeback.planning.plan import Plan
from replicator.writeback.planning.scheduler import Schedule
from replicator.writeback.transfer.copied_uploads import CopiedUploads
from replicator.writeback.transfer.multipart import CompletedParts
from replicator.writeback.transfer.object_writer import Check, ObjectWriter
from replicator.writeback.transfer.stages import ObjectStep, run_stage

FILES_PER_NODE = 8  # that are copied ahead at a time
MIN_FILES = 32  # of two parts each, they keep this node's requests busy


@dataclass
class _CopyAhead:
    """A copy of *source* whose parts are copied before the switch."""

    key: str
    attr: Attr
    source: StoredObject
    ready: CompletedParts | None = None
    done: trio.Event = field(default_factory=trio.Event)


@dataclass
class SpareCopies:
    """The spare copies of one round. *to_copy*: how often its plan has yet to copy each version in the store."""

    transfer: TransferContext
    schedule: Schedule
    writer: ObjectWriter
    safe: SafeStore
    keeper: Keeper
    to_copy: Counter[tuple[int, int]]
    copied: CopiedUploads
    extra_steps: FairLimiter
    events: Events

    def __post_init__(self) -> None:
        self._ahead: dict[str, _CopyAhead] = {}
        self._tasks: list[trio.CancelScope] = []
        self._choosing, self._saving = trio.Lock(), trio.Lock()

    async def copy_ahead(self, plan: Plan) -> None:
        """Begins the copies that the switch to a plan should need. They last until `close`."""
        objects, is_large = self.transfer.objects, self.copied.is_large
        replacing, renamed, senders = [], [], set[str]()
        async for found in in_slices(plan.uploads):
            if found.new and is_large(found.size):
                senders.add(self.transfer.sender_of(found.new.attr, is_here=False))
            if found.old and is_large(found.old.size):
                replacing.append(found)
            if found.new and is_large(found.size) and (source := objects.copy_of(found.new.attr)):
                renamed.append(_CopyAhead(found.key, found.new.attr, source))
        if replacing or renamed:
            voided = {found.key for found in plan.first}  # a deletion voids the uploads to its key
            renamed = [copy for copy in renamed if copy.key not in voided]
            self._tasks.append(scope := trio.CancelScope())
            self.events.start_task(partial(self._copy_ahead, replacing, renamed, senders, scope))
        has_parts = any(one.old and one.size > SMALL_BYTES for one in plan.uploads)
        if has_parts and as_directory(self.transfer.store) is None:
            self._tasks.append(scope := trio.CancelScope())
            self.events.start_task(partial(self._save_ahead, plan.uploads, scope))

    async def _save_ahead(self, uploads: list[Difference], scope: trio.CancelScope) -> None:
        """Completes the spare copies while the round uploads. The switch makes those that fail here."""

        def require_unchanged(key: str, expected: StoredObject) -> None:
            if self.transfer.objects.get(key) != expected:
                raise CutOutdated

        with scope, contextlib.suppress(CutOutdated, KeyRefused):
            await trio.lowlevel.checkpoint()  # `_copy_ahead` chooses its copies first
            await self.save_kept(uploads, require_unchanged)

    def close(self) -> None:
        for scope in self._tasks:
            scope.cancel()
        while self._ahead:
            key, copy = self._ahead.popitem()
            if copy.ready is not None:
                self.copied.release(key, copy.ready)

    async def _copy_ahead(
        self,
        replacing: list[Difference],
        renamed: list[_CopyAhead],
        senders: set[str],
        scope: trio.CancelScope,
    ) -> None:
        """*senders*: the nodes that have written the files. A login node may have a poor link to the store."""
        remote, copies = self.transfer.remote, list[_CopyAhead]()

        async def fill(copy: _CopyAhead) -> None:
            copy.ready = await self.copied.fill(copy.key, copy.attr, copy.source, helpers)
            copy.done.set()
            if scope.cancel_called and copy.ready is not None:
                self.copied.release(copy.key, copy.ready)

        try:
            with scope:
                async with self._choosing:
                    for copy in [*await self._spares_for(replacing), *renamed]:
                        if self._ahead.setdefault(copy.key, copy) is copy:
                            copies.append(copy)
                helpers = [node for node in remote.helpers() if node in senders] if remote else []
                await for_each(copies, fill, max(MIN_FILES, FILES_PER_NODE * (len(helpers) + 1)))
        finally:
            for copy in copies:
                copy.done.set()

    async def _spares_for(self, uploads: list[Difference]) -> list[_CopyAhead]:
        return [
            _CopyAhead(spare_key(old.size, old.mtime_ns, old.key), Version.of_object(old).attr, old)
            async for found in in_slices(await self._replacing_kept(uploads))
            if (old := found.old) and self._needs_spare(found)
        ]

    def is_needed(
        self, found: StoredObject, *, by_keeper: bool = True, by_readers: bool = True
    ) -> bool:
        """Returns whether an object is the only copy of a file, of an open or safe version, or is to be copied."""
        if stat.S_IFMT(found.mode) not in (0, stat.S_IFREG) or not found.ino:
            return False
        objects, version = self.transfer.objects, (found.ino, found.version)
        others = (
            each
            for each in objects.of(found.ino)
            if each.key != found.key and not objects.is_unsure(each.key)
        )
        is_kept = found.size and self.schedule.book.is_kept(self.transfer.version_of(found))
        if found.key.startswith(SPARE) or (by_keeper and is_kept):
            # another round may be about to replace its original, or a hard link of it
            others = (
                each
                for each in others
                if not self.schedule.differences.is_changing(each.key)
                and not self.schedule.differences.retention.is_backup(each, found)
            )
        if any((each.ino, each.version) == version for each in others):
            return False
        if self.to_copy[version] > 0 or (by_keeper and is_kept):
            return True
        if by_readers and self.transfer.holds(found.key):
            return True
        attr = self.transfer.index.attr(found.ino)
        if attr is None or not attr.nlink or not found.has_contents_of(attr) or attr.cached:
            return False
        return self.transfer.remote is None or not self.transfer.remote.has(found.ino)

    async def save_kept(
        self, uploads: list[Difference], require_unchanged: Callable[[str, StoredObject], None]
    ) -> None:
        """Makes the spare copies of a safe checkpoint beforehand, so that its names change without a gap."""

        async def save(found: Difference) -> None:
            if (old := found.old) and self._needs_spare(found):
                await self.save(old, partial(require_unchanged, old.key, old))

        async with self._saving:
            kept = await self._replacing_kept(uploads)
            steps = [ObjectStep(one.key, 0, False, (), partial(save, one)) for one in kept]
            if len(uploads) > 1:
                await run_stage(steps, self.extra_steps)

    async def _replacing_kept(self, uploads: list[Difference]) -> list[Difference]:
        """Returns one upload for each version of a safe checkpoint that they replace."""
        kept = {}
        async for found in in_slices(uploads):
            old = found.old if found.has_new_contents else None
            if old and self.schedule.book.is_kept(self.transfer.version_of(old)):
                kept[old.ino] = found
        with trio.move_on_after(LOOK_S):  # the keeper may be about to make them unnecessary
            async for found in in_slices(kept.values()):
                await self.keeper.until_reviewed(found.key)
        return list(kept.values())

    def _needs_spare(self, found: Difference) -> bool:
        if found.old is None or self.safe.replaces_safe(found):
            return False
        return self.transfer.objects.get(found.key) == found.old and self.is_needed(found.old)

    async def save(self, found: StoredObject, check: Check) -> None:
        key = spare_key(found.size, found.mtime_ns, found.key)
        await self.transfer.record_intent(key, [key])
        try:
            await self.copy(key, Version.of_object(found), found, check)
            await self.transfer.record_intent(key, [])
        except (ObjectMissing, ObjectChanged) as error:
            raise CutOutdated from error

    async def copy(self, key: str, new: Version, source: StoredObject, check: Check) -> None:
        """Copies an object inside the store. Its source may be needless then."""
        try:
            if not await self._complete_ahead(key, new, check):
                await self.writer.copy(key, new, source, check)
        except ObjectMissing, ObjectChanged:
            with self.transfer.index.transaction():  # the next round asks the store about it
                self.transfer.objects.mark_unsure(source.key, None)
            raise
        self.events.review(source.key)

    async def _complete_ahead(self, key: str, new: Version, check: Check) -> bool:
        """Completes a copy whose parts were copied ahead. Returns False if there is none, or the store refuses it."""
        if not self._tasks:
            return False
        async with self._choosing:
            copy = self._ahead.get(key)
        if copy is None or copy.attr != new.attr:
            return False
        await copy.done.wait()
        if (ready := copy.ready) is None or not self.copied.is_valid(key, ready):
            return False

        def check_upload() -> None:
            check()
            if not self.copied.is_valid(key, ready):
                raise CutOutdated("another change of its key has voided the copy")

        try:
            with contextlib.suppress(KeyRefused):
                await self.writer.complete(key, new, ready, check_upload)
                return True
        except UploadMissing as error:
            raise CutOutdated from error
        finally:
            self.copied.release(key, ready)
            copy.ready = None
        return False
