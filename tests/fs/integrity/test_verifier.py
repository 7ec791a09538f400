"""Tests of fs.integrity.verifier with copies damaged in memory and in a directory used as object store."""

import errno
import os
import threading
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio

from fs.errors import FsError
from fs.integrity.stable_file import Finding
from fs.integrity.verifier import Verifier
from fs.storage.base import ObjectStore, StoreError
from fs.storage.checksums import hash_file
from fs.storage.directory.store import DirectoryStore
from fs.types import ROOT_INO
from tests.fs.storage.lib import let_attempts_finish
from tests.support.nodes.discovery_node import DiscoveryNode, filled
from tests.support.nodes.durable_node import MIB, OP, DurableNode, run
from tests.support.nodes.memory_store import MemoryStore
from tests.support.nodes.store_faults import Call, FaultPlan
from tests.support.waiting import DEADLINE_S

BLOCK = 8 * MIB


def verifier(node: DurableNode, timeout_s: float = 60.0) -> Verifier:
    copies = SimpleNamespace(
        is_clean=lambda ino: node.differences.is_clean(ino), is_remote=lambda ino: False
    )
    return Verifier(node.transfer, copies, timeout_s=timeout_s)


def flip(path: Path, offset: int) -> None:
    """Flips one bit without changing size or timestamps."""
    before = path.stat()
    with open(path, "r+b") as file:
        file.seek(offset)
        byte = file.read(1)[0]
        file.seek(offset)
        file.write(bytes([byte ^ 4]))
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


class NodeAndStore:
    """A node with a directory as its object store, whose files tests can damage."""

    def __init__(self, tmp_path: Path) -> None:
        self.store_path = tmp_path / "tier"
        self.store_path.mkdir()
        self.node = DurableNode(tmp_path / "node", DirectoryStore(str(self.store_path)))

    async def saved(self, path: str, data: bytes) -> int:
        ino = await self.node.write(path, data)
        async with self.node.running():
            await self.node.drained()
        return ino

    def in_memory(self, ino: int) -> Path:
        return self.node.arena.root / "data" / str(ino)

    def evict(self, ino: int) -> None:
        with self.node.index.transaction():
            self.node.index.set_cached(ino, 0, 0)
        self.node.arena.remove(ino)

    async def verify(self, ino: int) -> Finding:
        return await verifier(self.node).verify(ino)


@pytest.fixture
def pair(tmp_path: Path) -> NodeAndStore:
    return NodeAndStore(tmp_path)


def data_of(size: int) -> bytes:
    return os.urandom(min(size, MIB)) * -(-size // MIB) if size else b""


@pytest.mark.parametrize("size", [0, 1, BLOCK, 2 * BLOCK + 12345])
def test_intact_copies_pass(pair: NodeAndStore, size: int) -> None:
    async def main() -> None:
        data = data_of(size)[:size]
        ino = await pair.saved("f", data)
        await pair.node.link("f", "other name")
        async with pair.node.running():
            await pair.node.drained()
        progress: list[tuple[int, int]] = []
        finding = await verifier(pair.node).verify(
            ino, lambda done, all_: progress.append((done, all_))
        )
        assert finding == ("ok", "")
        if size:
            assert progress[-1] == (size, size)
            assert len(progress) == 3 * -(-size // BLOCK)  # memory and two objects
            assert [done for done, _ in progress] == sorted(done for done, _ in progress)
        pair.evict(ino)
        assert await pair.verify(ino) == ("ok", "")

    run(main)


@pytest.mark.parametrize("offset", [0, BLOCK - 1, BLOCK, 2 * BLOCK + 99])
def test_a_flipped_bit_in_memory_is_found(pair: NodeAndStore, offset: int) -> None:
    async def main() -> None:
        ino = await pair.saved("f", data_of(2 * BLOCK + 100)[: 2 * BLOCK + 100])
        flip(pair.in_memory(ino), offset)
        finding = await pair.verify(ino)
        assert finding.outcome == "damaged"
        begin = offset // BLOCK * BLOCK
        range_text = f"{begin}+{min(BLOCK, 2 * BLOCK + 100 - begin)}"
        assert finding.text == f"memory: checksum mismatch at {range_text}"

    run(main)


def test_blocks_in_memory_are_hashed_once(
    pair: NodeAndStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If the progress callback raised RuntimeError in the threads of hash_file, all blocks would be hashed again."""
    calls: list[int] = []

    def watched(fd: int, size: int, *, stop: Callable[[], bool]) -> object:
        def counted() -> bool:
            calls.append(threading.get_ident())
            return stop()

        return hash_file(fd, size, stop=counted)

    async def main() -> None:
        ino = await pair.saved("f", data_of(3 * BLOCK))
        monkeypatch.setattr("fs.integrity.verifier.hash_file", watched)
        assert (await pair.verify(ino)).outcome == "ok"

    run(main)
    assert len(calls) == 3


@pytest.mark.parametrize("cached", [True, False])
def test_a_flipped_bit_in_an_object_is_found(pair: NodeAndStore, cached: bool) -> None:
    async def main() -> None:
        ino = await pair.saved("f", data_of(2 * BLOCK + 100)[: 2 * BLOCK + 100])
        if not cached:
            pair.evict(ino)
        flip(pair.store_path / "f", BLOCK + 7)
        finding = await pair.verify(ino)
        assert finding.outcome == "damaged"
        assert finding.text == f"file://{pair.store_path}/f: checksum mismatch at {BLOCK}+{BLOCK}"

    run(main)


def test_each_name_of_a_file_is_checked(pair: NodeAndStore) -> None:
    async def main() -> None:
        ino = await pair.saved("f", b"bytes")
        await pair.node.link("f", "g")
        async with pair.node.running():
            await pair.node.drained()
        (pair.store_path / "g").unlink()
        finding = await pair.verify(ino)
        assert finding.outcome == "damaged"
        assert finding.text.startswith(f"file://{pair.store_path}/g: ")
        assert finding.text.endswith("no such object")

    run(main)


@pytest.mark.parametrize(
    ("spoil", "reason"),
    [
        (
            lambda pair, ino: (pair.store_path / "f").write_bytes(b"others"),
            "replaced by another program",
        ),
        (lambda pair, ino: (pair.store_path / "f").unlink(), "no such object"),
        (lambda pair, ino: pair.in_memory(ino).unlink(), "the backing file is missing"),
        (lambda pair, ino: os.truncate(pair.in_memory(ino), 2), "2 of 6 bytes"),
        (lambda pair, ino: os.truncate(pair.in_memory(ino), 7), "7 of 6 bytes"),
    ],
)
def test_missing_and_truncated_copies_are_damaged(
    pair: NodeAndStore, spoil: Callable[[NodeAndStore, int], None], reason: str
) -> None:
    async def main() -> None:
        ino = await pair.saved("f", b"stored")
        spoil(pair, ino)
        finding = await pair.verify(ino)
        assert finding.outcome == "damaged"
        assert reason in finding.text

    run(main)


def test_a_file_that_is_not_uploaded_is_not_damaged(pair: NodeAndStore) -> None:
    async def main() -> None:
        ino = await pair.node.write("f", b"new")
        finding = await pair.verify(ino)
        assert finding.outcome == "ok"
        assert "not uploaded" in finding.text
        pair.evict(ino)
        pair.node.differences.is_clean = lambda ino: True  # type: ignore[method-assign]
        finding = await pair.verify(ino)
        assert (finding.outcome, finding.text) == ("damaged", "no copy exists")

    run(main)


def test_a_file_open_for_writing_is_not_verified(pair: NodeAndStore) -> None:
    async def main() -> None:
        ino = await pair.saved("f", b"stored")
        fh = await pair.node.vfs.open(ino, os.O_WRONLY, OP)
        pair.node.store_bytes(ino, b"half")
        finding = await pair.verify(ino)
        assert finding.outcome == "changed"
        await pair.node.vfs.flush(fh)
        await pair.node.vfs.release(fh)
        async with pair.node.running():
            await pair.node.drained()
        assert (await pair.verify(ino)).outcome == "ok"

    run(main)


def test_only_existing_regular_files_can_be_verified(pair: NodeAndStore) -> None:
    async def main() -> None:
        for ino, code in ((ROOT_INO, errno.EINVAL), (4000, errno.ESTALE)):
            with pytest.raises(FsError) as error:
                await pair.verify(ino)
            assert error.value.errno == code

    run(main)


# a failing store, and files that change meanwhile


def make_blocking_plan(operation: str) -> tuple[FaultPlan, threading.Event, threading.Event]:
    """Returns a plan that blocks the first such call, an event that reports the call, and an event that releases it."""
    held, go = threading.Event(), threading.Event()

    def decide(call: Call, when: str) -> None:
        if call.operation == operation and when == "before" and not held.is_set():
            held.set()
            assert go.wait(DEADLINE_S)

    return FaultPlan(decide), held, go


@pytest.mark.parametrize("what", ["rename", "rewrite", "unlink", "chmod"])
@pytest.mark.parametrize("at", ["head", "read_into"])
def test_a_file_that_changes_meanwhile_is_not_damaged(tmp_path: Path, what: str, at: str) -> None:
    store = MemoryStore()

    async def main() -> None:
        node = DurableNode(tmp_path, store)
        async with node.running():
            ino = await node.write("f", b"bytes")
            await node.drained()
            store.plan, held, go = make_blocking_plan(at)
            findings: list[Finding | FsError] = []

            async def verify() -> None:
                try:
                    findings.append(await verifier(node).verify(ino))
                except FsError as error:
                    findings.append(error)

            async with trio.open_nursery() as nursery:
                nursery.start_soon(verify)
                assert await trio.to_thread.run_sync(held.wait, 10)
                if what == "rename":
                    await node.rename("f", "g")
                elif what == "rewrite":
                    await node.write("f", b"other bytes")
                elif what == "unlink":
                    await node.unlink("f")
                else:
                    await node.chmod("f", 0o600)
                await node.drained()
                node.vfs.sweep()
                node.vfs.sweep()
                go.set()
            [finding] = findings
            if isinstance(finding, FsError):
                assert what == "unlink"
                assert finding.errno == errno.ESTALE
            else:
                assert finding.outcome == ("changed" if what == "unlink" else "ok"), finding
        node.close()

    run(main)


def test_an_attribute_update_in_progress_is_not_damage(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The object already has a new ETag, but the node has not recorded it yet."""
    store = MemoryStore()
    copied, go = threading.Event(), threading.Event()
    copy = store.copy

    def copy_late(source: str, key: str, meta: Mapping[str, str], *etags: str | None) -> str:
        copy(source, key, meta, *etags)
        store._objects[key] = store._objects[key]._replace(etag="another")
        copied.set()
        assert go.wait(DEADLINE_S)
        return "another"

    monkeypatch.setattr(store, "copy", copy_late)

    async def main() -> None:
        node = DurableNode(tmp_path, store)
        async with node.running():
            ino = await node.write("f", b"bytes")
            await node.drained()
            await node.chmod("f", 0o600)
            assert await trio.to_thread.run_sync(copied.wait, 10)
            assert (await verifier(node).verify(ino)).outcome == "changed"
            go.set()
            await node.drained()
            assert (await verifier(node).verify(ino)).outcome == "ok"
        node.close()

    run(main)


def test_an_unreachable_store_is_not_damage(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    store = MemoryStore()

    async def main() -> None:
        node = DurableNode(tmp_path, store)
        async with node.running():
            ino = await node.write("f", b"bytes")
            await node.drained()
        store.plan.fail("read_into", times=2)
        store.plan.fail("head", times=2)
        assert (await verifier(node).verify(ino)).outcome == "ok"
        store.plan.fail("", times=-1, error=StoreError("503 SlowDown"))
        let_attempts_finish(monkeypatch)
        finding = await verifier(node, timeout_s=0.3).verify(ino)
        assert finding.outcome == "unknown"
        assert "503 SlowDown" in finding.text and "memory:f" in finding.text
        node.close()

    run(main)


def test_one_corrupt_transfer_is_not_damage(tmp_path: Path) -> None:
    store = MemoryStore()

    async def main() -> None:
        node = DurableNode(tmp_path, store)
        async with node.running():
            ino = await node.write("f", b"bytes")
            await node.drained()
        store.plan.flip(2, key="f", times=1)
        assert (await verifier(node).verify(ino)).outcome == "ok"
        store.plan.flip(2, key="f", times=-1)
        assert (await verifier(node).verify(ino)).outcome == "damaged"
        node.close()

    run(main)


def test_objects_of_other_programs_have_no_checksums(tmp_path: Path) -> None:
    store = filled({"f": b"by others"})

    async def main() -> None:
        node = DiscoveryNode(tmp_path, store)
        async with node.running():
            found = await node.find("f")
            assert found is not None
            finding = await verifier(node).verify(found.ino)
            assert finding.outcome == "ok"
            assert "no checksums" in finding.text
            assert await node.read("f") == b"by others"
            finding = await verifier(node).verify(found.ino)
            assert finding.outcome == "ok"
            flip(node.arena.root / "data" / str(found.ino), 3)
            finding = await verifier(node).verify(found.ino)
            assert finding.outcome == "damaged"
            assert "differs from this node's copy" in finding.text
        node.close()

    run(main)


def test_memory_is_bounded_and_ranges_are_read_in_parallel(tmp_path: Path) -> None:
    """40 MiB are read through a few buffers in parallel."""
    store: ObjectStore = MemoryStore()
    size = 5 * BLOCK
    at_once = most = 0
    lock = threading.Lock()
    read_into = store.read_into

    def watched(key: str, offset: int, buffer: memoryview, etag: str | None) -> None:
        nonlocal at_once, most
        with lock:
            at_once += 1
            most = max(most, at_once)
            assert len(buffer) <= BLOCK
        time.sleep(0.02 if offset else 0.1)  # the first range arrives last
        read_into(key, offset, buffer, etag)
        with lock:
            at_once -= 1

    async def main() -> None:
        node = DurableNode(tmp_path, store)
        async with node.running():
            ino = await node.write("f", data_of(size))
            await node.drained()
        store.read_into = watched  # type: ignore[method-assign]
        assert (await verifier(node).verify(ino)).outcome == "ok"
        assert 1 < most <= 3
        node.close()

    run(main)
