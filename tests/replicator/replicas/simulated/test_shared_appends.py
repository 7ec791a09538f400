"""Several nodes append to one file with fsync, and the failure of one loses no synced line."""

import contextlib
import itertools
import os
import random

import pytest
import trio

from tests.replicator.cluster.simulated.test_flock import File, add
from tests.replicator.cluster.simulated.test_lost_locks import revoke
from tests.support.virtual.cluster import LEASE_S, run
from tests.support.virtual.descriptors import Descriptors
from tests.support.virtual.network import PEERS, STORE
from tests.support.virtual.node import ROOT
from tests.support.virtual.processes import Killed
from tests.support.virtual.writer import Process

PATH = "run/lines"
LOG, EDIT = os.O_WRONLY | os.O_APPEND, os.O_RDWR | os.O_APPEND


class Lines:
    """The shared file, and its lines whose fsync has succeeded."""

    def __init__(self, cluster, flags, *, locks=False):
        self.synced = []
        self._cluster, self._flags, self._locks = cluster, flags, locks
        self._numbers = itertools.count()

    async def append(self, node, before_sync=lambda: None):
        line = f"{node.name}-{next(self._numbers)}".encode()

        async def open_file():
            return await node.parts.vfs.open((await node._find(PATH)).ino, self._flags, ROOT)

        try:
            file = File(node, await node._call(open_file), 0)
            try:
                if self._locks and await file.lock(wait=True):
                    return
                node.append(file.fh, line + b"\n")
                before_sync()
                await node.worker.call(node.parts.vfs.fsync, file.fh)
                self.synced.append(line)
                self._cluster.trace("synced", line)
            finally:
                if self._locks:
                    with contextlib.suppress(OSError):
                        await file.unlock()
                await node.close_file(file.fh)
        except (OSError, Killed) as error:
            self._cluster.trace("failed", line, repr(error))

    async def lost_on(self, node):
        lines = (await node.read(PATH)).split()
        return [line for line in self.synced if line not in lines]


def holders_of_file(node, nodes):
    locations, cache = (
        node.parts.cluster.replicas.locations,
        node.parts.cluster.names.metadata.cache,
    )
    (record,) = (one for one in cache.stored(0, 10) if one.size)
    names = [locations.arenas()[arena] for arena in record.holders]
    return [one for one in nodes if one.name in names]


@pytest.mark.parametrize("flags", [LOG, EDIT], ids=["log", "edit"])
def test_a_fallback_waits_for_the_holders_of_an_earlier_writer(flags):
    """The holder of the lost version has an old copy. The nodes with the synced line answer late."""

    async def story(cluster):
        nodes, lines = await add(cluster, 4), Lines(cluster, flags)
        await nodes[0].write(PATH, b"first\n")
        await lines.append(victim := nodes[0])
        first = holders_of_file(victim, nodes)
        for writer in (node for node in nodes if node not in first):
            await lines.append(writer)
            if not {*first} & {*(second := holders_of_file(writer, nodes))}:
                break

        def isolate():
            for node in (victim, *second):
                node.cut(PEERS)

        with trio.move_on_after(1):
            await lines.append(victim, isolate)
        victim.power_off()
        await cluster.sleep(2 * LEASE_S)
        for node in second:
            node.heal()
        assert len(lines.synced) > 1
        assert not await lines.lost_on(first[1] if first[0] is victim else first[0])

    run(story)


def test_fsync_fails_if_others_have_written_on_an_older_copy():
    async def story(cluster):
        (victim, other, _), lines = await add(cluster, 3), Lines(cluster, EDIT)
        await victim.write(PATH, b"first\n")
        await lines.append(victim)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(lines.append, victim, lambda: victim.cut(PEERS))
            await trio.sleep(1)
            victim.freeze()
            await cluster.sleep(2 * LEASE_S)
            await lines.append(other)
            victim.heal()
        assert lines.synced == [b"n00-0", b"n01-2"]
        assert not await lines.lost_on(victim)

    run(story)


def test_fsync_fails_if_a_version_was_lost_before_the_call():
    async def story(cluster):
        (victim, other, _), lines = await add(cluster, 3), Lines(cluster, LOG)
        await victim.write(PATH, b"first\n")
        await lines.append(victim)
        fh = await victim.open(PATH, os.O_APPEND)
        victim.cut(PEERS)
        victim.append(fh, b"lost\n")
        await victim.worker.call(victim.parts.vfs.flush, fh)  # the close of a duplicate
        await cluster.sleep(2)
        victim.freeze()
        await cluster.sleep(2 * LEASE_S)
        await lines.append(other)
        victim.heal()
        await cluster.sleep(5)
        with pytest.raises(OSError, match="counted as dead"):
            await victim.worker.call(victim.parts.vfs.fsync, fh)

    run(story)


def test_a_lock_that_is_granted_after_a_lapse_lets_write():
    """With passthrough, the close of the previous holder publishes the same bytes once more."""

    async def open_file(node):
        node.parts.cache.manager.admission.why_plain = lambda ino: None  # there is room
        calls = Descriptors(Process(node), has_passthrough=True)
        await calls.open(0, PATH, EDIT)
        return calls, File(node, calls._opens[0][0], 0)

    async def story(cluster):
        a, b = await add(cluster, 2)
        await a.write(PATH, b"0\n")
        (first, held), (second, wanted) = await open_file(a), await open_file(b)
        await held.lock()
        revoke(cluster, b)
        await cluster.sleep(5)
        await first.write(0, 2, b"a\n")
        await first.fsync(0)
        await held.unlock()
        assert await wanted.lock(wait=True) is None
        await first.close(0)
        await second.write(0, 4, b"b\n")
        await b.worker.call(b.parts.vfs.fsync, wanted.fh)
        assert await a.read(PATH) == b"0\na\nb\n"

    run(story)


def play(seed):
    rng = random.Random(seed)
    flags, locks = rng.choice([(LOG, False), (EDIT, False), (EDIT, True), (LOG, True)])
    fault, has_store = rng.choice(["freeze", "cut", "power_off"]), rng.random() < 0.5

    async def story(cluster):
        cluster.trace(f"{flags == LOG=} {locks=} {fault=} {has_store=}")
        nodes = await add(cluster, rng.randint(3, 5))
        await nodes[0].write(PATH, b"first\n")
        lines, victim = Lines(cluster, flags, locks=locks), rng.choice(nodes)
        for _ in range(rng.randint(2, 8)):
            await lines.append(rng.choice(nodes))
            await cluster.sleep(rng.choice([0, 0, 0.5, 3, 3 * LEASE_S]))

        async def fail():
            await trio.sleep(rng.choice([rng.uniform(0, 0.03), 0.3]))
            cluster.trace(fault, victim.name)
            getattr(victim, fault)()
            await cluster.sleep(rng.uniform(0.5, 4) * LEASE_S)
            if victim.is_alive:
                cluster.trace("heal")
                victim.heal()

        def begin_failure():
            if rng.random() < 0.7:  # its version gets no copy
                victim.cut(PEERS, STORE)
            nursery.start_soon(fail)

        async def go_on(node):
            for _ in range(rng.randint(0, 3)):
                await cluster.sleep(rng.choice([0.01, 1, LEASE_S, 2 * LEASE_S]) * rng.random())
                await lines.append(node)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(lines.append, victim, begin_failure)
            for node in nodes:
                if node is not victim:
                    nursery.start_soon(go_on, node)
        await cluster.sleep(2 * LEASE_S)
        for node in cluster.reachable():
            assert not (lost := await lines.lost_on(node)), lost

    run(
        story,
        seed=seed,
        has_store=has_store,
        has_weather=seed % 2 == 1,
        replicas=1 + (seed % 3 == 2),
    )


@pytest.mark.long
@pytest.mark.parametrize("seed", range(60))
def test_the_failure_of_one_node_loses_no_synced_line(seed):
    play(seed)
