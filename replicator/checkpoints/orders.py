"""The keeper's orders to hold versions, and the answers of the nodes.

Invariants:
- A version counts as held only by a live node that has reported it.
- A node keeps a version that it holds for as long as any node has to. So no copy is dropped for one that is not made.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping

from fs.checkpoints.records import VersionId, pack
from replicator.checkpoints.keys import (
    HELD,
    HOLD,
    Hold,
    HoldReport,
    arena_key,
    parse_arena_key,
    value_of,
)
from replicator.etcd import Etcd, Kv, Txn, below, follow

ARENAS_PER_TXN = 50  # etcd accepts 128 operations


class _Arenas:
    """The arenas that list a version under any series."""

    def __init__(self) -> None:
        self.lists: dict[tuple[int, str], frozenset[VersionId]] = {}
        self._of: defaultdict[VersionId, set[tuple[int, str]]] = defaultdict(set)

    def put(self, place: tuple[int, str], versions: frozenset[VersionId]) -> None:
        for version in self.lists.pop(place, ()):
            self._of[version].discard(place)
            if not self._of[version]:
                del self._of[version]
        for version in versions:
            self.lists[place] = versions
            self._of[version].add(place)

    def of(self, version: VersionId) -> set[int]:
        return {arena for arena, _ in self._of.get(version, ())}


class HoldOrders:
    """The orders of one term of the keeper. *commit* executes a transaction as the keeper."""

    def __init__(self, etcd: Etcd, commit: Callable[[Txn], Awaitable[None]]) -> None:
        self._etcd = etcd
        self._commit = commit
        self._orders: dict[str, dict[int, list[Hold]]] = {}  # by series and arena
        self._asked, self._held, self._missing = _Arenas(), _Arenas(), _Arenas()

    async def load(self) -> list[str]:
        """Reads the orders of earlier keepers, and returns their series. Raises EtcdError."""
        for kv in (await self._etcd.get_range(*below(HOLD)))[0]:
            self._note(*parse_arena_key(kv.key), value_of(list[Hold], kv) or [])
        self._learn((await self._etcd.get_range(*below(HELD)))[0])
        return list(self._orders)

    async def run(self, on_answers: Callable[[set[str]], None]) -> None:
        """Follows the answers until cancelled. *on_answers* is called with the ids of their series."""

        async def on_change(kvs: list[Kv], snapshot_revision: int) -> None:
            self._learn(kvs)
            on_answers({parse_arena_key(kv.key)[1] for kv in kvs})

        await follow(self._etcd, HELD, on_change)

    def _learn(self, kvs: list[Kv]) -> None:
        for kv in kvs:
            report, place = value_of(HoldReport, kv) or HoldReport(), parse_arena_key(kv.key)
            self._held.put(place, report.held)
            self._missing.put(place, report.missing)

    def _note(self, arena: int, series: str, holds: list[Hold]) -> None:
        self._asked.put((arena, series), frozenset(hold.id for hold in holds))
        orders = self._orders.setdefault(series, {})
        orders[arena] = holds
        if not holds:
            del orders[arena]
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
        changed = [arena for arena in {*before, *wanted} if before.get(arena) != wanted.get(arena)]
        for start in range(0, len(changed), ARENAS_PER_TXN):
            txn, part = Txn(), changed[start : start + ARENAS_PER_TXN]
            for arena in part:
                if arena in wanted:
                    txn.put(arena_key(HOLD, arena, series), pack(wanted[arena]))
                else:
                    txn.delete(arena_key(HOLD, arena, series)).delete(
                        arena_key(HELD, arena, series)
                    )
            await self._commit(txn)
            for arena in part:
                self._note(arena, series, wanted.get(arena, []))
