"""The calls of a job after a pause, on a virtual clock. test_paused_owner.py has real jobs."""

import errno

import pytest
import trio
import trio.testing

from fs.errors import FsError
from fs.safety_times import GAP_S, OVERDUE_S
from fs.storage.base import StoreError
from fs.storage.owner import release_ended
from mount.node.others import pauses
from mount.system.run_dir import RunDir
from tests.fs.storage.test_job_claim import job
from tests.support.nodes.memory_store import MemoryStore

HOUR_S = 3600


class Job:
    def __init__(self, base):
        self.store, self.run = MemoryStore(), RunDir("job", base)
        self.paused_s = self.answer_s = 0
        self.is_down = False
        self.run.path.mkdir()
        self.ownership = job(self.store, "own")
        self.pauses = pauses.Pauses(self.run.path, self.ownership)

    async def ask_store(self, function, **_):
        if self.is_down:
            raise StoreError("down")
        function()
        await trio.sleep(self.answer_s)

    def lose_store(self):
        release_ended(self.store, "own")
        job(self.store, "other")

    async def open_s(self):
        """Returns how long a call waits, up to an hour."""
        began_s = trio.current_time()
        with trio.move_on_after(HOUR_S / 10):
            await self.pauses.wait()
            return trio.current_time() - began_s
        return HOUR_S

    async def fails(self):
        with pytest.raises(FsError) as error:
            await self.open_s()
        assert (error.value.errno, self.run.successor()) == (errno.EIO, "other")


@pytest.fixture
def play(tmp_path, monkeypatch):
    own = Job(tmp_path)
    monkeypatch.setattr(pauses, "_now_s", lambda: trio.current_time() + own.paused_s)
    monkeypatch.setattr(pauses, "run_in_thread", own.ask_store)

    async def main(story):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(own.pauses.run)
            await trio.sleep(OVERDUE_S + 0.5)
            await story(own)
            nursery.cancel_scope.cancel()

    return lambda story: trio.run(main, story, clock=trio.testing.MockClock(autojump_threshold=0))


def test_calls_wait_for_the_store_only_after_a_pause(play):
    async def story(own):
        own.is_down = True
        assert (await own.open_s(), own.run.successor()) == (0, "")
        own.paused_s += OVERDUE_S
        assert (await own.open_s(), own.run.successor()) == (HOUR_S, None)
        own.is_down, own.answer_s = False, 3 * GAP_S  # a slow answer is no further pause
        assert await own.open_s() <= own.answer_s + pauses.POLL_S
        assert (await own.open_s(), own.run.successor()) == (0, "")

    play(story)


def test_first_call_after_a_pause_finds_the_successor(play):
    async def story(own):
        own.paused_s += OVERDUE_S
        own.lose_store()
        await own.fails()
        release_ended(own.store, "other")
        await own.fails()

    play(story)


def test_answer_from_before_a_second_pause_does_not_count(play):
    async def story(own):
        own.paused_s, own.answer_s = OVERDUE_S, 5
        await trio.sleep(2)
        own.paused_s += OVERDUE_S
        own.lose_store()
        await own.fails()

    play(story)


def test_job_that_was_cut_off_stops_at_its_next_renewal(play):
    async def story(own):
        own.lose_store()
        own.ownership.look()
        await trio.sleep(pauses.POLL_S)
        assert own.run.successor() == "other"
        await own.fails()

    play(story)
