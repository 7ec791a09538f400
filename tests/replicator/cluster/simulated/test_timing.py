"""How long a cluster takes to notice faults, to give up, and to take over. The virtual clock makes this exact."""

import errno

import pytest
import trio

from replicator.cluster.etcd import GIVE_UP_S, Unavailable
from tests.support.virtual.cluster import LEASE_S, run
from tests.support.virtual.network import ETCD
from tests.support.virtual.node import LARGE_BYTES

DATA = bytes(200_000)


async def seconds_of(call):
    began_s = trio.current_time()
    await call
    return trio.current_time() - began_s


async def with_replica(cluster):
    """Returns the writer of the file "f", the holder of its replica, and a node without it."""
    writer, holder = await cluster.add(), await cluster.add()
    await writer.write("f", DATA)
    await writer.ask("wait", until="replicated")
    return writer, holder, await cluster.add()


def test_a_request_to_a_silent_etcd_ends_in_time():
    async def story(cluster):
        node = await cluster.add()
        cluster.etcd.is_up = False
        began_s = trio.current_time()
        with pytest.raises(Unavailable):
            await node.worker.call(node.parts.cluster.names.metadata.etcd.get, b"key")
        assert trio.current_time() - began_s < 2 * GIVE_UP_S

    run(story)


def test_a_read_fails_when_the_leases_of_all_holders_have_ended():
    async def story(cluster):
        writer, holder, reader = await with_replica(cluster)
        writer.kill()
        holder.power_off()
        began_s = trio.current_time()
        with pytest.raises(OSError) as raised:
            await reader.read("f")
        assert raised.value.errno == errno.EIO
        assert trio.current_time() - began_s < 3 * LEASE_S

    run(story)


@pytest.mark.parametrize("seed", range(3))
def test_a_read_does_not_wait_for_a_frozen_holder(seed):
    async def story(cluster):
        writer, _, reader = await with_replica(cluster)
        writer.freeze()
        assert await seconds_of(reader.read("f")) < LEASE_S / 2

    run(story, seed=seed)


@pytest.mark.parametrize("fault", ["power_off", "kill"])
def test_a_drain_does_not_count_the_copy_of_a_dead_node(fault):
    async def story(cluster):
        writer, holder, other = await with_replica(cluster)
        getattr(writer, fault)()
        assert (await holder.ask("drain", timeout_s=1.0)).timed_out
        assert not (await holder.umount()).timed_out
        assert await other.read("f") == DATA

    run(story)


@pytest.mark.parametrize("writer_number", [1, 2])
@pytest.mark.parametrize("size", [LARGE_BYTES, 2 * LARGE_BYTES], ids=["one request", "parts"])
def test_a_holder_that_never_got_its_copy_blocks_no_upload(writer_number, size):
    """One of the two writers has its replicas on a node that does not publish."""
    data = bytes(size)

    async def story(cluster):
        nodes = [await cluster.add() for _ in range(3)]
        writer, other = nodes[writer_number], nodes[3 - writer_number]
        await writer.write("run/step_1/a.pt", data)
        await writer.ask("wait")
        await writer.write("run/step_2/a.pt", data)
        await cluster.sleep(2)
        writer.power_off()
        await cluster.sleep(3 * LEASE_S)
        await other.write("run/step_3/a.pt", data)
        assert not (await other.ask("wait", timeout_s=200.0)).timed_out
        await cluster.sleep(100)
        assert [each.parts.cluster.replicas.copier.waiting_files for each in (nodes[0], other)] == [
            0,
            0,
        ]

    run(story, has_store=True, bytes_per_s=len(data) / 20)


def test_latest_takes_no_file_for_open_that_another_node_has_just_closed():
    async def story(cluster):
        other, writer = await cluster.add(), await cluster.add()
        fh = await writer.open("step_1.pt")
        await cluster.sleep(5)
        assert (await other.ask("checkpoints")).writing == ["step_1.pt"]
        await writer.close_file(fh)
        assert (await other.ask("checkpoints")).writing == []

    run(story)


def test_a_dead_node_is_a_member_until_its_lease_ends():
    async def story(cluster):
        dead, other = await cluster.add("dead"), await cluster.add("other")
        dead.power_off()
        await cluster.sleep(LEASE_S / 2)
        assert (await other.ask("nodes")).status["members"] == ["dead", "other"]
        await cluster.sleep(LEASE_S / 2 + 1)
        assert (await other.ask("nodes")).status["members"] == ["other"]

    run(story)


@pytest.mark.parametrize("fault", ["power_off", "freeze", "cut", "etcd"])
@pytest.mark.parametrize("seed", range(2))
def test_the_store_never_has_two_publishers(fault, seed):
    """The successor takes over within two leases, and its predecessor changes nothing when it returns."""

    async def story(cluster):
        first, second = await cluster.add(), await cluster.add()
        assert await cluster.elected() is first
        await first.write("f", b"old")
        await cluster.sleep(cluster.rng.uniform(0, 0.1))
        first.cut(ETCD) if fault == "etcd" else getattr(first, fault)()
        await second.write("f", b"new")
        assert LEASE_S < await seconds_of(second.ask("wait")) < 3 * LEASE_S
        changes = len(cluster.store.history)
        first.heal()
        await cluster.sleep(3 * LEASE_S)
        assert cluster.store.read("f", 10)[0] == b"new"
        assert "f" not in {change.key for change in cluster.store.history[changes:]}
        assert [node for node in cluster.reachable() if node.is_elected] == [second]

    run(story, seed=seed, has_store=True)


def test_a_seed_decides_everything():
    async def story(cluster):
        writer, _, _ = await with_replica(cluster)
        writer.power_off()
        await cluster.sleep(4 * LEASE_S)
        return cluster.log, cluster.etcd.model.history

    first, again, other = (run(story, seed=seed, has_store=True) for seed in (1, 1, 2))
    assert first == again != other
