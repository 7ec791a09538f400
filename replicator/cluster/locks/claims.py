"""The keys of a claim in etcd.

    _lock/<ino>/<x or s>/<arena>/<token>      an exclusive or a shared claim; ends with the lease of its node
    _locked/<ino>/<x or s>/<arena>/<token>    the same without a lease. Nodes of 0.9.0 neither write nor read it
    _locker/<arena>/<ino>/<x or s>/<token>    the same without a lease, so that a node finds its own
    _grace                                    the last history of etcd whose grace period has ended

The scope of a claim follows its <ino>. A claim without its first key has *lapsed*.

Invariant: the keys of a claim are written and deleted together. A token is used once, so a request that arrives late
removes no other claim.
"""

from collections.abc import Iterable
from typing import NamedTuple

import msgspec

from replicator.cluster.etcd import Kv, Txn
from replicator.cluster.schema import HISTORY_KEY, HistoryRecord, decode, encode

LEASED, LASTING, BY_ARENA, GRACE_KEY = b"_lock/", b"_locked/", b"_locker/", b"_grace"
EXCLUSIVE, SHARED = b"x", b"s"


class Entry(msgspec.Struct, frozen=True):
    """The value of a claim's keys. *is_first*: it is ahead of all claims that wait. *history*: etcd's, at the write."""

    lease: int
    is_first: bool = False
    history: str = ""


def entry_of(kv: Kv) -> Entry:
    return decode(Entry, kv.key, kv.value or b"")


class ClaimName(NamedTuple):
    """Identifies the keys of a claim."""

    ino: bytes
    kind: bytes
    arena: bytes
    token: bytes

    @classmethod
    def of(cls, kv: Kv) -> ClaimName:
        first, second, third, token = kv.key.split(b"/")[-4:]
        if kv.key.startswith(BY_ARENA):
            return cls(second, third, first, token)
        return cls(first, second, third, token)

    def key(self, prefix: bytes = LEASED) -> bytes:
        parts = (self.arena, self.ino, self.kind, self.token) if prefix == BY_ARENA else self
        return prefix + b"/".join(parts)

    def rivals_head(self, prefix: bytes = LEASED) -> bytes:
        """Returns the beginning of the keys of the claims that conflict with this one."""
        return prefix + self.ino + (b"/" if self.kind == EXCLUSIVE else b"/%s/" % EXCLUSIVE)

    def put(self, txn: Txn, entry: Entry) -> Txn:
        value = encode(entry)
        txn.put(self.key(), value, entry.lease)
        return txn.put(self.key(LASTING), value).put(self.key(BY_ARENA), value)

    def delete(self, txn: Txn) -> Txn:
        return txn.delete(self.key()).delete(self.key(LASTING)).delete(self.key(BY_ARENA))


def without_twin(kvs: Iterable[Kv], twins: Iterable[Kv]) -> list[Kv]:
    """Returns the keys whose claims have no key among *twins*."""
    names = set(map(ClaimName.of, twins))
    return [kv for kv in kvs if ClaimName.of(kv) not in names]


class Grace(NamedTuple):
    """The grace period after a restore of etcd. While it *is_open*, claims can be missing, and no new one is granted.

    *revision*: that of `GRACE_KEY`.
    """

    history: HistoryRecord
    is_open: bool
    revision: int

    @staticmethod
    def ask(txn: Txn, *, on_failure: bool = False) -> Txn:
        """Adds the two reads whose answers `of` takes."""
        return txn.get(HISTORY_KEY, on_failure=on_failure).get(GRACE_KEY, on_failure=on_failure)

    @classmethod
    def of(cls, histories: list[Kv], ends: list[Kv]) -> Grace:
        history = HistoryRecord("", done=False)  # an empty etcd, which a node will restore
        for kv in histories:
            history = decode(HistoryRecord, kv.key, kv.value or b"")
        has_ended = not history.before or any(kv.value == history.name.encode() for kv in ends)
        return cls(history, not (history.done and has_ended), ends[0].revision if ends else 0)
