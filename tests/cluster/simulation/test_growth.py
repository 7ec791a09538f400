"""Nothing grows with the number of saves. `python -m tests.cluster.simulation.growth` runs any number of them."""

from types import SimpleNamespace

import pytest
import trio

from mount.daemon import worker
from replicator.cluster.gathering import Gathering
from replicator.cluster.names.model.records import Found, name_key
from tests.cluster.simulation.growth import BURST, DATA, LAYOUTS, REST_S, measure
from tests.support.virtual.cluster import run
from tests.support.virtual.writer import Process


@pytest.mark.parametrize("has_store", [True, pytest.param(False, marks=pytest.mark.long)])
def test_nothing_grows_with_the_number_of_saves(has_store):
    assert measure("top_level", 8, 28, has_store=has_store).grown == {}


def test_nothing_grows_if_deletions_overtake_the_copies():
    assert measure("files", 10, 120, pause_s=0, bytes_per_s=2e6).grown == {}


def test_no_inode_stays_if_many_deletions_overtake_the_watch_of_names(monkeypatch):
    async def gather(gathering, arrived, poll):
        await trio.sleep(5 if arrived[0].key.startswith(b"name/") else 0)

    async def story(cluster):
        holder, writer = await cluster.add(), await cluster.add()
        await cluster.sleep(20)
        inos = []
        for name in "abcdefgh":
            await writer.write(name, DATA)
            inos.append((await writer.stat(name)).ino)
            await writer.remove(name)
        await cluster.sleep(REST_S)
        assert holder.is_elected
        assert not any(map(holder.parts.vfs.index.attr, inos))

    monkeypatch.setattr(Gathering, "gather", gather)
    monkeypatch.setattr("replicator.cluster.names.cache.record_cache._MAX_REMOVED", 2)
    run(story, has_store=True)


def test_nothing_grows_if_replacements_overtake_the_uploads():
    assert measure("one_name", 10, 80, burst=BURST).grown == {}


@pytest.mark.long
@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("options", [{}, {"has_store": False}, {"cluster": ""}], ids=str)
def test_nothing_grows_in_any_layout(layout, options):
    growth = measure(layout, 20, 70, **options)
    assert (growth.grown, growth.alarms) == ({}, [])


@pytest.mark.long
def test_nothing_grows_in_thousands_of_saves():
    growth = measure("files", 1000, 3000, burst=BURST)
    assert (growth.grown, growth.alarms) == ({}, [])


def test_garbage_is_collected_while_a_log_is_open(monkeypatch):
    collections = []
    monkeypatch.setattr(worker, "gc", SimpleNamespace(collect=lambda: collections.append(None)))

    async def story(cluster):
        node = await cluster.add()
        await Process(node).begin("train.log", b"step 1\n")
        cluster.nursery.start_soon(node.worker.call, worker._sweep, node.parts, node.run_dir)
        await cluster.sleep(2 * worker.GC_PERIOD_S)
        assert collections

    run(story)


def test_a_held_version_keeps_its_checksums():
    async def story(cluster):
        node, _ = await cluster.add(), await cluster.add()
        await node.write("run/step_1.pt", DATA)
        await node.ask("wait", until="replicated")
        await cluster.sleep(10)
        attr, vfs = await node.stat("run/step_1.pt"), node.parts.vfs
        await node.remove("run/step_1.pt")
        await cluster.sleep(130)
        assert vfs.index.attr(attr.ino) is None
        assert node.parts.core.objects.digests(attr.ino, attr.version) is not None

    run(story)


def test_a_late_answer_revives_no_forgotten_name():
    async def story(cluster):
        writer, _ = await cluster.add(), await cluster.add()
        metadata = (await cluster.elected()).parts.cluster.names.metadata
        for name in ("deleted", "kept"):
            await writer.write(name, b"contents")
        key, model = name_key((1, b"deleted")), cluster.etcd.model
        late = Found(key, model.keys[key][0], model.keys[key][2], model.revision)
        await writer.remove("deleted")
        await cluster.sleep(200)
        assert not metadata.index.db.execute("SELECT 1 FROM record WHERE key=?", (key,)).fetchall()
        metadata.inodes.learn([late])
        assert [entry.name for entry in metadata.index.children(1, 0, 10)] == [b"kept"]

    run(story, has_store=True)
