"""Locks, pid files and flags are no part of a save. Small files that are one stay protected."""

import pytest

from tests.cluster.generated.claims import is_called_safe
from tests.cluster.simulation.stories import Story, saves
from tests.replicator.saves.recovery.simulated.test_last_saves import ALONE
from tests.replicator.writeback.simulated.test_cuts_of_the_store import of_run, stored
from tests.support.tiers import mostly_long
from tests.support.virtual.cluster import run

pytestmark = pytest.mark.slow
FIXED, TRAINER = "a.pt b.pt", "checkpoint-#/a.pt checkpoint-#/b.pt checkpoint-#/trainer_state.json"


def locked(words, name="busy", holder="", held_s=2):
    return f"{holder}{name}=4711 1s {words} {held_s}s {holder}-{name}"


def step(number):
    return TRAINER.replace("#", str(number))


REMOVED = {
    "a lock around fixed names": saves(locked(FIXED), pause_s=3),
    "a lock around the only save": f"{locked(FIXED, held_s=9)}",
    "a lock that is held for long": saves(locked(FIXED, held_s=15), pause_s=3),
    "a lock of a script": saves(locked(FIXED, holder="1:")),
    "a lock beside numbered saves": saves(locked(TRAINER)),
    "a lock inside a checkpoint": saves(locked(TRAINER, "checkpoint-#/busy", held_s=9)),
    "a lock for each file": saves(f"{locked('a.pt', 'a.pt.lock')} {locked('b.pt', 'b.pt.lock')}"),
    "a flag of an evaluator": saves(f"{FIXED} 1:evaluating=1 9s 1:-evaluating", pause_s=30),
    "a stale lock that the next job removes": f"{saves(locked(FIXED))} busy=1 {FIXED} 70s !kill 5s -busy !0",
    "a pid file": f"train.pid=7 {saves(FIXED)} 200s -train.pid",
    "a pid file of a script": f"1:train.pid=7 {saves(FIXED)} 200s 1:-train.pid",
    "a pid file beside one save": f"train.pid=7 {FIXED} 200s -train.pid",
    "a flag that is set half of the time": saves(f"{FIXED} 1:evaluating=1 9s 1:-evaluating"),
    "a lock named like state": f"lock.json=1 1s {FIXED} 70s -lock.json",
    "a request of a user": f"{saves(FIXED)} 1:STOP=1 1:!0 3s {FIXED} 70s -STOP",
}


@pytest.mark.parametrize("has_cluster", mostly_long((False, True), False))
@pytest.mark.parametrize("name", REMOVED)
def test_a_removed_lock_leaves_the_store(name, has_cluster):
    async def story(cluster):
        nodes = [await cluster.add() for _ in range(1 + 2 * has_cluster)]
        job = Story(cluster, *nodes)
        await job.play(f"{REMOVED[name]} | {70 if 'only' in name else 25}s")
        assert of_run(stored(cluster)).keys() == of_run(job.wanted).keys() - {
            key for key in job.wanted if key.endswith("/")
        }
        assert await is_called_safe(nodes[0])

    run(story, **({"has_store": True} if has_cluster else ALONE))


OPENINGS = {
    "a marker": ("-done 20s a.pt b.pt done=ok", "-done 40s"),
    "a marker after a best model": ("best.pt -done 20s a.pt b.pt done=ok", "best.pt -done 40s"),
    "the state": ("-state.json 9s state.json a.pt b.pt", "-state.json 40s"),
    "a marker, long before the weights": ("-done 150s a.pt b.pt done=ok", "-done 149s"),
}


@pytest.mark.parametrize("name", OPENINGS)
def test_a_file_that_the_next_save_removes_first_stays_stored(name):
    words, opening = OPENINGS[name]
    (key,) = (word[1:] for word in words.split() if word[0] == "-")

    async def story(cluster):
        job = Story(cluster, await cluster.add())
        first = words.replace(f"-{key} ", "")
        await job.play(f"{first} 100s {saves(words, (2, 3), 100)} | {opening}")
        assert stored(cluster)[f"run/{key}"] == job.wanted[f"run/{key}"]

    run(story, **ALONE)


TORN = "checkpoint-4/a.pt checkpoint-4/b.pt..."
KILLED = {
    "a lock": f"{saves(locked(TRAINER))} | busy=8 1s {TORN} !kill",
    "an open lock": f"{saves(locked(TRAINER))} | busy=8... 1s {TORN} !kill",
    "a lock around fixed names": f"{saves(locked(FIXED))} | busy=8 1s a.pt b.pt... !kill",
    "a lock inside a checkpoint": f"{saves(locked(TRAINER, 'checkpoint-#/busy'))} | checkpoint-4/busy=8 {TORN} !kill",
    "a lock in a second save": f"{locked(TRAINER).replace('#', '3')} 70s | busy=8 1s {TORN} !kill",
    "a lock that is nearly always held": f"{saves(locked(TRAINER, held_s=9), pause_s=1)} busy=4711 | 1s {TORN} !kill",
    "a lock that an exception releases": f"{saves(locked(FIXED))} | busy=8 1s a.pt b.pt~ -busy !1",
    "a lock after a whole save": f"{saves(locked(TRAINER))} busy=8... 1s {step(4)} 1s !kill",
    "a lock before any weights": f"{saves(locked(FIXED))} busy=8 !kill",
    "a released lock": f"{saves(locked(TRAINER), pause_s=0.5)} !kill",
    "a flag that has not followed the save yet": (
        f"{saves(f'{TRAINER} evaluating=1 300s -evaluating', pause_s=200)} {step(4)} 1s | !kill"
    ),
    "a flag of a whole stage": f"RUNNING=1 {step(1)} 1s -RUNNING 60s RUNNING=1 {saves(TRAINER, (2, 3))} | {TORN} !kill",
    **{
        f"the pending {name}": (
            f"{saves(f'{TRAINER} {name}=1 5s -{name}', (1, 2), 60)} "
            f"{step(3)} {name.replace('#', '3')}=1 60s | {TORN} !kill"
        )
        for name in ("todo_#.json", "checkpoint-#/not_synced")
    },
    **{
        f"{name} goes long before the weights": (
            f"{FIXED} {word} 20s {saves(f'-{name} 30s {FIXED} {word}', (2, 3), 20)} | -{name} 30s a.pt b.pt... !kill"
        )
        for name, word in (("done", "done=ok"), ("state.json", "state.json"))
    },
    "a rotation that begins with the state": (
        f"{step(1)} 10s -checkpoint-1/trainer_state.json 20s -checkpoint-1 {step(2)} 10s | "
        f"-checkpoint-2/trainer_state.json 20s -checkpoint-2 {TORN} !kill"
    ),
}


@pytest.mark.parametrize("name", KILLED)
def test_a_lock_changes_no_recovery(name):
    async def story(cluster):
        await Story(cluster, await cluster.add()).check(KILLED[name])

    run(story, **ALONE)


def test_a_pid_file_that_an_exception_removes_does_not_return():
    async def story(cluster):
        job = Story(cluster, await cluster.add())
        await job.play(f"train.pid=7 {saves(FIXED)} | a.pt b.pt~ -train.pid")
        del job.wanted["run/train.pid"]
        wanted = job.wanted
        await job.play("!1 5s |")
        assert job.wanted == wanted

    run(story, **ALONE)
