"""A lock file guards other files, and its node loses the lock with its lease. On the virtual clock."""

import os

import pytest
import trio

from fs.posix.fences import Fences
from fs.types import Op
from tests.cluster.simulation.ledger import tree_of
from tests.replicator.cluster.simulated.test_flock import add, open_on
from tests.replicator.cluster.simulated.test_lost_locks import (
    BOTH_KINDS,
    fenced,
    flock,
    outcome,
    revoke,
)
from tests.replicator.cluster.simulated.test_record_locks import fcntl
from tests.support.virtual.cluster import LEASE_S, run
from tests.support.virtual.writer import Process


async def begin(cluster, lock):
    """Returns a process, its locked file, and the same file on another node."""
    b, a = await add(cluster, 2)
    for name in ("state", "next", ".lock"):
        await b.write(name, b"old")
    holder, (held, rival) = Process(a), await open_on(a, b, path=".lock")
    held.pid = holder.pid
    assert await lock(held) is None
    return holder, held, rival


async def unlock(lock, file):
    await (file.unlock() if lock is flock else fcntl(file, "unlock", byte=0))


async def fails(call):
    assert await outcome(call) == "EIO"


@BOTH_KINDS
@pytest.mark.parametrize("fault", ["cut", "freeze"])
def test_the_holder_of_a_lost_lock_changes_nothing(lock, fault):
    async def story(cluster):
        holder, held, rival = await begin(cluster, lock)
        a, b, child = held.node, rival.node, Process(held.node, holder)
        created, edited = await holder.begin("new", b"stale"), await child.open("state", 0)
        a.append(edited, b" stale")
        getattr(a, fault)()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(fails, holder.rename("next", "renamed"))
            nursery.start_soon(fails, child.symlink("next", "latest"))
            nursery.start_soon(fails, holder.close(created))
            assert await lock(rival, wait=True) is None
            wanted = await tree_of(b)
            a.heal()
        for process in (holder, child, Process(a, child)):
            await fails(process.write("state", b"stale"))
            await fails(process.write("other", b"stale"))
            await fails(process.makedirs("folder"))
            await fails(process.truncate("next", 1))
            await fails(process.remove("next"))
            assert await process.read("state") == b"old"
        await fails(child.close(edited))
        assert [await tree_of(a), await tree_of(b)] == [wanted] * 2
        assert ["the lock on .lock is lost" in line for line in fenced(a)] == [True] * 2
        assert f"(pid {holder.pid}) is fenced" in fenced(a)[0]

        await unlock(lock, held)
        await holder.write("state", b"unlocked")
        assert await b.read("state") == b"unlocked" and not fenced(a)

    run(story)


def test_processes_without_the_lost_lock_go_on():
    async def story(cluster):
        holder, held, rival = await begin(cluster, flock)
        a, b, early_child = held.node, rival.node, Process(held.node, holder)
        await held.unlock()
        await held.lock()
        await b.write("other.lock", b"")
        (released,) = await open_on(a, path="other.lock")
        released.pid = (other := Process(a)).pid
        await released.lock()
        own = await other.begin("own", b"own")
        log = [await one.open("shared.log", os.O_APPEND) for one in (holder, other)][1]
        a.cut()
        await released.unlock()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(other.rename, "next", "renamed")
            assert await rival.lock(wait=True) is None
            a.heal()
        a.append(log, b"line")
        for fh in (own, log):
            await other.close(fh)
        await early_child.write("state", b"new")
        read = [await b.read(name) for name in ("own", "shared.log", "renamed", "state")]
        assert read == [b"own", b"line", b"old", b"new"]
        assert len(fenced(a)) == 1

    run(story)


@pytest.mark.parametrize("away_s", [0, 3 * LEASE_S])
def test_a_holder_that_gets_its_lock_back_goes_on(away_s):
    async def story(cluster):
        holder, held, rival = await begin(cluster, flock)
        fh = await holder.begin("new", b"new")
        held.node.cut()
        revoke(cluster, held.node)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(holder.rename, "next", "renamed")
            nursery.start_soon(holder.close, fh)
            await cluster.sleep(away_s)
            held.node.heal()
        assert [await rival.node.read(name) for name in ("new", "renamed")] == [b"new", b"old"]
        assert await rival.lock() == "EAGAIN" and not fenced(held.node)

    run(story)


def test_the_waiting_call_of_a_killed_holder_fails():
    async def story(cluster):
        holder, held, rival = await begin(cluster, flock)
        held.node.cut()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(fails, holder.rename("next", "state", Op(0, 0, 77)))
            await cluster.sleep(1)
            await holder.kill()
            await held.unlock()
            held.node.processes.killed_in.add(77)
            await rival.lock(wait=True)
            held.node.heal()
        assert await rival.node.stat("next")

    run(story)


def test_a_new_worker_knows_the_fenced_processes():
    async def story(cluster):
        holder, held, rival = await begin(cluster, flock)
        held.node.freeze()
        await rival.lock(wait=True)
        held.node.heal()
        await cluster.until(lambda: fenced(held.node))
        vfs = held.node.parts.vfs
        vfs.fences = Fences(vfs.index, vfs.open_files, held.node.processes, None)
        await fails(holder.write("other", b"stale"))

    run(story)
