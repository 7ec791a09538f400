"""Locks after the end of a lease or a restore of etcd, on the virtual clock: taken back in time, or lost."""

import errno
import os

import pytest
import trio

from fs.types import FH_INO_MASK
from replicator.cluster.etcd import Txn, below
from replicator.cluster.locks import claims, upkeep
from replicator.cluster.schema import FORKS, HISTORY_KEY, HistoryRecord, decode, encode
from tests.replicator.cluster.simulated.test_flock import (
    add,
    keys_of_locks,
    open_on,
    seconds_of,
    start_locks,
)
from tests.replicator.cluster.simulated.test_record_locks import fcntl
from tests.support.virtual.cluster import LEASE_S, run
from tests.support.virtual.network import ETCD


def flock(file, *, wait=False):
    return file.lock(wait=wait)


def lockf(file, *, wait=False):
    return fcntl(file, "write", wait=wait, byte=0)


BOTH_KINDS = pytest.mark.parametrize("lock", [flock, lockf])


def membership_of(node):
    return node.parts.cluster.names.membership


def revoke(cluster, *nodes):
    for node in nodes:
        cluster.etcd.answer("/lease/revoke", {"ID": membership_of(node).lease})


def back_up(cluster):
    return dict(cluster.etcd.model.keys), list(cluster.etcd.model.history)


def restore(cluster, backup):
    """Continues with a copy of etcd, whose leases have ended."""
    cluster.etcd.lose_data()
    model, leased = cluster.etcd.model, (claims.LEASED, b"node/")
    model.keys.update({key: kv for key, kv in backup[0].items() if not key.startswith(leased)})
    model.history, model.revision = backup[1], len(backup[1]) - 1
    for watch in cluster.etcd.watches:
        watch.moved.set()  # its connection closes


def heal_from(cluster, backup):
    """Also records the fork, as a cluster does that heals itself."""
    restore(cluster, backup)
    model = cluster.etcd.model
    old = decode(HistoryRecord, HISTORY_KEY, model.keys[HISTORY_KEY][0]).name
    txn = Txn().put(HISTORY_KEY, encode(HistoryRecord(f"after-{old}", old, model.revision)))
    model.txn(txn.put(FORKS + old.encode(), b"%d" % model.revision))


async def outcome(call):
    try:
        await call
    except OSError as error:
        return errno.errorcode[error.errno]
    return None


def fenced(node):
    """Returns the warnings of `status` about fenced processes."""
    return [line for line in node.parts.cluster.health.warnings() if "is fenced" in line]


def fsync(file):
    return outcome(file.node.worker.call(file.node.parts.vfs.fsync, file.fh))


async def write(file, data):
    """Appends in the plain lane."""
    vfs, node = file.node.parts.vfs, file.fh & FH_INO_MASK
    with vfs.arena.opened(node) as fd:
        vfs.changes.pwrite(node, fd, memoryview(data), os.fstat(fd).st_size, is_mapped=False)


async def never_gets(cluster, lock, file, seconds):
    """Tries again and again, like a second copy of a job."""
    until_s = trio.current_time() + seconds
    while trio.current_time() < until_s:
        assert await lock(file) == "EAGAIN"
        await cluster.sleep(0.2)


async def still_writes(held, reader):
    before = await reader.read("f")
    held.node.append(held.fh, b" more")
    assert await fsync(held) is None
    assert await reader.read("f") == before + b" more"


async def begin(cluster, lock, contents=b"old", path="f"):
    """Returns a file with the lock, and the same file on another node."""
    a, b, _ = await add(cluster, 3)
    await a.write(path, contents)
    held, rival = await open_on(a, b, path=path)
    assert await lock(held) is None
    await cluster.sleep(3 * LEASE_S)
    return held, rival


async def lose(cluster, lock, held, rival):
    """Lets the rival get the lock while the holder's node is cut off. That stays so."""
    held.node.cut(ETCD)
    assert await lock(rival, wait=True) is None


async def until_fenced(cluster, held):
    held.node.heal()
    await cluster.until(lambda: held.node.parts.vfs.changes.fenced)


# taken back


@BOTH_KINDS
@pytest.mark.parametrize("has_rival_lapsed", [False, True])
@pytest.mark.parametrize("late_s", [0, LEASE_S / 2])
def test_a_lock_survives_a_lease_that_etcd_revokes(lock, has_rival_lapsed, late_s):
    async def story(cluster):
        held, rival = await begin(cluster, lock)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(never_gets, cluster, lock, rival, 8 * LEASE_S)
            for _ in range(2):
                held.node.freeze()
                revoke(cluster, *(cluster.nodes if has_rival_lapsed else [held.node]))
                await cluster.sleep(late_s)
                held.node.heal()
                await cluster.sleep(2 * LEASE_S)
        await still_writes(held, rival.node)

    run(story)


@BOTH_KINDS
def test_a_rival_waits_although_its_watch_is_late(lock):
    async def story(cluster):
        held, rival = await begin(cluster, lock)
        cluster.network.late_watches_s[b"node/"] = 2.0
        held.node.freeze()
        revoke(cluster, held.node)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(never_gets, cluster, lock, rival, 3 * LEASE_S)
            await cluster.sleep(LEASE_S / 2)
            held.node.heal()

    run(story)


def test_an_outage_does_not_count_as_grace_period():
    async def story(cluster):
        held, rival = await begin(cluster, flock)
        held.node.freeze()
        revoke(cluster, held.node)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(never_gets, cluster, flock, rival, 8 * LEASE_S)
            await cluster.sleep(1)
            cluster.etcd.is_up = False
            await cluster.sleep(3 * LEASE_S)
            cluster.etcd.is_up = True
            await cluster.sleep(LEASE_S / 2)
            held.node.heal()
        await still_writes(held, rival.node)

    run(story)


@BOTH_KINDS
def test_a_lock_that_nobody_wanted_outlasts_a_partition(lock):
    async def story(cluster):
        held, rival = await begin(cluster, lock)
        held.node.cut(ETCD)
        await cluster.sleep(6 * LEASE_S)
        held.node.heal()
        await still_writes(held, rival.node)
        assert await lock(rival) == "EAGAIN"

    run(story)


def test_many_locks_are_taken_back_in_time():
    async def story(cluster):
        a, b = await add(cluster, 2)
        pairs = [await open_on(a, b, path=f"f{n}") for n in range(2 * upkeep.CLAIMS_AT_ONCE + 1)]
        for held, _ in pairs:
            await held.lock()
        revoke(cluster, a, b)
        await cluster.sleep(2 * LEASE_S)
        assert {await rival.lock() for _, rival in pairs} == {"EAGAIN"}

    run(story)


def test_a_downgrade_survives_the_end_of_the_lease():
    async def story(cluster):
        held, rival = await begin(cluster, flock)
        revoke(cluster, held.node)
        assert await held.lock(shared=True) is None
        await cluster.sleep(2 * LEASE_S)
        assert [await rival.lock(), await rival.lock(shared=True)] == ["EAGAIN", None]

    run(story)


@BOTH_KINDS
@pytest.mark.parametrize("is_in_copy", [False, True])
@pytest.mark.parametrize("go_back", [restore, heal_from])
def test_a_lock_survives_a_restore_of_etcd(lock, is_in_copy, go_back):
    async def story(cluster):
        a, b, _ = await add(cluster, 3)
        await b.write("f", b"old")
        held, rival = await open_on(b, a)
        backup = back_up(cluster)
        await lock(held)
        backup = back_up(cluster) if is_in_copy else backup
        await a.write("later", b"")
        await cluster.sleep(2)
        b.freeze()
        go_back(cluster, backup)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(never_gets, cluster, lock, rival, 8 * LEASE_S)
            await cluster.sleep(1.5 * LEASE_S)
            b.heal()
        await still_writes(held, a)

    run(story)


# ended


@BOTH_KINDS
@pytest.mark.parametrize("wait", [False, True])
def test_the_lock_of_a_dead_node_ends_after_a_healing(lock, wait):
    async def story(cluster):
        held, rival = await begin(cluster, lock)
        held.node.power_off()
        heal_from(cluster, back_up(cluster))
        result, took_s = await seconds_of(lock(rival, wait=wait))
        assert result is None and 2 * LEASE_S < took_s < 3 * LEASE_S

    run(story)


def test_a_grace_period_ends_although_no_call_waits():
    async def story(cluster):
        await add(cluster, 2)
        heal_from(cluster, back_up(cluster))
        await cluster.sleep(30 * LEASE_S)
        (file,) = await open_on(*await add(cluster, 1))
        result, took_s = await seconds_of(file.lock())
        assert result is None and took_s < 1

    run(story)


def test_the_lock_of_a_node_that_died_long_ago_delays_nobody():
    async def story(cluster):
        held, rival = await begin(cluster, flock)
        held.node.power_off()
        await cluster.sleep(3 * LEASE_S)
        result, took_s = await seconds_of(rival.lock())
        assert result is None and took_s < 1
        await rival.unlock()
        assert not keys_of_locks(cluster)

    run(story)


def test_the_keys_of_a_dead_node_are_swept(monkeypatch):
    monkeypatch.setattr(upkeep, "SWEEP_S", 10 * LEASE_S)

    async def story(cluster):
        held, rival = await begin(cluster, flock)
        (other,) = await open_on(rival.node, path="g")
        await other.lock()
        held.node.power_off()
        await cluster.sleep(upkeep.SWEEP_S)
        assert len(keys_of_locks(cluster)) == 5
        await cluster.sleep(2 * upkeep.SWEEP_S)
        assert len(keys_of_locks(cluster)) == 3

    run(story)


# lost


@BOTH_KINDS
@pytest.mark.parametrize("has_rival_written", [False, True])
@pytest.mark.parametrize("is_syncing", [False, True])
@pytest.mark.parametrize("path", ["f", "train.log"])
def test_nothing_is_published_under_a_lost_lock(lock, has_rival_written, is_syncing, path):
    async def story(cluster):
        held, rival = await begin(cluster, lock, path=path)
        a, b = held.node, rival.node
        await lose(cluster, lock, held, rival)
        if has_rival_written:
            b.append(rival.fh, b" new")
            assert await fsync(rival) is None
        a.append(held.fh, b" stale")

        async def sync():
            assert await fsync(held) == "EIO"

        async with trio.open_nursery() as nursery:
            if is_syncing:  # its transaction is sent again as soon as etcd answers
                nursery.start_soon(sync)
                await cluster.sleep(LEASE_S)
            await until_fenced(cluster, held)
        a.append(held.fh, b" with passthrough")
        await cluster.sleep(3 * LEASE_S)
        wanted = b"old new" if has_rival_written else b"old"
        assert [await node.read(path) for node in cluster.nodes] == [wanted] * 3
        assert await outcome(write(held, b"x")) == "EIO"
        assert [await fsync(held), await lock(held)] == ["EIO"] * 2
        assert await lock((await open_on(a, path=path))[0]) == "EAGAIN"
        assert await outcome(a.close_file(held.fh)) == "EIO"
        assert [await node.read(path) for node in cluster.nodes] == [wanted] * 3
        (aside,) = [name for name in await a.walk(".ckptfs-aside/") if name.endswith(path)]
        assert await a.read(aside) == b"old stale with passthrough"
        b.append(rival.fh, b" on")
        assert await fsync(rival) is None
        assert await a.read(path) == wanted + b" on"

    run(story)


@BOTH_KINDS
def test_a_paused_node_publishes_nothing_before_it_notices(lock):
    async def story(cluster):
        held, rival = await begin(cluster, lock)
        held.node.append(held.fh, b" stale")
        held.node.freeze()
        assert await lock(rival, wait=True) is None
        held.node.heal()
        assert await fsync(held) == "EIO"
        assert await rival.node.read("f") == b"old"

    run(story)


@BOTH_KINDS
def test_a_lock_is_lost_although_its_rival_has_ended(lock):
    async def story(cluster):
        held, rival = await begin(cluster, lock, b"")
        await lose(cluster, lock, held, rival)
        await (rival.unlock() if lock is flock else fcntl(rival, "unlock", byte=0))
        await until_fenced(cluster, held)
        (again,) = await open_on(held.node)
        assert await lock(again) is None
        await still_writes(again, rival.node)
        assert await outcome(held.node.close_file(held.fh)) == "EIO"
        assert await held.node.listdir("") == ["f"]
        assert not held.node.parts.vfs.changes.fenced

    run(story)


def test_a_reader_that_has_lost_its_lock_cannot_upgrade_it():
    async def story(cluster):
        held, rival = await begin(cluster, lambda file: fcntl(file, "read", byte=0))
        await lose(cluster, lockf, held, rival)
        await fcntl(rival, "unlock", byte=0)
        held.node.heal()
        assert await lockf(held, wait=True) == "EIO"

    run(story)


def test_the_loss_of_a_spare_right_fences_nobody():
    async def story(cluster):
        held, rival = await begin(cluster, lockf)
        held.node.cut(ETCD)
        assert await fcntl(held, "unlock", byte=0) is None
        assert await lockf(rival, wait=True) is None
        await fcntl(rival, "unlock", byte=0)
        held.node.heal()
        assert await lockf(held, wait=True) is None
        await still_writes(held, rival.node)

    run(story)


@pytest.mark.parametrize("sidecar", ["f-journal", "f-wal"])
def test_the_log_of_a_database_is_fenced_with_it(sidecar):
    async def story(cluster):
        held, rival = await begin(cluster, lockf)
        (log,) = await open_on(held.node, path=sidecar)
        if sidecar == "f-wal":
            log.node.append(log.fh, b"commit")
            await fsync(log)
        await lose(cluster, lockf, held, rival)
        log.node.append(log.fh, b"stale")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(until_fenced, cluster, held)
            assert await fsync(log) == "EIO"
        assert await outcome(log.node.close_file(log.fh)) == "EIO"
        for node in cluster.nodes:
            if sidecar == "f-wal":
                assert await node.read(sidecar) == b"commit"
            else:
                assert await node.stat(sidecar) is None

    run(story)


@pytest.mark.parametrize("path", ["f", "f-wal"])
@pytest.mark.parametrize("late_s", [0, LEASE_S])
def test_fsync_fails_if_the_next_holder_has_deleted_the_file(path, late_s):
    async def story(cluster):
        held, rival = await begin(cluster, lockf)
        (file,) = await open_on(held.node, path=path)
        file.node.append(file.fh, b"commit")
        await fsync(file)
        await lose(cluster, lockf, held, rival)
        await rival.node.remove(path)
        file.node.append(file.fh, b"stale")
        held.node.heal()
        await cluster.sleep(late_s)
        assert await fsync(file) == "EIO"

    run(story)


def test_the_only_copy_of_a_small_file_survives_the_loss():
    async def story(cluster):
        held, rival = await begin(cluster, flock)
        await still_writes(held, held.node)
        cluster.etcd.model.txn(Txn().delete(*below(b"_lock")))  # the file keeps its version
        await until_fenced(cluster, held)
        held.node.append(held.fh, b" stale")
        assert [await file.node.read("f") for file in (held, rival)] == [b"old more"] * 2

    run(story, replicas=0)


def test_a_fence_survives_the_worker():
    async def story(cluster):
        held, rival = await begin(cluster, flock)
        await lose(cluster, flock, held, rival)
        await until_fenced(cluster, held)
        held.node.parts.vfs.changes.fenced.clear()
        await start_locks(held.node)
        assert [await outcome(write(held, b"x")), await fsync(held)] == ["EIO"] * 2

    run(story)


def test_a_node_that_misses_the_grace_of_a_healing_loses():
    async def story(cluster):
        a, b, _ = await add(cluster, 3)
        await a.write("f", b"old")
        held, rival = await open_on(b, a)
        backup = back_up(cluster)
        await held.lock()
        b.cut(ETCD)
        heal_from(cluster, backup)
        assert await rival.lock() is None
        await rival.unlock()
        await until_fenced(cluster, held)

    run(story)


def test_a_healing_does_not_revive_a_lock_that_was_lost():
    async def story(cluster):
        held, rival = await begin(cluster, flock)
        await lose(cluster, flock, held, rival)
        await rival.unlock()
        heal_from(cluster, back_up(cluster))
        await until_fenced(cluster, held)

    run(story)


def test_only_one_of_two_holders_returns_from_a_backup():
    async def story(cluster):
        a, b, c = await add(cluster, 3)
        await a.write("f", b"old")
        held, rival = await open_on(b, c)
        backup = back_up(cluster)
        await held.lock()
        await lose(cluster, flock, held, rival)
        heal_from(cluster, backup)
        b.heal()
        await cluster.sleep(3 * LEASE_S)
        assert {await fsync(held), await fsync(rival)} == {None, "EIO"}

    run(story)


@pytest.mark.parametrize("has_lapsed", [False, True])
def test_a_claim_of_release_0_9_wins_only_over_a_lapsed_one(has_lapsed):
    async def story(cluster):
        held, rival = await begin(cluster, flock)
        own = claims.ClaimName.of(keys_of_locks(cluster)[0])
        key, lease = own._replace(arena=b"fff").key(), membership_of(rival.node).lease
        if has_lapsed:
            revoke(cluster, held.node)
        else:
            membership_of(held.node).lease = 0  # as in a new worker
        cluster.etcd.model.txn(Txn().put(key, encode({"lease": lease, "is_first": False}), lease))
        await cluster.sleep(2 * LEASE_S)
        assert await fsync(held) == ("EIO" if has_lapsed else None)

    run(story)
