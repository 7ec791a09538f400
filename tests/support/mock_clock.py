"""Runs trio on a clock that jumps whenever all tasks wait, for code that uses threads.

A task that waits for a real thread would let the clock jump too, by as much as the machine is slow.
"""

import contextlib
from unittest import mock

import trio
import trio.testing


async def _run_inline(function, *arguments, limiter=None, abandon_on_cancel=False):
    await trio.lowlevel.checkpoint()
    async with limiter or contextlib.nullcontext():
        return function(*arguments)


def run_on_mock_clock(main, *arguments):
    with mock.patch.object(trio.to_thread, "run_sync", _run_inline):
        return trio.run(main, *arguments, clock=trio.testing.MockClock(autojump_threshold=0))
