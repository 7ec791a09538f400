"""What the store itself shows, without a new mount and its recovery."""

import os
import re

import pytest

from tests.cluster.simulation.stories import Story, saves
from tests.replicator.saves.recovery.simulated.test_last_saves import ALONE
from tests.replicator.saves.recovery.simulated.test_new_mounts import replace_node
from tests.support.tiers import mostly_long
from tests.support.virtual.cluster import run
from tests.support.virtual.writer import Process

pytestmark = pytest.mark.slow
PARTS, STEP = "unet/a.pt 2s 1:text/a.pt meta.json", "step_#/a.pt 1s step_#/b.pt"
DELTAS = "epoch_1.pt 70s step_2.pt 70s step_3.pt 70s -step_2.pt 70s"
STORIES = {
    "a whole save": f"{saves(PARTS)} {PARTS} | 4s",
    "one of two directories": f"{saves(PARTS)} | unet/a.pt 4s",
    "a stall of a quick job": f"{saves('x/a.pt y/a.pt', pause_s=2)} | x/a.pt 30s",
    "a step file": f"{saves('s.json 3s a.pt')} | s.json 3s",
    "an open file": f"{saves(STEP)} | step_4/a.pt step_4/b.pt... 100s",
    "half a directory": f"{saves(STEP)} | step_4/a.pt 40s",
    "the first save of a resumed job": "x/a.pt y/a.pt !0 20s <x/a.pt <y/a.pt 9s | x/a.pt 30s",
    "a save that stays smaller": f"{saves(STEP)} step_4/a.pt | 70s",
    "an export": f"{saves(STEP)} final.pt !0 | 20s",
    "a base after its deltas": f"{DELTAS} epoch_4.pt -step_3.pt | 70s",
    "deltas without a cut": f"{DELTAS.replace('70', '10')} epoch_4.pt -step_3.pt | 70s",
    "deltas before their base": f"{DELTAS} | -step_3.pt 10s",
    "a deletion without a successor": f"{DELTAS} -step_3.pt | 70s",
    "deltas after a best model": f"{DELTAS} best.pt | -step_3.pt 10s",
    "deltas after an export": f"{DELTAS} model.pt | -step_3.pt 10s",
    "a step file that is open again": f"{saves('s.json 2s a.pt', pause_s=30)} | s.json 0.5s s.json... 20s",
    "another open file": f"1:features.h5... 20s {saves(STEP, [1])} |",
    "an open log": f"{saves(STEP)} 1:train.log... {saves(STEP, [4], 4)} |",
}


def stored(cluster):
    objects = cluster.store._objects.items()
    files = {key: one.data for key, one in objects if key[-1] != "/"}
    return {key: data for key, data in files.items() if not re.search("/(manifests|trash)/", key)}


def of_run(files):
    return {
        key: data
        for key, data in files.items()
        if key[:4] == "run/" and not key.endswith((".log", ".h5"))
    }


@pytest.mark.parametrize("name", STORIES)
def test_the_store_gets_a_save_when_it_has_ended(name):
    async def story(cluster):
        job = Story(cluster, await cluster.add())
        await job.play(STORIES[name])
        assert of_run(stored(cluster)) == of_run(job.wanted)

    run(story, **ALONE)


@pytest.mark.parametrize("has_room_left", [True, False])
def test_only_a_full_arena_forces_half_a_save_into_the_store(has_room_left):
    async def story(cluster):
        job = Story(cluster, node := await cluster.add())
        await job.play(saves(STEP))
        node.parts.copies.on_pressure(True, has_room_left)
        await job.play("step_4/a.pt step_4/b.pt... 20s")
        assert ("run/step_4/a.pt" in stored(cluster)) != has_room_left

    run(story, **ALONE)


@pytest.mark.parametrize("rules", mostly_long([[], [{"path": "**", "retain": "all"}]], []))
def test_a_new_mount_finishes_the_rotation_of_a_cut(rules):
    outcomes = []

    def save(step):
        removal = " ".join(f"-step_{step - 1}{name}" for name in ("/a.pt", "/b.pt", ""))
        return f"step_{step}/a.pt step_{step}/b.pt {removal * (step > 1)} 10s"

    async def story(cluster):
        job = Story(cluster, node := await cluster.add())
        await job.play(" ".join(map(save, (1, 2, 3))))
        cluster.store.plan.fail(times=-1, skip=len(outcomes))
        await job.play(save(4))
        is_over = node.parts.uploads.durability.publisher.is_idle()
        await replace_node(cluster, node)
        outcomes.append(("".join(sorted(key[9] for key in of_run(stored(cluster)))), is_over))

    while not (outcomes and outcomes[-1][1]):
        run(story, **ALONE, rules=rules)
    assert {steps for steps, _ in outcomes} == ({"112233", "11223344"} if rules else {"33", "44"})


def test_writers_that_never_pause_together_still_reach_the_store():
    async def story(cluster):
        node = await cluster.add()
        jobs, files = [Process(node), Process(node)], {}
        for turn in range(20):
            job, path = jobs[turn % 2], f"run/{'ab'[turn % 2]}/step_{turn}.pt"
            files[turn] = await job.begin(path, bytes(100_000))
            if turn:
                await jobs[1 - turn % 2].close(files.pop(turn - 1))
            await cluster.sleep(5)
        assert {"run/a/step_14.pt", "run/b/step_15.pt"} <= stored(cluster).keys()

    run(story, **ALONE)


@pytest.mark.parametrize(
    "last", ["a.pt>a.bak a.pt", "-b.pt notes.json", "final.pt -a.pt -b.pt", "x/c.params 0.1s x>y"]
)
def test_a_clean_end_leaves_only_the_files_of_the_job(last):
    async def story(cluster):
        job = Story(cluster, node := await cluster.add())
        await job.play(f"{saves('a.pt b.pt')} {last} | !0")
        assert not (await node.umount()).timed_out
        assert stored(cluster).keys() - {".ckptfs-tier/owner"} == job.wanted.keys()
        assert not list(cluster.store.uploads())

    run(story, **ALONE)


async def after_a_finished_job(cluster, words):
    """Returns a new mount, and the files of the job."""
    job = Story(cluster, node := await cluster.add())
    await job.play(f"{saves(words)} | !0")
    await node.umount()
    node = await cluster.add()
    await cluster.sleep(5)
    return node, job.wanted


async def append_to(path, process):
    process.node.append(fh := await process.open(path, os.O_APPEND), b"x")
    await process.close(fh)


def test_a_clean_end_frees_what_a_job_has_deleted_beside_its_edit():
    async def story(cluster):
        node, files = await after_a_finished_job(cluster, "a.pt b.pt")
        await append_to("run/a.pt", job := Process(node))
        await job.remove("run/b.pt")
        await cluster.sleep(1)
        await job.exit()
        await node.umount()
        assert files["run/b.pt"] not in stored(cluster).values()

    run(story, **ALONE)


def test_the_clean_end_of_a_deleter_does_not_vouch_for_a_killed_editor():
    async def story(cluster):
        node, files = await after_a_finished_job(cluster, "a.pt b.pt c.pt")
        editor, deleter = Process(node), Process(node)
        await append_to("run/a.pt", editor)
        await cluster.sleep(1)
        await deleter.remove("run/c.pt")
        await cluster.sleep(2)
        await deleter.exit()
        await editor.kill()
        await cluster.sleep(5)
        await node.umount()
        assert files["run/a.pt"] in stored(cluster).values()

    run(story, **ALONE)


@pytest.mark.xfail(strict=True, raises=AssertionError, reason="that rm looks like a user's")
def test_a_checkpoint_outlives_the_rm_of_a_new_job_that_then_dies():
    async def story(cluster):
        node, files = await after_a_finished_job(cluster, "a.pt b.pt")
        await Story(cluster, node).play("1:^0 1:-b.pt 1:!0 1s a.pt... 1s !kill 3s")
        await node.umount()
        assert files["run/b.pt"] in stored(cluster).values()

    run(story, **ALONE)


@pytest.mark.parametrize("work", ["other/notes.json !0", "<a.pt 5s -b.pt 1s !0 1s", "-a.pt !0 1s"])
def test_the_end_of_a_later_job_keeps_the_spare_copy_beside_half_a_save(work):
    async def story(cluster):
        job = Story(cluster, node := await cluster.add())
        await job.play(f"{saves('a.pt b.pt')} | a.pt 90s")
        node.power_off()
        await Story(cluster, node := await cluster.add()).play(f"5s {work}")
        await node.umount()
        assert ("run/a.pt" in stored(cluster)) == ("-a.pt" not in work)
        assert stored(cluster).get("run/a.pt") != job.wanted["run/a.pt"]
        assert job.wanted["run/a.pt"] in stored(cluster).values()

    run(story, **ALONE)
