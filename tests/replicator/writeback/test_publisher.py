"""Tests of writeback.publisher: the object store is consistent at each moment, and finally matches the filesystem."""

import contextlib
import errno
import functools
import itertools
import json
import os
import random
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import trio

from fs.errors import FsError
from fs.metadata.catalog import LocalCatalog
from fs.metadata.store_identity import adopt, record_untracked_mount
from fs.policy.rules import Policy, Rule
from fs.posix.vfs import Vfs
from fs.storage.base import MANIFESTS, StoreError
from fs.storage.checksums import digest
from fs.storage.object_metadata import parse_metadata
from fs.storage.retry import UploadProblem
from fs.types import RENAME_EXCHANGE, Change
from replicator.writeback.change_notices import find_unrecorded
from replicator.writeback.context import TransferSizes
from replicator.writeback.transfer.multipart import MultipartUpload
from tests.support.nodes.durable_node import MIB, OP, DurableNode, contents, run
from tests.support.nodes.memory_store import MemoryStore
from tests.support.waiting import DEADLINE_S

SMALL = TransferSizes(part_bytes=1 * MIB, single_put_bytes=1 * MIB, uploads=3)


class WatchedStore:
    """An object store that calls *seen* after each visible change, and *called* before and after each call."""

    def __init__(
        self,
        store: MemoryStore,
        seen: Callable[[str, str], None] = lambda op, key: None,
        called: Callable[[str], None] = lambda point: None,
    ) -> None:
        self._store = store
        self._seen = seen
        self._called = called

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._store, name)
        if name not in ("put", "start", "put_part", "complete", "abort", "copy", "delete"):
            return found

        def watched(key: str, *args: Any) -> Any:
            self._called(f"{name} before")
            result = found(key, *args)
            if name in ("put", "complete", "delete") and not key.startswith(MANIFESTS):
                self._seen(name, key)
            elif name == "copy":
                self._seen(name, args[0])
            self._called(f"{name} after")
            return result

        return watched


def small_store() -> MemoryStore:
    store = MemoryStore()
    store.limits = store.limits._replace(min_part_bytes=1)
    return store


@pytest.fixture
def store() -> MemoryStore:
    return small_store()


def test_all_types_of_files_are_uploaded(tmp_path: Path, store: MemoryStore) -> None:
    async def main() -> None:
        node = DurableNode(tmp_path, store, sizes=SMALL)
        async with node.running():
            await node.mkdir("run")
            await node.mkdir("run/empty")
            large = random.Random(1).randbytes(5 * MIB + 17)
            await node.write("run/small", b"content")
            await node.write("run/large", large)
            await node.write("run/nothing", b"")
            await node.symlink("run/link", b"../elsewhere/\xff")
            await node.link("run/small", "run/second")
            await node.chmod("run/small", 0o640)
            await node.drained()
        assert contents(store) == await node.tree()
        info = store.head("run/large")
        known = parse_metadata(info.meta, info.size)
        attr = await node.find("run/large")
        assert attr is not None and known.digests is not None
        assert (known.kind, known.mode, known.mtime_ns) == ("file", 0o644, attr.mtime_ns)
        assert known.version == attr.version
        assert known.digests.block(0) == digest(large[: known.digests.block_bytes])
        small = store.head("run/small")
        assert parse_metadata(small.meta, small.size).mode == 0o640
        assert parse_metadata(store.head("run/").meta, 0).kind == "directory"
        assert parse_metadata(store.head("run/link").meta, 0).target == b"../elsewhere/\xff"
        assert list(store.uploads()) == []
        assert node.transfer.multipart_table.entries() == []
        node.close()

    run(main)


def test_changed_attributes_are_uploaded(tmp_path: Path, store: MemoryStore) -> None:
    async def main() -> None:
        node = DurableNode(tmp_path, store, sizes=SMALL)
        async with node.running():
            await node.write("f", b"x" * (3 * MIB))
            await node.mkdir("d")
            await node.drained()
            await node.chmod("f", 0o600)
            await node.chmod("d", 0o700)
            await node.drained()
        for key, mode in (("f", 0o600), ("d/", 0o700)):
            info = store.head(key)
            assert parse_metadata(info.meta, info.size).mode == mode
        assert parse_metadata(store.head("f").meta, 3 * MIB).digests is not None
        node.close()

    run(main)


def test_only_the_final_name_appears(tmp_path: Path, store: MemoryStore) -> None:
    keys: list[str] = []

    async def main() -> None:
        node = DurableNode(
            tmp_path,
            WatchedStore(store, lambda _, key: keys.append(key)),  # type: ignore[arg-type]
            sizes=SMALL,
        )
        await node.mkdir("ckpt.tmp")
        await node.write("ckpt.tmp/a", b"a")
        await node.write("ckpt.tmp/b", b"b" * (2 * MIB))
        await node.rename("ckpt.tmp", "ckpt")
        await node.write("latest.tmp", b"ckpt")
        await node.rename("latest.tmp", "latest")
        await node.write("gone", b"never seen")
        await node.unlink("gone")
        async with node.running():
            await node.drained()
        assert contents(store) == await node.tree()
        node.close()

    run(main)
    # A directory goes side by side with the last of its files.
    assert (keys[0], sorted(keys[1:-1]), keys[-1]) == ("ckpt/b", ["ckpt/", "ckpt/a"], "latest")


def test_renamed_objects_are_copied(tmp_path: Path, store: MemoryStore) -> None:
    seen: list[tuple[str, str]] = []

    async def main() -> None:
        node = DurableNode(
            tmp_path,
            WatchedStore(store, lambda op, key: seen.append((op, key))),  # type: ignore[arg-type]
            sizes=SMALL,
        )
        async with node.running():
            await node.mkdir("old")
            await node.write("old/one", b"1" * (2 * MIB))
            await node.write("old/two", b"2")
            await node.drained()
            seen.clear()
            await node.rename("old", "new")
            await node.drained()
        assert contents(store) == await node.tree()
        attr = await node.find("new/one")
        assert attr is not None
        assert node.objects.is_durable(attr.ino, attr.version)
        node.close()

    run(main)
    assert seen[0] == ("copy", "new/one")
    assert sorted(seen[1:3]) == [("copy", "new/two"), ("put", "new/")]
    assert {each for each, _ in seen[3:]} == {"delete"}


def test_an_evicted_pointer_moves_after_the_file_it_names(
    tmp_path: Path, store: MemoryStore
) -> None:
    seen: list[tuple[str, str]] = []

    async def main() -> None:
        node = DurableNode(
            tmp_path,
            WatchedStore(store, lambda op, key: seen.append((op, key))),  # type: ignore[arg-type]
            sizes=SMALL,
        )
        async with node.running():
            await node.mkdir("old")
            await node.write("old/step_1", b"weights")
            await node.write("old/latest", b"step_1")
            await node.drained()
            await node.write("old/step_1", b"newer than its pointer")
            await node.drained()
            pointer = await node.find("old/latest")
            assert pointer is not None
            with node.index.transaction():
                node.index.set_cached(pointer.ino, 0, 0)
            node.arena.remove(pointer.ino)
            await node.rename("old", "new")
            await node.drained()
        node.close()

    run(main)
    copies = [key for operation, key in seen if operation == "copy"]
    assert copies == ["new/step_1", "new/latest"]


@pytest.mark.parametrize("replaced", [True, False])
def test_a_renamed_pointer_does_not_overtake_its_checkpoint(
    tmp_path: Path, store: MemoryStore, replaced: bool
) -> None:
    """When the next checkpoint is saved, the store has the pointer only under its temporary name."""
    wrong: list[str] = []

    def seen(op: str, key: str) -> None:
        try:
            check_pointers(contents(store))
        except AssertionError as error:
            wrong.append(f"after {op} {key}: {error}")

    async def main() -> None:
        node = DurableNode(tmp_path, WatchedStore(store, seen), sizes=SMALL)  # type: ignore[arg-type]
        await node.mkdir("run")
        async with node.running():
            await node.mkdir("run/1")
            await node.write("run/1/.metadata", b"[]")
            await node.write("run/latest.tmp", b"1")
            await node.drained()
        await node.rename("run/latest.tmp", "run/latest")
        await node.mkdir("run/2")
        await node.write("run/2/.metadata", b"[]")
        if replaced:
            await node.write("run/latest.tmp", b"2")
            await node.rename("run/latest.tmp", "run/latest")
        else:
            await node.write("run/latest", b"2")
        async with node.running():
            await node.drained()
        assert contents(store) == await node.tree()
        node.close()

    run(main)
    assert not wrong, wrong[0]


@pytest.mark.usefixtures("_forced_cuts")
def test_a_rewrite_during_an_upload_uploads_both_versions(
    tmp_path: Path, store: MemoryStore
) -> None:
    """The contents of the first version are pinned, so its upload can finish."""
    seen: list[str] = []
    gate = trio.Event()

    async def main() -> None:
        def called(point: str) -> None:
            if point == "put_part after" and not gate.is_set():
                trio.from_thread.run_sync(gate.set)

        node = DurableNode(
            tmp_path,
            WatchedStore(store, lambda _, key: seen.append(key), called),  # type: ignore[arg-type]
            sizes=SMALL,
        )
        async with node.running():
            await node.write("f", b"1" * (20 * MIB))
            await gate.wait()
            await node.write("f", b"2" * (2 * MIB))
            await node.drained()
            await node.tidied()
        assert contents(store) == {"f": b"2" * (2 * MIB)}
        assert list(store.uploads()) == []
        node.close()

    run(main)
    assert seen == ["f", "f"]


def test_persist_does_not_abort_the_upload_of_an_old_version(
    tmp_path: Path, store: MemoryStore
) -> None:
    """An aborted upload would restart its round again and again. Only the change of its key makes it void."""

    def called(point: str) -> None:
        if point == "put_part before":
            # the parts together take longer than the interval between two searches for abandoned uploads
            time.sleep(0.4)

    async def main() -> None:
        node = DurableNode(tmp_path, WatchedStore(store, called=called), sizes=SMALL)  # type: ignore[arg-type]
        async with node.running():
            await node.write("f", b"1" * (12 * MIB))
            await trio.sleep(0.5)
            await node.write("f", b"2" * (3 * MIB))
            await node.durable.persist("f")
            await node.drained()
        calls = [call.operation for call in store.plan.calls if call.key == "f"]
        assert calls.count("start") == 2 and "abort" not in calls[: calls.index("start", 2)]
        assert contents(store) == {"f": b"2" * (3 * MIB)}
        node.close()

    run(main)


def test_an_upload_keeps_the_contents_when_its_round_ends(
    tmp_path: Path, store: MemoryStore
) -> None:
    async def main() -> None:
        node = DurableNode(tmp_path, store, sizes=SMALL)
        await node.write("f", b"1" * (2 * MIB))
        attr = await node.find("f")
        assert attr is not None
        pin = node.transfer.open_files.pins.pin(attr, has_writers=False)
        assert pin is not None
        upload = MultipartUpload(node.transfer, "f", attr, pin)
        pin.close()
        await node.unlink("f")
        with trio.fail_after(DEADLINE_S):
            await upload.run()
        assert upload.ready is not None
        with pytest.raises(OSError, match="Bad file descriptor"):
            os.fstat(pin.fd)
        node.close()

    run(main)


def test_uploads_leave_the_bytes_of_a_deleted_file_alone(tmp_path, store):
    async def main():
        node, data = DurableNode(tmp_path, store, sizes=SMALL), b"1" * (2 * MIB)
        await node.write("f", data)
        attr = await node.find("f")
        pins = [node.transfer.open_files.pins.pin(attr, has_writers=False) for _ in range(2)]
        await node.unlink("f")
        for key, pin in zip(("f", "link"), pins, strict=True):
            upload = MultipartUpload(node.transfer, key, attr, pin)
            await upload.run()
            store.complete(key, upload.ready.upload_id, upload.ready.parts)
            assert os.pread(pin.fd, len(data), 0) == data
            pin.close()
        assert contents(store) == {"f": data, "link": data}
        assert not node.transfer.open_files.pins.deleted_bytes()
        node.close()

    run(main)


def test_a_half_rewritten_file_is_not_uploaded(tmp_path: Path, store: MemoryStore) -> None:
    """The object store keeps the last saved version until the writer calls close or fsync."""
    seen: list[bytes] = []

    async def main() -> None:
        node = DurableNode(
            tmp_path,
            WatchedStore(store, lambda _, key: seen.append(contents(store)[key])),  # type: ignore[arg-type]
            sizes=SMALL,
        )
        async with node.running():
            for size in (1000, 3 * MIB):
                before = b"1" * size
                ino = await node.write("f", before)
                await node.drained()
                fh = await node.vfs.open(ino, os.O_WRONLY | os.O_TRUNC, OP)
                node.store_bytes(ino, b"half")
                await trio.sleep(0.2)
                assert contents(store) == {"f": before}
                node.store_bytes(ino, b"2" * size)
                await node.vfs.fsync(fh)
                await node.drained()
                assert contents(store) == {"f": b"2" * size}
                await node.vfs.setattr(ino, Change(size=2 * size), OP)  # ftruncate
                await trio.sleep(0.2)
                assert contents(store) == {"f": b"2" * size}
                await node.vfs.flush(fh)
                await node.vfs.release(fh)
                await node.drained()
                assert contents(store) == {"f": b"2" * size + bytes(size)}
        node.close()

    run(main)
    assert len(seen) == 6


def test_exchanged_names_are_uploaded(tmp_path: Path, store: MemoryStore) -> None:
    async def main() -> None:
        node = DurableNode(tmp_path, store, sizes=SMALL)
        async with node.running():
            await node.write("a", b"a")
            await node.write("b", b"bb")
            await node.mkdir("d")
            await node.drained()
            await node.rename("a", "b", RENAME_EXCHANGE)
            await node.drained()
            assert contents(store) == {"a": b"bb", "b": b"a", "d/": b""}
            await node.rename("a", "d", RENAME_EXCHANGE)
            await node.drained()
        assert contents(store) == {"a/": b"", "b": b"a", "d": b"bb"}
        node.close()

    run(main)


def test_a_path_too_long_for_an_object_key_is_refused(tmp_path: Path, store: MemoryStore) -> None:
    async def main() -> None:
        node = DurableNode(tmp_path, store)
        path = ""
        for _ in range(4):
            path += "d" * 250
            await node.mkdir(path)
            path += "/"
        for make in (node.mkdir(path + "e" * 20), node.write(path + "f" * 21, b"")):
            with pytest.raises(FsError, match="1024"):
                await make
        await node.write(path + "f" * 20, b"")
        await node.mkdir("longer" * 20)
        with pytest.raises(FsError):
            await node.rename("d" * 250, "longer" * 20 + "/" + "d" * 250)
        assert await node.find(path + "f" * 20) is not None, "nothing was moved"
        node.close()

    run(main)


def test_failed_uploads_are_retried_until_they_succeed(tmp_path: Path) -> None:
    store = small_store()
    failures = itertools.count()
    rng = random.Random(7)

    async def main() -> None:
        def called(point: str) -> None:
            if rng.random() < 0.4:
                next(failures)
                raise StoreError("503 SlowDown (injected)")

        node = DurableNode(tmp_path, WatchedStore(store, called=called), sizes=SMALL)  # type: ignore[arg-type]
        async with node.running():
            await node.mkdir("d")
            for number in range(6):
                await node.write(f"d/{number}", bytes([number]) * (number * MIB // 2))
            await node.rename("d", "e")
            with trio.fail_after(DEADLINE_S):
                while not node.durable.is_saved(""):
                    node.publisher.retry_now()
                    await trio.sleep(0.02)
        assert contents(store) == await node.tree()
        assert node.transfer.caller.troubles == {}
        node.close()

    run(main)
    assert next(failures) > 3


def test_a_deleted_file_frees_memory_while_its_upload_fails(
    tmp_path: Path, store: MemoryStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("replicator.writeback.staging.parts.ABANDON_AFTER_NS", 10**8)

    def called(point: str) -> None:
        raise StoreError("503 SlowDown (injected)")

    async def main() -> None:
        node = DurableNode(tmp_path, WatchedStore(store, called=called), sizes=SMALL)  # type: ignore[arg-type]
        pins = node.transfer.open_files.pins
        async with node.running():
            await node.write("f", b"1" * (3 * MIB))
            with trio.fail_after(DEADLINE_S):
                while not node.transfer.caller.troubles:  # noqa: ASYNC110
                    await trio.sleep(0.01)
                await node.unlink("f")
                assert pins.deleted_bytes() >= 3 * MIB
                while pins.deleted_bytes():  # noqa: ASYNC110
                    await trio.sleep(0.01)
        node.close()

    run(main)


def test_local_errors_during_an_upload_are_retried(tmp_path: Path, store: MemoryStore) -> None:
    """A full metadata tmpfs or a bug must not stop the worker, because it also serves the mount."""
    failing = {"upload:named", "upload:part", "commit:begun", "commit:visible", "commit:finished"}

    def fault(point: str) -> None:
        if point in failing:
            failing.remove(point)
            raise FsError(errno.ENOSPC, "the metadata tmpfs is full (injected)")

    async def main() -> None:
        node = DurableNode(tmp_path, store, sizes=SMALL)
        node.transfer.fault = fault
        async with node.running():
            await node.write("small", b"s")
            await node.write("large", b"l" * (3 * MIB))
            await node.drained()
            await node.tidied()
        assert contents(store) == await node.tree()
        node.close()

    run(main)
    assert not failing


def test_changes_made_without_an_object_store_are_uploaded(
    tmp_path: Path, store: MemoryStore
) -> None:
    async def main() -> None:
        node = DurableNode(tmp_path, store, sizes=SMALL)
        adopt(node.index, store.describe())
        await node.mkdir("d")
        for name in ("moved", "gone", "changed", "same"):
            await node.write(f"d/{name}", name.encode())
        async with node.running():
            await node.drained()
        await node.write("d/waiting", b"w")
        record_untracked_mount(node.index)
        plain = Vfs(node.index, LocalCatalog(node.index), node.transfer.open_files)
        node.vfs = plain
        await node.rename("d/moved", "d/elsewhere")
        await node.unlink("d/gone")
        await node.write("d/changed", b"other bytes")
        await node.chmod("d/same", 0o600)
        await node.rename("d", "e")
        node.close()

        node = DurableNode(tmp_path, store, sizes=SMALL)
        find_unrecorded(node.index, node.differences, node.transfer.open_files)
        async with node.running():
            await node.drained()
        assert contents(store) == await node.tree()
        assert parse_metadata(store.head("e/same").meta, 4).mode == 0o600
        assert find_unrecorded(node.index, node.differences, node.transfer.open_files) == 0, (
            "a change was not recorded"
        )
        assert node.durable.is_saved("")
        node.close()

    run(main)


def test_a_large_upload_does_not_delay_others(tmp_path: Path, store: MemoryStore) -> None:
    """Other directories are uploaded meanwhile, and so is a synced log beside it, or a file with such a rule."""
    may_finish = threading.Event()

    def called(point: str) -> None:
        if point == "complete before":
            assert may_finish.wait(DEADLINE_S)

    async def main() -> None:
        policy = Policy([Rule("one/new", fsync="durable")])
        node = DurableNode(tmp_path, WatchedStore(store, called=called), sizes=SMALL, policy=policy)  # type: ignore[arg-type]
        for directory in ("one", "two"):
            await node.mkdir(directory)
        replaced = await node.write("one/log", b"1")
        async with node.running():
            await node.drained()
            await node.write("one/large", b"l" * (3 * MIB))
            while not node.publisher.progress().uploading:  # noqa: ASYNC110
                await trio.sleep(0.01)
            await node.write("two/small", b"s")
            new = await node.write("one/new", b"n")
            await node.write("one/log", b"2")
            with trio.fail_after(DEADLINE_S):
                for ino in (new, replaced):
                    await node.durable.until_durable(ino)
                while "two/small" not in contents(store):  # noqa: ASYNC110
                    await trio.sleep(0.01)
            assert contents(store)["one/log"] == b"2"
            assert "one/large" not in contents(store)
            may_finish.set()
            await node.drained()
        node.close()

    run(main)


@pytest.mark.parametrize("top", ["", "run/"])
def test_checkpoints_become_durable_despite_slow_uploads(
    tmp_path: Path, store: MemoryStore, top: str
) -> None:
    """Each upload takes four times as long as the interval between saves, and the job keeps one checkpoint."""
    pointed: list[str] = []

    def seen(op: str, key: str) -> None:
        found = contents(store)
        check_pointers(found)
        latest = found.get(f"{top}latest", b"").decode()
        if latest and latest not in pointed:
            pointed.append(latest)

    async def main() -> None:
        node = DurableNode(tmp_path, WatchedStore(store, seen), sizes=SMALL)  # type: ignore[arg-type]
        if top:
            await node.mkdir(top.rstrip("/"))
        store.plan.delay(0.2, "put_part", times=-1)
        async with node.running():
            for step in itertools.count():
                if len(pointed) >= 4:
                    break
                assert step < 400, "the newest durable checkpoint does not advance"
                name = f"step_{step}"
                await node.mkdir(top + name)
                await node.write(f"{top}{name}/__0_0.distcp", step.to_bytes(2) * MIB)
                await node.write(f"{top}{name}/.metadata", b'["__0_0.distcp"]')
                await node.write(f"{top}latest.tmp", name.encode())
                await node.rename(f"{top}latest.tmp", f"{top}latest")
                if step:
                    for each in (".metadata", "__0_0.distcp"):
                        await node.unlink(f"{top}step_{step - 1}/{each}")
                    await node.rmdir(f"{top}step_{step - 1}")
                await trio.sleep(0.05)
            store.plan.clear()
            await node.drained()
        assert contents(store) == await node.tree()
        node.close()

    run(main)


# consistency at every moment


def check_pointers(found: dict[str, bytes]) -> None:
    """Checks that all files named by `.metadata` and `latest` exist. Raises AssertionError."""
    for key, data in found.items():
        if key.endswith("/.metadata"):
            directory = key.rpartition("/")[0]
            for name in json.loads(data):
                assert f"{directory}/{name}" in found, f"{key} names {name}: {sorted(found)}"
        if key.endswith("latest"):
            directory = key.removesuffix("latest") + data.decode()
            assert f"{directory}/.metadata" in found, f"{key} names {directory}: {sorted(found)}"


class Job:
    """A training job that saves, deletes and rewrites checkpoints like frameworks do."""

    def __init__(self, node: DurableNode, rng: random.Random) -> None:
        self.node = node
        self.rng = rng
        self.step = 0
        self.kept: list[str] = []

    async def pause(self) -> None:
        """Sometimes waits long enough for an upload to become visible."""
        if self.rng.random() < 0.3:
            await trio.sleep(self.rng.random() * 0.1)

    async def save(self) -> None:
        self.step += 1
        name = f"run/checkpoint-{self.step}"
        atomic = self.rng.random() < 0.5
        directory = name + ".tmp" if atomic else name
        await self.node.mkdir(directory)
        names = [f"__{rank}_0.distcp" for rank in range(self.rng.randint(1, 3))]
        for each in names:
            size = self.rng.choice([100, MIB // 2, 2 * MIB + 5])
            await self.node.write(f"{directory}/{each}", self.rng.randbytes(16) * (size // 16))
        await self.node.write(f"{directory}/.metadata.tmp", json.dumps(names).encode())
        await self.pause()
        await self.node.rename(f"{directory}/.metadata.tmp", f"{directory}/.metadata")
        if atomic:
            await self.node.rename(directory, name)
        await self.point_to(f"checkpoint-{self.step}")
        self.kept.append(name)

    async def point_to(self, target: str) -> None:
        if self.rng.random() < 0.5:
            await self.node.write("run/latest", target.encode())
        else:
            await self.node.write("run/.latest.new", target.encode())
            await self.pause()
            await self.node.rename("run/.latest.new", "run/latest")

    async def rotate(self) -> None:
        if len(self.kept) < 2:
            return
        oldest = self.kept.pop(0)
        attr = await self.node.find(oldest)
        assert attr is not None
        rows = self.node.vfs.catalog.scan(attr.ino, 0, 100)
        names = sorted(row.name.decode() for row in rows)  # ".metadata" first
        for name in names:
            await self.node.unlink(f"{oldest}/{name}")
        await self.node.rmdir(oldest)

    async def log(self) -> None:
        await self.node.write("run/log", self.rng.randbytes(64) * self.rng.randint(0, 40000))

    async def chmod(self) -> None:
        if self.kept:
            await self.node.chmod(self.rng.choice(self.kept) + "/.metadata", 0o600)

    async def do_random_step(self) -> None:
        steps = [self.save, self.save, self.rotate, self.log, self.chmod]
        await self.rng.choice(steps)()


@pytest.mark.parametrize("seed", range(8))
def test_the_bucket_is_consistent_at_every_moment(tmp_path: Path, seed: int) -> None:
    store = small_store()
    rng = random.Random(seed)

    async def main() -> None:
        wrong: list[str] = []

        def seen(op: str, key: str) -> None:
            try:
                check_pointers(contents(store))
            except AssertionError as error:
                wrong.append(f"after {op} {key}: {error}")

        node = DurableNode(tmp_path, WatchedStore(store, seen), sizes=SMALL)  # type: ignore[arg-type]
        await node.mkdir("run")
        job = Job(node, rng)
        async with node.running():
            for _ in range(14):
                await job.do_random_step()
                if rng.random() < 0.5:
                    await trio.sleep(rng.random() * 0.05)
                if rng.random() < 0.1:
                    await node.drained()
            await node.drained()
        assert not wrong, wrong[0]
        assert contents(store) == await node.tree()
        node.close()

    run(main)


class Killed(BaseException):
    """Simulates kill -9: no handler catches it."""


async def _story(node: DurableNode) -> None:
    """Uploads, renames, rewrites and deletes files. The worker is killed at each step."""
    await node.mkdir("d")
    await node.write("d/small", b"small")
    await node.write("d/large", b"L" * (3 * MIB + 1))
    await node.drained()
    await node.rename("d", "e")
    await node.write("e/large", b"M" * (2 * MIB + 1))
    await node.chmod("e/small", 0o600)
    await node.drained()
    await node.write("e/other", b"o" * (2 * MIB))
    await node.unlink("e/small")
    await node.drained()


def _run_and_kill(directory: Path, store: MemoryStore, kill_at: int) -> bool:
    """Runs the story and kills the worker at the *kill_at*-th point. Returns whether there was such a point."""
    count = itertools.count()
    dead = False

    def point(name: str) -> None:
        nonlocal dead
        if name.startswith("setattr"):
            return  # truncated but not recorded: the kernel sends the request again (test_crash.py)
        if dead or next(count) == kill_at:
            dead = True
            raise Killed

    node = DurableNode(directory, WatchedStore(store, called=point), sizes=SMALL, fault=point)  # type: ignore[arg-type]

    async def main() -> None:
        try:
            with trio.fail_after(DEADLINE_S):
                async with node.running():
                    await _story(node)
        except* Killed:
            pass

    with contextlib.suppress(Killed):
        trio.run(main)
    node.index.db.rollback()
    node.close()
    return dead


async def _check_recovery(directory: Path, store: MemoryStore, label: str) -> None:
    node = DurableNode(directory, store, sizes=SMALL)
    node.vfs.recover([], fresh_mount=False)
    find_unrecorded(node.index, node.differences, node.transfer.open_files)
    async with node.running():
        await node.drained()
        await node.tidied()
    assert contents(store) == await node.tree(), label
    assert list(store.uploads()) == [], label
    for row in node.index.regular_files():
        assert not row.nlink or node.objects.is_durable(row.ino, row.version), label
    node.close()


@pytest.mark.slow
@pytest.mark.long
def test_a_crash_at_any_step_of_an_upload_loses_no_file(tmp_path: Path) -> None:
    for kill_at in itertools.count():
        directory = tmp_path / str(kill_at)
        directory.mkdir()
        store = small_store()
        if not _run_and_kill(directory, store, kill_at):
            break
        label = f"killed at point {kill_at}, objects {sorted(contents(store))}"
        run(functools.partial(_check_recovery, directory, store, label))
    assert kill_at > 60


@pytest.mark.parametrize("text", ["²", "1" * 5000], ids=["superscript", "long"])
def test_digits_that_are_no_step_number_are_uploaded(
    tmp_path: Path, store: MemoryStore, text: str
) -> None:
    async def main() -> None:
        node = DurableNode(tmp_path, store, sizes=SMALL)
        async with node.running():
            await node.write("f", text.encode())
            await node.drained()
        assert contents(store) == {"f": text.encode()}
        node.close()

    run(main)


def test_refusals_are_listed_before_older_failures(tmp_path: Path, store: MemoryStore) -> None:
    """The status lists only the first problems, and the alarm in the metrics counts these."""
    node = DurableNode(tmp_path, store)
    old, refused = UploadProblem("a", "503", 1, 1, False), UploadProblem("b", "403", 2, 1, True)
    node.transfer.caller.troubles.update(a=old, b=refused)
    assert node.durable.troubles() == [refused, old]
    node.close()
