"""The keeper forgets runs that were removed: their records, holds, lessons and tasks."""

import itertools

import pytest

from fs.checkpoints.saves import PATIENCE_NS
from replicator.saves import keeper
from tests.cluster.simulation.growth import DATA, LIMITS
from tests.cluster.simulation.ledger import tree_of
from tests.cluster.simulation.stories import Story, saves
from tests.support.virtual.census import take_census
from tests.support.virtual.cluster import run
from tests.support.virtual.writer import Process

pytestmark = pytest.mark.slow

# the files of a save, with their contents
LAYOUTS = (
    lambda step: {f"step_{step}/a.pt": DATA, "latest": f"step_{step}".encode()},
    lambda step: {"last.pt": DATA},
    lambda step: {"checkpoint_0.pt": DATA, "checkpoint_1.pt": DATA},
    lambda step: {f"{step}/_CHECKPOINT_METADATA": b"{}", f"{step}/d/data": DATA},
    lambda step: {
        f"actor/step_{step}.pt": DATA,
        f"critic/step_{step}.pt": DATA,
        "latest_checkpointed_iteration.txt": str(step).encode(),
    },
)


async def run_jobs(cluster, node, names):
    """Saves a few times in each layout, and removes the runs."""
    jobs = {next(names): layout for layout in LAYOUTS}
    process = Process(node)
    for step in (1, 2, 3):
        for name, layout in jobs.items():
            for path, data in layout(step).items():
                await process.write(f"{name}/{path}", data)
        await cluster.sleep(3)
    await process.exit()
    for name in jobs:
        await node.remove(name)


@pytest.mark.long
@pytest.mark.parametrize(
    "options",
    [
        {"cluster": "", "has_store": True},
        pytest.param({"has_store": True}, marks=pytest.mark.long),
        pytest.param({"has_store": False}, marks=pytest.mark.long),
    ],
    ids=str,
)
def test_nothing_stays_of_removed_runs(options, monkeypatch):
    monkeypatch.setattr(keeper, "FORGET_RELEASED_NS", PATIENCE_NS)

    async def story(cluster):
        nodes = [await cluster.add() for _ in range(2 if options.get("cluster", 1) else 1)]
        names, sizes = (f"job-{a}{b}" for a, b in itertools.product("klmnopq", repeat=2)), []
        for rounds in (1, 4):
            for _ in range(rounds):
                await run_jobs(cluster, nodes[-1], names)
            await cluster.sleep(PATIENCE_NS / 1e9 + 150)
            sizes.append(take_census(cluster))
        early, late = sizes
        return {name: (early[name], size) for name, size in late.items() if size > early[name] + 3}

    limits = {
        "replicator.saves.local_site.MAX_ENDINGS": 1,
        "fs.checkpoints.learning.MAX_DIRECTORIES": 1,
    }
    limits["replicator.saves.book.MAX_ORDERED"] = (
        2  # it fills and empties, and must stay within the slack
    )
    limits["fs.writers.journal.MAX_ENDED"] = limits["fs.policy.grouping.MAX_CACHED"] = 1
    limits["replicator.writeback.planning.differences.PAGE_ENTRIES"] = 2
    limits["replicator.cluster.transport.peer_client.POOL_PER_NODE"] = 2
    limits["replicator.writeback.manifests.store_side.MAX_PLAIN_DIRECTORIES"] = 1
    for name, limit in (LIMITS | limits).items():
        monkeypatch.setattr(name, limit)
    assert run(story, is_traced=False, **options) == {}


@pytest.mark.parametrize("pause_s", [0.5, 30])
def test_no_loss_brings_back_a_run_that_the_launcher_has_removed_after_a_torn_save(pause_s):
    async def story(cluster):
        keeper = await cluster.add()
        await cluster.elected()
        first, second = await cluster.add(), await cluster.add()
        launcher = Process(first)
        job = Story(cluster, first, second)
        job._processes[0] = Process(first, parent=launcher)
        ranks = "optim_0.pt 1:optim_1.pt"
        await job.play(f"{saves(ranks)} {ranks}... 1:!lost {pause_s}s")
        await launcher.remove("run")
        await cluster.sleep(30)
        first.power_off()
        await cluster.sleep(60)
        assert not await tree_of(keeper)

    run(story, has_store=True)
