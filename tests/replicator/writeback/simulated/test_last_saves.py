"""Whatever a rule thins out, the store gets the last save of a job while the mount stays."""

import itertools
import pickle

import pytest

from tests.replicator.writeback.simulated.test_followers import stored
from tests.support.tiers import mostly_long
from tests.support.virtual.cluster import run
from tests.support.virtual.writer import Process

LAYOUTS = {"numbered": "run/step_{}/model.pt", "files": "run/ckpt_{}.pt", "fixed": "run/last.pt"}
# how the job ends, and the seconds until the store has its last save
ENDS = {"exit": 15, "kill": 15, "forks": 320, "hangs": 700}
CASES = [
    "-".join(case)
    for case in itertools.product(("5th", "1h"), LAYOUTS, ENDS, ("alone", "cluster"))
    if case[:2] != ("5th", "fixed") and case[::2] != ("1h", "hangs")
]


def weights(step):
    return pickle.dumps({"step": step, "w": bytes(140_000)})


def steps_in(cluster):
    return {pickle.loads(data)["step"] for key, data in stored(cluster).items() if ".pt" in key}


@pytest.mark.parametrize(
    "case", mostly_long(CASES, "5th-numbered-exit-cluster", "1h-fixed-forks-alone")
)
def test_the_last_save_of_a_job_is_uploaded(case):
    every, layout, end, site = case.split("-")

    async def story(cluster):
        nodes = [await cluster.add() for _ in range(1 + (site == "cluster"))]
        job = Process(nodes[-1], Process(nodes[-1]))
        for step in range(1, 8):
            saver = Process(job.node, job) if end == "forks" else job
            await saver.write(LAYOUTS[layout].format(step), weights(step))
            if saver is not job:
                await saver.exit()
            await cluster.sleep(100 if step == 6 else 70)
        assert steps_in(cluster) == ({5} if every == "5th" else {1}) | early
        if end != "hangs":
            await (job.kill() if end == "kill" else job.exit())
        await cluster.sleep(ENDS[end])
        assert 7 in steps_in(cluster)
        assert 6 not in steps_in(cluster)

    early = {1} if end == "forks" else set()  # nothing shows yet that its parent saves again
    rules = [{"path": "run", "persist": f"every {every}"}]
    run(story, has_store=True, rules=rules, **({"cluster": ""} if site == "alone" else {}))


def test_the_last_save_of_a_lost_node_is_uploaded():
    async def story(cluster):
        *_, node = [await cluster.add() for _ in range(3)]
        job = Process(node)
        for step in 1, 2, 3:
            await job.write(f"run/step_{step}/model.pt", weights(step))
            await cluster.sleep(10)
        assert steps_in(cluster) == {1}
        node.power_off()
        await cluster.sleep(40)
        assert steps_in(cluster) == {1, 3}

    run(story, has_store=True, rules=[{"path": "run", "persist": "every 1h"}])


def test_never_holds_after_the_end_of_a_job():
    async def story(cluster):
        job = Process(await cluster.add())
        for step in 1, 2:
            await job.write(f"run/step_{step}/model.pt", weights(step))
            await cluster.sleep(10)
        await job.exit()
        await cluster.sleep(700)
        assert not steps_in(cluster)

    run(story, has_store=True, cluster="", rules=[{"path": "run", "persist": "never"}])
