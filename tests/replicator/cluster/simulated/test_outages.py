"""A node without etcd waits: it answers nothing from its cache, and changes nothing alone."""

import errno

import pytest
import trio

from tests.support.virtual.cluster import LEASE_S, run
from tests.support.virtual.network import ETCD

pytestmark = pytest.mark.slow

OLD, NEW = bytes(1000), b"new" * 1000
OUTAGE_S = 200  # longer than each timeout


async def outlasts_outage(cluster, node, call):
    """Returns the result of a call, which must wait until the node has etcd again."""

    async def heal():
        await trio.sleep(OUTAGE_S)
        node.heal()

    cluster.nursery.start_soon(heal)
    began_s = trio.current_time()
    result = await call
    assert OUTAGE_S <= trio.current_time() - began_s < OUTAGE_S + LEASE_S
    return result


async def cut_off(cluster, is_elected):
    """Returns a node that has read everything and is now cut off, and one that has saved since."""
    nodes = [await cluster.add() for _ in range(3)]
    elected = await cluster.elected()
    others = [node for node in nodes if node is not elected]
    alone, writer = (elected, others[0]) if is_elected else others
    await writer.write("run/policy.pt", OLD)
    await writer.ask("wait")
    assert await alone.read("run/policy.pt") == OLD
    assert await alone.listdir("run") == ["policy.pt"] and await alone.stat("run/latest") is None
    alone.cut(ETCD)
    await cluster.sleep(2 * LEASE_S)
    await writer.write("run/policy.pt", NEW)
    await writer.write("run/latest", b"step_3")
    return alone, writer


CALLS = {
    "load": (lambda node: node.read("run/policy.pt"), NEW),
    "find": (lambda node: node.read("run/latest"), b"step_3"),
    "list": (lambda node: node.listdir("run"), ["latest", "policy.pt"]),
}


@pytest.mark.parametrize("is_elected", [False, True])
@pytest.mark.parametrize("name", CALLS)
def test_a_cut_off_node_gives_no_old_answer(name, is_elected):
    async def story(cluster):
        alone, _ = await cut_off(cluster, is_elected)
        call, wanted = CALLS[name]
        assert await outlasts_outage(cluster, alone, call(alone)) == wanted

    run(story, has_store=True)


@pytest.mark.parametrize("has_store", [True, False])
def test_a_save_waits_and_then_reaches_all_nodes(has_store):
    async def story(cluster):
        a, b, _ = [await cluster.add() for _ in range(3)]
        await b.write("run/step_1/model.pt", OLD)
        b.cut(ETCD)
        await outlasts_outage(cluster, b, b.write("run/step_2/model.pt", NEW))
        assert await a.read("run/step_2/model.pt") == NEW

    run(story, has_store=has_store)


def test_a_timeout_that_the_user_has_set_ends_the_wait():
    async def story(cluster):
        node = await cluster.add(read_timeout_s=30.0)
        await node.write("run/latest", b"step_1")
        node.cut(ETCD)
        await cluster.sleep(LEASE_S)
        with trio.fail_after(90), pytest.raises(OSError) as failure:
            await node.read("run/latest")
        assert failure.value.errno == errno.EIO

    run(story)
