"""The elected node reads all names in short steps, and needs no row of a deleted name to restore etcd."""

import copy
import itertools

import pytest
import trio

from replicator.cluster.names.cache import trimming
from replicator.cluster.names.cluster_metadata import ClusterMetadata
from replicator.cluster.names.model.records import name_key
from tests.benchmarks.many_names import fill_etcd, until_published
from tests.cluster.simulation.growth import REST_S
from tests.replicator.cluster.names.test_large_listings import StepCosts
from tests.support.virtual.clock import VirtualClock
from tests.support.virtual.cluster import run


def rows_of_deleted(node):
    query = "SELECT count(*) FROM record WHERE value IS NULL"
    return node.parts.vfs.index.db.execute(query).fetchone()[0]


def back_up(cluster):
    model = cluster.etcd.model
    keys = {key: value for key, value in model.keys.items() if not model._leased.get(key)}
    return keys, copy.copy(model.history)


def restore(cluster, backup):
    cluster.etcd.lose_data()
    model = cluster.etcd.model
    model.keys.update(backup[0])
    model.history, model.revision = backup[1], len(backup[1]) - 1
    for watch in cluster.etcd.watches:
        watch.moved.set()  # its connection closes


def test_no_step_of_a_takeover_grows_with_the_names(monkeypatch):
    monkeypatch.setattr("replicator.cluster.names.cache.listings.LEARNED_AT_ONCE", 16)
    ticks = itertools.count()  # slices end by this clock
    monkeypatch.setattr(VirtualClock, "perf_counter", lambda clock: next(ticks) / 10_000)

    def most_statements(count):
        async def story(cluster):
            first, second = await cluster.add(), await cluster.add()
            await until_published(cluster, first)
            first.kill()
            fill_etcd(cluster, count)
            costs = StepCosts(second.parts.vfs)
            trio.lowlevel.add_instrument(costs)
            await until_published(cluster, second)
            await cluster.sleep(REST_S)
            assert len(second.parts.core.objects.all()) > count
            return costs.most

        return run(story, has_store=True)

    assert most_statements(1800) < 1.5 * most_statements(600)


@pytest.mark.parametrize("has_store", [True, False])
def test_a_restore_of_etcd_revives_no_forgotten_name(has_store, monkeypatch):
    monkeypatch.setattr(trimming, "MAX_DELETED", 0)

    async def story(cluster):
        elected, writer = await cluster.add("a"), await cluster.add("b")
        for path in ("kept", "deleted", "old", "gone/file", "last", "linked/last"):
            await writer.write(path, path.encode())
        await cluster.sleep(10)
        backup = back_up(cluster)
        await writer.remove("deleted")
        await writer.remove("gone")
        await writer.rename("old", "new")
        await writer.rename("last", "previous")
        await writer.write("last", b"newer")
        await cluster.sleep(REST_S)
        assert rows_of_deleted(elected) == rows_of_deleted(writer) == 0
        restore(cluster, backup)
        await cluster.sleep(90)
        fresh = await cluster.add("c")
        assert await fresh.walk() == ["kept", "last", "linked/", "linked/last", "new", "previous"]
        contents = [await fresh.read(path) for path in ("kept", "last", "new", "previous")]
        assert contents == [b"kept", b"newer", b"old", b"last"]

    run(story, has_store=has_store)


def test_a_name_from_after_the_restore_is_not_deleted(monkeypatch):
    settle = ClusterMetadata.settle

    async def settle_slowly(metadata):
        await settle(metadata)
        await trio.sleep(3)  # meanwhile the elected node reads all names

    async def story(cluster):
        elected, writer = await cluster.add("a"), await cluster.add("b")
        await cluster.sleep(10)
        backup = back_up(cluster)
        for number in range(40):
            await writer.write(f"lost{number % 10}", b"%d" % number)
        await writer.remove("lost0")
        await cluster.sleep(REST_S)
        followed = cluster.etcd.model.revision
        for node in (elected, writer):
            node.freeze()
        restore(cluster, backup)
        newcomer = await cluster.add("c")  # it cannot know that etcd has lost data
        await newcomer.write("run/later", b"contents")
        assert cluster.etcd.model.keys[name_key((1, b"run"))][2] < followed
        for node in (elected, writer):
            node.heal()
        monkeypatch.setattr(ClusterMetadata, "settle", settle_slowly)
        await cluster.sleep(120)
        assert elected.parts.core.paths.find("run/later") is not None
        assert await writer.read("run/later") == b"contents"

    run(story)


def test_directories_removed_from_a_large_parent_are_forgotten(monkeypatch):
    monkeypatch.setattr(trimming, "MAX_DELETED", 0)

    async def story(cluster):
        writer, reader = await cluster.add("a"), await cluster.add("b")
        for name in ("kept1", "kept2", "kept3", "removed"):
            await writer.write(f"runs/{name}/empty", b"")
        removed = await reader.stat("runs/removed")
        kept = await reader.stat("runs/kept1/empty")
        await reader.stat("runs/removed/empty")
        await cluster.sleep(10)
        await writer.remove("runs/removed")
        await cluster.sleep(2 * REST_S)
        index, cache = reader.parts.vfs.index, reader.parts.cluster.names.metadata.cache
        assert (index.attr(removed.ino), cache.remembered(removed.ino)) == (None, None)
        assert index.attr(kept.ino) is not None

    run(story)
