"""A node with an object store, without a mount. The test calls the vfs like the kernel does."""

import os
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from unittest import mock

import trio

from fs.cache.arena import Arena
from fs.metadata.database import Index
from fs.policy.rules import Policy
from fs.storage.base import ObjectStore
from fs.storage.owner import Owner
from fs.storage.ownership import Ownership
from fs.storage.request_metrics import MeteredStore
from fs.types import FH_INO_MASK, ROOT_INO, Attr, Change, Op
from mount.config.settings import Settings
from mount.node import uploads
from mount.node.builder import build_worker
from mount.node.resources import Resources, StoreClaim
from replicator.writeback.context import TransferSizes
from replicator.writeback.planning.scheduler import Schedule
from tests.support.waiting import DEADLINE_S

OP = Op(0, 0)
MIB = 1 << 20
LOOKS = 6
CUT_S = 3.0  # longest wait for a cut, which half a save does not get
ROUND_S = 0.05  # longest wait for the keeper, and for a round that fails or is blocked


def resources_of(index: Index, arena: Arena, store: ObjectStore | None, **fields: Any) -> Resources:
    """Returns the input of `build_worker`. Nobody claims *store*, so it gets only the requests that a test causes."""
    defaults: dict[str, Any] = {"settings": Settings(), "policy": Policy(), "fresh": True}
    if store is not None:
        claim = StoreClaim(Ownership(store, Owner("test", "a test")), store, was_reachable=True)
        defaults |= {"store": MeteredStore(store), "claim": claim}
    return Resources(index=index, arena=arena, **defaults | fields)


class DurableNode:
    """One node. Paths are strings relative to the root. *fields*: those of `Resources`."""

    make_arena = Arena
    make_schedule = Schedule

    def __init__(
        self,
        directory: Path,
        store: ObjectStore,
        *,
        sizes: TransferSizes | None = None,
        policy: Policy | None = None,
        **fields: Any,
    ) -> None:
        for name in ("arena", "index"):
            (directory / name).mkdir(exist_ok=True, parents=True)
        fresh = not (directory / "index" / "index.sqlite").exists()
        self.store = store
        self.index = Index(directory / "index" / "index.sqlite")
        self.index.index_names()
        self.arena = self.make_arena(directory / "arena")
        resources = resources_of(
            self.index, self.arena, store, policy=policy or Policy(), fresh=fresh, **fields
        )
        with mock.patch.object(uploads, "Schedule", self.make_schedule):
            self.parts = parts = build_worker(resources)
        self.vfs = parts.vfs
        self.objects = parts.core.objects
        self.paths = parts.core.paths
        self.own_files = parts.core.own_files
        self.cache = parts.cache.manager
        if parts.uploads is not None:
            self.schedule = parts.uploads.schedule
            self.differences = parts.uploads.differences
            self.transfer = parts.uploads.transfer
            self.transfer.sizes = sizes or self.transfer.sizes
            self.publisher = parts.uploads.publisher
            self.durable = parts.uploads.durability
        self.fresh = fresh

    def close(self) -> None:
        self.index.close()
        self.arena.close()

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Publishes until the block ends."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.publisher.run)
            yield
            nursery.cancel_scope.cancel()

    async def drained(self) -> None:
        """Waits until all changes are uploaded, and tells the keeper so, as `ckptfs wait` does."""
        with trio.move_on_after(DEADLINE_S), mock.patch.object(self.schedule, "awaited", [""]):
            self.publisher.wake()
            await self.publisher.wait_until(self.publisher.is_idle)
            await self.publisher.keeper.accept("")
            await self.publisher.wait_until(self.publisher.is_idle)
            return
        left = [(each.key, self.differences.decisions.get(each.key)) for each in self.differences]
        raise AssertionError(f"not uploaded after {DEADLINE_S} s: {left}")

    async def settled(self, *, is_blocked: bool = False) -> None:
        """Waits until the publisher has looked at all changes a few times, however slow the machine is.

        *is_blocked*: an upload waits for the test.
        """
        publisher = self.publisher
        cut_by_s = trio.current_time() + CUT_S
        for _ in range(LOOKS):
            seen = publisher._wakeup
            publisher.wake()
            while publisher._wakeup is seen:  # noqa: ASYNC110 (no event for it)
                await trio.sleep(0.002)
            with trio.move_on_at(cut_by_s):
                while self.schedule.uncut:  # noqa: ASYNC110
                    await trio.sleep(0.002)
            while (publisher._rounds or publisher.claimed) and not is_blocked:
                if self.schedule.uncut or self.transfer.caller.troubles:
                    break
                await trio.sleep(0.002)
            with trio.move_on_after(ROUND_S):
                while publisher._rounds or not self.schedule.book.is_settled(""):  # noqa: ASYNC110
                    await trio.sleep(0.002)

    async def tidied(self) -> None:
        """Waits until no multipart upload is pending."""
        with trio.fail_after(DEADLINE_S):
            while self.transfer.multipart_table.entries():  # noqa: ASYNC110 (no event to wait for)
                await trio.sleep(0.01)

    # filesystem operations by path

    async def find(self, path: str) -> Attr | None:
        attr: Attr | None = self.vfs.getattr(ROOT_INO)
        for part in path.split("/"):
            if attr is None:
                return None
            if part:
                attr = await self.vfs.lookup(attr.ino, os.fsencode(part))
        return attr

    async def _place(self, path: str) -> tuple[int, bytes]:
        parent, _, name = path.rpartition("/")
        attr = await self.find(parent)
        assert attr is not None, parent
        return attr.ino, os.fsencode(name)

    async def write(self, path: str, data: bytes, *, truncate: bool = True) -> int:
        """Writes a file with open(O_CREAT | O_TRUNC) and closes; returns its inode number."""
        attr = await self.find(path)
        if attr is None:
            fh, _ = await self.vfs.create(*await self._place(path), 0o644, os.O_WRONLY, OP)
        else:
            flags = os.O_WRONLY | (os.O_TRUNC if truncate else 0)
            fh = await self.vfs.open(attr.ino, flags, OP)
        self.store_bytes(fh & FH_INO_MASK, data)
        await self.vfs.flush(fh)
        await self.vfs.release(fh)
        return fh & FH_INO_MASK

    def store_bytes(self, ino: int, data: bytes) -> None:
        """Writes to the backing file directly, as the kernel does with passthrough."""
        fd = self.arena.open(ino)
        try:
            os.pwrite(fd, data, 0)
        finally:
            os.close(fd)

    async def mkdir(self, path: str) -> None:
        await self.vfs.mkdir(*await self._place(path), 0o755, OP)

    async def symlink(self, path: str, target: bytes) -> None:
        await self.vfs.symlink(*await self._place(path), target, OP)

    async def unlink(self, path: str) -> None:
        await self.vfs.unlink(*await self._place(path), OP)

    async def rmdir(self, path: str) -> None:
        await self.vfs.rmdir(*await self._place(path), OP)

    async def rename(self, old: str, new: str, flags: int = 0) -> None:
        await self.vfs.rename(await self._place(old), await self._place(new), flags, OP)

    async def link(self, old: str, new: str) -> None:
        attr = await self.find(old)
        assert attr is not None
        await self.vfs.link(attr.ino, *await self._place(new), OP)

    async def chmod(self, path: str, mode: int) -> None:
        attr = await self.find(path)
        assert attr is not None
        await self.vfs.setattr(attr.ino, Change(mode=mode), OP)

    async def tree(self) -> dict[str, bytes]:
        """Returns what the store must contain at the end: key -> contents ("dir/" -> b"")."""
        found: dict[str, bytes] = {}

        async def walk(ino: int, prefix: str) -> None:
            cookie = 0
            while rows := self.vfs.catalog.scan(ino, cookie, 1000):
                for row in rows:
                    await look(row.attr, prefix + os.fsdecode(row.name))
                    cookie = row.cookie

        async def look(attr: Attr, path: str) -> None:
            if attr.mode & 0o170000 == 0o040000:
                found[path + "/"] = b""
                await walk(attr.ino, path + "/")
            elif attr.mode & 0o170000 == 0o120000:
                found[path] = self.vfs.readlink(attr.ino)
            else:
                fd = self.arena.open(attr.ino)
                found[path] = os.pread(fd, attr.size, 0) if attr.size else b""
                os.close(fd)

        await walk(ROOT_INO, "")
        return found


def contents(store: ObjectStore) -> dict[str, bytes]:
    """Returns all objects of a store: key -> contents."""
    found: dict[str, bytes] = {}
    token = None
    while True:
        page = store.list("", deep=True, token=token)
        for listed in page.objects:
            data = bytearray(listed.size)
            if data:
                store.read_into(listed.key, 0, memoryview(data), None)
            found[listed.key] = bytes(data)
        token = page.next_token
        if token is None:
            return found


def run(function: Callable[[], object]) -> None:
    """Runs a test's coroutine function with trio and a time limit."""

    async def bounded() -> None:
        with trio.fail_after(DEADLINE_S):
            await function()  # type: ignore[misc]

    trio.run(bounded)
