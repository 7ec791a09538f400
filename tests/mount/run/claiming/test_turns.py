"""The decisions of starts that share a directory, and the job to which a process belongs."""

import random
import time

import pytest
from msgspec.structs import replace

from fs.safety_times import WATCH_S
from fs.storage.base import HIDDEN
from fs.storage.boards import DirectoryBoard
from fs.storage.owner import Owner, release_ended
from fs.storage.ownership import Ownership
from mount.run.claiming import claim
from mount.run.claiming.entry import OtherStarts
from mount.run.claiming.presence import StartPresence
from mount.run.claiming.turns import Action, JobStart, Phase, choose_turn, phase_for
from mount.run.meeting.meeting import Stage, gather
from mount.run.scheduler.allocation import allocated_nodes, job_of, own_variables
from mount.run.scheduler.step import JobStep, find_step, lone_step
from mount.system.run_dir import RunDir
from tests.mount.run.meeting.test_launchers import board_of
from tests.support.nodes.memory_store import MemoryStore

ME = JobStart("5", "job-1", places=frozenset("a"), session="5")


@pytest.mark.parametrize(
    ("job", "phase", "place", "if_alive", "if_silent"),
    [
        ("job-2", Phase.RUNNING, "a", Action.WAIT, Action.WAIT),
        ("", Phase.RUNNING, "b", Action.WAIT, Action.WAIT),
        ("job-2", Phase.STARTING, "b", Action.WAIT, Action.WAIT),
        ("job-2", Phase.STOPPING, "b", Action.WAIT, Action.WAIT),
        ("job-2", Phase.UPLOADING, "b", Action.WAIT, Action.WAIT),
        ("job-2", Phase.BARE, "b", Action.BARE, Action.WAIT),
        ("job-1", Phase.BARE, "b", Action.BARE, Action.WAIT),
        ("job-1", Phase.RUNNING, "b", Action.JOIN, Action.JOIN),
        ("job-1", Phase.RUNNING, "a", Action.CONTEND, Action.WAIT),
    ],
)
def test_turn_follows_from_the_other_start(job, phase, place, if_alive, if_silent):
    other = JobStart("1", job, phase=phase, places=frozenset(place), session="s")
    assert choose_turn(ME, [other], {"1"}).action is if_alive
    assert choose_turn(ME, [other], ()).action is if_silent


def test_starts_without_names_may_be_one_job():
    other = JobStart("1", phase=Phase.RUNNING)
    assert choose_turn(JobStart("2"), [other], {"1"}).action is Action.CONTEND


def life(me, notes, acting, rng):
    """Does what mount.run.claiming.entry does. Other starts act at each `yield`."""
    shown, wants_mount = None, rng.random() < 0.8
    while True:
        others = [note for note in notes.values() if note.id != me.id]
        alive = {note.id for note in others if rng.random() < 0.5}
        action, cause = choose_turn(me, others, alive)
        yield
        was_shown, shown = shown, phase_for(action)
        notes.pop(me.id, None)
        if shown:
            notes[me.id] = replace(me, phase=shown)
        yield
        if shown is was_shown and action in (Action.MOUNT, Action.BARE):
            break
        if action is Action.JOIN and notes.get(cause.id) == cause:
            me = replace(me, session=cause.session)
            break
    is_bare = action is Action.BARE
    if action is Action.MOUNT and not wants_mount:
        notes[me.id], is_bare = replace(me, phase=Phase.STARTING), True
        yield
    acting[me.id] = "bare" if is_bare else (me.job, me.session)
    for phase in [Phase.BARE] if is_bare else [Phase.STARTING, Phase.RUNNING, Phase.UPLOADING]:
        notes[me.id] = replace(me, phase=phase)
        yield from [None] * rng.randrange(1, 9)
    del notes[me.id], acting[me.id]


def test_simultaneous_starts_have_one_view():
    for seed in range(500):
        rng, notes, acting = random.Random(seed), {}, {}
        starts = [JobStart(n, rng.choice("xyz"), places=frozenset(n), session=n) for n in "123456"]
        lives = [life(start, notes, acting, rng) for start in starts]
        for _ in range(5000):
            if next(chosen := rng.choice(lives), "ended"):
                lives.remove(chosen)
            assert len(set(acting.values())) <= 1, seed
            if not lives:
                break
        assert not lives, seed


def test_released_claim_ends_the_note_of_a_dead_node(tmp_path):
    store = MemoryStore()
    Ownership(store, Owner("old", "old")).claim()
    new = claim.JobClaim(
        lone_step("h"), RunDir("new", tmp_path), store, board_of(tmp_path), covers=True
    )
    assert not new.has_ended_at(frozenset("abc"), "bc")
    release_ended(store, "old")
    assert new.has_ended_at(frozenset("abc"), "bc")


def test_owner_keeps_the_notes_of_a_waiting_job(tmp_path):
    killed, waiting, owner = (
        gather(JobStep(job, "0", 0, 1, 0, "a", shares_store=True), [board_of(tmp_path)])
        for job in "123"
    )
    waiting.post("turn", "bare=")
    for meeting in (killed, owner):
        meeting.mark(Stage.MOUNTED)
    owner.tidy()
    owner.close(set())
    words = {name.split(".")[1] for name in board_of(tmp_path).names()}
    assert words == {waiting.session, waiting.step.key}


@pytest.mark.parametrize(
    ("file", "of_batch", "of_step"),
    [
        ("8/cmdline", "slurmstepd: [7.batch]", "slurmstepd: [7.0]"),
        ("9/cmdline", "sh\0/spool/job00007/slurm_script\0", "sh\0train.sh\0"),
        ("self/cgroup", "0::/job_7/step_batch/user/task_0", "0::/job_7/step_0/user/task_0"),
    ],
)
def test_batch_script_ignores_the_step_of_its_submitter(tmp_path, file, of_batch, of_step):
    environ = {"SLURM_JOB_ID": "7", "SLURM_TASK_PID": "9", "SLURM_JOB_CPUS_PER_NODE": "4"}
    environ |= {"SLURM_STEP_ID": "0", "SLURM_STEP_NUM_NODES": "3"}
    environ |= {"GROUP_WORLD_SIZE": "3", "GROUP_RANK": "0"}
    for name in ("8", "9", "self"):
        (tmp_path / name).mkdir()
    (tmp_path / "9/status").write_text("Pid:\t9\nPPid:\t8\n")
    (tmp_path / "9/environ").write_text("\0".join(map("=".join, environ.items())))
    for text, expected in ((of_batch, ("batch", 1)), (of_step, ("0", 3))):
        (tmp_path / file).write_text(text)
        step = find_step(own_variables(environ, tmp_path), "h")
        assert (step.step, step.nodes) == expected


def test_job_has_one_name_and_size_in_all_its_steps():
    assert (
        job_of({"SLURM_JOB_ID": "8", "SLURM_JOB_ID_HET_GROUP_0": "7"}, lone_step("h")) == "slurm-7"
    )
    assert allocated_nodes({"SLURM_JOB_CPUS_PER_NODE": "72(x2),36"}) == 3


@pytest.mark.parametrize("is_alive", [True, False])
def test_old_note_alone_ends_no_job(tmp_path, monkeypatch, is_alive):
    """The store has just returned after ten minutes, or the clocks differ."""
    notes, store, now_s = StartPresence(tmp_path), MemoryStore(), 0
    clock = type("Clock", (), {"time": lambda: time.time() + 600, "monotonic": lambda: now_s})
    monkeypatch.setattr("mount.run.claiming.entry.time", clock)
    (tmp_path / HIDDEN).mkdir()
    notes.show(trainer := JobStart("1", "job-2", phase=Phase.RUNNING, places=frozenset("b")))
    Ownership(store, Owner("old", "old")).claim()
    new = claim.JobClaim(
        lone_step("h"), RunDir("new", tmp_path), store, board_of(tmp_path), covers=True
    )
    others = OtherStarts(DirectoryBoard(tmp_path / HIDDEN), ME, new)
    for now_s in range(15):
        if is_alive and now_s % 5 == 4:
            notes.show(trainer)
        assert others.find({"a"}) == [trainer] * (is_alive or now_s < WATCH_S)
