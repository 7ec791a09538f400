"""A node that was taken for lost returns, on the virtual clock. Its series must then show one history."""

import itertools

import pytest
import trio

from fs.errors import CkptfsError
from mount.node.warnings import keeper_warnings
from tests.cluster.simulation.ledger import tree_of
from tests.replicator.cluster.simulated.test_lost_locks import fenced, outcome
from tests.replicator.saves.recovery.simulated.test_job_deaths import (
    BOTH,
    DECLARED,
    FIXED,
    NUMBERED,
    contents,
    save,
    start,
)
from tests.support.nodes.durable_node import contents as objects_in
from tests.support.tiers import mostly_long
from tests.support.virtual.cluster import LEASE_S, run
from tests.support.virtual.writer import Process

pytestmark = pytest.mark.slow

FAULTS = pytest.mark.parametrize("fault", ["cut", "freeze"])


def saves(names, *steps):
    return {name.format(step): contents(step) for step in steps for name in names}


async def interrupt(cluster, job, names, fault):
    """Takes a node away between the files of save 4, until the recovery has undone that save."""
    before = await tree_of(job.node)
    await job.node.listdir("run")
    await job.write(names[0].format(4), contents(4))
    await cluster.sleep(2)
    getattr(job.node, fault)()
    await cluster.sleep(2 * LEASE_S)
    assert await tree_of(cluster.nodes[0]) == before
    return before


async def heal(cluster, node):
    node.heal()
    await cluster.until(lambda: not node.parts.vfs.catalog.is_offline)
    await cluster.sleep(LEASE_S)
    tree = await tree_of(cluster.nodes[0])
    assert await tree_of(node) == tree
    return tree


async def heal_later(cluster, node):
    await cluster.sleep(2 * LEASE_S)
    node.heal()


async def rotate(node, *steps):
    for step in steps:
        await node.remove(f"run/step_{step}")


@BOTH
def test_a_save_that_has_waited_in_a_partition_stays(names):
    async def story(cluster):
        job, _ = await start(cluster, names)
        await interrupt(cluster, job, names, "cut")
        cluster.nursery.start_soon(heal_later, cluster, job.node)
        await job.write(names[1].format(4), contents(4))
        await rotate(job.node, 1, 2, 3)
        assert await heal(cluster, job.node) == saves(names, 4)
        assert not (await job.node.ask("wait", timeout_s=100.0)).timed_out
        assert objects_in(cluster.store).items() >= saves(names, 4).items()

    run(story, has_store=True, rules=DECLARED)


@BOTH
def test_a_frozen_job_finishes_its_save(names):
    async def story(cluster):
        job, before = await start(cluster, names)
        await interrupt(cluster, job, names, "freeze")
        await heal(cluster, job.node)
        await job.write(names[1].format(4), contents(4))
        await cluster.sleep(1)
        assert await tree_of(cluster.nodes[0]) == before | saves(names, 4)
        assert await job.node.listdir(".ckptfs-aside") == []
        await cluster.sleep(5)  # the keeper's next review reaches this node
        assert not keeper_warnings(job.node.parts, "")

    run(story, rules=DECLARED)


@BOTH
@pytest.mark.parametrize("end", ["job", "mount"])
def test_a_recovery_stays_if_the_job_has_died_in_its_save(names, end):
    async def story(cluster):
        job, _ = await start(cluster, names)
        before = await interrupt(cluster, job, names, "cut")
        if end == "job":
            await job.kill()
        else:
            job.node.kill()
            await cluster.sleep(1)
            await job.node.mount()
        assert await heal(cluster, job.node) == before
        assert not any("are back in their run" in line for line in cluster.log)

    run(story, rules=DECLARED)


@BOTH
@FAULTS
def test_the_saves_of_a_restarted_job_stay_when_the_old_one_returns(names, fault):
    async def story(cluster):
        old, _ = await start(cluster, names)
        await interrupt(cluster, old, names, fault)
        await save(cluster, Process(cluster.nodes[0]), names, 4, 5)
        wanted = await tree_of(cluster.nodes[0])
        cluster.nursery.start_soon(heal_later, cluster, old.node)
        assert await outcome(old.write(names[1].format(4), contents(14))) == "EIO"
        for name in names:
            assert await outcome(old.write(name.format(6), contents(16))) == "EIO"
        assert await outcome(old.remove(names[0].format(5))) == "EIO"
        assert await old.read(names[0].format(5)) == contents(5)
        (warning,) = fenced(old.node)
        assert f"pid {old.pid}" in warning and "node n00 has taken over its saves" in warning
        assert any(warning in line for line in cluster.log)
        assert await heal(cluster, old.node) == wanted
        await old.exit(1 << 8)
        assert await heal(cluster, old.node) == wanted
        assert not fenced(old.node)

        # the node is a member like any other now
        await save(cluster, Process(old.node), names, 7)
        assert await tree_of(cluster.nodes[0]) == wanted | saves(names, 7)

    run(story, rules=DECLARED)


@BOTH
@pytest.mark.parametrize(
    ("fault", "end"),
    mostly_long(
        [*itertools.product(["cut", "freeze"], ["close", "kill", "mount"])], ("cut", "close")
    ),
)
def test_the_open_file_of_an_old_job_stays_out_of_the_new_saves(names, fault, end):
    async def story(cluster):
        old, _ = await start(cluster, names)
        await old.symlink("nowhere", "latest.tmp")
        await old.write(names[0].format(4), contents(14))
        fh = await old.begin(names[1].format(4), contents(14))
        await cluster.sleep(1)
        getattr(old.node, fault)()

        async def goes_on(call):
            assert await outcome(call) == "EIO"

        async with trio.open_nursery() as nursery:
            if end == "close":
                nursery.start_soon(goes_on, old.close(fh))
                nursery.start_soon(goes_on, old.rename("latest.tmp", "latest"))
            elif end == "kill":
                nursery.start_soon(old.kill)
            await cluster.sleep(2 * LEASE_S)
            await save(cluster, Process(cluster.nodes[0]), names, 4, 5)
            wanted = await tree_of(cluster.nodes[0])
            if end == "mount":
                old.node.kill()
                await cluster.sleep(1)
                await old.node.mount()
                await goes_on(old.write(names[0].format(6), contents(16)))
            assert await heal(cluster, old.node) == wanted

    run(story)


def test_only_the_replaced_job_is_fenced_on_its_node():
    async def story(cluster):
        old, _ = await start(cluster, NUMBERED)
        node, beside = old.node, tuple(name.replace("run", "run2") for name in NUMBERED)
        await save(cluster, independent := Process(node), beside, 1, 2)
        evaluator, resumed, notebook = Process(node), Process(node), Process(node)
        for reader in (evaluator, resumed, notebook):
            await reader.read(NUMBERED[0].format(3))
        await cluster.sleep(LEASE_S / 2)  # only a process from before the last heartbeat is fenced
        await interrupt(cluster, old, NUMBERED, "freeze")
        await save(cluster, Process(cluster.nodes[0]), NUMBERED, 4, 5)
        wanted = await heal(cluster, node)
        assert len(fenced(node)) == 1
        await save(cluster, independent, beside, 3)
        await evaluator.write("run/step_5/scores.json", b"{}")
        assert await outcome(Process(node, old).remove("run/step_5")) == "EIO"
        assert await outcome(resumed.write(NUMBERED[0].format(4), contents(14))) == "EIO"
        await notebook.read(NUMBERED[0].format(5))
        await save(cluster, notebook, NUMBERED, 6)
        wanted |= saves(beside, 3) | saves(NUMBERED, 6) | {"run/step_5/scores.json": b"{}"}
        assert await tree_of(cluster.nodes[0]) == wanted

    run(story, rules=DECLARED)


def test_the_ranks_of_one_job_on_both_sides_of_a_partition_all_keep_their_files():
    async def story(cluster):
        ranks = [Process(await cluster.add()) for _ in range(2)]

        async def save_all(*steps):
            for step in steps:
                for rank, name in zip(ranks, NUMBERED, strict=True):
                    await rank.write(name.format(step), contents(step))
                await ranks[0].write(f"run/step_{step}/trainer_state.json", b"{}")
                await cluster.sleep(5)

        await save_all(1, 2)
        await ranks[1].node.listdir("run")
        ranks[1].node.cut()
        await cluster.sleep(2 * LEASE_S)
        cluster.nursery.start_soon(heal_later, cluster, ranks[1].node)
        await save_all(3, 4)
        await ranks[1].write(NUMBERED[1].format(5), contents(5))
        wanted = saves(NUMBERED, 1, 2, 3, 4) | saves(NUMBERED[1:], 5)
        assert (await heal(cluster, ranks[1].node)).items() >= wanted.items()

    run(story)


@pytest.mark.parametrize("is_new", [False, True], ids=["overwritten", "created"])
@pytest.mark.parametrize("has_lapsed", [False, True])
def test_a_descriptor_of_an_ended_lease_replaces_no_newer_version(is_new, has_lapsed):
    async def story(cluster):
        other, node = await cluster.add(), await cluster.add()
        if not is_new:
            await node.write("notes", b"first")
        fh = await (old := Process(node)).begin("notes", b"old")
        node.freeze()
        await cluster.sleep(2 * LEASE_S if has_lapsed else 1)
        await other.write("notes", b"newer")
        node.heal()
        await cluster.sleep(1 if is_new else 0)
        await old.close(fh)
        kept = {"notes~n01": b"old"} if is_new else {}
        wanted = {"notes": b"newer", **kept} if has_lapsed else {"notes": b"old"}
        assert await heal(cluster, node) == wanted

    run(story)


@pytest.mark.parametrize("change", ["removed", "rolled back"])
def test_no_save_returns_into_a_run_that_a_user_has_changed(change):
    async def story(cluster):
        job, _ = await start(cluster, NUMBERED)
        await interrupt(cluster, job, NUMBERED, "freeze")
        other = cluster.nodes[0]
        if change == "removed":
            await other.remove("run")
        else:
            folder = (await other.ask("aside", "run/step_2")).folder
            await other.rename("run/step_3", folder + "step_3")
        wanted = await tree_of(other)
        assert await heal(cluster, job.node) == wanted

    run(story, rules=DECLARED)


@BOTH
@pytest.mark.parametrize(
    "settings", [{}, {"cluster": "", "has_store": True}], ids=["cluster", "alone"]
)
def test_a_user_undoes_a_recovery_until_the_job_saves_again(names, settings):
    async def story(cluster):
        job = Process(node := await cluster.add())
        await save(cluster, job, names, 1, 2, 3)
        before = await tree_of(node)
        for is_saved in (False, True):
            await job.write(names[0].format(4), contents(4))
            broken = await tree_of(node)
            await job.kill()
            await cluster.sleep(2)
            assert await tree_of(node) == before
            (job := Process(node)).note_load(*before)
            if is_saved:
                await job.write(names[0].format(4), contents(5))
                with pytest.raises(CkptfsError, match="an undo would mix two histories"):
                    await node.ask("undo", "run")
                break
            with pytest.raises(CkptfsError, match="permission denied"):
                await node.ask("undo", "run", uid=1000)
            assert (await node.ask("undo", "run", is_dry_run=True)).report.paths
            assert await tree_of(node) == before
            await node.ask("undo", "run")
            await cluster.sleep(2)
            assert await tree_of(node) == broken
            assert (await node.ask("undo", "run")).report is None

    run(story, **settings, rules=DECLARED)


def test_what_is_aside_stays_until_the_job_has_saved_again(monkeypatch):
    monkeypatch.setattr("replicator.saves.recovery.expiry.ASIDE_NS", 20 * 10**9)
    monkeypatch.setattr("replicator.saves.keeper.FORGET_NS", 20 * 10**9)

    async def story(cluster):
        job = Process(node := await cluster.add())
        await save(cluster, job, NUMBERED, 1, 2, 3)
        await job.write(NUMBERED[0].format(4), contents(4))
        await job.kill()
        await cluster.sleep(100)
        assert len(await node.listdir(".ckptfs-aside")) == 1
        await save(cluster, Process(node), NUMBERED, 4)
        await cluster.sleep(10)
        assert await node.listdir(".ckptfs-aside") == []

    run(story, cluster="", has_store=True, rules=DECLARED)


def test_a_record_that_an_old_publisher_could_not_write_does_not_block_its_next_term():
    async def story(cluster):
        old, new = await cluster.add(), await cluster.add()
        await old.write("first", b"1")
        await old.ask("wait")
        names = old.parts.cluster.names
        old.freeze()
        await cluster.until(lambda: new.is_elected)
        found = old.parts.core.objects.get("first")
        old.heal()
        await old.worker.call(_start, names.background, names.leader.announce, found, found)
        await cluster.sleep(2 * LEASE_S)
        await new.umount()
        await old.write("second", b"2")
        assert not (await old.ask("wait", timeout_s=100.0)).timed_out

    async def _start(background, *call):
        background.start_soon(*call)

    run(story, has_store=True)


def test_a_keeper_writes_nothing_under_a_later_lease():
    async def story(cluster):
        await start(cluster, FIXED)
        keeper = await cluster.elected()
        site, membership = keeper.parts.cluster.replicas.site, keeper.parts.cluster.names.membership
        await keeper.worker.call(site.save, "probe", b"")
        cluster.etcd.answer("/lease/revoke", {"ID": (lease := membership.lease)})
        await cluster.until(lambda: membership.lease != lease and keeper.is_elected)
        await cluster.sleep(1)
        await keeper.worker.call(site.save, "probe", None)
        site._lease = lease
        with pytest.raises(Exception, match="another node keeps the checkpoints"):
            await keeper.worker.call(site.save, "probe", b"")

    run(story)
