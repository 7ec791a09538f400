"""Tests mounting an empty arena on an object store that already holds objects."""

import errno
import os
import stat
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import boto3
import pytest
import trio
from botocore.config import Config
from trio.testing import wait_all_tasks_blocked

from fs.errors import FsError
from fs.storage.base import ObjectStore, StoreError, StoreRefused
from fs.storage.directory.store import DirectoryStore
from fs.storage.object_metadata import key_part
from fs.storage.s3.store import S3Store
from fs.types import RENAME_EXCHANGE, RENAME_NOREPLACE, ROOT_INO, Change
from tests.fs.storage.lib import let_attempts_finish, s3_store
from tests.support.nodes.discovery_node import DiscoveryNode, calls, facts, filled
from tests.support.nodes.durable_node import OP, DurableNode, contents, run
from tests.support.nodes.memory_store import MemoryStore
from tests.support.nodes.store_faults import Call, FaultPlan
from tests.support.waiting import DEADLINE_S


def code_of(error: pytest.ExceptionInfo[FsError]) -> int | None:
    return error.value.errno


@pytest.fixture(params=["memory", "directory"])
def store(request: pytest.FixtureRequest, tmp_path: Path) -> ObjectStore:
    if request.param == "memory":
        return MemoryStore(page_size=3)
    (tmp_path / "tier").mkdir()
    return DirectoryStore(str(tmp_path / "tier"))


# existing objects


def test_restores_a_tree_from_the_store(tmp_path: Path, store: ObjectStore) -> None:
    async def main() -> None:
        first = DurableNode(tmp_path / "first", store)
        async with first.running():
            await first.mkdir("run")
            await first.mkdir("run/empty")
            await first.mkdir("run/ckpt-1")
            for number in range(10):
                await first.write(f"run/ckpt-1/shard-{number}", b"x" * number)
            await first.write("latest", b"ckpt-1")
            await first.write("run/two words é\udcff", b"odd")
            await first.symlink("run/last", b"ckpt-1")
            await first.symlink("run/far", b"/" + b"t" * 2000)
            await first.link("latest", "run/other name")
            await first.chmod("run/ckpt-1", 0o2750)
            await first.chmod("run/ckpt-1/shard-3", 0o4711)
            shard = await first.find("run/ckpt-1/shard-4")
            assert shard is not None
            times = Change(uid=12, gid=34, mtime_ns=123_456_789_123_456_789)
            await first.vfs.setattr(shard.ino, times, OP)
            await first.write("run/ckpt-1/shard-5", b"rewritten")
            await first.drained()
        before = {}
        for path in await tree_paths(first):
            attr = await first.find(path)
            assert attr is not None
            before[path] = facts(attr)
        first.close()

        second = DiscoveryNode(tmp_path / "second", store)
        async with second.running():
            assert second.begun
            after = await second.everything()
            assert {path: facts(attr) for path, attr in after.items()} == before
            for attr in after.values():
                if stat.S_ISREG(attr.mode):
                    assert not attr.cached and attr.blocks == 0
            assert await second.read("run/ckpt-1/shard-5") == b"rewritten"
            assert await second.read("run/two words é\udcff") == b"odd"
            assert await second.read("run/other name") == b"ckpt-1"
            assert await second.read("run/ckpt-1/shard-0") == b""
            assert await second.readlink("run/last") == b"ckpt-1"
            assert await second.readlink("run/far") == b"/" + b"t" * 2000
            # nothing needs an upload, and checksums are restored
            assert second.durable.is_saved("")
            assert second.objects.digests(after["latest"].ino, after["latest"].version)
            assert second.root().nlink == 3
            assert after["run"].nlink == 2, "its subdirectories are not listed yet"
            assert (await second.entries())["run"].nlink == 4
        second.close()

    run(main)


async def tree_paths(node: DurableNode) -> list[str]:
    return sorted(path.rstrip("/") for path in await node.tree())


def test_lookups_do_not_list_the_directory(tmp_path: Path) -> None:
    store = filled({f"d/sub/f{number:04}": b"." for number in range(5000)} | {"top": b"abc"})

    async def main() -> None:
        node = DiscoveryNode(tmp_path, store)
        found = await node.find("d/sub/f4321")
        assert found is not None
        assert (found.size, found.mode, found.cached) == (1, stat.S_IFREG | 0o644, 0)
        assert (found.uid, found.gid) == (os.getuid(), os.getgid())
        assert abs(found.mtime_ns - time.time_ns()) < 60e9
        assert await node.find("top") is not None
        assert await node.find("nothing") is None
        assert await node.find("d/nothing") is None
        counted = calls(store)
        assert counted["list"] <= 6, counted
        # missing names are remembered, too
        assert await node.find("nothing") is None
        assert not calls(store)
        directory = await node.find("d/sub")
        assert directory is not None
        assert (directory.mode, directory.nlink) == (stat.S_IFDIR | 0o755, 2)
        node.close()

    run(main)


def test_lookup_finds_every_file_type(tmp_path: Path, store: ObjectStore) -> None:
    store.put("d/f", b"abc", {})
    store.put("d/sub/", b"", {})

    async def main() -> None:
        node = DiscoveryNode(tmp_path / "node", store)
        for path, kind in (("d/f", stat.S_IFREG), ("d/sub", stat.S_IFDIR), ("d", stat.S_IFDIR)):
            found = await node.find(path)
            assert found is not None and stat.S_IFMT(found.mode) == kind, path
        assert await node.find("d/f/below") is None
        node.close()

    run(main)


def test_many_lookups_list_the_directory(tmp_path: Path) -> None:
    store = filled({f"f{number:04}": b"." for number in range(1000)}, page_size=100)

    async def main() -> None:
        node = DiscoveryNode(tmp_path, store)
        for number in range(16):
            assert await node.find(f"absent{number}") is None
        for number in range(10):
            assert await node.find(f"absent2-{number}") is None
        calls(store)
        # the listing is complete
        assert await node.find("absent3") is None
        assert await node.find("f0999") is not None
        assert calls(store) == {"head": 1}
        node.close()

    run(main)


@pytest.mark.slow
@pytest.mark.long
def test_large_directory_is_listed_in_pages(tmp_path: Path) -> None:
    """With 100,000 objects in a directory, the number of requests depends only on the entries read."""
    count = 100_000
    store = filled({f"big/{number:06}": b"" for number in range(count)})

    async def main() -> None:
        began_s = time.thread_time()
        node = DiscoveryNode(tmp_path, store)
        assert await node.names() == ["big"]
        assert time.thread_time() - began_s < 5
        counted = calls(store)
        assert counted.total() <= 6, counted

        began_s = time.thread_time()
        big = await node.find("big")
        assert big is not None
        rows = await node.catalog.entries(big.ino, 0, 1024)
        assert rows
        assert [row.name for row in rows] == [b"%06d" % number for number in range(len(rows))]
        assert time.thread_time() - began_s < 5
        counted = calls(store)
        assert counted["list"] <= 3, counted
        assert counted["head"] <= 1, counted

        began_s = time.thread_time()
        assert len(await node.names("big")) == count
        assert time.thread_time() - began_s < 20
        assert calls(store).keys() == {"list"}
        assert node.index.counts() == (count, 2)
        node.close()

    run(main)


@pytest.mark.parametrize("removes", [False, True])
def test_metadata_is_prefetched_for_sequential_lookups(tmp_path: Path, removes: bool) -> None:
    running = [0]

    def count_running(call: Call, when: str) -> None:
        running.append(running[-1] + (1 if when == "before" else -1))
        if when == "before":
            time.sleep(0.01)

    store = filled({f"f{number:03}": b"" for number in range(200)})
    store.plan = FaultPlan(count_running)

    async def main() -> None:
        node = DiscoveryNode(tmp_path, store)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(node.catalog.run)
            names = await node.names()
            calls(store)
            for name in ("f100", "f050", "f150"):
                assert await node.find(name) is not None
            await wait_all_tasks_blocked(0.05)
            assert calls(store) == {"head": 3}, "nothing suggests which entries are needed next"

            for name in names:
                assert await node.find(name) is not None
                if removes:
                    await node.unlink(name)
            assert calls(store) == {"head": 197}
            assert max(running) > 8, "requests run in parallel"
            nursery.cancel_scope.cancel()
        node.close()

    run(main)


def test_failed_read_ahead_affects_only_its_object(tmp_path: Path) -> None:
    store = filled({f"f{number}": b"" for number in range(10)})
    store.plan.fail("head", key="f7", times=-1, error=StoreRefused("403 AccessDenied"))

    async def main() -> None:
        node = DiscoveryNode(tmp_path, store)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(node.catalog.run)
            for name in await node.names():
                if name != "f7":
                    assert await node.find(name) is not None
            with pytest.raises(FsError):
                await node.find("f7")
            nursery.cancel_scope.cancel()
        node.close()

    run(main)


# unusual objects


def test_keys_that_are_not_valid_paths_are_hidden(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    store = filled(
        {
            "d/good": b"good",
            "d//empty part": b"",
            "d/./dot": b"",
            "d/../up": b"",
            "d/nul\0": b"",
            "d/" + "l" * 256: b"",
            "d/" + "l" * 255: b"longest",
            "d/" + key_part(b"\xff\xfe"): b"bytes",
            "d/\uf7c3\uf7a9": b"another name of \xc3\xa9",
            "d/both": b"object",
            "d/both-": b"sorts between the two",
            "d/both/below": b"below",
            "marker/": b"with a body",
            "marker/x": b"",
        },
        page_size=1,
    )

    async def main() -> None:
        node = DiscoveryNode(tmp_path, store)
        assert await node.names() == ["d", "marker"]
        expected = ["good", "l" * 255, "\udcff\udcfe", "both", "both-"]
        assert await node.names("d") == sorted(expected)
        assert await node.find("d/é") is None
        assert await node.names("d/both") == ["below"]
        assert await node.names("marker") == ["x"]
        assert await node.find("marker/" + "k" * 250) is None
        deep = "d/both"
        for _ in range(5):
            await node.mkdir(f"{deep}/{'k' * 180}")
            deep = f"{deep}/{'k' * 180}"
        ino = await ino_of(node, deep)
        assert await node.vfs.lookup(ino, b"n" * 255) is None, "no object can have such a long key"
        async with node.running():
            assert await node.read("d/\udcff\udcfe") == b"bytes"
            assert await node.read("d/" + "l" * 255) == b"longest"
        node.close()

    run(main)
    messages = [record.getMessage() for record in caplog.records]
    assert len([line for line in messages if "not valid file names" in line]) == 1, messages
    assert len([line for line in messages if "hidden by a directory" in line]) == 1, messages


@pytest.mark.parametrize("asked_first", ["a", "listing", "listing by pages"])
def test_object_with_objects_below_it_is_a_directory(tmp_path: Path, asked_first: str) -> None:
    objects = {"a": b"object"} | {f"a,{number:02}": b"" for number in range(50)} | {"a/b": b"below"}
    store = filled(objects, page_size=5)

    async def main() -> None:
        node = DiscoveryNode(tmp_path, store)
        if asked_first == "a":
            assert await node.find("a") is not None
        elif asked_first == "listing by pages":
            # it is not shown as a file before the listing reaches the objects below
            rows = await node.catalog.entries(ROOT_INO, 0, 4)
            assert [row.name for row in rows] == [b"a,00", b"a,01", b"a,02"]
        found = (await node.entries())["a"]
        assert stat.S_ISDIR(found.mode)
        assert await node.names("a") == ["b"]
        assert node.root().nlink == 3
        assert node.objects.get("a") is None
        node.close()

    run(main)


def test_invalid_metadata_are_ignored(tmp_path: Path) -> None:
    store = MemoryStore()
    huge = str((1 << 62) + 1)
    store.put("ids", b"1", {"ckptfs-uid": huge, "ckptfs-gid": str((1 << 32) - 1)})
    store.put("generation", b"1", {"ckptfs-generation": huge})
    store.put("mode", b"1", {"ckptfs-mode": "not octal", "ckptfs-kind": "door"})
    store.put("long link", b"t" * 5000, {"ckptfs-kind": "symlink", "ckptfs-mode": "0777"})
    store.put("empty link", b"", {"ckptfs-kind": "symlink", "ckptfs-target": ""})
    store.put("nul link", b"a\0b", {"ckptfs-kind": "symlink"})
    store.put("other link", b"as the body says", {"ckptfs-kind": "symlink", "ckptfs-target": "not"})
    store.put("no directory", b"file", {"ckptfs-kind": "directory", "ckptfs-mode": "0755"})

    async def main() -> None:
        node = DiscoveryNode(tmp_path, store)
        found = await node.entries()
        assert (found["ids"].uid, found["ids"].gid) == (os.getuid(), os.getgid())
        assert found["generation"].version == 1
        for name in ("ids", "generation", "mode", "no directory", "long link", "nul link"):
            assert found[name].mode == stat.S_IFREG | 0o644, name
            assert found[name].size == len(store.read(name, 5000)[0])
        assert stat.S_ISREG(found["empty link"].mode)
        assert await node.readlink("other link") == b"as the body says"
        async with node.running():
            assert await node.read("no directory") == b"file"
            await node.write("generation", b"22")
            await node.drained()
        assert contents(store)["generation"] == b"22"
        node.close()

    run(main)


# operations that depend on the store's contents


async def ino_of(node: DurableNode, path: str) -> int:
    attr = await node.find(path)
    assert attr is not None, path
    return attr.ino


def test_create_fails_if_the_store_has_the_name(tmp_path: Path) -> None:
    store = filled({"f": b"old", "d/x": b""})

    async def main() -> None:
        node = DiscoveryNode(tmp_path, store)
        for name in (b"f", b"d"):
            for call in (
                lambda name=name: node.vfs.create(ROOT_INO, name, 0o644, os.O_WRONLY, OP),
                lambda name=name: node.vfs.mkdir(ROOT_INO, name, 0o755, OP),
                lambda name=name: node.vfs.symlink(ROOT_INO, name, b"t", OP),
                lambda name=name: node.vfs.mknod(ROOT_INO, name, stat.S_IFIFO, 0, OP),
            ):
                with pytest.raises(FsError) as error:
                    await call()
                assert code_of(error) == errno.EEXIST
        await node.write("new", b"new")
        with pytest.raises(FsError) as error:
            await node.link("new", "f")
        assert code_of(error) == errno.EEXIST
        with pytest.raises(FsError) as error:
            await node.rename("new", "f", RENAME_NOREPLACE)
        assert code_of(error) == errno.EEXIST
        with pytest.raises(FsError) as error:
            await node.rename("new", "d")
        assert code_of(error) == errno.EISDIR
        assert await node.names() == ["d", "f", "new"]
        node.close()

    run(main)


def test_unlisted_directory_does_not_count_as_empty(tmp_path: Path) -> None:
    store = filled({"d/x": b"", "e/": b"", "f/": b"", "g/h/i/j": b""})

    async def main() -> None:
        node = DiscoveryNode(tmp_path, store)
        await node.mkdir("mine")
        for path in ("d", "g", "g/h"):
            with pytest.raises(FsError) as error:
                await node.rmdir(path)
            assert code_of(error) == errno.ENOTEMPTY
            with pytest.raises(FsError) as error:
                await node.rename("mine", path)
            assert code_of(error) == errno.ENOTEMPTY
        await node.rmdir("e")
        await node.rename("mine", "f")
        assert await node.names() == ["d", "f", "g"]
        async with node.running():
            await node.unlink("d/x")
            await node.rmdir("d")
            await node.drained()
        assert set(contents(store)) == {"f/", "g/h/i/j"}
        node.close()

    run(main)


def test_rename_moves_an_unlisted_directory(tmp_path: Path, store: ObjectStore) -> None:
    async def main() -> None:
        first = DurableNode(tmp_path / "first", store)
        async with first.running():
            for path in ("old", "old/sub", "old/sub/deep"):
                await first.mkdir(path)
            for number in range(7):
                await first.write(f"old/sub/deep/{number}", b"%d" % number)
            await first.symlink("old/link", b"sub")
            await first.chmod("old/sub/deep/3", 0o600)
            await first.chmod("old/sub", 0o700)
            await first.drained()
        first.close()
        store.put("old/plain/dir/file", b"by others", {})

        second = DiscoveryNode(tmp_path / "second", store)
        async with second.running():
            assert await second.find("old") is not None
            await second.rename("old", "new")
            assert await second.find("old") is None
            assert await second.names() == ["new"]
            await second.drained()
            assert await second.find("old") is None
            assert await second.names() == ["new"]
            assert await second.names("new") == ["link", "plain", "sub"]
            assert await second.read("new/sub/deep/6") == b"6"
        second.close()
        assert not [key for key in contents(store) if key.startswith("old")]

        third = DiscoveryNode(tmp_path / "third", store)
        async with third.running():
            found = await third.everything()
            assert set(found) == {
                "new",
                "new/link",
                "new/plain",
                "new/plain/dir",
                "new/plain/dir/file",
                "new/sub",
                "new/sub/deep",
            } | {f"new/sub/deep/{number}" for number in range(7)}
            assert stat.S_IMODE(found["new/sub/deep/3"].mode) == 0o600
            assert stat.S_IMODE(found["new/sub"].mode) == 0o700
            assert await third.readlink("new/link") == b"sub"
            assert await third.read("new/plain/dir/file") == b"by others"
        third.close()

    run(main)


def test_exchange_moves_two_unlisted_directories(tmp_path: Path) -> None:
    store = filled({"a/1": b"", "a/sub/2": b"", "b/3": b"", "b/sub/4": b""})

    async def main() -> None:
        node = DiscoveryNode(tmp_path, store)
        await node.rename("a", "b", RENAME_EXCHANGE)
        expected = {"a", "a/3", "a/sub", "a/sub/4", "b", "b/1", "b/sub", "b/sub/2"}
        assert set(await node.everything()) == expected
        node.close()

    run(main)


def test_rename_replaces_a_file_never_looked_up(tmp_path: Path) -> None:
    store = filled({"a": b"old a", "b": b"old b"})

    async def main() -> None:
        node = DiscoveryNode(tmp_path, store)
        async with node.running():
            await node.write("tmp", b"new a")
            await node.rename("tmp", "a")
            await node.rename("b", "c")
            await node.drained()
            assert contents(store) == {"a": b"new a", "c": b"old b"}
            assert await node.names() == ["a", "c"]
            assert await node.read("c") == b"old b"
        node.close()

    run(main)


def test_directory_without_object_survives_its_last_file(tmp_path: Path) -> None:
    store = filled({"d/x": b"", "e/y": b"", "e/z": b""})

    async def main() -> None:
        node = DiscoveryNode(tmp_path / "one", store)
        async with node.running():
            await node.unlink("d/x")
            await node.rename("e/y", "top")
            await node.drained()
            await node.chmod("e", 0o711)
            await node.drained()
        # the directory exists at every moment
        made = [(change.operation, change.key) for change in store.history if change.key[0] in "de"]
        assert made.index(("put", "d/")) < made.index(("delete", "d/x"))
        node.close()
        again = DiscoveryNode(tmp_path / "two", store)
        assert await again.names() == ["d", "e", "top"]
        assert await again.names("d") == []
        assert stat.S_IMODE((await again.entries())["e"].mode) == 0o711
        again.close()

    run(main)


def test_chmod_creates_the_object_of_a_directory(tmp_path: Path) -> None:
    store = filled({"d/x": b"", "e/y": b""})

    async def main() -> None:
        node = DiscoveryNode(tmp_path / "one", store)
        async with node.running():
            await node.chmod("d", 0o700)
            await node.drained()
        node.close()
        assert set(contents(store)) == {"d/", "d/x", "e/y"}, "chmod created another object"
        again = DiscoveryNode(tmp_path / "two", store)
        assert stat.S_IMODE((await again.entries())["d"].mode) == 0o700
        again.close()

    run(main)


# removed names


def test_removed_names_do_not_reappear(tmp_path: Path) -> None:
    store = filled({"f": b"", "d/x": b"", "d/y/z": b"", "kept": b""})

    async def main() -> None:
        node = DiscoveryNode(tmp_path, store)  # nothing is uploaded
        await node.unlink("f")
        await node.rename("d", "moved")
        assert {"f", "d/x"} <= set(contents(store))
        for _ in range(2):
            assert await node.find("f") is None
            assert await node.find("d") is None
            assert await node.names() == ["kept", "moved"]
            node.close()
            node = DiscoveryNode(tmp_path, store)  # a new worker
            assert not node.begun
        await node.mkdir("d")
        assert await node.names("d") == []
        async with node.running():
            await node.drained()
        assert set(contents(store)) == {"kept", "moved/", "moved/x", "moved/y/", "moved/y/z", "d/"}
        node.close()

    run(main)


def test_outdated_response_restores_no_removed_name(tmp_path: Path) -> None:
    hold, held, go = threading.Event(), threading.Event(), threading.Event()

    def decide(call: Call, when: str) -> None:
        if call.operation == "list" and when == "after" and hold.is_set():
            held.set()
            assert go.wait(DEADLINE_S)

    store = filled({f"f{number}": b"" for number in range(10)} | {"g/x": b""})
    store.plan = FaultPlan(decide)

    async def main() -> None:
        node = DiscoveryNode(tmp_path, store)
        async with node.running(), trio.open_nursery() as nursery:
            assert await node.find("f3") is not None
            assert await node.find("g/x") is not None
            hold.set()
            nursery.start_soon(node.catalog.listed, ROOT_INO)
            assert await trio.to_thread.run_sync(held.wait, 10)
            hold.clear()
            await node.unlink("f3")
            await node.rename("g", "h")
            await node.drained()
            assert not {"f3", "g/x"} & set(contents(store))
            assert node.durable.is_saved("")
            go.set()
        assert await node.names() == [f"f{number}" for number in range(10) if number != 3] + ["h"]
        assert await node.find("g") is None
        node.close()

    run(main)


# restarted workers and existing arenas


def test_listing_resumes_after_a_killed_worker(tmp_path: Path) -> None:
    store = filled({f"{number:03}": b"" for number in range(100)}, page_size=10)

    async def main() -> None:
        node = DiscoveryNode(tmp_path, store)
        for _ in range(4):
            await node.catalog._listing.read_page(ROOT_INO)
        # the last one could still turn out to be a directory
        assert len(node.catalog.scan(ROOT_INO, 0, 1000)) == 39
        await node.unlink("005")
        node.close()

        node = DiscoveryNode(tmp_path, store)
        assert not node.begun
        await node.write("035 mine", b"")
        assert len(await node.names()) == 100
        node.close()
        calls(store)
        node = DiscoveryNode(tmp_path, store)
        assert len(await node.names()) == 100
        assert await node.find("nothing") is None
        assert not calls(store), "a kept arena lists nothing again"
        node.close()

    run(main)


def test_existing_arena_is_merged_with_the_store(tmp_path: Path) -> None:
    store = filled({"both/theirs": b"theirs", "both/same": b"theirs", "theirs": b""})

    async def main() -> None:
        node = DurableNode(tmp_path, MemoryStore())
        await node.mkdir("both")
        await node.write("both/ours", b"ours")
        await node.write("both/same", b"ours")
        node.close()
        again = DiscoveryNode(tmp_path, store)
        async with again.running():
            assert await again.names() == ["both", "theirs"]
            assert await again.names("both") == ["ours", "same", "theirs"]
            assert await again.read("both/theirs") == b"theirs"
            assert await again.read("both/same") == b"ours"
        again.close()

    run(main)


# a failing store


@pytest.mark.parametrize("operation", ["head", "list"])
def test_temporary_errors_are_retried(tmp_path: Path, operation: str) -> None:
    store = filled({"f": b"", "d/x": b""})
    store.plan.fail(operation, times=3)

    async def main() -> None:
        node = DiscoveryNode(tmp_path, store)
        assert await node.find("f") is not None
        store.plan.fail(operation, times=2)
        assert await node.find("d/x") is not None
        store.plan.fail(operation, times=2)
        assert await node.names() == ["d", "f"]
        node.close()

    run(main)


def test_permanent_error_is_eio_and_names_the_object(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    store = filled({"f": b"", "d/x": b""})
    failing = store.plan.fail("", times=-1, error=StoreError("503 SlowDown"))

    async def main() -> None:
        let_attempts_finish(monkeypatch)
        node = DiscoveryNode(tmp_path, store, timeout_s=0.4)
        asked = (
            lambda: node.vfs.lookup(ROOT_INO, b"f"),
            lambda: node.vfs.lookup(ROOT_INO, b"not there"),
            lambda: node.vfs.unlink(ROOT_INO, b"f", OP),
            lambda: node.vfs.rename((ROOT_INO, b"f"), (ROOT_INO, b"g"), 0, OP),
            lambda: node.catalog.listed(ROOT_INO),
        )
        for call in asked:
            began_s = trio.current_time()
            with pytest.raises(FsError) as error:
                await call()
            assert code_of(error) == errno.EIO
            assert trio.current_time() - began_s < 3
        assert "memory:f" in caplog.text
        assert "503 SlowDown" in caplog.text
        failing.times = 0
        assert await node.names() == ["d", "f"]
        assert await node.find("not there") is None
        node.close()

    run(main)


def test_listing_shows_objects_with_denied_metadata(tmp_path: Path) -> None:
    store = filled({"denied": b"12345", "open": b""})
    store.put("denied link", b"open", {"ckptfs-kind": "symlink"})
    error = StoreRefused("403 AccessDenied")
    refused = store.plan.fail("head", times=-1, key="denied", error=error)
    store.plan.fail("head", times=-1, key="denied link", error=error)

    async def main() -> None:
        node = DiscoveryNode(tmp_path, store)
        assert await node.names() == ["denied", "denied link", "open"]
        await node.catalog.listed(ROOT_INO)
        # but operations on it fail, because its attributes are unknown
        with pytest.raises(FsError) as error:
            await node.find("denied")
        assert code_of(error) == errno.EIO
        refused.times = 0
        assert await node.find("denied") is not None
        await node.chmod("denied", 0o600)
        node.close()

    run(main)


def test_object_deleted_after_listing_disappears(tmp_path: Path) -> None:
    store = filled({"f1": b"", "f2": b""})

    async def main() -> None:
        node = DiscoveryNode(tmp_path, store)
        assert await node.names() == ["f1", "f2"]
        store.delete("f1")
        assert await node.find("f1") is None
        assert await node.names() == ["f2"]
        assert node.objects.get("f1") is None
        node.close()

    run(main)


def test_full_database_is_enospc(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = filled({"f": b""})

    def full(uid: int | None = None) -> None:
        raise FsError(errno.ENOSPC)

    async def main() -> None:
        node = DiscoveryNode(tmp_path, store)
        monkeypatch.setattr(node.index, "require_space", full)
        with pytest.raises(FsError) as error:
            await node.names()
        assert code_of(error) == errno.ENOSPC
        monkeypatch.undo()
        assert await node.names() == ["f"]
        node.close()

    run(main)


# parallel requests


def test_parallel_readers_share_one_request(tmp_path: Path) -> None:
    store = filled({f"d/{number}": b"" for number in range(50)}, page_size=10)
    store.plan.delay(0.01)

    async def main() -> None:
        node = DiscoveryNode(tmp_path, store)
        directory = await ino_of(node, "d")
        calls(store)
        async with trio.open_nursery() as nursery:
            for _ in range(20):
                nursery.start_soon(node.catalog.listed, directory)
                nursery.start_soon(node.vfs.lookup, directory, b"7")
        counted = calls(store)
        assert counted["head"] <= 51
        assert counted["list"] <= 6
        node.close()

    run(main)


def test_cancelled_reader_does_not_cancel_others(tmp_path: Path) -> None:
    store = filled({"f": b""})
    slow = store.plan.delay(0.3)

    async def main() -> None:
        node = DiscoveryNode(tmp_path, store)
        found = []

        async def look() -> None:
            found.append(await node.find("f"))

        async with trio.open_nursery() as nursery:
            impatient = trio.CancelScope()

            async def look_briefly() -> None:
                with impatient:
                    await node.find("f")

            nursery.start_soon(look_briefly)
            await wait_all_tasks_blocked(0.01)
            nursery.start_soon(look)
            await wait_all_tasks_blocked(0.01)
            impatient.cancel()
            slow.times = 0
        assert found[0] is not None
        node.close()

    run(main)


def test_only_one_of_parallel_creates_of_a_name_succeeds(tmp_path: Path) -> None:
    store = filled({"f": b""})
    store.plan.delay(0.01)

    async def main() -> None:
        node = DiscoveryNode(tmp_path, store)
        outcomes: list[int] = []

        async def make() -> None:
            try:
                await node.vfs.mkdir(ROOT_INO, b"new", 0o755, OP)
                outcomes.append(0)
            except FsError as error:
                outcomes.append(error.errno or -1)

        async with trio.open_nursery() as nursery:
            for _ in range(5):
                nursery.start_soon(make)
        assert sorted(outcomes) == [0] + [errno.EEXIST] * 4
        node.close()

    run(main)


def test_root_is_listed_in_advance(tmp_path: Path) -> None:
    store = filled({"f": b"", "d/x": b""})
    store.plan.fail("list", times=2)

    async def main() -> None:
        node = DiscoveryNode(tmp_path, store)
        await node.catalog.list_root()
        calls(store)
        await node.write("new", b"1")
        assert await node.find("nothing") is None
        assert not calls(store)
        node.close()

    run(main)


# a real object store


@pytest.fixture
def s3(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> S3Store:
    rgw = request.getfixturevalue("rgw")
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", rgw.access_key)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", rgw.secret_key)
    return s3_store(rgw)


def put_plainly(store: S3Store, objects: dict[str, bytes]) -> None:
    """Uploads files like other tools do: without metadata and without objects for directories."""
    bucket, _, prefix = store.describe().removeprefix("s3://").partition("/")
    client = boto3.client(
        "s3",
        endpoint_url=store._client._options.endpoint_url,
        region_name="us-east-1",
        config=Config(request_checksum_calculation="when_required"),
    )
    with ThreadPoolExecutor(8) as pool:
        list(
            pool.map(
                lambda key: client.put_object(
                    Bucket=bucket, Key=f"{prefix}/{key}", Body=objects[key]
                ),
                objects,
            )
        )


@pytest.mark.services
def test_a_bucket_written_by_other_tools_can_be_used(tmp_path: Path, s3: S3Store) -> None:
    objects = {f"step_{step}/shard-{n:03}": b"x" * n for step in range(5) for n in range(60)}
    objects |= {"step_1/sub dir/ü +%/x&y": b"odd", "latest": b"step_4"}
    put_plainly(s3, objects)

    async def main() -> None:
        node = DiscoveryNode(tmp_path / "one", s3)
        assert await node.names() == ["latest"] + [f"step_{step}" for step in range(5)]
        assert node.index.counts() == (1, 6), "only the root was listed"
        async with node.running():
            assert await node.read("latest") == b"step_4"
            assert await node.read("step_1/sub dir/ü +%/x&y") == b"odd"
            found = await node.entries("step_3")
            assert {name: attr.size for name, attr in found.items()} == {
                f"shard-{n:03}": n for n in range(60)
            }
            assert await node.find("step_3/shard-300") is None
            # a directory without an object gets one when its attributes change
            await node.chmod("step_2", 0o700)
            await node.rename("step_1/sub dir", "moved")
            with pytest.raises(FsError) as error:
                await node.rmdir("step_4")
            assert code_of(error) == errno.ENOTEMPTY
            await node.write("step_0/shard-000", b"mine")
            await node.unlink("step_0/shard-001")
            await node.drained()
            assert not node.transfer.caller.troubles
        node.close()

        again = DiscoveryNode(tmp_path / "two", s3)
        async with again.running():
            found = await again.everything()
            assert stat.S_IMODE(found["step_2"].mode) == 0o700
            assert await again.read("moved/ü +%/x&y") == b"odd"
            assert await again.read("step_0/shard-000") == b"mine"
            assert "step_1/sub dir" not in found
            assert "step_0/shard-001" not in found
            files = [path for path, attr in found.items() if stat.S_ISREG(attr.mode)]
            assert len(files) == len(objects) - 1
        again.close()

    run(main)


@pytest.mark.services
def test_restores_a_tree_from_a_bucket(tmp_path: Path, s3: S3Store) -> None:
    test_restores_a_tree_from_the_store(tmp_path, s3)


@pytest.mark.services
@pytest.mark.slow
@pytest.mark.long
def test_large_bucket_directory_is_listed_in_pages(tmp_path: Path, s3: S3Store) -> None:
    count = 2100  # three pages
    put_plainly(s3, {f"all/{number:05}": b"x" * (number % 7) for number in range(count)})

    async def main() -> None:
        node = DiscoveryNode(tmp_path, s3)
        assert await node.names() == ["all"]
        directory = await ino_of(node, "all")
        rows = await node.catalog.entries(directory, 0, 1024)
        assert 100 < len(rows) < count, "the first entries do not wait for the last"
        assert await node.find("all/02010") is not None
        found = await node.listing("all")
        assert {name: attr.size for name, attr in found.items()} == {
            f"{number:05}": number % 7 for number in range(count)
        }
        node.close()

    run(main)
