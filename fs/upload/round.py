"""One round: publishes a snapshot of a unit.

Invariants:
- The snapshot shows the targets of the keeper as they were saved (fs.upload.targets).
- Contents on this node are pinned before anything is sent. If some are lost, the rest is planned again without them.
- An object gets the contents of the snapshot's version or is not written: its inode may be deleted or changed by then.
- Before each request, the object store must be as the plan expects, and no recovery may have changed the series.
  Otherwise the round ends, and a new one begins.
- An object that is the only copy of something still needed is copied to a spare key before it is replaced or deleted.
- In a cluster, the parts of files that are closed after the snapshot are sent early, for the next round. Otherwise the
  nodes that end a save late would be idle until this one ends. Parts belong to one key, so this leaves out temporary
  names, and new names of the files of this round: the store copies those.
- A directory store gets the contents of a version once. Its other names become hard links.
- Displaced objects leave first (fs.upload.displacer). The files that take their paths wait for that.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import logging
import os
import resource
import stat
from collections import Counter
from collections.abc import Mapping
from typing import NamedTuple, Protocol

import trio

from fs.cache.pins import Pin
from fs.checkpoints.aside import is_aside
from fs.checkpoints.names import has_temporary, is_log
from fs.checkpoints.pointers import is_tracker, may_point
from fs.errors import FsError
from fs.keeper.book import KeptSeries
from fs.keeper.keeper import Keeper
from fs.metadata.object_table import StoredObject
from fs.metadata.paths import paths_above
from fs.policy.series import UploadAction, UploadDecision
from fs.storage.base import (
    SPARE,
    ObjectChanged,
    ObjectMissing,
    StoreError,
    UploadMissing,
    as_directory,
)
from fs.storage.checksums import hash_file
from fs.storage.manifests import spare_key
from fs.storage.retry import KeyRefused
from fs.threads import for_each, in_slices, run_in_thread
from fs.types import Attr, InodeNumber
from fs.upload.context import MAX_RELAYED_BYTES, SnapshotOutdated, TransferContext
from fs.upload.differences import Difference, Differences, Version
from fs.upload.displacer import Displacer
from fs.upload.followers import Followers
from fs.upload.multipart import MultipartUpload
from fs.upload.object_writer import Check, ObjectWriter
from fs.upload.plan import PathSet, Plan, is_private_directory, make_plan
from fs.upload.running_uploads import NodeQueues, RunningUploads
from fs.upload.scheduler import Schedule
from fs.upload.stages import ObjectStep, Stage, in_batches, in_stages, run_stage
from fs.upload.store_side import SafeStore

log = logging.getLogger("ckptfs.upload")

RETRY_S = 0.1
LOOK_S = 1.0
ABANDON_AFTER_NS = 10 * 10**9
# each pin is a descriptor; small files beyond that are read when it is their turn
MAX_PINS = min(10_000, resource.getrlimit(resource.RLIMIT_NOFILE)[0] // 4)
BEING_WRITTEN = UploadDecision(UploadAction.HOLD, "it is being written")
_LOST = UploadDecision(UploadAction.HOLD, "neither a node nor the object store has its contents")
_NAMES_UPLOAD = UploadDecision(UploadAction.HOLD, "it names a file that is being uploaded")
_MOVING = UploadDecision(UploadAction.HOLD, "files are still to be copied to their new names")
_PATH_TAKEN = UploadDecision(
    UploadAction.HOLD, "an object with a part of this path is deleted first"
)
_ONLY_COPY = UploadDecision(UploadAction.HOLD, "it is the only copy of a file that was moved")


class Sending(NamedTuple):
    """The key under which a round sends a version, and the end of that round."""

    key: str
    ended: trio.Event


class RoundOwner(Protocol):
    """The state that all rounds share. fs.upload.publisher describes the methods."""

    transfer: TransferContext
    writer: ObjectWriter
    differences: Differences
    schedule: Schedule
    safe: SafeStore
    uploads: RunningUploads
    claimed: dict[str, trio.Event]
    sending: dict[tuple[int, int], Sending]
    extra_steps: trio.Semaphore

    @property
    def keeper(self) -> Keeper: ...

    async def decide(
        self, unit: str, changes: Mapping[str, Difference]
    ) -> dict[str, UploadDecision]: ...

    async def record_decisions(
        self, unit: str, changes: Mapping[str, Difference], stays: Mapping[str, UploadDecision]
    ) -> None: ...

    def review(self, key: str) -> None: ...

    def reconsider(self) -> None: ...

    def wake(self) -> None: ...

    def report_progress(self) -> None: ...


class Round:
    """Publishes one snapshot of *unit*."""

    def __init__(self, publisher: RoundOwner, unit: str) -> None:
        self._publisher = publisher
        self._unit = unit
        self._transfer = publisher.transfer
        self._writer = publisher.writer
        self._objects = publisher.transfer.objects
        self._pins: dict[str, Pin] = {}
        self._uploads: dict[str, MultipartUpload] = {}
        self._snapshot: Mapping[str, Difference] = {}
        self._checkpoints: set[str] = set()
        self._series: set[KeptSeries] = set()  # that get new objects
        self._began_s = trio.current_time()
        self._is_alone = False
        self._is_directory = as_directory(publisher.transfer.store) is not None
        self._sent: list[tuple[int, int]] = []  # its entries in `sending`
        self._ended = trio.Event()
        self._has_changed = False
        self._refused_pointer = ""  # why the store does not delete one
        self._blocking: set[str] = set()  # keys that are deleted before new objects appear
        self._deleted: set[str] = set()
        self._is_moving = False  # then other objects stay until files have reached their new names
        self._to_copy: Counter[tuple[int, int]] = Counter()  # versions that are copied in the store

    async def run(self) -> bool:
        """Publishes the snapshot. Returns whether anything was changed."""
        publisher = self._publisher
        unsure = {
            key: wanted
            for key, wanted in self._objects.unsure().items()
            if publisher.differences.unit_of(key) == self._unit
            and key not in publisher.claimed
            and not self._transfer.caller.refusal(key)
        }
        for key, wanted in unsure.items():
            with contextlib.suppress(KeyRefused):
                await self._writer.settle(key, wanted or publisher.safe.target_object(key))
        if unsure:
            publisher.safe.review(publisher.safe.series_of(unsure))
            return True
        try:
            if publisher.differences.displaced and await self._displace():
                return True
            await publisher.differences.update()  # a new name may have displaced objects
            publisher.schedule.review(self._transfer.now_ns())
            changes = dict(publisher.differences.units.get(self._unit, {}))
            if await publisher.safe.open_series(changes.values()):
                return True
            await publisher.safe.add_to(changes, self._unit)
            left_out = [*publisher.claimed, *self._displacer.hold_back(changes)]
            beside = PathSet([key for key in left_out if changes.pop(key, None)])
            plan = await self._plan_and_upload_parts(changes, beside)
            if plan.uploads or plan.first or plan.last:
                async with publisher.safe.changing(self._series):
                    await self.publish(plan)
            if self._checkpoints:
                self._transfer.open_files.pins.end_alarm()
        except (SnapshotOutdated, KeyRefused):
            await trio.sleep(RETRY_S)
            return True
        finally:
            self._close()
        return self._has_changed

    async def run_alone(self, found: Difference) -> None:
        """Uploads one file that no pointer names."""
        self._is_alone = True
        try:
            changes, safe = {found.key: found}, self._publisher.safe
            await self._publisher.differences.update()
            await safe.open_series([found])
            if self._displacer.hold_back(changes):
                await trio.sleep(RETRY_S)
                return
            await self._put_private_directories(found.key)
            if await self._read_pointers(changes) or changes[found.key].new_names:
                return
            if not await self._prepare([found]) and not await self._send_parts([found]):
                async with safe.changing(safe.series_of(changes)):
                    await self._transfer.record_intent(found.key, [found.key])
                    await self._put(found)
                    await self._transfer.record_intent(found.key, [])
        except (SnapshotOutdated, KeyRefused):
            return
        finally:
            self._close()

    async def _put_private_directories(self, key: str) -> None:
        """Uploads the directories that hide a file from other users."""
        for path in reversed(list(paths_above(key))):
            found = self._publisher.differences.at(path + "/")
            is_private = found and found.new and is_private_directory(found.new.attr.mode)
            if found and is_private and not self._transfer.caller.refusal(found.key):
                await self._transfer.record_intent(key, [found.key])
                await self._put(found)

    def _close(self) -> None:
        self._end_sending()
        self._publisher.schedule.uploading -= self._checkpoints
        for upload in self._uploads.values():
            self._publisher.uploads.end(upload)
        for pin in self._pins.values():
            pin.close()

    @property
    def _displacer(self) -> Displacer:
        return Displacer(self._publisher, self)  # an attribute would be a reference cycle

    async def _displace(self) -> bool:
        """Lets the displaced objects leave their paths. Returns whether anything was changed."""
        has_copied = await self._displacer.run(self._unit)
        self._has_changed |= has_copied
        return self._has_changed

    # contents

    async def _plan_and_upload_parts(self, changes: dict[str, Difference], beside: PathSet) -> Plan:
        """Plans the round, pins the contents and uploads the parts of large files. No object changes yet.

        *beside*: files of the snapshot that are uploaded outside of the round.
        """
        publisher, self._snapshot = self._publisher, changes
        lost = await self._read_pointers(changes)
        held = await publisher.decide(self._unit, changes) | lost
        async for found in in_slices(changes.values()):
            if any(map(beside.overlaps, found.new_names)):
                held[found.key] = _NAMES_UPLOAD
        while True:
            large_bytes = self._transfer.sizes.single_put_bytes
            plan = await run_in_thread(make_plan, changes, held, large_bytes)
            lost = await self._prepare(plan.uploads)
            lost = lost or await Followers(self._transfer, publisher.schedule, plan.uploads).find()
            if not lost:
                await publisher.record_decisions(self._unit, changes, plan.stays)
                publisher.schedule.uploading -= self._checkpoints  # those of the previous plan
                self._checkpoints = {
                    each.checkpoint
                    async for each in in_slices(plan.uploads)
                    if each.has_new_contents
                }
                publisher.schedule.uploading |= self._checkpoints
                self._series = set()
                async for each in in_slices(plan.uploads):
                    self._series |= publisher.safe.series_of([each.key])
                if self._series:
                    publisher.safe.review(self._series)  # they may be due now
                lost = await self._send_parts(plan.uploads)
            if not lost:
                return plan
            held |= lost

    async def _read_pointers(self, changes: dict[str, Difference]) -> dict[str, UploadDecision]:
        """Reads small files that are on other nodes: they may be pointers. Returns those that cannot be read.

        A target brings its own pointers. Its files are uploaded although they were replaced, whatever their names.
        """
        lost: dict[str, UploadDecision] = {}

        async def read(found: Difference) -> None:
            assert found.new is not None
            try:
                text = (await self._read(found.key, found.new.attr)).decode(errors="replace")
                now = self._publisher.differences.at(found.key)
                if is_tracker(found.key) and (now is None or now.number != found.number):
                    raise SnapshotOutdated  # its checkpoint may be deleted by now
                changes[found.key] = self._publisher.differences.set_text(found, text)
            except SnapshotOutdated:
                lost[found.key] = _LOST

        unknown = [
            found
            for found in (changes.values() if self._transfer.remote is not None else ())
            if found.new is not None
            and not found.is_recorded
            and not found.new.names
            and not found.new.attr.cached
            and found.has_new_contents
            and stat.S_ISREG(found.new.attr.mode)
            and may_point(found.key, found.new.attr.size)
        ]
        await for_each(unknown, read, self._transfer.sizes.uploads)
        return lost

    async def _prepare(self, uploads: list[Difference]) -> dict[str, UploadDecision]:
        """Finds the contents of files, and pins those on this node. Returns the files that cannot be uploaded."""
        lost = {}
        self._to_copy.clear()
        async for found in in_slices(uploads):
            if found.new is None or not found.has_new_contents or found.new.text is not None:
                continue
            key, attr = found.key, found.new.attr
            if stat.S_ISLNK(attr.mode):  # it was deleted before the keeper read its target
                lost[key] = _LOST
            if not stat.S_ISREG(attr.mode) or key in self._pins:
                continue
            if self._objects.copy_of(attr) is not None:
                self._to_copy[attr.ino, attr.version] += 1
            elif (problem := self._pin(key, attr)) is not None:
                lost[key] = problem
                if problem is _LOST and is_aside(key):
                    self._publisher.differences.dismiss(attr)
        return lost

    def _pin(self, key: str, attr: Attr) -> UploadDecision | None:
        """Pins a version if this node has it. Returns why it cannot be uploaded, or None."""
        transfer, open_files = self._transfer, self._transfer.open_files
        now, version = transfer.index.attr(attr.ino), self._version_of(attr)
        is_current = (
            now is not None
            and now.version == attr.version
            and not open_files.is_unfinished(attr.ino)
        )
        is_kept = self._publisher.schedule.book.is_kept(version)
        pin = None
        is_prefix = open_files.logs.size_of(now, attr.version) is not None
        if now is not None and now.cached and (is_current or (is_prefix and attr.size)):
            may_change = open_files.has_writers(attr.ino) and not is_prefix
            is_small = attr.size <= transfer.sizes.single_put_bytes
            if len(self._pins) >= MAX_PINS and is_small and not may_change:
                return None
            pin = open_files.pins.pin(attr, has_writers=may_change)
            is_current = False
        if pin := pin or open_files.pins.pin_held(attr, version):
            self._pins[key] = pin
            return None
        is_elsewhere = transfer.remote is not None and transfer.remote.has_version(attr)
        if not (is_current or is_kept or (is_elsewhere and is_log(key))):
            return BEING_WRITTEN
        return None if is_elsewhere or not attr.size else _LOST

    def _version_of(self, file: Attr | StoredObject) -> tuple[InodeNumber, int]:
        return self._transfer.index.version_id(file.ino, file.version)

    def _is_large(self, found: Difference) -> bool:
        """Returns whether a file is uploaded in parts: it is large, or another node can send it."""
        if found.new is None or not found.has_new_contents or not stat.S_ISREG(found.new.attr.mode):
            return False
        transfer, attr = self._transfer, found.new.attr
        if (
            found.key not in self._uploads
            and self._writer.append_offset(found.key, attr) is not None
        ):
            return False
        is_large = attr.size > transfer.sizes.single_put_bytes or found.key in self._uploads
        if not is_large and attr.size > MAX_RELAYED_BYTES and transfer.remote is not None:
            # its parts may have been ordered before a replica arrived here
            is_large = self._publisher.uploads.has_begun(found.key, attr) or (
                found.key not in self._pins and bool(transfer.sender_of(attr, is_here=False))
            )
        return is_large and self._objects.copy_of(attr) is None

    async def _first_names(self, uploads: list[Difference]) -> list[Difference]:
        """Returns one name of each version to send. Waits for rounds that send one under another name."""
        sending, first = self._publisher.sending, dict[tuple[int, int], Difference]()
        self._end_sending()  # so no two rounds wait for each other
        async for found in in_slices(uploads):
            if found.new and found.size and not self._objects.copy_of(found.new.attr):
                first.setdefault((found.new.attr.ino, found.new.attr.version), found)
        while rivals := [
            sending[version]
            for version in first.keys() & sending.keys()
            if sending[version].key != first[version].key
        ]:
            if self._is_alone:  # that round may be waiting for this key
                await trio.sleep(RETRY_S)
                raise SnapshotOutdated
            await rivals[0].ended.wait()
        self._sent = list(first.keys() - sending.keys())
        sending.update(
            (version, Sending(first[version].key, self._ended)) for version in self._sent
        )
        return list(first.values())

    def _end_sending(self) -> None:
        while self._sent:
            del self._publisher.sending[self._sent.pop()]
        self._ended.set()
        self._ended = trio.Event()

    async def _send_parts(self, uploads: list[Difference]) -> dict[str, UploadDecision]:
        """Uploads the parts of large files, from all nodes at once. Returns the files whose contents were lost."""
        transfer, running = self._transfer, self._publisher.uploads
        lost: dict[str, UploadDecision] = {}
        waits: dict[str, trio.CancelScope] = {}
        if self._is_directory:
            uploads = await self._first_names(uploads)
        left = {
            found.key: found.new.attr
            async for found in in_slices(uploads)
            if found.new is not None and self._is_large(found)
        }
        if not left:
            return lost

        async def send(key: str) -> None:
            upload = self._uploads.get(key) or running.start(key, left[key], self._pins.get(key))
            self._uploads[key] = upload
            with trio.CancelScope() as waits[key]:
                await upload.done.wait()
            del waits[key], left[key]
            if upload.ready is None:
                running.end(upload)
                lost[key] = BEING_WRITTEN
                if upload.refusal is not None:
                    lost[key] = UploadDecision(UploadAction.HOLD, str(upload.refusal))
            if not left:
                nursery.cancel_scope.cancel()

        versions = {(attr.ino, attr.version) for attr in left.values()}
        remote, elsewhere = transfer.remote, [left[key] for key in left if key not in self._pins]
        holding = remote.holding(elsewhere) if remote and elsewhere else contextlib.nullcontext()
        async with holding, trio.open_nursery() as nursery:
            queues = NodeQueues(nursery, transfer.sizes.uploads)
            async for key, attr in in_slices(list(left.items())):
                sender = transfer.sender_of(attr, is_here=key in self._pins)
                queues.add(sender, attr.size, functools.partial(send, key))
            if remote is not None and not self._is_alone:
                nursery.start_soon(self._queue_later_files, queues, versions)
            while True:
                await trio.sleep(LOOK_S)
                for key in transfer.caller.troubles:
                    if key in waits and self._should_abandon(self._uploads[key]):
                        waits[key].cancel()
        return lost

    async def _queue_later_files(self, queues: NodeQueues, sent: set[tuple[int, int]]) -> None:
        """Queues the large files that are missing from the snapshot, until cancelled. *sent*: its versions."""
        number = 0  # of the last difference that was looked at
        queued: set[str] = set()

        def is_new(found: Difference) -> bool:
            return found.number > number

        while True:
            await trio.sleep(LOOK_S)
            changes = self._publisher.differences.units.get(self._unit, {})
            newest = list(itertools.takewhile(is_new, reversed(changes.values())))
            async for found in in_slices(reversed(newest)):
                key, number = found.key, found.number
                is_known = key in queued or key in self._snapshot
                if found.new is None or is_known or has_temporary(key):
                    continue
                attr = found.new.attr
                if (attr.ino, attr.version) not in sent and self._is_large(found):
                    queued.add(key)
                    if self._is_directory and attr.nlink > 1:
                        continue  # the next round chooses one of its names
                    sender = self._transfer.sender_of(attr, is_here=bool(attr.cached))
                    queues.add(sender, attr.size, functools.partial(self._send_early, key))

    async def _send_early(self, key: str) -> None:
        """Uploads the parts of a file for the next round, if the rules want it uploaded now."""
        publisher, transfer = self._publisher, self._transfer
        found = publisher.differences.at(key)
        if found is None or found.new is None or not self._is_large(found):
            return
        is_due = publisher.schedule.decide(found, transfer.now_ns()).action is UploadAction.UPLOAD
        if not is_due or transfer.caller.refusal(key) or self._pin(key, found.new.attr) is not None:
            return
        pin = self._pins.pop(key, None)
        upload = publisher.uploads.start(key, found.new.attr, pin, is_early=True)
        if pin is not None:
            pin.close()  # the upload has its own share
        await upload.done.wait()

    def _should_abandon(self, upload: MultipartUpload) -> bool:
        """Returns whether the store has failed for long, and the file has been deleted or replaced meanwhile."""
        problem = self._transfer.caller.troubles.get(upload.key)
        if problem is None or self._transfer.now_ns() - problem.since_ns < ABANDON_AFTER_NS:
            return False
        if self._publisher.schedule.book.is_kept(self._version_of(upload.attr)):
            return False
        now = self._transfer.index.attr(upload.attr.ino)
        return now is None or not now.nlink or now.version != upload.attr.version

    # visible changes

    async def publish(self, plan: Plan) -> None:
        """Creates and deletes the objects in the order of the plan, each stage side by side."""
        self._blocking = {found.key for found in plan.first}
        await self.run_stages(await run_in_thread(self._stages_of, plan))

    async def run_stages(self, stages: list[Stage]) -> None:
        """Runs stages, and records their keys beforehand."""
        for batch in in_batches(stages):
            keys = {step.key for stage in batch for step in stage}
            await self._transfer.record_intent(self._unit, sorted(keys))
            for stage in batch:
                await run_stage(stage, self._publisher.extra_steps)
        if stages:
            await self._transfer.record_intent(self._unit, [])

    def _stages_of(self, plan: Plan) -> list[Stage]:
        large_bytes = self._transfer.sizes.single_put_bytes

        def creation(found: Difference) -> ObjectStep:
            assert found.new is not None
            attr, run = found.new.attr, functools.partial(self._put, found)
            inos = (attr.ino, found.old.ino) if found.old else (attr.ino,)
            return ObjectStep(found.key, attr.size, bool(found.new_names), inos, run)

        def deletion(found: Difference) -> ObjectStep:
            assert found.old is not None
            old, run = found.old, functools.partial(self._delete, found)
            return ObjectStep(found.key, old.size, bool(found.old_names), (old.ino,), run)

        def deletions(found: list[Difference]) -> list[Stage]:
            return in_stages(list(map(deletion, reversed(found))), large_bytes)[::-1]

        creations = in_stages(list(map(creation, plan.uploads)), large_bytes)
        return [*deletions(plan.first), *creations, *deletions(plan.last)]

    async def _require_expected(self, found: Difference) -> StoredObject | None:
        """Returns the object under a key. Raises SnapshotOutdated if it is not the expected one."""
        claimed = self._publisher.claimed.get(found.key)
        if claimed is not None and not self._is_alone:
            await claimed.wait()
        now = self._objects.get(found.key)
        if now != (None if found.key in self._deleted else found.old):
            raise SnapshotOutdated
        return now

    def require_unchanged(self, key: str, expected: StoredObject | None) -> None:
        """Raises SnapshotOutdated if an object is not the *expected* one, or its series was recovered."""
        series = self._publisher.schedule.book.series_of(key)
        is_recovered = series is not None and series.recovered_s >= self._began_s
        if is_recovered or self._objects.get(key) != expected:
            raise SnapshotOutdated

    async def _put(self, found: Difference) -> None:
        """Creates or replaces an object, by a copy inside the store if it has the contents already."""
        assert found.new is not None
        key, new, attr = found.key, found.new, found.new.attr
        now = self._objects.get(key)
        if now is not None and now.has_contents_of(attr) and now.has_attributes_of(attr):
            return  # it was uploaded beside this round
        if await self._is_overtaken(found):
            return
        if self._transfer.is_path_taken(key):
            self._publisher.differences.decide(found, _PATH_TAKEN)
            return
        if now is not None and self._publisher.schedule.book.is_kept(self._version_of(now)):
            # the keeper may be about to make the spare copy unnecessary
            with trio.move_on_after(LOOK_S):
                await self._publisher.keeper.until_reviewed(key)
        now = await self._require_expected(found)
        check = functools.partial(self.require_unchanged, key, now)
        if now is not None and not now.has_contents_of(attr):
            is_superseded = self._publisher.safe.replaces_safe(found)
            if self._is_needed(now, by_keeper=not is_superseded):
                await self._save_copy(now, check)
        try:
            if new.text is not None:
                await self._writer.put(key, new, new.text, check)
            elif self._is_directory and key.endswith("/") and (old := self._renamed_from(found)):
                await self._copy(key, new, old, check)  # with its ACLs
            elif stat.S_ISDIR(attr.mode):
                await self._writer.put(key, new, b"", check)
            elif now is not None and now.has_contents_of(attr):
                await self._copy(key, new, now, check)
            elif (source := self._objects.copy_of(attr)) is not None:
                await self._copy(key, new, source, check)
                self._to_copy[attr.ino, attr.version] -= 1
            elif key in self._uploads or attr.size > self._transfer.sizes.single_put_bytes:
                offset = None if key in self._uploads else self._writer.append_offset(key, attr)
                if offset is None:
                    await self._complete(found, new, check)
                else:
                    await self._append(key, new, offset, check)
            else:
                await self._writer.put(key, new, await self._read(key, attr), check)
        except (ObjectMissing, ObjectChanged, UploadMissing) as error:
            raise SnapshotOutdated from error
        self._has_changed = True
        self._publisher.report_progress()
        self._transfer.stored()

    async def _is_overtaken(self, found: Difference) -> bool:
        """Returns whether a later version of a log was uploaded beside this round, which goes on without it."""
        if not self._is_directory or self._is_alone or found.checkpoint or not is_log(found.key):
            return False
        if (claimed := self._publisher.claimed.get(found.key)) is not None:
            await claimed.wait()
        return self._objects.get(found.key) not in (None, found.old)

    def _renamed_from(self, found: Difference) -> StoredObject | None:
        """Returns the object of a directory under its previous name."""
        old = (
            self._objects.copy_of(found.new.attr) if found.new and found.has_new_contents else None
        )
        return old if old is not None and old.etag else None

    async def _append(self, key: str, new: Version, offset: int, check: Check) -> None:
        transfer, attr, pin = self._transfer, new.attr, self._pins.get(key)
        try:
            if pin is not None:
                limiter = transfer.hashing.of(attr.size)
                digests, _ = await run_in_thread(hash_file, pin.fd, attr.size, limiter=limiter)
                tail = await run_in_thread(os.pread, pin.fd, attr.size - offset, offset)
            elif transfer.remote is not None:
                digests = await transfer.remote.digests(key, attr)
                tail = await transfer.remote.read(attr, offset) if offset < attr.size else b""
            else:
                raise SnapshotOutdated
        except (FsError, EOFError) as error:
            raise SnapshotOutdated from error
        if pin is not None and pin.is_lost:
            raise SnapshotOutdated
        await self._writer.append(key, new, tail, digests, check)

    async def _copy(self, key: str, new: Version, source: StoredObject, check: Check) -> None:
        try:
            await self._writer.copy(key, new, source, check)
        except (ObjectMissing, ObjectChanged):
            with self._transfer.index.transaction():  # the next round asks the store about it
                self._objects.mark_unsure(source.key, None)
            raise
        self._publisher.review(source.key)

    async def _complete(self, found: Difference, new: Version, check: Check) -> None:
        upload = self._uploads.get(found.key)
        if upload is None or upload.ready is None:
            raise SnapshotOutdated
        pin = self._pins.get(found.key)
        if pin is not None and not await self._is_unchanged(pin, upload.ready.digests.whole):
            raise SnapshotOutdated
        ready = upload.ready
        if not StoredObject.of_version(found.key, upload.attr).has_attributes_of(new.attr):
            ready = ready._replace(
                is_resumed=True
            )  # it began before this round, and before a chmod
        await self._writer.complete(found.key, new, ready, check)
        self._publisher.uploads.end(upload)

    async def _is_unchanged(self, pin: Pin, whole: bytes) -> bool:
        """Returns whether writers that have the file open, or mapped, left the contents as they were sent."""
        open_files, ino = self._transfer.open_files, pin.attr.ino
        if pin.is_deleted or not (open_files.has_writers(ino) or open_files.may_be_mapped(ino)):
            return True
        digests, _ = await run_in_thread(
            lambda: hash_file(pin.fd, pin.attr.size),
            limiter=self._transfer.hashing.of(pin.attr.size),
        )
        return digests.whole == whole

    async def _read(self, key: str, attr: Attr) -> bytes:
        """Returns the contents of a small file. Raises SnapshotOutdated if they are lost."""
        transfer, pin = self._transfer, self._pins.get(key)
        if not attr.size:
            return b""
        try:
            if pin is not None:
                data = await run_in_thread(
                    os.pread, pin.fd, attr.size, 0, limiter=transfer.hashing.of(attr.size)
                )
            elif (unchanged := self._read_unpinned(attr)) is not None:
                data = unchanged
            elif (copy := self._objects.copy_of(attr)) is not None:
                data = await self._read_object(key, copy, attr.size)
            elif transfer.remote is not None:
                data = await transfer.remote.read(attr)
            else:
                raise SnapshotOutdated
        except (FsError, StoreError, FileNotFoundError) as error:  # rows outlive deleted contents
            raise SnapshotOutdated from error
        if len(data) != attr.size or (pin is not None and pin.is_lost):
            raise SnapshotOutdated
        return data

    def _read_unpinned(self, attr: Attr) -> bytes | None:
        """Returns the contents of a backing file, if they are still those of a version. Raises FileNotFoundError."""
        open_files, now = self._transfer.open_files, self._transfer.index.attr(attr.ino)
        if now is None or not now.cached or now.version != attr.version:
            return None
        data = open_files.arena.read(attr.ino, attr.size)
        # a writer's changes get their version only at its close
        is_changed = open_files.has_writers(attr.ino) and open_files.has_unsaved_bytes(now)
        return None if is_changed and open_files.logs.size_of(now, attr.version) is None else data

    async def _read_object(self, key: str, source: StoredObject, size: int) -> bytes:
        """Returns the recorded contents of an object, never those that replaced them. Raises StoreError."""
        transfer, buffer = self._transfer, memoryview(bytearray(size))
        read = functools.partial(transfer.store.read_into, source.key, 0, buffer, source.etag)
        try:
            await transfer.caller.attempt(key, "reading", read)
        except (ObjectMissing, ObjectChanged):
            with transfer.index.transaction():  # the next round asks the store about it
                self._objects.mark_unsure(source.key, None)
            self._publisher.wake()
            raise
        return bytes(buffer)

    async def _delete(self, found: Difference) -> None:
        """Deletes an object, unless it is still needed."""
        if self._objects.get(found.key) is None:
            return
        if reason := self._transfer.caller.refusal(found.key) or self._refused_pointer:
            # the objects after a pointer stay with it; uploads go on
            self._refused_pointer = reason if found.old_names else self._refused_pointer
            self._publisher.differences.decide(found, UploadDecision(UploadAction.HOLD, reason))
            return
        now = await self._require_expected(found)
        if now is None:
            return
        differences = self._publisher.differences
        if differences.retention.is_needed_directory(now):
            differences.recheck(now.ino)
            return
        must_delete = found.key in self._blocking or differences.is_blocking(found.key)
        self._is_moving |= not must_delete and self._is_still_moving(now)
        if self._is_moving and not must_delete:
            differences.decide(found, _MOVING)
            return
        check = functools.partial(self.require_unchanged, found.key, now)
        if self._is_needed(now):
            is_spare = found.key.startswith(SPARE)
            if is_spare and self._transfer.holds(found.key):
                differences.retention.being_read.add(found.key)
                differences.recheck(now.ino)
                self._publisher.wake()
                return
            is_of_file = is_spare or self._is_needed(now, by_keeper=False, by_readers=False)
            if not must_delete and not now.names and is_of_file:
                differences.decide(found, _ONLY_COPY)
                return
            await self._save_copy(now, check)
        await self._writer.delete(found.key, check)
        self._deleted.add(found.key)
        self._has_changed = True
        if self._transfer.store.limits.names_are_paths:
            self._publisher.reconsider()
        self._publisher.report_progress()

    # copies

    def _is_needed(
        self, found: StoredObject, *, by_keeper: bool = True, by_readers: bool = True
    ) -> bool:
        """Returns whether an object is the only copy of a file, of an open or safe version, or is to be copied."""
        if stat.S_IFMT(found.mode) not in (0, stat.S_IFREG) or not found.ino:
            return False
        version = found.ino, found.version
        others = (
            each
            for each in self._objects.of(found.ino)
            if each.key != found.key and not self._objects.is_unsure(each.key)
        )
        is_kept = found.size and self._publisher.schedule.book.is_kept(self._version_of(found))
        if found.key.startswith(SPARE) or (by_keeper and is_kept):
            # another round may be about to replace its original, or a hard link of it
            others = (
                each
                for each in others
                if not self._publisher.differences.is_changing(each.key)
                and not self._publisher.differences.retention.is_backup(each, found)
            )
        if any((each.ino, each.version) == version for each in others):
            return False
        if self._to_copy[version] > 0 or (by_keeper and is_kept):
            return True
        if by_readers and self._transfer.holds(found.key):
            return True
        attr = self._transfer.index.attr(found.ino)
        if attr is None or not attr.nlink or not found.has_contents_of(attr) or attr.cached:
            return False
        return self._transfer.remote is None or not self._transfer.remote.has(found.ino)

    def _is_still_moving(self, found: StoredObject) -> bool:
        """Returns whether the file of an object was moved to another unit, which has not uploaded it yet."""
        differences = self._publisher.differences
        return any(
            each.has_new_contents
            and each.unit != self._unit
            and each.new is not None
            and found.has_contents_of(each.new.attr)
            and each.key not in differences.decisions
            for each in differences.of(found.ino)
        )

    async def _save_copy(self, found: StoredObject, check: Check) -> None:
        """Copies an object to a spare key, which is deleted when nothing needs it any more."""
        key = spare_key(found.size, found.mtime_ns, found.key)
        await self._transfer.record_intent(key, [key])
        try:
            await self._copy(key, Version.of_object(found), found, check)
            await self._transfer.record_intent(key, [])
        except (ObjectMissing, ObjectChanged) as error:
            raise SnapshotOutdated from error
