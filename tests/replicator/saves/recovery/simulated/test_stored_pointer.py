"""A recovery brings back a save that the job has deleted. The store keeps its `latest` at every instant."""

import pytest

from tests.support.virtual.cluster import run
from tests.support.virtual.network import STORE

SIZE = 70_000


@pytest.mark.parametrize("small", [{}, {"_SUCCESS": b"", "step.txt": b"7", "config.json": b"{}"}])
def test_the_store_keeps_its_pointer_when_a_deleted_save_returns(small):
    async def story(cluster):
        elected, writer = [await cluster.add() for _ in range(2)]

        async def save(step):
            for name in ("model.pt", "optimizer.pt"):
                await writer.write(f"run/step_{step}/{name}", bytes([step]) * SIZE)
            for name, text in small.items():
                await writer.write(f"run/step_{step}/{name}", text)
            await writer.write("run/latest.tmp", b"step_%d" % step)
            await writer.rename("run/latest.tmp", "run/latest")

        for step in (1, 2):
            await save(step)
            await cluster.sleep(20)
        writer.cut(STORE)
        await save(3)
        await cluster.sleep(20)
        for step in (1, 2):
            await writer.remove(f"run/step_{step}")
        await cluster.sleep(3)
        writer.power_off()
        await cluster.sleep(200)
        assert await elected.read("run/latest") == b"step_2"
        assert await elected.read("run/step_2/model.pt") == bytes([2]) * SIZE
        changes = [one.operation for one in cluster.store.history if one.key == "run/latest"]
        assert set(changes) == {"put"}

    run(story, has_store=True, replicas=0)
