"""Chooses the nodes that keep the copies of a file, spread over failure domains. Pure.

Invariants:
- The copies are all on different nodes. They are also in different failure domains, at the widest level (zone, rack,
  host) with enough domains.
- New copies stay among the nodes with the same label `within`, because traffic between a cloud's zones is billed. They
  leave only if too few other machines there can accept them.
- All nodes compute the same result, whatever the order in which they learn of the members, so they need no
  coordination.
- Nodes that already have a copy are preferred over equally good ones, so nothing moves without need, even if nodes
  join, leave, or return without their files.
- Load is even. The nodes form a ring on which domains alternate (A B C A B C). If all domains have the same size, each
  node holds as many files for others as others hold for it.
- When a node joins or leaves, only its own domain is ordered again on the ring. Placements change only if they include,
  or included, a node of that domain.
"""

import functools
import heapq
import itertools
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

import xxhash

from replicator.cluster.schema import NodeRecord, node_of

# The widest level first. NODE is the narrowest: two nodes on one machine are better than one.
LEVELS = ("zone", "rack", "host")
NODE = "node"
WITHIN = "within"  # a label beside the levels: it keeps copies together
MAX_CACHED = 1 << 16


class Member(NamedTuple):
    """A node of the cluster. *domains*: its failure domain at each of LEVELS; levels can be missing."""

    name: str
    domains: Mapping[str, str]

    def domain(self, level: str) -> str:
        """Returns the node's domain at a level. Racks of the same name in two zones are different domains."""
        if level == NODE:
            return self.name
        upto = LEVELS[: LEVELS.index(level) + 1]
        return "\0".join(self.domains.get(each, "") for each in upto)

    def is_near(self, other: Member) -> bool:
        """Returns whether a copy to *other* is free. A node without the label, as of an older release, is near all."""
        own, theirs = self.domains.get(WITHIN), other.domains.get(WITHIN)
        return own is None or theirs is None or own == theirs


class Placement(NamedTuple):
    """Nodes that should hold a file, in order of preference.

    *degraded*: there are too few, or they are not separated at the widest level that all nodes have.
    """

    holders: tuple[str, ...]
    degraded: bool


class Ring:
    """Orders the nodes so that failure domains alternate, and chooses holders from that order."""

    def __init__(self, members: Iterable[Member]) -> None:
        by_name = sorted(members, key=lambda member: member.name)
        # other levels cannot separate all nodes
        common = [level for level in LEVELS if all(level in each.domains for each in by_name)]
        self._levels = (*common, NODE)
        # The order of the search, as (only near nodes, level). A distant machine is better than the same machine.
        apart = common if "host" in common else self._levels
        self._passes = [(False, level) for level in self._levels]
        if len({each.domains.get(WITHIN) for each in by_name} - {None}) > 1:
            self._passes[:0] = [(True, level) for level in apart]
        self._order = _interleaved(by_name, self._levels)
        self._place = {member.name: place for place, member in enumerate(self._order)}

    @property
    def names(self) -> list[str]:
        return [member.name for member in self._order]

    def __contains__(self, name: str) -> bool:
        return name in self._place

    def place(
        self, first: str, copies: int, having: Collection[str] = (), without: Collection[str] = ()
    ) -> Placement:
        """Chooses the node *first*, and *copies* others. Raises KeyError: *first* is not in the ring.

        *having*: nodes that already have a copy. *without*: nodes that cannot accept one.
        """
        place = self._place[first]
        others = self._order[place + 1 :] + self._order[:place]
        if having:  # the sort is stable: it keeps the ring's order
            others.sort(key=lambda member: member.name not in having)
        if without:
            others = [each for each in others if each.name in having or each.name not in without]
        best = [self._order[place]]
        for only_near, level in self._passes:
            taken = {member.domain(level) for member in best}
            for member in others:
                if len(best) > copies:
                    break
                # an existing copy needs no traffic, wherever it is
                if only_near and member.name not in having and not best[0].is_near(member):
                    continue
                if member.domain(level) not in taken:
                    best.append(member)
                    taken.add(member.domain(level))
        domains = {member.domain(self._levels[0]) for member in best}
        return Placement(tuple(member.name for member in best), len(domains) <= copies)

    def next_holder(
        self, after: str, holders: Collection[str], without: Collection[str]
    ) -> str | None:
        """Returns the first node behind *after* that is separated from *holders* at the widest possible level."""
        place = self._place[after]
        ring = self._order[place + 1 :] + self._order[: place + 1]
        for only_near, level in self._passes:
            taken = {self._order[self._place[name]].domain(level) for name in holders}
            for member in ring:
                if only_near and not self._order[place].is_near(member):
                    continue
                if member.name not in without and member.domain(level) not in taken:
                    return member.name
        return None


def _interleaved(members: list[Member], levels: tuple[str, ...]) -> list[Member]:
    """Orders members so that the domains of the first level alternate, and recursively those of the next levels."""
    if levels[0] == NODE:
        return sorted(members, key=lambda member: (_hash(member.name), member.name))
    domains: dict[str, list[Member]] = defaultdict(list)
    for member in members:
        domains[member.domain(levels[0])].append(member)
    runs = []
    for name, inside in sorted(domains.items()):
        ordered = _interleaved(inside, levels[1:])
        start = _hash(name) / (1 << 64)
        runs.append(
            [((number + start) / len(ordered), name, each) for number, each in enumerate(ordered)]
        )
    return [member for _, _, member in heapq.merge(*runs, key=lambda entry: entry[:2])]


def _hash(text: str) -> int:
    return xxhash.xxh3_64_intdigest(text.encode())


class ReplicaSet:
    """Chooses the nodes that should hold a file now, given which of the live nodes *members* have it.

    Nodes that are about to leave, or that have no room for a file of this size, get no copies.
    """

    def __init__(self, members: Mapping[str, NodeRecord]) -> None:
        staying = {name: record for name, record in members.items() if not record.leaving}
        self._members = {name: Member(name, record.domain) for name, record in members.items()}
        self._ring = Ring(self._members[name] for name in staying)
        limits = [(_limit(record), name) for name, record in staying.items()]
        self._limits = sorted((limit, name) for limit, name in limits if limit)
        self._place = functools.lru_cache(MAX_CACHED)(self._ring.place)

    def of(self, owner: str, live: Collection[str], copies: int, size: int = 0) -> Placement | None:
        """Returns the nodes that should hold a file: *copies* besides the first; None: no node can.

        *owner*: the node that wrote it, or an `owner_name`. *live*: live nodes that have the file.
        """
        owner = node_of(owner)
        having = frozenset(name for name in live if name in self._ring)
        without = self._refusing(size)
        if having:
            first = owner if owner in having else min(having)
        elif live and self._ring.names:
            # only leaving nodes have the file
            nodes = sorted(set(self._ring.names) - without) or sorted(self._ring.names)
            if source := self._members.get(min(live)):
                nodes = [name for name in nodes if source.is_near(self._members[name])] or nodes
            first = nodes[_hash(owner) % len(nodes)]
        else:
            return None
        return self._place(first, copies, having - {first}, without)

    def instead_of(
        self, node: str, having: Collection[str], count: int, size: int, without: Collection[str]
    ) -> tuple[str, ...]:
        """Returns *count* nodes that can hold a file in place of *node*; none if there are too few.

        *having*: nodes that have the file or are copying it; none of them is replaced. *without*: more nodes that
        cannot accept it.
        """
        chosen = [name for name in having if name in self._ring and name != node][:count]
        excluded = self._refusing(size) | {node, *without}
        while len(chosen) < count and node in self._ring:
            following = self._ring.next_holder(node, chosen, excluded)
            if following is None:
                break
            chosen.append(following)
        return tuple(chosen) if len(chosen) == count else ()

    def _refusing(self, size: int) -> frozenset[str]:
        return frozenset(
            name for _, name in itertools.takewhile(lambda each: each[0] <= size, self._limits)
        )


def _limit(record: NodeRecord) -> int:
    """Returns the smallest file size that a node refuses; 0: no limit."""
    limits = (record.arena_bytes, record.refuses_bytes)
    return min((limit for limit in limits if limit), default=0)


def relevant_fields(members: Mapping[str, NodeRecord]) -> object:
    """Returns the parts of the records that placement depends on; the others change all the time."""
    return {
        name: (record.incarnation, record.domain, record.leaving, _limit(record))
        for name, record in members.items()
    }
