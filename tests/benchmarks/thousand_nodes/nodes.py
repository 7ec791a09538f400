"""Simulated nodes of a real cluster, all in one process.

Each has the product's metadata code and placement, a lease, the watches of a real node, and a port from which other
nodes read its files. It has no mount and copies no bytes: it confirms replicas and held versions when it hears of them.
Its files are holes.
"""

import contextlib
import os
from pathlib import Path

import msgspec
import trio

import mount
from fs.checkpoints.records import pack
from fs.safety_times import RENEWALS_PER_LEASE
from fs.threads import for_each
from fs.types import FH_INO_MASK
from mount.system.run_dir import loopback_secret
from replicator.cluster.etcd import Etcd, Kv, Txn, follow
from replicator.cluster.names.model import records
from replicator.cluster.schema import (
    NODES,
    RULES_KEY,
    WRITER_KEY,
    NodeRecord,
    encode,
    node_key,
    prefix_of,
)
from replicator.cluster.transport import messages
from replicator.cluster.transport.link import Link
from replicator.cluster.transport.loopback import LoopbackSecret
from replicator.replicas.copier import NOTES_PER_TXN
from replicator.replicas.peer_server import BROKEN
from replicator.replicas.placement import ReplicaSet
from replicator.saves.cluster import keys
from replicator.saves.cluster.keys import VACANCY_NEWS
from replicator.saves.keeper import NOTES
from tests.benchmarks.thousand_nodes.links import CountingUploader, digests_of
from tests.benchmarks.thousand_nodes.store import CountingStore
from tests.support.nodes.etcd_model import EtcdModel
from tests.support.nodes.offline_nodes import Node
from tests.support.services.etcd import Member

LEASE_S = 240  # so that one process can renew all leases
AT_ONCE = 8  # nodes that join or save
HOST = "127.0.0.1"


async def _ignore(kvs: list[Kv], all_at: int) -> None:
    pass


class SimulatedCluster:
    """The simulated nodes of the cluster *name*. `client` counts their requests, except renewals of leases."""

    def __init__(
        self, server: Member, name: str, directory: Path, store: CountingStore | None
    ) -> None:
        self.store = store
        self.file_bytes = 0  # of every file
        self.name = name
        self.server = server
        self.endpoint = endpoint = server.host, server.client_port
        self.directory = directory
        self.prefix = prefix_of(name)
        self.client = Etcd([endpoint], self.prefix, give_up_s=60)
        self.leases = Etcd([endpoint], self.prefix, give_up_s=60)
        self.watching = Etcd([endpoint], self.prefix, give_up_s=60)
        self.secret = LoopbackSecret.from_file(loopback_secret())
        self.nodes: dict[str, SimulatedNode] = {}
        self.replica_set = ReplicaSet({})
        self.watches = self.copies = self.served_bytes = 0
        self.uploaded: set[bytes] = set()  # as the writers' watches have reported

    @property
    def watched_bytes(self) -> int:
        return self.watching.watched_bytes

    async def start(
        self, nursery: trio.Nursery, count: int, kind: type[SimulatedNode] | None = None
    ) -> None:
        """Lets all nodes join, and then starts their watches."""
        nodes = [(kind or SimulatedNode)(self, number) for number in range(count)]
        for node in nodes:
            await node.begin()
        for node in nodes:
            await nursery.start(node.serve)
            self.nodes[node.name] = node
        self.place_on_members()
        for node in nodes:
            await node.start_watches()

    def place_on_members(self) -> None:
        self.replica_set = ReplicaSet({name: node.record for name, node in self.nodes.items()})

    async def save(self, directory: str, files: int) -> None:
        """Saves *files* files, as evenly as possible on all nodes."""
        nodes = list(self.nodes.values())

        async def save(rank: int) -> None:
            await nodes[rank % len(nodes)].save(f"{directory}/rank_{rank}.pt")

        await for_each(range(files), save, min(AT_ONCE, len(nodes)))


class SimulatedNode(Node):
    """One node of *cluster*."""

    directory_cache_s = 10.0  # a real node creates its files at once, not in turns with all others

    def __init__(self, cluster: SimulatedCluster, number: int) -> None:
        super().__init__(
            cluster.directory / f"{number}",
            EtcdModel(),
            f"n{number:04}",
            [],
            number,
            self.directory_cache_s,
        )
        self._cluster = cluster
        self._serving = trio.CancelScope()

    @property
    def etcd(self) -> Etcd:
        return self._cluster.client

    def _replace_transport(self) -> None:
        """Keeps no old versions: each hole would take memory, or a descriptor."""
        self.metadata.inodes.kept.keep = lambda attr: None

    async def serve(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Is a member of the cluster until `die`."""
        leases = self._cluster.leases
        async with trio.open_nursery() as self._tasks:
            await self._tasks.start(self.run)
            self._uploader = CountingUploader(self._cluster, self._tasks.start_soon)
            port = await self._tasks.start(self._listen)
            self.record = NodeRecord(
                f"{HOST}:{port}", self.name, arena_bytes=1 << 40, arena=self.number,
                release=mount.VERSION,
            )  # fmt: skip
            self._lease = await leases.grant(LEASE_S)
            await leases.txn(Txn().put(node_key(self.name), encode(self.record), self._lease))
            task_status.started()
            await self._stay_alive()

    async def _stay_alive(self) -> None:
        while True:
            await trio.sleep(LEASE_S / RENEWALS_PER_LEASE)
            assert await self._cluster.leases.keep_alive(self._lease), f"{self.name} has no lease"

    def _place_replica(self) -> None:
        placement = self._cluster.replica_set.of(self.name, [self.name], 1)
        self.holders = tuple(self._cluster.nodes[name].number for name in placement.holders)

    async def save(self, path: str) -> None:
        self._place_replica()
        await self._write_hole(path)

    async def _write_hole(self, path: str) -> None:
        fh = await self.open_file(path)
        with self.arena.opened(fh & FH_INO_MASK, os.O_WRONLY) as fd:
            os.ftruncate(fd, self._cluster.file_bytes)
        await self.vfs.flush(fh)
        await self.vfs.release(fh)

    async def die_in_save(self, path: str) -> None:
        """Saves a file that no other node gets, and ends the lease."""
        self._serving.cancel()
        self.holders = (self.number,)
        await self._write_hole(path)
        self._tasks.cancel_scope.cancel()
        await self._cluster.leases.revoke(self._lease)
        del self._cluster.nodes[self.name]
        self._cluster.place_on_members()

    # other nodes

    async def _listen(self, task_status: trio.TaskStatus[int]) -> None:
        (listener,) = await trio.open_tcp_listeners(0, host=HOST)
        task_status.started(listener.socket.getsockname()[1])
        with self._serving:
            await trio.serve_listeners(self._answer, [listener])

    async def _answer(self, stream: trio.SocketStream) -> None:
        cluster = self._cluster
        hello = messages.Hello(messages.VERSION, cluster.name, self.name)
        with contextlib.suppress(*BROKEN):
            link = await Link.accept(cluster.secret, hello, stream)
            while True:
                answer = await self._answer_to(await link.receive())
                if isinstance(answer, bytes):
                    await link.send(messages.Chunk(len(answer)), answer)
                else:
                    await link.send(answer or messages.Refusal("not simulated", retry=False))

    async def _answer_to(self, request: messages.Message) -> messages.Message | bytes | None:
        size = self._cluster.file_bytes
        match request:
            case messages.Poll():
                return msgspec.msgpack.encode(await self._uploader.answer(request))
            case messages.Describe():
                digests = digests_of(size, request.ino)
                return messages.Description(size, digests.block_bytes, digests.blocks)
            case messages.Fetch() if request.offset == size:
                return digests_of(size, request.ino).pieces
            case messages.Fetch():
                self._cluster.served_bytes += request.size_bytes
                return bytes(request.size_bytes)
            case messages.FetchSmall():
                file = messages.SmallFile(bytes(size), digests_of(size, 0).whole)
                return msgspec.msgpack.encode([file] * len(request.files))
        return None

    # watches

    async def start_watches(self) -> None:
        _, revision = await self.etcd.get(NODES)
        for head, on_change in (
            (records.inbox_key(self.number), self._on_notes),
            (keys.arena_key(keys.HOLD, self.number), self._on_orders),
            (records.object_key(self.number), self._on_objects),
            (NODES, None),
            (WRITER_KEY, None),
            (RULES_KEY, None),
            (keys.record_key(NOTES), None),
            (VACANCY_NEWS, None),
        ):
            self._tasks.start_soon(
                follow, self._cluster.watching, head, on_change or _ignore, revision
            )
            self._cluster.watches += 1

    async def _on_notes(self, kvs: list[Kv], all_at: int) -> None:
        notes = [kv for kv in {kv.key: kv for kv in kvs}.values() if kv.value is not None]
        for start in range(0, len(notes), NOTES_PER_TXN):
            txn, copies = Txn(), 0
            for kv in notes[start : start + NOTES_PER_TXN]:
                record = records.decode(kv.key, kv.value)
                txn.require_revision(kv.key, kv.revision).delete(kv.key)
                if record.links and self.number in record.holders:
                    txn.put(records.copy_key(record.ino, self.number), encode(record.version))
                    copies += 1
            await self.etcd.txn(txn)
            self._cluster.copies += copies

    async def _on_orders(self, kvs: list[Kv], all_at: int) -> None:
        for kv in {kv.key: kv for kv in kvs}.values():
            if holds := keys.value_of(list[keys.Hold], kv):
                answer = keys.arena_key(keys.HELD, *keys.parse_arena_key(kv.key))
                report = pack(keys.HoldReport(frozenset(hold.id for hold in holds)))
                await self.etcd.txn(Txn().require_present(kv.key).put(answer, report))

    async def _on_objects(self, kvs: list[Kv], all_at: int) -> None:
        self._cluster.uploaded.update(kv.key for kv in kvs if kv.value is not None)
