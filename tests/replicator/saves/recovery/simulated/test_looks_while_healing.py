"""A job that starts on a node without etcd waits for the healing of its cluster."""

import pytest

from mount.node.cluster import names
from mount.node.keeping import LOOK_S
from tests.replicator.saves.recovery.simulated.test_first_looks import look
from tests.support.virtual.cluster import LEASE_S, run
from tests.support.virtual.network import PEERS, STORE

DATA = bytes(range(256)) * 300


async def cut_off(cluster, *paths):
    """Returns the elected node, and one that has written some files and has then lost all its links."""
    elected, _, node = [await cluster.add() for _ in range(3)]
    for path in paths:
        await node.write(path, b"step_1" if path.endswith("latest") else DATA)
    await node.ask("wait")
    node.cut()
    await cluster.sleep(2 * LEASE_S)
    return elected, node


@pytest.fixture
def own_etcd(monkeypatch):
    monkeypatch.setattr(names, "runs_etcd", lambda settings: True)


@pytest.mark.parametrize("name", ["latest", "last.ckpt", "step_1/model.pt"])
def test_a_job_on_a_returning_node_finds_what_the_others_find(name, own_etcd):
    async def story(cluster):
        elected, node = await cut_off(cluster, f"run/{name}")
        await elected.write(f"run/{name}", b"step_2")

        async def reconnect():
            await cluster.sleep(60)
            node.heal()

        cluster.nursery.start_soon(reconnect)
        assert 60 < await look(cluster, node, "run/") < 60 + LOOK_S
        assert await node.read(f"run/{name}") == await elected.read(f"run/{name}")

    run(story, has_store=True)


def test_a_wait_above_the_run_does_not_use_up_that_for_its_recovery(own_etcd):
    async def story(cluster):
        a, b, c = [await cluster.add() for _ in range(3)]
        await b.write("run/step_1/model.pt", DATA)
        await b.ask("wait")
        assert await c.listdir("run")
        b.cut(PEERS, STORE)
        await b.write("run/step_2/model.pt", DATA)
        cluster.etcd.is_up = False
        for node in (a, b):
            node.power_off()
        await cluster.sleep(100)
        cluster.etcd.is_up = True
        while not c.parts.cluster.names.metadata.settled_ns:
            await cluster.sleep(0.1)
        await c.worker.call(c.parts.keeping.look, "run/")
        assert await c.listdir("run") == ["step_1/"]

    run(story, has_store=True)
