"""A first look into a save of many files examines their copies only if a writer may have died."""

import pytest

from mount.node.elected.keeper import FILES_PER_PROBE
from replicator.saves.keeper import Keeper
from tests.support.virtual.cluster import run


@pytest.mark.parametrize("has_died", [False, True])
def test_a_look_costs_by_files_only_after_a_death(monkeypatch, has_died):
    examined, find_whole = [], Keeper.find_whole

    async def counted(keeper, found):
        examined.extend(found)
        return await find_whole(keeper, found)

    async def story(cluster):
        _, reader, writer = [await cluster.add() for _ in range(3)]
        for rank in range(2 * FILES_PER_PROBE):
            await writer.write(f"run/step_1/rank_{rank}.bin", b"weights")
        await cluster.sleep(30)
        if has_died:
            writer.kill()
        monkeypatch.setattr(Keeper, "find_whole", counted)
        await reader._call(lambda: reader.parts.keeping.look("run/"))
        assert bool(examined) == has_died

    run(story)
