"""The first parts of a cluster node: members, connections to them, the namespace and the election."""

import math
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

import trio

from fs import presence
from fs.metadata.object_table import StoredObject
from fs.policy.grouping import Grouping
from fs.posix.fences import Fences
from fs.posix.vfs import Vfs
from mount.config.cluster_rules import ClusterRules
from mount.config.settings import Settings, parse_address
from mount.node.cache import Cache
from mount.node.cluster.election import Election
from mount.node.cluster.joining import ClusterAccess
from mount.node.core import Core
from mount.node.cycles import Cycles
from mount.node.uploads import Uploads
from replicator.cluster.cluster_state import ClusterState
from replicator.cluster.etcd import ENDPOINTS
from replicator.cluster.membership import Membership
from replicator.cluster.names.cache.inodes import Inodes
from replicator.cluster.names.cluster_metadata import ClusterMetadata
from replicator.cluster.names.old_versions.kept_versions import KeptVersions
from replicator.cluster.names.requests.after_lost_lease import Readmission
from replicator.cluster.schema import NodeId, owner_name
from replicator.cluster.transport.messages import VERSION, Hello
from replicator.cluster.transport.peer_client import PeerClient, PeerKey
from replicator.replicas.locations import ReplicaLocations
from replicator.saves.book import SeriesBook
from replicator.writeback.change_notices import ChangeNotices
from replicator.writeback.cluster.leader import Leader, has_store
from replicator.writeback.cluster.store_records import StoreRecords


class ClusterNames:
    """The names of nodes and files. `records` and `leader` are None without an object store."""

    def __init__(
        self,
        core: Core,
        cache: Cache,
        uploads: Uploads | None,
        access: ClusterAccess,
        cycles: Cycles,
    ) -> None:
        resources, settings, index = core.resources, core.settings, core.index
        etcd, identity = access.etcd, access.identity
        self.runs_etcd = runs_etcd(settings)
        self._is_job = resources.is_job
        self.heals = self.runs_etcd and uploads is not None and not self._is_job
        ownership = uploads.claim.ownership if uploads is not None and self.heals else None
        self.background = BackgroundTasks()
        self.membership = Membership(
            etcd,
            identity.node,
            ClusterState(index),
            cycles.local_node.stand_in(),
            settings.lease_s,
            expires=math.isfinite(core.patience.lease_s),
            has_store=None if ownership is None else partial(has_store, etcd, ownership),
        )
        self.hello = Hello(VERSION, identity.cluster, identity.node)
        self.peers = PeerClient(
            self.hello,
            access.credentials,
            LivePeers(self.membership, cycles.locations.stand_in()),
            None if uploads is None else uploads.transfer.store,
        )
        cycles.peers.bind(self.peers)

        self.records: StoreRecords | None = None
        if uploads is None:
            grouping = Grouping(core.objects, core.paths, resources.policy)
            self.book = SeriesBook(grouping, settings.settle_s)
            notices = ChangeNotices(index, core.paths, self.book, resources.arena.now_ns)
        else:
            self.book, notices = uploads.schedule.book, uploads.notices
            on_missing = partial(self.background.start_soon, _check_reported, uploads)
            self.records = StoreRecords(uploads.transfer, uploads.publisher, notices, on_missing)
        inodes = Inodes(
            NodeId(identity.node, identity.number),
            index,
            core.open_files,
            KeptVersions(resources.arena, index.node_ids),
            CachedContents(core, cache, cycles.vfs.stand_in()),
            notices,
        )
        self.fences = Fences(
            index, core.open_files, core.kernel.processes, cycles.file_fences.stand_in()
        )
        self.metadata = ClusterMetadata(
            etcd,
            inodes,
            self.membership,
            cycles.holders.stand_in(),
            resources.fault,
            calls=core.kernel.calls,
            admission=Readmission(self.membership, self.fences, cycles.judge.stand_in()),
            fresh=resources.fresh,
            import_names=cycles.import_names.stand_in(),
            read_timeout_s=settings.read_timeout_s,
            lookup_timeout_s=core.patience.lookup_timeout_s,
            cache_s=settings.directory_cache_s,
            journal=core.own_files.journal,
            may_wait=partial(_may_wait, core, self.membership),
        )

        self.leader: Leader | None = None
        if uploads is not None and self.records is not None:
            self.leader = Leader(
                etcd,
                owner_name(identity.node, identity.incarnation),
                identity.number,
                self.membership,
                self.records,
                uploads.publisher,
                NamesAndRules(self.metadata, access.rules, self.is_in_pair),
                settings.lease_s,
                ownership,
            )
            cycles.commits.bind(self.leader)
        self.election = Election(self.membership, self.metadata, self.leader, self.is_in_pair)

    def is_in_pair(self) -> bool:
        """Returns whether the loss of one other node would leave this one without etcd, and with the only copy.

        It then follows all names and objects, like the elected node. A job recovers its quorum instead.
        """
        return self.runs_etcd and not self._is_job and len(self.membership.members) == 2

    @property
    def lacks_etcd(self) -> bool:
        """Whether the calls of this node wait for etcd."""
        is_silent = self.membership.joined.is_set() and not self.membership.is_reachable
        return self.metadata.is_offline or is_silent

    def is_held_up(self) -> bool:
        """Returns whether calls wait for etcd or a node, so that its other time limits must not run."""
        membership, may_wait = self.membership, self.metadata.hard_mount.may_wait
        silent_s = max([membership.outage_s, *membership.silent_s().values()])
        return silent_s > 0 and may_wait(silent_s)


def runs_etcd(settings: Settings) -> bool:
    """Returns whether the members of etcd are nodes of the cluster."""
    return bool(settings.tls) and presence.exists(Path(settings.tls, ENDPOINTS))


def _may_wait(core: Core, membership: Membership, waited_s: float) -> bool:
    """Returns whether a call that is no lookup or listing waits on for etcd."""
    # A dead node stays a member only if the quorum has died with it. `ckptfs run` gets some time to recover that.
    since_s = trio.current_time() - core.settings.read_timeout_s
    died_s = (at_s for name, at_s in membership.lost.items() if name in membership.members)
    if core.resources.is_job and any(at_s < since_s for at_s in died_s):
        return False
    return waited_s < core.patience.lookup_timeout_s


async def _check_reported(uploads: Uploads, stored: StoredObject) -> None:
    """Checks an object that another node has reported as missing. Runs on the publishing node."""
    if stored.key not in (await uploads.confirm([stored])).missing:
        await uploads.transfer.announce(None, uploads.transfer.objects.get(stored.key))


class BackgroundTasks:
    """A nursery for parts that are built before the event loop runs. `run` must be running."""

    def __init__(self) -> None:
        self._nursery: trio.Nursery | None = None

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Runs the tasks until cancelled."""
        async with trio.open_nursery() as self._nursery:
            task_status.started()
            await trio.sleep_forever()

    def start_soon(self, task: Callable[..., Awaitable[object]], *args: object) -> None:
        assert self._nursery is not None
        self._nursery.start_soon(task, *args)


class LivePeers:
    """Implements replicator.cluster.transport.peer_client.PeerDirectory."""

    def __init__(self, membership: Membership, locations: ReplicaLocations) -> None:
        self._membership = membership
        self._locations = locations

    def address_of(self, node: str) -> tuple[str, int] | None:
        record = self._membership.members.get(node)
        if record is None:
            return None
        return parse_address("address", record.address, 0, "HOST:PORT")

    def life_of(self, node: str) -> tuple[int, int] | None:
        record = self._membership.members.get(node)
        return None if record is None else (record.mounted_ns, record.lease)

    def has_other(self, key: PeerKey) -> bool:
        return trio.from_thread.run_sync(self._locations.has_other, key)


class CachedContents:
    """Implements replicator.cluster.names.cache.inodes.LocalContents."""

    def __init__(self, core: Core, cache: Cache, vfs: Vfs) -> None:
        self._index = core.index
        self._arena = core.resources.arena
        self._fetcher = cache.manager.fetcher
        self._vfs = vfs

    def drop(self, ino: int) -> None:
        self._fetcher.drop(ino)
        self._arena.remove(ino)

    def free(self, ino: int) -> None:
        self._vfs.on_name_removed(self._index.attr(ino))


class NamesAndRules:
    """Implements replicator.writeback.cluster.leader.ClusterView."""

    def __init__(
        self, metadata: ClusterMetadata, rules: ClusterRules, is_in_pair: Callable[[], bool]
    ) -> None:
        self.is_in_pair = is_in_pair
        self._metadata = metadata
        self._rules = rules

    def is_offline(self) -> bool:
        return self._metadata.catalog.is_offline

    async def catch_up(self) -> None:
        await self._metadata.catch_up()
        await self._rules.refresh(self._metadata.etcd)  # outdated rules could delete objects
