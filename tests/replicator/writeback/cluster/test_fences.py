"""Fencing: only the elected node publishes to the object store, and the last copy of a file is never dropped."""

import random
from pathlib import Path
from types import SimpleNamespace
from typing import cast
from unittest import mock

import pytest
import trio
import trio.testing

from fs.types import Attr
from replicator.cluster.cluster_state import ClusterState
from replicator.cluster.etcd import Etcd, Txn
from replicator.cluster.membership import Membership
from replicator.cluster.names.model.records import copy_key, decode, encode, name_key, object_of
from replicator.cluster.schema import WRITER_KEY, NodeRecord, node_key
from replicator.replicas.locations import ReplicaLocations
from replicator.replicas.replica_space import ReplicaSpace
from replicator.writeback.cluster.leader import Leader
from replicator.writeback.cluster.store_records import StoreRecords
from tests.support.nodes.durable_node import DurableNode, contents, run
from tests.support.nodes.etcd_model import EtcdModel, FixedNode, ModelClient
from tests.support.nodes.memory_store import MemoryStore
from tests.support.nodes.offline_nodes import Node

ARENAS = {1: "a", 2: "b", 3: "c"}


def connect_to(model: EtcdModel) -> Etcd:
    return cast("Etcd", ModelClient(model, random.Random(1)))


def space_of(node: Node, arenas: dict[int, str]) -> ReplicaSpace:
    """Returns the `ReplicaSpace` of a node that considers the nodes with *arenas* alive."""
    counts = SimpleNamespace(replicas_of=lambda ino: 1)
    peers = SimpleNamespace(is_failing=lambda node: False, is_late=lambda node: False)
    locations = ReplicaLocations(node.metadata, SimpleNamespace(arenas=arenas), counts, peers)
    locations.confirms = mock.AsyncMock(side_effect=lambda arena, record: arena in arenas)
    cache = node.parts.cache.manager
    return ReplicaSpace(node.metadata, locations, cache, share=0.1, is_promised=lambda ino: False)


@pytest.mark.parametrize("lost", ["none", "writer", "writer-unnoticed"])
def test_two_holders_never_both_drop_the_last_copies(tmp_path: Path, lost: str) -> None:
    """Both need the memory at the same time, and each of them relies on the other's copy."""
    model, nodes = EtcdModel(), []
    for name in "abc":
        nodes.append(Node(tmp_path / name, model, name, nodes, 1))

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            for node in nodes:
                node.holders = (1, 2, 3)
                await node.begin()
                await nursery.start(node.run)
            writer, *others = nodes
            await writer.write_file("f", b"contents")
            place = 1, b"f"
            record = decode(b"name/", model.keys[name_key(place)][0])
            arenas = {
                number: name for number, name in ARENAS.items() if number > 1 or lost != "writer"
            }
            for number, name in ARENAS.items():
                if number > 1 or lost == "none":
                    model.txn(Txn().put(node_key(name), b""))
                if number > 1:
                    copy = copy_key(record.ino, number)
                    model.txn(Txn().put(copy, encode(record.version)))
            dropped = []

            async def drop(node: Node) -> None:
                attr = cast("Attr", await node.find("f"))
                if await space_of(node, arenas)._drop(attr.ino):
                    dropped.append(node.name)

            async with trio.open_nursery() as both:
                for node in others:
                    both.start_soon(drop, node)
            left = decode(b"name/", model.keys[name_key(place)][0]).holders
            assert set(left) == {1, 2, 3} - {node.number for node in others if node.name in dropped}
            assert len(dropped) == {"none": 2, "writer": 1}.get(lost, 0)
            nursery.cancel_scope.cancel()
        for node in nodes:
            node.close()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def recorded(model: EtcdModel) -> set[str]:
    """Returns the objects that are recorded in etcd."""
    return {object_of(key)[1] for key in model.keys if key.startswith(b"object/")}


def test_only_the_elected_node_publishes(tmp_path: Path) -> None:
    async def main() -> None:
        model, store = EtcdModel(), MemoryStore()
        node = DurableNode(tmp_path, store)
        records = StoreRecords(
            node.transfer, node.publisher, node.parts.uploads.notices, lambda found: None
        )
        records.begin()
        etcd = connect_to(model)
        membership = Membership(
            etcd, "a", ClusterState(node.index), FixedNode(NodeRecord("", "1")), lease_s=60.0
        )
        view = SimpleNamespace(catch_up=trio.lowlevel.checkpoint, is_offline=lambda: False)
        node.transfer.commits = Leader(
            etcd, "a@1", 1, membership, records, node.publisher, view, 60.0
        )
        async with node.running():
            await node.write("early", b"1")
            await trio.sleep(0.3)
            assert contents(store) == {}  # it is not elected
            records.is_publisher = True
            await trio.sleep(0.3)
            assert contents(store) == {}  # its lease may have expired
            membership._valid_until_s = trio.current_time() + 60
            model.txn(Txn().put(WRITER_KEY, b"a@1"))
            with trio.fail_after(10):
                while "early" not in recorded(model):  # noqa: ASYNC110
                    await trio.sleep(0.01)
            # another node is elected, and this one does not know it yet
            model.txn(Txn().put(WRITER_KEY, b"b@1"))
            await node.write("late", b"2")
            await trio.sleep(0.5)
            assert set(contents(store)) == {"early"}
            assert "late" not in recorded(model)
        node.close()

    run(main)
