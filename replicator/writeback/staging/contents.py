"""Keeps the contents of a cut readable until they are uploaded, and reads them.

Invariant: an object gets the contents of the cut's version or is not written: its inode may be deleted or changed by
then.
"""

import os
import resource
import stat
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial

from fs.cache.pins import Pin
from fs.checkpoints.aside import is_aside
from fs.checkpoints.kinds import LOG, POINTER, kind_of
from fs.checkpoints.pointers import may_point
from fs.errors import FsError
from fs.metadata.object_table import StoredObject
from fs.policy.series import UploadDecision
from fs.storage.base import NewLines, ObjectChanged, ObjectMissing, StoreError
from fs.storage.checksums import Digests, hash_file
from fs.storage.directory.shared_logs import COMPARED_BYTES
from fs.threads import for_each, in_slices, run_in_thread
from fs.types import Attr
from replicator.writeback.context import CutOutdated, Events, TransferContext
from replicator.writeback.cutting.cut_order import BEING_WRITTEN, LOST, Held
from replicator.writeback.cutting.open_outputs import CutSnapshots, OpenOutputs
from replicator.writeback.planning.differences import Difference, Version
from replicator.writeback.planning.scheduler import Schedule
from replicator.writeback.planning.synced_order import must_precede

# each pin is a descriptor; small files beyond that are read when it is their turn
MAX_PINS = min(10_000, resource.getrlimit(resource.RLIMIT_NOFILE)[0] // 4)
MAX_READ, MAX_READ_BYTES = 2000, 8 << 20  # small files of a cut that are read at once


@dataclass
class CutContents:
    """The contents of one round's files."""

    transfer: TransferContext
    schedule: Schedule
    outputs: OpenOutputs
    snapshots: CutSnapshots
    events: Events

    def __post_init__(self) -> None:
        self.changes: Mapping[str, Difference] = {}  # of the cut, once it is open
        self.pins: dict[str, Pin] = {}
        self.to_copy: Counter[tuple[int, int]] = Counter()  # versions that are copied in the store
        self._objects = self.transfer.objects
        self._texts: set[str] = set()  # files of other nodes that were read as pointers
        self._small: dict[str, bytes] = {}
        self._fetched: dict[Attr, bytes] = {}  # small files of other nodes
        self._new_lines: dict[tuple[str, int], tuple[NewLines, Digests]] = {}

    async def open(self, changes: dict[str, Difference]) -> Held:
        """Takes the changes of a cut. Returns the result of `read_pointers`."""
        self.changes = changes
        return await self.read_pointers(changes)

    def close(self) -> None:
        for pin in self.pins.values():
            pin.close()

    async def pin_all(self, uploads: list[Difference]) -> Held:
        """Finds the contents of files, and pins those on this node. Returns the files that cannot be uploaded."""
        lost = {}
        self.to_copy.clear()
        async for found in in_slices(uploads):
            if found.new is None or not found.has_new_contents or found.new.text is not None:
                continue
            key, attr = found.key, found.new.attr
            if stat.S_ISLNK(attr.mode):  # it was deleted before the keeper read its target
                lost[key] = LOST
            if not stat.S_ISREG(attr.mode) or key in self.pins:
                continue
            if self._objects.copy_of(attr) is not None:
                self.to_copy[attr.ino, attr.version] += 1
            elif (problem := self.pin(key, attr)) is not None:
                lost[key] = problem
                if problem is LOST and is_aside(key):
                    self.schedule.differences.dismiss(attr)
        return lost

    def pin(self, key: str, attr: Attr) -> UploadDecision | None:
        """Pins a version if this node has it. Returns why it cannot be uploaded, or None."""
        transfer, open_files = self.transfer, self.transfer.open_files
        now, version = transfer.index.attr(attr.ino), transfer.version_of(attr)
        if key in self.snapshots.taken:
            if (snapshot := open_files.pins.snapshots.get(version)) and not snapshot.is_lost:
                self.pins[key] = snapshot.share()
                return None
            if transfer.remote is not None and transfer.remote.has_version(attr):
                return None
        is_current = (
            now is not None
            and now.version == attr.version
            and not open_files.is_unfinished(attr.ino)
        )
        is_kept = self.schedule.book.is_kept(version)
        pin = None
        is_prefix = open_files.logs.size_of(now, attr.version) is not None
        if now is not None and now.cached and (is_current or (is_prefix and attr.size)):
            may_change = open_files.has_writers(attr.ino) and not is_prefix
            is_small = attr.size <= transfer.sizes.single_put_bytes
            if len(self.pins) >= MAX_PINS and is_small and not may_change:
                return None
            pin = open_files.pins.pin(attr, has_writers=may_change)
            is_current = False
        if pin := pin or open_files.pins.pin_held(attr, version):
            self.pins[key] = pin
            return None
        is_elsewhere = transfer.remote is not None and transfer.remote.has_version(attr)
        if not (is_current or is_kept or (is_elsewhere and kind_of(key) is LOG)):
            return BEING_WRITTEN
        return None if is_elsewhere or not attr.size else LOST

    def note_gone(self, key: str) -> None:
        """Lets the next round keep a version of a file that has changed too early for this one."""
        found = self.changes.get(key)
        if key in self.snapshots.taken or (found is not None and must_precede(found)):
            self.outputs.note_lost(key, is_snapshot=key in self.snapshots.taken)

    async def is_unchanged(self, pin: Pin, whole: bytes) -> bool:
        """Returns whether writers that have the file open, or mapped, left the contents as they were sent."""
        open_files, ino = self.transfer.open_files, pin.attr.ino
        if pin.is_deleted or not (open_files.has_writers(ino) or open_files.may_be_mapped(ino)):
            return True
        digests, _ = await run_in_thread(
            lambda: hash_file(pin.fd, pin.attr.size),
            limiter=self.transfer.hashing.of(pin.attr.size),
        )
        return digests.whole == whole

    # reading

    async def read_pointers(self, changes: dict[str, Difference]) -> Held:
        """Reads small files that are on other nodes: they may be pointers. Returns those that cannot be read.

        A target brings its own pointers. Its files are uploaded although they were replaced, whatever their names.
        """
        lost: Held = {}

        async def read(found: Difference) -> None:
            assert found.new is not None
            try:
                text = (await self.read(found.key, found.new.attr)).decode(errors="replace")
                now = self.schedule.differences.at(found.key)
                has_changed = now is None or now.number != found.number
                if has_changed and kind_of(found.key, may_point=True) is POINTER:
                    raise CutOutdated  # its checkpoint may be deleted by now
                changes[found.key] = self.schedule.differences.set_text(found, text)
                self._texts.add(found.key)
            except CutOutdated:
                lost[found.key] = LOST

        unknown = [
            found
            for found in (changes.values() if self.transfer.remote is not None else ())
            if found.new is not None
            and not found.is_recorded
            and found.key not in self._texts
            and not found.new.names
            and not found.new.attr.cached
            and found.has_new_contents
            and stat.S_ISREG(found.new.attr.mode)
            and may_point(found.key, found.new.attr.size)
        ]
        await self._fetch([found.new.attr for found in unknown if found.new])
        await for_each(unknown, read, self.transfer.sizes.uploads)
        return lost

    async def read_ahead(self, files: dict[str, Attr]) -> Held:
        """Reads small files into memory, unless they are too many. Returns those that are lost."""
        lost = Held()

        async def read(key: str) -> None:
            new = self.changes[key].new
            try:
                self._small[key] = (new and new.text) or await self.read(key, files[key])
            except CutOutdated:
                lost[key] = BEING_WRITTEN

        if len(files) <= MAX_READ and sum(attr.size for attr in files.values()) <= MAX_READ_BYTES:
            await self._fetch([attr for key, attr in files.items() if key not in self.pins])
            await for_each(files, read, int(self.transfer.caller.limiter.total_tokens))
        return lost

    async def _fetch(self, attrs: list[Attr]) -> None:
        """Gets small files from other nodes with few requests, as far as there is room for them."""
        room_bytes = MAX_READ_BYTES - sum(map(len, self._fetched.values()))
        wanted = []
        for attr in attrs[: max(0, MAX_READ - len(self._fetched))]:
            if 0 < attr.size <= room_bytes and not attr.cached and attr not in self._fetched:
                wanted.append(attr)
                room_bytes -= attr.size
        if len(wanted) > 1 and self.transfer.remote is not None:
            self._fetched |= await self.transfer.remote.read_small(wanted)

    def has_read(self, key: str) -> bool:
        return key in self._small

    async def read(self, key: str, attr: Attr) -> bytes:
        """Returns the contents of a small file. Raises CutOutdated if they are lost."""
        transfer, pin = self.transfer, self.pins.get(key)
        if not attr.size or key in self._small:
            return self._small.get(key, b"")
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
                data = self._fetched.get(attr) or await transfer.remote.read(attr)
            else:
                raise CutOutdated
        except (FsError, StoreError, FileNotFoundError) as error:  # rows outlive deleted contents
            raise CutOutdated from error
        if len(data) != attr.size or (pin is not None and pin.is_lost):
            raise CutOutdated
        return data

    def _read_unpinned(self, attr: Attr) -> bytes | None:
        """Returns the contents of a backing file, if they are still those of a version. Raises FileNotFoundError."""
        open_files, now = self.transfer.open_files, self.transfer.index.attr(attr.ino)
        if now is None or not now.cached or now.version != attr.version:
            return None
        data = open_files.arena.read(attr.ino, attr.size)
        # a writer's changes get their version only at its close
        is_changed = open_files.has_writers(attr.ino) and open_files.has_unsaved_bytes(now)
        return None if is_changed and open_files.logs.size_of(now, attr.version) is None else data

    async def _read_object(self, key: str, source: StoredObject, size: int) -> bytes:
        """Returns the recorded contents of an object, never those that replaced them. Raises StoreError."""
        transfer, buffer = self.transfer, memoryview(bytearray(size))
        read = partial(transfer.store.read_into, source.key, 0, buffer, source.etag)
        try:
            await transfer.caller.attempt(key, "reading", read)
        except ObjectMissing, ObjectChanged:
            with transfer.index.transaction():  # the next round asks the store about it
                self._objects.mark_unsure(source.key, None)
            self.events.wake()
            raise
        return bytes(buffer)

    def reader_of(self, key: str, new: Version) -> Callable[[int, int], bytes]:
        if (pin := self.pins.get(key)) is not None:
            return lambda offset, count: os.pread(pin.fd, count, offset)
        assert self.transfer.remote is not None
        return self.transfer.remote.reader(new.attr)

    async def new_lines(self, key: str, new: Version, offset: int) -> tuple[NewLines, Digests]:
        """Returns the bytes of an output from *offset* on, and the checksums of all its bytes."""
        if (key, offset) in self._new_lines:
            return self._new_lines[key, offset]
        transfer, attr, pin = self.transfer, new.attr, self.pins.get(key)
        start = max(0, offset - COMPARED_BYTES) if transfer.is_covered else offset
        try:
            if pin is not None:
                limiter = transfer.hashing.of(attr.size)
                digests, _ = await run_in_thread(hash_file, pin.fd, attr.size, limiter=limiter)
                end = await run_in_thread(os.pread, pin.fd, attr.size - start, start)
            elif transfer.remote is not None:
                digests = await transfer.remote.digests(key, attr)
                end = await transfer.remote.read(attr, start) if start < attr.size else b""
            else:
                raise CutOutdated
        except (FsError, EOFError) as error:
            raise CutOutdated from error
        if pin is not None and pin.is_lost:
            raise CutOutdated
        lines = NewLines(offset, end[: offset - start], end[offset - start :])
        return self._new_lines.setdefault((key, offset), (lines, digests))

    def forget_lines(self, key: str, offset: int) -> None:
        del self._new_lines[key, offset]
