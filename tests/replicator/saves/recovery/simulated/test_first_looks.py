"""A job that restarts at once waits for the recovery, and that waits for no lease. On the virtual clock."""

import pytest
import trio

from tests.cluster.simulation.ledger import tree_of
from tests.replicator.saves.recovery.simulated.test_job_deaths import (
    DECLARED,
    FIXED,
    NUMBERED,
    contents,
    save,
)
from tests.support.nodes.durable_node import contents as objects_in
from tests.support.virtual.cluster import run
from tests.support.virtual.network import PEERS
from tests.support.virtual.writer import Process

pytestmark = pytest.mark.slow

LEASE_S = 120.0


async def start(cluster, names, *, is_elected=False):
    """Returns a job between the files of its fourth save, the files before that, and another node."""
    nodes = [await cluster.add() for _ in range(3)]
    nodes.remove(elected := await cluster.elected())
    job = Process(elected if is_elected else nodes[0])
    await save(cluster, job, names, 1, 2, 3)
    before = await tree_of(nodes[1])
    await job.write(names[0].format(4), contents(4))
    await cluster.sleep(1)
    return job, before, nodes[1]


async def look(cluster, node, directory="run/"):
    """Returns for how many seconds a new process waits when it looks into a directory."""
    async with trio.open_nursery() as nursery:
        nursery.start_soon(cluster.keep_timers_exact)
        began_s = trio.current_time()
        await node.worker.call(node.parts.keeping.look, directory)
        nursery.cancel_scope.cancel()
    return trio.current_time() - began_s


def leases_ended(cluster):
    return sum("ending its lease" in line for line in cluster.log)


@pytest.mark.parametrize("is_elected", [False, True], ids=["writer", "elected"])
@pytest.mark.parametrize(
    ("fault", "names", "limit_s", "lease_s"),
    [
        ("kill", FIXED, 1, LEASE_S),
        ("power_off", NUMBERED, 14, LEASE_S),
        ("power_off", FIXED, 14, 10.0),
        ("freeze", NUMBERED, 14, 10.0),
        ("freeze", FIXED, 55, 50.0),
    ],
)
def test_a_job_that_restarts_at_once_finds_a_whole_save(is_elected, fault, names, limit_s, lease_s):
    async def story(cluster):
        job, before, other = await start(cluster, names, is_elected=is_elected)
        getattr(job.node, fault)()
        assert await look(cluster, other) < limit_s
        assert await tree_of(other) == before

    run(story, lease_s=lease_s, has_store=True, rules=DECLARED)


@pytest.mark.parametrize("is_elected", [False, True], ids=["writer", "elected"])
@pytest.mark.parametrize(("blip_s", "lease_s"), [(5, 10.0), (8.5, LEASE_S)])
def test_packet_loss_and_a_look_leave_a_save_alone(is_elected, blip_s, lease_s):
    async def story(cluster):
        job, _, other = await start(cluster, NUMBERED, is_elected=is_elected)
        wanted = await tree_of(other)
        cluster.nursery.start_soon(cluster.keep_timers_exact)
        await cluster.sleep(1)  # for a renewal that the clock has delayed
        job.node.cut()
        cluster.nursery.start_soon(look, cluster, other)
        await cluster.sleep(blip_s)
        job.node.heal()
        await cluster.sleep(15)
        assert not any("left the cluster" in line for line in cluster.log)
        assert await tree_of(other) == wanted

    run(story, lease_s=lease_s, rules=DECLARED)


@pytest.mark.parametrize("is_elected", [False, True], ids=["writer", "elected"])
@pytest.mark.parametrize("names", [NUMBERED, FIXED], ids=["numbered", "fixed"])
def test_a_frozen_node_delays_no_look_at_a_replicated_save(is_elected, names):
    async def story(cluster):
        job, _, _ = await start(cluster, names, is_elected=is_elected)
        await job.write(names[1].format(4), contents(4))
        await job.write("data/x", b"1")
        fresh = await cluster.add()
        await cluster.sleep(5)
        job.node.freeze()
        assert sum([await look(cluster, fresh, key) for key in ("", "data/", "run/")]) < 1

    run(story, lease_s=LEASE_S, has_store=names is FIXED or not is_elected)


UNFINISHED = {
    "open file": lambda job: job.begin("run/step_4/c.pt", b""),
    "new directory": lambda job: job.node.makedirs("run/step_5"),
    "deleted": lambda job: job.node.remove("run/step_4"),
    "run deleted": lambda job: job.node.remove("run"),
    "pointer": lambda job: job.write("run/latest", b""),
}


@pytest.mark.parametrize("change", UNFINISHED)
def test_a_look_waits_for_a_frozen_keeper_after_any_change(change):
    async def story(cluster):
        job, _, other = await start(cluster, NUMBERED)
        await job.write(NUMBERED[1].format(4), contents(4))
        await cluster.sleep(5)
        (await cluster.elected()).freeze()
        await UNFINISHED[change](job)
        assert await look(cluster, other, "" if change == "run deleted" else "run/") > 10

    run(story, lease_s=LEASE_S)


@pytest.mark.parametrize("last_rank_s", [0.05, 3])
def test_a_look_waits_for_the_last_rank_of_a_dead_job(last_rank_s):
    async def story(cluster):
        job, before, other = await start(cluster, NUMBERED)
        await (rank := Process(other)).begin(NUMBERED[1].format(4), b"")
        await cluster.sleep(1)

        async def die():
            await cluster.sleep(0.02)
            await job.kill()
            await cluster.sleep(last_rank_s)
            await rank.kill()

        cluster.nursery.start_soon(die)
        await look(cluster, other)
        assert await tree_of(other) == before

    run(story, lease_s=LEASE_S, rules=DECLARED)


def test_a_look_waits_for_the_news_of_a_death_that_has_emptied_a_pointer():
    async def story(cluster):
        await cluster.add()
        await cluster.elected()
        job = Process(await cluster.add())
        for step in (1, 2, 3):
            await save(cluster, job, NUMBERED, step)
            await job.write("run/latest", b"step_%d" % step)
        await save(cluster, job, NUMBERED, 4)
        await job.begin("run/latest", b"")
        await job.kill()
        await look(cluster, job.node)
        assert await job.node.read("run/latest") == b"step_3"

    run(story)


def test_a_rank_that_hangs_does_not_delay_every_look_for_ever():
    async def story(cluster):
        job, _, other = await start(cluster, NUMBERED)
        await Process(other).begin(NUMBERED[1].format(4), b"")
        await cluster.sleep(1)
        await job.kill()
        await cluster.sleep(70)
        assert await look(cluster, other) < 1

    run(story, lease_s=LEASE_S, rules=DECLARED)


def test_a_new_publisher_changes_no_object_while_the_old_one_may():
    async def story(cluster):
        job, _, other = await start(cluster, NUMBERED, is_elected=True)
        job.node.cut()
        await look(cluster, other)
        await other.write("new", b"1")
        await cluster.sleep(LEASE_S * 0.8)
        assert "new" not in objects_in(cluster.store)
        await cluster.until(lambda: "new" in objects_in(cluster.store))

    run(story, lease_s=LEASE_S, has_store=True)


@pytest.mark.parametrize("state", ["saving", "frozen", "dead, in another run"])
def test_a_look_ends_no_lease_without_evidence(state):
    async def story(cluster):
        job, _, other = await start(cluster, NUMBERED)
        wanted = await tree_of(other)
        await other.makedirs("another")
        {"saving": lambda: None, "frozen": job.node.freeze}.get(state, job.node.kill)()
        with trio.move_on_after(16 if state == "frozen" else 0.5) as waiting:
            await look(cluster, other, "another/" if "another" in state else "run/")
        assert waiting.cancelled_caught == (state == "frozen")
        await cluster.sleep(5)
        assert not leases_ended(cluster)
        assert await tree_of(other) == wanted

    run(story, lease_s=LEASE_S, rules=DECLARED)


def test_a_refused_connection_is_no_evidence_if_the_mount_can_outlive_its_port():
    async def story(cluster):
        job, _, other = await start(cluster, NUMBERED)
        object.__setattr__(job.node.parts.core.resources, "keeps_port", False)
        await job.node.worker.call(job.node.parts.cluster.names.membership.refresh)
        await cluster.sleep(1)
        job.node.kill()
        await look(cluster, other)
        assert not leases_ended(cluster)

    run(story, lease_s=LEASE_S)


def test_a_node_behind_a_firewall_loses_one_lease_and_no_save():
    async def story(cluster):
        job, _, other = await start(cluster, NUMBERED)
        job.node.cut(PEERS)
        for _ in range(2):
            await look(cluster, other)
            await cluster.sleep(40)
        assert leases_ended(cluster) == 1
        job.node.heal()
        assert NUMBERED[0].format(4) in await tree_of(other)

    run(story, lease_s=LEASE_S, rules=DECLARED)


@pytest.mark.parametrize("asks", ["elected", "other"])
@pytest.mark.parametrize("after_s", [0, 4])
def test_a_look_outlasts_the_election_if_the_lost_node_led_etcd(asks, after_s):
    async def story(cluster):
        job, _, other = await start(cluster, FIXED)
        node = await cluster.elected() if asks == "elected" else other

        async def elect():
            await cluster.sleep(4.5)
            cluster.etcd.is_up = True

        job.node.freeze()
        cluster.etcd.is_up = False
        cluster.nursery.start_soon(cluster.keep_timers_exact)
        cluster.nursery.start_soon(elect)
        cluster.nursery.start_soon(node.write, "log", b"the node goes offline")
        await cluster.sleep(after_s)
        await look(cluster, node)
        assert {name: await node.read(name) for name in FIXED} == dict.fromkeys(FIXED, contents(3))

    run(story, rules=DECLARED)


def test_a_look_waits_for_the_news_of_a_death_under_unknown_names():
    async def story(cluster):
        job, before, other = await start(cluster, ("run/zz{}/a.blob", "run/zz{}/b.blob"))

        async def die():
            await cluster.sleep(0.05)
            await job.kill()

        cluster.nursery.start_soon(die)
        await look(cluster, other)
        assert await tree_of(other) == before

    run(story, rules=DECLARED)
