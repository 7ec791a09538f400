"""No outage fails a lookup or a listing, or shortens its answer: `os.path.isfile` and `glob` would hide that."""

import os
from functools import partial

import pytest
import trio

from fs.storage import store_size
from fs.storage.base import StoreFailed, StoreRefused
from fs.storage.directory.store import DirectoryStore
from mount.system.run_dir import RunDir
from replicator.cluster.etcd import Compacted, OutOfSpace
from tests.support.virtual.cluster import run
from tests.support.virtual.network import ETCD, STORE

OUTAGE_S = 90  # longer than read_timeout_s
FILES = ["latest", "train.log"]


def fill(store, names=FILES):
    for name in names:
        store.put(f"run/{name}", b"1\n", {})


async def single_mount(cluster, patch, tmp_path):
    fill(cluster.store)
    return await cluster.add(cluster="")


async def reader(cluster, patch, tmp_path):
    """It has listed the run before the newest files appeared."""
    fill(cluster.store, FILES[1:])
    node = await cluster.add(cluster="", read_only=True)
    assert await node.listdir("run") == FILES[1:]
    fill(cluster.store)
    return node


async def job_on_large_directory(cluster, patch, tmp_path):
    patch.setattr(RunDir, "is_of_job", lambda run: True)
    patch.setattr(store_size, "SMALL_NAMES", 0)
    (tmp_path / "run").mkdir()
    for name in FILES:
        (tmp_path / "run" / name).write_text("1\n")
    cluster.store = DirectoryStore(str(tmp_path))
    return await cluster.add()


async def cluster_node(cluster, patch, tmp_path):
    """Another node has the right to the log."""
    node, writer = await cluster.add(), await cluster.add()
    await writer.write("run/latest", b"1\n")
    for _ in range(3):
        await append(writer)
        await cluster.sleep(0.3)
    assert writer.parts.cluster.catalog.logs_with_rights()
    return node


async def append(node):
    fh = await node.open("run/train.log", os.O_APPEND)
    node.append(fh, b"1\n")
    await node.close_file(fh)


def cut(link, cluster, node, patch):
    node.cut(link)


def fail_store(error, cluster, node, patch):
    def fail(*args, **options):
        raise error

    for name in ("head", "list", "readable_keys_in"):
        patch.setattr(cluster.store, name, fail, raising=False)


def reject_requests(cluster, node, patch):
    async def reject(txn):
        await trio.lowlevel.checkpoint()
        raise Compacted(0)

    patch.setattr(node.parts.cluster.access.etcd, "txn", reject)


def fill_etcd(cluster, node, patch):
    def answer(path, body):
        if any("request_put" in one for one in body.get("success", ())):
            raise OutOfSpace
        return works(path, body)

    works = cluster.etcd.answer
    patch.setattr(cluster.etcd, "answer", answer)


OUTAGES = {
    "silent store": (single_mount, partial(cut, STORE)),
    "broken store": (single_mount, partial(fail_store, StoreFailed("Stale file handle"))),
    "expired keys": (single_mount, partial(fail_store, StoreRefused("ExpiredToken"))),
    "reader": (reader, partial(cut, STORE)),
    "import": (job_on_large_directory, partial(fail_store, StoreRefused("it is unmounted"))),
    "silent etcd": (cluster_node, partial(cut, ETCD)),
    "rejecting etcd": (cluster_node, reject_requests),
    "full etcd": (cluster_node, fill_etcd),
}


@pytest.mark.parametrize("outage", OUTAGES)
def test_a_look_outlasts_each_outage(outage, monkeypatch, tmp_path):
    mount, fail = OUTAGES[outage]

    async def story(cluster):
        node, answers = await mount(cluster, monkeypatch, tmp_path), {}

        async def look(call, path):
            answers[path] = await call(path)

        async with trio.open_nursery() as nursery:
            with monkeypatch.context() as patch:
                fail(cluster, node, patch)
                nursery.start_soon(look, node.stat, "run/train.log")
                nursery.start_soon(look, node.listdir, "run")
                await cluster.sleep(OUTAGE_S)
                assert "run" not in answers
            node.heal()
        assert answers["run"] == FILES and answers["run/train.log"].size

    run(story, has_store=True)


def test_no_name_is_created_while_the_store_may_have_it(monkeypatch, tmp_path):
    async def story(cluster):
        node = await single_mount(cluster, monkeypatch, tmp_path)
        node.parts.core.kernel.calls.creates = lambda request, name: True  # as root sees it
        node.cut(STORE)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(append, node)
            await cluster.sleep(OUTAGE_S)
            node.heal()
        assert await node.read("run/train.log") == b"1\n1\n"

    run(story, has_store=True)
