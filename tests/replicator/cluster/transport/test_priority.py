"""Transfers to other nodes go before uploads, and do not starve them."""

import os
from pathlib import Path

import pytest
import trio
import trio.testing

from fs.storage.checksums import digest
from replicator.cluster.transport.messages import Fetch, FileOrder
from replicator.priority import (
    BUSY_GAP_S,
    BYTES_PER_PART,
    GAP_S,
    PAUSE_S,
    POLL_S,
    STALL_S,
    PeerPriority,
)
from tests.replicator.cluster.transport.test_peers import FILE_VERSION, INO, MIB, Holder


def starts_of_parts(
    piece_s: float,
    pieces: int,
    until_s: float,
    piece_bytes: int = 0,
    *,
    has_spare_cores: bool = True,
    part_bytes: int = 0,
) -> list[float]:
    """Returns when parts of 0.1 s begin, while *pieces* of *piece_s* are sent to another node."""
    priority, starts_s = PeerPriority(lambda: has_spare_cores), []

    async def serve() -> None:
        for _ in range(pieces):
            with priority.serving_peer():
                await trio.sleep(piece_s)
            priority.note_request(INO, piece_bytes, expects_more=False)

    async def main() -> None:
        with trio.move_on_after(until_s):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(serve)
                await trio.testing.wait_all_tasks_blocked()
                while True:
                    await priority.wait_for_turn(part_bytes)
                    starts_s.append(trio.current_time())
                    await trio.sleep(0.1)

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    return starts_s


def test_uploads_begin_when_the_replica_is_sent() -> None:
    assert 1.0 < starts_of_parts(0.1, 10, 3)[0] <= 1.0 + GAP_S + POLL_S


def test_uploads_get_half_of_the_time_beside_endless_copies() -> None:
    starts_s = starts_of_parts(0.1, 10_000, 20 * PAUSE_S)
    assert len(starts_s) * 0.1 == pytest.approx(10 * PAUSE_S, rel=0.05)


def test_fast_copies_leave_a_share_to_uploads() -> None:
    starts_s = starts_of_parts(0.1, 100, 3, BYTES_PER_PART // 8)
    assert starts_s == pytest.approx([0.8, 1.6, 2.4], abs=2 * POLL_S)


def test_larger_parts_take_no_larger_share() -> None:
    starts_s = starts_of_parts(0.1, 100, 3, BYTES_PER_PART // 8, part_bytes=2 * BYTES_PER_PART)
    assert starts_s == pytest.approx([0.8, 2.4], abs=2 * POLL_S)


def test_copies_that_need_all_cores_leave_no_share() -> None:
    starts_s = starts_of_parts(0.1, 20, 3, BYTES_PER_PART // 8, has_spare_cores=False)
    assert starts_s[0] == pytest.approx(2 + BUSY_GAP_S, abs=2 * POLL_S)


def test_uploads_do_not_wait_for_a_stalled_transfer() -> None:
    starts_s = starts_of_parts(60, 1, 10)
    assert starts_s[0] <= STALL_S + POLL_S
    assert len(starts_s) > 90


class SlowLink:
    """Needs 0.3 s for each piece of a file."""

    peer = "b"

    async def send(self, message: object) -> None:
        pass

    async def send_file(self, fd: int, offset: int, count: int) -> None:
        await trio.sleep(0.3)


@pytest.mark.parametrize(
    ("size", "rate_bytes_s", "waits"), [(MIB, 0, True), (MIB // 2, 0, False), (MIB, 1e9, False)]
)
def test_part_waits_only_for_large_unlimited_transfers(
    tmp_path: Path, size: int, rate_bytes_s: float, waits: bool
) -> None:
    a = Holder(tmp_path, os.urandom(MIB))
    a.service.rate_bytes_s = rate_bytes_s
    upload_id = a.store.start("key", {}, MIB)
    part = FileOrder(INO, FILE_VERSION, digest(a.data), "key", upload_id, MIB)
    clock = trio.testing.MockClock()

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(a.service._answer, SlowLink(), Fetch(INO, FILE_VERSION, 0, size))
            await trio.testing.wait_all_tasks_blocked()
            if waits:
                clock.autojump_threshold = 0.05
            assert await a.service.upload_part(part, 1)
            assert (trio.current_time() >= 0.3) == waits
            nursery.cancel_scope.cancel()

    trio.run(main, clock=clock)


class FastLink(SlowLink):
    async def send_file(self, fd: int, offset: int, count: int) -> None:
        await trio.sleep(0.01)


@pytest.mark.parametrize(("fetched_mib", "pause_s"), [(4, STALL_S), (8, GAP_S), (2, GAP_S)])
def test_uploads_wait_for_the_rest_of_a_first_copy(tmp_path, fetched_mib, pause_s) -> None:
    a = Holder(tmp_path, bytes(8 * MIB + 100))

    async def main() -> None:
        for offset in range(0, fetched_mib, 4):
            fetch = Fetch(INO, FILE_VERSION, offset * MIB, min(4, fetched_mib) * MIB)
            await a.service._answer(FastLink(), fetch)
        sent_s = trio.current_time()
        await a.sender.priority.wait_for_turn()
        assert pause_s - 1e-6 <= trio.current_time() - sent_s <= pause_s + POLL_S + 1e-6

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
