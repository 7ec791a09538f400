"""The order in which a node sends the parts of several files."""

import random
from types import SimpleNamespace

import pytest
import trio
import trio.testing

from fs.storage.base import StoreError
from fs.storage.retry import StoreCaller
from fs.threads import for_each
from replicator.cluster.transport.messages import FileOrder
from replicator.writeback.cluster.file_uploader import FileUploader
from replicator.writeback.cluster.order_messages import OrderReport

TRANSFERS, PARTS = 8, 40


def ends_of_files(count: int, slow_s: dict[tuple[int, int], float]) -> list[float]:
    """Returns when each file is sent. A part takes a second, unless *slow_s* has its file and number."""
    caller, ends_s = StoreCaller(trio.CapacityLimiter(TRANSFERS)), {}

    async def upload_part(order: FileOrder, number: int) -> str:
        async with caller.limiter:
            await trio.sleep(slow_s.get((order.ino, number), 1))
        return str(number)

    versions = SimpleNamespace(upload_part=upload_part)
    uploader = FileUploader(versions, None, caller, None, lambda: False, None)

    async def send(ino: int) -> None:
        await trio.sleep(ino / 1000)
        order = FileOrder(ino, 1, key="k", upload_id="u", part_bytes=1)
        etags = await uploader.send_parts(order, PARTS, OrderReport())
        assert etags == tuple(map(str, range(1, PARTS + 1)))
        ends_s[ino] = trio.current_time()

    clock = trio.testing.MockClock(autojump_threshold=0)
    trio.run(for_each, range(1, count + 1), send, count, clock=clock)
    return [ends_s[ino] for ino in sorted(ends_s)]


def test_a_slow_answer_does_not_hold_up_the_next_file():
    slow, following = ends_of_files(2, {(1, PARTS): 100})
    assert slow > 100
    assert following < 2 * PARTS / (TRANSFERS - 1) + 2


def test_files_end_one_after_the_other():
    first, second, third = ends_of_files(3, {})
    # parts end in rounds of a second, within which trio chooses the order at random
    assert round(second - first) >= 3 and round(third - second) >= 3
    assert third < 3 * PARTS / TRANSFERS + 1


@pytest.mark.parametrize("do_others_pass", [True, False])
def test_slow_down_backs_off_only_while_no_part_passes(do_others_pass, monkeypatch):
    monkeypatch.setattr(random.Random, "uniform", lambda rng, low, high: high)
    caller, asked_s = StoreCaller(trio.CapacityLimiter(2)), []

    async def upload_part(order: FileOrder, number: int) -> str:
        if number == 1:
            asked_s.append(trio.current_time())
            if len(asked_s) < 8:
                raise StoreError("UploadPart: SlowDown (HTTP 503)")
        await trio.sleep(0.1 if do_others_pass else 1000)
        return "etag"

    versions = SimpleNamespace(upload_part=upload_part)
    uploader = FileUploader(versions, None, caller, None, lambda: False, None)
    order = FileOrder(1, 1, key="k", upload_id="u", part_bytes=1)
    clock = trio.testing.MockClock(autojump_threshold=0)
    trio.run(uploader.send_parts, order, 500, OrderReport(), clock=clock)
    assert (asked_s[-1] < 10) == do_others_pass
