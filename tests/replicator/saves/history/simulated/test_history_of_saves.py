"""`ckptfs report` counts whole saves with their pauses, and knows where jobs have died and resumed."""

import pytest

from tests.cluster.simulation.stories import Story, saves
from tests.replicator.saves.history.simulated.test_history import (
    ALONE,
    costs_on,
    resume,
    start,
    train,
)
from tests.replicator.saves.history.simulated.test_history_of_jobs import costs_after
from tests.replicator.saves.history.timed_jobs import TimedJob
from tests.support.tiers import mostly_long
from tests.support.virtual.cluster import run
from tests.support.virtual.writer import Process

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("seed", mostly_long(range(24), 1, 3))
def test_saves_are_as_long_as_the_job_measures_them(seed):
    """Every third job has two nodes, and no store."""
    job = TimedJob(seed, train_s=13, gap_s=11, write_s=0.5, ranks=1 + seed % 2, count=2 + seed % 5)

    async def story(cluster):
        nodes = [await cluster.add()] if seed % 3 else await start(cluster, 2)
        ranks = [Process(nodes[rank % len(nodes)]) for rank in range(job.ranks)]
        files, began_ns = {}, cluster.clock.time_ns()
        for at_s, rank, kind, key, argument in job.calls:
            await cluster.sleep(max(0, at_s - (cluster.clock.time_ns() - began_ns) / 1e9))
            if kind == "open":
                files[key] = await ranks[rank].begin(key, bytes(argument))
            elif kind == "close":
                await ranks[rank].close(files[key])
            elif kind == "rename":
                await ranks[rank].rename(key.rstrip("/"), argument.rstrip("/"))
            else:
                await ranks[rank].makedirs(key.rstrip("/"))
        await cluster.sleep(2)
        return await costs_on(nodes[0])

    (costs,) = run(story, seed=seed, **(ALONE if seed % 3 else {})).values()
    job.check(costs, error_s=0.3)


def told(words):
    return costs_after(lambda cluster: Story(cluster, *cluster.nodes).play(f"{words} 3s"))


STEP = "step_#/model.pt step_#/optim.pt step_#/meta.json"
TWO, LOAD = saves(STEP, (1, 2), 4), "<step_2/model.pt <step_2/optim.pt"
ENDS = {
    "whole but for its marker": (f"{TWO} step_3/model.pt step_3/optim.pt 70s !kill", 2, 1),
    "a caught exception": (f"{TWO} step_3/model.pt step_3/optim.pt~ !0", 2, 1),
    "an unknown status": (f"{TWO} step_3/model.pt !unknown", 2, 0),
    "before the weights": (f"{TWO} !0 {LOAD} 4s step_3/args.json !kill", 2, 1),
    "first, open": ("4s step_1/model.pt 70s step_1/optim.pt... 9s !kill", 0, 1),
    "first, fixed": ("4s model.pt 11s optim.pt... 9s !kill", 0, 1),
    "first, closed by an exception": ("4s step_1/model.pt~ 9s !1", 0, 1),
    "first, between its files": ("4s step_1/model.pt !kill", 0, 1),
    "first, smaller than later ones": (f"4s step_1/model.pt 9s !kill 3s {TWO} !0", 2, 1),
    "first, whole": (f"4s {saves(STEP, [1], 0)} !kill", 1, 1),
    "first, outlived": ("4s last.pt 3s !kill", 1, 1),
    "first, loaded": ("4s last.pt !kill 1s <last.pt 4s last.pt !0", 2, 1),
    "smaller on purpose": (f"{TWO} step_3/model.pt !0", 3, 0),
    "beside another job": (f"{saves('a.pt 2s 1:b.pt')} a.pt... 2s 1:b.pt !kill", 7, 1),
}


@pytest.mark.parametrize(
    "name", mostly_long(ENDS, "a caught exception", "first, fixed", "first, whole")
)
def test_only_whole_saves_count(name):
    words, count, failures = ENDS[name]
    costs = told(words)
    assert (costs.saves.count, len(costs.failures)) == (count, failures)


OTHER_WORK = {
    "two jobs": (saves("alice.pt 1s 1:bob.pt", pause_s=4), 6, 5),
    "two seeds": (saves("last_seed1.pt 1s 1:last_seed2.pt", pause_s=4), 6, 5),
    "two series": (saves("step_#.pt 1s 1:epoch_#.pt", pause_s=4), 6, 5),
    "one job after the other": ("zz1.pt !0 1s zz2.pt !0 1s zz3.pt !0", 3, None),
    "ranks with their own names": (saves("actor.pt 1:critic.pt"), 3, 10),
    "a validation": (saves("step_#/model.pt 12s step_#/preds.npz step_#/eval.json"), 3, 22),
    "a validation before best.pt": (saves("last.pt 12s best.pt", pause_s=30), 6, 42),
    "a score of any name": (saves("step_#/model.pt 12s step_#/fid.json"), 3, 22),
    "a directory for each epoch": (
        saves("epoch_#/args.json 12s epoch_#/model.pt", pause_s=0),
        3,
        12,
    ),
    "slots": (saves("a.pt 12s b.pt", pause_s=12), 6, 12),
    "slots in directories": (saves("a/last.pt 12s b/last.pt", pause_s=12), 6, 12),
    "steps and epochs": (saves("step_#00.pt 4s epoch_#.pt", pause_s=4), 6, 4),
    "an export": (f"{saves('last.pt')} final/model.pt", 4, 10),
    "an evaluator": (saves("step_#/model.pt 1:<step_#/model.pt 12s 1:step_#/fid.pt"), 3, 22),
}


@pytest.mark.parametrize("name", mostly_long(OTHER_WORK, "two jobs", "one job after the other"))
def test_other_work_is_in_no_save(name):
    words, count, interval_s = OTHER_WORK[name]
    costs = told(words).saves
    assert (costs.count, costs.total_s) == pytest.approx((count, 0), abs=0.1)
    assert interval_s is None or round(costs.interval_s) == interval_s


@pytest.mark.long
@pytest.mark.xfail(
    strict=True, raises=AssertionError, reason="they look like parts of the long one"
)
def test_saves_of_another_job_inside_a_long_save_count():
    save = (2 * " 2s 1:small.pt 2s ").join(
        f"step_#/{part}.pt" for part in ("model", "ema", "optim")
    )
    assert told("60s " + saves(save, pause_s=60)).saves.count == 15


SLOTS = {
    "files": "#.pt",
    "pairs": "model_#.pt optim_#.pt latest=#",
    "directories": "slot_#/model.pt slot_#/optim.pt latest=slot_#",
}


@pytest.mark.parametrize("turns", mostly_long(["aba", "ababababa", "abcabca"], "aba"))
@pytest.mark.parametrize("name", SLOTS)
def test_quick_saves_in_slots_stay_apart(name, turns):
    """The job starts up slowly, and its first two saves are its best."""
    first = saves(f"{SLOTS[name]} best.pt", turns[:2], 2)
    costs = told(f"9s {first} {saves(SLOTS[name], turns[2:], 2)}").saves
    expected = len(turns), 0, 2
    assert (costs.count, costs.total_s, costs.interval_s) == pytest.approx(expected, abs=0.1)


@pytest.mark.parametrize("words", ["gen.pt 1s disc.pt", "gen/last.pt 1s disc/last.pt"])
def test_equal_parts_of_a_quick_save_are_no_slots(words):
    costs = told(f"3s {saves(words, pause_s=3)}").saves
    assert (costs.count, costs.total_s) == pytest.approx((3, 3), abs=0.1)


SHARDS = "1:step_#.tmp/a_1.pt 2:step_#.tmp/a_2.pt"
SHARED = {
    "one cp after the other": "#1:^0 #1:model.pt #1:!0 3s #2:^0 #2:optim.pt #2:!0",
    "a slow rank with its own name": "step_#/actor.pt 3s 1:step_#/critic.pt",
    "a marker of another process": "1:step_#/a_1.pt 2:step_#/a_2.pt 3s step_#/meta.json",
    "a rename by another process": f"{SHARDS} 3s step_#.tmp>step_#",
}


@pytest.mark.parametrize("name", mostly_long(SHARED, "a rename by another process"))
def test_processes_that_take_turns_make_one_save(name):
    costs = told(saves(SHARED[name], pause_s=30)).saves
    assert (costs.count, costs.total_s) == pytest.approx((3, 9), abs=0.1)


TENS = saves("step_#0.pt", (1, 2), 1)


@pytest.mark.parametrize(
    "words", [f"9s step_10.pt... !kill 2s {TENS}", f"{TENS} 9s !kill"], ids=["start-up", "hang"]
)
def test_an_idle_job_loses_time_but_no_further_steps(words):
    (failure,) = told(words).failures
    assert failure.lost_s > 8 and failure.lost_steps == 10


DELTAS = " 8s ".join(
    f"{name}.writing 0.5s {name}.writing>{name}"
    for name in ("model_delta_#.safetensors", "optim_delta_#.safetensors")
)
BASES = DELTAS.replace("_delta", "")
UNUSUAL = {
    "its start is in another directory": saves("state.json 9s actor/model.pt", range(6), 30),
    "deltas": " ".join(saves(DELTAS if step % 3 else BASES, [step + 1], 39) for step in range(6)),
}


@pytest.mark.long
@pytest.mark.parametrize("name", UNUSUAL)
def test_six_unusual_saves_of_nine_seconds(name):
    async def story(cluster):
        await Story(cluster, node := await cluster.add()).play(f"30s {UNUSUAL[name]}")
        return await costs_on(node)

    (costs,) = run(story, **ALONE).values()
    assert [round(save.busy_ns / 1e9) for save in costs.events] == [9] * 6


def test_failures_name_their_node_and_resumes_their_source():
    async def story(cluster):
        nodes = await start(cluster, 2)
        ranks = [Process(nodes[0])]
        for step, node in enumerate(nodes, 1):
            await train(cluster, ranks, [step])
            await cluster.sleep(3)
            await ranks[0].kill()
            ranks = await resume([node], step)
        await train(cluster, ranks, [3])
        await cluster.sleep(3)
        await ranks[0].kill()
        await nodes[1].ask("wait")
        nodes[1].power_off()
        await cluster.sleep(20)
        await train(cluster, await resume(nodes[:1], 3), [4])
        await cluster.sleep(1)
        return (await costs_on(nodes[0]))["run/"]

    costs = run(story, has_store=True, replicas=0)
    assert [failure.node for failure in costs.failures] == ["n00", "n00", "n01"]
    assert [one.source for one in costs.resumes] == ["ram", "node", "store"]


def test_commits_divide_saves_whatever_the_pauses_suggest():
    async def story(cluster):
        node = await cluster.add()
        words = "4s a.pt b.pt meta.json 1s a.pt meta.json 2s b.pt 300s a.pt meta.json 3s !0 3s"
        await Story(cluster, node).play(words)
        return [save.files for save in (await costs_on(node))["run/"].events]

    assert run(story, **ALONE, rules=[{"path": "run", "commit": "meta.json"}]) == [3, 2, 3]
