"""Knows where the current version of a file is: on this node, on other nodes, and in the object store.

The states of a file, as users see them:

    writing     open for writing on this node
    durable     in the object store, and in the memory of a node
    remote      only in the object store; in a cluster also: only on other nodes, and on too few
    replicated  on as many nodes as configured, and not in the object store
    local       only on this node, or on fewer nodes than configured
    lost        on no live node, and not in the object store

A single mount with an object store also says why a file is local: uploading, held or skipped
(replicator.writeback.durability).

Invariant: after `look_up`, a copy on another node makes a file safer only if that node has just answered.
"""

import contextlib
import errno
import itertools
import stat
from collections.abc import Sequence
from typing import TYPE_CHECKING

import trio

from fs.cache.eviction_policy import EvictionClass
from fs.cache.options import CacheOwner
from fs.cache.space.bulk_writes import STALL_S
from fs.errors import FsError
from fs.metadata.paths import ObjectKeys
from fs.metadata.usage import is_preview
from fs.storage.object_metadata import name_of_part
from fs.threads import in_slices
from fs.types import Attr, InodeNumber
from mount.node.cache import Cache
from mount.node.coordinator import Coordinator
from mount.node.core import Core
from mount.node.others.store_opens import StoreOpens
from mount.node.uploads import Uploads
from mount.protocol.answers import ConfirmAnswer, FileReport
from mount.protocol.errors import CommandError, NoSuchFile
from mount.protocol.permissions import MOUNT_OWNER
from mount.protocol.requests import ConfirmRequest, PersistRequest, StatesRequest
from replicator.cluster.names.model.content_versions import arena_of
from replicator.writeback.durability import DURABLE, LOCAL, REMOTE, SKIPPED, WRITING
from replicator.writeback.others.checkpoint_check import CONFIRM_S

if TYPE_CHECKING:
    from mount.node.cluster.member import ClusterMember
    from replicator.replicas.locations import ReplicationState

REPLICATED, LOST = "replicated", "lost"
STATES_S = 2.0  # `ckptfs ls` waits at most this long for the publishing node
STATES_AT_ONCE = 200  # files in one message, which has at most 6 KiB


class Copies(CacheOwner):
    """Answers the questions of users, cache, scrubber, verifier and vfs about copies, on each kind of mount."""

    def __init__(
        self,
        core: Core,
        cache: Cache | None,
        uploads: Uploads | None,
        cluster: ClusterMember | None,
        coordinator: Coordinator,
        store_opens: StoreOpens | None,
    ) -> None:
        self._store_opens = store_opens
        self._core = core
        self._kernel = core.kernel
        self._cache = cache
        self._uploads = uploads
        self._cluster = cluster
        self._publishing = None if cluster is None else cluster.publishing
        self._coordinator = coordinator
        self._doubts_records = False  # the publishing node has missed objects in the store

    # for users

    def state_of(self, attr: Attr) -> str:
        """Returns the state of a file as one word; "" for anything but regular files."""
        state = self._state_of_version(attr)
        is_behind = state in (DURABLE, REMOTE, REPLICATED) and self._may_have_further_lines(attr)
        return LOCAL if is_behind else state

    def _state_of_version(self, attr: Attr) -> str:
        if not stat.S_ISREG(attr.mode):
            return ""
        is_unreadable = self._cache is not None and self._cache.scrubber.is_lost_from_disk(attr)
        if is_unreadable and not self._is_stored(attr) and not self.is_remote(attr.ino):
            return LOST
        if self.is_missing(attr) and not self._core.open_files.has_writers(attr.ino):
            return self._state_without_object(attr)
        if self._cluster is None and self._uploads is not None:
            return self._uploads.durability.state_of(attr)
        if self._core.only_reads_store:
            return DURABLE if attr.cached else REMOTE
        if self._core.open_files.has_writers(attr.ino):
            return WRITING
        if self._cluster is None:
            return LOCAL
        arenas = self._cluster.names.membership.arenas
        if is_preview(self._core.index, attr) and arena_of(attr.version) in arenas:
            return WRITING
        if self._is_unsent(attr.ino):
            return LOCAL
        is_in_memory = attr.cached or self.is_remote(attr.ino)
        if self._is_stored(attr) and not is_in_memory:
            return REMOTE
        if self._is_stored_by_name(attr) and self.is_clean(attr.ino):
            return DURABLE
        if attr.size and not is_in_memory:
            return LOST
        if not attr.size or self.replication_of(attr.ino).is_replicated:
            return REPLICATED
        return LOCAL if attr.cached else REMOTE

    def is_missing(self, attr: Attr) -> bool:
        """Returns whether this node publishes, and has found that the store lacks a file that has a record."""
        check = None if self._uploads is None else self._uploads.object_check
        if check is None or not check.has_missed or not self._coordinator.is_publisher:
            return False
        objects = [one for one in self._core.objects.of(attr.ino) if one.has_contents_of(attr)]
        return bool(objects) and all(map(check.lacks, objects))

    def _state_without_object(self, attr: Attr) -> str:
        if attr.cached:
            return LOCAL
        return REMOTE if self.is_remote(attr.ino) else LOST

    def state_in_directory(self, attr: Attr) -> str:
        """Returns the state of a regular file; "durable" or "remote" only if the store has it under its names."""
        now = self._core.index.attr(attr.ino)
        if now is None or not now.nlink:  # deleted or replaced since the listing
            return LOCAL
        state = self.state_of(now)
        if self._cluster is None:
            return LOCAL if state == REMOTE and not self.is_clean(now.ino) else state
        if not now.version and not self._is_stored(now):
            return WRITING  # created with O_EXCL or locked, and never closed
        if state != REMOTE or self._is_stored_by_name(now):
            return state
        return REPLICATED if self.replication_of(now.ino).is_replicated else LOCAL

    def replication_of(self, ino: int) -> ReplicationState:
        """Returns the holders of a file in a cluster, without those that are silent."""
        assert self._cluster is not None
        locations = self._cluster.replicas.locations
        state = locations.state(ino)
        if self._is_unsent(ino):
            return state._replace(live=(self._cluster.node,))
        if not self._cluster.roll_call.silent:
            return state
        silent = set(map(locations.arenas().get, self._cluster.roll_call.silent))
        return state._replace(live=tuple(name for name in state.live if name not in silent))

    async def state_of_writers(self, directory: int) -> str:
        if self._cluster is None:
            return ""
        writers = await self._cluster.open_writers()
        if writers is None:
            return LOCAL
        prefix = ObjectKeys(self._core.index).prefix(directory)
        is_written = prefix is not None and any(each.key.startswith(prefix) for each in writers)
        return WRITING if is_written else ""

    def _is_stored(self, attr: Attr) -> bool:
        return self._uploads is not None and self._core.objects.is_durable(attr.ino, attr.version)

    def _is_stored_by_name(self, attr: Attr) -> bool:
        """Returns whether the store has a file under all its names. After a rename, it has the old one at first."""
        objects = self._core.objects.of(attr.ino) if self._is_stored(attr) else []
        stored = {found.key for found in objects if found.version == attr.version}
        return bool(stored) and stored.issuperset(ObjectKeys(self._core.index).keys(attr.ino))

    def _is_unsent(self, ino: int) -> bool:
        return self._cluster is not None and self._cluster.handover.has_waiting_change(ino)

    def _may_have_further_lines(self, attr: Attr) -> bool:
        cluster = self._cluster
        return cluster is not None and cluster.names.metadata.rights.is_held_elsewhere(attr.ino)

    def needs_replicas(self, ino: int) -> bool:
        """Returns whether a file is neither on as many nodes as configured nor in the object store."""
        attr = self._core.index.attr(ino)
        if attr is None or not attr.nlink:
            return False
        state = self._state_of_version(attr)  # `wait` has recalled the lines that it waits for
        is_safe = state == REPLICATED or (self._is_stored(attr) and not self._is_unsent(ino))
        return state == WRITING or not is_safe

    def digest_of(self, attr: Attr) -> str | None:
        """Returns the XXH3-128 checksum of the current version in hex, if it is known."""
        known = self._core.objects if self._cluster is None else self._cluster.replicas.locations
        digests = known.digests(attr.ino, attr.version) if self._core.has_copies else None
        is_unknown = is_preview(self._core.index, attr)
        return None if digests is None or is_unknown else digests.whole.hex()

    def upload_state(self, attr: Attr) -> tuple[str, int]:
        """Returns `store` and `since_ns` of a `FileReport`, as far as this node knows."""
        is_file = stat.S_ISREG(attr.mode)
        if self._uploads is None:
            return DURABLE if is_file and self._core.only_reads_store else "", 0
        durability = self._uploads.durability
        state = durability.upload_state(attr) if is_file else ""
        if state == DURABLE and self._cluster is not None and not self._is_stored_by_name(attr):
            state = LOCAL
        if state == DURABLE and self._may_have_further_lines(attr):
            state = LOCAL
        return state, durability.since_ns(attr) or 0

    def count_holders(self, attr: Attr) -> tuple[int | None, int | None]:
        """Returns `replicas` and `copies` of a `FileReport`."""
        if self._cluster is None or not stat.S_ISREG(attr.mode):
            return None, None
        if self._core.open_files.has_writers(attr.ino):
            return 0, 1
        has_any = bool(attr.cached) or self._is_stored(attr)
        holders = set(self.replication_of(attr.ino).live)
        return len(holders - {self._cluster.node}), len(holders) or int(has_any)

    async def look_up(self, inos: Sequence[int]) -> None:
        """Asks etcd where the copies of files are, and calls the nodes that have them."""
        if self._cluster is None:
            return
        locations, samples = self._cluster.replicas.locations, {}
        await locations.look_up(inos)
        async for record in in_slices(map(locations.record, inos)):
            if record is not None and record.is_file and record.size:
                samples.update(dict.fromkeys(locations.copies(record), record))
        await self._cluster.roll_call.call(samples)

    async def confirm_checkpoints(self, path: bytes) -> ConfirmAnswer:
        """Lets the publishing node ask a bucket for the newest checkpoints at or below a path."""
        if self._uploads is None or not self._uploads.checkpoint_check.is_bucket:
            return ConfirmAnswer()
        answer = None
        if self._cluster is None or not self._cluster.names.lacks_etcd:
            with trio.move_on_after(CONFIRM_S + 1), contextlib.suppress(CommandError):
                answer = await self._coordinator.ask(ConfirmRequest(path))
        if answer is None:
            return ConfirmAnswer(timed_out=True)
        self._doubts_records = answer.has_missed
        return answer

    async def add_upload_states(self, reports: list[FileReport]) -> None:
        """Adds what only the publishing node knows. Without an answer, the state of an upload stays "local"."""
        if self._cluster is None or self._coordinator.is_publisher:
            for report in reports:
                if (
                    attr := report.durable and self._core.index.attr(report.ino)
                ) and self.is_missing(attr):
                    self._report_not_durable(report, "")
            return
        inodes = self._cluster.names.metadata.inodes
        doubted = (LOCAL, DURABLE) if self._doubts_records else (LOCAL,)
        waiting: dict[InodeNumber, list[FileReport]] = {}
        for report in reports:
            if report.store in doubted:
                waiting.setdefault(inodes.ino(report.ino), []).append(report)
        numbers = list(waiting)
        with trio.move_on_after(STATES_S), contextlib.suppress(CommandError):
            for start in range(0, len(numbers), STATES_AT_ONCE):
                request = StatesRequest(numbers[start : start + STATES_AT_ONCE])
                if (answer := await self._coordinator.ask(request, user=MOUNT_OWNER)) is None:
                    return
                for number, (store, since_ns) in answer.states.items():
                    for report in waiting[number]:
                        if answer.missing.get(number) == report.generation:
                            self._report_not_durable(report, "")
                        elif (
                            store != DURABLE
                        ):  # that node may mean another version, or another name
                            self._report_not_durable(report, store)
                            report.since_ns = since_ns

    async def are_skipped(self, inos: list[int]) -> bool:
        """Returns whether another node publishes, and says that it will upload none of some files."""
        if self._cluster is None or self._coordinator.is_publisher:
            return False
        numbers = map(self._cluster.names.metadata.inodes.ino, inos)
        with trio.move_on_after(STATES_S), contextlib.suppress(CommandError):
            for some in itertools.batched(numbers, STATES_AT_ONCE, strict=False):
                answer = await self._coordinator.ask(StatesRequest(list(some)), user=MOUNT_OWNER)
                states = answer.states.values() if answer else ()
                if sum(state == SKIPPED for state, _ in states) < len(some):
                    return False
            return True
        return False

    def _report_not_durable(self, report: FileReport, store: str) -> None:
        if report.durable and (attr := self._core.index.attr(report.ino)) is not None:
            report.state = self._state_without_object(attr)
            if report.state == LOST and report.copies is not None:
                report.copies = 0
        report.durable, report.store = False, store

    # for the cache

    def is_clean(self, ino: int) -> bool:
        if self._publishing is not None:
            return self._publishing.is_clean(ino)
        if self._uploads is None:
            return self._core.has_copies
        return self._uploads.differences.is_clean(ino)

    async def confirm(self, files: Sequence[Attr]) -> set[int]:
        if self._uploads is None:
            return {attr.ino for attr in files}
        return await self._uploads.object_check.confirmed(files)

    def eviction_class(self, ino: int) -> EvictionClass:
        if self._uploads is None:
            return EvictionClass.PLAIN
        return self._uploads.schedule.eviction_class(ino)

    async def drop_replicas(self, need_bytes: int, *, is_forecast: bool) -> int:
        if self._cluster is None:
            return 0
        replicas = self._cluster.replicas
        freed_bytes = replicas.previous_copies.free(need_bytes)
        return freed_bytes + await replicas.space.drop_replicas(
            need_bytes - freed_bytes, is_forecast=is_forecast
        )

    def on_evicted(self, ino: int) -> None:
        # without an object store, a node stops being a holder before it evicts a file
        if self._cluster is not None and self._uploads is not None:
            self._cluster.replicas.holders.resign(ino)

    def on_moved(self, ino: int, fd: int) -> None:
        self._kernel.follow_move(ino, fd)

    def is_replicated_log(self, ino: int) -> bool:
        record = None if self._cluster is None else self._cluster.replicas.locations.record(ino)
        return record is not None and record.is_log

    async def read_directly(self, ino: int, offset: int, size: int) -> tuple[int, int] | None:
        return await self._store_opens.read(ino, offset, size) if self._store_opens else None

    def is_read_directly(self, ino: int) -> bool:
        return self._store_opens is not None and self._store_opens.is_direct(ino)

    def on_pressure(self, has_memory_pressure: bool, has_room_left: bool) -> None:
        """Uploads delayed files too when memory is short, so that they can be evicted."""
        if self._uploads is None:
            return
        owner = self._uploads.schedule if self._publishing is None else self._publishing.leader
        owner.has_memory_pressure, owner.has_room_left = has_memory_pressure, has_room_left
        self._uploads.publisher.reconsider()

    def shares_uploads(self, key: str, ino: int) -> bool:
        if self._uploads is None or self._core.resources.is_job:
            return False
        return not self._uploads.schedule.is_excluded(key, ino)

    def may_be_of_save(self, key: str) -> bool:
        is_numbered = self._uploads is not None and self._uploads.schedule.place(key)[1] is not None
        return is_numbered or self._core.objects.get(key) is not None

    def is_uploading(self) -> bool:
        if self._uploads is None:
            return False
        transfer, store = self._uploads.transfer, self._uploads.metered_store
        is_busy = transfer.caller.limiter.borrowed_tokens or any(self._uploads.publisher.uploads)
        return bool(is_busy) and not transfer.caller.troubles and store.silent_for_s() < STALL_S

    async def hurry_upload(self, ino: int) -> None:
        with trio.move_on_after(STALL_S), contextlib.suppress(FsError):
            for key in self._core.paths.keys(ino):
                if self.shares_uploads(key, ino):
                    await self.persist(key, spares_saves=True)

    def uses_passthrough(self, ino: int) -> bool | None:
        return self._kernel.uses_passthrough(ino)

    def has_passthrough(self) -> bool:
        return self._kernel.has_passthrough()

    # for the scrubber

    def is_busy(self) -> bool:
        if self._cache is not None and self._cache.manager.fetcher.is_busy:
            return True
        return (
            self._uploads is not None and self._uploads.transfer.caller.limiter.borrowed_tokens > 0
        )

    def on_repaired(self, ino: int) -> None:
        self._kernel.forget_pages(ino)

    async def is_only_copy(self, attr: Attr) -> bool:
        if self._cluster is None:
            return False
        locations, me = self._cluster.replicas.locations, self._cluster.node
        await locations.look_up([attr.ino])
        record = locations.record(attr.ino)
        if record is None or self._is_stored(attr) or {*locations.live_copies(record)} - {me}:
            return False
        for arena in record.holders:  # etcd may be unreachable, or not know a new copy yet
            if locations.arenas().get(arena) != me and await locations.confirms(arena, record):
                return False
        return True

    def on_lost_from_disk(self, ino: int) -> None:
        if self._cluster is not None:
            self._cluster.replicas.holders.resign(ino)

    # for the verifier

    def is_remote(self, ino: int) -> bool:
        return self._cluster is not None and bool(self._cluster.replicas.locations.live(ino))

    # for the vfs

    async def persist(self, key: str, *, spares_saves: bool = False) -> None:
        """Uploads everything at or below a key, whatever the rules say. Raises FsError."""
        if self._publishing is not None:
            try:
                path = b"/".join(map(name_of_part, key.split("/")))
                await self._coordinator.require(PersistRequest(path, spares_saves))
            except NoSuchFile:
                pass  # a new file that is still open has no version to upload, and other nodes do not know it
            except CommandError as error:
                raise FsError(errno.EIO, str(error)) from None
        elif self._uploads is not None:
            await self._uploads.durability.persist(key, spares_saves=spares_saves)

    async def share(self, ino: int) -> None:
        if self._cluster is not None:
            await self._cluster.files.share(ino)

    async def reconcile(self, ino: int) -> None:
        assert self._cluster is not None
        await self._cluster.merger.reconcile(ino)

    def note_written(self, ino: int) -> None:
        self._kernel.note_written(ino)
        if self._cluster is not None:
            self._cluster.replicas.sync_order.note_written(ino)

    async def keep_order(self, ino: int, uid: int, destination: tuple[int, bytes] | None) -> None:
        if self._cluster is not None:
            await self._cluster.checks.keep_order(ino, uid, destination)

    async def before_change(self, attr: Attr) -> None:
        if self._store_opens is not None:
            await self._store_opens.before_change(attr)

    def after_rename(self, source: tuple[int, bytes], destination: tuple[int, bytes]) -> None:
        if self._store_opens is not None:
            self._store_opens.after_rename(source, destination)

    async def check_contents(self, attr: Attr, flags: int) -> None:
        if self._cache is not None and self._cache.disk_check is not None:
            await self._cache.disk_check.before_open(attr, flags)
            attr = self._core.index.attr(attr.ino) or attr
        if self._store_opens is not None and attr.size and attr.nlink and not attr.cached:
            await self._store_opens.before_open(attr, flags)
        if self._cluster is not None and attr.size:
            await self._cluster.checks.check_contents(attr, flags)
