"""One node: the files of a mount, with an optional object store and an optional cluster.

Invariants:
- Each stage creates all of its parts in its constructor, from the stages before it. References in the other direction
  are listed in mount.node.cycles.
- Building starts no task and sends no request.
- A read-only mount never claims the store and changes nothing in it. The kernel refuses all changes with EROFS.
"""

from collections.abc import Iterable
from functools import partial
from typing import TYPE_CHECKING

import trio

from fs.fuse import exits
from fs.integrity.verifier import StoredFiles, Verifier
from fs.metadata.bucket_catalog import BucketCatalog
from fs.metadata.catalog import Catalog, LocalCatalog
from fs.metadata.following_catalog import FollowingCatalog
from fs.posix.vfs import Vfs
from fs.posix.xattrs import VirtualXattrs
from fs.storage.base import as_directory
from fs.threads import run_in_thread
from fs.types import ROOT_INO
from mount.node.cache import Cache
from mount.node.coordinator import Coordinator
from mount.node.copies import Copies
from mount.node.core import Core
from mount.node.cycles import Cycles
from mount.node.history import Historian
from mount.node.keeping import Keeping
from mount.node.mount_prefetch import prefetch_for_mount
from mount.node.others.bucket_looks import BucketLooks
from mount.node.others.local_arrivals import LocalArrivals
from mount.node.others.store_looks import StoreLooks
from mount.node.others.store_opens import StoreOpens
from mount.node.resources import Resources
from mount.node.shard_prefetch import ShardPrefetch
from mount.node.start_prefetch import StartPrefetch
from mount.node.store import finish_late, read_owner
from mount.node.sync_waits import SyncWaits
from mount.node.uploads import Uploads
from mount.protocol.errors import Unsupported
from replicator.saves.keeper import Keeper
from replicator.saves.local_site import LocalSite
from replicator.writeback.manifests.idle_series import IdleSeriesTable
from replicator.writeback.others.arrivals import Arrivals
from replicator.writeback.others.bucket_watch import BucketWatch
from replicator.writeback.others.covered_watch import CoveredWatch
from replicator.writeback.others.store_watch import StoreWatch
from replicator.writeback.rescue import Rescue

if TYPE_CHECKING:
    from mount.node.cluster.joining import ClusterAccess
    from mount.node.cluster.member import ClusterMember

NO_STORE = "this mount has no store; remount with --durable URL"
NO_CLUSTER = "this mount is not part of a cluster; remount with --new-cluster or --join"
READ_ONLY = "this mount is read-only; use the mount that writes to the store"

Opens = Iterable[tuple[int, int]]  # file handles that the kernel still has, and how often


class Node:
    """The parts of a worker. Call `recover`, then `core.kernel.connect`, then `start`.

    - `cache`: None if files have no copies elsewhere, and there is no local disk.
    - `store`, `idle_series`: None without an object store. `uploads`, `arrivals`: also None on a read-only mount.
    - `store_watch`: None like `uploads`. `store_looks`: also None for a directory that the mount does not cover.
    - `bucket`: the catalog of a single mount with an object store.
    - `keeper`, `historian`: None if the mount keeps no checkpoints. In a cluster, they run only on the elected node.
    - `rescue`: None without a cluster and a store, and in a job, which recovers its own etcd.
    - `locks`: None without a cluster, where the kernel executes flock(2). The session runs them.
    - `metrics_url`: set by the server of the metrics as soon as it listens.
    """

    def __init__(self, resources: Resources, access: ClusterAccess | None, cycles: Cycles) -> None:
        self.core = core = Core(resources, cycles, 0 if access is None else access.identity.number)
        self.store = resources.store if resources.claim is None else resources.claim.store
        self.idle_series = None if resources.store is None else IdleSeriesTable(resources.store)
        self.metrics_url = ""
        self.cache: Cache | None = None
        self.uploads: Uploads | None = None
        self.cluster: ClusterMember | None = None
        self.keeper: Keeper | None = None
        if core.has_copies or resources.arena.disk is not None:
            self.cache = cache = Cache(core, cycles, in_cluster=access is not None)
            if resources.claim is not None:
                self.uploads = Uploads(core, cache, cycles, in_cluster=access is not None)
                self.keeper = self.uploads.publisher.keeper
            if access is not None:
                from mount.node.cluster.member import ClusterMember  # see builder.import_stages

                self.cluster = ClusterMember(core, cache, self.uploads, access, cycles)
                self.keeper = self.cluster.keeper
        self.bucket = self._build_bucket(cycles) if self.cluster is None else None

        self.coordinator = Coordinator(
            core.index, self.keeper, self.cluster, cycles.execute.stand_in()
        )
        self.keeping = Keeping(core, self.keeper, self.cluster, self.coordinator)
        self.historian: Historian | None = None
        if self.keeper is not None:
            self.historian = Historian(core, self.keeper, self.uploads, self.cluster)
        self._store_opens = self._build_store_opens()
        self.copies = Copies(
            core, self.cache, self.uploads, self.cluster, self.coordinator, self._store_opens
        )
        self.verifier: Verifier | None = None
        if self.store is not None:
            files = StoredFiles(core.index, core.open_files, core.objects, self.store)
            self.verifier = Verifier(files, self.copies)
        self.vfs = self._build_vfs()
        self.locks = None if self.cluster is None else self.cluster.build_locks(self.vfs)
        self.arrivals = self._build_arrivals()
        if self.uploads is not None:
            self.uploads.arrivals = self.arrivals
        self.store_watch, self.store_looks = self._build_watch()
        self.rescue = self._build_rescue()

    def _build_rescue(self) -> Rescue | None:
        cluster, uploads, resources = self.cluster, self.uploads, self.core.resources
        if cluster is None or uploads is None or resources.is_job:
            return None
        return Rescue(
            uploads.transfer,
            uploads.metered_store,
            resources.policy,
            cluster.access.identity,
            cluster.replicas.locations.is_replica,
            cluster.names.background.start_soon,
        )

    def _build_watch(
        self,
    ) -> tuple[StoreWatch | BucketWatch | None, StoreLooks | BucketLooks | None]:
        uploads, arrivals = self.uploads, self.arrivals
        if uploads is None or arrivals is None:
            return None, None
        book = uploads.schedule.book
        if (directory := as_directory(uploads.transfer.store)) is None:
            ownership = uploads.claim.ownership
            watch = BucketWatch(uploads.publisher, arrivals, uploads.object_check, ownership)
            uploads.confirm = watch.confirm
            return watch, BucketLooks(self.core, self.coordinator, arrivals, book)
        parts = directory, uploads.transfer, arrivals, uploads.object_check.check
        if not directory.is_covered or self._store_opens is None:
            return StoreWatch(*parts), None
        looks = StoreLooks(
            self.core, directory, self.coordinator, arrivals, book, self._store_opens
        )
        return CoveredWatch(*parts, book), looks

    def _build_store_opens(self) -> StoreOpens | None:
        directory = None if self.store is None else as_directory(self.store)
        if directory is None or self.cache is None:
            return None
        following = self.bucket if isinstance(self.bucket, FollowingCatalog) else None
        fetcher = self.cache.manager.fetcher
        return StoreOpens(self.core, directory, fetcher, self.coordinator, self.cluster, following)

    def _build_arrivals(self) -> Arrivals | None:
        if self.uploads is None or self.cache is None:
            return None
        publisher = self.uploads.publisher
        if self.bucket is not None:
            fetcher = self.cache.manager.fetcher
            return Arrivals(publisher, LocalArrivals(self.core, self.bucket, self.vfs, fetcher))
        from replicator.writeback.cluster.cluster_arrivals import (
            ClusterArrivals,
        )  # only a cluster loads etcd's client

        names = self.require_cluster().names
        assert names.leader is not None
        etcd, catch_up = names.metadata.etcd, names.metadata.catch_up
        writers, is_unlisted = self.keeping.writers, names.metadata.catalog.is_unlisted
        return Arrivals(
            publisher,
            ClusterArrivals(etcd, names.leader, publisher, catch_up, writers, is_unlisted),
        )

    def _build_bucket(self, cycles: Cycles) -> BucketCatalog | FollowingCatalog | None:
        core, uploads, fault = self.core, self.uploads, self.core.resources.fault
        if self.store is None:
            return None
        stored = core.objects, core.paths, self.store
        timeout_s = core.patience.lookup_timeout_s
        if uploads is None:
            on_removed = cycles.on_name_removed.stand_in()
            names = LocalCatalog(core.index, fault)
            return FollowingCatalog(names, *stored, on_removed, timeout_s=timeout_s)
        names = LocalCatalog(core.index, fault, uploads.notices)
        finish_upload = partial(finish_late, uploads.claim)
        bucket = BucketCatalog(names, *stored, timeout_s=timeout_s, finish_upload=finish_upload)
        cycles.site.bind(LocalSite(uploads.schedule.book, core.own_files, bucket))
        return bucket

    def _build_vfs(self) -> Vfs:
        core, uploads, fault = self.core, self.uploads, self.core.resources.fault
        catalog: Catalog | None = self.bucket if self.cluster is None else self.cluster.catalog
        durability = None if uploads is None else uploads.durability
        syncs = SyncWaits(core, uploads, self.cluster, self.coordinator, self.keeping)
        return Vfs(
            core.index,
            LocalCatalog(core.index, fault) if catalog is None else catalog,
            core.open_files,
            fault,
            None if self.cache is None else self.cache.manager,
            VirtualXattrs(
                core.index, core.open_files, durability, self.copies, self.copies.persist
            ),
            None if self.cache is None else self.copies,
            None if uploads is None else uploads.key_checks,
            None if self.cluster is None else self.cluster.names.fences,
            None if uploads is None and self.cluster is None else syncs,
        )

    # the parts that a command needs

    def require_cache(self) -> Cache:
        """Returns the cache. Raises Unsupported."""
        if self.cache is None or not self.core.has_copies:
            raise Unsupported(NO_STORE)
        return self.cache

    def require_uploads(self) -> Uploads:
        """Returns the uploads. Raises Unsupported."""
        if self.uploads is None:
            raise Unsupported(READ_ONLY if self.core.only_reads_store else NO_STORE)
        return self.uploads

    def require_cluster(self) -> ClusterMember:
        """Returns the cluster. Raises Unsupported."""
        if self.cluster is None:
            raise Unsupported(NO_CLUSTER)
        return self.cluster

    # life

    def recover(self, opens: Opens) -> None:
        """Takes over the open files of a dead worker. After a new mount, checks all backing files."""
        fresh = self.core.resources.fresh
        if self.bucket is not None:
            self.bucket.begin(remounted=fresh)
        self.vfs.recover(opens, fresh_mount=fresh)
        self.core.own_files.recover(is_new_mount=fresh, is_running=exits.is_running)
        if self.locks is not None:
            self.locks.recover(fresh_mount=fresh)
        if self.rescue is not None:
            self.rescue.record(is_cut_off=False)
        if fresh and self.cluster is not None:
            self.cluster.names.metadata.recover()
        elif fresh and self.uploads is not None:
            self.uploads.find_unrecorded()

    async def start(self, nursery: trio.Nursery) -> None:
        """Starts background tasks. Raises CkptfsError if the mount cannot serve."""
        is_new = self._has_new_arena()
        if self.historian is not None:
            nursery.start_soon(self.historian.run)
        if self.uploads is not None:
            nursery.start_soon(self.uploads.checkpoint_check.run)
        if self.cluster is not None:
            await self.cluster.start(nursery, self.keeping.delay_mount)
        elif self.cache is not None:
            await nursery.start(self.cache.manager.run)
            if self.bucket is not None:
                nursery.start_soon(self.bucket.run)
            nursery.start_soon(self.cache.check_files)
            if self.uploads is not None:
                self.uploads.start_alone(nursery)
                if self.uploads.claim.was_reachable:
                    await self.keeping.delay_mount()
            elif (store := self.store) is not None and not self.core.resources.fresh:
                nursery.start_soon(lambda: run_in_thread(read_owner, store, abandon_on_cancel=True))
        if self.store_watch is not None:
            nursery.start_soon(self.store_watch.run)
        if self.store_looks is not None:
            nursery.start_soon(self.store_looks.run)
        if self._store_opens is not None:
            nursery.start_soon(self._store_opens.run)
        cache, uploads = self.cache, self.uploads
        if cache is not None and cache.manager.fetcher.has_bucket:
            shards = ShardPrefetch(self.core, cache.manager, self.vfs.catalog, self.cluster)
            nursery.start_soon(shards.run)
        # `ckptfs run` asks for its prefetch, because it knows the job
        if (
            is_new
            and cache
            and uploads
            and uploads.claim.was_reachable
            and not self.core.resources.is_job
        ):
            prefetch = StartPrefetch(self.core, cache, uploads, self.cluster, self.vfs.catalog)
            nursery.start_soon(prefetch_for_mount, prefetch, self.cluster)

    def _has_new_arena(self) -> bool:
        if self.cluster is not None:
            return self.cluster.access.has_new_arena
        return self.core.resources.fresh and self.core.index.is_empty(ROOT_INO)

    async def leave(self) -> None:
        """Leaves the cluster and releases the object store."""
        self.core.own_files.journal.note_unmount()
        if self.historian is not None:
            await self.historian.leave()
        if self.cluster is not None:
            await self.cluster.leave()
        elif self.uploads is not None:
            await self.uploads.claim.ownership.release()
