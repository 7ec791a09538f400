"""Random concurrent calls of several nodes are linearisable: some order explains all results.

The nodes have no mounts (tests.support.nodes.offline_nodes), which is much faster. Workers die, and the kernel sends
their requests again. CKPTFS_CALL_HISTORIES="7 8 9" repeats histories, "100-900" runs all of these.
"""

import contextlib
import errno
import itertools
import operator
import os
import random
import stat
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
import trio

from fs.errors import FsError
from fs.metadata.catalog import EditRefused
from fs.posix.vfs import Vfs
from fs.types import FH_INO_MASK, ROOT_INO, Attr, DirEntry, Op
from tests.support.linearisability import Call, History
from tests.support.mock_clock import run_on_mock_clock
from tests.support.nodes.etcd_model import EtcdModel
from tests.support.nodes.offline_nodes import ModelCache, Node
from tests.support.tiers import by_tier
from tests.support.workloads.random_calls import FILES_ONLY, WITH_DIRECTORIES, Choice, RandomCalls

CALLS = 60
EXCLUSIVE = os.O_WRONLY | os.O_CREAT | os.O_EXCL
ROOT = Attr(ROOT_INO, stat.S_IFDIR | 0o755, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0)
TRUNCATE = os.O_WRONLY | os.O_TRUNC


def chosen() -> list[int]:
    """Returns the seeds of the histories."""
    seeds: list[int] = []
    for text in os.environ.get("CKPTFS_CALL_HISTORIES", by_tier("1-2", "1-8")).split():
        first, _, last = text.partition("-")
        seeds += range(int(first), int(last or first) + 1)
    return seeds


class Process:
    """A process on a node, with the part of the kernel that turns its system calls into requests."""

    _numbers = itertools.count(1)

    def __init__(self, node: Node, choice: Choice, seed: int) -> None:
        self.calls: list[Call] = []
        self._node = node
        self._random = RandomCalls(node.name, choice, seed)
        self._walked: set[int] = set()

    async def run(self) -> None:
        """Makes calls and records them."""
        for _ in range(CALLS):
            name, args = self._random.next()
            source = None
            if name == "replace":
                source = f"new-{self._node.name}"
                await self.write(source, args[1])
            start_s = trio.current_time()
            try:
                if source is None:
                    result = await self._call(getattr(self, name), *args)
                else:
                    result = await self._call(self.rename, source, args[0])
            except FsError as error:
                result = errno.errorcode[error.errno]
            end_s = trio.current_time()
            call = Call(
                self._node.name, name, args, round(start_s * 1e9), round(end_s * 1e9), result
            )
            self.calls.append(call)
            if source is not None and result is not None:
                await self.unlink(source)
            await trio.sleep(self._random.chance.choice((0.0, 0.001, 0.01)))

    async def _call[T](self, call: Callable[..., Awaitable[T]], *args: Any) -> T:
        """Makes a call, and repeats it once after ESTALE, like the kernel."""
        try:
            return await call(*args)
        except FsError as error:
            if error.errno != errno.ESTALE:
                raise
        return await call(*args)

    # requests

    async def _request(self, name: str, *args: Any) -> Any:
        """Sends a request to the worker, and sends it again if the worker dies before it answers."""
        number, found, resent = next(self._numbers), None, False
        while found is None:
            op = Op(0, 0, number, resent)
            found = await self._node.request(operator.methodcaller(name, *args, op))
            resent = True
        return found[0]

    async def _ask[T](self, execute: Callable[[Vfs], Awaitable[T]]) -> T:
        """Sends a request that changes nothing."""
        found = None
        while found is None:
            found = await self._node.request(execute)
        return found[0]

    async def _lookup(self, parent: int, name: bytes) -> Attr | None:
        return await self._ask(lambda vfs: vfs.lookup(parent, name, next(self._numbers)))

    async def _find(self, path: str) -> Attr:
        attr = ROOT
        for name in filter(None, path.encode().split(b"/")):
            if not stat.S_ISDIR(attr.mode):
                raise FsError(errno.ENOTDIR)
            found = await self._lookup(attr.ino, name)
            if found is None:
                raise FsError(errno.ENOENT)
            attr = found
        return attr

    async def _parent(self, path: str) -> tuple[int, bytes]:
        """Returns the directory that contains a path, and the last name."""
        above, _, name = path.rpartition("/")
        attr = await self._find(above)
        if not stat.S_ISDIR(attr.mode):
            raise FsError(errno.ENOTDIR)
        return attr.ino, name.encode()

    async def _place(self, path: str) -> tuple[tuple[int, bytes], Attr | None]:
        """Returns the parent directory and last name of a path, and the attributes of the inode, if it exists."""
        place = await self._parent(path)
        return place, await self._lookup(*place)

    async def _finish(self, fh: int, data: bytes) -> None:
        """Writes to an open file and closes it."""
        self._node.handles[fh] = fh  # a new worker learns which files are open
        self._node.write(fh, data)
        await self._close(fh)

    async def _close(self, fh: int) -> None:
        try:
            await self._ask(lambda vfs: vfs.flush(fh))
        finally:
            del self._node.handles[fh]
            await self._node.request(lambda vfs: vfs.release(fh))

    # system calls

    async def create(self, path: str, data: bytes) -> None:
        place, found = await self._place(path)
        if found is not None:
            raise FsError(errno.EEXIST)
        fh, _ = await self._request("create", *place, 0o644, EXCLUSIVE)
        # Another node can overwrite the open file. The kernel does not repeat a close that loses this conflict.
        with contextlib.suppress(EditRefused):
            await self._finish(fh, data)

    async def write(self, path: str, data: bytes) -> None:
        place, found = await self._place(path)
        if found is not None:
            await self._overwrite(found, data)
            return
        fh, _ = await self._request("create", *place, 0o644, TRUNCATE | os.O_CREAT)
        await self._finish(fh, data)

    async def overwrite(self, path: str, data: bytes) -> None:
        await self._overwrite(await self._find(path), data)

    async def _overwrite(self, attr: Attr, data: bytes) -> None:
        if stat.S_ISDIR(attr.mode):
            raise FsError(errno.EISDIR)
        await self._finish(await self._request("open", attr.ino, TRUNCATE), data)

    async def read(self, path: str) -> bytes:
        attr = await self._find(path)
        if stat.S_ISDIR(attr.mode):
            raise FsError(errno.EISDIR)
        fh = await self._request("open", attr.ino, os.O_RDONLY)
        self._node.handles[fh] = fh
        try:
            await ModelCache(self._node).ensure_cached(fh & FH_INO_MASK)
            fd = self._node.arena.open(fh & FH_INO_MASK, os.O_RDONLY)
            try:
                return os.pread(fd, 1 << 20, 0)
            finally:
                os.close(fd)
        finally:
            await self._close(fh)

    async def stat(self, path: str) -> tuple[Any, ...]:
        attr = await self._find(path)
        if stat.S_ISDIR(attr.mode):
            return ("directory",)
        return "file", attr.nlink, attr.size

    async def listdir(self, path: str) -> tuple[str, ...]:
        attr = await self._find(path)
        if not stat.S_ISDIR(attr.mode):
            raise FsError(errno.ENOTDIR)

        async def entries(vfs: Vfs) -> list[DirEntry]:
            await self._node.catalog.open_directory(attr.ino)
            return await vfs.readdir(attr.ino, 0)

        names = [os.fsdecode(each.name) for each in await self._ask(entries)]
        return tuple(
            sorted(name for name in names if not name.startswith(("new", ".ckptfs-aside")))
        )

    async def unlink(self, path: str) -> None:
        await self._remove(path, "unlink", is_directory=False)

    async def rmdir(self, path: str) -> None:
        await self._remove(path, "rmdir", is_directory=True)

    async def _remove(self, path: str, name: str, *, is_directory: bool) -> None:
        place, found = await self._place(path)
        if found is None:
            raise FsError(errno.ENOENT)
        if stat.S_ISDIR(found.mode) != is_directory:
            raise FsError(errno.ENOTDIR if is_directory else errno.EISDIR)
        await self._request(name, *place)

    async def mkdir(self, path: str) -> None:
        place, found = await self._place(path)
        if found is not None:
            raise FsError(errno.EEXIST)
        await self._request("mkdir", *place, 0o755)

    async def link(self, path: str, new: str) -> None:
        attr = await self._find(path)
        place, found = await self._place(new)
        if found is not None:
            raise FsError(errno.EEXIST)
        if stat.S_ISDIR(attr.mode):
            raise FsError(errno.EPERM)
        await self._request("link", attr.ino, *place)

    async def rename(self, path: str, new: str) -> None:
        source, target = await self._parent(path), await self._parent(new)
        found = await self._lookup(*source)
        if found is None:
            raise FsError(errno.ENOENT)
        old = await self._lookup(*target)
        if new.startswith(f"{path}/"):
            raise FsError(errno.EINVAL)
        if old is not None and path.startswith(f"{new}/"):
            raise FsError(errno.ENOTEMPTY)
        if old is not None and old.ino == found.ino:
            return
        if old is not None and stat.S_ISDIR(old.mode) != stat.S_ISDIR(found.mode):
            raise FsError(errno.EISDIR if stat.S_ISDIR(old.mode) else errno.ENOTDIR)
        await self._request("rename", source, target, 0)


@pytest.fixture(autouse=True)
def patient_downloads(monkeypatch):
    """Repeats downloads, as a real node does: the writer may not have got etcd's answer to its close yet."""
    download = ModelCache.ensure_cached

    async def repeat(cache, ino):
        deadline_s = trio.current_time() + 1
        while True:
            try:
                return await download(cache, ino)
            except FsError as error:
                if error.errno != errno.EIO or trio.current_time() > deadline_s:
                    raise
            await trio.sleep(0.01)

    monkeypatch.setattr(ModelCache, "ensure_cached", repeat)


async def run_history(directory: Path, seed: int, choice: Choice, deaths: float) -> list[Call]:
    """Makes concurrent calls on three nodes. *deaths*: workers killed per second."""
    model, nodes, chance = EtcdModel(), list[Node](), random.Random(seed)
    for name in "abc":
        nodes.append(Node(directory / name, model, name, nodes, seed, cache_s=0.0))
    processes = [Process(node, choice, seed) for node in nodes]
    async with trio.open_nursery() as nursery:
        for node in nodes:
            await node.begin()
        for node in nodes:
            await nursery.start(node.run)
        async with trio.open_nursery() as working:
            left = len(processes)

            async def work(process: Process) -> None:
                nonlocal left
                await process.run()
                left -= 1

            for process in processes:
                working.start_soon(work, process)
            while deaths and left:
                await trio.sleep(chance.expovariate(deaths))
                node = chance.choice(nodes)
                await node.kill()
                await nursery.start(node.run)
        nursery.cancel_scope.cancel()
    for node in nodes:
        node.close()
    return [call for process in processes for call in process.calls]


@pytest.mark.parametrize("deaths", [0, 5])
@pytest.mark.parametrize("choice", [FILES_ONLY, WITH_DIRECTORIES], ids=["files", "directories"])
@pytest.mark.slow
@pytest.mark.parametrize("seed", chosen())
def test_concurrent_calls_are_linearisable(
    tmp_path: Path, monkeypatch, seed: int, choice: Choice, deaths: float
) -> None:
    monkeypatch.setattr("trio._core._run._ALLOW_DETERMINISTIC_SCHEDULING", True)
    monkeypatch.setattr("trio._core._run._r", random.Random(seed))
    calls = run_on_mock_clock(run_history, tmp_path, seed, choice, deaths)
    unexplained = History(calls).find_unexplained()
    assert unexplained is None, f"seed {seed}: {unexplained}"
