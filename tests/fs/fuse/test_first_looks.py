"""Which requests wait for a recovery."""

import os
import threading
from types import SimpleNamespace

import trio
import trio.testing

from fs.fuse.first_looks import FirstLooks


def looks_with(wait):
    """The number of each request is its thread."""
    calls = SimpleNamespace(pid_of=lambda request: request)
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

    trio.run(main)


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
