"""After etcd has lost its data, a second node adds what only it knows, and undoes nothing."""

import pytest

from tests.cluster.simulation.ledger import tree_of
from tests.support.virtual.cluster import run
from tests.support.virtual.network import ETCD


async def rename(node):
    await node.rename("d/temporary", "d/new")


async def rename_over(node):
    await node.rename("d/temporary", "d/model")


async def replace(node):
    await node.write("d/next", b"next")
    await node.rename("d/next", "d/model")


async def rewrite(node):
    await node.write("d/model", b"next")


async def chmod(node):
    await node.chmod("d/model", 0o400)


async def create(node):
    await node.write("d/new", b"next")


async def state_of(node):
    return await tree_of(node), (await node.stat("d/model")).mode


@pytest.mark.parametrize("change", [rename, rename_over, replace, rewrite, chmod, create])
def test_an_earlier_restorer_undoes_no_change_that_it_has_not_read(change):
    async def story(cluster):
        writer = await cluster.add()
        await cluster.elected()
        reader = await cluster.add()
        await writer.makedirs("d")
        for name in ("temporary", "model"):
            await writer.write(f"d/{name}", name.encode())
        await writer.listdir("d")
        await cluster.sleep(2)
        await reader.write("of the reader", b"")  # raises the revision
        assert await reader.stat("d/new") is None
        await reader.listdir("d")
        await change(writer)
        tree, mode = await state_of(writer)
        writer.cut(ETCD)
        await reader.chmod("of the reader", 0o600)
        cluster.etcd.lose_data()
        writer.heal()
        await cluster.sleep(60)
        for node in (writer, reader):
            assert await state_of(node) == (tree | {"of the reader": b""}, mode)

    run(story, lease_s=120.0, replicas=0)
