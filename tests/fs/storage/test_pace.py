"""The rate of parts after the store has asked for fewer."""

import pytest
import trio
import trio.testing

from fs.storage.pace import BURST_S, STEP_HALVINGS, Pace
from fs.threads import for_each

SLOW_DOWN = "UploadPart: SlowDown (HTTP 503)"


def play(story):
    return trio.run(story, clock=trio.testing.MockClock(autojump_threshold=0))


def test_a_burst_of_slow_downs_counts_once():
    async def story():
        pace = Pace(128)
        for _ in range(128):
            pace.note_error(SLOW_DOWN)
        assert pace.halvings == pytest.approx(STEP_HALVINGS)
        await trio.sleep(BURST_S)
        pace.note_error(SLOW_DOWN)
        assert pace.halvings > 1.5 * STEP_HALVINGS

    play(story)


@pytest.mark.parametrize(("halvings", "parts", "last_s"), [(0, 16, 0), (2, 16, 3.75), (2, 1, 0)])
def test_slowed_parts_begin_at_even_intervals(halvings, parts, last_s):
    async def story():
        pace, starts_s = Pace(16), []

        async def send(number):
            async with pace.part():
                starts_s.append(trio.current_time())
                pace.slow_to(halvings)
                await trio.sleep(1)

        await send(0)
        pace.slow_to(halvings)
        await for_each(range(parts), send, parts)
        assert starts_s[-1] - 1 == pytest.approx(last_s, abs=0.1)

    play(story)
