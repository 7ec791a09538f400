"""A new `ckptfs mount` prefetches the newest checkpoint. The tests count the bytes that leave the store."""

import collections
import logging
import re

import pytest
import trio

from fs.types import SpaceUse
from mount.node.mount_prefetch import MAX_AGE_S
from tests.support.virtual.cluster import LEASE_S, _Arena, run
from tests.support.virtual.network import STORE

MIB = 1 << 20
SHARD_BYTES = 4 * MIB  # nodes do not copy a smaller file from each other
INITIALISES_S = 8.0
SHARDS = [f"b/run/step_20/__{rank}_0.distcp" for rank in range(6)]
ONCE = dict.fromkeys(SHARDS, SHARD_BYTES)


def limit_arenas(monkeypatch, size_bytes):
    def space(arena):
        used_bytes = sum(map(arena.allocated_bytes, arena.inodes()))
        arena.room = arena.room._replace(cache_bytes=size_bytes)
        return SpaceUse(size_bytes, used_bytes, arena.reserved_bytes)

    monkeypatch.setattr(_Arena, "space", space)


@pytest.fixture(autouse=True)
def _room_and_log(monkeypatch, caplog):
    limit_arenas(monkeypatch, 1024 * MIB)
    caplog.set_level(logging.INFO, "ckptfs.fetch")


def contents(key):
    return key.encode().ljust(SHARD_BYTES, b".")


class Bucket:
    """Has the runs of two users, of which b/run has saved last. *sent*: the bytes that it has sent, by key."""

    def __init__(self, cluster):
        self.cluster, self.sent, self.listed = cluster, collections.Counter(), []
        self.index_reads = 0  # each node reads a small file itself
        store = cluster.store
        read_into, list_keys = store.read_into, store.list

        def count_read(key, offset, buffer, etag):
            if key.endswith(".metadata"):
                self.index_reads += 1
            else:
                self.sent[key] += len(buffer)
            read_into(key, offset, buffer, etag)

        def count_list(prefix="", **options):
            self.listed.append(prefix)
            return list_keys(prefix, **options)

        store.read_into, store.list = count_read, count_list

    async def fill(self, shards=SHARDS):
        older = ["a/run/step_90/__0_0.distcp"], ["b/run/step_10/__0_0.distcp"]
        for keys in (*older, shards):
            await self.cluster.sleep(3600)
            for key in keys:
                self.cluster.store.put(key, contents(key), {})
            self.cluster.store.put(keys[0].rpartition("/")[0] + "/.metadata", b"index", {})

    async def add(self, names, pause_s=0.0):
        """Mounts nodes one by one, and gives them the time in which a job initialises."""
        nodes = []
        for name in names:
            nodes.append(await self.cluster.add(name))
            await self.idle(pause_s)
        await self.idle(INITIALISES_S)
        return nodes

    async def idle(self, length_s):
        with trio.move_on_after(length_s):
            await self.cluster.keep_timers_exact()

    def results(self, node):
        """Returns the MiB and the outcome of each share of a node."""
        line = re.compile(rf"\[{node}\] prefetched (\d+) MiB of \S+ in \S+ s: (.*)")
        matches = filter(None, map(line.search, self.cluster.log))
        return [(int(match[1]), match[2]) for match in matches]


def with_bucket(story, **settings):
    async def fill_and_run(cluster):
        bucket = Bucket(cluster)
        await bucket.fill()
        await story(bucket)

    run(fill_and_run, has_store=True, **settings)


async def load(nodes, keys=SHARDS):
    for rank, key in enumerate(keys):
        assert await nodes[rank * len(nodes) // len(keys)].read(key) == contents(key)


@pytest.mark.parametrize("pause_s", [0.0, 2.1, 15.0])
def test_each_byte_leaves_the_store_once_before_the_load(pause_s):
    """With pauses, the first nodes take the shares of later ones. The ranks are not where the names suggest."""

    async def story(bucket):
        bucket.cluster.network.delays_s[STORE] = 0.04
        nodes = await bucket.add("cab", pause_s)
        assert (bucket.sent, bucket.index_reads) == (ONCE, 3)
        for place, node in enumerate(sorted(nodes, key=lambda node: node.name)):
            arena = node.parts.core.open_files.arena
            for key in SHARDS[2 * place : 2 * place + 2]:
                assert arena.allocated_bytes((await node.stat(key)).ino) == SHARD_BYTES
        await load(nodes)
        for node in nodes:
            assert await node.read("b/run/step_20/.metadata") == b"index"
        assert (bucket.sent, bucket.index_reads) == (ONCE, 3)

    with_bucket(story)


def test_later_shares_search_only_the_run():
    async def story(bucket):
        await bucket.add("a")
        assert "a/run/" in bucket.listed
        await bucket.add("b")
        assert len(bucket.results("a")) == 2
        assert bucket.listed.count("a/run/") == 2

    with_bucket(story)


@pytest.mark.parametrize("kind", [{}, {"cluster": ""}], ids=["cluster", "single"])
@pytest.mark.parametrize("is_old", [False, True])
def test_only_a_recent_checkpoint_is_prefetched(kind, is_old):
    async def story(bucket):
        await bucket.cluster.sleep(MAX_AGE_S + (60 if is_old else -60))
        await bucket.add("a")
        assert bucket.sent == ({} if is_old else ONCE)

    with_bucket(story, **kind)


def test_a_final_model_is_not_prefetched():
    async def story(bucket):
        await bucket.cluster.sleep(3600)
        bucket.cluster.store.put("b/run/model.safetensors", contents("model"), {})
        await bucket.add("a")
        assert not bucket.sent

    with_bucket(story)


def test_read_only_mount_prefetches_nothing():
    async def story(bucket):
        await bucket.add("a")
        assert not bucket.sent

    with_bucket(story, cluster="", read_only=True)


@pytest.mark.parametrize("use", ["load", "save"])
def test_node_that_joins_a_used_cluster_prefetches_nothing(use):
    async def story(bucket):
        _, b = await bucket.add("ab")
        if use == "load":
            await load([b], SHARDS[:1])
        else:
            await b.write("c/model.pt", bytes(MIB))
        await bucket.idle(3 * LEASE_S)
        b.power_off()  # the other node may have the replicas
        await bucket.add("c")
        await bucket.idle(2 * LEASE_S)
        assert bucket.sent == ONCE
        assert (len(bucket.results("a")), bucket.results("c")) == (1, [])

    with_bucket(story)


@pytest.mark.parametrize("kind", [{}, {"cluster": ""}], ids=["cluster", "single"])
def test_mount_that_has_kept_its_arena_prefetches_nothing(kind):
    async def story(bucket):
        (node,) = await bucket.add("a")
        node.kill()
        await node.worker.ended.wait()
        await node.mount()
        await bucket.idle(2 * LEASE_S)
        assert bucket.sent == ONCE

    with_bucket(story, **kind)


def test_new_machines_on_the_same_etcd_prefetch_again():
    async def story(bucket):
        cluster = bucket.cluster
        cluster.network.bytes_per_s = 4 * MIB
        nodes = [await cluster.add(name) for name in "ab"]
        await cluster.until(lambda: bucket.sent)
        await nodes[0].write("c/step_1.pt", bytes(MIB))
        await cluster.until(lambda: bucket.results("b"))
        assert bucket.results("b")[0][1] == "the job no longer needs the rest"

        cluster.network.bytes_per_s = 1000 * MIB
        await nodes[0].ask("wait")
        await bucket.idle(LEASE_S)
        for node in nodes:
            node.power_off()
        await bucket.add("cd")
        await bucket.idle(2 * LEASE_S)
        assert bucket.results("d") == [(1, "done")]

    with_bucket(story)


def test_wrong_share_makes_room_for_the_right_one(monkeypatch):
    async def story(bucket):
        await bucket.add("b")
        assert bucket.results("b")[0][1] == "the rest does not fit into memory"
        await bucket.add("a")
        assert bucket.results("a") == [(12, "done")]
        assert bucket.results("b")[1] == (12, "done")

    limit_arenas(monkeypatch, 7 * SHARD_BYTES)
    with_bucket(story, transfers=1)


def test_requests_to_a_far_bucket_run_together():
    async def story(cluster):
        bucket, shards = Bucket(cluster), [f"b/run/step_20/__{n}_0.distcp" for n in range(32)]
        await bucket.fill(shards)
        cluster.network.delays_s[STORE] = 0.06  # in each direction
        await cluster.add("a")
        await cluster.until(lambda: bucket.sent)
        await bucket.idle(1.2)  # for ten requests, one after the other
        assert bucket.sent.keys() == set(shards)

    run(story, has_store=True, transfers=16)
