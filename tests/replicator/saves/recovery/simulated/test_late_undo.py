"""A recovery that spans several series is not undone once the job has saved in any of them."""

import pytest

from tests.cluster.simulation.ledger import tree_of
from tests.replicator.saves.recovery.simulated.test_job_deaths import contents
from tests.replicator.saves.simulated.test_silent_ranks import play
from tests.support.virtual.cluster import LEASE_S, run
from tests.support.virtual.network import PEERS, STORE
from tests.support.virtual.writer import Process

pytestmark = pytest.mark.slow

NAMES = "run/actor/model.pt", "run/critic/model.pt", "run/optim/state.pt"


@pytest.mark.parametrize("saved", [None, *NAMES[:2]])
def test_the_return_of_a_node_mixes_no_histories(saved):
    async def story(cluster):
        other, _, node = [await cluster.add() for _ in range(3)]
        job = Process(node)
        for step in (1, 2, 3, 4):
            await cluster.sleep(8)
            for name in NAMES[: 2 if step == 4 else 3]:
                await job.write(name, contents(step))
        await cluster.sleep(1)
        wanted = await tree_of(other)
        node.freeze()
        await cluster.sleep(3 * LEASE_S)
        assert {await other.read(name) for name in NAMES} == {contents(3)}
        if saved:
            await Process(other).write(saved, contents(9))
            wanted = await tree_of(other)
        node.heal()
        await cluster.sleep(3 * LEASE_S)
        assert await tree_of(other) == wanted

    run(story, rules=[{"path": "run", "commit": "state.pt"}])


def test_an_undo_brings_back_a_pointer_that_was_retargeted():
    """No rank has written the pointer, so the recovery knows no earlier version of it."""

    async def story(job, node):
        node.cut(PEERS, STORE)
        await job.play(f"{job.words(4, (0, 1, 2))} 3:latest=step_4 3:!0 1s")
        node.cut()
        await job.play("!kill 1:!kill 30s")
        assert await job.nodes[0].read("run/latest") == b"step_3"
        node.heal()
        await job.play("30s")
        assert await job.nodes[0].read("run/latest") == b"step_4"

    play(story, "tracker")
