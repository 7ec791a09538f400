"""A marker is synced under a temporary name, closed and renamed. The record of its close reaches the keeper last."""

import pytest
import trio

from replicator.saves.cluster.writer_records import WriterRecords
from tests.support.virtual.cluster import run
from tests.support.virtual.writer import Process


@pytest.mark.parametrize("marker", ["meta.json", "DONE"])
def test_the_save_gets_its_manifest(marker, monkeypatch):
    on_rows = WriterRecords._on_rows

    async def late(*arguments):
        await trio.sleep(1)
        await on_rows(*arguments)

    async def story(cluster):
        _, node = [await cluster.add() for _ in range(2)]
        job = Process(node)
        await job.write("run/last/model.pt", b"w" * 70_000)
        fh = await job.begin(f"run/last/{marker}.tmp", b"{}")
        await job.sync(fh)
        await cluster.sleep(5)
        await job.close(fh)
        await job.rename(f"run/last/{marker}.tmp", f"run/last/{marker}")
        await cluster.sleep(30)
        (manifest,) = cluster.store.list(".ckptfs-tier/manifests/series/").objects
        return cluster.store._objects[manifest.key].data

    monkeypatch.setattr(WriterRecords, "_on_rows", late)
    manifest = run(story, has_store=True, rules=[{"path": "run", "commit": marker}])
    assert f"run/last/{marker}".encode() in manifest
