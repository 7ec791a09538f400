"""A node with an empty arena on an object store that already holds objects, without a mount."""

import os
import stat
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, NamedTuple

import trio
from msgspec.structs import force_setattr

from fs.storage.base import ObjectStore
from fs.types import ROOT_INO, Attr
from mount.config.settings import Settings
from tests.support.nodes.durable_node import OP, DurableNode
from tests.support.nodes.memory_store import MemoryStore

PAGE_ROWS = 1024


class DiscoveryNode(DurableNode):
    """Lists the store like a new mount."""

    def __init__(
        self, directory: Path, store: ObjectStore, *, timeout_s: float = 60.0, **fields: Any
    ) -> None:
        settings = Settings()
        force_setattr(settings, "read_timeout_s", timeout_s)  # may be less than users can set
        super().__init__(
            directory, store, settings=settings, given=frozenset(["read_timeout_s"]), **fields
        )
        self.catalog = self.parts.bucket
        self.begun = self.catalog.begin()
        self.fetcher = self.cache.fetcher

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Publishes and downloads until the block ends."""
        async with trio.open_nursery() as nursery:
            await nursery.start(self.fetcher.run)
            if self.parts.uploads is not None:
                nursery.start_soon(self.publisher.run)
            yield
            nursery.cancel_scope.cancel()

    async def listing(self, path: str = "") -> dict[str, Attr]:
        """Lists a directory page by page, as the kernel does. Most attributes are provisional."""
        attr = await self.find(path)
        assert attr is not None, path
        found: dict[str, Attr] = {}
        cookie = 0
        while rows := await self.catalog.entries(attr.ino, cookie, PAGE_ROWS):
            for row in rows:
                name = os.fsdecode(row.name)
                assert name not in found, f"{name} is listed twice"
                found[name] = row.attr
                cookie = row.cookie
        return found

    async def names(self, path: str = "") -> list[str]:
        return sorted(await self.listing(path))

    async def entries(self, path: str = "") -> dict[str, Attr]:
        """Lists a directory, then looks up each entry, as `ls -l` does."""
        found: dict[str, Attr] = {}
        for name, listed in (await self.listing(path)).items():
            attr = await self.find(f"{path}/{name}" if path else name)
            assert attr is not None and not attr.is_provisional, name
            assert (attr.ino, stat.S_IFMT(attr.mode)) == (listed.ino, stat.S_IFMT(listed.mode))
            found[name] = attr
        return found

    async def everything(self, path: str = "") -> dict[str, Attr]:
        """Returns every file, directory and symlink below a path, by path."""
        found: dict[str, Attr] = {}
        for name, attr in (await self.entries(path)).items():
            inner = f"{path}/{name}" if path else name
            found[inner] = attr
            if stat.S_ISDIR(attr.mode):
                found |= await self.everything(inner)
        return found

    async def read(self, path: str) -> bytes:
        """Opens a file, reads it to the end and closes it."""
        attr = await self.find(path)
        assert attr is not None, path
        fh = await self.vfs.open(attr.ino, os.O_RDONLY, OP)
        try:
            await self.fetcher.ensure_cached(attr.ino)
            fd = self.arena.open(attr.ino, os.O_RDONLY)
            try:
                return os.pread(fd, attr.size, 0) if attr.size else b""
            finally:
                os.close(fd)
        finally:
            await self.vfs.release(fh)

    async def readlink(self, path: str) -> bytes:
        attr = await self.find(path)
        assert attr is not None and stat.S_ISLNK(attr.mode), path
        return self.vfs.readlink(attr.ino)

    def root(self) -> Attr:
        return self.vfs.getattr(ROOT_INO)


class Facts(NamedTuple):
    """The properties of a file that must survive the loss of the arena."""

    mode: int
    uid: int
    gid: int
    size: int
    mtime_ns: int
    version: int


def facts(attr: Attr) -> Facts:
    """Returns the properties of an inode. A directory has no meaningful version."""
    version = 0 if stat.S_ISDIR(attr.mode) else attr.version
    return Facts(attr.mode, attr.uid, attr.gid, attr.size, attr.mtime_ns, version)


def calls(store: MemoryStore) -> Counter[str]:
    """Returns how often each store operation was called since the last call of this function."""
    counted = Counter(call.operation for call in store.plan.calls)
    store.plan.calls.clear()
    return counted


def filled(objects: dict[str, bytes], *, page_size: int = 1000) -> MemoryStore:
    """Returns a store with plain objects, as other tools write them."""
    store = MemoryStore(page_size=page_size)
    for key, data in objects.items():
        store.put(key, data, {})
    store.plan.calls.clear()
    return store
