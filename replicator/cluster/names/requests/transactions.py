"""Executes changes of the namespace in etcd.

Invariants:
- A change is applied only if the keys on which the decision is based have not changed. If they have, etcd returns their
  current values, and the change is decided again. An error is raised only if it is based on keys that were just read.
- A change is applied once. Each goes through one of the node's slots in etcd: the transaction requires that the slot is
  unchanged, and puts the attempt's name there. After a lost reply, the client reads the slot to see whether the
  transaction has committed.
- A worker that was replaced changes nothing any more: each transaction requires the epoch of the worker that sent it.
- A change that would disturb the right of a node to a log recalls it first (names.requests.log_recalls).
- So does a change in a directory to which another node has the right (names.requests.directory_recalls).
- A fenced process changes nothing, also by a call that has waited (replicator.cluster.names.requests.after_lost_lease).
"""

import contextlib
import errno
import logging
import random
import uuid
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable
from typing import Protocol

import trio

from fs.errors import FsError
from fs.metadata.catalog import no_fault
from fs.threads import in_slices
from fs.types import Fault, InodeNumber, Op
from fs.writers.journal import Journal
from replicator.cluster.etcd import (
    PAGE_KEYS,
    Etcd,
    Kv,
    NoAnswer,
    OutOfSpace,
    Txn,
    TxnResult,
    Unavailable,
    below,
)
from replicator.cluster.membership import Membership
from replicator.cluster.names.model.records import (
    Found,
    Known,
    Unknown,
    View,
    encode,
    is_head,
    right_key,
)
from replicator.cluster.names.requests.after_lost_lease import Readmission
from replicator.cluster.names.requests.directory_recalls import DirectoryRecalls
from replicator.cluster.names.requests.hard_mount import HardMount, is_reconnecting
from replicator.cluster.names.requests.journal_rows import MAX_OPERATIONS, send_with_rows
from replicator.cluster.names.requests.log_recalls import Recalls
from replicator.cluster.schema import NodeId, OpRecord, decode, epoch_key, node_key, ops_head

log = logging.getLogger("ckptfs.cluster")

CLAIM_S = 3.0
CLAIM_ATTEMPTS = 10
SLOTS = 16  # the last one restores names, while waiting calls hold the others
ATTEMPTS = 100  # then other nodes are changing the same names all the time
PAUSE_S = 0.05
KEYS_PER_READ = 120  # etcd accepts 128 operations in a transaction
ROWS_PER_CHANGE = 32
_BY_PRODUCTS = b"time/", b"inbox/"  # of a deletion
NO_OP = Op(0, 0, 0)


class Learner(Protocol):
    """The keys of etcd as a node knows them."""

    def get(self, key: bytes) -> Known | None:
        """Returns the cached state of a key, or None."""
        ...

    def learn(self, found: list[Found]) -> None:
        """Accepts keys as etcd returned them."""
        ...

    def applied(self, view: View, revision: int, op: Op) -> None:
        """Accepts a change that etcd has executed at a revision. Called without a wait after etcd's answer."""
        ...


class _Disturbs(Exception):
    """The change in *view* must wait for the end of rights to logs."""

    def __init__(self, view: View) -> None:
        self.view = view


def _has_conflict(view: View, learner: Learner) -> bool:
    """Returns whether a change is known to have failed because a key that it has read has changed."""
    known = ((learner.get(key), revision) for key, revision in view.read.items())
    return any(now is not None and now.revision != revision for now, revision in known)


class Transactions:
    """Executes the changes of *me*. *fresh*: this is a new mount, to which the kernel resends no earlier requests.

    *recover* is called with the versions of files that earlier workers have published last. Each change takes
    the new rows of *journal* along.
    """

    def __init__(
        self,
        etcd: Etcd,
        me: NodeId,
        membership: Membership,
        hard_mount: HardMount,
        admission: Readmission,
        recover: Callable[[list[OpRecord]], None],
        fault: Fault = no_fault,
        *,
        fresh: bool,
        read_timeout_s: float,
        journal: Journal | None = None,
    ) -> None:
        self.hard_mount = hard_mount
        self._etcd = etcd
        self._membership = membership
        self._admission = admission

        def may_wait(waited_s: float) -> bool:
            if is_reconnecting.get():  # all calls wait behind it
                return waited_s < read_timeout_s
            return hard_mount.may_wait(waited_s)

        self.recalls = Recalls(self.send, membership, may_wait)
        self.directories = DirectoryRecalls(self.send, self._grant, me.arena)
        self._node, self._arena = me
        self._epoch_key = epoch_key(me.name)
        self._ops = ops_head(me.name)
        self._recover = recover
        self._fault = fault
        self._fresh = fresh
        self._journal = journal
        self._epoch = self._next_epoch = b""
        self._sequence = 0
        self._slots: deque[int] = deque(range(SLOTS - 1))
        self._slot_revisions = [0] * SLOTS
        self._free_slots = trio.Semaphore(SLOTS - 1)
        self._unsent_notes: dict[bytes, bytes] = {}  # of deletions while etcd was full
        self.claimed = trio.Event()
        # requests that earlier workers executed, and their inodes
        self.executed_ops: dict[int, InodeNumber] = {}
        self.own_revisions: set[int] = set()  # of this node's last changes before `claim`

    async def claim(self) -> None:
        """Becomes the only worker that can make changes for this node. Raises EtcdError."""
        key, slots = self._epoch_key, below(self._ops)
        for _ in range(CLAIM_ATTEMPTS):
            epoch = self._next_epoch = uuid.uuid4().hex[:12].encode()
            before, _ = await self._etcd.get(key)
            # an earlier claim that is executed only now must not count as this one
            txn = Txn().require_revision(key, before.revision)
            txn.put(key, epoch).get(*slots)
            result = await self._etcd.txn(
                txn.get(*slots, on_failure=True).get(key, on_failure=True)
            )
            if result.succeeded or [kv.value for kv in result.found[1]] == [epoch]:
                break  # in the second case it was executed before, and the answer was lost
        else:
            raise Unavailable("other workers of this node keep claiming its name")
        done = [decode(OpRecord, kv.key, kv.value or b"") for kv in result.found[0]]
        self.own_revisions = {kv.revision for kv in result.found[0]}
        self._recover([record for record in done if record.version])
        self._slot_revisions = [0] * SLOTS
        if self._fresh:  # the kernel's request numbers begin again
            await self._etcd.txn(Txn().require_value(key, epoch).delete(*slots))
            self._fresh = False
        else:
            self.executed_ops |= {record.op_id: record.ino for record in done}
            for kv in result.found[0]:
                self._slot_revisions[int(kv.key.rpartition(b"/")[2], 16)] = kv.revision
        self._epoch = epoch
        self.claimed.set()
        while notes := list(self._unsent_notes)[:KEYS_PER_READ]:
            txn = Txn()
            for key in notes:
                txn.put(key, self._unsent_notes[key])
            await self._etcd.txn(txn)
            for key in notes:
                del self._unsent_notes[key]

    async def has_last_change(self, client: Etcd) -> bool:
        """Returns whether etcd still has the last change of this worker. Raises EtcdError."""
        last = max(self._slot_revisions)
        if not last:
            return True
        changes, _ = await client.get_range(*below(self._ops))
        return any(kv.revision >= last for kv in changes)

    def forget_revisions(self) -> None:
        """Forgets the revisions of the slots. In another history of etcd, they would look like lost changes."""
        self._slot_revisions = [0] * SLOTS
        self._admission.expire()  # that history may lack locks
        if self.claimed.is_set():  # that history may lack the epoch too
            self.claimed = trio.Event()

    async def require_claim(self) -> None:
        """Waits for `claim`. Raises Unavailable."""
        if not self.claimed.is_set():
            await self.hard_mount.until_answered(self._await_claim)

    async def _await_claim(self) -> None:
        with trio.move_on_after(CLAIM_S):
            await self.claimed.wait()
        if not self.claimed.is_set():
            raise OutOfSpace if self.hard_mount.is_full else NoAnswer("etcd does not answer")

    async def require_admission(self) -> int:
        """Waits until the fences stand. Returns the lease that a change must require, or 0. Raises EtcdError."""
        if is_reconnecting.get():
            return 0  # it only restores what etcd has had
        return await self.hard_mount.until_answered(self._admission.admit)

    async def send(self, txn: Txn) -> TxnResult:
        """Executes a transaction for a call. Raises EtcdError."""
        return await self.hard_mount.until_answered(self._etcd.txn, txn)

    async def _grant(self, ttl_s: int) -> int:
        return await self.hard_mount.until_answered(self._etcd.grant, ttl_s)

    async def read_range(self, start: bytes, end: bytes, revision: int = 0) -> list[Kv]:
        """Reads keys for a call. Raises EtcdError."""
        return (await self.hard_mount.until_answered(self._etcd.get_range, start, end, revision))[0]

    # reading

    def _get(self, txn: Txn, key: bytes, names: int = 1, *, on_failure: bool = False) -> None:
        """Adds a read to a transaction. *names*: how many names to read of a directory whose head is a key."""
        if is_head(key):
            only_count = key.startswith(b"sub/")
            txn.get(*below(key), on_failure=on_failure, limit=names, count_only=only_count)
        else:
            txn.get(key, on_failure=on_failure)

    def _found(self, keys: Iterable[bytes], result: TxnResult) -> list[Found]:
        """Matches the answers to reads with their keys."""
        found = []
        for key, kvs, count in zip(keys, result.found, result.counts, strict=True):
            if is_head(key):
                found.append(Found(key, encode(count) if count else None, 0, result.revision))
            elif not kvs:
                found.append(Found(key, None, 0, result.revision))
            found += [Found.of(kv, result.revision) for kv in kvs]
        return found

    async def read(self, keys: Iterable[bytes], *, lists: bool = False) -> list[Found]:
        """Reads keys, many in one request. *lists*: read all names of a directory whose head is a key.

        Raises EtcdError.
        """
        return (await self.read_with(Txn(), keys, lists=lists))[0]

    async def read_with(
        self, first: Txn, keys: Iterable[bytes], *, lists: bool = False
    ) -> tuple[list[Found], int]:
        """Like `read`, but begins with the up to eight operations of *first*. Also returns how many keys those find."""
        wanted, found, count = list(keys), [], 0
        for start in range(0, len(wanted), KEYS_PER_READ):
            part, txn = wanted[start : start + KEYS_PER_READ], Txn() if start else first
            for key in part:
                self._get(txn, key, PAGE_KEYS if lists else 1)
            result = await self.send(txn)
            count += sum(result.counts[: -len(part)])
            result = result._replace(
                found=result.found[-len(part) :], counts=result.counts[-len(part) :]
            )
            found += self._found(part, result)
            for key, kvs in zip(part, result.found, strict=True):
                if len(kvs) == PAGE_KEYS:
                    after, end = kvs[-1].key + b"\0", below(key)[1]
                    rest = await self.read_range(after, end, result.revision)
                    found += [Found.of(kv, result.revision) async for kv in in_slices(rest)]
        return found, count

    async def count(self, head: bytes) -> int:
        """Returns how many keys begin with *head*, without reading them. Raises EtcdError."""
        return (await self.send(Txn().get(*below(head), count_only=True))).counts[0]

    # changing

    async def change[T](
        self,
        learner: Learner,
        decide: Callable[[View], T],
        op: Op = NO_OP,
        *,
        attempts: int = ATTEMPTS,
    ) -> T:
        """Decides on a change, from the keys in *learner*, and executes it.

        *op*: the kernel's request. Raises FsError, EtcdError.
        """
        if not self.hard_mount.is_full:  # a full etcd gives no claim, and a deletion needs none
            await self.require_claim()
        began_s = trio.current_time()
        while True:
            try:
                return await self._change(learner, decide, op, attempts)
            except _Disturbs as change:  # without a slot: the holder needs one to publish its lines
                await self.recalls.recall(change.view.disturbed_logs(self._arena), began_s)
                for directory in change.view.moved_directories():
                    await self.recalls.recall_below(directory, began_s)
                learner.learn(await self.read(change.view.needed()))

    async def _change[T](
        self, learner: Learner, decide: Callable[[View], T], op: Op, attempts: int
    ) -> T:
        async with self._slot() as slot:
            just_read: set[bytes] = set()
            for attempt in range(attempts):
                lease = await self.require_admission()
                self._admission.fences.require_unfenced(op)
                view = View(learner.get)
                try:
                    result = decide(view)
                except Unknown as unknown:
                    learner.learn(await self.read(unknown.keys))
                    just_read.clear()
                    continue
                except FsError:
                    needed = view.needed()
                    if just_read.issuperset(needed):
                        raise
                    # the decision may be based on old data
                    learner.learn(await self.read(needed))
                    just_read = set(needed)
                    continue
                if view.disturbed_logs(self._arena):
                    raise _Disturbs(view)
                with self.directories.changing(view):
                    if not view.writes or await self._execute(learner, view, op, slot, lease):
                        return result
                if not _has_conflict(view, learner):
                    for directory in view.disturbed_directories():
                        await self.directories.recall(directory)
                for directory in view.moved_directories():
                    if await self.count(right_key(directory)):
                        raise _Disturbs(view)
                just_read.clear()
                if attempt > 3:
                    await trio.sleep(random.uniform(0, PAUSE_S))
        raise FsError(errno.EAGAIN, "other nodes keep changing the same names")

    @contextlib.asynccontextmanager
    async def _slot(self) -> AsyncIterator[int]:
        if is_reconnecting.get():
            yield SLOTS - 1
            return
        async with self._free_slots:
            slot = self._slots.popleft()
            try:
                yield slot
            finally:
                self._slots.append(slot)

    def _build(self, view: View) -> Txn:
        txn = Txn()
        for key, revision in view.read.items():
            txn.require_revision(key, revision)
        for key in view.present - view.read.keys():
            txn.require_present(key)
        for head in (*view.empty, *map(right_key, view.moved_directories())):
            txn.require_absent(*below(head))
        self.directories.require_none(txn, view.disturbed_directories())
        for key, value in view.writes.items():
            if value is None:
                txn.delete(key)
            else:
                txn.put(key, encode(value))
        for head in view.cleared:
            txn.delete(*below(head))
        for head in view.asked:
            txn.get(*below(head))
        return txn

    async def _execute(self, learner: Learner, view: View, op: Op, slot: int, lease: int) -> bool:
        """Returns whether etcd has executed a change. False: a key that it depends on has changed."""
        try:
            if self.hard_mount.is_full and not self.claimed.is_set():
                raise OutOfSpace
            return await self._execute_once(learner, view, op, slot, lease)
        except OutOfSpace:
            written = (key for key, value in view.writes.items() if value is not None)
            if is_reconnecting.get() or not all(key.startswith(_BY_PRODUCTS) for key in written):
                raise
        return await self._only_delete(learner, view, op)

    async def _only_delete(self, learner: Learner, view: View, op: Op) -> bool:
        """Executes a deletion without its slot and its by-products, because a full etcd refuses each put."""
        puts = {key: value for key, value in view.writes.items() if value is not None}
        view.writes = dict.fromkeys(view.writes.keys() - puts.keys())
        if not (result := await self.send(self._build(view))).succeeded:
            learner.learn(await self.read(view.needed()))
            return False
        self._unsent_notes |= {key: encode(puts[key]) for key in puts if key.startswith(b"inbox/")}
        learner.applied(view, result.revision, op)
        return True

    async def _execute_once(
        self, learner: Learner, view: View, op: Op, slot: int, lease: int
    ) -> bool:
        self._sequence += 1
        own_epoch, attr = self._epoch, view.attr
        attempt = f"{own_epoch.decode()}.{self._sequence}"
        contents = () if attr is None else (attr.version, attr.size, attr.mtime_ns)
        record = OpRecord(attempt, op.op_id, view.ino, *contents)
        slot_key, epoch_key = self._ops + b"%02x" % slot, self._epoch_key
        txn = self._build(view).require_revision(slot_key, self._slot_revisions[slot])
        txn.require_value(epoch_key, own_epoch).put(slot_key, encode(record))
        txn.get(slot_key, on_failure=True).get(epoch_key, on_failure=True)
        txn.get(node_key(self._node), on_failure=True)
        if lease:
            txn.require_lease(node_key(self._node), lease)
        needed = view.needed()
        for key in needed:
            self._get(txn, key, on_failure=True)
        room = min(ROWS_PER_CHANGE, MAX_OPERATIONS - len(view.writes) - len(view.cleared))
        self._fault("cluster:before_txn")
        if self._journal is None:
            result = await self.send(txn)
        else:
            result = await send_with_rows(self.send, txn, self._journal, room)
        self._fault("cluster:after_txn")
        if result.succeeded:
            self._slot_revisions[slot] = result.revision
            view.answer = [kv for kvs in result.found for kv in kvs]
            learner.applied(view, result.revision, op)
            self._fault("cluster:applied")
            return True
        held, epoch, member = result.found[:3]
        # this worker claims its name again after a restore
        if [kv.value for kv in epoch] not in ([own_epoch], [self._epoch], [self._next_epoch]):
            text = f"another mount uses the name of node {self._node}"
            log.critical("%s; it can change nothing", text)
            raise FsError(errno.EIO, text)
        if held:
            self._slot_revisions[slot] = held[0].revision
            if decode(OpRecord, held[0].key, held[0].value or b"").attempt == attempt:
                # it was executed, and the reply was lost
                learner.applied(view, held[0].revision, op)
                return True
        if lease and not member:
            self._membership.note_missing_record()
        rest = result._replace(found=result.found[3:], counts=result.counts[3:])
        learner.learn(self._found(needed, rest))
        return False
