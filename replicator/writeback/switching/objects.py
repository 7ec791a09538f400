"""Creates, replaces and deletes objects one by one, in the order of a plan.

Invariant: before each request, the store must be as the plan expects, and no recovery may have changed the series.
Otherwise the round ends, and a new one begins.
"""

import functools
import stat
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial

import trio

from fs.errors import FsError
from fs.fair_limiter import FairLimiter
from fs.metadata.object_table import StoredObject
from fs.metadata.paths import paths_above
from fs.policy.series import UploadAction, UploadDecision
from fs.storage.base import SPARE, ObjectChanged, ObjectMissing, UploadMissing, as_directory
from fs.storage.long_tail import LongTail
from fs.storage.manifests import spare_key
from fs.storage.retry import KeyRefused
from fs.threads import run_in_thread
from replicator.writeback.context import CutOutdated, Events, TransferContext
from replicator.writeback.cutting.cutter import Cut
from replicator.writeback.manifests.store_side import SafeStore
from replicator.writeback.planning.differences import Difference, Version
from replicator.writeback.planning.plan import PathSet, Plan, is_private_directory
from replicator.writeback.planning.scheduler import Schedule
from replicator.writeback.staging.contents import CutContents
from replicator.writeback.staging.parts import Parts
from replicator.writeback.switching.spare_copies import SpareCopies
from replicator.writeback.transfer.inheritance import Inheritance
from replicator.writeback.transfer.object_writer import MAX_APPEND_BYTES, Check, ObjectWriter
from replicator.writeback.transfer.stages import (
    ObjectStep,
    Stage,
    in_batches,
    in_stages,
    run_stage,
    with_directories,
)

CONFIRM_S = 2.0  # the new objects of a stage wait this long for others, to share a listing
_MOVING = UploadDecision(UploadAction.HOLD, "files are still to be copied to their new names")
_PATH_TAKEN = UploadDecision(
    UploadAction.HOLD, "an object with a part of this path is deleted first"
)
_ONLY_COPY = UploadDecision(UploadAction.HOLD, "it is the only copy of a file that was moved")


@dataclass
class ObjectChanges:
    """The changes of one round of *unit*, or of a file that goes alone. Raises CutOutdated, KeyRefused."""

    unit: str
    is_alone: bool
    transfer: TransferContext
    schedule: Schedule
    writer: ObjectWriter
    inheritance: Inheritance
    safe: SafeStore
    contents: CutContents
    parts: Parts
    spares: SpareCopies
    claimed: Mapping[str, trio.Event]
    extra_steps: FairLimiter
    events: Events

    def __post_init__(self) -> None:
        self.has_changed = False
        self.differences, self._objects = self.schedule.differences, self.transfer.objects
        self._is_directory = as_directory(self.transfer.store) is not None
        self._began_s = trio.current_time()
        self._side_files: set[str] = set()
        self._has_skipped = False  # a refused file; the next plan knows which deletions wait for it
        self._refused_pointer = ""  # why the store does not delete one
        self._blocking: set[str] = set()  # keys that are deleted before new objects appear
        self._deleted: set[str] = set()
        self._copied: set[str] = set()  # keys whose objects have been copied to their new names
        self._unconfirmed: list[str] = []  # new keys whose objects the store has yet to show
        self._confirm_at_s = 0.0
        self._is_moving = False  # then other objects stay until files have reached their new names

    def follow(self, cut: Cut) -> None:
        """Lets the following plans be those of a cut."""
        self._began_s, self._side_files = cut.at_s, cut.order.side_files

    async def publish(self, plan: Plan) -> None:
        """Creates and deletes the objects in the order of the plan, each stage side by side."""
        self._blocking = {found.key for found in plan.first}
        await self.run_stages(await run_in_thread(self._stages_of, plan))

    async def run_stages(self, stages: list[Stage]) -> None:
        """Runs stages, and records their keys beforehand."""
        for batch in in_batches(stages):
            keys = {step.key for stage in batch for step in stage}
            await self.transfer.record_intent(self.unit, sorted(keys))
            for stage in batch:
                self._confirm_at_s = trio.current_time() + CONFIRM_S
                try:
                    await run_stage(stage, self.extra_steps)
                finally:  # no pointer and no deletion may follow an object that is not shown
                    await self._confirm()
        if stages:
            await self.transfer.record_intent(self.unit, [])

    async def _confirm(self) -> None:
        keys, self._unconfirmed[:] = self._unconfirmed.copy(), []
        self._confirm_at_s = trio.current_time() + CONFIRM_S
        if keys:
            await self.writer.confirm(keys)
            self.events.report_progress()
            self.transfer.stored()

    def _stages_of(self, plan: Plan) -> list[Stage]:
        large_bytes = self.transfer.sizes.single_put_bytes

        def creation(found: Difference) -> ObjectStep:
            assert found.new is not None
            attr, run = found.new.attr, partial(self._put_or_skip, found)
            inos = (attr.ino, found.old.ino) if found.old else (attr.ino,)
            return ObjectStep(found.key, attr.size, bool(found.new_names), inos, run)

        def deletion(found: Difference) -> ObjectStep:
            assert found.old is not None
            old, run = found.old, partial(self._delete, found)
            return ObjectStep(found.key, old.size, bool(found.old_names), (old.ino,), run)

        def deletions(found: list[Difference]) -> list[Stage]:
            return in_stages(list(map(deletion, reversed(found))), large_bytes)[::-1]

        # In a bucket, each level of directories would be one more request in a row.
        shown = set() if self._is_directory else _shown_directories(plan.uploads)
        steps = list(map(creation, plan.uploads))
        creations = in_stages([step for step in steps if step.key not in shown], large_bytes)
        if shown:
            creations = with_directories(creations, [step for step in steps if step.key in shown])
        return [*deletions(plan.first), *creations, *deletions(plan.last)]

    async def _require_expected(self, found: Difference) -> StoredObject | None:
        """Returns the object under a key. Raises CutOutdated if it is not the expected one."""
        claimed = self.claimed.get(found.key)
        if claimed is not None and not self.is_alone:
            await claimed.wait()
        now = self._objects.get(found.key)
        if now != (None if found.key in self._deleted else found.old):
            raise CutOutdated
        return now

    def require_unchanged(self, key: str, expected: StoredObject | None) -> None:
        """Raises CutOutdated if an object is not the *expected* one, or its series was recovered."""
        series = self.schedule.book.series_of(key)
        is_recovered = series is not None and series.recovered_s >= self._began_s
        if is_recovered or self._objects.get(key) != expected:
            raise CutOutdated

    # new objects

    @functools.cached_property
    def _named(self) -> PathSet:
        return PathSet(name for found in self.contents.changes.values() for name in found.new_names)

    async def _put_or_skip(self, found: Difference) -> None:
        """Like `put`, but the round goes on without a small file that nothing relies on."""
        if trio.current_time() >= self._confirm_at_s:
            await self._confirm()
        try:
            await self.put(found, self._unconfirmed)
        except KeyRefused:
            if found.key not in self._side_files or found.is_data:
                raise
            if self._named.overlaps(found.key):
                raise
            self._has_skipped = True
        except CutOutdated as error:
            if isinstance(error.__cause__, FsError):  # another node no longer has this version
                self.contents.note_gone(found.key)
            raise

    async def put_private_directories(self, key: str) -> None:
        """Uploads the directories that hide a file from other users."""
        for path in reversed(list(paths_above(key))):
            found = self.differences.at(path + "/")
            is_private = found and found.new and is_private_directory(found.new.attr.mode)
            if found and is_private and not self.transfer.caller.refusal(found.key):
                await self.transfer.record_intent(key, [found.key])
                await self.put(found)

    async def put(self, found: Difference, unconfirmed: list[str] | None = None) -> None:
        """Creates or replaces an object, by a copy inside the store if it has the contents already.

        *unconfirmed*: see `ObjectWriter.put`.
        """
        assert found.new is not None
        key, new, attr = found.key, found.new, found.new.attr
        now = self._objects.get(key)
        if now is not None and now.has_contents_of(attr) and now.has_attributes_of(attr):
            return  # it was uploaded beside this round
        if await self._is_overtaken(found):
            return
        if self.transfer.is_path_taken(key):
            self.differences.decide(found, _PATH_TAKEN)
            return
        now = await self._require_expected(found)
        check = partial(self.require_unchanged, key, now)
        if now is not None and not now.has_contents_of(attr):
            is_superseded = self.safe.replaces_safe(found)
            # Slurm may have extended a log, so it cannot be copied. Its readers have descriptors in the store.
            grows = self.transfer.is_covered and self.writer.append_offset(key, attr) is not None
            if self.spares.is_needed(now, by_keeper=not is_superseded, by_readers=not grows):
                await self.spares.save(now, check)
        if stat.S_ISDIR(attr.mode):
            await self.inheritance.protect_subdirectories(key, attr)
        try:
            if new.text is not None:
                if now is None or not await self.inheritance.inherit_owner(now, attr, check):
                    await self.writer.put(key, new, new.text, check, unconfirmed)
            elif self._is_directory and key.endswith("/") and (old := self._renamed_from(found)):
                await self.spares.copy(key, new, old, check)  # with its ACLs
            elif stat.S_ISDIR(attr.mode):
                await self.writer.put(key, new, b"", check)
            elif now is not None and now.has_contents_of(attr):
                if not await self.inheritance.inherit_owner(now, attr, check):
                    await self.spares.copy(key, new, now, check)
            elif key in self.parts.temporary.objects:
                await self.writer.copy(key, new, self.parts.temporary.objects[key], check)
            elif (source := self._objects.copy_of(attr)) is not None:
                await self.spares.copy(key, new, source, check)
                self.contents.to_copy[attr.ino, attr.version] -= 1
                self._copied.add(source.key)
            elif key in self.parts.uploads or attr.size > self.transfer.sizes.single_put_bytes:
                offset = None if key in self.parts.uploads else self.writer.append_offset(key, attr)
                if offset is None:
                    await self.parts.complete(found, new, check)
                else:
                    await self._append(key, new, offset, check)
            else:
                data = await self.contents.read(key, attr)
                await self.writer.put(key, new, data, check, unconfirmed)
        except (ObjectMissing, ObjectChanged, UploadMissing) as error:
            raise CutOutdated from error
        self._note_stored()

    async def _is_overtaken(self, found: Difference) -> bool:
        """Returns whether a later version of an output was uploaded beside this round, which goes on without it."""
        if not self._is_directory or self.is_alone or found.checkpoint or not found.is_output:
            return False
        if (claimed := self.claimed.get(found.key)) is not None:
            await claimed.wait()
        return self._objects.get(found.key) not in (None, found.old)

    def _renamed_from(self, found: Difference) -> StoredObject | None:
        """Returns the object of a directory under its previous name."""
        old = (
            self._objects.copy_of(found.new.attr) if found.new and found.has_new_contents else None
        )
        return old if old is not None and old.etag else None

    async def _append(self, key: str, new: Version, offset: int, check: Check) -> None:
        if (size := new.attr.size) - offset > MAX_APPEND_BYTES:
            _, digests = await self.contents.new_lines(key, new, size)
            tail = LongTail(self.contents.reader_of(key, new), offset, size)
            await self.writer.append(key, new, tail, digests, check)
            return
        await self.writer.append(key, new, *await self.contents.new_lines(key, new, offset), check)
        self.contents.forget_lines(key, offset)

    def note_moved(self, found: Difference) -> None:
        """Notes that a file has come with its directory."""
        assert found.new is not None
        version = found.new.attr.ino, found.new.attr.version
        if found.has_new_contents and self.contents.to_copy[version] > 0:
            self.contents.to_copy[version] -= 1
        self._note_stored()

    def _note_stored(self) -> None:
        self.has_changed = True
        self.events.report_progress()
        self.transfer.stored()

    # deletions

    async def keep_copy(self, found: StoredObject) -> None:
        """Gives an object a spare key, unless it has one."""
        if self._objects.get(spare_key(found.size, found.mtime_ns, found.key)) is None:
            await self.spares.save(found, partial(self.require_unchanged, found.key, found))

    async def _delete(self, found: Difference) -> None:
        """Deletes an object, unless it is still needed."""
        if self._objects.get(found.key) is None:
            return
        if self._has_skipped and not (found.checkpoint or found.key in self._blocking):
            return
        if reason := self.transfer.caller.refusal(found.key) or self._refused_pointer:
            # the objects after a pointer stay with it; uploads go on
            self._refused_pointer = reason if found.old_names else self._refused_pointer
            self.differences.decide(found, UploadDecision(UploadAction.HOLD, reason))
            return
        if found.old and len(self._objects.of(found.old.ino)) > 1:
            await self.differences.update()  # else its new copy would not count yet
        now = await self._require_expected(found)
        if now is None:
            return
        differences = self.differences
        if differences.retention.is_needed_directory(now):
            differences.recheck(now.ino)
            return
        must_delete = found.key in self._blocking or differences.is_blocking(found.key)
        self._is_moving |= not must_delete and self._is_still_moving(now)
        if self._is_moving and not must_delete:
            differences.decide(found, _MOVING)
            return
        check = partial(self.require_unchanged, found.key, now)
        if self.spares.is_needed(now):
            is_spare = found.key.startswith(SPARE)
            if is_spare and self.transfer.holds(found.key):
                differences.retention.being_read.add(found.key)
                differences.recheck(now.ino)
                self.events.wake()
                return
            is_of_file = is_spare or self.spares.is_needed(now, by_keeper=False, by_readers=False)
            if not must_delete and not now.names and is_of_file:
                differences.decide(found, _ONLY_COPY)
                return
            await self.spares.save(now, check)
        if found.key in self._copied and self.writer.trash.wants(now):
            # `rm -r final` has followed `mv export final` during this round. The trash takes final/.
            self.writer.trash.forgo(self.writer.trash.describe(now))
        await self.inheritance.keep_parent(found.key)
        await self.writer.delete(found.key, check)
        self._deleted.add(found.key)
        self.has_changed = True
        if self.transfer.store.limits.names_are_paths:
            self.events.reconsider()
        self.events.report_progress()

    def _is_still_moving(self, found: StoredObject) -> bool:
        """Returns whether the file of an object was moved to another unit, which has not uploaded it yet."""
        differences = self.differences
        return any(
            each.has_new_contents
            and each.unit != self.unit
            and each.new is not None
            and found.has_contents_of(each.new.attr)
            and each.key not in differences.decisions
            for each in differences.of(found.ino)
        )


def _shown_directories(uploads: list[Difference]) -> set[str]:
    """Returns the open directories that a bucket shows anyway, with two files of a plan. No rights may change."""
    files = (one.key for one in uploads if not (one.key.endswith("/") or one.new_names))
    below = Counter(path + "/" for key in files for path in paths_above(key))
    return {
        one.key
        for one in uploads
        if one.new and one.key.endswith("/") and not is_private_directory(one.new.attr.mode)
        if one.has_new_contents and below[one.key] > 1
        if one.old is None or one.old.has_attributes_of(one.new.attr)
    }
