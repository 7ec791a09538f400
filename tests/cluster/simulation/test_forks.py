"""Saves whose files come from short-lived processes, or from ranks that read each other. On the virtual clock."""

import pytest

from tests.cluster.simulation.stories import saves
from tests.cluster.simulation.test_evidence import COMMIT, PLACES, play
from tests.support.tiers import mostly_long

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
PROBED = "step_#/model.pt 1:<step_#/model.pt 1:step_#/probe.pt"
STORIES = {
    "the trainer ends well": f"{saves(FORKED)} | model.pt {killed_in('optim.pt')} 30s !0",
    "a fork for each file": f"{saves(BOTH)} | {MODEL} {killed_in('optim.pt')} 5s",
    "a rank reads a later file": f"{saves('actor.pt 1:critic.pt 2s <critic.pt')} | actor.pt 1s !kill 1:!kill",
    "a rank reads an earlier file": f"{saves('actor.pt 1:critic.pt 2s 1:<actor.pt')} | actor.pt 1s !kill 1:!kill",
    "the trainer fails later": f"{saves(FORKED)} | model.pt {killed_in('optim.pt')} 30s !1",
    "the fork comes first": f"{saves(FORKED_FIRST)} | {killed_in('optim.pt')} 0.3s model.pt 5s !0",
    "the next save is cut off too": f"{saves(FORKED)} | model.pt {killed_in('optim.pt')} 10s model.pt 2s !kill",
    "a fork dies between its files": f"{saves('model.pt ' + child('optim.pt', 'ema.pt'))} "
    f"| model.pt {child('optim.pt', end='!kill')} 5s !0",
    "a resumed job": f"{saves(BOTH)} !0 9s <model.pt <optim.pt 9s | {MODEL} {killed_in('optim.pt')} 5s",
    # finished work stays
    "the trainer saves again": f"{saves(FORKED)} model.pt {killed_in('optim.pt')} 10s {FORKED} 5s !kill",
    "a copy is killed": f"{saves(MODEL + ' ' + child('<model.pt', 'copy.pt'))} "
    f"{MODEL} | {killed_in('copy.pt', '<model.pt')} 5s !0",
    "the copy of a trainer is killed": f"{saves('model.pt ' + child('<model.pt', 'copy.pt'))} "
    f"model.pt | {killed_in('copy.pt', '<model.pt')} 5s !0",
    "a by-product is killed": f"{saves(MODEL + ' ' + child('best.pt'))} {MODEL} | {killed_in('best.pt')} 5s !0",
    "two commands meet by chance": f"{saves(child('vit.pt') + ' 9s ' + child('cnn.pt'))} "
    f"{child('vit.pt')} | {killed_in('cnn.pt')} 5s !0",
    "an evaluator with a cache": f"1:cache.pt 9s {saves(PROBED)} step_4/model.pt 1:!kill !kill",
}


@PLACES
@pytest.mark.parametrize("name", mostly_long(list(STORIES), *list(STORIES)[:3]))
def test_the_files_of_a_save_go_back_together(name, place):
    play(STORIES[name], place)


def test_nothing_moves_while_the_parent_of_a_dead_fork_runs():
    play(f"{saves(FORKED)} model.pt {stays_torn('optim.pt')} 30s", "alone")


@pytest.mark.long
def test_a_fork_dies_before_the_commit():
    usual = f"model.pt {child('optim.pt', 'meta.json')}"
    play(f"{saves(usual)} | model.pt {child('optim.pt', end='!1')} 70s !0", "alone", rules=COMMIT)
