"""Sends large files as multipart uploads. No reader of the store sees them before the switch completes them.

Invariants:
- The parts of large files are sent from their close on. In a cluster that includes those for the next round: the nodes
  that end a save late would be idle until this one ends. Parts belong to one key, so this leaves out temporary names,
  and new names of the files of this round: the store copies those.
- In a bucket, parts go to a temporary key if the round deletes their own key first
  (replicator.writeback.transfer.temporary_objects).
- A directory store gets the contents of a version once. Its other names become hard links.
"""

import contextlib
import itertools
import stat
from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

import trio

from fs.checkpoints.names import has_temporary
from fs.fair_limiter import Run, current_run
from fs.metadata.object_table import StoredObject
from fs.policy.series import UploadAction, UploadDecision
from fs.storage.base import as_directory
from fs.threads import for_each, in_slices
from replicator.writeback.context import (
    LOOK_S,
    MAX_RELAYED_BYTES,
    RETRY_S,
    CutOutdated,
    Events,
    TransferContext,
)
from replicator.writeback.cutting.cut_order import BEING_WRITTEN, Held
from replicator.writeback.planning.differences import Difference, Version
from replicator.writeback.planning.scheduler import Schedule
from replicator.writeback.staging.contents import CutContents
from replicator.writeback.transfer.multipart import CompletedParts, MultipartUpload
from replicator.writeback.transfer.object_writer import Check, ObjectWriter
from replicator.writeback.transfer.running_uploads import NodeQueues, RunningUploads
from replicator.writeback.transfer.temporary_objects import TemporaryObjects

ABANDON_AFTER_NS = 10 * 10**9


class Sending(NamedTuple):
    """The key under which a round sends a version, and the end of that round."""

    key: str
    ended: trio.Event


@dataclass
class Parts:
    """The uploads of one round of *unit*, or of a file that goes alone. All rounds share *running* and *sending*."""

    unit: str
    is_alone: bool
    transfer: TransferContext
    schedule: Schedule
    writer: ObjectWriter
    contents: CutContents
    temporary: TemporaryObjects
    running: RunningUploads
    sending: dict[tuple[int, int], Sending]
    events: Events

    def __post_init__(self) -> None:
        self.uploads: dict[str, MultipartUpload] = {}
        self.medium: set[str] = set()  # keys that go in parts although one request could carry them
        self._objects, self._pins = self.transfer.objects, self.contents.pins
        self._is_directory = as_directory(self.transfer.store) is not None
        self._sent: list[tuple[int, int]] = []  # its entries in `sending`
        self._ended = trio.Event()

    def close(self) -> None:
        self.temporary.close()
        self._end_sending()
        for upload in self.uploads.values():
            self.running.end(upload)

    def pass_on(self) -> None:
        """Leaves the uploads to the next round."""
        while self.uploads:
            self.running.pass_on(self.uploads.popitem()[1])

    def are_current(self) -> bool:
        """Returns whether a later cut could use all parts that were sent."""
        found = ((self.transfer.paths.find(key), one.attr) for key, one in self.uploads.items())
        return all(now and (now.ino, now.version) == (old.ino, old.version) for now, old in found)

    def _is_large(self, found: Difference) -> bool:
        """Returns whether a file is uploaded in parts: it is large, or another node can send it."""
        if found.new is None or not found.has_new_contents or not stat.S_ISREG(found.new.attr.mode):
            return False
        transfer, attr = self.transfer, found.new.attr
        if found.key not in self.uploads and self.writer.append_offset(found.key, attr) is not None:
            return False
        is_large = attr.size > transfer.sizes.single_put_bytes or found.key in self.uploads
        is_large = is_large or found.key in self.medium
        if not is_large and attr.size > MAX_RELAYED_BYTES and transfer.remote is not None:
            # its parts may have been ordered before a replica arrived here
            is_large = self.running.has_begun(found.key, attr) or (
                found.key not in self._pins and bool(transfer.sender_of(attr, is_here=False))
            )
        return is_large and self._objects.copy_of(attr) is None

    async def _first_names(self, uploads: list[Difference]) -> list[Difference]:
        """Returns one name of each version to send. Waits for rounds that send one under another name."""
        sending, first = self.sending, dict[tuple[int, int], Difference]()
        self._end_sending()  # so no two rounds wait for each other
        async for found in in_slices(uploads):
            if found.new and found.size and not self._objects.copy_of(found.new.attr):
                first.setdefault((found.new.attr.ino, found.new.attr.version), found)
        while rivals := [
            sending[version]
            for version in first.keys() & sending.keys()
            if sending[version].key != first[version].key
        ]:
            if self.is_alone:  # that round may be waiting for this key
                await trio.sleep(RETRY_S)
                raise CutOutdated
            await rivals[0].ended.wait()
        self._sent = list(first.keys() - sending.keys())
        sending.update(
            (version, Sending(first[version].key, self._ended)) for version in self._sent
        )
        return list(first.values())

    def _end_sending(self) -> None:
        while self._sent:
            del self.sending[self._sent.pop()]
        self._ended.set()
        self._ended = trio.Event()

    async def send(self, uploads: list[Difference], deleted_first: Collection[str] = ()) -> Held:
        """Uploads the parts of large files, from all nodes at once. Returns the files whose contents were lost."""
        transfer, running = self.transfer, self.running
        lost: Held = {}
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
            if key not in self.uploads:
                is_voided = key in deleted_first and not self._is_directory
                target = self.temporary.add(key) if is_voided else key
                self.uploads[key] = running.start(target, left[key], self._pins.get(key))
            upload = self.uploads[key]
            with trio.CancelScope() as waits[key]:
                await upload.done.wait()
            del waits[key], left[key]
            if upload.ready is None:
                running.end(upload)
                lost[key] = BEING_WRITTEN
                if upload.refusal is not None:
                    lost[key] = UploadDecision(UploadAction.HOLD, str(upload.refusal))
                    if key in self.temporary:
                        transfer.caller.postpone(key, "uploading", str(upload.refusal))
            if not left:
                nursery.cancel_scope.cancel()

        versions = {(attr.ino, attr.version) for attr in left.values()}
        kept = self._pins.keys() | self.contents.snapshots.taken.keys()
        remote, elsewhere = transfer.remote, [left[key] for key in left if key not in kept]
        holding = remote.holding(elsewhere) if remote and elsewhere else contextlib.nullcontext()
        async with holding, trio.open_nursery() as nursery:
            queues = self._new_queues(nursery)
            async for key, attr in in_slices(list(left.items())):
                sender = transfer.sender_of(attr, is_here=key in self._pins)
                queues.add(sender, attr.size, partial(send, key))
            if remote is not None and not self.is_alone:
                pause = partial(trio.sleep, LOOK_S)
                nursery.start_soon(self._queue_later_files, queues, versions, pause)
            while True:
                await trio.sleep(LOOK_S)
                for key in list(waits) if transfer.caller.troubles else ():
                    upload = self.uploads[key]
                    if (problem := transfer.caller.troubles.get(upload.key)) is None:
                        continue
                    gives_way = transfer.caller.gives_way(key, problem.reason, problem.since_ns)
                    if gives_way and not problem.permanent:  # another node may be retrying it
                        upload.refusal = transfer.caller.postpone(key, "uploading", problem.reason)
                    if upload.refusal is not None or self._should_abandon(upload):
                        waits[key].cancel()
        return lost

    def _new_queues(self, nursery: trio.Nursery) -> NodeQueues:
        transfer = self.transfer
        return NodeQueues(nursery, transfer.sizes.uploads, transfer.caller.limiter.total_tokens)

    async def send_early(self, scope: trio.CancelScope) -> None:
        """Sends the closed files of a save that is still running, until *scope* is cancelled."""
        with scope:
            async with trio.open_nursery() as nursery:
                queues = self._new_queues(nursery)
                await self._queue_later_files(queues, set(), self.events.next_progress)

    async def _queue_later_files(
        self, queues: NodeQueues, sent: set[tuple[int, int]], pause: Callable[[], Awaitable[None]]
    ) -> None:
        """Queues the large files that are missing from the cut, until cancelled. *sent*: its versions."""
        number = 0  # of the last difference that was looked at
        queued: set[str] = set()

        def is_new(found: Difference) -> bool:
            return found.number > number

        while True:
            changes = self.schedule.differences.units.get(self.unit, {})
            newest = list(itertools.takewhile(is_new, reversed(changes.values())))
            async for found in in_slices(reversed(newest)):
                key, number = found.key, found.number
                is_known = key in queued or key in self.contents.changes
                if found.new is None or is_known or found.is_output or has_temporary(key):
                    continue
                if found.old_names and not self._is_directory:
                    continue  # the deletion of the old index would void its parts
                attr = found.new.attr
                if (attr.ino, attr.version) not in sent and self._is_large(found):
                    queued.add(key)
                    if self._is_directory and attr.nlink > 1:
                        continue  # the next round chooses one of its names
                    sender = self.transfer.sender_of(attr, is_here=bool(attr.cached))
                    queues.add(sender, attr.size, partial(self._send_for_next_round, key))
            await pause()

    async def _send_for_next_round(self, key: str) -> None:
        """Uploads the parts of a file for the next round, if the rules want it uploaded now."""
        transfer, contents, found = self.transfer, self.contents, self.schedule.differences.at(key)
        if not (found and found.new) or key in contents.changes or not self._is_large(found):
            return
        number = transfer.index.node_ids.ino(found.new.attr.ino)
        write = self.schedule.book.writers.last_write(number)
        if write is not None and write.is_open and write.size:
            return  # the death of its writer has closed it, so a recovery may move it
        is_due = (
            self.schedule.decide_by_rules(found, transfer.now_ns()).action is UploadAction.UPLOAD
        )
        if not is_due or transfer.caller.refusal(key) or contents.pin(key, found.new.attr):
            return
        pin = self._pins.pop(key, None)
        current_run.set(Run(self.unit, found.is_of_save))
        upload = self.running.start(key, found.new.attr, pin, is_early=True)
        if pin is not None:
            pin.close()  # the upload has its own share
        await upload.done.wait()

    def _should_abandon(self, upload: MultipartUpload) -> bool:
        """Returns whether the store has failed for long, and the file has been deleted or replaced meanwhile."""
        problem = self.transfer.caller.troubles.get(upload.key)
        if problem is None or self.transfer.now_ns() - problem.since_ns < ABANDON_AFTER_NS:
            return False
        if self.schedule.book.is_kept(self.transfer.version_of(upload.attr)):
            return False
        now = self.transfer.index.attr(upload.attr.ino)
        return now is None or not now.nlink or now.version != upload.attr.version

    async def parts_of(self, found: Difference) -> CompletedParts | None:
        """Returns the parts that the store has of a file, if it goes in parts."""
        upload, new = self.uploads.get(found.key), found.new
        if upload is None or new is None:
            return None
        pin, ready = self._pins.get(found.key), upload.ready
        if ready is None:
            raise CutOutdated("another change of its key has voided the upload")
        if pin is not None and not await self.contents.is_unchanged(pin, ready.digests.whole):
            self.contents.note_gone(found.key)
            raise CutOutdated
        if not StoredObject.of_version(found.key, upload.attr).has_attributes_of(new.attr):
            # it began before this round, and before a chmod
            ready = ready._replace(is_resumed=True)
        return ready

    async def complete(self, found: Difference, new: Version, check: Check) -> None:
        """Creates the object of a file from its parts."""
        if (ready := await self.parts_of(found)) is None:
            raise CutOutdated
        upload = self.uploads[found.key]

        def check_upload() -> None:
            check()
            if upload.ready is None:
                raise CutOutdated("another change of its key has voided the upload")

        await self.writer.complete(found.key, new, ready, check_upload)
        self.running.end(upload)

    async def complete_temporary(self, uploads: list[Difference]) -> None:
        """Creates the temporary objects of a plan. Raises KeyRefused, CutOutdated."""

        async def complete(found: Difference) -> None:
            if found.new is not None and (ready := await self.parts_of(found)):
                await self.temporary.complete(found.key, found.new.attr, ready)

        files = [found async for found in in_slices(uploads) if found.key in self.temporary]
        await for_each(files, complete, self.transfer.sizes.uploads)

    def source_of(self, found: Difference) -> StoredObject | None:
        """Returns an object from which the store can copy the new contents of a file."""
        assert found.new is not None
        return self.temporary.objects.get(found.key) or self._objects.copy_of(found.new.attr)
