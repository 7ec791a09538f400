"""Pointers and contended names that a node of release 0.9.0 has changed without etcd, with simulated nodes."""

import errno
import itertools
import stat
import time

from fs.errors import FsError
from fs.types import ROOT_NUMBER
from replicator.cluster.names.model.records import name_key
from tests.replicator.cluster.names.test_offline_simulation import until_online
from tests.replicator.cluster.names.test_races_and_outages import with_nodes


async def point(node, kind, step):
    # versions and ctimes come from the real clock
    pass_a_tick()
    if kind == "symlink":
        await node.symlink(step, "tmp")
    else:
        await node.write_file("tmp", step.encode())
    await node.rename("tmp", "latest", 0)


def pass_a_tick():
    time.sleep(0.015)


async def pointed_at(node):
    attr = await node.find("latest")
    if stat.S_ISLNK(attr.mode):
        return node.vfs.readlink(attr.ino)
    return await node.read_file("latest")


@with_nodes
async def test_later_pointer_wins_after_an_outage(cluster, one, two):
    kinds = "symlink", "file"
    for early, late, cut in itertools.product(kinds, kinds, (one, two)):
        await point(one, early, "step_1")
        await cut.walk()
        cut.line.cut()
        await point(one, early, "step_2")
        await point(two, late, "step_9")
        cut.line.heal()
        await until_online(cut)
        assert [await pointed_at(node) for node in (one, two)] == [b"step_9"] * 2


@with_nodes
async def test_offline_change_survives_contention(cluster, one, two):
    one.line.cut()
    await one.write_file("saved", b"offline")
    transactions = one.metadata.transactions
    change = transactions.change

    async def fail_once(*args):
        transactions.change = change
        raise FsError(errno.EAGAIN)

    transactions.change = fail_once
    one.line.heal()
    await cluster.settle()
    assert transactions.change is change
    assert await two.read_file("saved") == b"offline"


@with_nodes
async def test_former_holder_frees_a_deleted_file(cluster, one, two):
    one.holders = one.number, two.number
    for is_note_late in (False, True):
        await one.write_file("f", b"data")
        ino = (await two.find("f")).ino
        cache, namespace = two.metadata.cache, two.metadata.namespace
        note = cache.published(ino), cache.seen_revision()
        if not is_note_late:
            cache.note(*note)
        await two.catalog.change(lambda view, i=ino, n=namespace: n.set_holders(view, i, (), 0))
        if is_note_late:
            cache.note(*note)
        await one.unlink("f")
        assert not await two.walk()
        assert two.index.attr(ino).nlink == 0


async def save_by_rename(node, data):
    await node.write_file("last.tmp", data)
    await node.rename("last.tmp", "last.pt", 0)


@with_nodes
async def test_replaced_name_is_never_missing_during_settling(cluster, one, two):
    execute, seen = one.line.txn, []

    async def watched_txn(txn):
        result = await execute(txn)
        seen.append(
            bool((await two.metadata.etcd.get(name_key((ROOT_NUMBER, b"last.pt"))))[0].value)
        )
        return result

    await save_by_rename(one, b"online")
    one.line.cut()
    await one.write_file("first", b"settled before the others")
    await save_by_rename(one, b"offline")
    one.line.txn = watched_txn
    one.line.heal()
    await cluster.settle()
    one.line.txn = execute
    await cluster.check()
    assert seen and all(seen)
    assert await two.read_file("last.pt") == b"offline"
