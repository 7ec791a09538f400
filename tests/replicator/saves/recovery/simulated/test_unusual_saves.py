"""Stories that need a special case of the recovery. On the virtual clock."""

import pytest

from fs.writers import journal
from tests.cluster.simulation.stories import Story, saves
from tests.replicator.saves.recovery.simulated.test_evidence import (
    COMMIT,
    PAIR,
    STEP,
    play,
    play_doubted,
)
from tests.support.virtual.cluster import run

pytestmark = [pytest.mark.slow, pytest.mark.long]

TRACKED, MARKED = f"{STEP} latest=step_#", f"{STEP} step_#/trainer_state.json"
STAGED = "tmp/a.pt.tmp tmp/b.pt.tmp 3s tmp/a.pt.tmp>tmp/a.pt"
LOAD = "!0 9s <step_3/model.pt <step_3/optim.pt 9s"
EVALUATED = "step_#/model.pt 1:<step_#/model.pt 1:step_#/probe.pt"
SHARDED = "step_#/model.pt step_#/optim_0.pt step_#/optim_1.pt"


def drifting(name):
    """The second of two ranks is later in each save, and dies before its fourth file."""
    first, second = name.replace("@", "0"), name.replace("@", "1")
    usual = (saves(f"{first} {2 * step}s 1:{second}", [step], 60) for step in (1, 2, 3))
    return f"{' '.join(usual)} | {saves(first, [4], 1)} 1:!kill !kill"


STORIES = {
    # what a save is
    "a run below tmp": f"{saves(STAGED + ' tmp/b.pt.tmp>tmp/b.pt')} | tmp/a.pt.tmp +tmp/b.pt.tmp 3s "
    "tmp/a.pt.tmp>tmp/a.pt !kill",
    "a resumed job cleans up": f"{saves(STEP)} {LOAD} -step_3/optim.pt !kill",
    "metrics before a save": f"{saves('metrics.json 3s a.pt', pause_s=30)} metrics.json 3s | a.pt... !kill",
    "metrics of another process": f"{saves('metrics.json 1:a.pt')} metrics.json | 1:a.pt... 1:!kill",
    "a trace that stays open": f"{saves(PAIR)} trace.json... | {PAIR}... !kill",
    "the directory of a launcher": f"{saves(STEP)} | 1:step_4/args.json 1:!0 step_4/model.pt... !kill",
    # who belongs to the job
    "an idle notebook": f"{saves('a_0.pt')} 2:<a_0.pt 2:!0 {saves('1:a_1.pt', pause_s=70)} "
    "| 1:a_1.pt... 1:!kill",
    "a notebook beside a job": f"{saves('a_0.pt')} | a_0.pt~ 9s 2:<a_0.pt 2:!0 1:+a_1.pt !kill",
    "a quick evaluator": f"{saves(EVALUATED)} | step_4/model.pt... !kill",
    "a killed evaluator": f"{saves(EVALUATED)} step_4/model.pt 1:!kill !kill",
    "a rank without that word ends well": f"{saves('step_#/0.pt 1:step_#/1.pt')} "
    "| step_4/0.pt 1:step_4/1.pt... 1:!kill !0",
    "two shards for each rank": f"{saves('step_#/0.pt step_#/1.pt 1:step_#/2.pt')} !0 1:!0 9s | "
    "step_4/0.pt step_4/1.pt 1:step_4/2.pt... 1:!kill !kill",
    # certain
    "shards of data": f"{saves('tokens_#.bin shard_#.bin')} tokens_4.bin | shard_4.bin... !kill",
    "two torn saves at once": f"{saves('step_#.pt')} | step_4.pt... 9s step_5.pt... !kill",
    "a save without a shard overtakes": f"{saves('step_#/0.pt step_#/1.pt')} | step_4/0.pt... 9s step_5/0.pt 20s !kill",
    "a whole save overtakes": f"{saves('step_#/0.pt step_#/1.pt')} step_4/0.pt... 9s step_5/0.pt step_5/1.pt !kill |",
    # declared
    "no marker": f"{saves(MARKED)} | {saves(STEP, [4], 90)} !1",
    "a marker": f"{saves(MARKED)} step_4/model.pt step_4/trainer_state.json !kill",
    "a conversion": f"{saves(TRACKED)} !0 9s <step_3/model.pt 9s step_3/model.pt 90s !1",
    "a tracker in some saves": f"{saves(TRACKED)} {saves(STEP, [4])} {saves(TRACKED, [5])} "
    f"{saves(STEP, [6], 100)} !kill",
    "a frequent file between the saves": f"{saves(TRACKED + ' 20s last.pt 20s last.pt')} | last.pt... !kill",
    "one file between the saves": f"{saves(TRACKED + ' 10s last.pt')} {saves(TRACKED, [4])} | last.pt... !kill",
    "an initial and a final model": f"model.pt 30s {saves(TRACKED)} model.pt 10s !1",
    "an optional file of another process": f"{saves(STEP + ' 1:step_#/replay.pkl latest=step_#')} "
    f"{saves(TRACKED, [4])} !kill 1:!kill",
    "a late optimizer of another process": f"{saves('step_#/model.pt 1:step_#/optim.pt latest=step_#')} "
    "| step_4/model.pt latest=step_4 9s !kill 1:!kill",
    "the next save before a late rank": f"{saves('step_#/rank_0.pt 1:step_#/rank_1.pt latest=step_#')} "
    "| step_4/rank_0.pt latest=step_4 9s step_5/rank_0.pt !kill 1:!kill",
    # habits
    "an unknown status": f"{saves(PAIR)} model.pt !unknown",
    "final weights, then an export": f"{saves(PAIR)} model.pt 3s final.pt !kill",
    "an error after the final export": f"{saves(PAIR)} model.pt final.pt !1",
    "a notebook saves its head again": "encoder.pt head.pt optim.pt 70s head.pt !kill",
    "a rare milestone": "last.pt epoch_0.pt 10s last.pt !kill",
    "a slow temporary file": f"{saves('a.pt b.tmp b.tmp>b.pt')} | a.pt 4s +b.tmp 4s !kill",
    "all ranks save less": f"{saves('a_0.pt b_0.pt 1:a_1.pt 1:b_1.pt')} a_0.pt 1:a_1.pt 60s !kill 1:!kill",
    "a rank skips a small file": f"{saves('a_0.pt s_0.json 1:a_1.pt 1:s_1.json')} "
    "a_0.pt s_0.json 1:a_1.pt 60s !kill 1:!kill",
}
# Only habits speak against what follows "|".
DOUBTED = {
    "a run below tmp": f"{saves(STAGED + ' tmp/b.pt.tmp>tmp/b.pt')} | {STAGED} -tmp/b.pt.tmp !kill",
    "a rank without that word ends well": f"{saves('step_#/0.pt 1:step_#/1.pt')} | step_4/0.pt 1:!kill !0",
    "a second phase": f"{saves(TRACKED)} {saves(PAIR)} | model.pt !kill",
    "ranks in another order": "step_1/a_0.pt step_1/b_0.pt 1:step_1/a_1.pt 1:step_1/b_1.pt 70s "
    "| step_2/a_0.pt 1:step_2/a_1.pt !kill 1:!kill",
    "a shard of what was not loaded": f"{saves(SHARDED)} !0 9s <step_3/model.pt 9s "
    "| step_4/model.pt step_4/optim_0.pt !kill",
    "slow ranks of a checkpoint": drifting("step_#/@.pt"),
    "slow ranks by name": drifting("rank_@.pt"),
}
COMMITTED = f"{STEP} step_#/meta.json"
READER = "actor.pt 1:critic.pt meta.json 2s <critic.pt"
AVERAGED = f"{PAIR} meta.json ema.pt"
WITH_COMMIT = {
    "a loaded file follows each commit": f"{saves(AVERAGED)} !0 9s <model.pt <optim.pt <ema.pt 9s "
    f"{saves(AVERAGED)} !kill",
    "a loaded model is the final one": f"model.pt !0 9s <model.pt 9s {saves(COMMITTED)} model.pt 10s !1",
    "a second phase": f"{saves(COMMITTED)} {saves('ft/a.pt ft/b.pt')} | ft/a.pt ft/b.pt... !kill",
    "a stripped optimizer": f"{PAIR} meta.json 9s -optim.pt 10s !1",
    # The job may as well write state.json at its start, and 5 s after each commit.
    "a very early state": f"{saves('state.json 40s a.pt meta.json', pause_s=5)} state.json 40s a.pt... | !kill",
    "an early state": f"{saves('state.json 40s a.pt meta.json', pause_s=60)} | state.json 40s a.pt... !kill",
    "a state that is written twice": f"{saves('state.json a.pt state.json meta.json')} | state.json a.pt... !kill",
    "a rank reads the weights of another": f"{saves(READER)} | actor.pt 1s !kill 1:!kill",
    "both have written": f"{saves(READER)} | actor.pt 1:critic.pt 1s !kill 1:!kill",
    "a commit after the next save has begun": f"{saves(COMMITTED)} {saves(STEP, [4])} | step_5/model.pt "
    "+step_4/meta.json 20s !1",
    "a resumed job cleans up": f"{saves(COMMITTED)} {LOAD} -step_3/optim.pt !kill",
    "a conversion": f"{saves(COMMITTED)} !0 9s <step_3/model.pt 9s step_3/model.pt 90s !1",
}


@pytest.mark.parametrize("name", STORIES)
def test_a_story_needs_a_special_case(name):
    play(STORIES[name], "alone")


@pytest.mark.parametrize("name", DOUBTED)
def test_a_doubt_needs_a_special_case(name):
    play_doubted(DOUBTED[name], "alone")


@pytest.mark.parametrize("name", WITH_COMMIT)
def test_a_story_with_a_commit_needs_a_special_case(name):
    play(WITH_COMMIT[name], "alone", rules=COMMIT)


COPIED, EXPORTED = f"{TRACKED} last/a.pt last/b.pt", f"policy_#.pt 20s {TRACKED}"
TWO_RANKS = "step_#/rank_0.pt 1:step_#/rank_1.pt latest=step_#"
BESIDE_MARKERS = {
    "a torn copy after the marker": f"{saves(COPIED, pause_s=20)} "
    f"{saves(TRACKED, [4], 0)} | last/a.pt last/b.pt... !kill",
    "a torn copy under a plain name": f"{saves(TRACKED + ' model.pt', pause_s=20)} "
    f"{saves(TRACKED, [4], 0)} | model.pt... !kill",
    "a torn optimizer after the marker": f"{saves('step_#/model.pt latest=step_# optim.pt', pause_s=20)} "
    "| step_4/model.pt latest=step_4 optim.pt... !kill",
    "an export before each save": f"{saves(EXPORTED, pause_s=20)} policy_4.pt 15s !kill",
    "an export before a torn save": f"{saves(EXPORTED, pause_s=20)} policy_4.pt 20s | step_4/model.pt... !kill",
    "a rank that only loads": f"{saves(TWO_RANKS)} !kill 1:!kill 9s <step_3/rank_0.pt "
    "1:<step_3/rank_1.pt 20s step_4/rank_0.pt latest=step_4 200s !kill 1:!kill",
}


@pytest.mark.parametrize("name", BESIDE_MARKERS)
def test_a_whole_file_beside_a_marker_stays(name):
    play(BESIDE_MARKERS[name], "alone")


def shards(name, count=9):
    return " ".join(name.replace("@", str(number)) for number in range(count))


@pytest.mark.parametrize("name", ["rank_@.pt", "step_#_rank_@.pt", "step_#/rank_@.pt"])
@pytest.mark.parametrize("last", ["whole", "short", "torn"])
def test_a_save_may_be_larger_than_the_record_of_its_writer(monkeypatch, name, last):
    monkeypatch.setattr(journal, "MIN_WRITES", 2)
    monkeypatch.setattr(journal, "MAX_WRITES", 3)
    words = {"whole": shards(name), "short": f"| {shards(name, 8)}", "torn": f"| {shards(name)}..."}
    check = play_doubted if last == "short" else play
    check(f"{saves(shards(name))} {saves(words[last], [4], 0)} !kill", "alone")


def test_a_resumed_rank_is_lost_before_its_first_file():
    async def story(cluster):
        nodes = [await cluster.add() for _ in range(3)]
        load = "!0 1:!0 9s <step_3/rank_0.pt 1:<step_3/rank_1.pt 9s"
        usual = saves("step_#/rank_0.pt 1:step_#/rank_1.pt")
        await Story(cluster, *nodes[1:]).check(
            f"{usual} {load} | 1:step_4/rank_1.pt !lost 90s 1:!1"
        )

    run(story)
