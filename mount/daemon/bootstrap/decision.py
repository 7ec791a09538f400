"""Decides from the store's owner record whether a node founds, joins, waits, takes over or follows. Pure.

arrival.py asks before a mount, and healing.py while it runs. Both write the record only on the condition that it is
still the one about which they have asked, so the store breaks every tie.

Invariants:
- A cluster is founded only on a record that is missing, released or expired, and whose nodes do not answer.
- A new generation begins only after the elected node of the last one has stopped relying on its claim.
- Only a node that the record lists takes over. A quorum removes a node from the list when its lease ends.
- A node that is cut off from the store decides nothing.
"""

import enum
from typing import NamedTuple

import msgspec

from fs.safety_times import EXPIRED_S, HEAL_S, LEASE_S, LOOK_S, RENEW_S, SILENT_S, VALID_S, WATCH_S
from fs.storage.owner import ClusterAddress, Generation, ListedNode, Owner

# A quorum that the node cannot see has removed it from the list by then.
GONE_S = 2 * LEASE_S + 2 * LOOK_S


class NextStep(enum.Enum):
    FOUND = enum.auto()  # the store is free: forget an earlier cluster, and create one
    JOIN = enum.auto()  # another cluster has the store: forget an earlier one, and ask to join
    WAIT = enum.auto()  # another owner has the store, and cannot be joined now
    CLAIM = enum.auto()  # the store is free for this node's cluster: write its record again
    STAY = enum.auto()  # this node belongs to the record's generation: keep the claim
    STAND_BY = enum.auto()  # a later generation has begun: stop etcd, and keep the claim
    FOLLOW = enum.auto()  # that generation answers: give up the old database, and use the new one
    TAKE_OVER = enum.auto()  # begin the next generation with this node's copy of the database
    DISSOLVE = enum.auto()  # no copy is left: free the store, so that the nodes found a new cluster


class Sighting(NamedTuple):
    """The answer of a listed node. *lag_s*: for how long its copy of the database has been cut off; None: no copy."""

    generation: Generation
    lag_s: float | None = None


class Situation(NamedTuple):
    """What a node knows. The times that it has *watched* exclude its own pauses, and those of the store."""

    record: Owner | None
    now_ns: int
    node_id: str = ""
    cluster_id: str = ""  # "": it belongs to no cluster
    generation: Generation = Generation()
    is_mounted: bool = False
    is_auto: bool = False  # otherwise a new cluster would need new tokens
    has_quorum: bool = False
    lag_s: float | None = None  # as in Sighting
    answers: tuple[Sighting, ...] = ()  # of the other listed nodes
    is_damaged: bool = False  # the store has an object that is no record
    unrenewed_s: float = 0.0  # watched: the record has not changed
    unled_s: float = 0.0  # watched: neither this node nor the record has shown a quorum
    gone_s: float = 0.0  # watched: the machines of all other members have refused connections

    @property
    def address(self) -> ClusterAddress | None:
        return None if self.record is None else self.record.cluster


def decide(now: Situation) -> NextStep:
    """Returns the next step of a node."""
    record = now.record
    if record is None or record.id != now.cluster_id:
        return _decide_as_stranger(now)
    if (address := record.cluster) is None:
        # An elected node of 0.8.0 has written the record. It knows no generations, so nothing would stop it.
        return NextStep.STAY
    generation = address.generation

    if generation.by == now.node_id and not (generation.is_ready and now.generation.is_ready):
        # This node has won the generation, and has not finished it: it was restarted, or a reply was lost.
        if now.lag_s is not None:
            return NextStep.TAKE_OVER
        # Its copy has turned out to be older than the store. Another one may be better.
        return NextStep.STAND_BY if _copies(now) else NextStep.DISSOLVE

    is_behind = generation != now.generation and not now.generation.outdates(generation)
    if (
        is_behind
        and generation.is_ready
        and any(generation == one.generation for one in now.answers)
    ):
        return NextStep.FOLLOW  # also for two old members that have a quorum of their own
    waiting = NextStep.STAND_BY if is_behind else NextStep.STAY
    if now.has_quorum and not is_behind:
        return waiting
    if any(not node.id for node in address.nodes):
        return waiting  # members of 0.8.0 would not follow

    # The elected node stops writing VALID_S after its last renewal. The record's age needs the clocks to agree.
    led_s = (now.now_ns - address.led_ns) / 1e9
    silent_s = max(now.unled_s - VALID_S, min(now.unled_s - HEAL_S, led_s - EXPIRED_S))
    if now.lag_s is not None and any(node.id == now.node_id for node in address.nodes):
        # Without members there is no quorum, and a new one renews the record before it writes.
        # This node's members say nothing about those of a later generation.
        gone_s = 0.0 if is_behind else min(now.gone_s, now.unled_s)
        overdue_s = max(silent_s, gone_s - GONE_S)
        # A better copy goes first, but not for ever: its node may be cut off from the store.
        is_second = any(lag_s < now.lag_s - LOOK_S for lag_s in _copies(now))
        return NextStep.TAKE_OVER if overdue_s >= (RENEW_S if is_second else 0) else waiting

    # This node has no copy that is known to be current. With the names in its own cache, a part of a save could look
    # whole. So if no listed node is left, the store is the only truth.
    if record.released:
        # Its last node has unmounted, so a fresh machine would found at once. With tokens, that needs a person.
        silent_s = now.unled_s if now.is_auto else 0.0
    return NextStep.DISSOLVE if silent_s >= WATCH_S and not _copies(now) else waiting


def _decide_as_stranger(now: Situation) -> NextStep:
    """Decides for a node whose cluster, if it has one, is not the owner of the store."""
    record = now.record
    if record is None:
        if now.cluster_id:
            return NextStep.CLAIM  # someone has deleted or damaged the record
        # a live owner replaces a damaged record with its next renewal
        return NextStep.WAIT if now.is_damaged and now.unrenewed_s < SILENT_S else NextStep.FOUND
    address = record.cluster
    if address is not None and now.answers:
        return NextStep.JOIN
    is_expired = (now.now_ns - record.renewed_ns) / 1e9 >= EXPIRED_S
    if address is not None:
        # After an outage of the store, the record is old although its cluster lives. And a clock may be far ahead.
        is_expired = now.unrenewed_s >= (WATCH_S if is_expired else EXPIRED_S)
    if not (record.released or is_expired):
        return NextStep.WAIT
    # A job or a single mount has used the store between two mounts of this cluster, whose etcd is outdated now.
    is_continued = bool(now.cluster_id) and address is None and not (now.is_mounted or now.is_auto)
    return NextStep.CLAIM if is_continued else NextStep.FOUND


def is_stranded(now: Situation) -> bool:
    """Returns whether a node's cluster will be dissolved, unless a node with a copy returns."""
    if (address := now.address) is None or not now.is_auto or now.has_quorum or _copies(now):
        return False
    return now.lag_s is None or all(node.id != now.node_id for node in address.nodes)


def _copies(now: Situation) -> list[float]:
    """Returns the lag of each other listed node that could take over."""
    return [answer.lag_s for answer in now.answers if answer.lag_s is not None]


def next_record(now: Situation, step: NextStep, own: Owner, me: ListedNode) -> Owner | None:
    """Returns the record that a step writes; None if it writes none.

    *own*: the record of this node's cluster, with its generation. With a quorum, it lists the live nodes.
    """
    record, address = now.record, now.address
    assert own.cluster is not None
    if step is NextStep.CLAIM:
        return _renewed(now, own, own.cluster, is_led=True)
    if record is None or record.id != now.cluster_id or step is NextStep.FOLLOW:
        return None
    if step is NextStep.DISSOLVE:
        ended = msgspec.structs.replace(own, id=f"{own.id}-dissolved", released=True)
        assert address is not None
        return _renewed(now, ended, msgspec.structs.replace(address, nodes=()), is_led=False)
    if step is NextStep.TAKE_OVER:
        assert address is not None
        if address.generation.by == me.id and not (
            address.generation.is_ready and now.generation.is_ready
        ):
            return _renewed(now, own, address, is_led=True)
        # The others stay listed until it is ready: if this node dies first, their copies are still current.
        generation = Generation(
            max(address.generation.number, now.generation.number) + 1, me.id, False
        )
        nodes = me, *(node for node in address.nodes if node.id != me.id)
        begun = msgspec.structs.replace(address, generation=generation, nodes=nodes)
        return _renewed(now, own, begun, is_led=True)
    if step is NextStep.STAY and now.has_quorum:
        # The elected node renews the record. Others do so only if it fails to, or if the list has changed.
        is_listed = address is not None and (address.generation, address.nodes) == (
            own.cluster.generation,
            own.cluster.nodes,
        )
        is_late = address is not None and (now.now_ns - address.led_ns) / 1e9 > 1.5 * RENEW_S
        if is_listed and (record.released or not is_late):
            return None
        return _renewed(now, record, own.cluster, is_led=True)
    # A survivor keeps the claim, so that no fresh machine founds a second cluster beside its RAM.
    is_due = (now.now_ns - record.renewed_ns) / 1e9 > RENEW_S or now.unrenewed_s > RENEW_S
    return _renewed(now, record, address, is_led=False) if is_due and not record.released else None


def _renewed(
    now: Situation, record: Owner, address: ClusterAddress | None, *, is_led: bool
) -> Owner:
    if is_led and address is not None:
        address = msgspec.structs.replace(address, led_ns=now.now_ns)
    return msgspec.structs.replace(record, renewed_ns=now.now_ns, cluster=address)
