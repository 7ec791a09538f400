"""After a recovery, the directory is as if the job had died just before its last save. On the virtual clock."""

import os
import pickle

import pytest
import trio

from mount.node.warnings import keeper_warnings
from replicator.saves.review import Reviewer
from tests.cluster.simulation.ledger import tree_of
from tests.replicator.saves.recovery.simulated.test_first_looks import look
from tests.replicator.saves.recovery.simulated.test_job_deaths import FIXED, NUMBERED, contents
from tests.support.nodes.store_faults import FaultPlan
from tests.support.tiers import mostly_long
from tests.support.virtual import processes
from tests.support.virtual.cluster import LEASE_S, run
from tests.support.virtual.commands import status_of
from tests.support.virtual.network import PEERS
from tests.support.virtual.writer import Process

pytestmark = pytest.mark.slow

ALONE = {"cluster": "", "has_store": True}
LAYOUTS = {
    "numbered, then fixed": ("run/epoch_{}/adapter.pt", "run/state/state.pt"),
    "fixed, then numbered": ("run/state/state.pt", "run/epoch_{}/adapter.pt"),
    "two fixed directories": ("run/actor/last.pt", "run/critic/last.pt"),
    "a small file first": ("run/progress.json", "run/step_{}/a.pt", "run/step_{}/b.pt"),
    "a small file above": ("run/step_{}/a.pt", "run/latest_state.json", "run/step_{}/b.json"),
    "a binary tracker": ("run/step_{}/a.pt", "run/latest_state.pt", "run/step_{}/b.json"),
    "a step file last": ("run/a.pt", "run/step.json"),
    "unknown directories": ("run/{}/model.pt", "run/{}/optim.pt", "run/{}/done.json"),
    "unknown files": ("run/foo_{}.ubj", "run/bar_{}.ubj"),
    "last and best": ("run/last.pt", "run/best.pt"),
    "fixed names below tmp": ("run/tmp-test/model.pt", "run/tmp-test/optim.pt"),
    "numbered below tmp": ("run/tmp_ckpt/step_{}/a.pt", "run/tmp_ckpt/step_{}/b.pt"),
    "unknown names below tmp": ("run/tmp/{}/model.pt", "run/tmp/{}/optim.pt"),
}


def data(name, step):
    return b"%d" % step if name.endswith((".json", "latest_state.pt")) else contents(step) * 2


async def write(process, names, step):
    for name in names:
        await process.write(name.format(step), data(name, step))


async def train(cluster, process, names, steps=(1, 2, 3)):
    for step in steps:
        await write(process, names, step)
        await cluster.sleep(5)
    return await tree_of(process.node)


async def die_in(cluster, process, name):
    await process.begin(name, b"\1" * 99)
    await cluster.sleep(2)  # the finished files become safe meanwhile
    await process.kill()
    await cluster.sleep(2)


async def second_node(cluster):
    await cluster.add()
    await cluster.elected()
    return await cluster.add()


@pytest.mark.parametrize("place", mostly_long(["alone", "cluster"], "alone"))
@pytest.mark.parametrize("layout", [one for one in LAYOUTS if one != "last and best"])
def test_all_of_a_save_is_undone_whatever_its_names(layout, place):
    async def story(cluster):
        node, names = (
            await (cluster.add() if place == "alone" else second_node(cluster)),
            LAYOUTS[layout],
        )
        before = await train(cluster, job := Process(node), names)
        for _ in range(2):  # the second time in the first save after the restart
            await write(job, names[:-1], 4)
            await die_in(cluster, job, names[-1].format(4))
            assert await tree_of(node) == before
            job = Process(node)
            for name in names:
                await job.read(name.format(3))
            await cluster.sleep(5)
        reason = f"process 4711 (python) was killed by SIGKILL while {names[-1].format(4)} was open"
        assert reason in keeper_warnings(node.parts, "")[0]
        is_below = layout == "two fixed directories" or layout.endswith("below tmp")
        await node.ask("undo", "/".join(names[0].split("/")[: 1 + is_below]))
        await cluster.sleep(2)
        assert await node.read(names[0].format(4)) == data(names[0], 4)

    run(story, **(ALONE if place == "alone" else {}))


def test_no_upload_overwrites_what_another_series_has_restored(monkeypatch):
    judge = Reviewer.judge

    async def judge_late(self, series, **options):
        await trio.sleep(3 if series.foreign_plans else 0)
        await judge(self, series, **options)

    monkeypatch.setattr(Reviewer, "judge", judge_late)

    async def story(cluster):
        node, names = await cluster.add(), LAYOUTS["fixed, then numbered"]
        before = await train(cluster, job := Process(node), names)
        await write(job, names[:-1], 4)
        await die_in(cluster, job, names[-1].format(4))
        await cluster.sleep(10)
        assert await tree_of(node) == before
        assert cluster.store.read(names[0], 1 << 20)[0] == data(names[0], 3)

    run(story, **ALONE)


@pytest.mark.parametrize(
    "layout", mostly_long(list(LAYOUTS), "unknown directories", "a binary tracker")
)
def test_all_of_a_save_goes_with_its_lost_file(layout):
    async def story(cluster):
        job, names = Process(await second_node(cluster)), LAYOUTS[layout]
        before = await train(cluster, job, names)
        cluster.network.bytes_per_s = 1000  # only small files get a copy
        await train(cluster, job, names, (4, 5))
        job.node.power_off()
        await cluster.sleep(3 * LEASE_S)
        assert await tree_of(cluster.nodes[0]) == before

    run(story)


@pytest.mark.parametrize("layout", ["numbered, then fixed", "unknown directories"])
@pytest.mark.parametrize("is_elected", [False, True])
def test_a_first_look_waits_for_all_of_the_save(layout, is_elected):
    async def story(cluster):
        await second_node(cluster)
        node, other = cluster.nodes if is_elected else reversed(cluster.nodes)
        job, names = Process(node), LAYOUTS[layout]
        before = await train(cluster, job, names)
        await write(job, names[:1], 4)
        await job.begin(names[1].format(4), b"")
        await cluster.sleep(2)
        node.power_off() if is_elected else node.kill()
        await look(cluster, other, "run/")
        assert await tree_of(other) == before

    run(story)


@pytest.mark.parametrize("layout", mostly_long(list(LAYOUTS)[:3], "numbered, then fixed"))
def test_a_resumed_job_dies_in_the_second_of_two_series(layout):
    async def story(cluster):
        job, names = Process(node := await second_node(cluster)), LAYOUTS[layout]
        before = await train(cluster, job, names)
        await job.exit()
        await cluster.sleep(5)
        for _ in range(2):
            job = Process(node)
            for name in names:
                await job.read(name.format(3))
            await write(job, names[:1], 4)
            await cluster.sleep(3)  # this part becomes safe
            await job.begin(names[1].format(4), b"")
            await job.kill()
            await cluster.sleep(5)
            assert await tree_of(node) == before

    run(story)


@pytest.mark.parametrize("training_s", [1, 60])
@pytest.mark.parametrize("written", [0, 1])
def test_a_resumed_job_is_lost_with_its_shell(training_s, written):
    async def story(cluster):
        await train(cluster, job := Process(node := await second_node(cluster)), NUMBERED)
        await job.exit()
        job = Process(node, parent=Process(node))
        await train(cluster, job, ["run/arguments.json"], [0])
        before = await tree_of(node)
        for name in NUMBERED:
            await job.read(name.format(3))
        await cluster.sleep(training_s)
        await job.makedirs("run/step_4")
        await write(job, NUMBERED[:written], 4)
        await job.begin(NUMBERED[written].format(4), b"")
        await cluster.sleep(1)
        node.power_off()
        await cluster.sleep(3 * LEASE_S)
        assert await tree_of(cluster.nodes[0]) == before
        assert not any("step_4" in name for name in await cluster.nodes[0].listdir("run"))

    run(story)


@pytest.mark.parametrize("status", [0, 9], ids=["ended", "killed"])
@pytest.mark.parametrize("is_elected", [False, True])
def test_the_earlier_jobs_of_a_lost_driver_are_no_part_of_its_last_one(status, is_elected):
    async def story(cluster):
        await second_node(cluster)
        node, other = cluster.nodes if is_elected else reversed(cluster.nodes)
        driver, old = Process(node), ["old/a.pt", "old/b.pt"]
        await train(cluster, job := Process(node, driver), old)
        await job.exit()
        for written, end in (1, status), (2, 0):
            (job := Process(node, driver)).note_load(*old)
            await train(cluster, job, old[: written if end else 2], [4])
            await job.exit(end)
            await cluster.sleep(1)
        await driver.remove("old")
        before = await train(cluster, job := Process(node, driver), NUMBERED, (1, 2))
        await job.exit()
        (job := Process(node, driver)).note_load(*(name.format(2) for name in NUMBERED))
        await job.begin(NUMBERED[0].format(3), b"")
        await cluster.sleep(0.1)
        node.power_off()
        await cluster.sleep(3 * LEASE_S)
        assert await tree_of(other) == before
        assert not any("step_3" in name for name in await other.listdir("run"))

    run(story)


@pytest.mark.parametrize("resumes", [False, True])
@pytest.mark.parametrize("is_elected", [False, True])
def test_a_run_that_a_lost_driver_has_removed_stays_away(resumes, is_elected):
    async def story(cluster):
        await second_node(cluster)
        node, other = cluster.nodes if is_elected else reversed(cluster.nodes)
        await train(cluster, job := Process(node, driver := Process(node)), FIXED)
        await job.exit()
        (job := Process(node, driver)).note_load(*FIXED)
        await write(job, FIXED[:1], 4)
        await job.begin(FIXED[1], b"")
        await job.kill()
        await cluster.sleep(1)
        if resumes:
            (job := Process(other)).note_load(*FIXED)
            await write(job, FIXED, 4)
            await job.exit()
            await cluster.sleep(1)
        for name in FIXED:
            await driver.remove(name)
        await cluster.sleep(1)
        node.power_off()
        await cluster.sleep(3 * LEASE_S)
        assert not await tree_of(other)

    run(story)


@pytest.mark.parametrize(("last", "pause_s"), [(30, 70), (40, 2)])
def test_a_job_that_deletes_first_survives_its_lesson(last, pause_s):
    names = LAYOUTS["unknown directories"][:2]

    async def story(cluster):
        job = Process(await cluster.add())
        for step in range(10, last, 10):
            await write(job, names, step)
            await cluster.sleep(pause_s)
            before = await tree_of(job.node)
            await job.remove(f"run/{step}")
        await write(job, names[:1], last)
        await die_in(cluster, job, names[1].format(last))
        assert await tree_of(job.node) == before

    run(story, **ALONE)


def test_ranks_with_unlike_files_leave_their_directory_together():
    async def story(cluster):
        node, names = await second_node(cluster), ("c.bin", "b.bin", "a.pt")
        ranks = [Process(node) for _ in names]
        for step in (1, 2, 3):
            if step == 3:
                before = await tree_of(node)
                cluster.network.bytes_per_s = 1000  # only small files get a copy
            for rank, name in zip(ranks, names, strict=True):
                size = 70_000 if name == "c.bin" else 200_000
                await rank.write(f"run/step_{step}/{name}", cluster.rng.randbytes(size))
                await cluster.sleep(3)
            await ranks[-1].write("run/latest", b"step_%d" % step)
            await cluster.sleep(100 if step < 3 else 1)
        node.power_off()
        await cluster.sleep(3 * LEASE_S)
        assert await tree_of(cluster.nodes[0]) == before

    run(story)


@pytest.mark.parametrize("folder", ["run/step_{}", "run"])
def test_a_file_that_gets_its_size_and_name_before_its_close_is_saved_once(folder):
    """safetensors does that. The elected node sees its own truncations before they are published."""

    async def story(cluster):
        await cluster.add()
        node = await cluster.elected()
        for step in (1, 2, 3):
            await node.makedirs(home := folder.format(step))
            await node.write(f"{home}/optimizer.pt", contents(step))
            fh = await node.open(f"{home}/.tmpAb12Cd", os.O_EXCL)
            node.append(fh, contents(step))
            await node.truncate(f"{home}/.tmpAb12Cd", len(contents(step)))
            await cluster.sleep(0.01)
            node.append(fh, b"")
            await node.rename(f"{home}/.tmpAb12Cd", f"{home}/model.bin")
            await cluster.sleep(0.04)
            await node.close_file(fh)
            await cluster.sleep(100)
        assert len((await status_of(node, "run")).save_s) == 3
        (series,) = node.parts.keeper.book.series.values()
        assert all(len(save.written) == 2 for save in series.history.saves)

    run(story)


def test_a_file_of_the_save_before_stays_no_companion():
    async def story(cluster):
        job = Process(node := await cluster.add())
        await write(job, ["run/step_{}.pt"], 1)
        await cluster.sleep(0.9)  # at first, this seems to be the pause between the saves
        await write(job, ["run/state/a.pt", "run/once/b.pt"], 1)
        for names, is_kept in (["run/step_{}.pt"], True), (["run/state/a.pt"], False):
            await write(job, names, 2)
            await cluster.sleep(0.2 if is_kept else 3)
            record = node.parts.keeper.book.series["run/step_#"].record
            kept = record.companions[max(record.companions)]
            assert any(file.key == "run/once/b.pt" for file in kept) == is_kept

    run(story, **ALONE)


def test_a_pickle_under_any_name_needs_its_last_bytes():
    async def story(cluster):
        job = Process(await cluster.add())
        for step in (1, 2, 3, 4, 5):
            await cluster.sleep(5)
            state = pickle.dumps({"weights": bytes(1 << 20), "step": step})
            await job.write("run/agent.state", state if step < 5 else state[:-9])
        await cluster.sleep(3)
        await job.exit(1 << 8)
        await cluster.sleep(2)
        assert pickle.loads(await job.node.read("run/agent.state"))["step"] == 4

    run(story, **ALONE)


def test_a_lost_database_beside_fixed_names_breaks_no_save():
    async def story(cluster):
        job, database = Process(await second_node(cluster)), "run/index.sqlite3"
        trainer = Process(cluster.nodes[0])
        for step in (1, 2, 3, 4):
            if step == 4:
                job.node.cut(PEERS)
            job.node.append(fh := await job.open(database, os.O_APPEND), contents(step))
            await job.close(fh)
            await write(trainer, FIXED, step)
            await cluster.sleep(5)
        job.node.power_off()
        await cluster.sleep(3 * LEASE_S)
        assert await trainer.read(FIXED[0]) == data("", 4)

    run(story)


@pytest.mark.parametrize("last", [2, 4])
def test_a_killed_conversion_takes_no_checkpoint_away(last):
    async def story(cluster):
        await train(cluster, job := Process(node := await cluster.add()), NUMBERED, (1, 2, 3, 4))
        await job.exit()
        script, keys = Process(node), [name.format(last) for name in NUMBERED]
        for key in [name.format(last - 1) for name in NUMBERED]:
            await script.write(key, (await script.read(key))[:-1] + b"!")
        before = await tree_of(node)
        await script.write(keys[0], (await script.read(keys[0]))[:-1] + b"!")
        await script.begin(keys[1], (await script.read(keys[1]))[:99])
        left = await tree_of(node)
        await script.kill()
        await cluster.sleep(2)
        assert await tree_of(node) in (before, left)

    run(story, **ALONE)


def test_the_process_of_another_user_is_no_rank():
    async def story(cluster):
        node = await cluster.add()
        job, stranger = Process(node), Process(node, uid=1000)
        for step in (1, 2, 3, 4):
            await cluster.sleep(5)
            await write(job, ["run/rank_0.pt"], step)
            await write(stranger, ["run/rank_1.pt"] * (step < 4), step)
        await job.exit()
        await die_in(cluster, stranger, "run/rank_1.pt")
        assert await node.read("run/rank_0.pt") == data("", 4)

    run(story, **ALONE)


@pytest.mark.parametrize("written", [0, 1])
@pytest.mark.parametrize(
    "backup", [("run/cur", "run/prev"), ("run/cur/a.pt", "run/cur/a.pt.bak")], ids=["all", "one"]
)
def test_a_save_that_was_renamed_to_a_backup_returns(backup, written):
    names = "run/cur/a.pt", "run/cur/b.pt"

    async def rotate(job):
        await job.remove("run/prev")
        await job.rename(*backup)

    async def story(cluster):
        await train(cluster, job := Process(node := await cluster.add()), names, [1])
        for step in (2, 3, 4):
            await rotate(job)
            await train(cluster, job, names, [step])
            await node.ask("wait", "run")
        for _ in range(2):
            await rotate(job)
            await write(job, names[:written], 5)
            await job.begin(names[written], b"")
            await job.kill()
            await cluster.sleep(5)
            job = Process(node)
            assert [await job.read(name) for name in names] == [data("", 4)] * 2

    run(story, **ALONE)


@pytest.mark.parametrize("end", ["kill", "loss"])
@pytest.mark.parametrize("staged", ["run/tmp", "run/tmp/step_{}"])
def test_a_death_in_a_staging_directory_changes_no_save(staged, end):
    async def story(cluster):
        job = Process(await second_node(cluster))
        for step in (1, 2, 3):
            await write(job, [f"{staged}/a.pt", f"{staged}/b.pt"], step)
            await cluster.sleep(3)
            await job.rename(staged.format(step), f"run/step_{step}")
            await cluster.sleep(5)
        before = await tree_of(job.node)
        await write(job, [f"{staged}/a.pt"], 4)
        await job.begin(f"{staged}/b.pt".format(4), b"\1" * 99)
        await cluster.sleep(2)
        await job.kill() if end == "kill" else job.node.power_off()
        await cluster.sleep(3 * LEASE_S)
        after = await tree_of(cluster.nodes[0])
        assert {key: after[key] for key in before} == before
        assert not keeper_warnings(cluster.nodes[0].parts, "")

    run(story)


@pytest.mark.parametrize(("names", "text"), [(FIXED, b""), (FIXED, b'{"step'), (NUMBERED, b"")])
def test_an_exception_in_the_step_file_undoes_the_save(names, text):
    async def story(cluster):
        job = Process(await cluster.add())
        for step in (1, 2, 3, 4):
            await cluster.sleep(5)
            before = await tree_of(job.node)
            await write(job, names, step)
            await job.write("run/progress.json", b'{"step": %d}' % step if step < 4 else text)
        await cluster.sleep(1)
        await job.exit(1 << 8)
        await cluster.sleep(2)
        assert await tree_of(job.node) == before

    run(story, **ALONE)


def test_a_save_stays_whole_if_a_part_of_it_cannot_be_undone():
    names = "run/weights", "run/step_{}/optim.pt"

    async def story(cluster):
        await train(cluster, job := Process(await cluster.add()), names)
        await job.node.remove(names[0])
        await write(job, names[:1], 4)
        await die_in(cluster, job, names[1].format(4))
        assert "run/step_4/optim.pt" in await tree_of(job.node)

    run(story, **ALONE)


@pytest.mark.parametrize(
    "names", ["run/{job}.pt", "run/{job}_epoch_{{}}.pt", "run/step_{{}}/{job}.pt"]
)
def test_the_crash_of_one_job_leaves_the_last_save_of_another(names):
    async def story(cluster):
        node = await cluster.add()
        (crashing, own), (other, theirs) = (
            (Process(node), names.format(job=job)) for job in ("vit", "resnet")
        )
        for step in (1, 2, 3, 4):
            await write(other, [theirs], step)
            await cluster.sleep(1)
            before = await train(cluster, crashing, [own], [step] * (step < 4))
        await die_in(cluster, crashing, own.format(4))
        await cluster.sleep(2)  # the keeper waits to see whether the other job dies too
        assert await tree_of(node) == before

    run(story, **ALONE)


@pytest.mark.parametrize("neighbour", ["evaluator", "editor", "copy"])
def test_the_death_of_a_neighbour_moves_nothing(neighbour):
    async def story(cluster):
        node = await cluster.add()
        await train(cluster, Process(node), (*NUMBERED, *FIXED))
        process = Process(node)
        if neighbour == "editor":
            await process.read(FIXED[0])
            node.append(await process.open(FIXED[0], os.O_APPEND), b"row")
        elif neighbour == "evaluator":
            for step in (1, 2):
                await process.read(NUMBERED[0].format(step))
                await train(cluster, process, ["run/step_{}/predictions.pt"], [step])
            await process.read(NUMBERED[0].format(3))
            await process.begin("run/step_3/predictions.pt", b"PK\3\4")
        else:
            await write(process, NUMBERED[:1], 4)
        await process.kill()
        await cluster.sleep(2)
        assert await node.listdir("") == ["run/"]

    run(story, **ALONE)


@pytest.mark.parametrize("scores", ["scores.json", "predictions.pt"])
def test_a_save_is_whole_without_the_scores_of_an_evaluator(scores):
    async def story(cluster):
        job = Process(node := await cluster.add())
        evaluator = Process(node)
        for step in (1, 2, 3):
            await train(cluster, job, NUMBERED, [step])
            await evaluator.read(NUMBERED[0].format(step))
            await train(cluster, evaluator, ["run/step_{}/" + scores], [step])
        await write(job, NUMBERED, 4)
        assert "run/step_4" in (await node.ask("checkpoints", "run")).whole

    run(story, **ALONE)


@pytest.mark.parametrize(
    ("name", "is_added"), [("predictions.pt", True), ("scores.json", True), ("a.pt", False)]
)
def test_a_save_stays_whole_while_an_evaluator_adds_to_it(name, is_added):
    async def story(cluster):
        evaluator, node = Process(await second_node(cluster)), cluster.nodes[0]
        await train(cluster, Process(node), NUMBERED)
        await evaluator.read(NUMBERED[0].format(3))
        await evaluator.begin(key := f"run/step_3/{name}", b"")
        await cluster.sleep(5)
        answer = await node.ask("checkpoints", "run")
        assert ("run/step_3" in answer.whole, key in answer.added) == (is_added, is_added)

    run(story)


def test_the_lost_scores_of_an_evaluator_are_no_part_of_the_save():
    async def story(cluster):
        evaluator, node = Process(await second_node(cluster)), cluster.nodes[0]
        await train(cluster, Process(node), NUMBERED)
        await evaluator.read(NUMBERED[0].format(3))
        evaluator.node.cut(PEERS)
        await evaluator.write("run/step_3/scores.json", b"1" * 900)
        evaluator.node.power_off()
        await cluster.sleep(3 * LEASE_S)
        assert (await node.ask("checkpoints", "run")).added == ["run/step_3/scores.json"]

    run(story)


@pytest.mark.parametrize(
    ("name", "is_undone"), [("run/step_{}/hyps.txt", False), (NUMBERED[1], True)]
)
def test_the_output_of_a_validation_may_be_open_at_the_death(name, is_undone):
    async def story(cluster):
        job = Process(node := await cluster.add())
        for step in (1, 2, 3, 4):
            await cluster.sleep(60)
            await write(job, NUMBERED[:1], step)
            fh = await job.begin(name.format(step), b"1" * 3000)
            await cluster.sleep(15)
            if step < 4:
                node.append(fh, data(name, step) if is_undone else b"2" * 3000)
                await job.close(fh)
        await job.kill()
        await cluster.sleep(2)
        assert (NUMBERED[0].format(4) not in await tree_of(node)) == is_undone

    run(story, **ALONE)


@pytest.mark.parametrize("then", ["nothing", "another run"])
def test_a_removed_run_stays_away_on_the_next_mount(then):
    async def story(cluster):
        await train(cluster, job := Process(node := await cluster.add()), NUMBERED, (5, 6, 7))
        await job.exit()
        await (user := Process(node)).remove("run")
        await user.exit()
        if then == "another run":
            await write(Process(node), NUMBERED[:1], 1)
        await cluster.sleep(10)
        wanted = await tree_of(node)
        node.power_off()
        await cluster.sleep(300)
        assert await tree_of(await cluster.add()) == wanted

    run(story, **ALONE)


@pytest.mark.parametrize("pause_s", [0, 0.1, 0.5])
def test_a_job_that_starts_over_leaves_no_object_of_its_removed_run(pause_s):
    async def story(cluster):
        job, names = Process(node := await cluster.add()), ["run/step_{}.pt"]
        await train(cluster, job, names, (5, 6, 7))
        cluster.store.plan = FaultPlan(lambda call, when: processes.block_on(cluster.sleep, 0.5))
        await job.remove("run/step_5.pt")
        await cluster.sleep(0.1)  # the other deletions wait for this one
        await job.remove("run")
        await cluster.sleep(pause_s)
        await job.write("run/step_1.pt", contents(1))  # another model
        await cluster.sleep(20)
        wanted = await tree_of(node)
        node.power_off()
        await cluster.sleep(300)
        assert await tree_of(await cluster.add()) == wanted

    run(story, **ALONE)


def test_a_file_of_unknown_format_is_not_safe_because_a_death_has_closed_it():
    async def story(cluster):
        node = await second_node(cluster)
        ranks = Process(node), Process(node)
        for step in (1, 2, 3, 4):
            before = await tree_of(node)
            await ranks[0].write("run/rank_0.pt", contents(step))
            await (ranks[1].write if step < 4 else ranks[1].begin)("run/rank_1.pt", contents(step))
            await cluster.sleep(5 if step < 4 else 0)
        for rank in reversed(ranks):
            await rank.kill()
            await cluster.sleep(5)
        assert await tree_of(node) == before

    run(story)


def test_the_record_costs_no_requests_and_is_bounded():
    async def story(cluster):
        job = Process(node := await second_node(cluster))
        for step in range(40):
            await write(job, NUMBERED, step)
        await cluster.sleep(10)
        kinds = [
            {kv.key.partition(b"/")[0] for kv in changes} for changes in cluster.etcd.model.history
        ]
        assert sum(b"journal" in kind for kind in kinds) >= 120
        assert {b"journal"} not in kinds
        (known,) = cluster.nodes[0].parts.keeper.book.writers.of_arena(
            node.parts.core.own_files.arena
        )
        assert len(known.writes) <= 64
        assert known.writes[-1].key == "run/step_39/b.pt"

    run(story)
