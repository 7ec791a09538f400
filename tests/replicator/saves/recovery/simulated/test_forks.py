"""Saves whose files come from short-lived processes, or from ranks that read each other. On the virtual clock."""

from functools import partial

import pytest

from mount.node.warnings import keeper_warnings
from tests.cluster.simulation.ledger import tree_of
from tests.cluster.simulation.stories import Story, saves
from tests.replicator.saves.recovery.simulated.test_evidence import (
    ALONE,
    COMMIT,
    PLACES,
    play,
    play_doubted,
)
from tests.replicator.saves.recovery.simulated.test_first_looks import look
from tests.support.tiers import mostly_long
from tests.support.virtual.cluster import run
from tests.support.virtual.commands import status_of

pytestmark = pytest.mark.slow


def child(*words, end="!0"):
    return " ".join(f"9:{word}" for word in ("^0", *words, end))


def killed_in(name, *before):
    return child(*before, f"{name}...", end="!kill")


def stays_torn(name):
    return f"9:^0 9:{name}... | 9:!kill"


FORKED, FORKED_FIRST = f"model.pt {child('optim.pt')}", f"{child('optim.pt')} model.pt"
MODEL = child("model.pt")
BOTH = f"{MODEL} {child('optim.pt')}"
RESUME = "!0 9s <model.pt <optim.pt 9s"
TRAINS_ON = "10s +last.pt 10s +last.pt 5s !0"
PROBED = "step_#/model.pt 1:<step_#/model.pt 1:step_#/probe.pt"
READER = "actor.pt 1:critic.pt 2s <critic.pt"
STORIES = {
    "the trainer ends well": f"{saves(FORKED)} | model.pt {killed_in('optim.pt')} 30s !0",
    "a fork for each file": f"{saves(BOTH)} | {MODEL} {killed_in('optim.pt')} 5s !1",
    "a rank reads a later file": f"{saves(READER)} | actor.pt 1:critic.pt... 1s !kill 1:!kill",
    "the trainer fails later": f"{saves(FORKED)} | model.pt {killed_in('optim.pt')} 30s !1",
    "the fork comes first": f"{saves(FORKED_FIRST)} | {killed_in('optim.pt')} 0.3s model.pt 5s !0",
    "the next save is cut off too": f"{saves(FORKED)} | model.pt {killed_in('optim.pt')} 10s model.pt 2s !kill",
    "a reading rank is torn": f"{saves('actor.pt 1:critic.pt 1:<actor.pt')} | actor.pt 1:critic.pt... 1:!kill !0",
    "a resumed trainer": f"{saves(FORKED)} {RESUME} | model.pt {killed_in('optim.pt')} 5s !0",
    "the retry is torn too": f"{saves(FORKED)} | model.pt {killed_in('optim.pt')} 1s optim.pt... !kill",
    "a script stops at its first file": f"{saves(BOTH)} | {killed_in('model.pt')} 30s",
    # finished work stays
    "the trainer saves again": f"{saves(FORKED)} model.pt {killed_in('optim.pt')} 10s {FORKED} 5s !kill",
    "a copy is killed": f"{saves(MODEL + ' ' + child('<model.pt', 'copy.pt'))} "
    f"{MODEL} | {killed_in('copy.pt', '<model.pt')} 5s !0",
    "the copy of a trainer is killed": f"{saves('model.pt ' + child('<model.pt', 'copy.pt'))} "
    f"model.pt | {killed_in('copy.pt', '<model.pt')} 5s !0",
    "a by-product is killed": f"{saves(MODEL + ' ' + child('best.pt'))} {MODEL} | {killed_in('best.pt')} 5s !0",
    "two commands meet by chance": f"{saves(child('vit.pt') + ' 9s ' + child('cnn.pt'))} "
    f"{child('vit.pt')} | {killed_in('cnn.pt')} 5s !0",
    "an evaluator with a cache": f"1:cache.pt {saves(PROBED)} step_4/model.pt 1:!kill !kill",
    "an exporter is killed": f"{saves('model.pt 1:<model.pt 1:export.pt')} model.pt 1:<model.pt "
    "| 1:export.pt... 1:!kill 5s !0",
    "an averager": f"1:avg.pt model.pt 10s {saves('model.pt 1:<model.pt 1:avg.pt')} model.pt 1:!kill !kill",
    "a retry": f"{saves(FORKED)} model.pt {killed_in('optim.pt')} 1s optim.pt 30s !kill",
    "final weights": f"{saves(FORKED)} model.pt {killed_in('optim.pt')} 60s model.pt 1s !0",
    "the best weights": f"{saves('last.pt ' + child('best.pt'))} last.pt | {killed_in('best.pt')} {TRAINS_ON}",
    "a milestone": f"{saves('last.pt ' + child('epoch_#.pt'))} last.pt | {killed_in('epoch_4.pt')} {TRAINS_ON}",
    "an export": f"{saves('last.pt ' + child('a.onnx'))} last.pt | {killed_in('a.onnx')} 5s !0",
    "commands that train first": f"{saves(child('a.pt') + ' ' + child('b.pt'))} "
    "8:^0 9:^0 20s 8:a.pt 8:!0 | 9:b.pt... 9:!kill 5s",
}


@PLACES
@pytest.mark.parametrize("name", mostly_long(list(STORIES), *list(STORIES)[:3]))
def test_the_files_of_a_save_go_back_together(name, place):
    play(STORIES[name], place)


DOUBTED = {
    "a rank reads a later file": f"{saves(READER)} | actor.pt 1s !kill 1:!kill",
    "a fork dies between its files": f"{saves('model.pt ' + child('optim.pt', 'ema.pt'))} "
    f"| model.pt {child('optim.pt', end='!kill')} 5s !0",
}


@PLACES
@pytest.mark.parametrize("name", DOUBTED)
def test_a_death_between_two_files_leaves_a_doubt(name, place):
    play_doubted(DOUBTED[name], place)


def test_nothing_moves_while_the_parent_of_a_dead_fork_runs():
    play(f"{saves(FORKED)} model.pt {stays_torn('optim.pt')} 30s", "alone")


WAITING = {
    "a fork": (f"{saves(FORKED)} model.pt {killed_in('optim.pt')}", saves(FORKED, [4])),
    "a retry": (f"{saves(FORKED)} model.pt {killed_in('optim.pt')}", "optim.pt 10s"),
    "a rank": (f"{saves('a_0.pt 1:a_1.pt')} a_0.pt 1:a_1.pt... 1:!kill", "!kill 10s"),
}


@pytest.mark.parametrize("name", WAITING)
@pytest.mark.parametrize("count", mostly_long([1, 3], 1))
def test_status_says_for_which_process_a_recovery_waits(name, count, caplog):
    async def story(cluster):
        nodes = [await cluster.add() for _ in range(count)]
        job = Story(cluster, nodes[0])
        await job.play(f"{WAITING[name][0]} 5s")
        (problem,) = (await status_of(nodes[-1], "run")).problems
        assert "was open, but process 4711 (python) still runs" in problem
        assert sum("still runs" in line for line in cluster.log) == 1
        await job.play(WAITING[name][1])
        assert "still runs" not in str((await status_of(nodes[-1], "run")).problems)

    caplog.set_level("INFO", "ckptfs.keeper")
    run(story, **(ALONE if count == 1 else {"has_store": True}))


SCRIPTS = {
    "the second dies": f"{MODEL} 9:^0 9:optim.pt... 9:!kill",
    "the first dies": f"{killed_in('model.pt')} 2s {child('optim.pt')}",
    "after a resume": f"{RESUME} {MODEL} 3s {killed_in('optim.pt')}",
    "the first after a resume": f"{RESUME} {killed_in('model.pt')} 2s {child('optim.pt')}",
}


@pytest.mark.parametrize("name", mostly_long(list(SCRIPTS), "the first dies"))
def test_a_user_decides_about_the_commands_of_a_script(name):
    async def story(cluster):
        job = Story(cluster, node := await cluster.add())
        await job.play(f"{saves(BOTH)} | {SCRIPTS[name]} 20s")
        assert not node.parts.keeping.notes.reports
        assert "if both are one save" in str(keeper_warnings(node.parts, "run"))
        assert (await status_of(node, "run")).problems
        keeper = node.parts.keeper
        await node.worker.call(partial(keeper.bring_back, "run/optim.pt", is_dry_run=False))
        await cluster.sleep(5)
        assert await tree_of(node) == job.wanted
        assert "if both are one save" not in str(keeper_warnings(node.parts, "run"))
        assert not (await status_of(node, "run")).problems

    run(story, **ALONE)


@pytest.mark.parametrize("pause_s", mostly_long([1, 3], 1))
def test_the_torn_file_of_a_command_goes_back_when_its_script_is_lost(pause_s):
    play(f"{saves(BOTH)} | {MODEL} {killed_in('optim.pt')} {pause_s}s !lost", "cluster")


@pytest.mark.long
def test_a_fork_dies_before_the_commit():
    usual = f"model.pt {child('optim.pt', 'meta.json')}"
    play(f"{saves(usual)} | model.pt {child('optim.pt', end='!1')} 70s !0", "alone", rules=COMMIT)


@pytest.mark.parametrize(
    ("usual", "last"),
    [(FORKED, f"model.pt {killed_in('optim.pt')}"), (BOTH, killed_in("model.pt"))],
    ids=["trainer", "script"],
)
def test_the_next_fork_does_not_wait_for_the_end_of_its_parent(usual, last):
    async def story(cluster):
        job = Story(cluster, node := await cluster.add())
        await job.play(f"{saves(usual)} {last} 1s")
        assert await look(cluster, node) < 1
        await job.play(f"{saves(usual)}")
        assert "still runs" not in str(node.parts.keeping.notes.refusals)

    run(story, **ALONE)
