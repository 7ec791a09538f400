"""Elects the node that publishes the cluster's files to the object store.

Invariants:
- At most one node publishes: the one whose name is under `writer` in etcd, with its lease. It begins no request when
  its lease may have expired. A node that takes over from a dead one keeps the checkpoints at once, but changes no
  object for as long as a lease lasts.
- Only the publishing node follows all names. It publishes nothing before it knows them.
- Before a round of uploads, the publishing node writes to etcd which objects it will change. Its successor asks the
  object store for their state. All other objects are known from the records that follow each change.
- Only the publishing node follows the records of all objects. The others follow those of the files that they wrote.
  The exception to both is the second node of two, which is left without etcd if the first one dies.
- Large files do not pass through the publishing node: the nodes that have them upload them
  (replicator.writeback.cluster.delegation). Its successor continues these uploads
  (replicator.writeback.cluster.shared_uploads).
- While etcd is unreachable, nothing is published.
"""

import contextlib
import logging
import math
from collections.abc import Callable, Iterator
from typing import Protocol

import msgspec
import trio

from fs.errors import CkptfsError
from fs.metadata.object_table import StoredObject
from fs.safety_times import RENEW_S
from fs.storage.base import SPARE
from fs.storage.owner import Generation
from fs.storage.ownership import Ownership
from fs.threads import Signal, in_parts, in_slices, let_others_run, run_in_thread
from fs.types import InodeNumber
from replicator.cluster.etcd import RETRY_S, Etcd, EtcdError, Kv, Txn, Unavailable, below, follow
from replicator.cluster.gathering import Gathering
from replicator.cluster.membership import Membership
from replicator.cluster.names.model.records import object_key, object_of
from replicator.cluster.schema import (
    FORMER,
    GENERATION_KEY,
    NOBODY,
    STORE_KEY,
    UNSURE,
    UPLOADS,
    WRITER_KEY,
    StoredObjectRecord,
    decode,
    unsure_key,
)
from replicator.writeback.cluster.group_commit import Changes, GroupCommit
from replicator.writeback.cluster.shared_uploads import SharedUploads
from replicator.writeback.cluster.store_marker import StoreMarker
from replicator.writeback.cluster.store_records import StoreRecords
from replicator.writeback.cluster.upload_requests import UploadRequests
from replicator.writeback.publisher import Publisher

log = logging.getLogger("ckptfs.upload")

POLL_S = 0.1
ELECTION_RETRY_S = 5.0  # pause after an attempt that failed
OBJECTS = b"object/"  # head of the records of all objects
READERS_S = 1.0  # a reader asks a new publishing node at once
RENEWAL_S = 2.0  # for the claim, without which the first changes of a term would fail
NAMES_S = 3.0  # etcd may have died after it has sent the records
PAGE_OBJECTS = 200  # applied at once


class ClusterView(Protocol):
    """This node's knowledge of its cluster."""

    def is_offline(self) -> bool:
        """Returns whether etcd is unreachable."""

    def is_in_pair(self) -> bool:
        """Returns whether this node follows all names and objects also if it is not elected."""

    async def catch_up(self) -> None:
        """Returns when this node knows all names and the rules. Raises EtcdError."""


class Leader:
    """Takes part in the election as the node *me* (replicator.cluster.schema.owner_name), and publishes if elected.

    The node must follow all names while `needs_names` is true. *arena*: the number of this node's arena. `run` must be
    running. *ownership*: of the store, if the cluster heals itself.
    """

    def __init__(
        self,
        etcd: Etcd,
        me: str,
        arena: int,
        membership: Membership,
        records: StoreRecords,
        publisher: Publisher,
        view: ClusterView,
        lease_s: float,
        ownership: Ownership | None = None,
    ) -> None:
        self._ownership = ownership
        self._marker: StoreMarker | None = None
        self._etcd = etcd
        self._me = me.encode()
        self._arena = arena
        self._membership = membership
        self._records = records
        self._transfer = publisher.transfer
        self._publisher = publisher
        self.requests = UploadRequests(etcd, self._me, publisher)
        self._view = view
        self._announcements = GroupCommit(self)
        self.uploads = SharedUploads(self._transfer, self._announcements)
        self._lease_s = lease_s
        self._writer: bytes | None = None  # the publishing node, as far as known
        self._predecessor = ""
        self._lease = 0  # the lease with which this node was last elected
        self._waits_until_s = -math.inf  # until then, a predecessor may change objects
        self._running = trio.CancelScope()
        self._has_ended = trio.Event()
        self._has_ended.set()
        self.term = 0  # how often this node was elected
        self.needs_names = False
        self.changed = Signal()  # sent when another node publishes, or this one needs the names
        self.has_memory_pressure = False
        self.has_room_left = False  # the pressure is only a forecast
        self.is_draining = False

    async def follow(self) -> None:
        """Follows which node publishes, until cancelled."""

        async def on_change(kvs: list[Kv], snapshot_revision: int) -> None:
            self._predecessor = self.node or self._predecessor
            self._writer = kvs[-1].value if kvs else None
            self.changed.send()

        await follow(self._etcd, WRITER_KEY, on_change)

    @property
    def node(self) -> str:
        """The publishing node, as far as known."""
        return (self._writer or b"").decode(errors="replace").partition("@")[0]

    @property
    def is_here(self) -> bool:
        return self._records.is_publisher

    def may_commit(self) -> bool:
        """Returns whether this node may change objects."""
        is_alone = trio.current_time() >= self._waits_until_s
        return self._records.is_publisher and self._membership.has_valid_lease and is_alone

    # terms

    async def run(self) -> None:
        """Publishes whenever this node is elected, until cancelled or until `resign`."""
        self._has_ended = trio.Event()
        try:
            with self._running:
                self._records.end()  # an earlier worker may have published
                await self._membership.joined.wait()
                while True:
                    try:
                        await self._wait_for_turn()
                        await self._publish()
                    except EtcdError as error:
                        log.warning("%s", error)
                    except Exception:
                        log.exception("uploading to the store failed; trying again")
                    finally:
                        self._end_term()
                    await trio.sleep(RETRY_S)
        finally:
            self._has_ended.set()

    async def _wait_for_turn(self) -> None:
        """Becomes the publishing node when there is none. Until then, follows the objects of files written here."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._follow_unelected)
            while not self._is_elected():
                changed = self.changed.next
                try:
                    await self._try_election()
                except EtcdError:
                    await trio.sleep(ELECTION_RETRY_S)
                with trio.move_on_after(POLL_S):
                    await changed.wait()
            nursery.cancel_scope.cancel()

    async def _follow_unelected(self) -> None:
        while True:
            is_in_pair = self._view.is_in_pair()
            async with trio.open_nursery() as nursery:
                head = OBJECTS if is_in_pair else object_key(self._arena)
                nursery.start_soon(self._follow_objects, head)
                while self._view.is_in_pair() == is_in_pair:
                    await self._membership.until_changed()
                nursery.cancel_scope.cancel()

    def _is_elected(self) -> bool:
        is_writer = self._writer == self._me and self._lease == self._membership.lease
        return is_writer and not self._view.is_offline()

    async def _try_election(self) -> None:
        """Becomes the publishing node if there is none. Raises EtcdError."""
        writer, lease, dead = self._writer, self._membership.lease, self._predecessor
        if self._view.is_offline() or not self._membership.has_valid_lease:
            return
        if writer not in (None, NOBODY, self._me):
            await self._resolve_unsure()
            return
        txn = Txn().put(WRITER_KEY, self._me, lease)
        if writer is None:
            txn.require_absent(WRITER_KEY)
        else:
            txn.require_value(WRITER_KEY, writer)
        if (await self._etcd.txn(txn)).succeeded:
            self._lease = lease
            if writer is None:
                log.warning("the elected node has died; taking over")
                self._waits_until_s = trio.current_time() + self._lease_s
                if not self._membership.expires and (lost_s := self._membership.lost.get(dead)):
                    self._waits_until_s = (
                        lost_s + self._lease_s
                    )  # the quorum may have returned much later

    async def _resolve_unsure(self) -> None:
        """Accepts the new publishing node's records of objects that this node was changing when its term ended."""
        objects = self._transfer.objects
        for key, wanted in objects.unsure().items():
            for found in (objects.get(key), wanted):
                if found is not None:
                    kvs, _ = await self._etcd.get_range(*below(self._records.key_of(found)))
                    with self._transfer.index.transaction():
                        self._records.replace([found], kvs)
            with self._transfer.index.transaction():
                objects.mark_sure(key)

    # records of objects

    async def _replace_known(self, head: bytes, found: list[Kv]) -> None:
        """Replaces the local records of all objects whose keys begin with *head*."""
        objects, records = self._transfer.objects, self._records
        existing = {object_of(kv.key)[1] async for kv in in_slices(found)}
        after = ""
        while page := objects.page(after, PAGE_OBJECTS):
            after = page[-1].key
            deleted = [
                each
                for each in page
                if each.key not in existing and records.key_of(each).startswith(head)
            ]
            with self._transfer.index.transaction():
                records.replace(deleted, [])
            await let_others_run()
        async for part in in_parts(found, PAGE_OBJECTS):
            with self._transfer.index.transaction():
                records.learn(part)

    async def _follow_objects(self, head: bytes, revision: int = 0) -> None:
        """Applies the records of objects whose keys begin with *head*, from a revision on, until cancelled."""
        gathering = Gathering(lambda _: True)

        async def on_objects(kvs: list[Kv], snapshot_revision: int) -> None:
            if head == OBJECTS and not self._records.is_publisher:
                # the record of a file that this node does not know yet would be dropped
                limit_s = math.inf if snapshot_revision else NAMES_S
                with trio.move_on_after(limit_s), contextlib.suppress(EtcdError):
                    await self._view.catch_up()
            if snapshot_revision and not self._records.is_publisher:
                await self._replace_known(head, kvs)
                return
            async for part in in_parts(kvs, PAGE_OBJECTS):
                with self._transfer.index.transaction():
                    self._records.learn(part)

        async def gather(arrived: list[Kv], poll: Callable[[], list[Kv]]) -> None:
            if not self._records.is_publisher:
                await gathering.gather(arrived, poll)

        await follow(self._etcd, head, on_objects, revision, gather)

    async def _publish(self) -> None:
        """Publishes as the elected node until the term ends. Raises EtcdError."""
        self.needs_names = True
        self.changed.send()
        revision = await self._catch_up()
        if self._ownership is not None:
            self._ownership.begin_term(generation := await _generation_of(self._etcd))
            self._marker = StoreMarker(
                self._etcd, self._transfer.store, self._ownership.owner_id, generation.number
            )
            # `Ownership.run` repeats a failure and reports it, but begins only when the node has mounted
            with trio.move_on_after(RENEWAL_S), contextlib.suppress(CkptfsError):
                await self._ownership.claim_in_turn()
        if not self._is_elected():
            return
        if any(self._transfer.objects.below(SPARE)):
            # The predecessor may have kept them for readers, which must first ask this node.
            self._waits_until_s = max(self._waits_until_s, trio.current_time() + READERS_S)
        self._records.is_publisher = True
        self.term += 1
        log.info("this node is now the elected node")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._supervise_term, nursery.cancel_scope)
            nursery.start_soon(self._follow_objects, OBJECTS, revision)
            nursery.start_soon(self.requests.run)
            if self._marker is not None:
                nursery.start_soon(self._marker.run)
            nursery.start_soon(self.uploads.run)
            await self._publisher.run()

    def _end_term(self) -> None:
        if self._records.is_publisher:
            log.info("this node is no longer the elected node")
        self._records.is_publisher = self.needs_names = False
        self._records.end()

    async def _catch_up(self) -> int:
        """Learns all names, and all objects at the revision that is returned. Raises EtcdError."""
        await self._view.catch_up()
        self._records.know_all()
        found, revision = await self._etcd.get_range(*below(OBJECTS))
        await self._replace_known(OBJECTS, found)
        self._records.begin()
        kvs, _ = await self._etcd.get_range(*below(UNSURE))
        unsure = [key for kv in kvs for key in _decode_keys(kv.value)]
        formers, _ = await self._etcd.get_range(*below(FORMER))
        known = self._transfer.objects.unsure()
        with self._transfer.index.transaction():
            for name, mode, _ in formers:
                if (number := name.removeprefix(FORMER)).isdigit() and mode and mode.isdigit():
                    self._transfer.objects.set_former_mode(InodeNumber(int(number)), int(mode))
            for key in unsure:
                if key not in known:
                    self._transfer.objects.mark_unsure(key, None)
        await self.uploads.take_over((await self._etcd.get_range(*below(UPLOADS)))[0])
        await self.requests.resume()
        return revision

    async def _supervise_term(self, scope: trio.CancelScope) -> None:
        """Ends the term when this node is no longer elected. Hurries if any node drains or is short of memory."""
        schedule = self._publisher.schedule
        while self._is_elected():
            members = self._membership.members.values()
            has_memory_pressure = self.has_memory_pressure or any(
                record.has_memory_pressure for record in members
            )
            is_full = self.has_memory_pressure and not self.has_room_left
            is_full |= any(one.has_memory_pressure and not one.has_room_left for one in members)
            if schedule.has_room_left == is_full:
                schedule.has_room_left = not is_full
                self._publisher.wake()
            draining = self.is_draining or any(record.draining for record in members)
            if (has_memory_pressure, draining) != (schedule.has_memory_pressure, schedule.draining):
                schedule.has_memory_pressure, schedule.draining = has_memory_pressure, draining
                self._publisher.reconsider()
                self._publisher.retry_now()
            await trio.sleep(POLL_S)
        scope.cancel()

    async def resign(self) -> None:
        """Stops publishing for good, so that another node can take over at once. Raises EtcdError."""
        self._running.cancel()
        await self._has_ended.wait()
        txn = Txn().require_value(WRITER_KEY, self._me).put(WRITER_KEY, NOBODY)
        await self._etcd.txn(txn)

    # records for the other nodes

    def records(self) -> Iterator[tuple[bytes, bytes]]:
        """Yields the key and the record of each object that this node knows."""
        for found in self._transfer.objects.all():
            if found.ino:
                yield self._records.key_of(found), self._records.encode(found)

    async def announce(self, before: StoredObject | None, now: StoredObject | None) -> None:
        """Replaces an object's record in etcd. *before*, *now*: None if there was or is no object."""
        changes: dict[bytes, bytes | None] = {}
        if before is not None and before.ino:
            changes[self._records.key_of(before)] = None
        if now is not None and now.ino:
            changes[self._records.key_of(now)] = self._records.encode(now)
        if changes:
            await self._announcements.write(changes)

    async def record_intent(self, unit: str, keys: list[str]) -> None:
        """Writes to etcd which objects of a unit are about to change. No *keys*: the changes are complete."""
        await self.write_keys({unsure_key(unit): msgspec.json.encode(keys) if keys else None})
        if keys and self._marker is not None:
            await self._marker.cover()

    async def record_former_modes(self, modes: dict[InodeNumber, int]) -> None:
        await self._announcements.write(
            {
                FORMER + str(one).encode(): b"%d" % mode if mode else None
                for one, mode in modes.items()
            }
        )

    def transaction(self) -> Txn:
        """Returns a transaction that succeeds only while this node publishes."""
        return Txn().require_value(WRITER_KEY, self._me)

    async def write_keys(self, changes: Changes) -> None:
        """Writes or deletes (None) keys as the publishing node, and retries until etcd answers."""
        while True:
            txn = self.transaction()
            for name, value in changes.items():
                if value is None:
                    txn.delete(name)
                else:
                    txn.put(name, value)
            try:
                result = await self._etcd.txn(txn)
            except EtcdError as error:
                if not isinstance(error, Unavailable):
                    log.error("cannot write upload records to etcd: %s", error)
                await trio.sleep(RETRY_S)
                continue
            if not result.succeeded:
                log.warning("another node has been elected")
                # The term is about to end, which cancels its tasks. Any other must not block the next term.
                term = self.term
                while self._records.is_publisher and self.term == term:  # noqa: ASYNC110
                    await trio.sleep(POLL_S)
            return


def _decode_keys(value: bytes | None) -> list[str]:
    try:
        return msgspec.json.decode(value or b"[]", type=list[str])
    except msgspec.DecodeError:
        return []


async def report_missing(etcd: Etcd, key: bytes, found: StoredObject) -> None:
    """Removes an object's record, unless it has changed: the publisher looks at it again. Raises EtcdError."""
    kv, _ = await etcd.get(key)
    if kv.value is None:
        return
    record = decode(StoredObjectRecord, kv.key, kv.value)
    if (record.version, record.etag) == (found.version, found.etag):
        await etcd.txn(Txn().require_revision(kv.key, kv.revision).delete(kv.key))


class WrongClusterStore(CkptfsError):
    """The cluster uses another object store."""


async def _generation_of(etcd: Etcd) -> Generation:
    kv, _ = await etcd.get(GENERATION_KEY)
    return Generation() if kv.value is None else decode(Generation, kv.key, kv.value)


async def has_store(etcd: Etcd, ownership: Ownership) -> bool:
    """Returns whether the store answers, and belongs to the generation of this etcd. Raises EtcdError."""
    generation = await _generation_of(etcd)
    with trio.move_on_after(RENEW_S), contextlib.suppress(CkptfsError):
        return await run_in_thread(ownership.belongs_to, generation, abandon_on_cancel=True)
    return False


async def agree_on_store(etcd: Etcd, mine: str) -> None:
    """Makes sure that all nodes of a cluster use the same store ("": none). Raises WrongClusterStore, EtcdError."""
    txn = Txn().require_absent(STORE_KEY).put(STORE_KEY, mine.encode())
    if mine:
        txn.put(WRITER_KEY, NOBODY)
    await etcd.txn(txn)
    kv, _ = await etcd.get(STORE_KEY)
    theirs = (kv.value or b"").decode(errors="replace")
    if theirs and theirs != mine:
        text = f"this cluster uses the store {theirs}: mount with --durable {theirs}"
        raise WrongClusterStore(text)
    if theirs != mine:
        text = f"this cluster has no store: mount without --durable {mine}"
        raise WrongClusterStore(text)
