"""The keeper's orders to hold versions, and the answers of the nodes.

Invariants:
- A version counts as held only by a live node that has reported it.
- A node keeps a version that it holds for as long as any node has to. So no copy is dropped for one that is not made.
- A long order has several pages, which nodes take for orders of different series. A version never changes its page,
  because a node would release it between two writes.
"""

import itertools
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Mapping

from fs.checkpoints.records import VersionId, pack
from fs.threads import in_slices
from replicator.cluster.etcd import Etcd, Kv, Txn, below, follow
from replicator.saves.cluster.keys import (
    HELD,
    HOLD,
    Hold,
    HoldReport,
    arena_key,
    parse_arena_key,
    value_of,
)

PAGES_PER_TXN = 50  # etcd accepts 128 operations
PAGE_HOLDS = 20_000  # in one key and in one transaction: etcd accepts a request of 1.5 MiB
_Place = tuple[
    int, str
]  # an arena, and the name of a page: the id of its series, then "+1" for the second


def paginate(
    series: str, before: Mapping[str, list[Hold]], holds: list[Hold]
) -> dict[str, list[Hold]]:
    """Returns the pages of one arena's order by name. *before*: those of its last order. Pure."""
    if len(holds) <= PAGE_HOLDS and before.keys() <= {series}:
        return {series: holds} if holds else {}
    page_of = {hold.id: name for name, page in before.items() for hold in page}
    sizes = Counter(page_of.get(hold.id) for hold in holds)
    pages: defaultdict[str, list[Hold]] = defaultdict(list)
    free, numbers = series, itertools.count(1)
    for hold in holds:
        if (name := page_of.get(hold.id)) is None:
            while sizes[free] >= PAGE_HOLDS:
                free = f"{series}+{next(numbers)}"
            sizes[name := free] += 1
        pages[name].append(hold)
    return dict(pages)


def _series_of(page: str) -> str:
    return page.partition("+")[0]


class _Arenas:
    """The arenas that list a version under any series."""

    def __init__(self) -> None:
        self._lists: dict[_Place, frozenset[VersionId]] = {}
        self._of: dict[VersionId, tuple[_Place, ...]] = {}

    def put(self, place: _Place, versions: frozenset[VersionId]) -> None:
        before = self._lists.pop(place, frozenset())
        for version in before - versions:
            if others := tuple(each for each in self._of.pop(version) if each != place):
                self._of[version] = others
        for version in versions - before:
            self._of[version] = (*self._of.get(version, ()), place)
        if versions:
            self._lists[place] = versions

    def of(self, version: VersionId) -> set[int]:
        return {arena for arena, _ in self._of.get(version, ())}


class HoldOrders:
    """The orders of one term of the keeper. *commit* executes a transaction as the keeper."""

    def __init__(self, etcd: Etcd, commit: Callable[[Txn], Awaitable[None]]) -> None:
        self._etcd = etcd
        self._commit = commit
        self._orders: dict[str, dict[_Place, list[Hold]]] = {}  # by series
        self._asked, self._held, self._missing = _Arenas(), _Arenas(), _Arenas()

    async def load(self) -> list[str]:
        """Reads the orders of earlier keepers, and returns their series. Raises EtcdError."""
        async for kv in in_slices((await self._etcd.get_range(*below(HOLD)))[0]):
            self._note(parse_arena_key(kv.key), value_of(list[Hold], kv) or [])
        await self._learn((await self._etcd.get_range(*below(HELD)))[0])
        return list(self._orders)

    async def run(self, on_answers: Callable[[set[str]], None]) -> None:
        """Follows the answers until cancelled. *on_answers* is called with the ids of their series."""

        async def on_change(kvs: list[Kv], snapshot_revision: int) -> None:
            await self._learn(kvs)
            on_answers({_series_of(parse_arena_key(kv.key)[1]) for kv in kvs})

        await follow(self._etcd, HELD, on_change)

    async def _learn(self, kvs: list[Kv]) -> None:
        async for kv in in_slices(kvs):
            report, place = value_of(HoldReport, kv) or HoldReport(), parse_arena_key(kv.key)
            self._held.put(place, report.held)
            self._missing.put(place, report.missing)

    def _note(self, place: _Place, holds: list[Hold]) -> None:
        self._asked.put(place, frozenset(hold.id for hold in holds))
        orders = self._orders.setdefault(series := _series_of(place[1]), {})
        orders[place] = holds
        if not holds:
            del orders[place]
        if not orders:
            del self._orders[series]

    def asked(self, version: VersionId) -> set[int]:
        return self._asked.of(version)

    def holding(self, version: VersionId) -> set[int]:
        return self._held.of(version) & self.asked(version)

    def lacking(self, version: VersionId) -> set[int]:
        return self._missing.of(version) & self.asked(version)

    async def order(self, series: str, wanted: Mapping[int, list[Hold]]) -> None:
        """Replaces the orders of a series, by arena. Raises EtcdError."""
        before = dict(self._orders.get(series, {}))
        pages_of: defaultdict[int, dict[str, list[Hold]]] = defaultdict(dict)
        for (arena, name), page in before.items():
            pages_of[arena][name] = page
        pages = {
            (arena, name): page
            async for arena, holds in in_slices(wanted.items())
            for name, page in paginate(series, pages_of[arena], holds).items()
        }
        # new orders first: a node keeps its copy until others have been asked for theirs
        changed = [place for place in pages | before if before.get(place) != pages.get(place)]
        while changed:
            sizes = itertools.accumulate(
                len(pages.get(each, ())) for each in changed[:PAGES_PER_TXN]
            )
            count = max(1, sum(size <= PAGE_HOLDS for size in sizes))
            txn, part, changed = Txn(), changed[:count], changed[count:]
            for place in part:
                if place in pages:
                    txn.put(arena_key(HOLD, *place), pack(pages[place]))
                else:
                    txn.delete(arena_key(HOLD, *place)).delete(arena_key(HELD, *place))
            await self._commit(txn)
            for place in part:
                self._note(place, pages.get(place, []))
