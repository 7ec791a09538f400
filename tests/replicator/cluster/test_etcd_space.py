"""Compaction of etcd's history, and an etcd that is out of space."""

import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
import trio

from fs.metadata.database import Index
from replicator.cluster import etcd_space
from replicator.cluster.cluster_state import ClusterState
from replicator.cluster.etcd import Etcd, OutOfSpace, Txn
from replicator.cluster.etcd_space import REMEDY, EtcdSpace
from replicator.cluster.membership import Membership
from replicator.cluster.schema import NodeRecord
from tests.support.nodes.etcd_model import FixedNode
from tests.support.services.etcd import EtcdCluster
from tests.support.waiting import DEADLINE_S

pytestmark = pytest.mark.services
MIB = 1 << 20
QUOTA_BYTES = 16 * MIB


@pytest.fixture
def small_etcd(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[EtcdCluster]:
    # By default etcd updates its size every 100 ms. A fast machine writes half of this quota in that time.
    monkeypatch.setenv("ETCD_BACKEND_BATCH_LIMIT", "1")
    cluster = EtcdCluster(tmp_path / "etcd", quota_bytes=QUOTA_BYTES)
    yield cluster
    cluster.close()


def follow_remedy(cluster: EtcdCluster) -> None:
    """Runs the commands that the error message recommends."""
    host, port = cluster.endpoints[0]
    for command in re.findall("`(.+?)`", REMEDY):
        subprocess.run(
            [*command.split(), "--endpoints", f"{host}:{port}"],
            env={"ETCDCTL_API": "3", "PATH": "/usr/bin:/usr/local/bin"}, check=True, timeout=DEADLINE_S,
        )  # fmt: skip


def test_history_does_not_fill_etcd(
    small_etcd: EtcdCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(etcd_space, "GROWTH_BYTES", MIB)

    async def main() -> None:
        client, index = Etcd(small_etcd.endpoints), Index(tmp_path / "index.sqlite")
        record = NodeRecord("a:1", "i")
        member = Membership(client, "a", ClusterState(index), FixedNode(record), 60)
        await member.refresh()
        member.members = {"a": record}  # normally set by the watch
        space = EtcdSpace(client, index, member)

        async def write(count: int) -> None:
            for _ in range(count):
                await client.txn(Txn().put(b"/same", bytes(400_000)))

        for _ in range(28):  # in total twice the quota, always to the same key
            await write(3)
            await space.check()
        assert space.quota_bytes == QUOTA_BYTES
        assert space.status is not None
        assert not space.status.is_full
        # without EtcdSpace.check nothing is compacted
        with pytest.raises(OutOfSpace):
            await write(100)
        await space.check()
        assert space.status.is_full
        follow_remedy(small_etcd)
        await write(1)
        await space.check()
        assert not space.status.is_full

    trio.run(main)


@pytest.mark.parametrize(
    ("other_key", "may_compact", "compacts"),
    [
        (b"/ckptfs/other-cluster/k", True, True),
        (b"/ckptfs/other-cluster/k", False, False),
        (b"/before", True, False),
        (b"/registry/pods", True, False),
    ],
)
def test_history_is_compacted_every_five_minutes(
    small_etcd, tmp_path, monkeypatch, other_key, may_compact, compacts
) -> None:
    """Only the elected node compacts, and it keeps the last five minutes. Other programs keep their history."""
    compacted: list[tuple[str, int]] = []

    async def main() -> None:
        await Etcd(small_etcd.endpoints).txn(Txn().put(other_key, b""))
        client, index = Etcd(small_etcd.endpoints, b"/ckptfs/c/"), Index(tmp_path / "index.sqlite")
        record = NodeRecord("a:1", "i")
        members = [
            Membership(client, name, ClusterState(index), FixedNode(record), 60) for name in "ab"
        ]
        for member in (*members, *members):
            await member.refresh()
            member.members = dict.fromkeys("ab", record)
        spaces = [EtcdSpace(client, index, each, may_compact=may_compact) for each in members]
        first = (await client.txn(Txn().put(b"/compacted", b"1"))).revision
        for _ in range(round(etcd_space.COMPACT_INTERVAL_S / etcd_space.CHECK_INTERVAL_S)):
            for name, space in zip("ab", spaces, strict=True):
                compact = client.compact

                async def note(revision: int, name: str = name) -> None:
                    compacted.append((name, revision))
                    await compact(revision)  # noqa: B023

                with monkeypatch.context() as patch:
                    patch.setattr(client, "compact", note)
                    await space.check()
            await client.txn(Txn().put(b"/compacted", b"2"))
        assert compacted == ([("a", first)] if compacts else [])

    trio.run(main)
