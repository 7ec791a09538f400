"""The calls of a job after a pause, on a virtual clock. test_paused_owner.py has real jobs."""

import errno
import os
import time
from types import SimpleNamespace

import msgspec
import pytest
import trio
import trio.testing

from fs.errors import FsError
from fs.safety_times import BEAT_S, GAP_S, OVERDUE_S
from fs.storage.boards import DirectoryBoard
from fs.storage.owner import release_ended
from mount.node.others import pauses
from mount.protocol.answers import ImportAnswer
from mount.run.claiming.turns import JobStart, Phase
from mount.system.shared_state import SESSION_FILE
from tests.fs.storage.test_shared_claim import job
from tests.support.nodes.memory_store import MemoryStore

HOUR_S = 3600


class Job:
    """*stored*: the names that the store has, and the mount has not seen."""

    def __init__(self, path):
        self.board, self.store, self.stored, self.paused_s = (
            DirectoryBoard(path),
            MemoryStore(),
            set(),
            0,
        )
        self.ownership = job(self.store, "own")
        (path / SESSION_FILE).write_text("own")
        paths = SimpleNamespace(key=lambda _, name: name.decode())
        self.pauses = pauses.Pauses(self.board, path, self.ownership, paths, self, is_fresh=True)

    async def ask(self, request, retry_s, user):
        return ImportAnswer(is_added=request.keys[0] in self.stored)

    async def beat(self, view, phase=Phase.RUNNING):
        name = f"{'bare' if phase is Phase.BARE else 'start'}.0.{view}"
        self.board.write(name, msgspec.json.encode(JobStart(view, phase=phase, view=view)).decode())
        while True:
            os.utime(self.board.path / name, (time.time() - HOUR_S - trio.current_time(),) * 2)
            await trio.sleep(BEAT_S)

    async def mkdir_s(self, name=b"task"):
        """Returns how long a claim takes, up to an hour."""
        began_s = trio.current_time()
        with trio.move_on_after(HOUR_S / 10):
            await self.pauses.claim(1, name, is_new=True)
            return trio.current_time() - began_s
        return HOUR_S


@pytest.fixture
def play(tmp_path, monkeypatch):
    own = Job(tmp_path)

    async def call(function, **_):
        return function()

    monkeypatch.setattr(pauses, "_now_s", lambda: trio.current_time() + own.paused_s)
    monkeypatch.setattr(pauses, "run_in_thread", call)

    async def main(story):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(own.pauses.run)
            nursery.start_soon(own.beat, "own")
            await trio.sleep(OVERDUE_S + 1)
            await story(own, nursery)
            nursery.cancel_scope.cancel()

    return lambda story: trio.run(main, story, clock=trio.testing.MockClock(autojump_threshold=0))


def test_only_a_pause_delays_a_claim(play):
    async def story(own, nursery):
        own.stored.add("task")
        assert await own.mkdir_s() == 0
        own.paused_s += OVERDUE_S
        assert await own.mkdir_s() == pytest.approx(GAP_S, abs=pauses.POLL_S)
        nursery.start_soon(own.beat, "other")
        await trio.sleep(OVERDUE_S)
        assert (await own.mkdir_s(), own.ownership.warnings()) == (0, [])

    play(story)


@pytest.mark.parametrize("phase", [Phase.RUNNING, Phase.UPLOADING, Phase.BARE])
def test_paused_job_waits_for_its_successor_and_loses_its_names(play, phase):
    async def story(own, nursery):
        own.paused_s += OVERDUE_S
        async with trio.open_nursery() as successor:
            successor.start_soon(own.beat, "other", phase)
            assert await own.mkdir_s() == HOUR_S
            assert own.ownership.warnings() == [pauses.WAITING]
            successor.cancel_scope.cancel()  # it is killed, so its note stays
        own.stored.add("task")
        assert await own.mkdir_s(b"free") < OVERDUE_S
        with pytest.raises(FsError) as error:
            await own.mkdir_s()
        assert (error.value.errno, own.ownership.warnings()) == (errno.EEXIST, [])

    play(story)


@pytest.mark.parametrize(("may_return", "code"), [(True, errno.EEXIST), (False, errno.EIO)])
def test_claim_fails_after_a_successor_that_has_ended(play, may_return, code):
    async def story(own, _):
        own.paused_s += OVERDUE_S
        release_ended(own.store, "own", may_return=may_return)
        job(own.store, "other")
        own.stored.add("task")
        with pytest.raises(FsError) as error:
            await own.mkdir_s()
        assert error.value.errno == code

    play(story)
