"""A recovery undoes a torn save, and leaves the outputs beside it as they are, whatever their names."""

import itertools
import os

import pytest

from tests.cluster.simulation.ledger import tree_of
from tests.cluster.simulation.stories import Story, saves
from tests.replicator.saves.recovery.simulated.test_last_saves import ALONE, second_node
from tests.support.tiers import mostly_long
from tests.support.virtual.cluster import run

pytestmark = pytest.mark.slow
SAVES = {"fixed": "model.pt optim.pt", "numbered": "step_#/model.pt step_#/optim.pt"}
# the names, the bytes for each save, and whether the files stay open
OUTPUTS = {
    "a trajectory": ("traj.xtc", 100_000, True),
    "two of a kind": ("traj_0.xtc traj_1.xtc", 100_000, True),
    "named like weights": ("data.h5 model_history.bin", 100_000, True),
    "appended": ("results.bin", 100_000, False),
    "small and appended": ("energy.dat", 100, False),
}


@pytest.mark.parametrize(
    ("output", "layout", "place", "is_synced"),
    mostly_long(
        [
            *itertools.product(OUTPUTS, SAVES, ["alone"], [True, False]),
            *itertools.product(OUTPUTS, ["fixed"], ["cluster"], [True]),
        ],
        *((output, "fixed", "alone", True) for output in OUTPUTS),
    ),
)
def test_an_output_is_in_no_save(output, layout, place, is_synced):
    names, size, stays_open = OUTPUTS[output]
    keys = [f"run/{name}" for name in names.split()]

    async def story(cluster):
        node = await (cluster.add() if place == "alone" else second_node(cluster))
        job = Story(cluster, node)
        process = job._process(0)
        files = {key: await process.open(key) for key in keys}

        async def add(step):
            for key in keys:
                files[key] = fh = files.get(key) or await process.open(key, os.O_APPEND)
                node.append(fh, bytes([step]) * size)
                if is_synced:
                    await node._call(lambda fh=fh: node._vfs.fsync(fh))
                if not stays_open:
                    await process.close(files.pop(key))

        for step in (1, 2, 3):
            await add(step)
            await job.play(saves(SAVES[layout], [step], 8))
        await add(4)
        await job.check(f"| {SAVES[layout].replace('#', '4')}... !kill")
        for key in keys:
            assert await node.read(key) == b"".join(bytes([step]) * size for step in (1, 2, 3, 4))

    run(story, **(ALONE if place == "alone" else {}))


@pytest.mark.parametrize(("has_progress", "count"), [(True, 4), (True, 2), (False, 2)])
def test_synced_bytes_stay_with_a_later_change_that_stays(has_progress, count):
    async def story(cluster):
        job = Story(cluster, node := await cluster.add())
        for step in (1, 2, 3, 4):
            await job.play("progress.json 4s " * count)
            await job._process(0).write_and_sync("run/a.bin", bytes([step]) * 100_000)
            await job.play(f"{'progress.json' * has_progress} b.pt{'...' * (step == 4)}")
        last = await node.read("run/progress.json")
        await job.play("!kill 3s")
        tree = await tree_of(node)
        # A file that changes four times between two saves has a pace of its own.
        stays = has_progress and tree["run/progress.json"] == last
        assert stays == (count == 4) and tree["run/a.bin"][0] == (4 if stays else 3)

    run(story, **ALONE)


@pytest.mark.parametrize("name", ["status.json", "pos.json"])
def test_a_file_with_its_own_pace_goes_back_to_the_moment(name):
    async def story(cluster):
        job, between = Story(cluster, await cluster.add()), f"{name} 4s " * 5
        usual = saves(f"{between} a.pt {name} b.pt", pause_s=0)
        await job.check(f"{usual} {between} | a.pt {name} b.pt... !kill")

    run(story, **ALONE)


def test_no_weights_return_beside_a_progress_that_is_ahead():
    async def story(cluster):
        job, between = Story(cluster, node := await cluster.add()), "progress.json 4s " * 5
        await job.play(f"{saves(f'{between} last.pt', pause_s=0)} {between} last.pt...")
        before = await tree_of(node)
        await job.play("!kill 5s")
        assert await tree_of(node) == before
        (refusal,) = node.parts.keeping.notes.refusals
        assert "progress.json changes between saves" in refusal.reason

    run(story, **ALONE)


@pytest.mark.parametrize(("name", "stays"), [("frames_#.h5", True), ("done_#.json", False)])
def test_a_synced_result_inside_a_save_stays_with_that_save(name, stays):
    async def story(cluster):
        job = Story(cluster, node := await cluster.add())
        for step in "1234":
            await job.play(f"8s step_{step}/model.pt")
            await job._process(0).write_and_sync(key := f"run/{name.replace('#', step)}", b"12")
            await job.play(f"step_{step}/optim.pt{'...' * (step == '4')}")
        await job.play("!kill 3s")
        tree = await tree_of(node)
        assert ("run/step_4/model.pt" in tree) == (key in tree) == stays

    run(story, **ALONE)


@pytest.mark.long
@pytest.mark.parametrize("output", ["rows.dat", "rows.jsonl"])
@pytest.mark.parametrize("order", ["output state", "state output", "state pause output state"])
def test_a_synced_state_stays_with_a_later_synced_output(output, order):
    async def story(cluster):
        job = Story(cluster, node := await cluster.add())
        fh = await job._process(0).open(f"run/{output}", os.O_APPEND)
        for step in "1234":
            for word in "pause", *(order if step == "4" else "output state").split():
                await cluster.sleep(20 if word == "pause" else 0.02)
                if word == "state":
                    await job._process(0).write_and_sync("run/state.json", step.encode())
                elif word == "output":
                    node.append(fh, b"row\n")
                    await node._call(lambda: node._vfs.fsync(fh))
            await job.play(SAVES["numbered"].replace("#", step) + "..." * (step == "4"))
        await job.play("!kill 3s")
        assert await node.read("run/state.json") == (b"3" if order == "output state" else b"4")

    run(story, **ALONE)
