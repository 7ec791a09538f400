"""After the loss of a node, a recovery leaves synced files alone, unless their save is declared."""

import pytest

from tests.cluster.simulation.ledger import tree_of
from tests.replicator.saves.recovery.simulated.test_job_deaths import DECLARED, NUMBERED, contents
from tests.support.virtual.cluster import LEASE_S, run
from tests.support.virtual.network import PEERS
from tests.support.virtual.writer import Process

pytestmark = pytest.mark.slow


async def lose_fourth_save(cluster, write_first):
    """Loses the second file of a save with its node. Returns whether the first one has stayed."""
    other, node = await cluster.add(), await cluster.add()
    job = Process(node)
    for step in 1, 2, 3:
        for name in NUMBERED:
            await job.write(name.format(step), contents(step))
        await cluster.sleep(10)
    await write_first(job, first := NUMBERED[0].format(4), contents(4))
    await cluster.sleep(1)
    node.cut(PEERS)
    await job.write("run/step_4/extra.pt", contents(4))
    await cluster.sleep(1)
    node.power_off()
    await cluster.sleep(4 * LEASE_S)
    return first in await tree_of(other)


def test_a_synced_file_stays_with_a_warning():
    async def story(cluster):
        assert await lose_fourth_save(cluster, Process.write_and_sync)
        assert any(
            "was synced; if it" in one and "rollback run/step_3" in one for one in cluster.log
        )

    run(story)


@pytest.mark.parametrize(
    ("write_first", "rules"),
    [(Process.write, {}), (Process.write_and_sync, {"rules": DECLARED})],
    ids=["not synced", "declared"],
)
def test_other_saves_are_undone(write_first, rules):
    async def story(cluster):
        assert not await lose_fourth_save(cluster, write_first)

    run(story, **rules)
