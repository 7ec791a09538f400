"""The log of nodes that stop names their unstored files before SIGKILL can come, and says what became of them."""

import pytest
import trio

from mount.control.handlers.drain import drain_before_exit
from mount.daemon import unstored_log
from mount.daemon.unstored_log import UnstoredLog
from tests.replicator.cluster.simulated.test_reboots import three_nodes
from tests.support.virtual.cluster import run
from tests.support.virtual.network import PEERS

NAMED, STORED = "not stored yet", "stored after all"


async def stop(node, lines):
    """Drains as the daemon does after SIGTERM, and appends its log to *lines*."""

    async def drain():
        async with UnstoredLog(node.parts, lambda _, line: lines.append(line)).following():
            answer = await drain_before_exit(node.parts, 240)
        lines.extend(f"lost: {each.key}" for each in answer.unsaved)

    await node.worker.call(drain)


def paths(lines, label):
    return [line.removeprefix(f"{label}: ") for line in lines if line.startswith(f"{label}: ")]


@pytest.mark.parametrize("seed", range(4))
def test_killed_nodes_have_named_their_files(seed):
    """Each file has a replica, so it is at risk only when the nodes see that all of them stop."""

    async def story(cluster):
        nodes = await three_nodes(cluster)
        await nodes[0].write("old.pt", b"weights")
        await cluster.sleep(60)
        fault = cluster.store.plan.fail("put", times=-1)
        for node in nodes:
            await node.write(f"{node.name}.pt", b"weights")
        await cluster.sleep(5)
        logs = {node.name: [] for node in nodes}
        async with trio.open_nursery() as nursery:
            for node in nodes:
                nursery.start_soon(stop, node, logs[node.name])
            await cluster.sleep(3)
            for name, lines in logs.items():
                assert f"{name}.pt" in paths(lines, NAMED)
            await cluster.sleep(27)
            assert not any(paths(lines, STORED) for lines in logs.values())
            fault.times = 0
        for lines in logs.values():
            assert sorted(paths(lines, STORED)) == sorted(paths(lines, NAMED))
            assert "old.pt" not in paths(lines, NAMED) and not paths(lines, "lost")

    run(story, seed=seed, has_store=True)


def test_newest_weights_are_named_first_and_few(monkeypatch):
    monkeypatch.setattr(unstored_log, "MAX_AT_ONCE", 2)
    monkeypatch.setattr(unstored_log, "MAX_NAMED", 6)

    async def story(cluster):
        node, lines = await cluster.add("a"), []
        await cluster.elected()
        cluster.store.plan.fail("put", times=-1)
        for path in ("step_1/model.pt", "step_2/model.pt", "final/model.pt", "plot.png", "x.log"):
            await node.write(path, b"data")
            await cluster.sleep(1)
        cluster.nursery.start_soon(cluster.keep_timers_exact)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(stop, node, lines)
            await cluster.sleep(0.5)
            assert paths(lines, NAMED) == ["final/model.pt", "step_2/model.pt"]
            assert lines[-1].startswith("files that are not stored yet: 5;")
            for path in ("later.pt", "beyond_the_limit.pt"):
                await node.write(path, b"data")
                await cluster.sleep(5)
        later = {"later.pt", "step_1/model.pt", "plot.png", "x.log"}
        assert set(paths(lines, NAMED)[2:]) == later
        assert not paths(lines, STORED)

    run(story, has_store=True)


def test_copy_on_a_staying_node_is_not_called_stored():
    async def story(cluster):
        (node, *_), lines = await three_nodes(cluster), []
        cluster.store.plan.fail("put", times=-1)
        await node.write("copied.pt", b"weights")
        await cluster.sleep(5)
        node.cut(PEERS)
        await node.write("model.pt", bytes(1 << 20))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(stop, node, lines)
            await cluster.sleep(0.5)
            assert paths(lines, NAMED) == ["model.pt"]
            node.heal()
        assert lines[-1] == "copied to a node that stays: model.pt"

    run(story, has_store=True)
