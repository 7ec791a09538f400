"""The start of a job waits for a part that is paused. A refusal, a death and a signal end it."""

import errno
import os
import signal
import subprocess
import sys
import time
from functools import partial

import pytest

from fs.errors import CkptfsError
from fs.storage.base import StoreError, StoreFailed, StoreRefused
from fs.storage.directory.store import DirectoryStore
from mount.run.meeting import meeting
from mount.run.node import start_waits
from mount.run.node.start_waits import WaitNotice, patiently
from mount.run.restart.earlier_start import catch_up
from mount.run.restart.offers import RamOffer, plan_start
from mount.system.run_dir import RunDir
from tests.mount.run.meeting.test_launchers import board_of, step_of
from tests.mount.run.restart.test_warm_start import WARM, at_risk, finds, kill, read_on
from tests.support.slow_directory import SlowDirectory
from tests.support.waiting import DEADLINE_S, wait_until

HOUR_S = 3600
long, with_mount, with_etcd = pytest.mark.long, pytest.mark.mount, pytest.mark.services


class Clock:
    """Advances only while the start sleeps."""

    now_s = 0.0

    def monotonic(self):
        return self.now_s

    def sleep(self, seconds):
        self.now_s += seconds
        assert self.now_s < 2 * HOUR_S, "the start hangs"

    def failing(self, call, error):
        """Returns a call that fails during the next hour."""
        until_s = self.now_s + HOUR_S

        def attempt(*arguments):
            if self.now_s < until_s:
                raise error
            return call(*arguments)

        return attempt


@pytest.fixture
def clock(monkeypatch):
    clock = Clock()
    for module in (meeting, start_waits):
        monkeypatch.setattr(module, "time", clock)
        monkeypatch.setattr(module, "pause_start", clock.sleep)
    return clock


def os_error(number):
    return OSError(number, os.strerror(number))


@pytest.mark.parametrize("pause", ["node", "errors", "blocked"])
def test_meeting_outlasts_a_pause_of_an_hour(tmp_path, clock, capsys, pause):
    board, step = board_of(tmp_path), step_of(0, 2, may_be_alone=pause != "node")
    stored = (
        clock.failing(board.names, StoreError("timed out")) if pause == "errors" else board.names
    )

    def names():
        if pause == "blocked":
            clock.now_s = max(clock.now_s, HOUR_S)
        if clock.now_s > HOUR_S + 10:
            board.write(f"hello.{step.key}.1.0.late")
        return stored()

    board.names = names
    assert meeting.gather(step, [board]).nodes == {"n.0", "late"}
    assert pause == "blocked" or 55 <= capsys.readouterr().err.count("waiting for rank 1") <= 61


@pytest.mark.parametrize("number", [errno.EDQUOT, errno.EROFS])
def test_board_that_refuses_ends_the_start(tmp_path, clock, number):
    board = board_of(tmp_path)
    met = meeting.gather(step_of(0, 1), [board])
    board.write = clock.failing(board.write, os_error(number))
    met.post("invitation", "cold", "address")
    with pytest.raises(CkptfsError, match=os.strerror(number)):
        meeting.gather(step_of(0, 2), [board])
    with pytest.raises(CkptfsError, match=os.strerror(number)):
        met.pause(WaitNotice(0), "a node", 1)
    assert clock.now_s < 30


def test_lasting_error_of_the_filesystem_ends_the_start(tmp_path, clock):
    """A hard mount waits, so an error is its answer. The job without ckptfs would fail at once."""
    board = board_of(tmp_path)
    board.names = clock.failing(board.names, os_error(errno.ESTALE))
    with pytest.raises(CkptfsError, match="Stale"):
        meeting.gather(step_of(0, 2), [board])
    with pytest.raises(StoreFailed):
        patiently(clock.failing(dict, StoreFailed("Stale file handle")))
    assert 200 < clock.now_s < 400


def test_invitation_outlasts_an_outage(tmp_path, clock):
    board, notice = board_of(tmp_path), WaitNotice(0)
    met = meeting.gather(step_of(0, 1), [board])
    board.write = clock.failing(board.write, StoreError("timed out"))
    met.post("invitation", "warm", "address")
    while not met.posted("invitation"):
        met.pause(notice, "a node", 2)
    assert met.read("invitation", "warm") == "address"


@pytest.mark.parametrize(
    ("error", "timeout_s"),
    [
        (StoreRefused("access denied"), HOUR_S),
        (StoreError(os.strerror(errno.EDQUOT)), HOUR_S),
        (StoreError("timed out"), 10),
    ],
)
def test_refusal_or_own_timeout_ends_the_wait(clock, error, timeout_s):
    with pytest.raises(StoreError):
        patiently(clock.failing(dict, error), timeout_s)
    assert clock.now_s < 15


@with_mount
def test_ram_counts_after_an_outage_of_an_hour(site, clock, monkeypatch):
    monkeypatch.setattr(start_waits, "RETRY_S", 60)
    kill(at_risk(site, "a"))
    (index,) = site.nodes["a"].run_dir.glob("job-*/index")
    run, store = RunDir(index.parent.name, index.parents[1]), DirectoryStore(str(site.store))
    wait_until(lambda: not run.is_live(), "the release of the killed mount's lock")
    store.read = clock.failing(store.read, StoreError("timed out"))
    assert patiently(partial(catch_up, run, store)) == ""
    assert clock.now_s >= HOUR_S


BLOCKED = """import os
from mount.run.node import processes
from mount.run.node import start_waits
start_waits.NOTICE_S = start_waits.SIGNAL_LOOK_S = 0.1
processes.block_signals()
with start_waits.watched_start("/fsx"):
    os.read(0, 1)
"""


def test_blocked_start_speaks_and_takes_a_signal():
    pipes = {"stdin": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", BLOCKED], text=True, **pipes) as process:
        assert "waiting for the store /fsx" in process.stderr.readline()
        process.send_signal(signal.SIGUSR1)
        process.terminate()
        assert process.wait(DEADLINE_S) == 128 + signal.SIGTERM


@long
@with_mount
def test_signal_ends_a_start_whose_store_hangs(site):
    share = SlowDirectory(site.base / "share", os.getuid())
    try:
        task = site.start("true", "--durable", str(share.path), "--nodes", "2", "--node-rank", "0")
        wait_until(lambda: list(share.on_server.glob("*/jobs-*/hello.*")), "the hello")
        os.kill(share._server.pid, signal.SIGSTOP)
        time.sleep(2 * meeting.POLL_S)
        os.kill(task.process.pid, signal.SIGTERM)
        task.until_printed("SIGTERM before the command has started")
    finally:
        os.kill(share._server.pid, signal.SIGCONT)
        share.close()
    assert task.wait() == 128 + signal.SIGTERM


def stop_after_joining(site):
    """Returns the founder of a warm start, and the other node, which is stopped once it has mounted."""
    kill(at_risk(site, "ab"))
    tasks = dict(zip("ab", read_on(site, "ab"), strict=True))
    wait_until(lambda: list(site.board.glob("invitation.*.warm")), "the invitation")
    offers = [RamOffer.parse(note.name.split(".", 2)[2]) for note in site.board.glob("offer.*")]
    founder = tasks.pop(plan_start(offers, "a").founder)
    os.kill(founder.process.pid, signal.SIGSTOP)
    wait_until(lambda: list(site.board.glob("back.*")), "the second mount")
    (other,) = tasks.values()
    other.signal_all(signal.SIGSTOP)
    os.kill(founder.process.pid, signal.SIGCONT)
    return founder, other


@long
@with_mount
@with_etcd
def test_start_stays_warm_while_a_node_is_paused(site):
    founder, other = stop_after_joining(site)
    time.sleep(130)
    other.signal_all(signal.SIGCONT)
    assert WARM in finds([founder, other], "1 2")
    assert founder.whole_output.count("waiting for") >= 2


@long
@with_mount
@with_etcd
def test_death_of_a_node_ends_the_start_and_keeps_the_ram(site):
    founder, other = stop_after_joining(site)
    other.kill_all()
    assert founder.wait() and "has died during the start" in founder.output
    assert WARM in finds(read_on(site, "ab", step=2), "1 2")
