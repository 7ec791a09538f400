"""Known faults of docs/guarantees.md that keep the last safe checkpoint. Each test asserts what NFS does."""

import pytest

from tests.replicator.writeback.simulated.test_passed_deletions import weights
from tests.support.virtual.cluster import run
from tests.support.virtual.writer import Process

pytestmark = [pytest.mark.slow, pytest.mark.xfail(strict=True, raises=AssertionError)]


def test_a_part_that_is_deleted_in_the_bucket_stays_deleted():
    async def story(cluster):
        job = Process(await cluster.add())
        for step in 1, 2, 3:
            for name in "model.pt", "optimizer.pt":
                await job.write(f"run/step_{step}/{name}", weights(step))
            await cluster.sleep(100)
        await job.exit()
        del cluster.store._objects[key := "run/step_3/optimizer.pt"]
        await cluster.sleep(600)
        assert key not in cluster.store._objects

    run(story, has_store=True, cluster="")
