"""A late part is sent again, and no other part is."""

import os
import random
from collections import Counter
from functools import partial
from types import SimpleNamespace

import pytest
import trio
import trio.testing

from fs.storage.base import ObjectChanged, StoreError
from fs.storage.body import FileBody
from fs.storage.part_requests import PartRequests
from fs.storage.repeats import ANSWERS_PER_REPEAT, MAX_SAVED_REPEATS
from fs.storage.request_metrics import MeteredStore
from fs.threads import for_each
from tests.support.virtual import processes

SLOTS, PART_S = 8, 0.4
BUCKET, DIRECTORY = SimpleNamespace(), SimpleNamespace(keys_in=None)


@pytest.fixture
def send(monkeypatch):
    """Returns a function that sends parts. *seconds_of* gets the number of a part and of its request."""
    monkeypatch.setattr(trio.to_thread, "run_sync", processes.run_sync)

    def send(count, seconds_of, store=BUCKET, size_of=lambda number: 1):
        sent = SimpleNamespace(requests=Counter(), etags={}, bodies={}, running=0, most=0)

        def put(number, body):
            sent.requests[number] += 1
            attempt = sent.requests[number]
            sent.bodies[number, attempt] = body
            sent.running += 1
            sent.most = max(sent.most, sent.running)
            processes.block_on(trio.sleep, seconds_of(number, attempt))
            sent.running -= 1
            return f"{number}.{attempt}"

        async def send_all():
            requests = PartRequests(store, trio.CapacityLimiter(SLOTS))

            async def send_one(number):
                new_body = partial(FileBody, -1, 0, size_of(number))
                sent.etags[number] = await requests.send(partial(put, number), new_body)

            await for_each(range(count), send_one, count if store is DIRECTORY else SLOTS)
            sent.took_s = trio.current_time()

        async def main():
            worker = processes.Worker(None)
            async with trio.open_nursery() as nursery:
                await nursery.start(worker.run)
                await worker.call(send_all)
                worker.kill()

        trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
        sent.repeats = sent.requests.total() - count
        return sent

    return send


def test_a_late_part_is_sent_again(send):
    sent = send(32, lambda *request: 5 if request == (31, 1) else PART_S)
    assert (sent.repeats, sent.etags[31]) == (1, "31.2")
    assert sent.took_s < 4 * PART_S + 1.1
    assert [request for request, body in sent.bodies.items() if body.is_abandoned] == [(31, 1)]


def test_the_etag_of_the_repeat_counts_also_if_it_comes_last(send):
    sent = send(32, lambda number, attempt: 1.2 * attempt if number == 31 else PART_S)
    assert (sent.repeats, sent.etags[31]) == (1, "31.2")


def test_the_very_first_part_is_sent_again_too(send):
    sent = send(16, lambda *request: 60 if request == (0, 1) else PART_S)
    assert sent.repeats == 1
    assert sent.took_s < 2


def test_a_store_that_is_always_slow_gets_no_repeats(send):
    rng = random.Random(0)
    assert not send(400, lambda *request: rng.uniform(20, 30)).repeats


def test_a_store_that_becomes_slow_gets_few_repeats(send):
    sent = send(400, lambda number, attempt: PART_S if number < 100 else 30)
    assert 0 < sent.repeats <= MAX_SAVED_REPEATS + 2


def test_requests_that_hang_are_bounded(send):
    sent = send(2000, lambda number, attempt: 3600 if (number % 20, attempt) == (0, 1) else PART_S)
    assert SLOTS < sent.most <= 3 * SLOTS
    assert sent.repeats <= 2000 / ANSWERS_PER_REPEAT


def test_a_larger_part_may_take_longer(send):
    def size_of(number):
        return 8 if number == 31 else 1

    assert not send(32, lambda number, _: PART_S * size_of(number), size_of=size_of).repeats


def test_a_directory_gets_no_repeats(send):
    sent = send(32, lambda number, attempt: 60 if number == 31 else PART_S, DIRECTORY)
    assert (sent.repeats, sent.most) == (0, SLOTS)


def test_an_abandoned_body_yields_no_bytes(tmp_path):
    (tmp_path / "file").write_bytes(bytes(1 << 20))
    body = FileBody(fd := os.open(tmp_path / "file", os.O_RDONLY), 0, 1 << 20)
    assert body.read()
    body.is_abandoned = True
    with pytest.raises(ObjectChanged):
        body.read()
    os.close(fd)
    with pytest.raises(ObjectChanged):
        body.read()


@pytest.mark.parametrize("is_abandoned", [False, True])
def test_only_a_wanted_part_shows_an_outage(is_abandoned):
    def put_part(key, upload_id, number, body):
        body.is_abandoned = is_abandoned
        raise StoreError("timed out")

    store = MeteredStore(SimpleNamespace(put_part=put_part))
    with pytest.raises(StoreError):
        store.put_part("key", "upload", 1, FileBody(-1, 0, 1))
    assert (store.failing() is None) == is_abandoned
