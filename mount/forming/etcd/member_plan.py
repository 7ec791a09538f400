"""Decides which nodes run the members of etcd. Does no I/O.

Invariants:
- A change never lowers the share of voters that answer: silent voters are removed first, and a new member votes only
  after it has caught up as a learner.
- The last voter that answers is never removed.
- A member is replaced only if its lease has ended and it does not answer either.
"""

from collections.abc import Collection, Sequence
from typing import NamedTuple

from mount.forming.state.state_dir import Address

WANTED_VOTERS = 3


class EtcdMember(NamedTuple):
    """A member of etcd. *node*: "" until it has started. *has_lease*: its agent has reached it lately.

    *peer_address*: where the other members look for it, if that is not *address*: it has just moved.
    *node_id*: of its node, while it has a lease.
    """

    id: int
    node: str
    address: Address
    is_learner: bool
    has_lease: bool
    peer_address: Address | None = None
    node_id: str = ""


class MemberChange(NamedTuple):
    """The members to remove, in this order, and whether this node then becomes one."""

    remove: list[EtcdMember]
    add: bool = False


def voters(members: Sequence[EtcdMember]) -> list[EtcdMember]:
    return [member for member in members if not member.is_learner]


def has_vacancy(members: Sequence[EtcdMember], own: Address) -> bool:
    """Returns whether the node at *own*, which is not a member, may be needed as one."""
    live = [member for member in voters(members) if member.has_lease and member.address != own]
    return len(live) < WANTED_VOTERS


def plan_entry(
    members: Sequence[EtcdMember], answering: Collection[int], own: Address
) -> MemberChange:
    """Plans how the node at *own* becomes a member. A member with its address is a predecessor, and dead."""
    kept = [
        member
        for member in voters(members)
        if member.address != own and (member.has_lease or member.id in answering)
    ]
    if not any(member.id in answering for member in kept) or len(kept) >= WANTED_VOTERS:
        return MemberChange([])
    return MemberChange([member for member in members if member not in kept], add=True)


def plan_exit(
    members: Sequence[EtcdMember], answering: Collection[int], own_id: int
) -> MemberChange:
    """Plans how the member *own_id* leaves. It stays if no other voter answers."""
    kept = [each for each in voters(members) if each.id != own_id and each.id in answering]
    removed = [member for member in members if member not in kept] if kept else []
    return MemberChange(sorted(removed, key=lambda member: member.id == own_id))
