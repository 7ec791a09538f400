"""Decides from the RAM of a step's nodes how it starts. Pure."""

import enum
from collections.abc import Collection
from typing import NamedTuple


class Ram(enum.IntEnum):
    """The files that a node has of an earlier start."""

    NONE = 0
    STALE = 1  # that start is not the last owner of the store
    LONE = 2  # of a mount without a cluster
    NODE = 3


class RamOffer(NamedTuple):
    """One node before its mount.

    node: its name in the meeting
    place: from mount.run.claiming.claim.place_of
    arena_node: the name that its arena has in the earlier cluster
    position: of its member of etcd (mount.forming.state.raft_log); zeros without one
    revision: the last one of etcd that its arena has seen
    """

    node: str
    place: str
    ram: Ram = Ram.NONE
    arena_node: str = ""
    position: tuple[int, int] = (0, 0)
    revision: int = 0

    def words(self) -> str:
        """Encodes it for the name of a note, so that one listing shows all offers."""
        numbers = int(self.ram), *self.position, self.revision
        return "=".join((self.node, self.place, self.arena_node, *map(str, numbers)))

    @classmethod
    def parse(cls, words: str) -> RamOffer:
        node, place, arena_node, *numbers = words.split("=")
        ram, term, index, revision = map(int, numbers)
        return cls(node, place, Ram(ram), arena_node, (term, index), revision)


class StartPlan(NamedTuple):
    """*names*: in the cluster, by those in the meeting. The other fields have names in the cluster.

    founder: creates the cluster
    survivors: return with their arenas; empty for a cold start
    why_cold: "" if no node has files of a cluster
    """

    names: dict[str, str]
    founder: str
    survivors: frozenset[str]
    why_cold: str = ""


def plan_start(offers: Collection[RamOffer], first: str) -> StartPlan:
    """Returns the same plan on all nodes. *first*: the first node of the meeting."""
    ranked = sorted(offers, key=lambda one: (one.position, one.ram, one.revision, one.node))
    best, names = ranked[-1], {offer.node: offer.node for offer in ranked}
    if not any(best.position):
        why_cold = {
            Ram.STALE: "the RAM of these nodes is not from the last job that has used the store",
            Ram.NODE: "none of these nodes has the etcd of the last start",
        }.get(best.ram, "")
        return StartPlan(names, best.node if best.ram >= Ram.LONE else first, frozenset(), why_cold)
    # A replacement may have had the name of a node that is back. Then the later arena counts.
    kept = {offer.arena_node: offer.node for offer in ranked if offer.ram is Ram.NODE}
    taken = {*kept, *names}
    for node in sorted((names.keys() & kept.keys()) - set(kept.values())):
        # On one machine, host-1 has become rank 0, and a new node is rank 1.
        free = (f"{node[:56]}.{number}" for number in range(len(taken) + 1))
        names[node] = next(name for name in free if name not in taken)
        taken.add(names[node])
    names |= {node: name for name, node in kept.items()}
    return StartPlan(names, names[best.node], frozenset(kept))
