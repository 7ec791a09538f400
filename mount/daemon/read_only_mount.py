"""The parts of a mount that only reads an object store (--read-only).

Invariant: it never claims the store and changes nothing in it. The kernel refuses all changes of files with EROFS.
"""

from __future__ import annotations

import contextlib
import logging
from functools import cached_property

import trio

from fs.integrity.verifier import StoredFiles
from fs.metadata.catalog import LocalCatalog
from fs.metadata.following_catalog import FollowingCatalog
from fs.metadata.object_table import ObjectTable
from fs.metadata.store_identity import adopt_read_only
from fs.storage.base import OWNER_BYTES, OWNER_KEY, ObjectStore, StoreError, StoreRefused
from fs.storage.options import S3Options, open_store
from fs.storage.ownership import require_known_format
from fs.storage.request_metrics import MeteredStore
from fs.threads import run_in_thread
from mount.control.handlers.read_only import ReadOnlyCommands
from mount.daemon.cached_mount import CachedMount
from replicator.cluster_state import require_no_cluster

log = logging.getLogger("ckptfs.tier")


class ReadOnlyMount(CachedMount):
    """A cache of an object store that another mount, or any other program, may write to."""

    def open(self) -> None:
        require_no_cluster(self.index)
        if self.fresh:
            self._check_store()
        self.index.index_names()
        adopt_read_only(self.index, self.store.describe())
        self.catalog.begin(remounted=self.fresh)
        self.recover()

    def _check_store(self) -> None:
        try:
            self.store.check()
            require_known_format(self.store, self._read_owner())
        except StoreRefused:
            raise
        except StoreError as error:
            log.warning("cannot reach the object store; trying again when it is used: %s", error)

    def _read_owner(self) -> bytes:
        """Returns the owner record, if it can be read. An S3 store learns from it how to correct its listings."""
        with contextlib.suppress(StoreError):
            return bytes(self.store.read(OWNER_KEY, OWNER_BYTES)[0])
        return b""

    @cached_property
    def store(self) -> MeteredStore:
        return MeteredStore(open_store(self.settings.durable, S3Options(**self.settings.s3)))

    @cached_property
    def copies(self) -> ObjectTable:
        return ObjectTable(self.index)

    @cached_property
    def copy_reader(self) -> ObjectStore:
        return self.store

    @cached_property
    def catalog(self) -> FollowingCatalog:
        return FollowingCatalog(
            LocalCatalog(self.index, self.fault),
            self.copies,
            self.paths,
            self.store,
            lambda attr: self.vfs.on_name_removed(attr),
            timeout_s=self.settings.read_timeout_s,
        )

    @cached_property
    def commands(self) -> ReadOnlyCommands:
        files = StoredFiles(self.index, self.open_files, self.copies, self.store)
        return ReadOnlyCommands(self.vfs, self.cache, self.scrubber, files)

    def file_states(self) -> ReadOnlyCommands:
        return self.commands

    async def start(self, nursery: trio.Nursery) -> None:
        await nursery.start(self.cache.run)
        nursery.start_soon(self.catalog.run)
        nursery.start_soon(self.scrubber.run)
        if not self.fresh:
            nursery.start_soon(lambda: run_in_thread(self._read_owner, abandon_on_cancel=True))
