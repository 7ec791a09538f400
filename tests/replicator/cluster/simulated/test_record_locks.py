"""The locks of fcntl(2) under contention and losses, on the virtual clock. The calls begin below the kernel."""

import errno

import pytest
import trio

from fs.posix import lock_rights, record_locks
from fs.posix.lock_queue import Signals
from fs.posix.lock_ranges import Range
from fs.posix.record_locks import RangeCall
from fs.types import FH_INO_MASK
from tests.replicator.cluster.simulated.test_flock import add, keys_of_locks, open_on, seconds_of
from tests.support.virtual.cluster import LEASE_S, run
from tests.support.virtual.network import ETCD

BYTE = 1 << 30  # where SQLite locks


async def ignore(node):
    pass


async def fcntl(file, kind, *, wait=False, byte=BYTE, signals=None):
    """Returns None, or the name of the errno. *kind*: "read", "write" or "unlock"."""
    records = file.node.locks.records
    wanted = Range(
        file.owner, byte, byte, kind == "write", file.fh & FH_INO_MASK, 0, file.pid, file.uid
    )
    at_once, slowly = (
        (records.try_unlock, records.unlock)
        if kind == "unlock"
        else (records.try_lock, records.lock)
    )

    async def call():
        if not at_once(wanted):
            await slowly(RangeCall(wanted, wait, signals or Signals(), ignore))

    try:
        await file.node._call(call)
    except OSError as error:
        return errno.errorcode[error.errno]
    return None


def test_a_node_keeps_its_right_until_another_asks():
    async def story(cluster):
        first, second = await open_on(*await add(cluster, 2))
        await fcntl(first, "write")
        keys = keys_of_locks(cluster)
        for kind in ("unlock", "read", "write", "read", "unlock") * 10:
            await cluster.sleep(0.2)
            assert await fcntl(first, kind) is None
        assert keys_of_locks(cluster) == keys
        assert await fcntl(second, "write") is None
        assert await fcntl(first, "read") == "EAGAIN"
        await fcntl(second, "unlock")
        assert await fcntl(first, "read") is None
        await fcntl(first, "unlock")
        await cluster.sleep(lock_rights.KEEP_S * 2)
        assert not keys_of_locks(cluster)

    run(story)


def test_busy_nodes_take_turns_without_waiting_calls():
    async def story(cluster):
        files, commits, writing = await open_on(*await add(cluster, 4)), [], []

        async def commit_like_sqlite(file):
            while len(commits) < 400:
                is_refused = await fcntl(file, "read") or await fcntl(file, "write")
                if not is_refused:
                    writing.append(file)
                    await cluster.sleep(0.02)
                    assert writing == [file]
                    commits.append(writing.pop())
                await fcntl(file, "unlock")
                await cluster.sleep(0.05 if is_refused else 0)

        async with trio.open_nursery() as nursery:
            for file in files:
                nursery.start_soon(commit_like_sqlite, file)
        assert min(map(commits.count, files)) > 40

    run(story)


def test_an_upgrade_passes_waiters_but_no_other_upgrade():
    async def story(cluster):
        first, second, third = await open_on(*await add(cluster, 3))
        order = []

        async def write(file):
            order.append((file, await fcntl(file, "write", wait=True)))
            await fcntl(file, "unlock")

        await fcntl(first, "read")
        await fcntl(second, "read")
        async with trio.open_nursery() as nursery:
            for file in (third, first, second):
                nursery.start_soon(write, file)
                await cluster.sleep(1)
        assert order == [(second, errno.errorcode[errno.EDEADLK]), (first, None), (third, None)]

    run(story)


def test_a_right_ends_with_the_lease_of_its_node():
    async def story(cluster):
        a, b = await add(cluster, 2)
        first, second = await open_on(a, b)
        await fcntl(first, "write")
        a.cut(ETCD)
        cluster.nursery.start_soon(cluster.keep_timers_exact)
        result, waited_s = await seconds_of(fcntl(second, "write", wait=True))
        a.heal()
        assert result is None and 1.5 * LEASE_S < waited_s < 2 * LEASE_S + 1
        with trio.fail_after(10 * LEASE_S):
            while a.parts.cluster.catalog.is_offline:
                await cluster.sleep(1)
        await fcntl(first, "unlock")
        assert await fcntl(first, "write") == "EIO"
        assert await fcntl((await open_on(a))[0], "write") == "EAGAIN"

    run(story)


@pytest.mark.parametrize("has_right", [False, True])
def test_no_range_is_granted_without_etcd_until_a_signal(has_right):
    async def story(cluster):
        (a,) = await add(cluster, 1)
        await a.write("f", b"data")
        first, second = await open_on(a, a)
        await (fcntl(first, "write") if has_right else cluster.sleep(0))
        a.cut(ETCD)
        await cluster.sleep(1)
        cluster.nursery.start_soon(cluster.keep_timers_exact)
        signals = Signals(trio.current_time() + 3 * LEASE_S)
        result, waited_s = await seconds_of(fcntl(second, "write", byte=0, signals=signals))
        assert result == "EINTR" and waited_s < 3 * LEASE_S + 2
        a.heal()
        assert await fcntl(second, "write", byte=0) is None

    run(story)


def test_the_ranges_of_a_user_are_bounded(monkeypatch):
    monkeypatch.setattr(record_locks, "MAX_PER_USER", 5)

    async def story(cluster):
        (node,) = await add(cluster, 1)
        greedy, other = [*await open_on(node, uid=1), *await open_on(node, uid=2)]
        results = [await fcntl(greedy, "read", byte=2 * byte) for byte in range(6)]
        assert results == [None] * 5 + ["ENOLCK"]
        assert await fcntl(other, "read") is None
        await fcntl(greedy, "unlock", byte=0)
        assert await fcntl(greedy, "read") is None

    run(story)
