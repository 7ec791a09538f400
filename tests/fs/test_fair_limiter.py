"""The slots for requests, as several runs share them."""

import random

import pytest
import trio
import trio.testing

from fs.fair_limiter import FairLimiter, Run, current_run

SLOTS = 4


def play(main):
    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


async def request(limiter, run, length_s):
    current_run.set(run)
    async with limiter:
        assert limiter.borrowed_tokens <= 2 * SLOTS
        await trio.sleep(length_s)


def test_a_save_does_not_wait_for_the_requests_of_a_copy():
    async def main():
        limiter = FairLimiter(SLOTS)
        async with trio.open_nursery() as copy:
            for _ in range(20):
                copy.start_soon(request, limiter, Run("data"), 60)
            await trio.sleep(10)
            assert limiter.borrowed_tokens == SLOTS
            async with trio.open_nursery() as save:
                for _ in range(3 * SLOTS):
                    save.start_soon(request, limiter, Run("sft", is_saving=True), 1)
            assert trio.current_time() == 13

    play(main)


@pytest.mark.parametrize("seed", range(10))
def test_each_request_ends_and_returns_its_slot(seed):
    rng = random.Random(seed)

    async def impatient(limiter):
        await trio.sleep(rng.randrange(30))
        with trio.move_on_after(rng.choice([0, 1, 3, float("inf")])):
            run = Run(rng.choice(["a", "b", "c", None]), rng.random() < 0.5)
            await request(limiter, run, rng.choice([0, 1, 20]))

    async def main():
        first = FairLimiter(SLOTS)
        limiters = first, FairLimiter(SLOTS, beside=first)
        with trio.fail_after(10_000):
            async with trio.open_nursery() as nursery:
                for _ in range(200):
                    nursery.start_soon(impatient, rng.choice(limiters))
        assert not any(limiter.borrowed_tokens or limiter.is_shared for limiter in limiters)

    play(main)
