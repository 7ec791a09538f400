"""Fetches the next small files of a directory together, for programs that open one after the other.

Invariants:
- The only evidence is that the last opens on this node were neighbours in a usual order of the directory's names.
- A request has no more files than such opens came before it. So at most half of the fetched files stay unused.
- It evicts no replica, and an open waits for at most `MAX_WAIT_S`. The file is then downloaded alone.
"""

import stat
from collections import OrderedDict, defaultdict, deque
from dataclasses import dataclass, field

import trio

from fs.cache.space.eviction import Evictor
from fs.metadata.orders import usual_orders
from fs.threads import for_each
from fs.types import Attr, InodeNumber
from replicator.cluster.names.cache.inodes import Inodes
from replicator.cluster.names.model.records import Record
from replicator.cluster.transport.messages import MAX_SMALL_FILES, SMALL_FILE_BYTES
from replicator.cluster.transport.peer_client import PeerClient
from replicator.replicas.locations import ReplicaLocations
from replicator.replicas.small_copies import SmallCopies, is_small

EVIDENCE = 8  # files
SPREAD = 2  # the threads of a pool open them slightly out of order
MAX_NAMES, MAX_DIRECTORIES = 8192, 8
MAX_WAIT_S = 1.0
PAUSE_S = 5.0  # without an open, after which the names of a directory are read again


@dataclass
class _ShardOpens:
    """The opens in one directory. *orders*: the positions of its names. *ordered_at*: `opens` at that time."""

    used_s: float
    recent: deque[bytes] = field(default_factory=lambda: deque(maxlen=EVIDENCE))
    opens: int = 0
    orders: list[tuple[list[bytes], dict[bytes, int]]] = field(default_factory=list)
    ordered_at: int = 0
    in_order: int = 0  # the last opens that fit one of them
    fetching: trio.Lock = field(default_factory=trio.Lock)

    def following(self) -> list[bytes] | None:
        """Returns the names from the first of the recent ones on; None if these fit no order."""
        for names, positions in self.orders:
            places = [positions[name] for name in self.recent if name in positions]
            is_near = len(places) == EVIDENCE and max(places) - min(places) < SPREAD * EVIDENCE
            if is_near and sum(places[: EVIDENCE // 2]) < sum(places[EVIDENCE // 2 :]):
                return names[min(places) : max(places) + 1 + min(self.in_order, MAX_SMALL_FILES)]
        return None


class NextShards:
    """Stores the files with *copies*, in room that *evictor* frees."""

    def __init__(
        self,
        inodes: Inodes,
        locations: ReplicaLocations,
        peers: PeerClient,
        copies: SmallCopies,
        evictor: Evictor,
    ) -> None:
        self._inodes = inodes
        self._index = inodes.index
        self._locations = locations
        self._peers = peers
        self._copies = copies
        self._evictor = evictor
        self._series: OrderedDict[InodeNumber, _ShardOpens] = OrderedDict()

    async def before_open(self, attr: Attr) -> None:
        """Notes an open for reading. If the file is not cached, it may be fetched with the next ones."""
        if attr.size > SMALL_FILE_BYTES or attr.nlink != 1:
            return
        for directory, name in self._index.names(attr.ino):
            series = self._note(directory, name)
            if not attr.cached and series.opens >= EVIDENCE:
                with trio.move_on_after(MAX_WAIT_S):
                    async with series.fetching:
                        if self._wanted(directory, name):
                            await self._fetch_following(directory, series)

    def _note(self, directory: InodeNumber, name: bytes) -> _ShardOpens:
        now_s, series = trio.current_time(), self._series.pop(directory, None)
        if series is None or now_s > series.used_s + PAUSE_S:
            series = _ShardOpens(now_s)
        self._series[directory], series.used_s = series, now_s
        if len(self._series) > MAX_DIRECTORIES:
            self._series.popitem(last=False)
        if name not in series.recent:
            series.recent.append(name)
            series.opens += 1
            series.in_order += 1
        return series

    def _wanted(self, directory: InodeNumber, name: bytes) -> Record | None:
        """Returns the record of a small file that is not cached, and that other nodes should have."""
        attr = self._index.lookup(directory, name)
        if attr is None or attr.cached or not stat.S_ISREG(attr.mode):
            return None
        record = self._inodes.cache.name((directory, name))
        return record if record is not None and is_small(record) else None

    async def _fetch_following(self, directory: InodeNumber, series: _ShardOpens) -> None:
        following = series.following()
        is_at_end = following is None or following[-1] in series.recent
        if is_at_end and series.opens >= 1.5 * series.ordered_at:  # it may know more names by now
            names = {entry.name: entry.name for entry in self._index.scan(directory, 0, MAX_NAMES)}
            series.orders = [
                (order, {name: place for place, name in enumerate(order)})
                for order in usual_orders(names)
            ]
            series.ordered_at, following = series.opens, series.following()
        if following is None:
            series.in_order = EVIDENCE
            return
        by_node: defaultdict[str, list[Record]] = defaultdict(list)
        for record in filter(None, (self._wanted(directory, name) for name in following)):
            if (node := self._source_of(record)) is not None:
                by_node[node].append(record)
        size_bytes = sum(record.size for records in by_node.values() for record in records)
        if by_node and await self._evictor.try_make_room(size_bytes, True, False):
            await for_each(by_node, lambda node: self._copies.fetch(node, by_node[node]), EVIDENCE)

    def _source_of(self, record: Record) -> str | None:
        node = self._locations.arenas().get(record.writer)
        is_usable = node not in (None, self._inodes.me.name) and not self._peers.is_late(node or "")
        return node if is_usable else None
