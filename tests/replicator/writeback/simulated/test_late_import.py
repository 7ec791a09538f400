"""All nodes of a new cluster import the store, and the first one serves files while another is still at it."""

import pytest
import trio

from fs.storage.directory.store import DirectoryStore
from replicator.writeback.cluster.bucket_import import Importer
from tests.support.virtual.cluster import run

pytestmark = pytest.mark.slow

LONG = pytest.mark.long
BEFORE = {
    "deleted": b"1",
    "empty": b"",
    "new": b"2",
    "old": b"3",
    "removed/file": b"4",
    "run/file": b"5",
    "tickets/1": b"",
    "tickets/2": b"6",
}
AFTER = {"done-1": b"", "done-2": b"6", "moved/file": b"5", "old": b"2"}


async def change_names(node):
    for path in ("deleted", "empty", "removed/file"):
        await node.remove(path)
    await node.rmdir("removed")
    await node.rename("new", "old")
    await node.rename("run", "moved")
    await node.rename("tickets/1", "done-1")
    await node.rename("tickets/2", "done-2")


@pytest.mark.parametrize("pause_s", [0, pytest.param(60, marks=LONG)])
@pytest.mark.parametrize("is_bucket", [True, pytest.param(False, marks=LONG)])
def test_late_import_brings_no_name_back(monkeypatch, tmp_path, is_bucket, pause_s):
    """*pause_s*: whether the store has the changes when the late node goes on."""
    has_read, may_go_on, create = trio.Event(), trio.Event(), Importer._create

    async def create_late(importer, objects):
        if not has_read.is_set():
            has_read.set()
            await may_go_on.wait()
        await create(importer, objects)

    monkeypatch.setattr(Importer, "_create", create_late)

    async def story(cluster):
        if not is_bucket:
            cluster.store = DirectoryStore(str(tmp_path))
        for key, data in BEFORE.items():
            cluster.store.put(key, data, {})
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cluster.add, "late")
            await has_read.wait()
            await change_names(await cluster.add("first"))
            await cluster.sleep(pause_s)
            may_go_on.set()
        for wait_s in (0, 60):
            await cluster.sleep(wait_s)
            for node in cluster.nodes:
                assert await node.listdir("") == ["done-1", "done-2", "moved/", "old", "tickets/"]
                assert await node.listdir("tickets") == []
                assert {path: await node.read(path) for path in AFTER} == AFTER
        stored = {one.key for one in cluster.store.list("", deep=True).objects}
        assert stored & {*BEFORE, *AFTER} == set(AFTER)

    run(story, has_store=True)
