"""Keeps the versions readable that are open on this node, and not cached here.

Invariants:
- An open asks the holders of its version and the publishing node to keep it (replicator.replicas.hold_requests). It
  returns when one has confirmed that, or none answers in time. A small file is downloaded instead.
- If the version has been replaced and no node keeps it, the open fails with ESTALE. The kernel then opens the new one.
- If no copy is left, the open fails with EIO.
- Requests are repeated until the last close or the end of the download. So new holders and a new publishing node learn
  of the reader, and the reader learns where its version is. Nothing is written to etcd.
- When a version has lost its file, this node downloads the rest, so that the others can free it.
- Each node gets one request at a time. A release therefore never overtakes the next open of the same version.
"""

import contextlib
import errno
import itertools
import logging
import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field

import trio

from fs.cache.downloads.fetcher import Fetcher
from fs.cache.pins import VersionId
from fs.cache.replica_reader import Unreadable
from fs.errors import FsError
from fs.metadata.object_table import StoredObject
from fs.storage.base import StoreError
from fs.threads import Signal, in_slices, run_in_thread
from fs.types import Attr
from replicator.cluster.etcd import EtcdError
from replicator.cluster.names.cluster_metadata import ClusterMetadata
from replicator.cluster.transport.messages import HoldRequest, Refused
from replicator.cluster.transport.peer_client import PeerClient, PeerKey
from replicator.replicas.hold_requests import MAX_VERSIONS, CopyState, Holding, HoldServer
from replicator.replicas.locations import ReplicaLocations

log = logging.getLogger("ckptfs.fetch")

DOWNLOAD_BYTES = 64 << 10  # the download costs no more than the requests would
WAIT_S = 2.0  # for each step of an open
MAX_PATIENCE_S = 20.0  # of an open whose holders are all silent
CHECK_S = 0.1  # between checks for closed files and late nodes
RENEW_S = 2.0
LOOK_UP_S = 10.0  # between searches for new holders
CALLS_AT_ONCE = 16


@dataclass(eq=False)
class _Reading:
    """One open version. *answers*: the last one of each node that was asked. *awaited*: nodes that owe one."""

    attr: Attr
    version: VersionId
    answers: dict[str, Holding | None] = field(default_factory=dict)
    awaited: set[str] = field(default_factory=set)
    objects: tuple[tuple[str, str], ...] = ()  # they stay while no node publishes

    @property
    def holdings(self) -> list[Holding]:
        return [holding for holding in self.answers.values() if holding is not None]

    @property
    def is_kept(self) -> bool:
        """Whether a node has promised the version. A retired object may be deleted at this very moment."""
        return any(holding.arena or holding.store is CopyState.CURRENT for holding in self.holdings)

    @property
    def is_retired(self) -> bool:
        """Whether the version has lost its file. That of a growing log has not, whatever the store has."""
        in_arenas = {holding.arena for holding in self.holdings}
        if CopyState.RETIRED in in_arenas:
            return True
        in_store = {holding.store for holding in self.holdings}
        return CopyState.RETIRED in in_store and CopyState.CURRENT not in in_arenas


class OpenVersions:
    """Adds the copies that other nodes keep to *locations* (implements fs.cache.replica_reader.ReplicaIndex).

    *publisher* returns the publishing node; "" if unknown, and None without an object store. If it is this node,
    *server* gets its requests.
    """

    is_store_only = False

    def __init__(
        self,
        metadata: ClusterMetadata,
        locations: ReplicaLocations,
        peers: PeerClient,
        fetcher: Fetcher,
        server: HoldServer,
        publisher: Callable[[], str | None],
        read_timeout_s: float,
    ) -> None:
        self._metadata = metadata
        self._index = metadata.index
        self._me = metadata.me.name
        self._locations = locations
        self._peers = peers
        self._fetcher = fetcher
        self._server = server
        self._publisher = publisher
        self._patience_s = (
            read_timeout_s if math.isinf(read_timeout_s) else min(read_timeout_s, MAX_PATIENCE_S)
        )
        self._readings: dict[VersionId, _Reading] = {}
        self._unsent: dict[str, dict[VersionId, None]] = {}  # by node, while a task sends to it
        self._opened, self._answered, self._moved = Signal(), Signal(), Signal()
        self._limiter = trio.CapacityLimiter(CALLS_AT_ONCE)
        self._nursery: trio.Nursery | None = None
        self.get, self.is_durable, self.failed = (
            locations.get,
            locations.is_durable,
            locations.failed,
        )
        self.digests, self.set_digests = locations.digests, locations.set_digests

    # opens

    async def hold(self, attr: Attr) -> None:
        """Secures the version of a file that counts as open already. Raises FsError ESTALE, EIO."""
        if self._nursery is None:
            return
        if attr.size <= DOWNLOAD_BYTES:
            with trio.move_on_after(WAIT_S):
                await self._fetcher.try_cache(attr)
        if not self._is_needed(attr):
            return
        reading = self._add(attr)
        if not reading.is_kept:
            await self._wait_until(self._knows_nodes)
            with trio.move_on_after(self._patience_s):
                await self._ask_until_kept(reading)
        # without links, the file is opened through /proc/self/fd, and no new one can take its place
        if attr.nlink and reading.holdings and not reading.is_kept:
            await self._read_record(reading)
            now = self._fetcher.attr(attr.ino)
            if not (now.nlink or now.cached or reading.is_kept):
                raise FsError(errno.ESTALE)
        if not any(one.arena or one.store for one in reading.holdings) and await self._is_lost(
            attr
        ):
            # zipfile, and so torch.load, would take the error of a read for a damaged file.
            error = Unreadable(f"no copy of inode {attr.ino} is left", final=True)
            error.report()
            raise error

    async def _is_lost(self, attr: Attr) -> bool:
        def has_copy() -> bool:
            # A node that was to get a replica is among the copies, although it may have no byte.
            is_stored = any(not PeerKey.is_peer_key(copy.key) for copy in self.of(attr.ino))
            return is_stored or bool(self._locations.live(attr.ino))

        is_known = not has_copy() and await self.look_up([attr.ino])
        return is_known and not has_copy() and self._is_needed(attr)

    def _knows_nodes(self) -> bool:
        """Returns whether this node knows whom to ask, as far as it can. Just after the mount, it does not."""
        publisher = self._publisher()
        return self._metadata.is_offline or self._peers.is_member(
            self._me if publisher is None else publisher
        )

    async def _ask_until_kept(self, reading: _Reading) -> None:
        """Asks for a version, and again while its holders are silent and a read would wait for them too."""
        ino = reading.attr.ino
        while self._is_needed(reading.attr):
            self._renew(reading)
            await self._wait_until(lambda: reading.is_kept or self._has_answers(reading))
            if reading.is_kept or not any(map(self._peers.is_late, self._holders_of(reading))):
                return
            await self._locations.look_up([ino])
            if self._locations.is_uploaded(ino, reading.attr.version):
                return
            await self._wait_until(lambda: reading.is_kept)

    def _holders_of(self, reading: _Reading) -> list[str]:
        return [PeerKey.parse(copy.key).node for copy in self._locations.replicas(reading.attr.ino)]

    def _add(self, attr: Attr) -> _Reading:
        version = self._index.version_id(attr.ino, attr.version)
        reading = self._readings.setdefault(version, _Reading(attr, version))
        reading.attr = attr
        self._opened.send()
        return reading

    def _is_needed(self, attr: Attr) -> bool:
        """Returns whether a version is open, and not cached."""
        now = self._index.attr(attr.ino) if self._metadata.open_files.is_open(attr.ino) else None
        return now is not None and not now.cached and now.version == attr.version

    async def _read_record(self, reading: _Reading) -> None:
        """Learns from etcd whether a file was deleted or overwritten."""
        if not self._metadata.is_offline:
            with trio.move_on_after(WAIT_S), contextlib.suppress(EtcdError, FsError):
                await self._metadata.catalog.read_inode(reading.version[0])

    # copies

    def _reading_of(self, ino: int) -> _Reading | None:
        attr = self._index.attr(ino) if self._readings else None
        return attr and self._readings.get(self._index.version_id(ino, attr.version))

    def of(self, ino: int) -> list[StoredObject]:
        """Returns the copies of a file that this node can read, the best first."""
        known, reading = self._locations.of(ino), self._reading_of(ino)
        if reading is None:
            return known
        version, size = reading.attr.version, reading.attr.size
        copies = {copy.key: copy for copy in known}
        for node, holding in reading.answers.items():
            if holding and holding.arena and node != self._me and self._peers.is_member(node):
                replica = PeerKey(node, *reading.version).as_copy(ino, size)
                copies[replica.key] = replica
        for key, etag in reading.objects:
            copies[key] = StoredObject(key, ino, version, size, etag, 0)
        return sorted(copies.values(), key=self._locations.rank_of)

    async def look_up(self, inos: Sequence[int]) -> bool:
        """Finds copies that are unknown to this node. Returns False if there may be others."""
        readings = list(filter(None, map(self._reading_of, inos)))
        is_known = await self._locations.look_up(inos)
        for reading in readings:
            self._renew(reading)
        await self._wait_until(lambda: all(map(self._knows_copies, readings)))
        return is_known

    def _knows_copies(self, reading: _Reading) -> bool:
        """Returns whether a search has ended. Only the publishing node knows a spare key, so it may be late."""
        is_in_arena = any(holding.arena for holding in reading.holdings)
        return self._has_answers(reading) and (
            is_in_arena or self._publisher() not in reading.awaited
        )

    # renewals

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Renews and releases until cancelled, also for the opens of an earlier worker."""
        async with trio.open_nursery() as self._nursery:
            for attr in map(self._index.attr, self._metadata.open_files.open_inodes()):
                if attr is not None and attr.size and self._is_needed(attr):
                    self._renew(self._add(attr))
            task_status.started()
            self._nursery.start_soon(self._find_new_holders)
            await self._renew_regularly()

    async def _until_reading(self) -> None:
        while not self._readings:
            await self._opened.next.wait()

    async def _renew_regularly(self) -> None:
        while True:
            await self._until_reading()
            publisher, due_s = self._publisher(), trio.current_time() + RENEW_S
            while trio.current_time() < due_s and publisher == self._publisher():
                await trio.sleep(CHECK_S)
                await self._release_unneeded()
            async for reading in in_slices(list(self._readings.values())):
                self._renew(reading)

    async def _release_unneeded(self) -> None:
        async for reading in in_slices(list(self._readings.values())):
            if not self._is_needed(reading.attr):
                del self._readings[reading.version]
                reading.awaited.clear()
                self._send_soon(reading.version, reading.answers)

    async def _find_new_holders(self) -> None:
        """Follows replicas that are moved or repaired while a process keeps their file open."""
        while True:
            await self._until_reading()
            with trio.move_on_after(LOOK_UP_S):
                await self._moved.next.wait()
            if not self._metadata.is_offline:
                with contextlib.suppress(EtcdError, FsError):
                    await self._locations.refresh({number for number, _ in self._readings})

    def _renew(self, reading: _Reading) -> None:
        """Asks all nodes that may have a version."""
        if self._readings.get(reading.version) is not reading:
            return
        for node in filter(None, (*self._holders_of(reading), self._publisher())):
            reading.answers.setdefault(node, None)
        nodes = list(filter(self._peers.is_member, reading.answers))
        reading.awaited.update(nodes)
        self._send_soon(reading.version, nodes)

    # requests

    def _has_answers(self, reading: _Reading) -> bool:
        return all(map(self._peers.is_late, reading.awaited))

    async def _wait_until(self, condition: Callable[[], bool]) -> None:
        """Waits for answers, for a limited time."""
        with trio.move_on_after(WAIT_S):
            while not condition():
                with trio.move_on_after(CHECK_S):
                    await self._answered.next.wait()

    def _send_soon(self, version: VersionId, nodes: Iterable[str]) -> None:
        """Tells nodes whether a version is open here."""
        assert self._nursery is not None
        for node in filter(self._peers.is_member, nodes):
            if node not in self._unsent:
                self._nursery.start_soon(self._send_all, node)
            self._unsent.setdefault(node, {})[version] = None

    async def _send_all(self, node: str) -> None:
        unsent = self._unsent[node]
        while versions := list(itertools.islice(unsent, MAX_VERSIONS)):
            for version in versions:
                del unsent[version]
            readings = list(filter(None, map(self._readings.get, versions)))
            closed = [version for version in versions if version not in self._readings]
            request = HoldRequest(self._me, [reading.version for reading in readings], closed)
            for reading, holding in zip(readings, await self._ask(node, request), strict=False):
                self._note_answer(reading, node, holding)
            for reading in readings:
                if reading.version not in unsent:
                    reading.awaited.discard(node)
            self._answered.send()
        del self._unsent[node]

    def _note_answer(self, reading: _Reading, node: str, holding: Holding) -> None:
        assert self._nursery is not None
        before, was_retired = reading.answers.get(node), reading.is_retired
        reading.answers[node] = holding
        reading.objects = holding.objects or reading.objects
        if before is not None and before.arena and not holding.arena:
            self._moved.send()
        if reading.is_retired and self._is_needed(reading.attr):
            self._fetcher.on_unlink(reading.attr.ino)
            if not was_retired:  # so that the last close frees the download
                self._nursery.start_soon(self._read_record, reading)

    async def _ask(self, node: str, request: HoldRequest) -> list[Holding]:
        """Returns the answer of a node; none if it fails."""
        try:
            if node == self._me:
                return self._server.answer(request)
            return await run_in_thread(
                self._peers.ask, node, request, list[Holding],
                abandon_on_cancel=True, limiter=self._limiter,
            )  # fmt: skip
        except (StoreError, Refused) as error:
            log.debug("node %s does not hold the open versions: %s", node, error)
            return []
