"""The locks of fcntl(2) on a node of a cluster. A single mount leaves them to the kernel.

Invariants:
- Ranges exclude each other on this node (fs.posix.lock_ranges). Between nodes a lock covers the whole file, as a
  version does: it is granted only under the node's right to the file (fs.posix.lock_rights).
- A lock is in the database before it is granted, so a new worker has it too.
- The contents are current before a lock returns, and published before a write lock ends (fs.posix.locked_files).
- If a right is lost, so are the locks that need it, and their holders and the writers of the file are fenced.
- SQLite in WAL mode writes under read locks. That needs a second right, which a node gets only if it has the newest
  database and log, and keeps until its last connection is closed.
"""

import contextlib
import errno
import logging
import math
import sqlite3
import stat
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from typing import NamedTuple
from weakref import WeakValueDictionary

import msgspec
import trio

from fs.errors import FsError
from fs.posix.fences import Fences
from fs.posix.lock_queue import (
    ANSWER_S,
    DOWNLOAD_AFTER_SIGNAL_S,
    MAX_PER_USER,
    PATIENCE_S,
    Claim,
    Signals,
)
from fs.posix.lock_ranges import LAST_BYTE, Range, blocker_of, including, is_deadlock, without
from fs.posix.lock_rights import REFUSE_S, Need, Right, Rights
from fs.posix.locked_files import LockedFiles, SharedFiles
from fs.posix.shared_memory import (
    LMDB_HEAD_BYTES,
    SQLITE_LOCKS,
    SQLITE_LOG,
    SQLITE_MEMORY,
    begins_writing,
    is_lmdb,
    lmdb_data_name,
)
from fs.posix.vfs import Vfs
from fs.types import FH_WRITABLE, InodeNumber

log = logging.getLogger("ckptfs.locks")

NOTE = "fcntl/"
RANGES, LOG_WRITER = ".r", ".w"  # scopes in the queue


class RangeCall(NamedTuple):
    """A call of fcntl(2). *on_replaced* gets each node id whose contents were replaced by newer ones."""

    range: Range
    may_wait: bool
    signals: Signals
    on_replaced: Callable[[int], Awaitable[None]]


class SavedLocks(msgspec.Struct):
    ranges: list[Range]
    claims: list[Claim]
    is_memory: bool
    since: int = 0


class _LockedFile:
    """The locks of one file. *is_memory*: see fs.posix.shared_memory."""

    def __init__(self, number: InodeNumber, rights: Rights, *, is_memory: bool) -> None:
        self.number = number
        self.is_memory = is_memory
        self.database: _LockedFile | None = None  # of NAME-shm
        self.ranges: list[Range] = []
        self.since = 0  # when its first range was locked (fs.posix.fences)
        self.right = Right(rights, number, RANGES, self._need)
        self.log_right = Right(rights, number, LOG_WRITER, self._need_of_log)
        self.downloads = 0  # for opens
        self.closing_until_s: dict[int, float] = {}  # open files whose release may be on its way
        self.refreshing = trio.Lock()
        self.changed = trio.Event()

    def _need(self) -> Need:
        if self.is_memory:
            return Need.NOTHING
        if any(lock.is_write for lock in self.ranges):
            return Need.WRITE
        return Need.READ if self.ranges or self.downloads else Need.NOTHING

    def _need_of_log(self) -> Need:
        return Need.WRITE if self.ranges else Need.NOTHING

    def written_nodes(self) -> set[int]:
        return set() if self.is_memory else {lock.node for lock in self.ranges if lock.is_write}

    def written_under(self, ending: Range) -> set[int]:
        """Returns the node ids of the write locks that an owner has in a range."""
        own = (lock for lock in self.ranges if lock.owner == ending.owner and not self.is_memory)
        return {lock.node for lock in own if lock.is_write and lock.overlaps(ending)}


class RecordLocks:
    """The locks of this node. Call `recover` after that of the vfs."""

    def __init__(
        self, vfs: Vfs, rights: Rights, shared: SharedFiles, contents: LockedFiles, fences: Fences
    ) -> None:
        self._fences = fences
        self._vfs = vfs
        self._index = vfs.index
        self._number_of = vfs.index.node_ids.ino
        self._rights = rights
        self._shared = shared
        self._contents = contents
        self._files: WeakValueDictionary[InodeNumber, _LockedFile] = WeakValueDictionary()
        self._locked: dict[InodeNumber, _LockedFile] = {}
        self._per_user: Counter[int] = Counter()
        self._waiting: dict[RangeCall, _LockedFile] = {}

    def recover(self) -> None:
        """Takes over the locks of a dead worker, as far as their files are still open."""
        query = "SELECT key,value FROM note WHERE key GLOB ?"
        for key, value in self._index.db.execute(query, (NOTE + "*",)).fetchall():
            number, saved = (
                InodeNumber(int(key.removeprefix(NOTE))),
                msgspec.msgpack.decode(value, type=SavedLocks),
            )
            file = self._files[number] = _LockedFile(
                number, self._rights, is_memory=saved.is_memory
            )
            file.since = saved.since
            ranges = [lock for lock in saved.ranges if self._vfs.open_files.is_open(lock.node)]
            for claim in saved.claims if ranges else ():
                (file.right if claim.scope == RANGES else file.log_right).adopt(claim)
            self._set(file, ranges)

    def was_locked(self, number: InodeNumber) -> bool:
        """Returns whether a file had locks under an earlier worker."""
        return self._index.note(f"{NOTE}{number}") is not None

    def forget_all(self) -> None:
        """Forgets the locks of an earlier mount."""
        self._index.db.execute("DELETE FROM note WHERE key GLOB ?", (NOTE + "*",))

    def lose(self, claim: Claim) -> None:
        """Ends the claim of a right that another node may have had. Raises FsError."""
        right, file = self._rights.claims[claim], self._locked.get(claim.number)
        if file is not None and right.depends_on(claim):
            for lock in {lock.owner: lock for lock in file.ranges}.values():
                self._fences.add_lost_lock(lock, 0, file.since, self._shared.name_of(file.number))
            self._contents.fence(file.number)
            self._set(file, [])
        right.forget(claim)

    async def _file(self, wanted: Range) -> _LockedFile:
        """Returns the locks of a file, which all nodes know afterwards. Raises FsError."""
        node = wanted.node
        file = self._locked.get(self._number_of(node))
        is_of_lmdb = not (file and file.is_memory) and await self._is_of_lmdb(wanted)
        if (file := self._locked.get(self._number_of(node))) is not None:
            if is_of_lmdb:  # a new database has got its header under the first lock
                for written in file.written_nodes():
                    self._contents.end(written)
                file.is_memory = True
                self._set(file, file.ranges)
            return file
        is_memory = is_of_lmdb or self._database_of(node) is not None
        if not is_memory:
            await self._shared.share(node)
        number = self._number_of(node)
        file = self._files.get(number)
        if file is None or (file.is_memory != is_memory and not file.ranges):
            file = self._files[number] = _LockedFile(number, self._rights, is_memory=is_memory)
        return file

    async def _is_of_lmdb(self, wanted: Range) -> bool:
        """Returns whether a lock claims LMDB's table of readers. Only the database beside it proves that."""
        for directory, name in self._names(wanted.node) if wanted.last == 0 else ():
            if (data_name := lmdb_data_name(name)) is not None:
                with contextlib.suppress(OSError):
                    data = await self._vfs.lookup(self._index.node_ids.node(directory), data_name)
                    if data is not None and stat.S_ISREG(data.mode):
                        return is_lmdb(await self._vfs.read_head(data, LMDB_HEAD_BYTES))
        return False

    def _names(self, node: int) -> list[tuple[InodeNumber, bytes]]:
        return self._index.names(self._index.node_ids.current(node))

    def open_nodes(self, node: int) -> set[int]:
        """Returns the node ids whose contents a call on a file can replace."""
        return self._contents.open_nodes(self._number_of(node)) - self._vfs.open_files.shared_memory

    def may_have_stores(self, asked: Range) -> set[int]:
        """Returns the node ids whose dirty pages must be written back before a range is locked or unlocked."""
        file = self._locked.get(self._number_of(asked.node))
        if any(lock.first in SQLITE_LOCKS for lock in (asked, *(file.ranges if file else ()))):
            return set()
        return set(filter(self._contents.may_have_dirty_pages, self.open_nodes(asked.node)))

    # calls that need no wait

    def try_lock(self, wanted: Range) -> bool:
        """Takes a lock if that needs neither etcd nor the contents. Raises FsError ENOLCK, EIO."""
        file = self._files.get(self._number_of(wanted.node))
        if file is None or blocker_of(wanted, file.ranges):
            return False
        self._contents.require_unfenced(wanted.node)
        if file.is_memory:
            if not file.ranges or self._lacks_log_right(file, wanted):
                return False
        elif not self._is_prepared(file, wanted):
            return False
        self._add(file, wanted)
        return True

    def _is_prepared(self, file: _LockedFile, wanted: Range) -> bool:
        if not file.right.is_undisputed or not file.right.covers(_need_of(wanted)):
            return False
        if file.refreshing.locked() or self._covers_contents(wanted):
            return False
        if wanted.is_write:
            return wanted.node in file.written_nodes() and wanted.node in self._vfs.locked_by_writer
        return not self._has_changes(file, wanted) and not self._contents.outdated(file.number)

    def _covers_contents(self, wanted: Range) -> bool:
        """Returns whether a lock protects bytes. Any other concerns only programs that lock too."""
        attr, newest = self._index.attr(wanted.node), self._index.current_attr(wanted.node)
        if attr is None or newest is None:
            return True
        return wanted.first <= max(attr.size, newest.size) and wanted.first not in SQLITE_LOCKS

    def _has_changes(self, file: _LockedFile, ending: Range) -> bool:
        """Returns whether the end of an owner's write locks in a range needs `_publish`."""
        nodes = file.written_under(ending)
        return bool(nodes) and (
            any(map(self._contents.has_changes, nodes))
            or bool(self._contents.outdated(file.number))
        )

    def try_unlock(self, freed: Range) -> bool:
        """Unlocks a range if there is nothing to publish, and no other node waits. Raises FsError ENOLCK."""
        file = self._locked.get(self._number_of(freed.node))
        if file is not None:
            if not file.is_memory and (not file.right.is_undisputed or file.log_right.granted):
                return False
            if self._has_changes(file, freed):
                return False
            self._remove(file, freed)
        self._end_fences(freed)
        return True

    def _end_fences(self, freed: Range) -> None:
        number = self._number_of(freed.node)
        self._fences.release(
            lambda lock: (
                (lock.owner, self._number_of(lock.node)) == (freed.owner, number)
                and not without([lock], freed)
            )
        )

    # locking

    async def lock(self, call: RangeCall) -> None:
        """Takes or converts a lock. Raises FsError: EAGAIN, EDEADLK, EINTR, ENOLCK, EIO, or that of a download."""
        wanted = call.range
        self._contents.require_unfenced(wanted.node)
        with call.signals.interruptible(ANSWER_S):
            file = await self._file(wanted)
        self._contents.note_locked(file.number)
        if database := file.is_memory and self._lacks_log_right(file, wanted):
            with call.signals.interruptible(ANSWER_S):
                await self._claim_log(database)
        if not wanted.is_write:
            await self._publish(file, call)
        # the last connection of a database in WAL mode copies the log into it, and deletes the log
        ends_log = wanted.is_write and self._open_log(file) is not None
        patience_s = math.inf if call.may_wait else 0 if ends_log else REFUSE_S
        await self._wait(file, call, patience_s)
        before = [lock for lock in file.ranges if lock.owner == wanted.owner]
        self._add(file, wanted)
        try:
            if ends_log and not file.log_right.granted:
                with call.signals.interruptible(ANSWER_S):
                    await self._require_newest_log(file)
            if not file.is_memory:
                with call.signals.interruptible(DOWNLOAD_AFTER_SIGNAL_S):
                    await self._refresh(file, call, is_locking=True)
            self._contents.require_unfenced(wanted.node)
        except Exception:
            self._undo(file, wanted, before)
            raise
        if wanted.is_write and wanted.node not in file.written_nodes():
            self._contents.end(wanted.node)  # another thread has closed the file meanwhile
        elif wanted.is_write and self._covers_contents(wanted):
            self._contents.expect_stores(wanted.node)
        await file.right.offer()

    def _undo(self, file: _LockedFile, wanted: Range, before: list[Range]) -> None:
        """Takes a lock back. A write lock that has become a read lock stays one: others may have joined it."""
        ranges = without(file.ranges, wanted)
        for lock in filter(wanted.overlaps, before):
            first, last = max(lock.first, wanted.first), min(lock.last, wanted.last)
            is_write = lock.is_write and wanted.is_write
            ranges = including(ranges, lock._replace(first=first, last=last, is_write=is_write))
        self._set(file, ranges)
        file.right.note_use()

    async def _wait(self, file: _LockedFile, call: RangeCall, patience_s: float) -> None:
        """Returns when a lock can be added."""
        wanted = call.range
        self._require_room(wanted.uid)
        self._per_user[wanted.uid] += 1
        self._waiting[call] = file
        try:
            while True:
                changed, delay_s = file.changed, 0.0
                if not file.is_memory and not blocker_of(wanted, file.ranges):
                    is_newcomer = all(lock.owner != wanted.owner for lock in file.ranges)
                    with call.signals.interruptible(ANSWER_S):
                        delay_s = await file.right.ask(
                            _need_of(wanted), patience_s=patience_s, is_newcomer=is_newcomer,
                            must_confirm=self._covers_contents(wanted),
                        )  # fmt: skip
                self._contents.require_unfenced(wanted.node)
                if blocker := blocker_of(wanted, file.ranges):
                    delay_s = self._wait_s(file, call, blocker)
                if not delay_s:
                    return
                with trio.move_on_after(delay_s):
                    with (
                        call.signals.interruptible() if call.may_wait else contextlib.nullcontext()
                    ):
                        await changed.wait()
        finally:
            del self._waiting[call]
            self._per_user[wanted.uid] -= 1

    def _wait_s(self, file: _LockedFile, call: RangeCall, blocker: Range) -> float:
        """Returns how long a call may wait for a lock of this node. Raises FsError EAGAIN or EDEADLK."""
        if not call.may_wait:
            left_s = file.closing_until_s.get(blocker.opening, -math.inf) - trio.current_time()
            if left_s <= 0:
                raise FsError(errno.EAGAIN)
            return left_s
        if any(other.range.owner == blocker.owner for other in self._waiting):
            waits_for = {
                other.range.owner: lock.owner
                for other, awaited in self._waiting.items()
                if other.may_wait and (lock := blocker_of(other.range, awaited.ranges))
            }
            if is_deadlock(call.range.owner, blocker.owner, waits_for):
                raise FsError(errno.EDEADLK)
        return math.inf

    async def _refresh(self, file: _LockedFile, call: RangeCall, *, is_locking: bool) -> None:
        """Shows the newest contents to the caller, and to descriptors without a lock.

        The connections of SQLite in one process rely on each other's locks.
        """
        wanted = call.range
        async with file.refreshing:
            nodes = self._contents.outdated(file.number) - {lock.node for lock in file.ranges}
            if is_locking and wanted.node not in self._vfs.locked_by_writer:
                nodes.add(wanted.node)
            elif is_locking and self._covers_contents(wanted):
                is_new = await self._contents.show_range(wanted.node, wanted.first, wanted.last + 1)
                if is_new:
                    with trio.CancelScope(shield=True):
                        await call.on_replaced(wanted.node)
            for node in sorted(nodes, key=wanted.node.__eq__):
                is_write = is_locking and wanted.is_write and node == wanted.node
                if self._vfs.open_files.is_open(node):
                    with self._vfs.keeping_open(node):
                        if await self._contents.begin(node | FH_WRITABLE, is_exclusive=is_write):
                            with trio.CancelScope(shield=True):
                                await call.on_replaced(node)

    async def test(self, call: RangeCall) -> Range | None:
        """Returns a lock that blocks a range. That of another node covers the file, and has no pid. Raises FsError."""
        wanted = call.range
        with call.signals.interruptible(ANSWER_S):
            file = await self._file(wanted)
        if blocker := blocker_of(wanted, file.ranges):
            return blocker
        if file.ranges:
            # Other nodes have at most read locks. SQLite would take one for a writer, and ignore a hot journal.
            return None
        try:
            await self._wait(file, call, REFUSE_S)
        except FsError as error:
            if error.errno != errno.EAGAIN:
                raise
            return Range(0, 0, LAST_BYTE, True, wanted.node)
        return None

    @contextlib.asynccontextmanager
    async def pausing_writers(self, node: int, signals: Signals) -> AsyncIterator[None]:
        """Keeps other nodes from taking write locks on a file, if they let go before the deadline of *signals*."""
        file = await self._file(Range(0, 0, LAST_BYTE, False, node))
        file.downloads += 1
        try:
            with contextlib.suppress(FsError), signals.interruptible(ANSWER_S):
                ask = partial(file.right.ask, Need.READ, patience_s=math.inf, must_confirm=True)
                while delay_s := await ask():  # noqa: ASYNC110
                    await trio.sleep(delay_s)
            yield
        finally:
            file.downloads -= 1
            file.right.note_use()
            if not file.downloads and file not in self._waiting.values():
                await file.right.give_up()

    # SQLite in WAL mode

    def _database_of(self, node: int) -> _LockedFile | None:
        """Returns the file NAME, if the node id is that of NAME-shm, and NAME has a lock of SQLite."""
        for directory, name in self._names(node):
            if name.endswith(SQLITE_MEMORY):
                attr = self._index.lookup(directory, name.removesuffix(SQLITE_MEMORY))
                file = None if attr is None else self._locked.get(self._number_of(attr.ino))
                if file is not None and any(lock.first in SQLITE_LOCKS for lock in file.ranges):
                    return file
        return None

    def _open_log(self, database: _LockedFile) -> int | None:
        """Returns the node id of NAME-wal, if a version of it is open."""
        for directory, name in self._names(self._index.node_ids.node(database.number)):
            attr = self._index.lookup(directory, name + SQLITE_LOG)
            if attr is not None and self._contents.open_nodes(self._number_of(attr.ino)):
                return attr.ino
        return None

    def _lacks_log_right(self, memory: _LockedFile, wanted: Range) -> _LockedFile | None:
        """Returns the database if a lock would let SQLite write to it, and this node may not do that yet."""
        if not begins_writing(wanted, memory.ranges):
            return None
        database = memory.database = memory.database or self._database_of(wanted.node)
        is_ready = database and database.log_right.granted and not database.refreshing.locked()
        return None if is_ready else database

    async def _claim_log(self, database: _LockedFile) -> None:
        """Makes this node the only writer of a database. Raises FsError EAGAIN."""
        async with database.refreshing:
            if database.log_right.granted:
                return
            await self._require_newest_log(database)
            try:
                await database.log_right.ask(Need.WRITE, patience_s=0)
                if (node := self._open_log(database)) is not None:
                    await self._shared.share(node)
                await self._require_newest_log(database)
            except FsError, trio.Cancelled:
                with trio.CancelScope(shield=True):
                    await database.log_right.give_up(is_needed=False)
                raise
            self._set(database, database.ranges)

    async def _require_newest_log(self, database: _LockedFile) -> None:
        """Raises FsError EAGAIN if another node has written since a connection on this node has begun."""
        if (node := self._open_log(database)) is not None:
            is_newest = await self._shared.is_newest(node)
            if not is_newest or self._contents.open_nodes(self._number_of(node)) - {node}:
                raise FsError(errno.EAGAIN)
        if not all(map(self._contents.has_newest_bytes, self._contents.outdated(database.number))):
            raise FsError(errno.EAGAIN)

    # unlocking

    async def unlock(self, call: RangeCall) -> None:
        """Publishes the contents, and unlocks a range. It is unlocked even if publishing raises FsError."""
        if (file := self._locked.get(self._number_of(call.range.node))) is not None:
            try:
                await self._publish(file, call)
            finally:
                self._remove(file, call.range)
                await file.right.offer()
                await file.log_right.give_up()
        self._end_fences(call.range)

    async def _publish(self, file: _LockedFile, call: RangeCall) -> None:
        nodes = file.written_under(call.range)
        for node in nodes:
            await self._contents.publish(node | FH_WRITABLE)
        if nodes and without(file.ranges, call.range):
            await self._refresh(file, call, is_locking=False)

    async def close(self, fh: int, call: RangeCall) -> None:
        """Flushes a descriptor, and ends the locks of its process. Raises FsError."""
        try:
            self._contents.notice_stores(fh)
            await self._vfs.flush(fh)
        finally:
            await self.unlock(call)

    def note_close(self, node: int, opening: int, owner: int) -> bool:
        """Notes the close of a descriptor. Returns whether its process has locks, which `close` has to end."""
        self._end_fences(Range(owner, 0, LAST_BYTE, False, node))
        file = self._locked.get(self._number_of(node))
        if file is None:
            return False
        if any(lock.opening == opening and lock.owner != owner for lock in file.ranges):
            file.closing_until_s[opening] = trio.current_time() + PATIENCE_S
        return any(lock.owner == owner for lock in file.ranges)

    def begin_release(self, node: int, opening: int) -> bool:
        """Lets the release of an open file publish it. Returns whether it has locks, which `end_release` ends."""
        self._fences.release(lambda lock: (lock.node, lock.opening) == (node, opening))
        file = self._locked.get(self._number_of(node))
        if file is None or all(lock.opening != opening for lock in file.ranges):
            return False
        file.closing_until_s[opening] = math.inf
        writers = {lock.opening for lock in file.ranges if lock.is_write}
        if opening in writers and all(file.closing_until_s.get(one) == math.inf for one in writers):
            self._contents.notice_stores(node)
            self._contents.end(node)
        return True

    def end_release(self, node: int, opening: int) -> Right | None:
        """Ends the locks of a released file. Returns the right if the caller should give it up."""
        file = self._locked.get(self._number_of(node))
        if file is None:
            return None
        self._set(file, [lock for lock in file.ranges if lock.opening != opening])
        file.right.note_use()
        return None if file in self._waiting.values() else file.right

    # the table

    def _require_room(self, uid: int) -> None:
        if self._per_user[uid] >= MAX_PER_USER:
            raise FsError(errno.ENOLCK, f"user {uid} has {MAX_PER_USER} locks on this node")

    def _add(self, file: _LockedFile, wanted: Range) -> None:
        self._require_room(wanted.uid)
        if not file.ranges:
            file.since = self._fences.processes.now()
        self._set(file, including(file.ranges, wanted), may_fail=True)
        file.right.note_use()

    def _remove(self, file: _LockedFile, freed: Range) -> None:
        ranges = without(file.ranges, freed)
        if len(ranges) > len(file.ranges):
            self._require_room(freed.uid)
        self._set(file, ranges)
        file.right.note_use()

    def _set(self, file: _LockedFile, ranges: list[Range], *, may_fail: bool = False) -> None:
        try:
            self._save(file, ranges)
        except sqlite3.OperationalError as error:
            if may_fail:
                raise FsError(errno.ENOLCK, f"cannot record the lock: {error}") from None
            log.error("cannot record the end of a lock; a new worker may keep it: %s", error)
        written, memory = file.written_nodes(), self._vfs.open_files.shared_memory
        for lock in file.ranges:
            self._per_user[lock.uid] -= 1
            memory.discard(lock.node)
        for lock in ranges:
            self._per_user[lock.uid] += 1
            if file.is_memory:
                self._vfs.open_files.note_shared_memory(lock.node)
        file.ranges = ranges
        for node in written - file.written_nodes():
            self._contents.end(node)
        for opening in file.closing_until_s.keys() - {lock.opening for lock in ranges}:
            del file.closing_until_s[opening]
        if ranges:
            self._locked[file.number] = file
        elif self._locked.pop(file.number, None) and file.log_right.granted:
            self._rights.watch(file.log_right)
        if self._waiting:
            file.changed.set()
            file.changed = trio.Event()

    def _save(self, file: _LockedFile, ranges: list[Range]) -> None:
        key = f"{NOTE}{file.number}"
        if ranges:
            claims = [*file.right.granted.values(), *file.log_right.granted.values()]
            self._index.set_note(
                key, msgspec.msgpack.encode(SavedLocks(ranges, claims, file.is_memory, file.since))
            )
        else:
            self._index.db.execute("DELETE FROM note WHERE key=?", (key,))


def _need_of(lock: Range) -> Need:
    return Need.WRITE if lock.is_write else Need.READ
