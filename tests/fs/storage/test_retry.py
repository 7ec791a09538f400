"""Waits between retries."""

import random
from unittest import mock

import pytest
import trio
import trio.testing

from fs.storage.base import StoreError, StoreRefused
from fs.storage.retry import Backoff, KeyRefused, StoreCaller, until_answered
from tests.support.mock_clock import run_on_mock_clock


def test_waits_grow_to_a_limit_with_full_jitter() -> None:
    waits = [Backoff(random.Random(seed)) for seed in range(200)]
    for attempt in range(12):
        found = [backoff.next_s() for backoff in waits]
        bound_s = min(30.0, 0.2 * 2**attempt)
        assert max(found) <= bound_s
        assert max(found) > bound_s * 0.9
        assert min(found) < bound_s * 0.1


def test_refused_calls_are_retried_rarely() -> None:
    backoff = Backoff(random.Random(1))
    found = [backoff.next_s(refused=True) for _ in range(12)]
    assert found[0] <= 2.0
    assert all(30.0 <= wait_s <= 60.0 for wait_s in found[5:])


def test_success_after_a_refusal_retries_all_others() -> None:
    """After somebody creates the bucket or mounts the disk, all waiting calls continue at once, not a minute later."""
    refuses = True
    done_s: list[float] = []

    def call() -> None:
        if refuses:
            raise StoreRefused("no such bucket")

    async def one(caller: StoreCaller, key: str) -> None:
        await caller.call(key, "storing", call)
        done_s.append(trio.current_time())

    async def main() -> None:
        nonlocal refuses
        caller = StoreCaller(trio.CapacityLimiter(4))
        async with trio.open_nursery() as nursery:
            for number in range(8):
                nursery.start_soon(one, caller, str(number))
            await trio.sleep(600)
            assert len(caller.troubles) == 8
            refuses = False
        assert not caller.troubles
        assert max(done_s) - min(done_s) < 1.0
        assert min(done_s) < 661.0

    run_on_mock_clock(main)


def test_successful_part_does_not_hide_that_another_fails() -> None:
    def refuse() -> None:
        raise StoreRefused("expired")

    async def main() -> None:
        caller = StoreCaller(trio.CapacityLimiter(4))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(caller.call, "model", "uploading part 2 of", refuse)
            await trio.sleep(1)
            await caller.call("model", "uploading part 1 of", lambda: None)
            assert caller.troubles["model"].reason == "expired"
            nursery.cancel_scope.cancel()
        assert not caller.troubles

    run_on_mock_clock(main)


def test_retries_still_wait_after_a_refusal_has_ended() -> None:
    errors: list[StoreError] = []

    def call() -> None:
        if errors:
            raise errors.pop()

    async def main() -> None:
        caller = StoreCaller(trio.CapacityLimiter(4))
        for error in (StoreRefused("expired"), StoreError("slow down")):
            errors.append(error)
            began_s = trio.current_time()
            await caller.call("model", "uploading", call)
            assert trio.current_time() > began_s

    run_on_mock_clock(main)


def test_refused_key_is_set_aside_until_it_is_due() -> None:
    def refuse() -> None:
        raise StoreRefused("denied")

    async def main() -> None:
        caller = StoreCaller(trio.CapacityLimiter(4))
        for key in "abc":
            with pytest.raises(KeyRefused):
                await caller.attempt(key, "uploading", refuse)
            assert caller.refusal(key) == "denied"
        caller.forget_refusals(lambda key: key != "c")
        assert caller.refusal("b") and list(caller.troubles) == ["a", "b"]
        caller.accept("a")
        assert not caller.refusal("b") and caller.troubles["b"].permanent

    trio.run(main, clock=trio.testing.MockClock())


@pytest.mark.parametrize(
    ("error", "requests"),
    [
        (StoreError("head: SlowDown (HTTP 503)"), 4),
        (StoreError("put: InternalError (HTTP 500)"), 4),
        (StoreError("put: connection refused"), 1),
        (StoreRefused("put: NotImplemented (HTTP 501)"), 1),
    ],
)
def test_a_start_repeats_only_what_a_busy_store_has_turned_away(monkeypatch, error, requests):
    monkeypatch.setattr("fs.storage.retry.START_RETRY_S", 0)
    request = mock.Mock(side_effect=error)
    with pytest.raises(StoreError):
        until_answered(request, 60, lambda: None)
    assert request.call_count == requests
