"""The changes of a burst wait for its end, and no others wait."""

import pytest
import trio
import trio.testing

from replicator.cluster.etcd import DELIVERED_AT_ONCE
from replicator.cluster.gathering import (
    GATHER_S,
    LARGE_TOKENS,
    MAX_DELAY_S,
    PROMPT_DELIVERIES,
    Gathering,
)


def deliveries(times_s, urgent_s=None, hurried_s=3600, gathering=None):
    """Returns when each change is delivered. A change is the time at which it arrives."""
    coming, taken, delivered = list(times_s), [], []
    gathering = gathering or Gathering(lambda at_s: at_s == urgent_s)

    def poll():
        arrived = [at_s for at_s in coming if at_s <= trio.current_time()]
        del coming[: len(arrived)]
        taken.extend(arrived)
        return arrived

    async def hurry():
        await trio.sleep(hurried_s)
        with gathering.hurrying():
            await trio.sleep(GATHER_S)

    async def main():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(hurry)
            while coming:
                await trio.sleep_until(coming[0])
                await gathering.gather(poll(), poll)
                delivered.extend([trio.current_time()] * (len(taken) - len(delivered)))

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    return delivered


def burst(count, start_s=0):
    return [start_s + number / 256 for number in range(count)]


def test_rare_changes_and_short_bursts_do_not_wait():
    times_s = [*burst(PROMPT_DELIVERIES), *burst(PROMPT_DELIVERIES, 5), *range(10, 99)]
    assert deliveries(times_s) == pytest.approx(times_s)


def test_a_burst_is_delivered_after_its_end():
    (delivered_s,) = set(deliveries(times_s := burst(150))[PROMPT_DELIVERIES + 2 :])
    assert GATHER_S <= delivered_s - times_s[-1] <= 2 * GATHER_S


def test_an_endless_burst_is_delivered_each_second():
    delivered = deliveries(times_s := burst(2560))
    assert max(map(float.__sub__, delivered, times_s, strict=False)) == pytest.approx(MAX_DELAY_S)
    assert len(set(delivered)) < PROMPT_DELIVERIES + 15


def test_urgent_changes_backlogs_and_waiters_end_the_delay():
    times_s = burst(256)
    for number in range(PROMPT_DELIVERIES, 99):
        assert deliveries(times_s, times_s[number])[number] - times_s[number] < 1.01 * GATHER_S
    assert deliveries(sorted(times_s + [0.5] * DELIVERED_AT_ONCE))[128] <= 0.5 + GATHER_S
    hurried = deliveries(times_s, hurried_s=0.5)
    assert [hurried[99], hurried[140]] == pytest.approx([0.5, times_s[140]])
    assert hurried[200] > 1


def test_large_files_are_gathered_sooner_and_briefly():
    delivered = deliveries(times_s := burst(16), gathering=Gathering(lambda _: True, LARGE_TOKENS))
    assert delivered == pytest.approx(times_s[:2] + [times_s[2] + GATHER_S] * 14)


def test_changes_just_after_a_waiter_are_not_delayed():
    times_s = burst(256)
    delivered = dict(zip(times_s, deliveries(times_s, hurried_s=0.5), strict=True))
    prompt = [at_s for at_s in times_s if 0.5 <= at_s < 0.5 + 2 * GATHER_S]
    assert [delivered[at_s] for at_s in prompt] == pytest.approx(prompt)
    assert delivered[times_s[200]] > 1
