"""Passthrough hides writes and msync. If that costs order or time, a warning names a remedy that works."""

import os

import pytest

from replicator.cluster.names.old_versions import lost_lines
from tests.replicator.replicas.simulated.test_lost_versions import start, warnings
from tests.replicator.replicas.simulated.test_sync_order import EDIT, LARGE, NEW, SyncedFile, lose
from tests.support.virtual.cluster import run

pytestmark = pytest.mark.long
SLOW_CALLS = "calls wait while run/frames is searched"


@pytest.fixture(autouse=True)
def small_budget(monkeypatch):
    monkeypatch.setattr(lost_lines, "MAX_SEARCHED_BYTES", 10 * LARGE)


@pytest.mark.parametrize("remedy", [None, "fsync", "r+"])
def test_an_msync_survives_or_has_a_warning(remedy):
    async def story(cluster):
        writer, other = await start(cluster)
        file = SyncedFile(writer, "frames", has_passthrough=True)
        await file.begin(EDIT if remedy == "r+" else EDIT | os.O_TRUNC, 0)
        await file.calls.truncate(0, LARGE)
        for _ in range(5):
            await cluster.sleep(12)
            await file.write(LARGE, at=0, call="store")
            await (file.sync() if remedy == "fsync" else file.calls.msync(0))
        assert ("hides its msync" in warnings(writer)) == (remedy is None)
        await lose(cluster, writer)
        assert await file.is_on(other) or remedy is None

    run(story)


@pytest.mark.parametrize("flags", [EDIT | os.O_TRUNC, EDIT])
def test_repeated_searches_of_an_idle_array_are_reported(flags):
    async def story(cluster):
        writer, _ = await start(cluster)
        await SyncedFile(writer, "frames", has_passthrough=True).begin(flags)
        await cluster.sleep(60)
        await writer.write("run/first.png", b"pixels")
        assert not warnings(writer)
        for number in range(20):
            await writer.write(f"run/{number}.png", b"pixels")
        assert (SLOW_CALLS in warnings(writer)) == (flags != EDIT)

    run(story)


@pytest.mark.parametrize("flags", [NEW, os.O_WRONLY | os.O_APPEND])
def test_fsyncs_that_hash_a_whole_file_are_reported(flags):
    async def story(cluster):
        writer, _ = await start(cluster)
        file = await SyncedFile(writer, "frames", has_passthrough=True).begin(flags)
        for _ in range(25):
            await file.write(100)
            await file.sync()
        assert (SLOW_CALLS in warnings(writer)) == (flags == NEW)

    run(story)


def test_o_sync_beside_an_earlier_open_is_ordered_on_its_node():
    async def story(cluster):
        writer, other = await start(cluster)
        file = SyncedFile(writer, "frames", has_passthrough=True)
        await file.calls.open(1, file.path, NEW | os.O_CREAT)
        await file.begin(NEW | os.O_SYNC)
        await writer.makedirs("run/done")
        assert "passthrough hides O_SYNC" in warnings(writer)
        await lose(cluster, writer)
        assert await file.is_on(other)

    run(story)


@pytest.mark.parametrize("name", ["md.npy", "model.h5"])
def test_a_change_waits_for_a_filled_array_but_for_no_save(name):
    async def story(cluster):
        writer, other = await start(cluster)
        file = await SyncedFile(writer, name, has_passthrough=True).begin(EDIT | os.O_TRUNC)
        await file.write(1000, at=0, call="store")
        await writer.makedirs("run/done")
        await lose(cluster, writer)
        assert await file.is_on(other) == (name == "md.npy")

    run(story)
