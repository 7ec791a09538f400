"""Nodes publish their records, and learn which other nodes are alive."""

import time
from pathlib import Path

import pytest
import trio
import trio.testing
from msgspec.structs import replace

from fs.metadata.database import Index
from replicator.cluster.cluster_state import ClusterState
from replicator.cluster.etcd import Etcd, Kv
from replicator.cluster.membership import STATISTICS_PER_S, Membership, has_turn, needs_update
from replicator.cluster.schema import NodeRecord, encode, node_key
from tests.support.nodes.etcd_model import FixedNode
from tests.support.services.etcd import EtcdCluster

RECORD = NodeRecord("a:1", "i", {"rack": "r"}, 100, 10, 0)


def test_important_changes_are_published_at_once() -> None:
    assert needs_update(None, RECORD, 0.0, 1000)
    assert not needs_update(RECORD, RECORD, 1e9, 1000)
    for change in (
        {"leaving": True},
        {"refuses_bytes": 5},
        {"has_memory_pressure": True},
        {"incarnation": "j"},
    ):
        assert needs_update(RECORD, replace(RECORD, **change), 0.0, 1000)


def test_statistics_are_published_less_often_in_large_clusters() -> None:
    fuller = replace(RECORD, used_bytes=20, lag_bytes=7, unreachable={"b": "?"})
    assert needs_update(RECORD, fuller, 0.2, 2)
    assert not needs_update(RECORD, fuller, 5.0, 1000)
    assert needs_update(RECORD, fuller, 60.0, 1000)


@pytest.mark.parametrize("members", [3, 128, 1000])
def test_nodes_take_turns_to_publish_statistics(members: int) -> None:
    def publishing(seconds: float) -> int:
        turns = (has_turn(f"n{node}", members, 7.0, 7.0 + seconds) for node in range(members))
        fuller = replace(RECORD, used_bytes=20)
        return sum(needs_update(RECORD, fuller, 1e9, members, is_turn) for is_turn in turns)

    assert publishing(10) * members < 2 * 10 * STATISTICS_PER_S
    assert publishing(members**2 / STATISTICS_PER_S + 0.001) == members


@pytest.mark.services
def test_lease_expires_while_the_machine_is_suspended(
    etcd: EtcdCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    suspended_s = 0.0
    clock = time.clock_gettime  # only CLOCK_BOOTTIME includes the time of a suspension

    def with_suspension(clock_id: int) -> float:
        return clock(clock_id) + suspended_s * (clock_id == time.CLOCK_BOOTTIME)

    async def scenario() -> None:
        nonlocal suspended_s
        state = ClusterState(Index(tmp_path / "index.sqlite"))
        client = Etcd(etcd.endpoints)
        member = Membership(client, "a", state, FixedNode(RECORD), 60)
        await member.refresh()
        assert member.has_valid_lease
        suspended_s = 60.0
        assert not member.has_valid_lease
        await member.leave()

    monkeypatch.setattr(time, "clock_gettime", with_suspension)
    trio.run(scenario)


@pytest.mark.services
def test_late_event_does_not_hide_a_node_that_has_returned(
    etcd: EtcdCluster, tmp_path: Path
) -> None:
    async def scenario() -> None:
        client = Etcd(etcd.endpoints, b"/returned/")
        one, two = (
            Membership(client, name, ClusterState(Index(tmp_path / name)), FixedNode(RECORD), 60)
            for name in "ab"
        )
        await one.refresh()
        await client.revoke(one.lease)
        _, revision = await client.get(node_key("a"))
        await one.refresh()  # with a new lease
        await two.read()
        await two._on_records([Kv(node_key("a"), None, revision)], 0)
        assert list(two.members) == ["a"]
        # etcd was restored from a backup, so its revisions begin again at an older one
        await two._on_records([], 3)
        await two._on_records([Kv(node_key("a"), encode(RECORD), 4)], 0)
        assert list(two.members) == ["a"]
        await one.leave()

    trio.run(scenario)


def test_late_answer_does_not_bring_back_a_dead_node(tmp_path: Path) -> None:
    records = [Kv(node_key("a"), encode(RECORD), 5)]

    class OvertakenEtcd(Etcd):
        async def get_range(self, *_: bytes) -> tuple[list[Kv], int]:
            await member._on_records([Kv(node_key("a"), None, 7)], 0)
            return records, 6

    state = ClusterState(Index(tmp_path / "index.sqlite"))
    member = Membership(OvertakenEtcd([("etcd.invalid", 2379)]), "b", state, FixedNode(RECORD), 60)
    trio.run(member._on_records, records, 5)
    trio.run(member.read)
    assert not member.members


def test_slow_answers_do_not_delay_the_next_heartbeat(tmp_path: Path) -> None:
    """On a busy link, heartbeats wait in the same queue as the contents of files."""
    began_s = []

    class SlowMember(Membership):
        async def refresh(self) -> None:
            began_s.append(trio.current_time())
            await trio.sleep(2)

    async def scenario() -> None:
        state = ClusterState(Index(tmp_path / "index.sqlite"))
        unused = Etcd([("etcd.invalid", 2379)])
        with trio.move_on_after(9):
            await SlowMember(unused, "a", state, FixedNode(RECORD), 10)._renew_regularly()

    trio.run(scenario, clock=trio.testing.MockClock(autojump_threshold=0))
    assert began_s == [0, 2.5, 5, 7.5]
