"""A node whose start fails ends the other nodes of its step, and no others."""

import contextlib
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from fs.errors import CkptfsError
from mount.config.settings import Settings
from mount.run.meeting import failed_starts, meeting
from mount.run.meeting.failed_starts import (
    COMEBACK_S,
    KEPT_S,
    LOOK_S,
    RECENT_S,
    FailedStarts,
    OtherNodeFailed,
)
from mount.run.node.processes import JobError
from mount.run.scheduler.step import JobStep
from tests.mount.run.meeting.test_launchers import board_of
from tests.s3.key_services import KeyServices
from tests.support.waiting import wait_until
from tests.support.walking import paths_below

FLAGS = "--listen", "127.0.0.1", "--nodes", "2", "--node-rank"


@pytest.fixture
def job(tmp_path, monkeypatch):
    """Nodes with a common store and home, on the clock `now_s`."""
    made = SimpleNamespace(now_s=1e9)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    clock = SimpleNamespace(time=lambda: made.now_s, monotonic=lambda: made.now_s)
    monkeypatch.setattr(failed_starts, "time", clock)
    monkeypatch.setattr(failed_starts, "TELL_S", None)

    def node(rank, store="store", read_only=False, **fields):
        (tmp_path / store).mkdir(exist_ok=True)
        step = JobStep("", "", 0, 3, rank, f"host{rank}-{rank}")._replace(**fields)
        return FailedStarts(
            step, Settings(durable=f"file://{tmp_path}/{store}", read_only=read_only)
        )

    def wait(waiting, seconds):
        with waiting.told():
            for _ in range(int(seconds / LOOK_S) + 2):
                waiting.look()
                made.now_s += LOOK_S

    made.node, made.wait = node, wait
    made.notes = lambda: [path.name for path in paths_below(tmp_path) if path.is_file()]
    return made


def fail(node, error=None):
    error = error or CkptfsError("no /dev/fuse\n\x1b")
    with pytest.raises(type(error)), node.told():
        raise error


@pytest.mark.parametrize("fields", [{}, {"step": "0"}])
@pytest.mark.parametrize("is_first", [False, True])
def test_failure_ends_the_others_and_leaves_nothing(job, fields, is_first):
    early = job.node(0, **fields)
    fail(job.node(1, **fields))
    job.now_s += 1
    waiting = job.node(0, **fields) if is_first else early
    for node, seconds in (waiting, COMEBACK_S * is_first), (job.node(2, **fields), COMEBACK_S):
        assert job.notes()
        with pytest.raises(
            OtherNodeFailed, match=r"^node host1-1 could not start: no /dev/fuse +$"
        ):
            job.wait(node, seconds)
    assert not job.notes()


@pytest.mark.parametrize("lost", ["home", "store"])
def test_either_place_is_enough(job, tmp_path, lost):
    waiting = job.node(0)
    fail(job.node(1))
    (tmp_path / lost).rename(tmp_path / "elsewhere")
    with pytest.raises(OtherNodeFailed):
        job.wait(waiting, 0)


def test_old_note_tells_its_age():
    note = failed_starts._Note(None, "", True, "1", 1000)
    assert failed_starts._age_of(note, 1060).startswith(" (60 s before this start)")
    assert not failed_starts._age_of(note, 1001)


def test_nodes_of_mpirun_are_told_apart_by_host(job):
    waiting = job.node(0, nodes=8, share=4)
    fail(job.node(0, nodes=8, share=4, node="other-5"))
    with pytest.raises(OtherNodeFailed, match="other-5"):
        job.wait(waiting, 0)
    assert not job.notes()


def test_rank_that_comes_back_ends_nobody(job):
    fail(job.node(1))
    job.now_s += 1
    waiting = job.node(0)
    job.wait(waiting, COMEBACK_S - 3 * LOOK_S)
    job.node(1).look()
    job.wait(waiting, RECENT_S)
    assert not job.notes()


def test_node_that_was_ended_ends_no_other(job):
    waiting = job.node(0)
    fail(job.node(1))
    with pytest.raises(OtherNodeFailed):
        job.wait(waiting, 0)
    job.wait(job.node(1), RECENT_S)
    assert {name.partition(".")[0] for name in job.notes()} == {"ended"}


def test_old_note_counts_only_under_slurm_and_is_removed(job):
    fail(job.node(1))
    fail(job.node(1, step="0"))
    job.now_s += RECENT_S + 1
    job.wait(job.node(0), RECENT_S)
    with pytest.raises(OtherNodeFailed):
        job.wait(job.node(0, step="0"), COMEBACK_S)
    job.now_s += KEPT_S + 1
    job.node(0).look()
    assert not job.notes()


@pytest.mark.parametrize("other", [{"store": "other"}, {"nodes": 2}, {"restarts": 1}, {"job": "j"}])
def test_failure_ends_no_other_job(job, other):
    waiting = job.node(0, **other)
    fail(job.node(1))
    job.wait(waiting, RECENT_S)
    assert len(job.notes()) == 2


def test_no_note_if_the_others_know_or_need_not(job):
    fail(job.node(0, nodes=1))
    fail(job.node(0, elastic_nodes=4))
    fail(job.node(1, read_only=True))
    fail(job.node(1), JobError("SIGTERM before the command has started", 143))
    met = job.node(1)
    met.leave_to(lambda: True)
    fail(met)
    assert not job.notes()


def test_failure_after_the_meeting_ends_a_wait(job, tmp_path, monkeypatch):
    """The store has begun to refuse the other node, which therefore cannot say that it leaves."""

    def gather(rank):
        step = JobStep("", "", 0, 2, rank, f"n{rank}")
        return meeting.gather(step, [board_of(tmp_path / "store")], look=nodes[rank].look)

    def pause(_):
        job.now_s += LOOK_S
        assert job.now_s < 1e9 + RECENT_S

    nodes = [job.node(rank, nodes=2) for rank in range(2)]
    with ThreadPoolExecutor(2) as pool:
        met, _ = pool.map(gather, range(2))
    nodes[1].leave_to(lambda: False)
    fail(nodes[1])
    monkeypatch.setattr(meeting, "pause_start", pause)
    with pytest.raises(OtherNodeFailed):
        met.wait_until("the other node", lambda: False)


@pytest.mark.mount
def test_node_that_cannot_prepare_ends_the_other(site):
    """They have no common home."""
    first = site.start("echo trained", *FLAGS, "0", HOME=site.home / "a")
    wait_until(lambda: list(site.board.glob("hello.*")), "the first node")
    (site.base / "file").touch()
    broken = site.start(
        "true", *FLAGS, "1", node="b", HOME=site.base / "b", CKPTFS_RUN_DIR=site.base / "file/run"
    )
    assert (broken.wait(), first.wait()) == (1, 1)
    assert "could not start: " in first.last_line and "file/run" in first.last_line
    assert not site.leftovers()


@pytest.mark.long
@pytest.mark.mount
@pytest.mark.parametrize("cause", ["keys", "configuration"])
def test_node_without_the_store_ends_the_other(site, cause):
    """Only the home directory connects them."""
    slurm = {"SLURM_JOB_ID": 7, "SLURM_STEP_ID": 0, "SLURM_STEP_NUM_NODES": 2}
    with contextlib.closing(KeyServices()) as services:
        variables = slurm | services.variables("variables", site.base)
        options = "--durable", "s3://bucket/run"
        first = site.start("true", *options, SLURM_PROCID=0, **variables)
        wait_until(lambda: services.signers, "a request of the first node")
        services.expired.add("OLD")
        variables["AWS_ACCESS_KEY_ID"] = "OLD"
        options += ("--config", "/nonexistent") * (cause == "configuration")
        broken = site.start("true", *options, node="b", SLURM_PROCID=1, **variables)
        assert broken.wait() and first.wait() == 1
    text = "AWS_ACCESS_KEY_ID have expired" if cause == "keys" else "/nonexistent"
    assert text in broken.output and text in first.last_line
    assert not site.leftovers()
