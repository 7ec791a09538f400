"""A node that stops without etcd copies its unsaved files into a folder of the store, and changes nothing else."""

import random

import pytest
import trio

from fs.safety_times import HEALING_S
from fs.storage.base import StoreRefused
from mount.control.handlers.drain import UNELECTED_S, drain_before_exit
from tests.cluster.uploads.test_rescue import split
from tests.replicator.cluster.simulated.test_reboots import (
    LIMIT_S,
    shut_down,
    shut_down_all,
    three_nodes,
)
from tests.replicator.cluster.simulated.test_unstored_log import NAMED, paths, stop
from tests.support.nodes.durable_node import contents
from tests.support.nodes.store_faults import FaultPlan
from tests.support.virtual.cluster import run
from tests.support.virtual.network import ETCD, PEERS, STORE
from tests.support.virtual.processes import block_on
from tests.support.virtual.writer import Process

WEIGHTS = b"weights" * 20_000


def stored(cluster):
    return split({key: data for key, data in contents(cluster.store).items() if key[-1] != "/"})


async def lose_etcd(cluster, files):
    """Saves the *files* of each node while the store is unreachable. Then the store returns, and etcd does not."""
    for node in cluster.nodes:
        node.cut(STORE)
    for node, of_node in files.items():
        for path, data in of_node.items():
            await node.write(path, data)
    await cluster.sleep(10)
    for node in cluster.nodes:
        node.cut(ETCD)
    await cluster.sleep(20)
    for node in cluster.nodes:
        node.host.cut.remove(STORE)


@pytest.mark.parametrize("seed", range(3))
def test_the_shards_of_all_nodes_meet_in_one_folder(seed):
    async def story(cluster):
        nodes = await three_nodes(cluster)
        await nodes[0].write("run/config.txt", b"lr=3")
        await nodes[0].ask("wait")
        files = {
            node: {f"run/step_2/{node.name}.pt": node.name.encode() + WEIGHTS} for node in nodes
        }
        files[nodes[1]] |= {"run/step_2/_SUCCESS": b"", "run/latest": b"step_2"}
        await lose_etcd(cluster, files)
        assert await shut_down_all(nodes) == []
        own, rescued = stored(cluster)
        wanted = {path: data for of_node in files.values() for path, data in of_node.items()}
        assert own == {"run/config.txt": b"lr=3"}
        assert {key: data for key, data in rescued.items() if "unnamed/" not in key} == wanted

    run(story, seed=seed, has_store=True)


def test_a_symlink_follows_its_save():
    async def story(cluster):
        node = await cluster.add()
        await node.symlink("/data", "data")
        await node.symlink("step_1.pt", "latest")
        await node.ask("wait")
        node.cut(STORE)
        await node.write("step_2.pt", WEIGHTS)
        await node.symlink("step_2.pt", "latest.tmp")
        await node.rename("latest.tmp", "latest")
        await lose_etcd(cluster, {})
        assert (await node.umount()).rescued_files == 2
        own, rescued = stored(cluster)
        assert own == {"data": b"/data", "latest": b"step_1.pt"}
        assert rescued == {"step_2.pt": WEIGHTS, "latest": b"step_2.pt"}

    run(story, has_store=True)


def test_a_replaced_machine_rescues_its_files():
    async def story(cluster):
        _, old, _ = [await cluster.add(name) for name in "abc"]
        old.cut(STORE, PEERS)
        await old.write("run/model.pt", WEIGHTS)
        old.cut()
        await cluster.sleep(30)
        await cluster.add("b")
        old.heal()
        warnings = old.parts.cluster.health.warnings
        await cluster.until(lambda: "ckptfs umount --discard" in str(warnings()))
        answer = await old.ask("drain", confirm=True)
        assert (answer.unsaved, answer.rescued_files) == ([], 1)
        assert stored(cluster) == ({}, {"run/model.pt": WEIGHTS})

    run(story, has_store=True)


def test_a_replica_does_not_excuse_a_node():
    """The other holder may be dead, so the handover of a drain that has just lost etcd does not count."""

    async def story(cluster):
        elected, *_ = nodes = await three_nodes(cluster)
        fault = cluster.store.plan.fail("complete", key="model.pt", times=-1)
        await nodes[1].write("model.pt", WEIGHTS)
        await nodes[1].ask("wait", until="replicated")
        for node in nodes:
            node.cut(ETCD)
        elected.power_off()
        fault.times = 0
        answer = await nodes[1].umount()
        assert (answer.unsaved, answer.rescued_files) == ([], 1)
        assert stored(cluster) == ({}, {"model.pt": WEIGHTS})

    run(story, has_store=True)


@pytest.mark.parametrize("outage_s", [UNELECTED_S / 2, HEALING_S - 40])
def test_files_get_their_own_keys_if_etcd_returns_in_time(outage_s):
    async def story(cluster):
        node = await cluster.add()
        node.cut(STORE)
        await node.write("model.pt", WEIGHTS)
        node.cut(ETCD)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(shut_down, node)
            await cluster.sleep(12)
            node.host.cut.remove(STORE)
            await cluster.sleep(outage_s - 12)
            node.heal()
        own, rescued = stored(cluster)
        assert own == {"model.pt": WEIGHTS}
        assert rescued == (own if outage_s > UNELECTED_S else {})

    run(story, has_store=True)


def test_a_node_without_unsaved_files_writes_nothing():
    async def story(cluster):
        nodes = await three_nodes(cluster)
        await nodes[0].write("model.pt", WEIGHTS)
        await nodes[0].ask("wait")
        assert [await node.read("model.pt") for node in nodes] == [WEIGHTS] * 3
        await lose_etcd(cluster, {})
        before, began_s = contents(cluster.store), trio.current_time()
        assert await shut_down_all(nodes) == []
        assert contents(cluster.store) == before
        assert trio.current_time() - began_s < 2 * UNELECTED_S

    run(story, has_store=True)


def test_files_that_a_job_has_rotated_do_not_return():
    async def story(cluster):
        nodes = [await cluster.add() for _ in range(5)]
        job = Process(nodes[1])
        for step in range(4):
            files = [f"run/step_{step}/w.pt", "run/last.pt", f"out{step}/result.json"]
            for path in files:
                await job.write(path, b"%d" % step + WEIGHTS)
            await job.write_and_sync("state.json", b"%d" % step)
            for node in nodes if step == 1 else ():
                for path in (*files, "state.json"):
                    await node.read(path)
            await cluster.sleep(30)
            for path in (f"run/step_{step - 1}/w.pt", f"out{step - 1}/result.json") if step else ():
                await nodes[1].remove(path)
        await job.exit()
        await nodes[1].ask("wait")
        await cluster.sleep(60)
        await lose_etcd(cluster, {})
        await cluster.sleep(UNELECTED_S)
        assert await shut_down_all(nodes) == []
        assert list(stored(cluster)[1]) == []

    run(story, has_store=True)


def test_two_versions_of_a_path_are_both_kept():
    async def story(cluster):
        _, one, other = await three_nodes(cluster)
        for node in cluster.nodes:
            node.cut(STORE)
        for node in (one, other):
            await node.write("notes.txt", node.name.encode())
            node.cut(ETCD, PEERS)
        for node in (one, other):
            node.host.cut.remove(STORE)
        for node in (one, other, one):
            assert not (await node.ask("drain")).unsaved
        own, rescued = stored(cluster)
        assert not own and rescued.pop("notes.txt") == b"b"
        assert [(key[:19], data) for key, data in rescued.items()] == [
            ("notes.txt.conflict-", b"c")
        ]

    run(story, has_store=True, replicas=0)


def test_a_refused_shard_is_named_and_gets_no_index():
    async def story(cluster):
        node = await cluster.add()
        save = {"step_1/a.pt": WEIGHTS, "step_1/b.pt": WEIGHTS[1:], "step_1/.metadata": b"index"}
        await lose_etcd(cluster, {node: save})

        def refuse(call, when):
            if call.operation == "put" and call.key.endswith("b.pt"):
                raise StoreRefused("access denied")

        cluster.store.plan = FaultPlan(refuse)
        began_s = trio.current_time()
        answer = await node.worker.call(lambda: drain_before_exit(node.parts, None))
        assert trio.current_time() - began_s < LIMIT_S + 60
        assert {report.key for report in answer.unsaved} == {"step_1/b.pt", "step_1/.metadata"}
        assert all("access denied" in report.reason for report in answer.unsaved)
        assert stored(cluster) == ({}, {"step_1/a.pt": WEIGHTS})

    run(story, has_store=True)


@pytest.mark.parametrize("round_s", [None, 9.5])
def test_a_slow_rescue_goes_on_while_it_advances(round_s):
    """It outlasts the default limit of one drain, and the short drains of a mount that is still in use."""

    async def story(cluster):
        node, data = await cluster.add(), random.Random(0).randbytes(21 << 20)
        await lose_etcd(cluster, {node: {"model.pt": data}})

        def slowly(call, when):
            if when == "before" and call.operation == "put_part":
                block_on(cluster.sleep, LIMIT_S / 3)

        cluster.store.plan = FaultPlan(slowly)
        for _ in range(1 if round_s is None else 100):
            answer = await node.worker.call(lambda: drain_before_exit(node.parts, round_s))
            if not answer.unsaved:
                break
            await cluster.sleep(1)
        assert not answer.unsaved
        assert stored(cluster) == ({}, {"model.pt": data})

    run(story, has_store=True, part_size="5MiB", transfers=1)


def test_an_open_file_is_copied_but_not_called_safe():
    async def story(cluster):
        node = await cluster.add()
        await node.write("last.pt", WEIGHTS)
        await node.ask("wait")
        handle, deleted = await node.open("last.pt"), await node.open("scratch.bin")
        node.append(deleted, WEIGHTS)
        await node.remove("scratch.bin")
        await lose_etcd(cluster, {})
        for count in (1, 2):
            node.append(handle, b"half")
            assert [report.key for report in (await node.ask("drain")).unsaved] == ["last.pt"]
            assert stored(cluster) == ({"last.pt": WEIGHTS}, {"last.pt.partial": b"half" * count})

    run(story, has_store=True)


def test_a_rule_keeps_its_files_out_of_the_store():
    async def story(cluster):
        node = await cluster.add()
        await lose_etcd(cluster, {node: {"model.pt": WEIGHTS, "secret.key": b"secret"}})
        assert await shut_down(node) == ["secret.key"]
        assert stored(cluster) == ({}, {"model.pt": WEIGHTS})

    run(story, has_store=True, rules=[{"path": "*.key", "persist": "never"}])


def test_a_discard_first_replaces_missing_objects():
    async def story(cluster):
        node = await cluster.add()
        await node.write("old.pt", WEIGHTS)
        await node.ask("wait")
        await lose_etcd(cluster, {node: {"new.pt": WEIGHTS[1:]}})
        await node.ask("drain")
        for key in contents(cluster.store):
            cluster.store.delete(key)
        assert not (await node.ask("drain", confirm=True)).unsaved
        assert stored(cluster) == ({}, {"old.pt": WEIGHTS, "new.pt": WEIGHTS[1:]})

    run(story, has_store=True)


def test_the_log_says_which_files_were_rescued():
    async def story(cluster):
        node, lines = await cluster.add(), []
        await lose_etcd(cluster, {node: {"model.pt": WEIGHTS}})
        await stop(node, lines)
        assert paths(lines, NAMED) == paths(lines, "rescued") == ["model.pt"]
        assert not paths(lines, "lost")

    run(story, has_store=True)
