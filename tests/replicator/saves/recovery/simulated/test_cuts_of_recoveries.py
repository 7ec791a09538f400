"""A recovery returns to a state that the run has had, also if its saves are irregular."""

import pytest

from tests.cluster.simulation.stories import Story, saves
from tests.replicator.saves.recovery.simulated.test_evidence import PLACES, play_doubted
from tests.replicator.saves.recovery.simulated.test_last_saves import ALONE
from tests.support.tiers import mostly_long
from tests.support.virtual.cluster import run
from tests.support.virtual.commands import status_of

pytestmark = pytest.mark.slow
KILL = "!kill 1:!kill 2:!kill 20s"
IN_TURN = "rank_0.pt 4s 1:rank_1.pt 4s 2:rank_2.pt"
NAMED_IN_TURN = "actor.pt 4s 1:critic.pt 4s 2:reward.pt"
NUMBERED_IN_TURN = IN_TURN.replace("rank", "step_#/rank")
PAIR, STEP = "model.pt optim.pt", "step_#/model.pt step_#/optim.pt"
TWO_SERIES = "model_step_#.pt ema/step_#.pt"
SLOTS = "a/model.pt latest=a 90s b/model.pt latest=b 90s"
STEP_AND_EPOCH = (
    f"{saves('step_#.pt latest=step_#.pt')} -step_1.pt -step_2.pt epoch_1.pt latest=epoch_1.pt"
)
RARE = "keep/step_#/a.pt keep/step_#/b.pt"


def torn(words, pause_s=10):
    return f"{saves(words, pause_s=pause_s)} | {words.replace('#', '4')}... !kill"


STORIES = {
    "in turn, torn": f"{saves(IN_TURN, pause_s=60)} | {IN_TURN}... {KILL}",
    "in turn, whole": f"{saves(IN_TURN, pause_s=60)} {IN_TURN} | {KILL}",
    "in turn, other names": f"{saves(NAMED_IN_TURN, pause_s=60)} | {NAMED_IN_TURN}... {KILL}",
    "in turn, parts": torn("actor.pt 4s 1:critic.pt", 60) + " 1:!kill",
    "in turn, without a gap": torn("x.pt 0.4s 1:y.pt 0.4s 2:z.pt", 60) + " 1:!kill 2:!kill",
    "two jobs in turn": f"{saves('cnn.pt 5s 1:vit.pt', pause_s=60)} cnn.pt 5s | 1:vit.pt... !kill 1:!kill",
    "a finished export": f"{saves(STEP)} hf/checkpoint-3/merged.pt | hf/checkpoint-3/int8.pt... !kill",
    "in turn, numbered": f"{saves(NUMBERED_IN_TURN, pause_s=60)} | {NUMBERED_IN_TURN.replace('#', '4')}... {KILL}",
    "one more file first": f"{saves(STEP)} | step_4/ema.pt step_4/model.pt step_4/optim.pt... !kill",
    "one more file, torn": f"{saves(STEP)} | step_4/model.pt step_4/ema.pt... !kill",
    "one more file before": f"{saves(PAIR)} {PAIR} ema.pt 10s | model.pt optim.pt... !kill",
    "one more fixed name": f"{saves(PAIR)} | model.pt +ema.pt optim.pt... !kill",
    "one more file, whole": f"{saves(STEP)} step_4/ema.pt step_4/model.pt step_4/optim.pt | !kill",
    "a second series": f"{saves(TWO_SERIES)} | model_step_4.pt ema/step_4.pt... !kill",
    "a rarer series": f"{saves(PAIR)} {saves(RARE, [1])} {saves(PAIR)} | {RARE.replace('#', '2')}... !kill",
    "the first of a second series": f"{saves(STEP)} | epoch_1/model.pt epoch_1/optim.pt... !kill",
    "a second series of fixed names": torn(f"{STEP} last/model.pt last/optim.pt"),
    "the other slot": f"{SLOTS} | a/model.pt... !kill",
    "slots and a best model": f"{SLOTS.replace('90s', 'best.pt 90s')} {SLOTS.replace('=b', '=b best.pt')} | !kill",
    "a base after its deltas": f"epoch_0.pt latest=epoch_0.pt 10s {STEP_AND_EPOCH}"
    " -epoch_0.pt -step_3.pt 10s | step_5.pt... !kill",
    "room for a save after another kind": f"{STEP_AND_EPOCH} 10s | -step_3.pt step_5.pt... !kill",
    "a best model in turn": f"{saves('last.pt 30s best.pt', pause_s=30)} last.pt 30s | best.pt... !kill",
    "an export with a step file": f"{saves('step_#.pt optim.pt s.json', pause_s=30)}"
    " export.pt s.json 30s | -step_3.pt -optim.pt step_4.pt... !kill",
    "a first rename of the directory": f"{saves('c/a.pt c/b.pt s.json', pause_s=30)}"
    " export.pt s.json 30s | c>c.old c/a.pt... !kill",
    "the newest of several is deleted first": f"{saves('step_#.pt latest=step_#.pt')}"
    " epoch_1.pt latest=epoch_1.pt 10s | -step_3.pt step_5.pt... !kill",
    "a second save under a temporary name": "w.pt.tmp w.pt.tmp>step_1.pt 90s | -step_1.pt +w.pt.tmp !kill",
    "a deletion without a second save": "w.pt.tmp w.pt.tmp>step_1.pt 90s -step_1.pt | +x.pt.tmp !kill",
    "a state beside an export": f"{saves('state.json 3s a.pt', pause_s=30)} | state.json +export.pt 3s a.pt... !kill",
    "a pointer inside the next save": f"{saves('step_#/a.pt latest=step_#')} step_4/a.pt 10s"
    " | step_5/a.pt... 1s +latest=step_4 1s !kill",
    "an unknown pointer inside the next save": f"{saves('v#/a.pt CURRENT=v#')} v4/a.pt 10s"
    " | v5/a.pt... 0.2s +CURRENT=v4 0.2s !kill",
    "a best model inside a second save": "model.pt best.pt 3s optim.pt 30s | model.pt best.pt... !kill",
    "a deleted export stays deleted": f"{saves(PAIR, pause_s=30)} export.pt 20s {saves(PAIR, pause_s=30)}"
    f" -export.pt 20s | {PAIR}... !kill",
    "an early result stays": f"{saves('v#/eval.json 60s v#/model.pt', pause_s=30)}"
    " v4/eval.json 60s | v4/model.pt... !kill",
    "a pointer that comes first only once": saves(
        "step_#.pt latest=step_#.pt epoch_#.pt latest=epoch_#.pt"
    )
    + " | latest=step_4.pt step_4.pt... !kill",
    "a torn best model after a whole save": f"{saves('last.pt best.pt')} last.pt | best.pt... !kill",
    "a step soon after an epoch": f"{saves('step_#.pt optim.pt', (1, 2), 12)}"
    " epoch_1.pt optim.pt 2.5s | step_3.pt... !kill",
    "a late job without pauses": f"{PAIR} 0.8s state.json 0.1s {PAIR} 0.4s state.json 1s | !kill",
    "an unknown pointer": torn("NOW=v# v#/model.params v#/optim.params"),
    "a renamed pointer": torn("NOW.new=v# NOW.new>NOW v#/model.params v#/optim.params"),
}
# Only habits speak against what follows "|".
DOUBTED = {
    "in turn, between two": f"{saves(IN_TURN, pause_s=60)} | rank_0.pt 4s 1:rank_1.pt 1s {KILL}",
    "one more file first": f"{saves(STEP)} | step_4/ema.pt step_4/model.pt !kill",
    "one more fixed name, torn": f"{saves(PAIR)} | model.pt ema.pt... !kill",
}
# Nothing is undone in these, as without ckptfs.
LIMITS = (
    "a step soon after an epoch",
    "an unknown pointer inside the next save",
    "a best model inside a second save",
    "in turn, other names",
    "two jobs in turn",
    "a first rename of the directory",
    "one more fixed name",
    "an export with a step file",
    "a state beside an export",
    "one more file, torn",
)
ONLY_STORED = "a best model inside a second save"  # the store has the whole best.pt
FIRST_DELETION = "the newest of several is deleted first"
FIRST_POINTER = "a pointer that comes first only once"


@pytest.mark.parametrize(
    "options", [ALONE, pytest.param({}, marks=pytest.mark.long)], ids=["a store", "replicas"]
)
@pytest.mark.parametrize(
    "name", [name for name in STORIES if name not in (FIRST_POINTER, FIRST_DELETION)]
)
def test_a_recovery_returns_to_the_cut_before_the_save(name, options):
    async def story(cluster):
        nodes = [await cluster.add() for _ in range(1 if options else 2)]
        job = Story(cluster, *nodes)
        if name not in LIMITS:
            await job.check(STORIES[name])
            return
        await job.play(f"{STORIES[name]} 20s")
        notes = nodes[0].parts.keeping.notes
        if options and name == ONLY_STORED:
            assert await nodes[0].read("run/best.pt") == job.wanted["run/best.pt"]
            assert (await status_of(nodes[0], "run")).problems
            return
        assert notes.refusals and not notes.recoveries

    run(story, **options)


@PLACES
@pytest.mark.parametrize("name", DOUBTED)
def test_a_rollback_returns_to_the_cut_before_a_doubted_save(name, place):
    play_doubted(DOUBTED[name], place)


@pytest.mark.parametrize(
    "options", [ALONE, pytest.param({}, marks=pytest.mark.long)], ids=["a store", "replicas"]
)
@pytest.mark.parametrize(
    ("save", "end", "is_in_step"),
    [
        ("a.pt best.pt 3s state.json", "a.pt best.pt... !kill", False),
        ("a.pt 3s state.json", "a.pt !kill", False),
        ("a.pt 3s state.json", "a.pt 3s state.json !kill", True),
        ("a.pt 3s state.json", "a.pt !0", True),
        ("state.json 3s a.pt", "state.json !kill", False),
        ("state.json 3s a.pt", "state.json 3s a.pt !kill", True),
    ],
)
def test_status_doubts_a_state_of_another_step(save, end, is_in_step, options):
    """Only a habit ties state.json to the weights, so both stay, as without ckptfs."""

    async def story(cluster):
        nodes = [await cluster.add() for _ in range(1 if options else 2)]
        await Story(cluster, *nodes).play(f"{saves(save, pause_s=30)} {end} 20s")
        doubt = "" if is_in_step else "run/state.json may be of another step"
        assert (await status_of(nodes[0], "run")).unproven == doubt
        if options:
            await nodes[0].umount()
            assert (await status_of(await cluster.add(), "run")).unproven == doubt

    run(story, **options)


@pytest.mark.parametrize("options", [ALONE, pytest.param({}, marks=pytest.mark.long)])
def test_an_unusual_deletion_leaves_the_last_whole_save(options):
    """Whether step_3.pt can return depends on when it was freed. The job resumes from epoch_1.pt anyway."""

    async def story(cluster):
        job = Story(cluster, *[await cluster.add() for _ in range(1 if options else 2)])
        await job.play(f"{STORIES[FIRST_DELETION]} 20s")
        for key in job.wanted.keys() - {"run/step_3.pt"}:
            assert await job.nodes[0].read(key) == job.wanted[key], key

    run(story, **options)


def test_a_pointer_that_comes_first_once_names_a_whole_save():
    async def story(cluster):
        await Story(cluster, node := await cluster.add()).play(f"{STORIES[FIRST_POINTER]} 3s")
        assert await node.read("run/latest") in (b"step_3.pt", b"epoch_3.pt")

    run(story, **ALONE)


@pytest.mark.parametrize("pause_s", [1.3, 90])
@pytest.mark.parametrize("order", mostly_long(["bab", "abab", "aba"], "abab"))
@pytest.mark.parametrize("best", mostly_long(["", "best.pt"], ""))
def test_report_names_the_slot_that_the_pointer_names(order, pause_s, best, request):
    if (len(order), pause_s, best) == (3, 1.3, ""):
        reason = "the torn slot stays, as without ckptfs: both slots look like one save"
        request.applymarker(pytest.mark.xfail(reason=reason, strict=True, raises=AssertionError))
    save, torn_slot, last = "slot_#/model.pt slot_#/optim.pt latest=slot_#", *order[-2:]

    async def story(cluster):
        job = Story(cluster, node := await cluster.add())
        await job.play(saves(f"{save} {best}", order[:-1], pause_s))
        began_ns = cluster.clock.time_ns()
        await job.play(saves(save, last, pause_s))
        await job.check(f"| slot_{torn_slot}/model.pt slot_{torn_slot}/optim.pt... !kill")
        (report,) = node.parts.keeping.notes.reports
        assert report.path.startswith(f"run/slot_{last}/") and report.saved_ns >= began_ns

    run(story, **ALONE)


@pytest.mark.long
@pytest.mark.parametrize("loaded", "ab")
def test_report_names_the_slot_that_a_restarted_job_has_loaded(loaded):
    async def story(cluster):
        earlier = saves("#/model.pt #/optim.pt latest=#", "abab", 30)
        restart = f"!0 3s <{loaded}/model.pt <{loaded}/optim.pt 30s"
        job = Story(cluster, node := await cluster.add())
        await job.check(f"{earlier} {restart} | a/model.pt a/optim.pt... !kill")
        (report,) = node.parts.keeping.notes.reports
        assert report.path.startswith(f"run/{loaded}/")

    run(story, **ALONE)
