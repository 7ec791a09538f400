"""Tells the publisher which files of a covered directory the job updates (fs.storage.directory.updated_files).

The worker sees neither the locks of a single mount, nor whether a file serves as one. So it goes by these signs:
- A file that is opened for reading and writing, and keeps its contents, is a database.
- A file that is read, appended to and synced is a journal.
- A file that is overwritten or replaced right after a read may be a counter or a list of results.
- A small file that is open during an update may be its lock. Beside an empty one, the read may be long ago.

A process that holds a lock outside the mount may share it with other programs. They read the store as soon as it is
free, so that process's update waits for the store in its close or rename, as on NFS.

A version that another program has written during the job is kept if this node replaces it without having read it.
"""

import contextlib
import os
import time
from collections import OrderedDict, deque
from typing import NamedTuple

import trio

from fs.checkpoints.kinds import LOG, NOTE_BYTES, POINTER, WEIGHTS, kind_of
from fs.posix.holdings import has_lock_outside
from fs.storage.directory.crossed_updates import HEAD_BYTES, TRANSACTION_S
from fs.storage.directory.updated_files import MAX_FILES, MAX_LOCKS, fingerprint
from fs.storage.object_metadata import key_bytes
from fs.threads import run_in_thread
from fs.types import Attr, Op
from mount.node.commands.job import outcome_of
from mount.node.coordinator import Coordinator
from mount.node.core import Core
from mount.protocol.permissions import MOUNT_OWNER
from mount.protocol.requests import CompareRequest

TELL_S = 1.0
MAX_DATABASES = 8
LOCK_KEY_BYTES = 300  # so that the request fits into a message between nodes
_KIND = os.O_ACCMODE | os.O_TRUNC | os.O_APPEND | os.O_EXCL


class _Read(NamedTuple):
    at_s: float
    size: int
    version: tuple[int, int] | None
    is_rewritten: bool = False


class _Announced(NamedTuple):
    at_s: float
    is_certain: bool


class StoreUpdates:
    """Follows the calls of the job on this node."""

    def __init__(self, core: Core, coordinator: Coordinator) -> None:
        self._core = core
        self._coordinator = coordinator
        self._began_ns = time.time_ns()
        self._reads: OrderedDict[str, _Read] = OrderedDict()
        self._told: OrderedDict[str, _Announced] = OrderedDict()
        self.databases: deque[str] = deque(maxlen=MAX_DATABASES)  # also if their open has failed
        self.written_through: set[int] = set()

    def is_updated(self, ino: int) -> bool:
        return bool(self._told) and any(
            key in self._told for key in self._core.paths.current_keys(ino)
        )

    def _was_just_read(self, key: str) -> bool:
        read = self._reads.get(key)
        return read is not None and trio.current_time() < read.at_s + TRANSACTION_S

    def is_rewritten(self, key: str) -> bool:
        """Returns whether the job overwrites a file with contents that may build on its last read."""
        return self._was_just_read(key) and self._reads[key].is_rewritten

    async def note_writer(self, ino: int, flags: int, op: Op) -> None:
        core = self._core
        if len(self.written_through) > MAX_FILES:
            self.written_through = set(filter(core.open_files.has_writers, self.written_through))
        if not core.open_files.has_writers(ino):
            self.written_through.discard(ino)
        # the upload of an append keeps the lines of both sides
        keys = [] if flags & os.O_APPEND else core.paths.current_keys(ino)
        if await self._is_locked_update(keys, op, is_edit=flags & _KIND == os.O_RDWR):
            self.written_through.add(ino)

    async def _is_locked_update(self, keys: list[str], op: Op, *, is_edit: bool = False) -> bool:
        """Returns whether a change may build on a file's contents, under a lock outside the mount."""
        keys = [key for key in keys if is_edit or key in self._reads]
        if all(kind_of(key) in (WEIGHTS, POINTER) for key in keys):
            return False
        thread = self._core.kernel.thread_of(op)
        if not await run_in_thread(has_lock_outside, thread, abandon_on_cancel=True):
            return False
        for key in self._reads.keys() & keys:  # under a lock, the read may be long ago
            self._reads[key] = self._reads[key]._replace(at_s=trio.current_time())
        return True

    async def before_open(self, ino: int, flags: int) -> None:
        if flags & _KIND == os.O_RDWR:
            keys = self._core.paths.current_keys(ino)
            self.databases.extend({*keys}.difference(self.databases))
            for key in self._reads.keys() & keys:  # it can read the newest version
                self._reads[key] = self._reads[key]._replace(version=None)
        elif flags & os.O_ACCMODE != os.O_RDONLY and not flags & os.O_APPEND:
            for key in filter(self._may_build_on_read, self._core.paths.current_keys(ino)):
                self._reads[key] = self._reads[key]._replace(is_rewritten=True)
            for key in self._core.paths.current_keys(ino):
                if flags & os.O_TRUNC or key in self._reads:
                    await self._tell_if_unread(key, self._core.index.attr(ino))

    async def _tell_if_unread(self, key: str, now: Attr | None) -> None:
        """Precedes the replacement of a file. The publisher knows whether its version is another program's."""
        if now is None or not now.size:
            return
        if (read := self._reads.get(key)) and read.version is not None:
            self._reads[key] = read._replace(version=None)
            is_unread = read.version != (now.ino, now.version)
        else:  # the job has found the file missing, or has read it on another node
            is_unread = not now.cached and now.mtime_ns > self._began_ns
        if is_unread and kind_of(key) not in (WEIGHTS, POINTER):
            await self._send(CompareRequest([], unread=(key, now.mtime_ns)))

    def _may_build_on_read(self, key: str) -> bool:
        # a job resumes, and saves at once
        if (read := self._reads.get(key)) is None or kind_of(key) in (WEIGHTS, POINTER):
            return False
        others = self._possible_locks(0) if read.version and not self._was_just_read(key) else ()
        if any(other != key and kind_of(other) is not LOG for other in others):
            self._reads[key] = read._replace(at_s=trio.current_time())
        return self._was_just_read(key)

    async def after_open(self, ino: int, flags: int) -> None:
        for key in self._core.paths.current_keys(ino):
            if flags & os.O_ACCMODE == os.O_RDONLY:
                self._note_read(key, ino)
            elif flags & _KIND == os.O_RDWR:
                await self._tell(key, is_certain=True, base=self._base_of(ino))
            elif self._may_build_on_read(key) and not flags & os.O_APPEND:
                await self._tell(key, is_certain=False)

    async def before_version(self, ino: int, *, is_synced: bool) -> None:
        """Call it before the close or the fsync of a writer."""
        open_files = self._core.open_files
        flags = open_files.writer_flags(ino)
        if flags & os.O_TRUNC:
            return
        may_read = open_files.may_be_mapped(ino) and not flags & os.O_EXCL  # open(path, "a+")
        has_read = may_read and ino in self._core.kernel.calls.read_by_writers
        for key in self._core.paths.current_keys(ino):
            has_grown = self._was_just_read(key) and self._reads[key].size != self._size_of(ino)
            if flags & _KIND == os.O_RDWR or (is_synced and (has_grown or has_read)):
                await self._tell(key, is_certain=True)

    async def before_replace(self, parent: int, name: bytes, op: Op) -> bool:
        if not (key := self._core.paths.key(parent, name)):
            return False
        is_locked = await self._is_locked_update([key], op)
        if self._may_build_on_read(key):
            await self._tell(key, is_certain=False)
        await self._tell_if_unread(key, self._core.index.child(parent, name))
        return is_locked

    def _size_of(self, ino: int) -> int:
        core = self._core
        stamp = core.open_files.stamp(ino) if core.open_files.has_writers(ino) else None
        status = stamp or core.index.attr(ino)
        return status.size if status else 0

    def _note_read(self, key: str, ino: int) -> None:
        self._reads.pop(key, None)
        version = (ino, attr.version) if (attr := self._core.index.attr(ino)) else None
        self._reads[key] = _Read(trio.current_time(), self._size_of(ino), version)
        if len(self._reads) > MAX_FILES:
            self._reads.popitem(last=False)

    def _base_of(self, ino: int) -> tuple[int, int] | None:
        arena, stamp = self._core.resources.arena, self._core.open_files.stamp(ino)
        if stamp is not None and not stamp.mtime_ns % 10**9 and not arena.is_on_disk(ino):
            with contextlib.suppress(OSError):
                return fingerprint(stamp.mtime_ns, arena.read(ino, HEAD_BYTES))
        return None

    async def _tell(
        self, key: str, *, is_certain: bool, base: tuple[int, int] | None = None
    ) -> None:
        now_s, told = trio.current_time(), self._told.get(key)
        if (
            told
            and not base
            and told.is_certain >= is_certain
            and now_s < told.at_s + TRANSACTION_S
        ):
            return  # later it is repeated, because another node may publish by then
        self._told.pop(key, None)
        self._told[key] = _Announced(now_s, is_certain)
        if len(self._told) > MAX_FILES:
            self._told.popitem(last=False)
        request = CompareRequest([], updated=key, is_certain=is_certain, base=base)
        request.locks = self._possible_locks(NOTE_BYTES)
        await self._send(request)

    def _possible_locks(self, max_bytes: int) -> tuple[str, ...]:
        sizes = sorted((self._size_of(ino), ino) for ino in self._core.open_files.open_inodes())
        small = [ino for size, ino in sizes[:MAX_LOCKS] if size <= max_bytes]
        keys = (key for ino in small for key in self._core.paths.current_keys(ino)[:1])
        return tuple(key for key in keys if key_bytes(key) <= LOCK_KEY_BYTES)

    async def _send(self, request: CompareRequest) -> None:
        with trio.move_on_after(TELL_S):
            await outcome_of(self._coordinator.ask(request, TELL_S, user=MOUNT_OWNER))
