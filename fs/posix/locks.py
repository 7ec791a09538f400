"""flock(2) on a node of a cluster. A single mount leaves it to the kernel.

Invariants:
- A lock belongs to one open file, its owner. It is granted when no lock of this node conflicts with it, and no claim
  of any node is ahead of it (LockQueue). While the queue is unreachable, the call waits.
- A lock that the queue has lost ends here too. Its holders and the writers of its file are fenced (fs.posix.fences).
- A lock is in the database before it is granted, so a new worker has it too.
- The contents are current before a lock returns, and published before the next one is granted (fs.posix.locked_files).
- The kernel does not wait for the release of a closed file. So LOCK_NB waits for a release that runs on this node, and
  `PATIENCE_S` for one that may run on another, or that the kernel may hold back.
"""

import contextlib
import errno
import itertools
import logging
import os
import uuid
from collections import ChainMap, Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

import msgspec
import trio

from fs.cache.replica_reader import Unreadable
from fs.errors import FsError
from fs.posix.fences import Fences
from fs.posix.lock_queue import (
    ANSWER_S,
    DOWNLOAD_AFTER_SIGNAL_S,
    MAX_PER_USER,
    PATIENCE_S,
    Claim,
    LockQueue,
    Signals,
    poll_delay_s,
)
from fs.posix.lock_ranges import LAST_BYTE, Range
from fs.posix.lock_rights import Rights
from fs.posix.locked_files import LockedFiles, SharedFiles
from fs.posix.record_locks import RecordLocks
from fs.posix.slices import Step, StepKind
from fs.posix.vfs import Vfs
from fs.types import FH_INO_MASK, FH_WRITABLE, InodeNumber, Op

log = logging.getLogger("ckptfs.locks")

OPEN_WAIT_S = 10.0
NOTE = "flock/"


class LockCall(NamedTuple):
    """A call of flock(2) that asks for a lock. *request*: the kernel's number; later requests have higher ones.

    *is_busy*: other requests are unanswered, so the kernel may be holding back the release of a closed file.
    """

    owner: int
    fh: int
    uid: int
    request: int
    is_exclusive: bool
    may_wait: bool
    is_busy: bool = False
    pid: int = 0


@dataclass(eq=False)
class _File:
    """The locks of one file on this node. *closing*: the granted ones whose release runs.

    Exclusive waiters take turns, so that only one of them asks the queue.
    """

    granted: set[Claim] = field(default_factory=set)
    closing: set[Claim] = field(default_factory=set)
    turn: trio.Lock = field(default_factory=trio.Lock)
    changed: trio.Event = field(default_factory=trio.Event)

    def wake(self) -> None:
        self.changed.set()
        self.changed = trio.Event()

    def forget(self, claim: Claim) -> None:
        self.granted.discard(claim)
        self.closing.discard(claim)
        self.wake()


class FileLocks:
    """The locks of this node, also of fcntl(2) (*records*). Call `recover` after that of the vfs, and then `run`.

    *has_descriptors* returns whether the kernel has a node id open.
    """

    def __init__(
        self,
        vfs: Vfs,
        queue: LockQueue,
        files: SharedFiles,
        has_descriptors: Callable[[int], bool],
        fences: Fences,
    ) -> None:
        self._fences = fences
        self._has_descriptors = has_descriptors
        self.contents = LockedFiles(vfs, files)
        self.rights = Rights(queue)
        self.records = RecordLocks(vfs, self.rights, files, self.contents, fences)
        self._shared = files
        self._vfs = vfs
        self._index = vfs.index
        self._queue = queue
        self._files: WeakValueDictionary[InodeNumber, _File] = WeakValueDictionary()
        self._claims: dict[Claim, _File] = {}
        self._all_claims = ChainMap[Claim, Any](self._claims, self.rights.claims)
        self._by_owner: dict[int, Claim] = {}
        self._per_user: Counter[int] = Counter()
        self._own_owners = itertools.count(-1, -1)  # those of the kernel are not negative

    def recover(self, *, fresh_mount: bool) -> None:
        """Takes over the locks of a dead worker. A new mount has none."""
        self.contents.recover()
        if fresh_mount:
            self._keep_locked_edits_apart()
            self.records.forget_all()
            self._fences.release(lambda lock: True)
        self.records.recover()
        query = "SELECT value FROM note WHERE key GLOB ?"
        for (value,) in self._index.db.execute(query, (NOTE + "*",)).fetchall():
            claim = msgspec.msgpack.decode(value, type=Claim)
            if fresh_mount or not self._vfs.open_files.is_open(claim.fh & FH_INO_MASK):
                self._delete(claim)
            else:
                self._per_user[claim.uid] += 1
                self._grant(claim, self._file(claim.number))

    def _keep_locked_edits_apart(self) -> None:
        """Lets no merge apply half a transaction whose lock has ended with an earlier mount."""
        rows = self._index.db.execute("SELECT value FROM note WHERE key GLOB ?", (NOTE + "*",))
        claims = (msgspec.msgpack.decode(value, type=Claim) for (value,) in rows)
        locked, changes = {claim.number for claim in claims}, self._vfs.changes
        for node in changes.left:
            number = self._index.node_ids.ino(node)
            if number in locked or self.records.was_locked(number):
                changes.add(node, Step(StepKind.UNKNOWN))

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.rights.run)
            await self._queue.run(self._all_claims, self._lose)

    async def check(self) -> None:
        """Returns when each lock of this node is confirmed, or lost. Fails during an outage."""
        if any(claim.is_granted for claim in self._all_claims):
            await self._queue.check(self._all_claims, self._lose)

    def _lose(self, claim: Claim) -> None:
        """Ends a lock that another node may have had. Raises FsError."""
        if claim.scope:
            self.records.lose(claim)
            return
        file, is_held = self._claims[claim], self._by_owner.get(claim.owner) is claim
        if claim.owner >= 0:
            name, node = self._shared.name_of(claim.number), claim.fh & FH_INO_MASK
            if is_held:
                lock = Range(claim.owner, 0, LAST_BYTE, True, node, 0, claim.pid, claim.uid)
                self._fences.add_lost_lock(lock, claim.parent, claim.since, name)
            self.contents.fence(claim.number)
        if is_held:  # else its release is running
            self._disown(claim)
            self._per_user[claim.uid] -= 1
            del self._claims[claim]
        claim.is_granted = False
        file.forget(claim)

    def _file(self, ino: InodeNumber) -> _File:
        return self._files.setdefault(ino, _File())

    # locking

    async def lock(self, call: LockCall, signals: Signals) -> bool:
        """Takes or converts a lock. Returns whether the contents of the descriptor were replaced by newer ones.

        Raises FsError: EAGAIN, EINTR, ENOLCK, EIO after a lost lock, or why the newest contents cannot be shown.
        """
        self.contents.require_unfenced(call.fh & FH_INO_MASK)
        while True:
            claim = self._by_owner.get(call.owner)
            if claim is None:
                await self._acquire(call, signals)
            elif call.is_exclusive and not claim.is_exclusive:
                await self.unlock(call.owner)  # as in the kernel, an upgrade is not atomic
            else:
                break
        try:
            self.contents.note_locked(claim.number)
            if claim.is_exclusive and not call.is_exclusive:
                await self._downgrade(claim)
            with signals.interruptible(DOWNLOAD_AFTER_SIGNAL_S):
                is_replaced = await self.contents.begin(claim.fh, is_exclusive=claim.is_exclusive)
            self.contents.require_unfenced(claim.fh & FH_INO_MASK)
            self.contents.expect_stores(claim.fh & FH_INO_MASK)
            return is_replaced
        except Exception:
            if claim.request == call.request:
                await self._end(claim)
            raise

    async def end_if_refused(self, call: LockCall, signals: Signals) -> None:
        """Ends a lock whose call has failed for its process. Some kernels do not name it in the release of its file."""
        claim = self._by_owner.get(call.owner)
        if signals.is_refused and claim is not None and claim.request == call.request:
            await self._end(claim)

    async def _acquire(self, call: LockCall, signals: Signals) -> None:
        """Returns when the owner has a lock. Another thread can have taken it."""
        if self._per_user[call.uid] >= MAX_PER_USER:
            raise FsError(errno.ENOLCK, f"user {call.uid} has {MAX_PER_USER} locks on this node")
        self._per_user[call.uid] += 1
        claim, processes = None, self._fences.processes
        try:
            node = call.fh & FH_INO_MASK
            with signals.interruptible(ANSWER_S):
                await self._shared.share(node)
            ino = self._index.node_ids.ino(node)
            file, token = self._file(ino), uuid.uuid4().hex[:16]
            claim = Claim(
                call.owner, call.fh, int(ino), call.uid, call.request, call.is_exclusive, token,
                pid=call.pid, parent=processes.parent(call.pid), since=processes.now(),
            )  # fmt: skip
            async with contextlib.AsyncExitStack() as stack:
                if call.is_exclusive and call.may_wait:
                    try:
                        file.turn.acquire_nowait()
                    except trio.WouldBlock:
                        with signals.interruptible():
                            await file.turn.acquire()
                    stack.callback(file.turn.release)
                await self._wait(claim, file, signals, call)
        finally:
            if claim is None or not claim.is_granted:
                self._per_user[call.uid] -= 1
            if claim is not None and not claim.is_granted and claim in self._claims:
                await self._withdraw(claim)

    async def _wait(self, claim: Claim, file: _File, signals: Signals, call: LockCall) -> None:
        began_s = moved_s = trio.current_time()
        before, may_wait = 0, call.may_wait
        while claim.owner not in self._by_owner:
            is_held = any(map(claim.conflicts, file.granted - file.closing))
            if is_held and not may_wait and not call.is_busy:
                raise FsError(errno.EAGAIN)
            changed, asked_s = file.changed, trio.current_time()
            if not is_held and not may_wait and any(map(claim.conflicts, file.closing)):
                await changed.wait()
                began_s = trio.current_time()
                continue
            is_late = asked_s >= began_s + PATIENCE_S
            self._claims[claim] = file
            with signals.interruptible(ANSWER_S):
                ahead = await self._queue.count_ahead(claim, may_overtake=is_late)
            if claim.owner in self._by_owner:
                return
            if not ahead and not any(map(claim.conflicts, file.granted)):
                self._save(claim)
                self._grant(claim, file)
                return
            if is_late and not may_wait:
                raise FsError(errno.EAGAIN)
            if ahead != before:
                before, moved_s = ahead, asked_s
            with trio.move_on_after(poll_delay_s(ahead, asked_s - moved_s)):
                with signals.interruptible() if may_wait else contextlib.nullcontext():
                    await changed.wait()

    def _grant(self, claim: Claim, file: _File) -> None:
        claim.is_granted = True
        self._claims[claim] = file
        self._by_owner[claim.owner] = claim
        file.granted.add(claim)

    async def _downgrade(self, claim: Claim) -> None:
        await self.contents.publish(claim.fh)
        if self._by_owner.get(claim.owner) is claim:
            self._save(msgspec.structs.replace(claim, is_exclusive=False))
            self.contents.end(claim.fh)
            claim.is_exclusive, file = False, self._claims[claim]
            await self._queue.downgrade(claim)
            file.wake()

    # opening

    async def open(self, node: int, flags: int, op: Op) -> int:
        """Opens a file like the vfs, also if the owners of its lock overwrite each version before it is downloaded.

        Programs open a file before they lock it, and the kernel repeats an open only once. So after a failure, the
        open gets the newest version under a shared lock of its own.
        """
        if node in self._vfs.changes.fenced:
            raise FsError(errno.ESTALE)  # the kernel then finds the node id that the name has now
        if node not in self._vfs.half_copied:
            try:
                fh = await self._vfs.open(node, flags, op)
            except FsError as error:
                if not await self._was_overwritten(node, flags, error):
                    raise
            else:
                if node not in self._vfs.half_copied:
                    return fh
                if fh & FH_WRITABLE and not self._vfs.changes.is_hidden(node):
                    # else the copy's descriptor would count as a mapping
                    self._vfs.open_files.plain_writers.add(node, "edited")
                await self._vfs.release(fh)  # a copy has begun meanwhile, and would undo its writes
        owner, signals = next(self._own_owners), Signals(trio.current_time() + OPEN_WAIT_S)
        with self._vfs.keeping_open(node):
            with contextlib.suppress(FsError):  # the file may be readable nevertheless
                await self._acquire(LockCall(owner, node, op.uid, 0, False, True), signals)
            try:
                async with self.records.pausing_writers(node, signals):
                    try:
                        return await self._open_newest(node, flags, op)
                    except Unreadable as error:  # writers that take no lock have gone on
                        if not await self._was_overwritten(node, flags, error):
                            raise
                    return await self._open_newest(node, flags, op)
            finally:
                await self.unlock(owner)

    async def _open_newest(self, node: int, flags: int, op: Op) -> int:
        if not self.contents.is_loaded(node):
            if self._has_descriptors(node) and not self._was_locked(node):
                raise FsError(errno.ESTALE)  # without locks, they see one version
            is_edited = bool(flags & os.O_ACCMODE) and not flags & (os.O_TRUNC | os.O_APPEND)
            await self.contents.load(node, is_edited=is_edited)
        return await self._vfs.open(node, flags, op)

    def _was_locked(self, node: int) -> bool:
        return self._index.node_ids.ino(node) in self.contents.locked_before

    async def _was_overwritten(self, node: int, flags: int, error: FsError) -> bool:
        """Returns whether an open has failed because the file has a newer version."""
        before = self._index.attr(node)
        if before is None:
            return False
        is_gone = self._vfs.is_freed(before) or not (before.nlink or before.cached)
        if isinstance(error, Unreadable):
            await self._shared.read_record(node)
        elif error.errno != errno.ESTALE or not is_gone:
            return False
        elif not self._was_locked(node) and (flags & os.O_TRUNC or not flags & os.O_ACCMODE):
            return False  # it needs no download, so the kernel's second lookup is cheaper
        own, current = self._index.attr(node), self._index.current_attr(node)
        if own is None or current is None or not current.nlink:
            return False
        if not self._vfs.is_freed(own):
            return current.version != before.version
        with self._index.transaction():
            self._index.set_cached(node, 0, 0)
        return True

    # unlocking

    async def unlock(self, owner: int) -> None:
        """Publishes the contents, and ends a lock if the owner has one. It ends even if this raises FsError."""
        claim = self._by_owner.get(owner)
        if claim is not None:
            try:
                await self.contents.publish(claim.fh)
            finally:
                await self._end(claim)
        self._fences.release(lambda lock: lock.owner == owner)

    async def _end(self, claim: Claim) -> None:
        if self._by_owner.get(claim.owner) is claim:
            self._disown(claim)
            await self.end_close(claim)

    def begin_close(self, owner: int, request: int) -> Claim | None:
        """Notes that the release of an open file begins. Returns its lock; pass that to `end_close` afterwards."""
        self._fences.release(lambda lock: lock.owner == owner)
        claim = self._by_owner.get(owner)
        if claim is None or claim.request > request:
            return None  # the release was resent, and a new file has the same owner
        self.contents.notice_stores(claim.fh)
        self._disown(claim)
        return claim

    def _disown(self, claim: Claim) -> None:
        del self._by_owner[claim.owner]
        self._claims[claim].closing.add(claim)
        self._delete(claim)
        if claim.is_exclusive:
            self.contents.end(claim.fh)

    async def end_close(self, claim: Claim) -> None:
        self._per_user[claim.uid] -= 1
        await self._withdraw(claim)

    async def _withdraw(self, claim: Claim) -> None:
        file = self._claims.pop(claim)
        try:
            await self._queue.remove(claim)
        finally:
            file.forget(claim)

    # the database

    def _save(self, claim: Claim) -> None:
        if claim.owner < 0:  # it ends with its request, which a new worker repeats
            return
        try:
            with self._index.transaction():
                self._index.set_note(f"{NOTE}{claim.owner:x}", msgspec.msgpack.encode(claim))
        except FsError as error:
            raise FsError(errno.ENOLCK, f"cannot record the lock: {error.strerror}") from None

    def _delete(self, claim: Claim) -> None:
        try:
            with self._index.transaction():
                self._index.db.execute("DELETE FROM note WHERE key=?", (f"{NOTE}{claim.owner:x}",))
        except FsError as error:
            log.error("cannot record the end of a lock; a new worker may keep it: %s", error)
