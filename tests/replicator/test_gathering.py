"""Changes wait for each other only during a burst."""

import pytest
import trio
import trio.testing

from replicator.etcd import DELIVERED_AT_ONCE
from replicator.gathering import GATHER_S, PROMPT_DELIVERIES, Gathering


def run(main):
    trio.run(main, Gathering(), clock=trio.testing.MockClock(autojump_threshold=0))


async def pauses(gathering, count, keys=1):
    times_s = []
    for _ in range(count):
        began_s = trio.current_time()
        await gathering.pause(keys)
        times_s.append(round(trio.current_time() - began_s, 6))
    return times_s


def test_only_a_burst_is_delayed():
    async def main(gathering):
        for _ in range(2):
            expected = [0] * (PROMPT_DELIVERIES - 1) + [GATHER_S] * 50
            assert await pauses(gathering, len(expected)) == expected
            assert await pauses(gathering, 5, DELIVERED_AT_ONCE) == [0] * 5
            await trio.sleep(PROMPT_DELIVERIES * GATHER_S)
        for _ in range(100):
            assert await pauses(gathering, 1) == [0]
            await trio.sleep(GATHER_S)

    run(main)


def test_a_caller_that_waits_ends_the_pause():
    async def hurry(gathering):
        await trio.sleep(GATHER_S / 4)
        with gathering.hurrying():
            await trio.sleep(GATHER_S)

    async def main(gathering):
        await pauses(gathering, 50)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(hurry, gathering)
            assert await pauses(gathering, 3) == pytest.approx([GATHER_S / 4, 0, 0])
        assert max(await pauses(gathering, 5)) == GATHER_S

    run(main)
