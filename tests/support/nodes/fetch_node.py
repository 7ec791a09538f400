"""A vfs and a fetcher on an object store with faults, without a mount."""

import os
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractContextManager, asynccontextmanager
from pathlib import Path
from typing import Any
from unittest import mock

import trio

from fs.cache.arena import Arena
from fs.cache.options import CacheOptions
from fs.cache.replica_reader import BlockFinder
from fs.metadata.database import Index
from fs.metadata.object_table import StoredObject
from fs.storage.checksums import hash_file
from fs.storage.object_metadata import metadata_of
from fs.types import FH_CACHED, FH_INO_MASK, ROOT_INO, Attr, Op
from mount.config.settings import Settings
from mount.node import cache
from mount.node.builder import build_worker
from tests.support.nodes.durable_node import resources_of
from tests.support.nodes.memory_store import MemoryStore
from tests.support.waiting import DEADLINE_S

MIB = 1 << 20
OP = Op(0, 0)


class OddStore(MemoryStore):
    """An in-memory store whose reads the test can watch, delay, corrupt and refuse."""

    def __init__(self) -> None:
        super().__init__()
        self.reads: list[tuple[str, int, int]] = []
        self.at_once = self.most_at_once = 0
        self.before: Callable[[int, int], None] = lambda offset, size: None
        self.spoil: Callable[[int, memoryview], None] = lambda offset, view: None
        self._counting = threading.Lock()

    def read_into(self, key: str, offset: int, buffer: memoryview, etag: str | None) -> None:
        with self._counting:
            self.reads.append((key, offset, len(buffer)))
            self.at_once += 1
            self.most_at_once = max(self.most_at_once, self.at_once)
        try:
            self.before(offset, len(buffer))
            super().read_into(key, offset, buffer, etag)
            self.spoil(offset, buffer)
        finally:
            with self._counting:
                self.at_once -= 1


def with_finder(finder: BlockFinder | None) -> AbstractContextManager[object]:
    """Makes `build_worker` give the cache another finder of blocks."""
    return mock.patch.object(
        cache, "CacheOptions", lambda *args: CacheOptions(*args)._replace(finder=finder)
    )


class FetchNode:
    """A node with files in one directory. It uploads nothing: only the files in `dirty` count as changed."""

    def __init__(
        self,
        directory: Path,
        *,
        size_bytes: int = 1 << 30,
        store: OddStore | None = None,
        finder: BlockFinder | None = None,
        **settings: Any,
    ) -> None:
        for name in ("arena", "index"):
            (directory / name).mkdir(exist_ok=True)
        self.store = store or OddStore()
        self.arena = Arena(directory / "arena", size_bytes=size_bytes)
        self.index = Index(directory / "index" / "index.sqlite")
        with with_finder(finder):
            parts = build_worker(
                resources_of(self.index, self.arena, self.store, settings=Settings(**settings))
            )
        self.vfs = parts.vfs
        self.open_files = parts.core.open_files
        self.objects = parts.core.objects
        self.cache = parts.cache.manager
        self.fetcher = self.cache.fetcher
        self.dirty: set[int] = set()
        parts.uploads.differences.is_clean = lambda ino: ino not in self.dirty

    def close(self) -> None:
        self.index.close()
        self.arena.close()

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        with trio.fail_after(DEADLINE_S):
            async with trio.open_nursery() as nursery:
                await nursery.start(self.fetcher.run)
                yield
                nursery.cancel_scope.cancel()

    async def idle(self) -> None:
        """Waits until no download is running."""
        for _ in range(2000):
            if not self.fetcher.is_busy:
                return
            await trio.sleep(0.005)
        raise AssertionError("a download does not end")

    async def add_durable(self, name: str, data: bytes, *, digests: bool = True) -> int:
        """Creates a file that is also in the store; returns its inode number."""
        fh, _ = await self.vfs.create(ROOT_INO, name.encode(), 0o640, os.O_WRONLY, OP)
        ino = fh & FH_INO_MASK
        fd = self.arena.open(ino)
        os.pwrite(fd, data, 0)
        await self.vfs.flush(fh)
        await self.vfs.release(fh)
        attr = self.attr(ino)
        known = hash_file(fd, len(data))[0]
        os.close(fd)
        etag = self.store.put(name, data, metadata_of(attr, known) if digests else {})
        with self.index.transaction():
            self.objects.put(StoredObject(name, ino, attr.version, len(data), etag, 0))
            if digests:
                self.objects.set_digests(ino, attr.version, known)
        return ino

    def evict(self, ino: int) -> None:
        with self.index.transaction():
            self.index.set_cached(ino, 0, 0)
        self.arena.remove(ino)

    async def remote(self, name: str, data: bytes, *, digests: bool = True) -> int:
        """Creates a file whose contents are only in the store; returns its inode number."""
        ino = await self.add_durable(name, data, digests=digests)
        self.evict(ino)
        return ino

    def attr(self, ino: int) -> Attr:
        attr = self.index.attr(ino)
        assert attr is not None
        return attr

    async def open(self, ino: int, flags: int = os.O_RDONLY) -> int:
        return await self.vfs.open(ino, flags, OP)

    async def read(self, fh: int, offset: int, size: int) -> bytes:
        """Reads a range like the FUSE session does."""
        ino = fh & FH_INO_MASK
        if not fh & FH_CACHED:
            found = self.fetcher.cached_range(ino, offset, size)
            if found is None:
                found = await self.fetcher.fetch_range(ino, offset, size)
            if found is not None:
                return os.pread(found.fd, found.length, offset)
        assert self.attr(ino).cached
        return self.backing(ino, offset, size)

    def backing(self, ino: int, offset: int = 0, size: int = 1 << 30) -> bytes:
        fd = self.arena.open(ino, os.O_RDONLY)
        try:
            return os.pread(fd, min(size, os.fstat(fd).st_size), offset)
        finally:
            os.close(fd)

    async def read_all(self, fh: int, size: int, step: int = 128 << 10) -> bytes:
        return b"".join([await self.read(fh, at, step) for at in range(0, size, step)])
