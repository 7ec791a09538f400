"""Finds the violations of the guarantees in a history. All functions are pure.

The failure model allows these losses, and no others. None of them applies to a change that the bucket had before.
- A lock can end when its node counts as dead. Its holder's writes must fail once another node has the lock.
- Bytes that nobody has synced can be lost with one node. Synced bytes and replicated saves can be lost with two.
- A name can be lost if etcd has healed without the node that made it, or if a new cluster has taken the store.

Each function judges the observations that have ended after *since_s*, so a series judges each of them once.
"""

import itertools
import math
import posixpath
from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from tests.cluster.consistency.history import History, Operation, Outage

KINDS = SECOND_HOLDER, SECOND_WINNER, STALE_READ, MISSING_NAME, LOST_LINE, FALSE_SAFE = (
    *("second holder", "second winner", "stale read"),
    *("missing name", "lost synced line", 'false "safe"'),
)
WRITES = "write", "synced write"


class Violation(NamedTuple):
    kind: str
    text: str


def violations(history: History, ranks: int, since_s: float = -math.inf) -> list[Violation]:
    return [
        *second_holders(history, since_s),
        *second_winners(history, since_s),
        *stale_reads(history, since_s),
        *missing_names(history, since_s),
        *lost_lines(history, since_s),
        *false_promises(history, ranks, since_s),
    ]


def second_holders(history: History, since_s: float) -> Iterator[Violation]:
    """The value of an "unlock" or of a "locked append" is the number of its "lock"."""
    released_s = {unlock.value: unlock.began_s for unlock in history.of("unlock")}
    writes = defaultdict(list)
    for write in history.of("locked append"):
        writes[write.value].append(write)

    def write_after(holder: Operation, other: Operation) -> Operation | None:
        return next(
            (one for one in writes[holder.number] if one.is_ok and other.precedes(one)), None
        )

    def may_have_ended(holder: Operation, until_s: float) -> bool:
        return any(holder.node in outage.nodes for outage in _between(history, holder, until_s))

    for name, locks in _by_name(one for one in history.of("lock") if one.is_ok).items():
        locks.sort(key=lambda lock: lock.ended_s)
        for first, second in itertools.combinations(locks, 2):
            if second.ended_s >= released_s.get(first.number, math.inf):
                continue
            # A pause can delay the answer to a lock, so the order of two answers alone proves nothing.
            proof = second if first.precedes(second) else write_after(second, first)
            if proof and (write := write_after(first, second)):
                if max(write.ended_s, proof.ended_s) > since_s:
                    yield Violation(SECOND_HOLDER, f"{write} has succeeded after {second}")
            elif second.ended_s > since_s and not any(
                may_have_ended(holder, second.ended_s) for holder in (first, second)
            ):
                yield Violation(SECOND_HOLDER, f"{name} is held by {first} and by {second}")


def second_winners(history: History, since_s: float) -> Iterator[Violation]:
    """No name is created twice, and none is renamed twice. A "rename" has its source as name."""
    for kind in ("create", "rename"):
        for winners in _by_name(one for one in history.of(kind) if one.is_ok).values():
            winners.sort(key=lambda winner: winner.ended_s)
            for first, second in itertools.combinations(winners, 2):
                if second.ended_s <= since_s or _may_lose_name(history, first, second):
                    continue
                if first.precedes(second) or not _may_lose_name(history, second, first):
                    yield Violation(SECOND_WINNER, f"both {first} and {second} have won")


def stale_reads(history: History, since_s: float) -> Iterator[Violation]:
    """The value of a "read" is the contents: the number of a write, or "" while a write has emptied the file."""
    writes_of = _by_name(history.of(*WRITES))
    for read in _observations(history, since_s, "read"):
        writes = [write for write in writes_of[read.name] if write.began_s < read.ended_s]
        if read.value:
            sources = [write for write in writes if str(write.number) == read.value]
        else:
            sources = [w for w in writes if not w.precedes(read) and _may_run(history, w, read)]
        if not sources:
            yield Violation(STALE_READ, f"no write explains {read}")
            continue
        for write in reversed(writes):
            is_newer = write.precedes(read) and all(source.precedes(write) for source in sources)
            if is_newer and not _may_lose_bytes(history, write, read, writes):
                yield Violation(STALE_READ, f"{read} has missed {write}")
                break


def missing_names(history: History, since_s: float) -> Iterator[Violation]:
    """An "isfile" and a "glob" cannot fail, because Python takes each error for a missing file."""
    makers = defaultdict(list)
    for change in history.of("create", "rename", "pointer", *WRITES):
        if change.is_ok:
            makers[change.value if change.kind == "rename" else change.name].append(change)
    renames = _by_name(one for one in history.of("rename") if one.error != "ENOENT")
    directories = defaultdict(set)
    for name in makers:
        directories[posixpath.dirname(name)].add(name)

    for look in history.of("isfile", "glob", "read"):
        if not since_s < look.ended_s < math.inf:
            continue
        if look.kind == "glob":
            missing = directories[look.name] - {f"{look.name}/{name}" for name in look.value}
        else:
            missing = {look.name} if look.value is False or look.error == "ENOENT" else set()
        for maker in itertools.chain.from_iterable(makers[name] for name in sorted(missing)):
            name = maker.value if maker.kind == "rename" else maker.name
            is_moved = any(rename.began_s < look.ended_s for rename in renames[name])
            if maker.precedes(look) and not is_moved and not _may_lose_name(history, maker, look):
                yield Violation(MISSING_NAME, f"{look} has missed {maker}")
                break


def lost_lines(history: History, since_s: float) -> Iterator[Violation]:
    """Each append is synced. The value of "lines" has the numbers of the appends that a file contains."""
    appends_of = _by_name(history.of("append", "locked append"))
    for read in _observations(history, since_s, "lines"):
        lines = set(read.value)
        for append in appends_of[read.name]:
            is_missed = append.number not in lines and append.precedes(read)
            if is_missed and not _may_lose_bytes(history, append, read):
                yield Violation(LOST_LINE, f"{read} lacks {append}")
                break


def false_promises(history: History, ranks: int, since_s: float) -> Iterator[Violation]:
    """A step that is called "replicated" or "durable" is whole, and each later job loads it, or a newer one.

    The value of these operations is a step, as is that of a "pointer" and of a "resume". That of a "shard" or a
    "load" is a step and a rank. "stored save" has the step that the bucket's pointer names, and its number of shards.
    """
    for save in _observations(history, since_s, "stored save"):
        if save.value[1] < ranks:
            yield Violation(FALSE_SAFE, f"the bucket's pointer names a part of a save: {save}")

    shards, pointers = defaultdict(list), defaultdict(list)
    for shard in history.of("shard"):
        shards[shard.value[0]].append(shard)
    for pointer in history.of("pointer"):
        pointers[pointer.value].append(pointer)
    promises = []
    for promise in (one for one in history.of("replicated", "durable") if one.is_ok):
        begun = {one.value[1] for one in shards[promise.value] if one.began_s < promise.ended_s}
        if len(begun) < ranks and promise.ended_s > since_s:
            yield Violation(FALSE_SAFE, f"only the ranks {sorted(begun)} have begun {promise}")
        # On any filesystem, a job that follows a pointer loads no step before it has written the pointer.
        if any(one.is_ok and one.ended_s < promise.ended_s for one in pointers[promise.value]):
            promises.append(promise)

    for start in history.of("resume", "load"):
        if not since_s < start.ended_s < math.inf:
            continue
        for promise in reversed(promises):
            if start.kind == "resume":
                is_broken = start.is_ok and start.value < promise.value
            else:
                is_broken = start.error in ("ENOENT", "EBADMSG") and start.value[0] == promise.value
            if (
                is_broken
                and promise.precedes(start)
                and not _may_lose_save(history, promise, start)
            ):
                yield Violation(FALSE_SAFE, f"{start} follows {promise}")
                break


def _may_lose_name(history: History, change: Operation, look: Operation) -> bool:
    return any(
        outage.is_new_cluster or (outage.replaced_s < math.inf and change.node in outage.nodes)
        for outage in _threats(history, change, look)
    )


def _may_lose_bytes(
    history: History, write: Operation, read: Operation, writes: Iterable[Operation] = ()
) -> bool:
    """A version without a replica also ends when one of the later *writes* replaces it, and is lost itself."""
    writers = {one.node for one in writes if not one.precedes(write)}
    return any(
        len(outage.nodes) > 1 or (write.kind == "write" and outage.nodes & writers)
        for outage in _threats(history, write, read)
    )


def _may_lose_save(history: History, promise: Operation, start: Operation) -> bool:
    outages = _between(history, promise, start.ended_s)
    return promise.kind == "replicated" and any(len(outage.nodes) > 1 for outage in outages)


def _may_run(history: History, write: Operation, read: Operation) -> bool:
    """Returns whether a write that has not succeeded may have left the file empty for a read."""
    ends_s = [one.ended_s for one in _between(history, write, math.inf) if write.node in one.nodes]
    ended_s = write.ended_s if write.ended_s < math.inf else min(ends_s, default=math.inf)
    later = (one for one in history.of(*WRITES) if one.name == write.name and one.began_s > ended_s)
    return not any(one.precedes(read) for one in later)


def _threats(history: History, change: Operation, look: Operation) -> Iterator[Outage]:
    """Yields the outages before a look that can have cost a change.

    Once a fault has struck, only its victims can lose new changes. Once etcd is replaced, they must accept none.
    """
    stored_s = history.stored.get(change.number, math.inf)
    for outage in _between(history, change, look.ended_s):
        until_s = outage.replaced_s if change.node in outage.nodes else outage.struck_s
        if outage.began_s < stored_s and change.began_s < until_s:
            yield outage


def _between(history: History, operation: Operation, until_s: float) -> list[Outage]:
    return [o for o in history.outages if operation.began_s < o.ended_s and o.began_s < until_s]


def _observations(history: History, since_s: float, kind: str) -> list[Operation]:
    return [one for one in history.of(kind) if one.is_ok and one.ended_s > since_s]


def _by_name(operations: Iterable[Operation]) -> defaultdict[str, list[Operation]]:
    groups = defaultdict(list)
    for operation in operations:
        groups[operation.name].append(operation)
    return groups
