"""The third stage of a worker, if it uploads files to an object store."""

import contextlib
import logging
from collections.abc import Awaitable, Callable, Sequence

import trio

from fs.checkpoints.kinds import LOG, OF_SAVE, kind_of
from fs.errors import CkptfsError
from fs.fair_limiter import FairLimiter
from fs.metadata.object_table import StoredObject
from fs.posix.names import KeyChecks
from fs.storage.base import as_directory
from fs.storage.directory.attributes import is_plain
from fs.storage.retry import StoreCaller
from mount.node import preemption
from mount.node.cache import Cache
from mount.node.core import Core
from mount.node.cycles import Cycles
from mount.system.cores import SpareCores
from replicator.priority import PeerPriority
from replicator.save_pause import SavePause
from replicator.writeback.change_notices import ChangeNotices, find_unrecorded
from replicator.writeback.context import TransferContext, TransferSizes
from replicator.writeback.durability import Durable
from replicator.writeback.multipart_table import MultipartTable
from replicator.writeback.others.arrivals import Arrivals
from replicator.writeback.others.checkpoint_check import CheckpointCheck
from replicator.writeback.others.object_check import CheckResult, ObjectCheck
from replicator.writeback.planning.scheduler import Schedule
from replicator.writeback.publisher import Publisher

log = logging.getLogger("ckptfs.tier")

DIRECTORY_PART_BYTES = 256 << 20  # each part costs an fsync
GROWN_PART_BYTES = 64 << 20  # proxies often refuse requests above 100 MB


def transfer_sizes(part_bytes: int, *, is_directory: bool) -> TransferSizes:
    """Returns the sizes for the setting `part_size`. Only its default gives way to larger parts."""
    if part_bytes != TransferSizes.part_bytes:
        return TransferSizes(part_bytes=part_bytes)
    if is_directory:
        return TransferSizes(file_part_bytes=DIRECTORY_PART_BYTES)
    return TransferSizes(grown_part_bytes=GROWN_PART_BYTES)


class Uploads:
    """The parts that upload, on a single mount and in a cluster."""

    def __init__(self, core: Core, cache: Cache, cycles: Cycles, *, in_cluster: bool) -> None:
        resources, settings = core.resources, core.settings
        store, claim = resources.store, resources.claim
        assert store is not None
        assert claim is not None
        self._core = core
        self._locations = cycles.locations.stand_in() if in_cluster else None
        self._drains = 0
        self.arrivals: Arrivals | None = None  # they need the vfs, which is built later
        self.metered_store = store
        self.claim = claim
        self.schedule = Schedule(
            core.index,
            core.open_files,
            core.objects,
            core.paths,
            resources.policy,
            settings.settle_s,
            is_directory=as_directory(store) is not None,
        )
        self.differences = self.schedule.differences
        self.differences.is_one_unit = resources.is_job
        sizes = transfer_sizes(settings.part_bytes(), is_directory=as_directory(store) is not None)
        cores = SpareCores()
        if in_cluster:
            wait_for_save = cycles.wait_for_save.stand_in()  # the replicas share its pause
        else:
            wait_for_save = SavePause(
                core.open_files, core.paths, cores.exist, self._is_urgent
            ).wait
        self.transfer = TransferContext(
            core.index,
            core.open_files,
            core.objects,
            core.paths,
            MultipartTable(core.index),
            claim.store,
            StoreCaller(FairLimiter(settings.transfers)),
            cycles.snapshots.stand_in(),
            resources.fault,
            sizes,
            stored=cache.manager.evictor.wake,
            is_failing=lambda: store.failing() is not None,
            holds=cache.manager.fetcher.holds,
            commits=cycles.commits.stand_in() if in_cluster else None,
            remote=cycles.remote_files.stand_in() if in_cluster else None,
            priority=PeerPriority(cores.exist, max(sizes.part_bytes, sizes.file_part_bytes)),
            wait_for_save=wait_for_save,
        )
        self.publisher = Publisher(self.transfer, self.schedule, core.tree, cycles.site.stand_in())
        self.publisher.writer.trash.keep_ns = int(settings.trash_s * 1e9)
        self.notices = ChangeNotices(
            core.index, core.paths, self.schedule.book, resources.arena.now_ns, self.publisher
        )
        self.key_checks = KeyChecks(core.index, core.paths, store.limits.max_key_bytes)
        self.durability = Durable(self.transfer, self.publisher, refused_s=settings.read_timeout_s)
        self.own_records = OwnObjectRecords(self.publisher)
        self.object_check = ObjectCheck(
            self.transfer,
            cycles.object_records.stand_in() if in_cluster else self.own_records,
            self,
        )
        self.confirm: Callable[[list[StoredObject]], Awaitable[CheckResult]]
        self.confirm = self.object_check.check  # for a bucket, its watch takes this over
        self.checkpoint_check = CheckpointCheck(
            self.transfer, self.object_check, self.publisher.safe, self.schedule.book, core.tree
        )

    # a single mount

    def _is_urgent(self) -> bool:
        """Returns whether the job may be waiting for uploads."""
        schedule = self.schedule
        has_rule = any(numbered.rule.fsync == "durable" for numbered in schedule.policy.rules)
        may_fsync_wait = has_rule or bool(self.publisher.synced)
        return may_fsync_wait or schedule.draining or schedule.has_memory_pressure

    def find_unrecorded(self) -> None:
        find_unrecorded(self._core.index, self.differences, self._core.open_files)

    def start_alone(self, nursery: trio.Nursery) -> None:
        """Starts the tasks that a cluster leaves to its elected node."""

        async def publish() -> None:
            await self._core.kernel.settle()
            if not self._core.resources.fresh:
                self.find_unrecorded()
            await self.publisher.run()

        nursery.start_soon(publish)
        nursery.start_soon(self.object_check.run)
        nursery.start_soon(self.claim.ownership.run)
        command = self._core.settings.preemption_command
        nursery.start_soon(preemption.watch, command, self._on_preemption)

    def note_drain(self, *, has_begun: bool) -> None:
        """Counts the running drains. While there is one, rules delay no upload."""
        self._drains += 1 if has_begun else -1
        self.schedule.draining = self._drains > 0
        self.publisher.reconsider()

    async def _on_preemption(self, is_preempted: bool) -> None:
        log.warning("preemption notice%s", ": uploading at once" if is_preempted else " withdrawn")
        self.note_drain(has_begun=is_preempted)
        self.publisher.retry_now()

    # replicator.writeback.others.object_check.StoreActivity

    def is_changing(self, key: str) -> bool:
        return self.differences.is_changing(key)

    async def follows(self, stored: StoredObject) -> bool:
        directory = as_directory(self.transfer.store)
        if directory is None:
            return False
        if directory.is_covered and self.transfer.commits and not self.transfer.may_commit():
            return True  # the elected node follows it; a report would make the old version return
        if directory.is_covered and self.arrivals is not None and self.transfer.may_commit():
            with contextlib.suppress(CkptfsError):
                # a reader must not make a file of the job return, but `tail -f` keeps Slurm's output
                await self.arrivals.follow(stored.key, stored, is_needed=not is_plain(stored.etag))
            # a directory may go later, with its last file
            if stored.key.endswith("/") or self.transfer.objects.get(stored.key) != stored:
                return True
            if kind_of(stored.key) is LOG and self.schedule.place(stored.key)[1] is None:
                return True  # `: > train.log` while it is open: its next line or its close decides
        if not is_plain(stored.etag):
            return False
        # a missing part of a checkpoint must not count as durable, not even until the next poll
        version = self._core.index.version_id(stored.ino, stored.version)
        is_saved = kind_of(stored.key, in_save=bool(self.schedule.place(stored.key)[1])) in OF_SAVE
        return not (is_saved or self.schedule.book.is_kept(version))

    async def look_up(self, inos: Sequence[int]) -> None:
        if self._locations is not None:
            await self._locations.look_up(inos)

    def refusals(self) -> int:
        return self.metered_store.refusals


class OwnObjectRecords:
    """Implements replicator.writeback.others.object_check.ObjectRecords with the index of this node alone."""

    def __init__(self, publisher: Publisher) -> None:
        self._publisher = publisher
        self._transfer = publisher.transfer

    def is_publisher(self) -> bool:
        return True

    def is_elsewhere(self, ino: int, version: int) -> bool:
        return False

    def renew(self, stored: StoredObject) -> None:
        with self._transfer.index.transaction():
            self._transfer.objects.put(stored)

    def upload_again(self, stored: StoredObject) -> None:
        with self._transfer.index.transaction():
            self._transfer.objects.drop(stored.key)
            self._publisher.differences.note(stored.ino, self._transfer.now_ns())
        self._publisher.wake()
