"""Which saves a slow store gets first, and which ones a failed job does not wait for."""

import pytest

from tests.cluster.simulation.stories import Story, saves
from tests.replicator.saves.recovery.simulated.test_last_saves import ALONE
from tests.replicator.writeback.simulated.test_cuts_of_the_store import stored
from tests.support.tiers import mostly_long
from tests.support.virtual.cluster import run

pytestmark = pytest.mark.slow
BYTES_PER_S = 7_000  # a.pt takes 20 s
FIRST = "step_1/a.pt 60s step_2/a.pt 60s step_3/a.pt"
ROTATION = f"{FIRST} -step_1 3s step_4/a.pt -step_2 3s"
# The job's last saves come during the upload of step_3. Then: the steps that the next cut brings.
BACKLOGS = {
    "a rotation": (f"{ROTATION} step_5/a.pt -step_3", "5"),
    "a pointer to the older one": (f"{ROTATION} best=step_4 step_5/a.pt -step_3", "45"),
    "one that the job keeps": (f"{ROTATION} step_5/a.pt -step_3 3s step_6/a.pt -step_5", "46"),
    "a name like a delta": (f"{ROTATION} step_5/a.pt -step_3".replace("a.pt", "diff.pt"), "5"),
    "a large milestone": (f"step_0/a.params 200s {ROTATION} step_5/a.pt -step_3", "5"),
    "no deletion": (f"{FIRST} 3s step_4/a.pt 3s step_5/a.pt", "45"),
    "a deleted chain": (f"{FIRST} 3s step_4/a.pt 3s step_5/a.pt -step_1 -step_2 -step_3", "45"),
    "many full saves": (f"{FIRST} 3s {saves('step_#/a.pt', (4, 5, 6), 3)}", "6"),
    "many small deltas": (
        f"step_0/a.params 200s {FIRST} 3s {saves('step_#/a.pt', (4, 5, 6), 3)}",
        "456",
    ),
    "many named deltas": (
        f"{FIRST} 3s {saves('step_#/a.pt', (4, 5, 6), 3)}".replace("a.pt", "delta.pt"),
        "456",
    ),
}


def new_steps(cluster):
    steps = (key[9] for key in stored(cluster) if key.startswith("run/step_"))
    return "".join(sorted(step for step in steps if step > "3"))


@pytest.mark.parametrize("name", mostly_long(list(BACKLOGS), "a rotation", "no deletion"))
def test_only_a_save_that_replaces_others_passes_them(name):
    words, expected = BACKLOGS[name]

    async def story(cluster):
        job = Story(cluster, node := await cluster.add())
        await job.play(f"{words} |")
        await cluster.until(lambda: new_steps(cluster))
        await cluster.sleep(5)
        assert new_steps(cluster) == expected
        assert not (await node.umount()).timed_out
        assert {key for key in job.wanted if key[-1] != "/"} <= stored(cluster).keys()

    run(story, **ALONE, bytes_per_s=BYTES_PER_S)


WHOLE = saves("step_#/a.pt step_#/b.pt")
TORN = f"{WHOLE} step_4/a.pt step_4/notes.json step_4/export.pt step_4/b.pt... !kill 3s"
FAILURES = {
    "a truncated file": (TORN, {"a.pt", "notes.json", "export.pt"}),
    "fixed names": (f"{saves('a.pt b.pt')} a.pt b.pt... !kill 3s", {"a.pt"}),
    "a tracker that is only missing": (
        f"{saves('step_#/a.pt latest=step_#')} step_4/a.pt !kill 3s",
        {"a.pt"},
    ),
}


def stored_aside(cluster):
    return {key.rpartition("/")[2] for key in stored(cluster) if key.startswith(".ckptfs-aside/")}


@pytest.mark.parametrize("name", mostly_long(list(FAILURES), "a truncated file"))
def test_a_job_uploads_no_weights_of_a_truncated_save(name):
    words, expected = FAILURES[name]

    async def story(cluster):
        cluster.is_job = True
        await Story(cluster, node := await cluster.add()).play(words)
        assert await node.listdir(".ckptfs-aside")
        assert not (await node.umount()).timed_out
        assert stored_aside(cluster) == expected

    run(story, **ALONE)


@pytest.mark.long
def test_a_job_uploads_the_whole_shards_beside_a_lost_one():
    async def story(cluster):
        cluster.is_job = True
        nodes = [await cluster.add(lease_s=10) for _ in range(3)]
        words = saves("step_#/rank0.pt 1:step_#/rank1.pt")
        await Story(cluster, *nodes).play(f"{words} 1:step_4/rank1.pt... step_4/rank0.pt 1:!lost")
        await cluster.sleep(60)
        assert await nodes[0].listdir(".ckptfs-aside")
        assert stored_aside(cluster) == {"rank0.pt"}

    run(story, has_store=True)


@pytest.mark.parametrize("why", mostly_long(["wait", "memory", "service", "moved back"], "wait"))
def test_a_truncated_save_is_uploaded_if_it_is_needed(why):
    async def story(cluster):
        cluster.is_job = why != "service"
        await Story(cluster, node := await cluster.add()).play(TORN)
        (folder,) = await node.listdir(".ckptfs-aside")
        place = f".ckptfs-aside/{folder}run/step_4"
        if why == "wait":
            assert not (await node.ask("wait")).unsaved
        elif why == "memory":
            node.parts.copies.on_pressure(True, True)
        elif why == "moved back":
            await node.rename(place, place := "run/rescued")
        await cluster.sleep(90)
        assert {f"{place}/a.pt", f"{place}/b.pt"} <= stored(cluster).keys()

    run(story, **ALONE)
