"""A job copies its saves into the mount as rsync does: through temporary names that end in random letters."""

import itertools
import pickle

import pytest

from fs.checkpoints.names import is_temporary
from tests.cluster.generated.claims import is_called_safe
from tests.replicator.saves.recovery.simulated.test_last_saves import ALONE
from tests.replicator.writeback.simulated.test_cuts_of_the_store import stored
from tests.support.virtual.cluster import run
from tests.support.virtual.writer import Process

SERIALS = itertools.count()


async def copy(node, files, *, dies_in=None):
    rsync = Process(node)
    for name, data in files.items():
        temporary = f"run/.{name}.qZ{next(SERIALS):04d}"
        if name == dies_in:
            await rsync.begin(temporary, data[: len(data) // 2])
            return await rsync.kill()
        await rsync.write(temporary, data)
        await rsync.rename(temporary, f"run/{name}")
    return await rsync.exit()


def weights(step):
    return {name: pickle.dumps([step, name, bytes(200_000)]) for name in ("model.pt", "optim.pt")}


def test_only_copies_of_weights_have_the_temporary_names_of_rsync():
    assert all(map(is_temporary, (".model.pt.Ab3dE1", ".optimizer.safetensors.qppmwo")))
    others = ".model.pt.backup", ".model.pt.sha256", "model.pt.Ab3dE1", ".config.yaml.sample"
    assert not any(map(is_temporary, others))


@pytest.mark.parametrize("is_lost", [False, True], ids=["same mount", "new mount"])
def test_half_a_copy_is_not_safe_and_its_remains_hold_up_no_later_one(is_lost):
    async def story(cluster):
        node = await cluster.add()
        for step in 1, 2, 3:
            await copy(node, weights(step))
            await cluster.sleep(60)
        await copy(node, weights(4), dies_in="optim.pt")
        await cluster.sleep(60)
        if is_lost:
            node.power_off()
            await cluster.sleep(200)
            node = await cluster.add()
            await cluster.sleep(60)
        found = {name: await node.read(f"run/{name}") for name in weights(3)}
        assert found == weights(3) or not await is_called_safe(node)
        assert {*weights(3).values()} <= {*stored(cluster).values()}
        await copy(node, weights(5))
        await cluster.sleep(900)
        assert await is_called_safe(node)
        assert all(stored(cluster)[f"run/{name}"] == data for name, data in weights(5).items())

    run(story, **ALONE)


def test_a_copy_that_always_skips_an_equal_shard_becomes_safe():
    async def story(cluster):
        node, shards = await cluster.add(), ["__0_0.distcp", "__1_0.distcp"]
        for step in range(1, 6):
            files = {".metadata": pickle.dumps([step, *shards])}
            await copy(node, files | dict.fromkeys(shards[step > 1 :], b"%d" % step * 140_000))
            await cluster.sleep(100)
        assert await is_called_safe(node)

    run(story, **ALONE)
