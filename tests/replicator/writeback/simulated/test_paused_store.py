"""A job outwaits a silent store, but no refusal and no timeout of its user. On the virtual clock."""

import errno
import os

import pytest
import trio

from fs.storage.base import StoreFailed, StoreRefused
from fs.types import FH_INO_MASK, SpaceUse
from replicator.cluster import etcd
from tests.support.virtual.cluster import run
from tests.support.virtual.network import VirtualEtcd

pytestmark = pytest.mark.slow

PAUSE_S = 200
DATA = bytes(2 << 20)
FULL = StoreFailed(os.strerror(errno.EDQUOT))
LONG = pytest.mark.long


def play(story, *, is_alone=True):
    async def start(cluster):
        cluster.is_job = True
        with trio.fail_after(3 * PAUSE_S):
            await story(cluster)

    run(start, has_store=True, **({"cluster": ""} if is_alone else {}))


def pause(cluster, error=None):
    """Lets all requests to the store fail for PAUSE_S. Returns when that ends."""

    async def end_later():
        await cluster.sleep(PAUSE_S)
        cluster.store.plan.clear()

    cluster.store.plan.fail(times=-1, error=error)
    cluster.nursery.start_soon(end_later)
    return trio.current_time() + PAUSE_S


async def write_to_full_arena(node):
    """Returns when the file "old.bin" has made room for another one."""
    await node.write("old.bin", DATA)
    vfs, old = node.parts.vfs, (await node.stat("old.bin")).ino
    handle = await node.open("new.bin")
    vfs.arena.space = lambda: SpaceUse(len(DATA), vfs.arena.allocated_bytes(old), 0)
    await trio.sleep(1)
    await node._call(lambda: vfs.make_room(handle & FH_INO_MASK, 1000))


@pytest.mark.parametrize("is_alone", [True, pytest.param(False, marks=LONG)])
def test_full_arena_outwaits_a_silent_store(is_alone):
    async def story(cluster):
        node = await cluster.add()
        if not is_alone:
            await cluster.elected()
            node = await cluster.add()
        await node.listdir("")
        end_s = pause(cluster)
        await write_to_full_arena(node)
        assert trio.current_time() >= end_s and await node.read("old.bin") == DATA

    play(story, is_alone=is_alone)


@pytest.mark.parametrize(
    ("error", "settings"),
    [
        (FULL, {}),
        (None, {"full_wait_s": 10.0}),
        (None, {"rules": [{"path": "old.bin", "persist": "never"}]}),
        pytest.param(StoreRefused("denied"), {}, marks=LONG),
        pytest.param(None, {"rules": [{"path": "old.bin", "pin": True}]}, marks=LONG),
    ],
)
def test_full_arena_fails_where_waiting_cannot_help(error, settings):
    async def story(cluster):
        node = await cluster.add(**settings)
        await node.listdir("")
        end_s = pause(cluster, error)
        with pytest.raises(OSError, match="no room"):
            await write_to_full_arena(node)
        assert trio.current_time() < end_s

    play(story)


@pytest.mark.parametrize("error", [None, StoreRefused("denied"), StoreFailed("I/O error")])
@pytest.mark.parametrize("is_known", [False, True])
def test_read_outwaits_only_silence(error, is_known):
    async def story(cluster):
        cluster.store.put("data/tokens", DATA, {})
        node = await cluster.add()
        if is_known:
            await node.write("data/tokens", DATA)
            await node.ask("wait")
            await node.ask("evict", "data/tokens")
        end_s = pause(cluster, error)
        if error is None or not is_known:  # the lookup outwaits errors too
            assert await node.read("data/tokens") == DATA and trio.current_time() >= end_s
        else:
            with pytest.raises(OSError, match=rf"Errno {errno.EIO}\b"):
                await node.read("data/tokens")

    play(story)


def test_name_is_not_new_because_the_store_is_silent():
    async def story(cluster):
        cluster.store.put("logs/train.log", b"1", {})
        node = await cluster.add()
        await node.listdir("")
        node.parts.core.kernel.calls.creates = lambda request, name: name == b"train.log"
        await node.stat("logs")  # it stays unlisted
        pause(cluster)
        node.append(handle := await node.open("logs/train.log", os.O_APPEND), b"2")
        await node.close_file(handle)
        assert await node.read("logs/train.log") == b"12"

    play(story)


@pytest.mark.parametrize("is_alone", [True, False])
def test_start_outwaits_a_silent_store(is_alone):
    async def story(cluster):
        cluster.store.put("model", b"1", {})
        end_s = pause(cluster)
        node = await cluster.add()
        assert trio.current_time() >= end_s and await node.read("model") == b"1"

    play(story, is_alone=is_alone)


@pytest.mark.parametrize("is_deleted", [False, True])
def test_read_fails_without_a_good_object(is_deleted):
    async def story(cluster):
        node = await cluster.add()
        await node.write("tokens", DATA)
        await node.ask("wait")
        await node.ask("evict", "tokens")
        if is_deleted:
            cluster.store.delete("tokens")
        else:
            cluster.store.plan.flip(0, times=-1)
        with pytest.raises(OSError, match=rf"Errno {errno.EIO}\b"):
            await node.read("tokens")

    play(story, is_alone=False)


@pytest.mark.parametrize("has_quorum", [True, False])
def test_read_fails_when_the_only_holder_is_dead(has_quorum):
    async def story(cluster):
        settings = {"replicas": 0, "rules": [{"path": "tokens", "persist": "never"}]}
        reader, writer = await cluster.add(**settings), await cluster.add(**settings)
        await writer.write("tokens", DATA)
        ino, fetcher = (await reader.stat("tokens")).ino, reader.parts.cache.manager.fetcher
        writer.kill()
        cluster.etcd.is_up = has_quorum
        with pytest.raises(OSError, match=rf"Errno {errno.EIO}\b"):
            await reader._call(lambda: fetcher.fetch_range(ino, 0, 1))

    play(story, is_alone=False)


@pytest.mark.parametrize("is_dead", [False, True])
def test_join_outwaits_etcd_unless_its_port_refuses(monkeypatch, is_dead):
    async def refuse(*arguments):
        with etcd._converting_errors():
            raise OSError(errno.ECONNREFUSED, os.strerror(errno.ECONNREFUSED))

    async def story(cluster):
        async def heal_later():
            await cluster.sleep(PAUSE_S)
            cluster.etcd.is_up = True

        if is_dead:
            monkeypatch.setattr(VirtualEtcd, "_post", refuse)
            with pytest.raises(etcd.Unavailable, match="refused"):
                await cluster.add()
        else:
            cluster.etcd.is_up = False
            cluster.nursery.start_soon(heal_later)
            assert await (await cluster.add()).listdir("") == []

    play(story, is_alone=False)
