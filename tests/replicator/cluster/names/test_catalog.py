"""The catalog of a cluster, with a model of etcd."""

import errno
import os
import stat
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest
import trio

from fs.errors import FsError
from fs.metadata.database import Index
from fs.types import FH_INO_MASK, ROOT_INO, Op
from replicator.cluster.etcd import Txn, TxnResult
from replicator.cluster.names.cache.listings import LISTING_KEPT_S
from replicator.cluster.names.cache.record_cache import RecordCache
from replicator.cluster.names.lookup.listed_files import REPEAT_S
from replicator.cluster.names.lookup.name_reader import CACHE_S
from replicator.cluster.names.model.records import (
    Found,
    Record,
    encode,
    name_key,
    replace,
)
from replicator.cluster.names.requests.transactions import SLOTS
from tests.support.mock_clock import run_on_mock_clock
from tests.support.nodes.etcd_model import EtcdModel
from tests.support.nodes.offline_nodes import OP, ModelCache, Node

EXCLUSIVE = os.O_WRONLY | os.O_CREAT | os.O_EXCL


def run_nodes(
    directory: Path,
    count: int,
    scenario: Callable[[list[Node], trio.Nursery], Awaitable[None]],
    cache_s: float = 0.0,
) -> None:
    """Runs *scenario* with some nodes that have joined one cluster."""

    async def main() -> None:
        nodes = list[Node]()
        model = EtcdModel()
        for name in "abc"[:count]:
            nodes.append(Node(directory / name, model, name, nodes, 0, cache_s))
        async with trio.open_nursery() as nursery:
            for node in nodes:
                await node.begin()
                await nursery.start(node.run)
            await scenario(nodes, nursery)
            nursery.cancel_scope.cancel()
        for node in nodes:
            node.close()

    run_on_mock_clock(main)


async def die_after_next_change(
    node: Node, nursery: trio.Nursery, call: Callable[[], Awaitable[object]]
) -> None:
    """Kills the worker after etcd has executed the next change of *call*, before the worker gets the answer."""
    execute, executed = node.line.txn, trio.Event()

    async def answer_late(txn: Txn) -> TxnResult:
        result = await execute(txn)
        if (
            txn.as_request()["success"]
            and result.succeeded
            and "request_put" in str(txn.as_request())
        ):
            executed.set()
            await trio.sleep_forever()
        return result

    node.line.txn = answer_late  # type: ignore[method-assign]
    nursery.start_soon(node.request, lambda vfs: call())
    await executed.wait()
    await node.kill()
    node.line.txn = execute  # type: ignore[method-assign]


def test_late_request_of_a_replaced_worker_changes_nothing(tmp_path: Path) -> None:
    """The request reaches etcd after the next worker has taken over."""

    async def scenario() -> None:
        model = EtcdModel()
        node = Node(tmp_path / "a", model, "a", [], 0)
        in_flight: list[Txn] = []
        sent = trio.Event()
        execute = node.line.txn

        async def hold(txn: Txn) -> TxnResult:
            in_flight.append(txn)
            sent.set()
            await trio.sleep_forever()
            raise AssertionError

        async with trio.open_nursery() as nursery:
            await node.begin()
            await nursery.start(node.run)
            await node.mkdir("before", 0o755)
            node.line.txn = hold  # type: ignore[method-assign]
            nursery.start_soon(node.apply, "mkdir", ("late", 0o755))
            await sent.wait()
            await node.kill()
            node.line.txn = execute  # type: ignore[method-assign]
            await nursery.start(node.run)
            await node.mkdir("after", 0o755)
            before = model.all()
            assert [model.execute(txn) for txn in in_flight] == [None]
            assert model.all() == before
            assert [path for path, _ in await node.walk()] == ["before", "after"]
            nursery.cancel_scope.cancel()
        node.close()

    run_on_mock_clock(scenario)


def in_cluster(tmp_path: Path, scenario: Callable[[Node, Node], Awaitable[None]]) -> None:
    """Runs *scenario* with two nodes that cache directories."""
    run_nodes(tmp_path, 2, lambda nodes, _: scenario(*nodes), cache_s=CACHE_S)


def test_unused_names_are_dropped_and_read_again(tmp_path: Path, monkeypatch) -> None:
    async def scenario(one: Node, two: Node) -> None:
        await one.mkdir("d", 0o755)
        for number in range(300):
            await one.write_file(f"d/{number}", b"%d" % number)
        assert len(await two.walk()) == 301
        fh = await two.vfs.open((await two.find("d/7")).ino, os.O_RDONLY, OP)
        await two.read_file("d/8")
        await trio.sleep(LISTING_KEPT_S + 1)
        monkeypatch.setattr("replicator.cluster.names.cache.trimming.MAX_NAMES", 10)
        await two.metadata.trimmer.trim()
        left = {path for path, _ in two.known()}
        assert {"d", "d/7", "d/8"} <= left
        assert len(left) < 20
        assert len(await two.walk()) == 301
        assert await two.read_file("d/250") == b"250"
        await two.vfs.release(fh)

    in_cluster(tmp_path, scenario)


def test_no_listing_is_cached_while_an_unknown_thread_repeats(tmp_path: Path) -> None:
    async def scenario(nodes: list[Node], _: trio.Nursery) -> None:
        vfs, catalog = nodes[0].vfs, nodes[0].catalog
        await nodes[0].write_file("f", b"")
        for _ in range(2):
            assert catalog.listing_timeout_s() == CACHE_S
            (entry,) = await vfs.readdir(ROOT_INO, 0)
            with pytest.raises(FsError) as refusal:
                await catalog.open_file(entry.attr, request=1)
            assert refusal.value.errno == errno.ESTALE
            await vfs.lookup(ROOT_INO, b"f", 2)
            await vfs.readdir(ROOT_INO, 0)
            assert catalog.listing_timeout_s() == 0
            await catalog.open_file(entry.attr, request=3)
            await trio.sleep(REPEAT_S)

    run_nodes(tmp_path, 1, scenario, CACHE_S)


def test_only_a_lookup_of_the_kernel_confirms_a_listed_file(tmp_path: Path) -> None:
    async def scenario(nodes: list[Node], _: trio.Nursery) -> None:
        vfs, catalog = nodes[0].vfs, nodes[0].catalog
        await nodes[0].write_file("f", b"")
        (entry,) = await vfs.readdir(ROOT_INO, 0)
        await vfs.lookup(ROOT_INO, b"f")  # as for `ckptfs ls`
        with pytest.raises(FsError):
            await catalog.open_file(entry.attr, request=1)
        await vfs.lookup(ROOT_INO, b"f", 2)
        await catalog.open_file(entry.attr, request=3)

    run_nodes(tmp_path, 1, scenario, CACHE_S)


def test_open_file_keeps_contents_that_others_overwrite(tmp_path: Path) -> None:
    """The file is overwritten by the node that stores it, then by another one."""

    async def scenario(nodes: list[Node], _: trio.Nursery) -> None:
        one, two, three = nodes
        await one.write_file("f", b"first")
        for writer, data in ((one, b"by one"), (three, b"by three")):
            before = await one.read_file("f")
            attr = await two.find("f")
            fh = await two.vfs.open(attr.ino, os.O_RDONLY, OP)
            await writer.write_file("f", data)
            await one.find("f")
            await ModelCache(two).ensure_cached(fh & FH_INO_MASK)
            fd = two.arena.open(fh & FH_INO_MASK, os.O_RDONLY)
            assert os.read(fd, 100) == before
            os.close(fd)
            await two.vfs.release(fh)
            assert await one.read_file("f") == data

    run_nodes(tmp_path, 3, scenario)


def test_new_worker_is_not_offline_if_its_claim_is_sent_twice(tmp_path: Path) -> None:
    async def scenario(nodes: list[Node], nursery: trio.Nursery) -> None:
        one, two = nodes
        one.line._lost = 100.0  # each request is sent again
        await one.kill()
        await nursery.start(one.run)
        await one.mkdir("d", 0o755)
        assert not one.catalog.is_offline
        assert [path for path, _ in await two.walk()] == ["d"]

    run_nodes(tmp_path, 2, scenario)


def test_contents_are_published_once_if_the_worker_dies(tmp_path: Path) -> None:
    """Publishing them again would undo a later write of another node."""

    async def scenario(nodes: list[Node], nursery: trio.Nursery) -> None:
        one, two = nodes
        await two.write_file("f", b"old")
        fh = await one.open_file("f")
        one.handles[0] = fh
        one.write(fh, b"by one")
        await die_after_next_change(one, nursery, lambda: one.vfs.flush(fh))
        await two.write_file("f", b"by two")
        await nursery.start(one.run)
        await one.end_write(0)
        assert [await node.read_file("f") for node in nodes] == [b"by two"] * 2

    run_nodes(tmp_path, 2, scenario)


def test_idle_writer_overwrites_nothing_if_its_worker_dies(tmp_path: Path) -> None:
    """The new worker knows neither whether a mapping has changed the file, nor that another node has changed it."""

    async def scenario(nodes: list[Node], nursery: trio.Nursery) -> None:
        one, two = nodes
        await one.write_file("f", b"old")
        one.handles[0] = await one.vfs.open((await one.find("f")).ino, os.O_RDWR, OP)
        for number in range(SLOTS):
            await one.mkdir(str(number), 0o755)  # overwrites the slot with the last change of "f"
        await one.kill()
        await nursery.start(one.run)
        await two.write_file("f", b"new")
        await one.end_write(0)
        assert [await node.read_file("f") for node in nodes] == [b"new"] * 2

    run_nodes(tmp_path, 2, scenario)


async def create_twice(
    one: Node, nursery: trio.Nursery, meanwhile: Callable[[], Awaitable[None]]
) -> int:
    """Creates the file "f". The worker dies before it answers, and the kernel sends the request again."""

    async def create(*, resent: bool) -> int:
        op = Op(0, 0, 7, resent)
        return (await one.vfs.create(ROOT_INO, b"f", 0o644, EXCLUSIVE, op))[0]

    await die_after_next_change(one, nursery, lambda: create(resent=False))
    await meanwhile()
    await nursery.start(one.run)
    return await create(resent=True)


def test_resent_create_succeeds_if_others_deleted_the_file(tmp_path: Path) -> None:
    async def scenario(nodes: list[Node], nursery: trio.Nursery) -> None:
        one, two = nodes
        fh = await create_twice(one, nursery, lambda: two.unlink("f"))
        one.write(fh, b"written to a file without a name")
        await one.close_file(fh)
        assert [await node.walk() for node in nodes] == [[], []]

    run_nodes(tmp_path, 2, scenario)


def test_resent_create_succeeds_if_others_wrote_to_the_file(tmp_path: Path) -> None:
    async def scenario(nodes: list[Node], nursery: trio.Nursery) -> None:
        one, two = nodes
        fh = await create_twice(one, nursery, lambda: two.write_file("f", b"by two"))
        one.write(fh, b"by one")
        await one.close_file(fh)
        assert [await node.read_file("f") for node in nodes] == [b"by one"] * 2

    run_nodes(tmp_path, 2, scenario)


def test_deleting_a_replaced_file_keeps_the_new_one(tmp_path: Path) -> None:
    """A node may learn that a file was deleted before it learns which file now has the name."""

    async def scenario(nodes: list[Node], _: trio.Nursery) -> None:
        one, two = nodes
        await one.write_file("latest", b"1")
        old = await two.find("latest")
        await one.write_file("new", b"2")
        await one.rename("new", "latest", 0)
        await two.catalog.read_old_names([old.ino])
        with two.metadata.inodes.transaction(0):
            two.metadata.inodes.delete(old.ino)
        assert [path for path, _ in two.known()] == ["latest"]

    run_nodes(tmp_path, 2, scenario)


def test_following_all_names_drops_previously_deleted_ones(tmp_path: Path) -> None:
    """Their deletion is newer than all names that etcd still has."""

    async def scenario(nodes: list[Node], nursery: trio.Nursery) -> None:
        one, two = nodes
        for name in ("kept", "deleted"):
            await one.write_file(name, b"")
        await two.find("deleted")
        await one.unlink("deleted")
        await nursery.start(two.metadata.follow_names)
        assert [path for path, _ in two.known()] == ["kept"]

    run_nodes(tmp_path, 2, scenario)


def test_removed_directories_are_dropped_from_the_cache(tmp_path: Path) -> None:
    async def scenario(nodes: list[Node], _: trio.Nursery) -> None:
        one, two = nodes
        for name in ("kept", "removed"):
            await one.mkdir(name, 0o755)
        kept, removed = [(await two.find(name)).ino for name in ("kept", "removed")]
        await one.vfs.rmdir(ROOT_INO, b"removed", OP)
        await two.walk()
        for _ in range(2):
            two.vfs.sweep()
        await trio.sleep(100)
        assert two.metadata.cache.remembered(kept) is not None
        assert two.metadata.cache.remembered(removed) is None

    run_nodes(tmp_path, 2, scenario)


def test_latest_record_of_a_file_counts_if_it_arrives_first(tmp_path: Path) -> None:
    """A node that follows all names gets each change twice, through its inbox and through the names."""
    index = Index(tmp_path / "index.sqlite")
    cache = RecordCache(index, 2)
    before = Record(7, stat.S_IFREG | 0o644, version=1, size=1, holders=(1,))
    now = replace(before, holders=(1, 2))
    with index.transaction():
        cache.note(now, 9)
        cache.learn([Found(name_key((ROOT_INO, b"f")), encode(before), 5, 5)])
    assert cache.published(7) == now
    assert cache.stored() == [now]
    index.close()


def test_copies_of_deleted_files_are_forgotten(tmp_path: Path) -> None:
    async def scenario(nodes: list[Node], nursery: trio.Nursery) -> None:
        (node,) = nodes
        locations = node.parts.cluster.replicas.locations
        records = []
        for name in ("kept", "deleted"):
            await node.write_file(name, b"contents")
            records.append(locations.record((await node.find(name)).ino))
            locations.note_copy(records[-1].ino, 9, records[-1].version)
        await node.unlink("deleted")
        for _ in range(2):  # the second one deletes the inode
            node.vfs.sweep()
        nursery.start_soon(node.parts.cluster.replicas.holders.run)
        await trio.sleep(1)
        assert [9 in locations.copies(record) for record in records] == [True, False]

    run_nodes(tmp_path, 1, scenario)
