"""A model of etcd without a process: transactions, their history, and connections that the test can cut.

Invariant: it executes the same requests that replicator.cluster.etcd sends, and refuses what etcd refuses (a key put
twice, too many operations).
"""

import random
from collections.abc import Awaitable, Callable, Iterator
from typing import Any

import trio
from sortedcontainers import SortedDict

from replicator.cluster.etcd import Compacted, Kv, Txn, TxnResult, Unavailable
from replicator.cluster.schema import NodeRecord

WATCHED = b"a", b"{"  # all keys that do not begin with "_"
MAX_OPERATIONS = 128
MAX_REQUEST_BYTES = 3 << 19  # 1.5 MiB


class EtcdModel:
    """Executes transactions like etcd and keeps their history. *on_changes* gets those of each revision."""

    def __init__(self, on_changes: Callable[[list[Kv]], None] = lambda changes: None) -> None:
        self._on_changes = on_changes
        self._leased: dict[bytes, int] = {}
        # value, create revision, mod revision
        self.keys: dict[bytes, tuple[bytes, int, int]] = SortedDict()
        self.revision = 1
        self.history: list[list[Kv]] = [[], []]  # by revision
        self.compacted = self.forgotten = 0
        self.moved = trio.Event()

    def forget_history(self, upto: int) -> None:
        """Frees the changes before a revision. Unlike a compaction, it ends no watch: all must have got them."""
        self.history[self.forgotten : upto] = [[]] * (upto - self.forgotten)
        self.forgotten = upto

    def execute(self, txn: Txn) -> int | None:
        """Executes a transaction; returns its revision, or None if a condition failed."""
        result = self.txn(txn)
        return result.revision if result.succeeded else None

    def txn(self, txn: Txn) -> TxnResult:
        """Executes the success or the failure branch of a transaction."""
        return self.apply(txn.as_request())

    def revoke(self, lease: int) -> None:
        """Deletes the keys of a lease."""
        txn = Txn()
        for key in [key for key, of in self._leased.items() if of == lease]:
            txn.delete(key)
        self.txn(txn)

    def apply(self, request: dict[str, Any]) -> TxnResult:
        """Executes the request of a transaction."""
        assert max(map(len, request.values())) <= MAX_OPERATIONS
        sent = sum(len(str(operation)) for operation in request["success"]) * 3 // 4
        assert sent <= MAX_REQUEST_BYTES, "etcd takes no more than 1.5 MiB"
        succeeded = all(map(self._holds, request["compare"]))
        operations = request["success"] if succeeded else request["failure"]
        assert_written_once(operations)
        before, events = self.revision, []
        found: list[list[Kv]] = []
        counts = []
        for operation in operations:
            if "request_put" in operation:
                put = operation["request_put"]
                key, value = put["key"], put["value"]
                created = self.keys[key][1] if key in self.keys else before + 1
                self.keys[key] = value, created, before + 1
                self._leased[key] = int(put.get("lease", 0))
                events.append(Kv(key, value, before + 1))
            elif "request_delete_range" in operation:
                for key in list(self._range(operation["request_delete_range"])):
                    del self.keys[key]
                    self._leased.pop(key, None)
                    events.append(Kv(key, None, before + 1))
            else:
                ranged = operation["request_range"]
                kvs = [Kv(key, self.keys[key][0], self.keys[key][2]) for key in self._range(ranged)]
                counts.append(len(kvs))
                changed_at = int(ranged.get("min_mod_revision", 0))
                kvs = [kv for kv in kvs if kv.revision >= changed_at]
                limit = 0 if ranged.get("count_only") else int(ranged.get("limit", len(kvs)))
                found.append(kvs[:limit])
        if events:
            self.revision += 1
            self.history.append(events)
            self._on_changes(events)
            self.moved.set()
            self.moved = trio.Event()
        return TxnResult(succeeded, self.revision, found, tuple(counts))

    def _range(self, request: dict[str, Any]) -> Iterator[bytes]:
        start = request["key"]
        if "range_end" not in request:
            yield from [start] if start in self.keys else []
            return
        yield from self.keys.irange(start, request["range_end"], inclusive=(True, False))

    def _holds(self, compare: dict[str, Any]) -> bool:
        if "range_end" in compare:
            return not list(self._range(compare))
        value, created, modified = self.keys.get(compare["key"], (b"", 0, 0))
        if compare["target"] == "VALUE":
            return created > 0 and value == compare["value"]
        if compare["target"] == "LEASE":
            return self._leased.get(compare["key"], 0) == int(compare["lease"])
        if compare["target"] == "MOD":
            return modified == int(compare["mod_revision"])
        wanted = int(compare["create_revision"])
        return created > wanted if compare["result"] == "GREATER" else created == wanted

    def all(self) -> list[Kv]:
        """Returns all keys that every node watches."""
        return self.between(*WATCHED)

    def between(self, start: bytes, end: bytes) -> list[Kv]:
        """Returns the keys of a range."""
        keys = self._range({"key": start, "range_end": end})
        return [Kv(key, self.keys[key][0], self.keys[key][2]) for key in keys]


def assert_written_once(operations: list[dict[str, Any]]) -> None:
    """Checks that no key is put twice or both put and deleted, which etcd refuses."""
    puts: set[bytes] = set()
    for operation in operations:
        if "request_put" in operation:
            key = operation["request_put"]["key"]
            assert key not in puts, f"duplicate key given in txn request: {key!r}"
            puts.add(key)
    for operation in operations:
        if "request_delete_range" in operation:
            request = operation["request_delete_range"]
            start = request["key"]
            end = request.get("range_end", start + b"\0")
            assert not any(start <= key < end for key in puts), f"put and deleted: {start!r}"


class ModelClient:
    """One node's connection to the model (like cluster.etcd.Etcd), with trio's clock. Cut while `is_up` is False.

    *lost*: percentage of transactions that are executed, now or later, but not answered.
    """

    names = "a model"

    def __init__(self, model: EtcdModel, chance: random.Random, lost: float = 0.0) -> None:
        self._model = model
        self._chance = chance
        self._lost = lost
        self.is_up = True
        self.seen_revision = 0
        self.went_back = False
        self.check_needed = trio.Event()
        self._cut = trio.Event()
        self._late: list[Txn] = []

    def untrusted(self) -> ModelClient:
        """Returns this connection: the model never goes back."""
        return self

    def trust(self) -> None:
        """Does nothing: the model loses no data."""

    def cut(self) -> None:
        """Cuts the connection."""
        self.is_up = False
        self._cut.set()
        self._cut = trio.Event()

    def heal(self) -> None:
        """Restores the connection and executes delayed transactions."""
        self.is_up = True
        late, self._late = self._late, []
        for txn in late:
            self._model.txn(txn)

    async def _go(self) -> None:
        await trio.sleep(self._chance.choice((0.0, 0.001, 0.002, 0.01)))
        if not self.is_up:
            await trio.sleep(3.0)
            raise Unavailable("etcd (a model) does not answer: it is cut off")

    async def txn(self, txn: Txn) -> TxnResult:
        """Executes a transaction."""
        try:
            await self._go()
        except Unavailable:
            if self._chance.random() < 0.2:
                self._late.append(txn)
            raise
        result = self._model.txn(txn)
        if self._chance.random() * 100 < self._lost:
            result = self._model.txn(txn)  # the client sent it again, as to another member
        await self._go()
        return result

    async def grant(self, ttl_s: int) -> int:
        """Returns a new lease, which never expires."""
        await self._go()
        return self._chance.randrange(1, 1 << 60)

    async def get(self, key: bytes) -> tuple[Kv, int]:
        """Returns the current value of a key."""
        await self._go()
        found = self._model.between(key, key + b"\0")
        revision = self._model.revision
        await self._go()
        return (found[0] if found else Kv(key, None, 0)), revision

    async def get_range(self, start: bytes, end: bytes, revision: int = 0) -> tuple[list[Kv], int]:
        """Returns all keys of a range."""
        await self._go()
        found = self._model.between(start, end), self._model.revision
        await self._go()
        return found

    async def watch(
        self,
        start: bytes,
        end: bytes,
        from_revision: int,
        seen: Callable[[list[Kv]], Awaitable[None]],
        gather: object = None,
    ) -> None:
        """Calls *seen* for each change, sometimes with several changes at once."""
        await self._go()
        while True:
            if from_revision <= self._model.compacted:
                raise Compacted(self._model.compacted)
            moved, cut = self._model.moved, self._cut
            if from_revision > self._model.revision:
                async with trio.open_nursery() as nursery:
                    for event in (moved, cut):
                        nursery.start_soon(_first, event, nursery.cancel_scope)
            await trio.sleep(self._chance.choice((0.0, 0.0, 0.001, 0.02)))
            if not self.is_up:
                raise Unavailable("the watch is cut off")
            upto = min(self._model.revision, from_revision + self._chance.choice((0, 1, 5, 50)))
            events = [
                kv
                for changes in self._model.history[from_revision : upto + 1]
                for kv in changes
                if start <= kv.key < end
            ]
            from_revision = upto + 1
            if events:
                await seen(events)


async def _first(event: trio.Event, scope: trio.CancelScope) -> None:
    await event.wait()
    scope.cancel()


class FixedNode:
    """The replicator.cluster.membership.LocalNode of a member without other parts."""

    def __init__(self, record: NodeRecord) -> None:
        self._record = record

    def describe(self) -> NodeRecord:
        return self._record

    def members_changed(self) -> None:
        pass
