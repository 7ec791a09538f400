"""Tests of fs.integrity.scrubber: it finds damage in RAM, repairs it in place from the object store, and counts it.

Damage is a flipped bit in a backing file. Like a memory error, it does not change the timestamps.
"""

import errno
import mmap
import os
import shutil
import tempfile
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, closing
from dataclasses import replace
from pathlib import Path

import pytest
import trio

from fs.errors import FsError
from fs.integrity import scrubber as scrub
from fs.integrity import stable_file
from fs.integrity.scrubber import Scrubber
from fs.storage.base import ObjectStore, StoreError
from fs.storage.directory.store import DirectoryStore
from fs.types import ROOT_INO
from tests.fs.integrity.test_verifier import data_of, flip
from tests.fs.storage.lib import let_attempts_finish
from tests.support.nodes.durable_node import MIB, OP, DurableNode, run
from tests.support.nodes.memory_store import MemoryStore
from tests.support.nodes.store_faults import Call, FaultPlan
from tests.support.waiting import DEADLINE_S

BLOCK = 8 * MIB


class Killed(BaseException):
    """Simulates the death of the worker."""


class ScrubNode(DurableNode):
    """A node with a scrubber that has no effective rate limit by default."""

    def __init__(
        self,
        directory: Path,
        store: ObjectStore,
        *,
        rate_bytes_s: float = 1e12,
        period_s: float = 1e6,
    ) -> None:
        self.points: list[str] = []
        self.kill_at = ""
        super().__init__(directory, store, fault=self._fault)
        self.timeout_s = DEADLINE_S
        self.scrubber = self.scrubber_at(rate_bytes_s, period_s)

    def _fault(self, point: str) -> None:
        self.points.append(point)
        if point == self.kill_at:
            raise Killed(point)

    def scrubber_at(self, rate_bytes_s: float, period_s: float = 1e6) -> Scrubber:
        built = self.parts.cache.scrubber
        return Scrubber(
            replace(built._context, fault=self.transfer.fault),
            built._owner,
            rate_bytes_s=rate_bytes_s,
            period_s=period_s,
            timeout_s=self.timeout_s,
        )

    async def saved(self, path: str, data: bytes) -> int:
        ino = await self.write(path, data)
        async with self.running():
            await self.drained()
        return ino

    def backing(self, ino: int) -> Path:
        return self.arena.root / "data" / str(ino)

    def spoil(self, ino: int, *offsets: int) -> None:
        for offset in offsets:
            flip(self.backing(ino), offset)

    def times(self, ino: int) -> tuple[int, int, int, int]:
        status = self.backing(ino).stat()
        return status.st_size, status.st_mtime_ns, status.st_ino, status.st_ctime_ns

    @asynccontextmanager
    async def scrubbing(self, scrubber: Scrubber | None = None) -> AsyncIterator[None]:
        async with trio.open_nursery() as nursery:
            nursery.start_soon((scrubber or self.scrubber).run)
            yield
            nursery.cancel_scope.cancel()

    async def passed(self, scrubber: Scrubber | None = None) -> dict[str, object]:
        """Waits for the end of a pass and returns the status."""
        scrubber = scrubber or self.scrubber
        async with self.scrubbing(scrubber):
            while not scrubber.status()["last_ended_ns"]:  # noqa: ASYNC110 (no event to wait for)
                await trio.sleep(0.005)
        return scrubber.status()


@pytest.fixture(autouse=True)
def _short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fs.storage.single_flight.REFUSED_WAIT_S", 0.01)
    monkeypatch.setattr("fs.integrity.repair.MOVING_S", 0.01)
    monkeypatch.setattr(scrub, "RETRY_S", 0.01)


@pytest.fixture
def ram() -> Iterator[Path]:
    """A directory on a tmpfs for the arena of a node."""
    with tempfile.TemporaryDirectory(prefix="ckptfs-test-", dir="/dev/shm") as directory:
        yield Path(directory)


@pytest.fixture
def store(tmp_path: Path) -> DirectoryStore:
    (tmp_path / "tier").mkdir()
    return DirectoryStore(str(tmp_path / "tier"))


@pytest.fixture
def node(ram: Path, store: DirectoryStore) -> ScrubNode:
    return ScrubNode(ram, store)


@pytest.mark.parametrize("offsets", [(0,), (BLOCK - 1, BLOCK), (2 * BLOCK + 99,)])
def test_a_flipped_bit_is_repaired_in_place(node: ScrubNode, offsets: tuple[int, ...]) -> None:
    async def main() -> None:
        data = data_of(2 * BLOCK + 100)[: 2 * BLOCK + 100]
        ino = await node.saved("f", data)
        fd = os.open(node.backing(ino), os.O_RDONLY)
        with mmap.mmap(fd, len(data), prot=mmap.PROT_READ) as mapped, memoryview(mapped) as seen:
            node.spoil(ino, *offsets)
            before = node.times(ino)
            assert seen != data
            progress: list[tuple[int, int]] = []
            found = await node.scrubber.scrub(ino, lambda done, size: progress.append((done, size)))
            assert found.outcome == "repaired", found
            assert seen == data  # through a mapping from before the repair
        os.close(fd)
        assert node.times(ino) == before
        assert progress[-1] == (len(data), len(data))
        assert (await node.scrubber.scrub(ino)).outcome == "ok"
        status = node.scrubber.status()
        assert (status["damaged_files"], status["repaired_files"]) == (1, 1)
        assert status["damaged"] == []
        assert await node.find("f") == node.index.attr(ino)

    run(main)


def test_a_pass_reads_only_files_with_checksums(node: ScrubNode) -> None:
    async def main() -> None:
        inos = [await node.saved(f"f{n}", os.urandom(100_000)) for n in range(5)]
        await node.write("not uploaded", b"x" * 50)
        await node.write("empty", b"")
        node.spoil(inos[1], 5)
        node.spoil(inos[3], 99_999)
        status = await node.passed()
        assert (status["last_files"], status["last_bytes"]) == (5, 500_000)
        assert (status["damaged_files"], status["repaired_files"]) == (2, 2)
        for ino in inos:
            assert (await node.scrubber.scrub(ino)).outcome == "ok"

    run(main)


def test_only_wrong_ranges_of_a_large_block_are_replaced(
    node: ScrubNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Large files have large blocks. The copy of a block is verified as a whole; only wrong ranges are replaced."""
    monkeypatch.setattr("fs.integrity.repair.RANGE_BYTES", MIB)

    async def main() -> None:
        data = data_of(BLOCK + 5)[: BLOCK + 5]
        ino = await node.saved("f", data)
        node.spoil(ino, 3 * MIB + 1, 5 * MIB)
        assert (await node.scrubber.scrub(ino)).outcome == "repaired"
        assert node.backing(ino).read_bytes() == data
        assert node.points.count("scrub:stored") == 2

    run(main)


def test_damage_of_all_copies_is_recorded_not_repaired(
    node: ScrubNode, store: DirectoryStore, tmp_path: Path
) -> None:
    async def main() -> None:
        ino = await node.saved("d", b"stored" * 1000)
        node.spoil(ino, 7)
        flip(tmp_path / "tier" / "d", 9)
        bytes_here = node.backing(ino).read_bytes()
        for _ in range(2):
            found = await node.scrubber.scrub(ino)
            assert found.outcome == "damaged"
            assert f"file://{tmp_path}/tier/d is damaged too" in found.text
            assert node.backing(ino).read_bytes() == bytes_here
        await node.rename("d", "renamed")
        # a new worker reports it too, with the current name
        status = node.scrubber_at(1e12).status()
        assert (status["damaged_files"], status["not_repairable"]) == (1, 1)
        assert [each["key"] for each in status["damaged"]] == ["renamed"]
        # a rewritten file is no longer damaged
        await node.write("renamed", b"new")
        assert node.scrubber.status()["damaged"] == []

    run(main)


def test_repair_uses_the_object_of_another_name(
    node: ScrubNode, store: DirectoryStore, tmp_path: Path
) -> None:
    async def main() -> None:
        ino = await node.saved("a", b"stored" * 1000)
        await node.link("a", "b")
        async with node.running():
            await node.drained()
        # the two names are hard links in the store; a copy of the store separates them
        shutil.copy2(tmp_path / "tier" / "a", tmp_path / "copy").replace(tmp_path / "tier" / "a")
        flip(tmp_path / "tier" / "a", 9)
        node.spoil(ino, 7)
        assert (await node.scrubber.scrub(ino)).outcome == "repaired"
        assert node.backing(ino).read_bytes() == b"stored" * 1000

    run(main)


def test_repair_is_retried_when_the_store_answers_again(
    monkeypatch: pytest.MonkeyPatch, ram: Path
) -> None:
    store = MemoryStore()
    node = ScrubNode(ram, store)

    async def main() -> None:
        ino = await node.saved("f", b"stored")
        node.spoil(ino, 2)
        store.plan.fail("read_into", times=-1, error=StoreError("503 SlowDown"))
        let_attempts_finish(monkeypatch)
        node.timeout_s = 0.2
        impatient = node.scrubber_at(1e12)
        found = await impatient.scrub(ino)
        assert found.outcome == "damaged"
        assert "503 SlowDown" in found.text
        [damage] = impatient.status()["damaged"]
        assert not damage["lasting"]
        store.plan.clear()
        next_worker = node.scrubber_at(1e12)
        assert (await node.passed(next_worker))["repaired_files"] == 1
        assert node.backing(ino).read_bytes() == b"stored"

    run(main)


def test_corrupt_responses_are_never_written_to_memory(ram: Path) -> None:
    store = MemoryStore()
    node = ScrubNode(ram, store)

    async def main() -> None:
        ino = await node.saved("f", b"stored")
        node.spoil(ino, 2)
        spoilt = node.backing(ino).read_bytes()
        store.plan.flip(4, key="f", times=-1)
        assert (await node.scrubber.scrub(ino)).outcome == "damaged"
        assert node.backing(ino).read_bytes() == spoilt
        store.plan.clear()
        store.plan.flip(4, key="f", times=1)
        assert (await node.scrubber.scrub(ino)).outcome == "repaired"
        assert node.backing(ino).read_bytes() == b"stored"

    run(main)


# changes that are not damage


def test_scrub_skips_files_without_contents_or_checksums(node: ScrubNode) -> None:
    async def main() -> None:
        ino = await node.write("f", b"new")
        found = await node.scrubber.scrub(ino)
        assert (found.outcome, "neither uploaded" in found.text) == ("skipped", True)
        async with node.running():
            await node.drained()
        evict(node, ino)
        assert (await node.scrubber.scrub(ino)).outcome == "skipped"
        for other, code in ((ROOT_INO, errno.EINVAL), (4000, errno.ESTALE)):
            with pytest.raises(FsError) as error:
                await node.scrubber.scrub(other)
            assert error.value.errno == code

    run(main)


def evict(node: DurableNode, ino: int) -> None:
    with node.index.transaction():
        node.index.set_cached(ino, 0, 0)
    node.arena.remove(ino)


async def rewrite(node: ScrubNode, ino: int) -> None:
    await node.write("f", b"other bytes")


async def open_and_write(node: ScrubNode, ino: int) -> int:
    fh = await node.vfs.open(ino, os.O_WRONLY, OP)
    node.store_bytes(ino, b"half")
    return fh


async def mapped_stores(node: ScrubNode, ino: int) -> None:
    """Writes through a mapping, which does not change timestamps."""
    fh = await node.vfs.open(ino, os.O_RDWR, OP)
    node.spoil(ino, 3)
    await node.vfs.flush(fh)
    await node.vfs.release(fh)


async def evicted(node: ScrubNode, ino: int) -> None:
    evict(node, ino)


async def unlinked(node: ScrubNode, ino: int) -> None:
    await node.unlink("f")


MEANWHILE = [rewrite, open_and_write, mapped_stores, evicted, unlinked]


@pytest.mark.parametrize("what", MEANWHILE, ids=lambda what: what.__name__)
@pytest.mark.parametrize("at", ["reading", "fetching"])
def test_repair_does_not_overwrite_concurrent_changes(
    ram: Path, what: Callable[[ScrubNode, int], object], at: str
) -> None:
    """The file is written, mapped, evicted or deleted between the discovery of damage and its repair."""
    held, go = threading.Event(), threading.Event()

    def decide(call: Call, when: str) -> None:
        if call.operation == "read_into" and when == "after" and at == "fetching":
            held.set()
            assert go.wait(DEADLINE_S)

    store = MemoryStore()
    node = ScrubNode(ram, store)

    async def main() -> None:
        size = 3 * MIB
        ino = await node.saved("f", data_of(size))
        store.plan = FaultPlan(decide)
        node.spoil(ino, 2 * MIB)
        on_progress = held.set if at == "reading" else lambda: None
        found = []

        async def scrubbed() -> None:
            found.append(await node.scrubber.scrub(ino, lambda done, size: on_progress()))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(scrubbed)
            assert await trio.to_thread.run_sync(held.wait, 10)
            fh = await what(node, ino)  # type: ignore[misc]
            bytes_then = node.backing(ino).read_bytes() if node.backing(ino).exists() else None
            go.set()
        assert found[0].outcome in ("changed", "skipped"), found
        assert found[0].outcome == "changed" or what in (evicted, unlinked, rewrite, mapped_stores)
        after = node.backing(ino).read_bytes() if node.backing(ino).exists() else None
        assert after == bytes_then
        if fh is not None:
            await node.vfs.flush(fh)
            await node.vfs.release(fh)
        assert node.scrubber.status()["damaged"] == []
        assert node.scrubber.status()["repaired_files"] == 0

    run(main)


def test_writes_from_a_dead_mount_are_not_repaired(node: ScrubNode) -> None:
    """A process can keep a file open for writing after its mount died; the next mount does not know about it."""

    async def main() -> None:
        ino = await node.saved("f", b"stored" * 1000)
        fd = os.open(node.backing(ino), os.O_RDWR)
        with closing(mmap.mmap(fd, 4096)) as mapped:
            os.close(fd)
            assert mapped[:3] == b"sto"
            mapped[:3] = b"new"
            found = await node.scrubber.scrub(ino)
            assert found.outcome == "damaged"
            assert "outside this mount" in found.text
            assert mapped[:6] == b"newred"
        node.store_bytes(ino, b"more")  # changes the mtime, but not the metadata database
        assert "outside this mount" in (await node.scrubber.scrub(ino)).text
        assert node.backing(ino).read_bytes()[:6] == b"moreed"

    run(main)


@pytest.mark.parametrize("lost", [os.unlink, lambda path: os.truncate(path, 2)])
def test_a_missing_backing_file_is_fetched_from_the_store(
    node: ScrubNode, lost: Callable[[Path], None]
) -> None:
    async def main() -> None:
        ino = await node.saved("f", b"stored")
        fh = await node.vfs.open(ino, os.O_RDONLY, OP)
        lost(node.backing(ino))
        assert (await node.scrubber.scrub(ino)).outcome == "damaged"  # while it is open
        await node.vfs.release(fh)
        assert (await node.scrubber.scrub(ino)).outcome == "repaired"
        attr = node.index.attr(ino)
        assert attr is not None and not attr.cached
        assert not node.backing(ino).exists()

    run(main)


def test_scrubbing_changes_no_timestamps(node: ScrubNode) -> None:
    async def main() -> None:
        ino = await node.saved("f", b"stored")
        used_ns = node.transfer.open_files.last_used_ns(ino)
        before = node.backing(ino).stat()
        await node.passed()
        after = node.backing(ino).stat()
        assert (after.st_atime_ns, after.st_mtime_ns) == (before.st_atime_ns, before.st_mtime_ns)
        assert node.transfer.open_files.last_used_ns(ino) == used_ns

    run(main)


# rate and interrupted passes


def test_a_rate_of_zero_turns_passes_off(node: ScrubNode) -> None:
    async def main() -> None:
        ino = await node.saved("f", b"stored")
        node.spoil(ino, 2)
        off = node.scrubber_at(0)
        with trio.fail_after(DEADLINE_S):
            await off.run()
        assert off.status()["scrubbed_files"] == 0
        assert (await off.scrub(ino)).outcome == "repaired"  # explicit requests still work

    run(main)


def test_scrubbing_slows_down_during_transfers(ram: Path) -> None:
    node = ScrubNode(ram, MemoryStore())
    least_s = {}

    async def main() -> None:
        ino = await node.saved("f", data_of(4 * MIB))
        for busy in (False, True):
            scrubber = node.scrubber_at(160 * MIB)
            if busy:
                await node.transfer.caller.limiter.acquire_on_behalf_of("an upload")
            began_s = trio.current_time()
            await scrubber._scrub(ino, scrubber._limit_rate)
            least_s[busy] = trio.current_time() - began_s

    run(main)
    assert least_s[False] >= 0.025  # longer on a busy machine
    assert least_s[True] >= 0.025 * scrub.BUSY_DIVISOR


def test_one_pass_per_period(node: ScrubNode, monkeypatch: pytest.MonkeyPatch) -> None:
    now_ns = 10**18
    monkeypatch.setattr("fs.integrity.scrubber.time.time_ns", lambda: now_ns)
    monkeypatch.setattr("fs.integrity.scrubber.time.time", lambda: now_ns / 1e9)

    async def main() -> None:
        nonlocal now_ns
        await node.saved("f", b"stored")
        for passed_s, times in ((0, 1), (999, 1), (2, 2), (500, 2), (501, 3)):
            now_ns += passed_s * 10**9
            scrubber = node.scrubber_at(1e12, period_s=1000)
            async with node.scrubbing(scrubber):
                with trio.move_on_after(
                    0.05 if scrubber.status()["scrubbed_files"] == times else 10
                ):
                    while scrubber.status()["last_began_ns"] != now_ns:  # noqa: ASYNC110 (no event to wait for)
                        await trio.sleep(0.005)
            assert scrubber.status()["scrubbed_files"] == times, passed_s

    run(main)


def test_a_new_worker_continues_the_pass(node: ScrubNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scrub, "SAVE_INTERVAL_S", 0.0)

    async def main() -> None:
        for n in range(6):
            await node.saved(f"f{n}", os.urandom(1000))
        seen = 0

        def fault(point: str) -> None:
            nonlocal seen
            seen += point == "scrub:file"
            if seen == 4:
                raise Killed

        node.transfer.fault = fault
        with pytest.raises(BaseExceptionGroup):
            await node.passed(node.scrubber_at(1e12))
        node.transfer.fault = lambda point: None
        status = await node.passed(node.scrubber_at(1e12))
        assert status["last_files"] == 6
        assert status["scrubbed_files"] == 6

    run(main)


POINTS = [
    "scrub:found",
    "scrub:listed",
    "scrub:fetched",
    "scrub:stored",
    "scrub:repaired",
    "scrub:done",
]


@pytest.mark.parametrize("point", POINTS)
def test_a_new_worker_finishes_an_interrupted_repair(
    ram: Path, store: DirectoryStore, point: str
) -> None:
    async def main() -> None:
        data = data_of(BLOCK + 3 * MIB)
        node = ScrubNode(ram, store)
        ino = await node.saved("f", data)
        node.spoil(ino, 2 * MIB, 3 * MIB, BLOCK + 1)
        before = node.times(ino)
        node.kill_at = point
        with pytest.raises(Killed):
            await node.scrubber.scrub(ino)
        node.close()
        after = ScrubNode(ram, store)
        after.vfs.recover([], fresh_mount=True)
        assert after.times(ino) == before
        status = await after.passed()
        assert after.backing(ino).read_bytes() == data
        assert after.times(ino) == before
        assert status["damaged"] == []
        assert (status["damaged_files"], status["repaired_files"]) == (1, 1)
        assert after.durable.is_saved("")  # repairs create no new versions
        after.close()

    run(main)


def test_all_crash_points_are_tested(node: ScrubNode) -> None:
    async def main() -> None:
        ino = await node.saved("f", b"stored")
        node.spoil(ino, 2)
        await node.scrubber.scrub(ino)
        assert {point for point in node.points if point.startswith("scrub:")} == set(POINTS)

    run(main)


def test_block_sizes_are_multiples_of_chunks() -> None:
    assert BLOCK % stable_file.CHUNK_BYTES == 0
