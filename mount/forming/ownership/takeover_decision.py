"""Decides from the store's owner record whether a node founds, joins, waits, takes over or follows. Pure.

at_start.py asks before a mount, and while_running.py while it runs. Both write the record only on the condition that it
is still the one about which they have asked, so the store breaks every tie.

Invariants:
- No wall clock decides. A silence counts only for as long as this node has watched it.
- A cluster is founded only on a store that is unused, released or silent for a term, and whose nodes do not answer.
- A new generation begins only after the elected node of the last one has stopped relying on its claim.
- Only a node that the record lists takes over. A quorum removes a node from the list when its lease ends.
- After a boot, a member's database is used only if the store shows no later change.
- A node that is cut off from the store decides nothing.
"""

import enum
from typing import NamedTuple

import msgspec

from fs.safety_times import LEASE_S, LOOK_S, RENEW_S, WATCH_S, term_of
from fs.storage.owner import ClusterAddress, Generation, ListedNode, Owner
from fs.storage.use_mark import UseMark


class NextStep(enum.Enum):
    FOUND = enum.auto()  # the store is free: forget an earlier cluster, and create one
    JOIN = enum.auto()  # another cluster has the store: forget an earlier one, and ask to join
    WAIT = enum.auto()  # the store has another owner, or may have one, which cannot be joined now
    CLAIM = enum.auto()  # the store is free for this node's cluster: write its record again
    DISCARD = enum.auto()  # the database on this node's disk is outdated: delete it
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

    # the store
    record: Owner | None  # None: it is missing or damaged
    mark: UseMark | None = None  # read only without a record, and while `may_be_old`
    is_used: bool = False  # without a record: something shows that a cluster has used the store
    # this node
    node_id: str = ""
    cluster_id: str = ""  # "": it belongs to no cluster
    generation: Generation = Generation()
    lease_s: float = LEASE_S
    is_auto: bool = False  # otherwise a new cluster would need new tokens
    has_quorum: bool = False
    lag_s: float | None = None  # as in Sighting
    may_be_old: bool = False  # its state directory may have come from an image
    position: int | None = None  # the end of its member's log, if the record cannot vouch for that
    # the other nodes
    answers: tuple[Sighting, ...] = ()  # of those that are listed
    unrenewed_s: float = 0.0  # watched: the record has not changed, or has stayed missing
    unled_s: float = 0.0  # watched: neither this node nor the record has shown a quorum
    gone_s: float = 0.0  # watched: the machines of all other members have refused connections
    late_s: float = 0.0  # at least: since a node with a quorum has renewed the record

    @property
    def address(self) -> ClusterAddress | None:
        return None if self.record is None else self.record.cluster

    @property
    def term_s(self) -> float:
        """After so long a silence, the owner has stopped writing, and its last requests have ended."""
        if self.record is not None and self.record.id != self.cluster_id:
            return self.record.expiry.total_s
        return max(term_of(self.lease_s), self.record.term_s if self.record else 0)

    @property
    def is_listed(self) -> bool:
        return any(node.id == self.node_id for node in (self.address.nodes if self.address else ()))

    @property
    def other_lags_s(self) -> list[float]:
        """The lag of each other listed node that could take over."""
        return [answer.lag_s for answer in self.answers if answer.lag_s is not None]


def decide(now: Situation) -> NextStep:
    """Returns the next step of a node."""
    record = now.record
    if record is not None and record.id != now.cluster_id:
        return _decide_beside_other_owner(now, record)
    if record is None and not _was_last_owner(now):
        # Someone may have deleted the record of a live cluster, which writes it again within a term.
        is_free = not now.is_used or now.unrenewed_s >= now.term_s
        return NextStep.FOUND if is_free else NextStep.WAIT

    # The store belongs to this node's cluster.
    if _has_old_database(now):
        return NextStep.DISCARD
    if record is None:
        if now.mark is not None and now.mark.generation > now.generation.number:
            # Only the nodes of the later generation can write the record again.
            return NextStep.FOUND if now.unrenewed_s >= now.term_s else NextStep.STAND_BY
        # A member goes first, because it lists itself, and can then take over.
        is_first = now.has_quorum or now.position is not None
        return NextStep.CLAIM if is_first or now.unrenewed_s >= RENEW_S else NextStep.STAY
    if record.cluster is None:
        return NextStep.STAY  # a node with a quorum adds the address
    generation = record.cluster.generation

    if _is_taking_over(now, generation):
        if now.lag_s is not None:
            return NextStep.TAKE_OVER
        # Its copy has turned out to be older than the store. Another one may be better.
        return NextStep.STAND_BY if now.other_lags_s else NextStep.DISSOLVE

    is_behind = generation != now.generation and not now.generation.outdates(generation)
    is_answering = any(answer.generation == generation for answer in now.answers)
    if is_behind and generation.is_ready and is_answering:
        return NextStep.FOLLOW  # also for two old members that have a quorum of their own
    waiting = NextStep.STAND_BY if is_behind else NextStep.STAY
    if now.has_quorum and not is_behind:
        return waiting
    if any(not node.id for node in record.cluster.nodes):
        return waiting  # members of 0.8.0 would not follow

    # The record's generation has no quorum, as far as this node can tell.
    if now.lag_s is not None and now.is_listed:
        # A better copy goes first, but not for ever: its node may be cut off from the store.
        is_second = any(lag_s < now.lag_s - LOOK_S for lag_s in now.other_lags_s)
        courtesy_s = RENEW_S if is_second else 0
        # The elected node has stopped writing. Its successor lets the last requests end.
        has_claim_ended = now.unled_s >= now.term_s - WATCH_S + courtesy_s
        # Without members there is no quorum. One that this node cannot see would have taken it off the list by now.
        # This node's members say nothing about those of a later generation.
        removal_s = 2 * now.lease_s + 2 * LOOK_S
        are_members_gone = not is_behind and min(now.gone_s, now.unled_s) >= removal_s + courtesy_s
        return NextStep.TAKE_OVER if has_claim_ended or are_members_gone else waiting

    # This node has no copy that is known to be current. With the names in its own cache, a part of a save could look
    # whole. So if no listed node is left, the store is the only truth.
    if now.other_lags_s:
        return waiting
    if record.released:
        # Its last node has unmounted, so a fresh machine would found at once. A new cluster needs new tokens, so with
        # those the others wait for that node.
        may_end = now.is_auto or now.is_listed
        return NextStep.DISSOLVE if may_end and now.unled_s >= WATCH_S else waiting
    return NextStep.DISSOLVE if now.unled_s >= now.term_s else waiting


def _decide_beside_other_owner(now: Situation, record: Owner) -> NextStep:
    """Decides for a node whose cluster, if it has one, is not in the *record*."""
    if record.cluster is not None and now.answers:
        return NextStep.JOIN
    # Also a job or a single mount may have changed the store, so this node's database is of no use any more.
    return NextStep.FOUND if record.released or now.unrenewed_s >= now.term_s else NextStep.WAIT


def _was_last_owner(now: Situation) -> bool:
    """Returns whether a store without a record belongs to this node's cluster."""
    if now.mark is not None:
        return now.mark.cluster_id == now.cluster_id
    # The whole hidden folder is gone, so nothing can show that a state directory is current.
    return bool(now.cluster_id) and not now.may_be_old


def _has_old_database(now: Situation) -> bool:
    """Returns whether the store may have a change that the database on this node's disk lacks."""
    if now.position is None:
        return False
    if now.address is not None and now.address.generation.outdates(now.generation):
        return True
    if now.mark is None or now.mark.cluster_id != now.cluster_id:
        return now.address is not None and now.address.has_mark  # someone has deleted it
    return (now.generation.number, now.position) < (now.mark.generation, now.mark.position)


def _is_taking_over(now: Situation, generation: Generation) -> bool:
    """Returns whether this node has won the record's generation, and was restarted or lost a reply before its end."""
    return generation.by == now.node_id and not (generation.is_ready and now.generation.is_ready)


def is_stranded(now: Situation) -> bool:
    """Returns whether a node's cluster will be dissolved, unless a node with a copy returns."""
    if now.address is None or not now.is_auto or now.has_quorum or now.other_lags_s:
        return False
    return now.lag_s is None or not now.is_listed


def next_record(now: Situation, step: NextStep, own: Owner, me: ListedNode) -> Owner | None:
    """Returns the record that a step writes; None if it writes none.

    *own*: the record of this node's cluster, with its generation and new times. With a quorum, it lists the live nodes.
    """
    record, address, replace = now.record, now.address, msgspec.structs.replace
    assert own.cluster is not None
    if step is NextStep.CLAIM:
        return own
    if record is None or record.id != now.cluster_id or step in (NextStep.FOLLOW, NextStep.DISCARD):
        return None
    if step is NextStep.DISSOLVE:
        assert address is not None
        ended = replace(address, nodes=())
        return replace(own, id=f"{own.id}-dissolved", released=True, cluster=ended)
    if step is NextStep.TAKE_OVER:
        assert address is not None
        if not _is_taking_over(now, address.generation):
            number = max(address.generation.number, now.generation.number) + 1
            # The others stay listed until it is ready: if this node dies first, their copies are still current.
            nodes = me, *(node for node in address.nodes if node.id != me.id)
            address = replace(address, generation=Generation(number, me.id, False), nodes=nodes)
        return replace(own, cluster=replace(address, led_ns=own.renewed_ns))
    renewed = replace(record, renewed_ns=own.renewed_ns)
    if step is NextStep.STAY and now.has_quorum:
        # The elected node renews the record. Others do so only if it fails to, or if the list has changed.
        is_same = address is not None and replace(address, led_ns=own.renewed_ns) == own.cluster
        is_late = now.late_s >= RENEW_S and not record.released
        return None if is_same and not is_late else replace(renewed, cluster=own.cluster)
    # A survivor keeps the claim, so that no fresh machine founds a second cluster beside its RAM.
    return renewed if now.unrenewed_s > RENEW_S and not record.released else None
