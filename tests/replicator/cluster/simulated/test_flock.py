"""flock(2) under losses and outages, on the virtual clock. The calls begin below the kernel."""

import errno
import itertools
import os
import stat

import pytest
import trio

from fs.metadata.node_ids import MAX_OLDER
from fs.posix import locked_files, locks
from fs.posix.locks import LockCall, Signals
from fs.types import FH_INO_MASK, Op
from replicator.cluster.etcd import below
from replicator.cluster.locks.upkeep import COMPARE_S
from tests.support.virtual.cluster import LEASE_S, run
from tests.support.virtual.network import ETCD

numbers = itertools.count(1)


class File:
    """An open file on a node."""

    def __init__(self, node, fh, uid):
        self.node, self.fh, self.uid, self.owner = node, fh, uid, next(numbers)
        self.pid = 0

    async def lock(self, *, shared=False, wait=False, is_busy=False, signals=None):
        """Returns None, or the name of the errno."""
        call = LockCall(
            self.owner, self.fh, self.uid, next(numbers), not shared, wait, is_busy, self.pid
        )
        try:
            await self.node._call(lambda: self.node.locks.lock(call, signals or Signals()))
        except OSError as error:
            return errno.errorcode[error.errno]
        return None

    async def unlock(self):
        await self.node._call(lambda: self.node.locks.unlock(self.owner))

    def read(self):
        return self.node.parts.vfs.arena.read(self.fh & FH_INO_MASK, 1000)


async def start_locks(node):
    """Builds the locks of a node as a new worker does. Returns the scope of their task."""
    scope = trio.CancelScope()

    async def keep():
        with scope:
            await node.locks.run()

    async def start():
        node.locks = node.parts.cluster.build_locks(node.parts.vfs)
        node.locks.recover(fresh_mount=False)
        node.worker.nursery.start_soon(keep)

    await node.worker.call(start)
    return scope


async def add(cluster, count):
    nodes = [await cluster.add() for _ in range(count)]
    for node in nodes:
        await start_locks(node)
    return nodes


async def open_on(*nodes, path="f", uid=0):
    return [File(node, await node.open(path, os.O_APPEND, Op(uid, uid)), uid) for node in nodes]


def keys_of_locks(cluster):
    return cluster.etcd.model.between(*below(b"_lock"))


async def seconds_of(call):
    began_s = trio.current_time()
    return await call, trio.current_time() - began_s


@pytest.mark.parametrize("shared", [False, True])
def test_an_uncontended_lock_costs_one_request(shared):
    async def story(cluster):
        a, b = await add(cluster, 2)
        await b.write("run/f", b"data")
        (file,) = await open_on(a, path="run/f")
        etcd, askers = a.locks._queue._etcd, []

        async def ask(*request, ask=etcd._ask):
            askers.append(trio.lowlevel.current_task())
            return await ask(*request)

        async def count(function, *arguments):
            await function(*arguments)
            return askers.count(trio.lowlevel.current_task())

        etcd._ask = ask
        call = LockCall(file.owner, file.fh, 0, 1, not shared, True)
        assert await a.worker.call(count, a.locks.lock, call, Signals()) == 1
        assert keys_of_locks(cluster)
        assert await a.worker.call(count, a.locks.unlock, file.owner) == 1
        assert not keys_of_locks(cluster)

    run(story)


@pytest.mark.parametrize("is_local", [False, True])
def test_lock_nb_waits_for_the_release_of_a_closed_file(is_local):
    async def story(cluster):
        a, b = await add(cluster, 2)
        closed, following = await open_on(a, a if is_local else b)
        await closed.lock()
        assert await following.lock(is_busy=is_local) == "EAGAIN"

        async def release_late():
            await cluster.sleep(locks.PATIENCE_S / 2)
            claim = a.locks.begin_close(closed.owner, next(numbers))
            await a._call(lambda: a.locks.end_close(claim))

        cluster.nursery.start_soon(release_late)
        assert await following.lock(is_busy=is_local) is None

    run(story)


@pytest.mark.parametrize("is_refused", [False, True])
def test_a_lock_ends_if_its_caller_has_got_eintr_before_the_grant(is_refused):
    async def story(cluster):
        a, b = await add(cluster, 2)
        await b.write("run/f", b"data")
        file, other = await open_on(a, b, path="run/f")
        call, signals = LockCall(file.owner, file.fh, 0, 1, True, True), Signals()
        await a.worker.call(a.locks.lock, call, signals)
        signals.is_refused = is_refused
        await a.worker.call(a.locks.end_if_refused, call, signals)
        assert await other.lock() == (None if is_refused else "EAGAIN")

    run(story)


def test_a_lock_ends_with_the_lease_of_its_node():
    async def story(cluster):
        a, b = await add(cluster, 2)
        held, waiting = await open_on(a, b)
        await held.lock()
        await cluster.sleep(10 * LEASE_S)
        assert await waiting.lock() == "EAGAIN"
        a.power_off()
        cluster.nursery.start_soon(cluster.keep_timers_exact)
        result, took_s = await seconds_of(waiting.lock(wait=True))
        assert result is None and 1.5 * LEASE_S < took_s < 2 * LEASE_S + 1  # and its grace period

    run(story)


@pytest.mark.parametrize("wait", [False, True])
@pytest.mark.parametrize("is_held", [False, True])
def test_a_lock_waits_while_etcd_is_unreachable(wait, is_held):
    async def story(cluster):
        a, b = await add(cluster, 2)
        await a.write("f", b"data")
        held, waiting = await open_on(a, b)
        await (held.lock() if is_held else cluster.sleep(0))
        b.cut(ETCD)
        results = []

        async def lock():
            results.append(await waiting.lock(wait=wait))

        cluster.nursery.start_soon(lock)
        await cluster.sleep(6 * LEASE_S)
        assert not results
        b.heal()
        await cluster.sleep(LEASE_S)
        assert results == ([None] if not is_held else [] if wait else ["EAGAIN"])
        await held.unlock()
        await cluster.until(lambda: results)

    run(story)


@pytest.mark.parametrize("wait", [False, True])
@pytest.mark.parametrize("is_new", [False, True])
def test_a_signal_ends_the_wait_for_etcd(wait, is_new):
    async def story(cluster):
        a, b = await add(cluster, 2)
        await a.write("g" if is_new else "f", b"data")
        (file,) = await open_on(a)
        a.cut(ETCD)
        signals = Signals(trio.current_time() + 3 * LEASE_S)
        result, took_s = await seconds_of(file.lock(wait=wait, signals=signals))
        assert result == "EINTR" and 3 * LEASE_S <= took_s < 3 * LEASE_S + 2
        a.heal()
        assert await (await open_on(b))[0].lock() is None
        assert await file.lock() == "EAGAIN"

    run(story)


def test_an_unlock_during_an_outage_takes_effect_after_it():
    async def story(cluster):
        a, b = await add(cluster, 2)
        released, waiting = await open_on(a, b)
        await released.lock()
        await released.node._call(lambda: a.locks.contents.publish(released.fh))
        cluster.etcd.is_up = False
        await released.unlock()
        await cluster.sleep(3 * LEASE_S)
        cluster.etcd.is_up = True
        await cluster.until(lambda: not keys_of_locks(cluster))
        assert await waiting.lock() is None

    run(story)


def test_the_writes_of_an_outage_precede_the_next_lock():
    async def story(cluster):
        a, b = await add(cluster, 2)
        held, waiting = await open_on(a, b)
        await held.lock()
        assert await waiting.lock() == "EAGAIN"
        a.append(held.fh, b"data")
        a.cut(ETCD)
        cluster.nursery.start_soon(held.unlock)
        await cluster.sleep(LEASE_S / 2)
        a.heal()
        assert await waiting.lock(wait=True) is None
        assert waiting.read() == b"data"

    run(story)


def test_locks_return_after_etcd_has_lost_its_data():
    async def story(cluster):
        a, b = await add(cluster, 2)
        held, waiting = await open_on(a, b)
        await held.lock()
        cluster.etcd.lose_data()
        await cluster.until(lambda: keys_of_locks(cluster))
        await cluster.until(lambda: not b.parts.cluster.catalog.is_offline)
        await cluster.sleep(LEASE_S)
        assert await waiting.lock() == "EAGAIN"

    run(story)


def test_a_request_that_arrives_late_leaves_no_lock():
    async def story(cluster):
        a, b = await add(cluster, 2)
        held, waiting = await open_on(a, b)
        await held.lock()
        model = cluster.etcd.model
        puts = [
            {"request_put": {"key": key, "value": value}}
            for key, value, _ in keys_of_locks(cluster)
        ]
        await held.unlock()
        model.apply({"compare": [], "success": puts, "failure": []})
        assert await waiting.lock() == "EAGAIN"
        await cluster.sleep(2 * COMPARE_S)
        assert await waiting.lock() is None

    run(story)


def test_a_new_worker_keeps_locks_under_its_own_lease():
    async def story(cluster):
        a = await cluster.add()
        (b,) = await add(cluster, 1)
        scope = await start_locks(a)
        held, waiting = await open_on(a, b)
        await held.lock()
        scope.cancel()
        a.locks._queue._membership.lease = 0
        await start_locks(a)
        await cluster.sleep(3 * LEASE_S)
        assert await waiting.lock() == "EAGAIN"
        await held.unlock()
        assert await waiting.lock() is None

    run(story)


def test_a_copy_that_has_failed_is_never_published(monkeypatch):
    def fail_halfway(source, target, size):
        os.pwrite(target, b"X", 0)
        raise OSError(errno.ENOSPC, "full")

    async def story(cluster):
        a, b = await add(cluster, 2)
        await a.write("f", b"old")
        (file,) = await open_on(a)
        await b.write("f", b"newer")
        with monkeypatch.context() as patch:
            patch.setattr(locked_files, "overwrite", fail_halfway)
            assert await file.lock() == "ENOSPC"
        assert not keys_of_locks(cluster)
        with pytest.raises(OSError, match="only a part"):
            await a.close_file(file.fh)
        assert [await node.read("f") for node in (a, b)] == [b"newer"] * 2

    run(story)


def test_readers_neither_starve_a_writer_nor_wait_for_it():
    async def story(cluster):
        a, b, c = await add(cluster, 3)
        writer, late, *readers = await open_on(a, a, b, b, c, c)

        async def read_again(file):
            while True:
                await file.lock(shared=True, wait=True)
                await cluster.sleep(0.1)
                await file.unlock()

        async with trio.open_nursery() as nursery:
            for file in readers:
                nursery.start_soon(read_again, file)
                await cluster.sleep(0.03)
            assert (await seconds_of(writer.lock(wait=True)))[1] < 0.5
            await writer.unlock()
            assert await late.lock(shared=True, wait=True) is None
            nursery.start_soon(lambda: writer.lock(wait=True))
            await cluster.sleep(1)
            assert await (await open_on(c))[0].lock(shared=True) is None
            nursery.cancel_scope.cancel()

    run(story)


def test_many_waiters_cost_few_requests_and_are_bounded(monkeypatch):
    monkeypatch.setattr(locks, "MAX_PER_USER", 200)

    async def story(cluster):
        a, b = await add(cluster, 2)
        (held,) = await open_on(a)
        await held.lock()
        *files, extra = await open_on(*[b] * 201)
        served = []

        async def take(file):
            served.append(await file.lock(wait=True))
            await file.unlock()

        async with trio.open_nursery() as nursery:
            for file in files:
                nursery.start_soon(take, file)
            await cluster.sleep(5)
            etcd = b.locks._queue._etcd
            before = etcd.requests
            await cluster.sleep(10)
            assert etcd.requests - before < 60
            assert await extra.lock() == "ENOLCK"
            assert await (await open_on(b, path="g", uid=7))[0].lock() is None
            await held.unlock()
        assert served == [None] * 200
        assert await extra.lock() is None

    run(story)


def test_a_new_file_joins_no_file_that_its_user_cannot_open():
    async def story(cluster):
        a, b = await add(cluster, 2)
        (first,), (second,) = await open_on(a, uid=7), await open_on(b, uid=8)
        await first.lock()
        a.append(first.fh, b"mine")
        await first.unlock()
        assert await second.lock() == "EACCES"
        assert second.read() == b""
        await a.chmod("f", stat.S_IFREG | 0o666)
        assert await second.lock() is None
        assert second.read() == b"mine"

    run(story)


def test_an_open_succeeds_although_its_version_is_overwritten():
    async def story(cluster):
        a, b = await add(cluster, 2)
        await a.write("f", bytes(100_000))
        node = (await b.stat("f")).ino
        (file,) = await open_on(a)
        await file.lock()
        a.append(file.fh, b"more")
        await file.unlock()
        sizes = []

        async def open_it():
            fh = await b.worker.call(b.locks.open, node, os.O_RDWR, Op(0, 0))
            sizes.append(b.parts.vfs.arena.stat(fh & FH_INO_MASK).st_size)

        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(open_it)
        assert sizes == [100_004] * 3
        assert not keys_of_locks(cluster)

    run(story, replicas=0)


def test_an_open_without_locks_changes_no_other_descriptor():
    async def story(cluster):
        a, b = await add(cluster, 2)
        await a.write("f", bytes(100_000))
        node = (await b.stat("f")).ino
        await b.worker.call(b.locks.open, node, os.O_RDONLY, Op(0, 0))
        b.locks._has_descriptors = lambda ino: ino == node
        await a.write("f", bytes(200_000))
        a.parts.core.open_files.pins.held.give_up()  # as in a full arena
        with pytest.raises(OSError, match="Stale"):
            await b.worker.call(b.locks.open, node, os.O_RDWR, Op(0, 0))
        assert b.parts.vfs.getattr(node).size == 100_000

    run(story, replicas=0)


def test_a_version_stays_readable_until_its_bytes_change():
    async def story(cluster):
        (a,) = await add(cluster, 1)
        await a.write("f", bytes(100_000))
        first = await a.stat("f")
        vfs, kept = a.parts.vfs, a.locks._shared._inodes.kept
        idle = await a.worker.call(vfs.open, first.ino, os.O_RDWR, Op(0, 0))
        await a.close_file(idle)
        (file,) = await open_on(a)
        await file.lock()
        second = await a.stat("f")
        assert second.version > first.version and kept.is_unchanged_since(first.version, second)
        a.append(file.fh, b"more")
        await file.unlock()
        assert not kept.is_unchanged_since(second.version, await a.stat("f"))

    run(story)


def test_nothing_grows_with_the_number_of_locks():
    async def story(cluster):
        a, b = await add(cluster, 2)
        for _ in range(3 * MAX_OLDER):
            for file in await open_on(a, b):
                await file.lock(wait=True)
                file.node.append(file.fh, b"x")
                await file.unlock()
                await file.node.close_file(file.fh)
        assert await a.read("f") == b"x" * 6 * MAX_OLDER
        await cluster.sleep(120)
        assert not keys_of_locks(cluster)
        for node in (a, b):
            count = node.parts.vfs.index.db.execute("SELECT count(*) FROM node").fetchone()[0]
            assert count <= MAX_OLDER + 1
            assert not node.locks._files and not node.locks._queue._own.entered

    run(story)
