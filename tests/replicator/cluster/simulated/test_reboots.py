"""Orderly reboots of one node and of all, and the lease of a node that comes back."""

from functools import partial

import pytest
import trio

from fs.errors import CkptfsError
from mount.config.settings import Settings
from mount.control.handlers.drain import drain_before_exit
from replicator.cluster.names.model.records import replace
from tests.support.nodes.durable_node import contents
from tests.support.nodes.store_faults import FaultPlan
from tests.support.tiers import mostly_long
from tests.support.virtual.cluster import LEASE_S, run
from tests.support.virtual.network import ETCD, PEERS, STORE
from tests.support.virtual.processes import block_on
from tests.support.virtual.writer import Process

LIMIT_S = Settings().umount_drain_s


async def shut_down(node):
    """Does what the supervisor does, and returns the files that are lost."""
    answer = await node.worker.call(lambda: drain_before_exit(node.parts, None))
    await node.worker.call(node.parts.leave)
    node.power_off()
    return [each.key for each in answer.unsaved]


async def three_nodes(cluster):
    nodes = [await cluster.add(name) for name in "abc"]
    await cluster.elected()
    return nodes


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("has_outage", [False, True], ids=["healthy", "outage"])
def test_nodes_that_stop_at_once_keep_the_quorum(seed, has_outage):
    async def story(cluster):
        nodes = await three_nodes(cluster)
        fault = cluster.store.plan.fail("put", key="data", times=-1)
        await nodes[seed].write("data", b"weights")
        for node in nodes:  # a node that sees another one stay leaves its files and its vote to it
            await node.worker.call(partial(node.parts.cluster.handover.on_preemption, True))
        await cluster.sleep(5)
        async with trio.open_nursery() as nursery:
            for node in nodes:
                if has_outage:
                    node.cut(ETCD)
                nursery.start_soon(shut_down, node)
            await cluster.sleep(8)
            for node in nodes:
                node.heal()
            await cluster.sleep(60)
            assert all(node.is_alive for node in nodes)
            fault.times = 0
        assert cluster.store.read("data", 100)[0] == b"weights"

    run(story, seed=seed, has_store=True)


async def shut_down_all(nodes):
    named = []

    async def one(node):
        named.extend(await shut_down(node))

    async with trio.open_nursery() as nursery:
        for node in nodes:
            nursery.start_soon(one, node)
    return named


async def stored_save(cluster, count):
    """Returns the nodes of a new cluster, of which the last has saved run/last."""
    nodes = [await cluster.add() for _ in range(count)]
    job = Process(nodes[-1])
    for rank in range(3):
        await job.write(f"run/last/rank_{rank}.pt", b"%d" % rank * 70_000)
    await job.exit()
    await nodes[-1].ask("wait")
    await cluster.sleep(20)
    return nodes


CHANGES = [(change, takes_s) for change in ("rename", "marker", "symlink") for takes_s in (45, 200)]


@pytest.mark.parametrize(("change", "takes_s"), mostly_long(CHANGES, CHANGES[0]))
def test_stop_of_all_stores_changes_without_contents(change, takes_s):
    """With 200 s for each request, the copies of a rename take longer than the limit, but they advance."""

    async def story(cluster):
        nodes = await stored_save(cluster, 3)

        def slowly(call, when):
            if when == "before" and call.operation in ("put", "copy") and call.key[0] != ".":
                block_on(cluster.sleep, takes_s)

        cluster.store.plan = FaultPlan(slowly)
        if change == "rename":
            await nodes[-1].rename("run/last", "run/prev")
        elif change == "marker":
            await nodes[-1].write("run/last/_SUCCESS", b"")
        else:
            await nodes[-1].symlink("last", "run/latest")
        await cluster.sleep(2)
        wanted = {path for path in await nodes[0].walk() if path[-1] != "/"}
        assert await shut_down_all(nodes) == []
        assert {key for key in contents(cluster.store) if key[-1] != "/"} == wanted

    run(story, has_store=True)


@pytest.mark.long
def test_stop_of_all_names_a_change_that_the_store_refuses():
    async def story(cluster):
        nodes = await stored_save(cluster, 3)
        cluster.store.plan.fail("put", key="run/latest", times=-1)
        await nodes[-1].symlink("last", "run/latest")
        began_s = trio.current_time()
        assert await shut_down_all(nodes) == ["run/latest"]
        assert trio.current_time() - began_s < LIMIT_S + 60

    run(story, has_store=True)


@pytest.mark.parametrize("count", [1, 3])
def test_stop_uploads_a_deleted_object_again(count):
    async def story(cluster):
        nodes = await stored_save(cluster, count)
        stored = contents(cluster.store)
        cluster.store.delete("run/last/rank_1.pt")
        assert await shut_down_all(nodes) == []
        assert contents(cluster.store) == stored

    run(story, has_store=True, **({"cluster": ""} if count == 1 else {}))


def test_node_does_not_wait_for_the_store_if_others_stay():
    async def story(cluster):
        a, b, _ = await three_nodes(cluster)
        cluster.store.plan.fail("put", key="data", times=-1)
        await a.write("data", b"weights")
        began_s = trio.current_time()
        assert await shut_down(a) == []
        assert trio.current_time() - began_s < LEASE_S
        assert await b.read("data") == b"weights"

    run(story, has_store=True, replicas=0)


@pytest.mark.parametrize("is_pending", [False, True])
def test_stop_without_etcd_ends_and_names_the_loss(is_pending):
    async def story(cluster):
        a, _, _ = await three_nodes(cluster)
        await a.write("stored", b"weights")
        await a.ask("wait")
        if is_pending:
            a.cut(PEERS, STORE)
            await a.write("new", b"weights")
        a.cut(ETCD)
        began_s = trio.current_time()
        assert await shut_down(a) == ["new"] * is_pending
        assert trio.current_time() - began_s < (LIMIT_S + 60 if is_pending else 60)

    run(story, has_store=True)


@pytest.mark.parametrize("outage_s", [0, 100])
@pytest.mark.parametrize("mount", [{"cluster": ""}, {}], ids=["alone", "cluster"])
def test_stop_waits_for_the_store_but_not_for_a_close(mount, outage_s):
    async def story(cluster):
        node = await cluster.add()
        await node.write("a/open", b"whole")
        await node.ask("wait")
        node.append(await node.open("a/open"), b"ha")
        fault = cluster.store.plan.fail("put", key="b/closed", times=-1)
        await node.write("b/closed", b"weights")

        async def end_outage():
            await cluster.sleep(outage_s)
            fault.times = 0

        cluster.nursery.start_soon(end_outage)
        began_s = trio.current_time()
        assert set(await shut_down(node)) == {"a/open"}
        assert trio.current_time() - began_s < outage_s + 60
        assert cluster.store.read("a/open", 100)[0] == b"whole"
        assert cluster.store.read("b/closed", 100)[0] == b"weights"

    run(story, has_store=True, **mount)


def test_rebooted_node_takes_its_lease_back_at_once():
    async def story(cluster):
        a, b, _ = await three_nodes(cluster)
        await b.write("data", b"weights")
        began_s = trio.current_time()
        await a.reboot()
        assert trio.current_time() - began_s < 60
        assert await a.read("data") == b"weights"

    run(story, lease_s=120.0)


@pytest.mark.parametrize("is_orderly", [True, False])
def test_only_an_unannounced_end_is_logged_as_a_death(is_orderly):
    async def story(cluster):
        _, _, c = await three_nodes(cluster)
        await c.write("data", b"weights")
        if is_orderly:
            assert not await shut_down(c)
        else:
            c.power_off()
        await cluster.sleep(3 * LEASE_S)
        lines = [line for line in cluster.log if "node c left the cluster" in line]
        assert is_orderly or lines
        assert all(("died" in line) != is_orderly for line in lines)

    run(story, has_store=True)


def test_live_node_keeps_its_name():
    async def story(cluster):
        a, _, _ = await three_nodes(cluster)
        lease = a.parts.cluster.names.membership.lease
        with pytest.raises(CkptfsError, match="already has a node a"):
            await cluster.add("a")
        assert a.parts.cluster.names.membership.lease == lease

    run(story)


def test_a_failed_copy_is_reported_only_until_its_node_has_rebooted():
    async def story(cluster):
        writer, *others = [await cluster.add() for _ in range(3)]
        errors = others[0].parts.cluster.health.copy_errors
        writer.cut(PEERS)
        await writer.write("step_1.pt", bytes(100_000))
        await cluster.until(errors)
        await cluster.sleep(3 * LEASE_S)
        assert f"cannot copy files from node {writer.name}" in errors()[0]
        writer.heal()
        await writer.reboot()
        await cluster.sleep(LEASE_S)
        assert not errors()

    run(story)


def test_a_failed_copy_is_not_reported_once_its_node_is_gone():
    async def story(cluster):
        writer, *others = [await cluster.add() for _ in range(3)]
        member = others[0].parts.cluster
        writer.cut(PEERS)
        await writer.write("step_1.pt", bytes(100_000))
        await cluster.until(member.health.copy_errors)
        writer.power_off()
        with trio.fail_after(3 * LEASE_S):
            while writer.name in member.names.membership.members:
                await member.names.membership.until_changed()
        assert not member.health.copy_errors()

    run(story)


def test_a_drain_does_not_wait_for_a_file_of_which_the_node_has_only_a_record():
    async def story(cluster):
        one, _ = await cluster.add(), await cluster.add()
        await one.write("model.pt", b"weights")
        await one.ask("wait", until="replicated")
        metadata = one.parts.cluster.names.metadata
        [record] = metadata.cache.stored()
        with metadata.index.transaction():
            metadata.cache.note(replace(record, ino=record.ino + 1), 1)
        assert len(metadata.cache.stored()) == 2
        answer = await one.ask("drain", timeout_s=5.0)
        assert not (answer.unsaved_count or answer.timed_out)

    run(story)


def test_stop_of_all_does_not_wait_for_a_file_that_a_rule_excludes():
    async def story(cluster):
        nodes = await stored_save(cluster, 3)
        await nodes[-1].write("run/scratch.key", b"only in RAM")
        job = Process(nodes[-1])
        for step in 1, 2, 3:
            await job.write(f"run/step_{step}/model.pt", b"%d" % step * 70_000)
            await cluster.sleep(30)
        assert "run/step_3/model.pt" not in cluster.store._objects
        await nodes[-1].write("run/result.txt", b"the last change")
        began_s = trio.current_time()
        assert "run/scratch.key" in await shut_down_all(nodes)
        assert cluster.store.read("run/result.txt", 100)[0] == b"the last change"
        assert "run/step_3/model.pt" in cluster.store._objects
        assert trio.current_time() - began_s < LIMIT_S / 4

    rules = [{"path": "*.key", "persist": "never"}, {"path": "step_*", "persist": "every 10th"}]
    run(story, has_store=True, rules=rules)
