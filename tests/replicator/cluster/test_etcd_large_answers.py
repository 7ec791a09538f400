"""Requests and answers that exceed the frames and windows of HTTP/2, and gRPC's usual limit of 4 MiB."""

import pytest
import trio

from replicator.cluster.etcd import Etcd, Txn, below
from tests.support.waiting import DEADLINE_S

KEYS = [b"name/%03d" % number for number in range(330)]


@pytest.fixture
def client(etcd, monkeypatch, request):
    """A client with 5 MiB of keys."""
    monkeypatch.setattr("replicator.cluster.etcd_connections.WINDOW_BYTES", 1 << 20)
    monkeypatch.setattr("replicator.cluster.etcd.PAGE_KEYS", 300)
    monkeypatch.setattr(
        "replicator.cluster.etcd.REQUEST_S", 60.0
    )  # a busy machine needs long for 5 MiB
    client = Etcd(etcd.endpoints, f"/{request.node.name}/".encode(), give_up_s=60.0)

    async def fill():
        for start in range(0, len(KEYS), 30):
            txn = Txn()
            for key in KEYS[start : start + 30]:
                txn.put(key, key * 2000)
            await client.txn(txn)

    trio.run(fill)
    return client


def test_large_reads_come_in_pieces_of_one_revision(client):
    async def main():
        found, revision = await client.get_range(*below(b"name/"))
        assert [(kv.key, kv.value) for kv in found] == [(key, key * 2000) for key in KEYS]
        txn = Txn().get(b"name/007").get(*below(b"name/"), limit=320).get(b"missing")
        txn.get(*below(b"name/"), count_only=True)
        txn.get(*below(b"name/"), after_revision=found[0].revision)
        result = await client.txn(txn)
        assert result.found == [[found[7]], found[:320], [], [], found[30:]]
        assert result.succeeded and result.counts == (1, 330, 0, 330, 330)
        assert result.revision >= revision

    trio.run(main)


def test_a_watch_catches_up_with_large_changes(client):
    async def main():
        first, _ = await client.get(KEYS[0])
        batches = []

        async def on_change(kvs):
            batches.append([kv.key for kv in kvs])
            if kvs[-1].key == KEYS[-1]:
                scope.cancel()

        with trio.fail_after(DEADLINE_S), trio.CancelScope() as scope:
            await client.watch(*below(b"name/"), first.revision, on_change)
        assert [key for batch in batches for key in batch] == KEYS
        assert all(len(batch) % 30 == 0 for batch in batches)  # whole revisions

    trio.run(main)
