"""The parts of a mount that uploads files to an object store.

Invariant: an arena that belongs to an object store is never mounted without that store.
"""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Callable, Sequence
from functools import cached_property

import trio

from fs.cache.eviction_policy import EvictionClass
from fs.errors import CkptfsError
from fs.integrity.object_check import ObjectCheck
from fs.integrity.verifier import Verifier
from fs.metadata.bucket_catalog import BucketCatalog
from fs.metadata.catalog import LocalCatalog
from fs.metadata.object_table import ObjectTable, StoredObject
from fs.metadata.store_identity import adopt, arena_id, recorded_store
from fs.policy.keeping.local_site import LocalSite
from fs.policy.keeping.site import Site
from fs.storage.base import ObjectStore, StoreError, StoreRefused
from fs.storage.options import S3Options, open_store
from fs.storage.ownership import OwnedStore, Owner, Ownership
from fs.storage.request_metrics import MeteredStore
from fs.storage.retry import StoreCaller
from fs.types import Attr
from fs.upload.durability import Durable
from fs.upload.publisher import Publisher
from fs.upload.recorder import Recorder, find_unrecorded
from fs.upload.scheduler import Schedule
from fs.upload.transfer.context import TransferContext, TransferSizes
from fs.upload.transfer.multipart_table import MultipartTable
from mount.control.handlers.keeper import KeeperCommands
from mount.control.handlers.uploads import UploadCommands
from mount.daemon import preemption
from mount.daemon.cached_mount import CachedMount
from replicator.cluster_state import require_no_cluster

log = logging.getLogger("ckptfs.tier")

OUTAGE_S = 1.0  # if all requests fail for this long, the store counts as unreachable
FOLLOW_S = 30.0  # a new mount waits this long for the recovery of unfinished uploads
SETTLE_S, MAX_SETTLE_S = 0.1, 5.0


class UploadingMount(CachedMount):
    """The parts that every mount with an object store has, also in a cluster."""

    _was_reachable = False  # whether the object store was reachable when this mount was created

    @cached_property
    def store(self) -> MeteredStore:
        return MeteredStore(open_store(self.settings.durable, S3Options(**self.settings.s3)))

    def check_store(self) -> None:
        """Asks the object store whether a new mount can use it. Raises StoreRefused, as for wrong credentials."""
        if not self.fresh:
            return
        try:
            self.store.check()
            self._was_reachable = True
        except StoreRefused:
            raise
        except StoreError as error:
            log.warning("cannot reach the object store; trying again in the background: %s", error)

    def claim_store(self) -> None:
        """Becomes the owner of the object store. Raises Owned if another mount or cluster owns it."""
        if self._was_reachable:  # otherwise claimed later, before the first upload
            with contextlib.suppress(StoreError):
                self.ownership.claim()

    def adopt_store(self) -> None:
        """Records the object store in the arena. Raises WrongStore if the arena belongs to another one."""
        self.index.index_names()
        adopt(self.index, self.store.describe())

    @cached_property
    def ownership(self) -> Ownership:
        raise NotImplementedError

    @cached_property
    def owned_store(self) -> ObjectStore:
        return OwnedStore(self.store, self.ownership)

    @cached_property
    def objects(self) -> ObjectTable:
        return ObjectTable(self.index)

    @cached_property
    def schedule(self) -> Schedule:
        return Schedule(
            self.index,
            self.open_files,
            self.objects,
            self.paths,
            self.policy,
            self.settings.settle_s,
        )

    @cached_property
    def store_caller(self) -> StoreCaller:
        return StoreCaller(trio.CapacityLimiter(self.settings.transfers))

    @cached_property
    def transfer(self) -> TransferContext:
        return TransferContext(
            self.index,
            self.open_files,
            self.objects,
            self.paths,
            MultipartTable(self.index),
            self.owned_store,
            self.store_caller,
            self.fault,
            TransferSizes(part_bytes=self.settings.part_bytes()),
            stored=lambda: self.cache.evictor.wake(),
            is_failing=lambda: self.store.failing() is not None,
            holds=lambda key: self.cache.fetcher.holds(key),
        )

    @cached_property
    def publisher(self) -> Publisher:
        return Publisher(self.transfer, self.schedule, self.tree, lambda: self.site)

    @cached_property
    def site(self) -> Site:
        return LocalSite(self.schedule.book, self.own_files, lambda: self.catalog)

    @cached_property
    def recorder(self) -> Recorder:
        return Recorder(
            self.index,
            self.schedule.differences,
            self.paths,
            self.open_files.arena.now_ns,
            self.store.limits.max_key_bytes,
            self.publisher.wake,
        )

    @cached_property
    def durability(self) -> Durable:
        timeout_s = self.settings.read_timeout_s
        return Durable(self.transfer, self.publisher, refused_s=timeout_s)

    @cached_property
    def object_check(self) -> ObjectCheck:
        return ObjectCheck(
            self.transfer,
            is_pending=self.schedule.differences.is_changing,
            upload_again=self.upload_again,
            renew=self.renew,
            is_elsewhere=self.is_elsewhere,
            refusals=lambda: self.store.refusals,
            may_check=self.is_publisher,
        )

    @cached_property
    def verifier(self) -> Verifier:
        return Verifier(self.transfer, self.schedule.differences.is_clean)

    def make_upload_commands(self, why_waiting: Callable[[], str]) -> UploadCommands:
        """Creates the handlers of upload commands. *why_waiting*: why a change waits although no upload fails."""
        return UploadCommands(
            self.vfs,
            self.cache,
            self.scrubber,
            durability=self.durability,
            object_check=self.object_check,
            ownership=self.ownership,
            verifier=self.verifier,
            restore=self.restore,
            drain_s=self.settings.umount_drain_s,
            why_waiting=why_waiting,
        )

    def count_changes(self) -> int:
        return self.schedule.differences.count()

    def is_clean(self, ino: int) -> bool:
        return self.schedule.differences.is_clean(ino)

    async def confirm(self, files: Sequence[Attr]) -> set[int]:
        return await self.object_check.confirmed(files)

    def eviction_class(self, ino: int) -> EvictionClass:
        return self.schedule.eviction_class(ino)

    def is_busy(self) -> bool:
        return super().is_busy() or self.store_caller.limiter.borrowed_tokens > 0

    async def wait_fsync(self, ino: int) -> None:
        await super().wait_fsync(ino)
        if self.schedule.waits_for_durable(ino):
            await self.until_durable(ino)

    async def until_durable(self, ino: int) -> None:
        """Waits until a file is uploaded. Raises FsError."""
        await self.durability.until_durable(ino)

    async def settle(self) -> None:
        """Waits until the requests that a previous worker left are executed.

        It may have created or truncated a file for an open() that it did not answer. Until the kernel sends that
        request again, the file looks closed, and would be uploaded empty.
        """
        if not self.fresh:
            with trio.move_on_after(MAX_SETTLE_S):
                await self.session.resends_done.wait()
            await trio.sleep(SETTLE_S)

    async def restore(self, parent: int, name: bytes) -> None:
        """Recreates the names of deleted files whose objects the store still has."""
        raise NotImplementedError

    # overridden in a cluster

    def is_publisher(self) -> bool:
        """Returns whether this node uploads."""
        return True

    def is_elsewhere(self, ino: int, version: int) -> bool:
        """Returns whether another node has a complete copy of this version of a file."""
        return False

    def renew(self, found: StoredObject) -> None:
        """Records the new ETag of an object."""
        with self.index.transaction():
            self.objects.put(found)

    def upload_again(self, found: StoredObject) -> None:
        """Uploads a file whose object is missing."""
        with self.index.transaction():
            self.objects.drop(found.key)
            self.schedule.differences.note(found.ino, self.transfer.now_ns())
        self.publisher.wake()


class DurableMount(UploadingMount):
    """A mount with an object store that is not part of a cluster."""

    def open(self) -> None:
        require_no_cluster(self.index)
        self.check_store()
        self.claim_store()
        self.adopt_store()
        self.catalog.begin(remounted=self.fresh)
        self.recover()
        if self.fresh:
            self._find_unrecorded()

    @cached_property
    def ownership(self) -> Ownership:
        is_known = recorded_store(self.index) == self.store.describe()
        supervisor_pid = self.arguments["supervisor_pid"]
        return Ownership(
            self.store,
            Owner.of_mount(arena_id(self.index), str(self.run_dir), supervisor_pid),
            knows=is_known and not self.objects.is_empty(),
            takes_over=self.fresh and self.arguments["take_over"],
        )

    @cached_property
    def catalog(self) -> BucketCatalog:
        return BucketCatalog(
            LocalCatalog(self.index, self.fault, self.recorder),
            self.objects,
            self.paths,
            self.transfer.store,
            self.recorder.note,
            self.calls.creates,
            timeout_s=self.settings.read_timeout_s,
            is_offline=self._has_outage,
        )

    @cached_property
    def keeping(self) -> KeeperCommands:
        return KeeperCommands(self.own_files, self.policy, self.publisher.keeper, FOLLOW_S)

    @cached_property
    def copies(self) -> ObjectTable:
        return self.objects

    @cached_property
    def copy_reader(self) -> ObjectStore:
        return self.transfer.store

    @cached_property
    def commands(self) -> UploadCommands:
        return self.make_upload_commands(lambda: "queued behind other uploads")

    async def restore(self, parent: int, name: bytes) -> None:
        if self.index.lookup(parent, name) is not None:
            raise CkptfsError("exists already")
        await self.catalog.restore(parent, name)

    def on_pressure(self, has_memory_pressure: bool) -> None:
        """Uploads delayed files too when memory is short, so that they can be evicted."""
        self.schedule.has_memory_pressure = has_memory_pressure
        self.publisher.reconsider()

    def _has_outage(self) -> bool:
        """Returns whether all requests to the store have failed for OUTAGE_S."""
        outage = self.store.failing()
        return outage is not None and time.monotonic() - outage.first_s > OUTAGE_S

    async def start(self, nursery: trio.Nursery) -> None:
        await nursery.start(self.cache.run)
        nursery.start_soon(self._upload)
        nursery.start_soon(self.catalog.run)
        nursery.start_soon(self.scrubber.run)
        nursery.start_soon(self.object_check.run)
        nursery.start_soon(self.ownership.run)
        command = self.settings.preemption_command
        nursery.start_soon(preemption.watch, command, self.commands.on_preemption)
        if self._was_reachable:
            await self.until_recovered()

    async def _upload(self) -> None:
        await self.settle()
        if not self.fresh:
            self._find_unrecorded()
        await self.publisher.run()

    def _find_unrecorded(self) -> None:
        find_unrecorded(self.index, self.schedule.differences, self.open_files)

    async def leave(self) -> None:
        await self.ownership.release()
