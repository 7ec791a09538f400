"""What follows the end of a writer, on the virtual clock: a recovery only on proof, and only of the broken save."""

import pytest
import trio

from mount.node.warnings import keeper_warnings
from tests.cluster.simulation.ledger import tree_of
from tests.cluster.simulation.stories import Story, saves
from tests.support.virtual.cluster import LEASE_S, run
from tests.support.virtual.network import PEERS, VirtualEtcd
from tests.support.virtual.writer import Process

pytestmark = pytest.mark.slow

NUMBERED, FIXED = ("run/step_{}/a.pt", "run/step_{}/b.pt"), ("run/a.pt", "run/b.pt")
DECLARED = [{"path": "run", "commit": "b.*"}]  # a save without its second file is then broken
BOTH = pytest.mark.parametrize("names", [NUMBERED, FIXED], ids=["numbered", "fixed"])


def contents(step):
    return bytes([step]) * 70_000


async def save(cluster, process, names, *steps):
    for step in steps:
        for name in names:
            await process.write(name.format(step), contents(step))
        await cluster.sleep(5)


async def start(cluster, names):
    """Returns a job that has saved three times, on a node that is not elected, and the files that it has left."""
    await cluster.add()
    await cluster.elected()
    job = Process(await cluster.add())
    await save(cluster, job, names, 1, 2, 3)
    return job, await tree_of(job.node)


async def tree_soon(cluster):
    await cluster.sleep(1)
    return await tree_of(cluster.nodes[0])


def warnings_of(cluster):
    return str(keeper_warnings(cluster.nodes[0].parts, "run"))


@BOTH
@pytest.mark.parametrize("has_store", [False, True])
def test_a_save_is_undone_when_its_job_is_killed(names, has_store):
    async def story(cluster):
        job, before = await start(cluster, names)
        await job.write(names[0].format(4), contents(4))
        # as large as the whole file: only the open descriptor tells
        await job.begin(names[1].format(4), contents(4))
        await job.kill()
        assert await tree_soon(cluster) == before
        (folder,) = await job.node.listdir(".ckptfs-aside")
        assert await job.node.read(f".ckptfs-aside/{folder}{names[0].format(4)}") == contents(4)

    run(story, has_store=has_store)


@BOTH
def test_a_single_mount_undoes_the_save_of_a_killed_job(names):
    async def story(cluster):
        job = Process(await cluster.add())
        await save(cluster, job, names, 1, 2, 3)
        before = await tree_of(job.node)
        await job.write(names[0].format(4), contents(4))
        await job.begin(names[1].format(4), contents(4))
        await job.kill()
        assert await tree_soon(cluster) == before

    run(story, cluster="", has_store=True)


@pytest.mark.parametrize("fault", ["job", "node"])
def test_an_edit_of_a_file_that_the_broken_save_has_not_reached_stays(fault):
    async def story(cluster):
        job, _ = await start(cluster, FIXED)
        await (user := Process(cluster.nodes[0])).write(FIXED[1], contents(33))
        await user.exit()
        await cluster.sleep(5)
        before = await tree_of(job.node)
        await job.begin(FIXED[0], contents(4))
        await cluster.sleep(1)
        await job.kill() if fault == "job" else job.node.power_off()
        await cluster.sleep(3 * LEASE_S)
        assert await tree_soon(cluster) == before

    run(story)


EDITS = {
    "a second one": "<a.pt a.pt !0 20s <a.pt a.pt !0",
    "in a notebook": "1:<a.pt 1:a.pt",
}


@pytest.mark.parametrize("edit", EDITS)
def test_no_save_returns_without_an_edit_that_the_job_has_overwritten(edit):
    async def story(cluster):
        job = Story(cluster, await cluster.add())
        await job.play(f"{saves('a.pt b.pt state.json')} !0 5s {EDITS[edit]} 5s")
        await job.check("<a.pt <b.pt 3s a.pt b.pt... 1s !kill")
        assert any("run/a.pt would return without the edit" in line for line in cluster.log)

    run(story, cluster="", has_store=True)


def test_a_half_deleted_save_returns_although_a_writer_had_ended_before_it_was_complete():
    async def story(cluster):
        job, _ = await start(cluster, NUMBERED)
        for name in NUMBERED:
            await save(cluster, rank := Process(job.node), [name], 4)
            await rank.exit()
            await cluster.sleep(5)
        before = await tree_of(job.node)
        job.node.cut(PEERS)
        for name in NUMBERED:
            await job.write(name.format(5), contents(5))
        await job.remove(NUMBERED[0].format(4))
        job.node.power_off()
        await cluster.sleep(3 * LEASE_S)
        assert await tree_soon(cluster) == before

    run(story)


def test_a_save_needs_all_ranks_of_its_predecessor_also_if_earlier_ones_had_fewer():
    names = "run/step_{}/rank_0.pt", "run/step_{}/rank_1.pt"

    async def story(cluster):
        job, _ = await start(cluster, names[:1])
        await save(cluster, job, names, 4)
        await job.write(names[0].format(5), contents(5))
        await job.kill()
        assert names[0].format(5) in await tree_soon(cluster)
        assert f"the save lacks {names[1].format(5)}" in warnings_of(cluster)

    run(story)


def test_a_child_that_has_ended_well_belongs_to_the_broken_save():
    async def story(cluster):
        job, before = await start(cluster, FIXED)
        await (rank := Process(job.node, job)).write(FIXED[0], contents(4))
        await rank.exit()
        await cluster.sleep(0.8)
        await job.begin(FIXED[1], b"")
        await job.kill()
        assert await tree_soon(cluster) == before

    run(story)


@BOTH
def test_a_removed_run_does_not_return_into_the_first_save_of_a_new_one(names):
    async def story(cluster):
        job, _ = await start(cluster, names)
        await job.exit()
        await job.node.remove("run")
        await cluster.sleep(20)
        await (job := Process(job.node)).write(names[0].format(3), contents(11))
        await job.begin(names[1].format(3), contents(11))
        await cluster.sleep(1)
        await job.kill()
        assert set((await tree_soon(cluster)).values()) == {contents(11)}

    run(story)


@pytest.mark.parametrize(
    "end", ["status 0", "a kill", "a late death", "umount", "another process", "rule"]
)
def test_a_part_of_a_save_stays_without_proof(end):
    async def story(cluster):
        job, _ = await start(cluster, FIXED)
        await job.write(FIXED[0], contents(4))
        wanted = await tree_of(job.node)
        if end == "umount":
            await job.node.umount()
        elif end == "another process":
            other = Process(job.node)
            await other.begin("run/notes.txt", b"")
            await other.kill()
            wanted["run/notes.txt"] = b""
        else:
            await cluster.sleep(70 if end == "a late death" else 0)
            await (job.exit() if end == "status 0" else job.kill())
        await cluster.sleep(3 * LEASE_S)
        assert await tree_soon(cluster) == wanted

    run(story, rules=[DECLARED[0] | {"on_loss": "fail"}] if end == "rule" else [])


@pytest.mark.parametrize("begun", ["a directory", "a small file", "weights"])
@pytest.mark.parametrize("end", ["loss", "late loss"])
def test_the_first_save_after_a_restart_is_undone_only_on_proof(begun, end):
    async def story(cluster):
        job, _ = await start(cluster, NUMBERED)
        await job.exit()
        await cluster.sleep(5)
        (job := Process(job.node)).note_load(*(name.format(3) for name in NUMBERED))
        await job.makedirs("run/step_4")
        if begun == "a small file":
            await job.write("run/step_4/config.json", b"{}")
        elif begun == "weights":
            await job.begin(NUMBERED[0].format(4), contents(4))
        await cluster.sleep(70 if end == "late loss" else 1)
        job.node.power_off()
        await cluster.sleep(3 * LEASE_S)
        assert ("step_4/" in await cluster.nodes[0].listdir("run")) == (begun != "weights")

    run(story)


def test_an_export_beside_fixed_names_is_no_part_of_a_save():
    async def story(cluster):
        job, before = await start(cluster, FIXED)
        user, export = Process(job.node), {"run/export.pt": contents(9)}
        await job.write(FIXED[0], contents(4))
        await user.write(*export, contents(9))
        await job.begin(FIXED[1], contents(4))
        await job.kill()
        assert await tree_soon(cluster) == before | export

        # the next keeper hears of the death again
        await save(cluster, job := Process(job.node), FIXED, 4)
        await job.exit()
        wanted = await tree_of(job.node)
        await cluster.add()
        await cluster.sleep(5)
        cluster.nodes[0].power_off()
        await cluster.sleep(3 * LEASE_S)
        assert await tree_of(job.node) == wanted

    run(story)


def test_a_file_that_a_lost_node_had_open_is_no_proof_against_the_save_of_another():
    async def story(cluster):
        names = FIXED[:1]
        old, _ = await start(cluster, names)
        await old.begin(names[0], contents(4))
        await cluster.sleep(1)
        old.node.freeze()
        await save(cluster, Process(cluster.nodes[0]), names, 5)
        await cluster.sleep(2 * LEASE_S)
        assert await tree_soon(cluster) == {names[0]: contents(5)}

    run(story)


@pytest.mark.parametrize("state", ["rotating", "saving on", "pruned long ago"])
def test_an_older_save_returns_if_the_newer_ones_were_never_copied(state):
    names = "run/step_{}/a.data", "run/step_{}/b.data"  # whole without a look at their contents

    async def story(cluster):
        other = await cluster.add()
        await cluster.elected()
        job, rank = Process(await cluster.add()), Process(other)

        async def save_both(step):
            await job.write(names[0].format(step), contents(step) * 2)
            await rank.write(names[1].format(step), contents(step))
            await cluster.sleep(5)

        for step in (1, 2):
            await save_both(step)
        await other.remove("run/step_1")
        before = await tree_of(other)
        cluster.network.bytes_per_s = 1
        await save_both(3)
        await other.remove("run/step_2")
        if state == "saving on":
            await rank.begin(names[1].format(4), b"")
        else:
            await save_both(4)
            await (rank if state == "rotating" else other).remove(names[0].format(3))
        await cluster.sleep(100 if state == "pruned long ago" else 1)
        job.node.power_off()
        await cluster.sleep(2 * LEASE_S)
        await rank.kill()
        await cluster.sleep(2)
        if state == "pruned long ago":
            assert await other.listdir("run/step_3") == ["b.data"]
        else:
            assert await tree_of(other) == before

    run(story)


def test_a_recovery_waits_for_the_last_rank():
    async def story(cluster):
        await cluster.add()
        ranks = [Process(await cluster.add()) for _ in range(3)]
        for step in (1, 2, 3):
            for number, rank in enumerate(ranks[: 2 if step == 3 else 3]):
                await rank.write(f"run/step_{step}/rank_{number}.pt", contents(step))
            await cluster.sleep(5)
        await ranks[2].begin("run/step_3/rank_2.pt", contents(3))
        await ranks[2].kill()
        await ranks[0].kill()
        await cluster.sleep(200)
        assert "step_3/" in await ranks[0].node.listdir("run")
        await ranks[1].kill()
        await cluster.sleep(1)
        assert await ranks[0].node.listdir("run") == ["step_1/", "step_2/"]

    run(story)


@pytest.mark.parametrize(("is_habit", "has_begun"), [(True, True), (True, False), (False, False)])
def test_a_deleted_checkpoint_returns_only_for_its_successor(is_habit, has_begun):
    async def story(cluster):
        job, _ = await start(cluster, NUMBERED)
        for step in (1, 2):
            await job.node.remove(f"run/step_{step}")
        for step in (4, 5):
            if is_habit:
                await job.remove(f"run/step_{step - 1}")
            await save(cluster, job, NUMBERED, step)
            await job.remove(f"run/step_{step - 1}")
        before = await tree_of(job.node)
        await job.remove("run/step_5")
        if has_begun:
            await job.begin(NUMBERED[0].format(6), contents(6))
        await job.kill()
        assert await tree_soon(cluster) == (before if has_begun else {})

    run(story)


@BOTH
def test_a_keeper_that_hears_of_a_save_late_learns_no_habit_of_deleting(names):
    async def story(cluster):
        job, _ = await start(cluster, names)
        for step in (1, 2):
            await job.node.remove(f"run/step_{step}")
        for step in (4, 5, 6):
            cluster.nodes[0].freeze()
            for name in (each.format(step) for each in names):
                await job.write(name + ".tmp", contents(step))
                await job.rename(name + ".tmp", name)
            await job.remove(f"run/step_{step - 1}")
            cluster.nodes[0].heal()
            await cluster.sleep(5)
        for name in await job.node.listdir("run"):
            await job.remove(f"run/{name}")
        await job.kill()
        assert await tree_soon(cluster) == {}

    run(story)


def test_the_step_file_returns_with_the_weights_and_the_code_stays():
    async def story(cluster):
        await cluster.add()
        job = Process(await cluster.add())
        await job.write("run/train.py", b"rate = 1")
        for step in (1, 2, 3):
            await job.write("run/last.pt", contents(step))
            await job.write("run/step.txt", b"%d" % step)
            await cluster.sleep(5)
        await job.write("run/train.py", b"rate = 2")
        await cluster.sleep(5)
        before = await tree_of(job.node)
        await job.write("run/last.pt", contents(4))
        await job.begin("run/step.txt", b"")
        await cluster.sleep(3)
        job.node.power_off()
        await cluster.sleep(2 * LEASE_S)
        assert await tree_soon(cluster) == before

    run(story)


def test_a_run_that_starts_again_does_not_resume_from_the_removed_one():
    async def story(cluster):
        job, _ = await start(cluster, FIXED)
        await job.node.remove("run")
        await job.begin(FIXED[0], b"new")
        await job.kill()
        assert await tree_soon(cluster) == {FIXED[0]: b"new"}

    run(story)


def test_a_pointer_that_its_writer_has_only_truncated_returns():
    async def story(cluster):
        await cluster.add()
        job = Process(await cluster.add())
        for step in (1, 2, 3):
            await save(cluster, job, NUMBERED, step)
            await job.begin("run/latest", b"") if step == 3 else await job.write(
                "run/latest", b"step_%d" % step
            )
            await cluster.sleep(1)
        await job.kill()
        assert (await tree_soon(cluster))["run/latest"] == b"step_2"

    run(story)


@pytest.mark.parametrize("change", ["half a save", "a torn copy", "a new run"])
def test_status_suggests_a_rollback_only_for_an_unfinished_save(change):
    async def story(cluster):
        job, before = await start(cluster, FIXED)
        if change == "a new run":
            await job.node.remove("run")
        await job.write(
            *(("run/copy.pt", b"") if change == "a torn copy" else (FIXED[0], contents(4)))
        )
        await job.exit()
        await cluster.sleep(20)  # 10 s of quiet, and a late timer
        warnings = keeper_warnings(job.node.parts, "")
        assert ["`ckptfs rollback run/a.pt`" in each for each in warnings] == [True] * (
            change == "half a save"
        )
        if warnings:
            await job.node.ask("bring_back", FIXED[0])
            assert await tree_soon(cluster) == before

    run(story)


@pytest.mark.parametrize("answer_s", [0, 0.02], ids=["answered in order", "answered late"])
@pytest.mark.parametrize("is_lost", [False, True], ids=["exit", "node lost"])
def test_a_whole_save_stays_if_the_record_of_a_close_is_overtaken(monkeypatch, is_lost, answer_s):
    execute, close_is_executed = VirtualEtcd.txn, trio.Event()

    async def txn(etcd, request):
        text = repr(vars(request))
        if "other" in text and "journal/" in text:
            await close_is_executed.wait()
        result = await execute(etcd, request)
        if "step_4/b.pt" in text and "other" not in text and not close_is_executed.is_set():
            close_is_executed.set()
            await trio.sleep(answer_s)
        return result

    async def story(cluster):
        job, _ = await start(cluster, NUMBERED)
        await job.write("run/step_4/a.pt", contents(4))
        fh = await job.begin("run/step_4/b.pt", contents(4))
        monkeypatch.setattr(VirtualEtcd, "txn", txn)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(job.node.makedirs, "other")  # it takes the entry of the open along
            await trio.sleep(0.02)
            await job.close(fh)
        await cluster.sleep(1)
        whole = await tree_of(cluster.nodes[0])
        job.node.power_off() if is_lost else await job.exit()
        await cluster.sleep(3 * LEASE_S)
        assert await tree_of(cluster.nodes[0]) == whole

    run(story)
