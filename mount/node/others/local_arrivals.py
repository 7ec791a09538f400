"""Implements writeback.others.arrivals.MountNames for a single mount, whose kernel caches names and attributes."""

import stat
import time

from fs.cache.downloads.fetcher import Fetcher
from fs.metadata.bucket_catalog import BucketCatalog
from fs.posix.vfs import Vfs
from fs.threads import run_in_thread
from fs.types import Attr, Op
from mount.node.core import Core
from replicator.writeback.others.arrivals import Arrival


class LocalArrivals:
    """Changes the index before it first waits, so no program comes between the caller's checks and the change."""

    def __init__(self, core: Core, bucket: BucketCatalog, vfs: Vfs, fetcher: Fetcher) -> None:
        self._core = core
        self._bucket = bucket
        self.is_unlisted = bucket.is_unlisted
        self._vfs = vfs
        self._fetcher = fetcher

    def denies(self, parent: int, name: bytes) -> bool:
        return self._bucket.denies(parent, name)

    async def add(self, parent: int, name: bytes, new: Arrival) -> bool:
        is_added = self._bucket.add(parent, name, new.info, new.target)
        await run_in_thread(self._core.kernel.forget_name, parent, name, abandon_on_cancel=True)
        return is_added

    async def update(self, parent: int, name: bytes, old: Attr, new: Arrival) -> bool:
        core, version = self._core, old.version + 1
        if old.is_provisional:  # the kernel has never looked it up; this lookup reads the object
            return await self._bucket.lookup(parent, name) is not None
        if old.nlink > 1 or core.open_files.is_open(old.ino):
            # The name gets a new inode. It is resolved, so the unlink does not wait.
            removed = await self._bucket.unlink(parent, name, time.time_ns(), Op(0, 0))
            with core.index.transaction():
                core.objects.drop(new.info.key)
            self._vfs.on_name_removed(removed)
            return await self.add(parent, name, new)
        self._fetcher.drop(old.ino)
        with core.index.transaction():
            core.index.set_attr(new.attr._replace(ino=old.ino, version=version))
            core.index.set_cached(old.ino, 0, 0)
            core.objects.put(new.record(old.ino, version))
        core.open_files.logs.discard(old.ino)
        core.resources.arena.remove(old.ino)
        await run_in_thread(core.kernel.forget_pages, old.ino, abandon_on_cancel=True)
        return True

    async def remove(self, parent: int, name: bytes, old: Attr, *, is_replaced: bool) -> bool:
        is_directory = stat.S_ISDIR(old.mode)
        if old.is_provisional and not is_directory:
            # The kernel has never looked it up. This lookup drops the name if the store lacks it.
            return await self._bucket.lookup(parent, name) is None
        if is_directory and not self._core.index.is_empty(old.ino):
            return False
        remove = self._bucket.rmdir if is_directory else self._bucket.unlink
        self._vfs.on_name_removed(await remove(parent, name, time.time_ns(), Op(0, 0)))
        if not is_replaced:  # a lookup must not miss the symlink `latest` meanwhile
            await run_in_thread(self._core.kernel.forget_name, parent, name, abandon_on_cancel=True)
        return True
