"""Single cases with simulated nodes: outages of etcd, lost replies, and changes at the same time.

Most were found by the random histories in test_offline_simulation.
"""

import os
import stat
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest
import trio

from fs.metadata.catalog import EditRefused
from fs.types import ROOT_INO
from replicator.cluster.etcd import Txn, TxnResult, Unavailable
from replicator.cluster.names.model.records import name_key, sub_key, time_key, where_key
from replicator.cluster.schema import node_key
from tests.replicator.cluster.names.test_offline_simulation import Cluster, until_online
from tests.support.mock_clock import run_on_mock_clock
from tests.support.nodes.etcd_model import EtcdModel
from tests.support.nodes.offline_nodes import OP, Node


def with_nodes(
    scenario: Callable[[Cluster, Node, Node], Awaitable[None]],
) -> Callable[[Path], None]:
    """Makes a test of a coroutine that gets a cluster, and two of its nodes, which are online."""

    async def main(directory: Path) -> None:
        cluster = Cluster(directory, 1)
        async with trio.open_nursery() as cluster.nursery:
            for node in cluster.nodes:
                await node.begin()
                await cluster.nursery.start(node.run)
            await scenario(cluster, *cluster.nodes[:2])
            cluster.nursery.cancel_scope.cancel()
        for node in cluster.nodes:
            node.close()

    def test(tmp_path: Path) -> None:
        run_on_mock_clock(main, tmp_path)

    return test


@with_nodes
async def test_many_extended_attributes_and_deep_directories(
    cluster: Cluster, one: Node, two: Node
) -> None:
    values = {b"user.%d" % number: b"%d" % number * 20 for number in range(150)}
    nameless = await one.vfs.catalog.make(
        ROOT_INO, b"/tmpfile", one.vfs._new_attr(ROOT_INO, stat.S_IFREG | 0o644, OP), None,
        lambda ino: one.arena.create(ino).st_ctime_ns, OP,
    )  # fmt: skip
    one.open_files.note_open(nameless.ino, os.O_RDWR)
    for name, value in values.items():
        await one.vfs.setxattr(nameless.ino, name, value, OP)
    await one.vfs.link(nameless.ino, ROOT_INO, b"online", OP)
    one.line.cut()
    await one.write_file("offline", b"1")
    for name, value in values.items():
        await one.setxattr("offline", name.decode(), value)
    for depth in range(90):
        await one.mkdir("top" + "/d" * depth, 0o755)
    await one.write_file("top" + "/d" * 90, b"deep")
    await one.rename("top", "renamed", 0)  # the last change, on which all paths below depend
    one.line.heal()
    await cluster.settle()
    assert await two.read_file("renamed" + "/d" * 90) == b"deep"
    for path in ("online", "offline"):
        ino = (await two.find(path)).ino
        assert {name: two.index.xattr(ino, name) for name in two.index.xattr_names(ino)} == values


@with_nodes
async def test_closing_an_idle_writer_keeps_newer_contents(
    cluster: Cluster, one: Node, two: Node
) -> None:
    for flags, dies in ((os.O_WRONLY, False), (os.O_RDWR, False), (os.O_RDWR, True)):
        await one.write_file("f", b"old")
        fh = await one.vfs.open((await one.find("f")).ino, flags, OP)
        one.handles[0] = fh
        await two.write_file("f", b"new of two")
        await one.find("f")
        if dies:
            await cluster.replace_worker(one)
        await one.end_write(0)
        assert [await node.read_file("f") for node in (one, two)] == [b"new of two"] * 2
    # a writer that has written unknown ranges, as with passthrough, gets an error
    fh = await one.vfs.open((await one.find("f")).ino, os.O_WRONLY, OP)
    one.write(fh, b"ONE")
    await two.write_file("f", b"two")
    with pytest.raises(EditRefused):
        await one.vfs.flush(fh)
    await one.vfs.release(fh)
    assert [await node.read_file("f") for node in (one, two)] == [b"two"] * 2


@with_nodes
async def test_file_deleted_offline_and_kept_by_others_can_be_rewritten(
    cluster: Cluster, one: Node, two: Node
) -> None:
    await one.write_file("f", b"old")
    await two.read_file("f")
    one.line.cut()
    two.line.cut()
    await one.unlink("f")
    await two.write_file("f", b"by two")
    one.line.heal()
    await until_online(one)
    two.line.heal()
    await cluster.settle()
    await one.write_file("f", b"by one")
    assert await two.read_file("f") == b"by one"


def lose_next_reply(node: Node) -> None:
    """Disconnects a node as soon as etcd has executed its next change, so that the reply does not arrive."""
    execute = node.line.txn

    async def execute_and_cut(txn: Txn) -> TxnResult:
        result = await execute(txn)
        if result.succeeded and "request_put" in str(txn.as_request()["success"]):
            node.line.txn = execute  # type: ignore[method-assign]
            node.line.cut()
            raise Unavailable("the reply is lost")
        return result

    node.line.txn = execute_and_cut  # type: ignore[method-assign]


@with_nodes
async def test_changes_after_a_lost_reply_reach_all_nodes(
    cluster: Cluster, one: Node, two: Node
) -> None:
    """The node repeats the change offline. Afterwards, it must not take its own change for one of another node."""

    for name in ("renamed", "deleted"):
        await one.write_file(name, b"1")
        lose_next_reply(one)
        await one.rename(name, "moved", 0)
        if name == "deleted":
            await one.unlink("moved")
        else:
            await one.rename("moved", "again", 0)
        one.line.heal()
        await cluster.settle()
        assert [path for path, _ in await two.walk()] == ["again"]


def before_next_change(node: Node, act: Callable[[], Awaitable[None]]) -> None:
    """Calls *act* before a node's next change of a name or file reaches etcd."""
    execute = node.line.txn

    async def act_and_execute(txn: Txn) -> TxnResult:
        keys = [each.get("request_put", {}).get("key", b"") for each in txn.as_request()["success"]]
        if any(key.startswith(b"name/") for key in keys):
            node.line.txn = execute  # type: ignore[method-assign]
            await act()
        return await execute(txn)

    node.line.txn = act_and_execute  # type: ignore[method-assign]


@with_nodes
async def test_directory_that_replaces_another_offline_keeps_its_files(
    cluster: Cluster, one: Node, two: Node
) -> None:
    """As with `mv latest old; mv new latest` while etcd is unreachable."""

    await one.mkdir("latest", 0o755)
    await one.write_file("latest/f", b"1")
    await two.walk()
    two.line.cut()
    await two.mkdir("new", 0o755)
    await two.write_file("new/f", b"2")
    await two.rename("latest", "old", 0)
    await two.rename("new", "latest", 0)
    two.line.heal()
    await cluster.settle()
    await cluster.check()
    assert [await one.read_file(path) for path in ("old/f", "latest/f")] == [b"1", b"2"]


@with_nodes
async def test_directory_is_not_merged_with_one_that_has_just_moved(
    cluster: Cluster, one: Node, two: Node
) -> None:
    two.line.cut()
    await two.mkdir("unnamed", 0o755)
    await two.write_file("unnamed/f", b"2")
    await two.rename("unnamed", "new", 0)
    await one.mkdir("new", 0o755)
    before_next_change(two, lambda: one.rename("new", "moved", 0))
    two.line.heal()
    await cluster.settle()
    await cluster.check()
    assert {path for path, _ in await two.walk()} == {"moved", "new", "new/f"}


@with_nodes
async def test_hard_link_that_moved_before_an_outage_hides_no_new_file(
    cluster: Cluster, one: Node, two: Node
) -> None:
    await one.write_file("f", b"1")
    await one.link("f", "second")
    await two.walk()
    await one.rename("second", "third", 0)
    await two.write_file("second", b"2")
    two.line.cut()
    await two.rename("f", "first", 0)
    assert await two.read_file("second") == b"2"
    two.line.heal()
    await cluster.settle()
    await cluster.check()
    assert await one.read_file("second") == b"2"


@with_nodes
async def test_truncation_during_the_last_close_reaches_all_nodes(
    cluster: Cluster, one: Node, two: Node
) -> None:
    await one.write_file("f", b"old")
    fh = await one.vfs.open((await one.find("f")).ino, os.O_RDWR, OP)
    one.write(fh, b"newer")
    await one.vfs.flush(fh)
    before_next_change(one, lambda: one.truncate("f", 0))
    await one.vfs.release(fh)
    assert [await node.read_file("f") for node in (one, two)] == [b""] * 2


@with_nodes
async def test_late_answer_does_not_undo_a_newer_count_of_subdirectories(
    cluster: Cluster, one: Node, two: Node
) -> None:
    await one.mkdir("d", 0o755)
    key = sub_key(one.metadata.inodes.ino((await one.find("d")).ino))
    late = await one.metadata.transactions.read([key])
    await one.mkdir("d/inner", 0o755)
    one.metadata.inodes.learn(late)
    assert (await one.find("d")).nlink == 3


@with_nodes
async def test_directory_that_others_have_filled_is_not_replaced_by_another(
    cluster: Cluster, one: Node, two: Node
) -> None:
    lose_next_reply(two)
    await two.mkdir("early", 0o755)
    await one.write_file("early/f", b"1")
    await one.mkdir("final", 0o755)
    await two.rename("early", "final", 0)
    two.line.heal()
    await cluster.settle()
    await cluster.check()
    assert await one.read_file("final~b/f") == b"1"


@with_nodes
async def test_new_file_that_is_renamed_while_it_is_closed_has_one_name(
    cluster: Cluster, one: Node, two: Node
) -> None:
    fh = await one.open_file("f")
    one.write(fh, b"1")
    before_next_change(one, lambda: one.rename("f", "renamed", 0))
    await one.close_file(fh)
    await cluster.check()
    assert [path for path, _ in await one.walk()] == ["renamed"]


@with_nodes
async def test_truncation_and_rewriting_at_the_same_time_leave_one_size(
    cluster: Cluster, one: Node, two: Node
) -> None:
    await one.write_file("f", b"old")
    before_next_change(one, lambda: one.write_file("f", b"x"))
    await one.truncate("f", 96)
    assert await one.read_file("f") == await two.read_file("f")


async def write_foreign_keys(directory: Path) -> None:
    cluster = Cluster(directory, 1)
    model = cluster.model
    foreign = {
        where_key(77): b"junk",
        name_key((ROOT_INO, b"x")): b"",
        name_key((ROOT_INO, b"nowhere")): b"\xff",
        time_key(77): b"x",
        node_key("c"): b"\xff",
        b"unknown/key": b"",
    }
    one, two = cluster.nodes[:2]
    async with trio.open_nursery() as nursery:
        for node in cluster.nodes:
            await node.begin()
        await nursery.start(one.run)
        await one.write_file("before", b"1")
        for key, value in foreign.items():
            model.txn(Txn().put(key, value))
            await trio.sleep(20)
            await one.write_file("after", key)
        await nursery.start(two.run)
        for node in (one, two):
            assert await node.read_file("after") == key
            assert sorted(path for path, _ in await node.walk()) == ["after", "before"]
        nursery.cancel_scope.cancel()
    for node in cluster.nodes:
        node.close()


def test_foreign_keys_in_etcd_are_ignored(tmp_path: Path) -> None:
    """They are written by a user with etcdctl, or by another version of ckptfs."""
    run_on_mock_clock(write_foreign_keys, tmp_path)


def test_a_new_node_answers_only_after_it_has_read_the_namespace(tmp_path: Path) -> None:
    """etcd stops answering between joining and the first read: an empty tree would hide every checkpoint."""
    model = EtcdModel()
    nodes: list[Node] = []
    for name in "ab":
        nodes.append(Node(tmp_path / name, model, name, nodes, 1))

    async def main() -> None:
        first, late = nodes
        async with trio.open_nursery() as nursery:
            await first.begin()
            await nursery.start(first.run)
            assert await first.apply("write_file", ("latest", b"step_100")) is None
            await late.begin()
            late.line.cut()
            nursery.start_soon(late.run)
            await trio.sleep(60)
            assert not late.is_up
            late.line.heal()
            assert await late.apply("find", ("latest",)) is None
            nursery.cancel_scope.cancel()

    run_on_mock_clock(main)
    for node in nodes:
        node.close()
