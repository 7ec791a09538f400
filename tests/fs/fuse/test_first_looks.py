"""Which requests wait for a recovery."""

import os
import subprocess
import threading
import time
from types import SimpleNamespace

import pytest
import trio
import trio.testing

from fs.fuse.exits import age_s
from fs.fuse.first_looks import FirstLooks
from fs.fuse.hot_directories import EVIDENCE, HotDirectories


def looks_with(wait, hot=None):
    """The number of each request is its thread."""
    calls = SimpleNamespace(pid_of=lambda request: request, hot=hot or HotDirectories())
    return FirstLooks(calls, SimpleNamespace(prefix="{}/".format), wait)


def test_a_process_asks_once_for_each_directory_whichever_thread_looks():
    asked = []

    async def wait(key):
        asked.append(key)

    async def main():
        looks = looks_with(wait)
        other_thread = await trio.to_thread.run_sync(threading.get_native_id)
        for thread in (os.getpid(), os.getpid(), other_thread, 0):
            for directory in (1, 2):
                await looks.note(directory, thread)
        assert asked == ["1/", "2/"]
        await looks.note(1, os.getppid())
        assert asked == ["1/", "2/", "1/"]

    trio.run(main, clock=trio.testing.MockClock())


@pytest.mark.parametrize(
    ("wait_s", "pause_s", "second_age_s", "asks"),
    [(0.2, 0.01, 5, 1), (0.2, 0.01, 0.1, 2), (0.2, 0.21, 5, 2), (3, 0.3, 5, 2)],
    ids=["another rank", "a younger process", "later", "later after a long wait"],
)
def test_processes_that_come_in_turns_share_an_answer_if_it_is_theirs_too(
    monkeypatch, wait_s, pause_s, second_age_s, asks
):
    asked = []

    async def wait(key):
        asked.append(key)
        await trio.sleep(wait_s)

    async def main():
        looks = looks_with(wait)
        await looks.note(1, os.getpid())
        await trio.sleep(pause_s)
        await looks.note(1, os.getppid())

    monkeypatch.setattr("fs.fuse.first_looks.age_s", lambda process: second_age_s)
    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    assert len(asked) == asks


def test_a_process_also_asks_for_the_path_that_the_kernel_has_cached():
    asked, hot = [], HotDirectories()

    async def wait(key):
        asked.append(key)

    async def main():
        looks = looks_with(wait, hot)
        for parent, directory in [(1, 2), (2, 3)] * EVIDENCE:
            hot.note_lookup(parent, directory)
            hot.timeout_s(directory, valid_s=1)
        await looks.note(3, os.getpid())
        assert asked == ["1/", "2/", "3/"]
        await hot.expire()
        await looks.note(3, os.getppid())
        assert asked[3:] == ["3/"]

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def test_the_age_of_a_process_is_never_too_high():
    began_s = time.clock_gettime(time.CLOCK_BOOTTIME)
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        time.sleep(0.05)
        assert 0.03 < age_s(child.pid) <= time.clock_gettime(time.CLOCK_BOOTTIME) - began_s
    assert age_s(child.pid) == 0


def test_processes_that_come_together_wait_for_one_answer():
    asked, passed = [], []

    async def main():
        answered = trio.Event()

        async def wait(key):
            asked.append(key)
            await answered.wait()

        async def look(pid):
            await looks.note(1, pid)
            passed.append(pid)

        looks = looks_with(wait)
        async with trio.open_nursery() as nursery:
            for pid in (os.getpid(), os.getppid()):
                nursery.start_soon(look, pid)
            await trio.testing.wait_all_tasks_blocked()
            assert (asked, passed) == (["1/"], [])
            answered.set()
        assert (len(asked), len(passed)) == (1, 2)

    trio.run(main)


def test_a_signal_to_one_process_lets_no_other_one_pass():
    asked, first = [], trio.CancelScope()

    async def wait(key):
        asked.append(key)
        await trio.sleep(60)

    async def look(looks):
        with first:
            await looks.note(1, os.getpid())

    async def main():
        looks, first.deadline = looks_with(wait), 2
        async with trio.open_nursery() as nursery:
            nursery.start_soon(look, looks)
            await trio.sleep(1)
            await looks.note(1, os.getppid())
        assert (len(asked), trio.current_time()) == (2, 62)

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
