"""Simulates placement and repair on hundreds of nodes that fail and return.

Each simulated node uses replicator.replicas.placement to decide which files it should hold. It learns of dead nodes
and new copies with a delay, which differs between nodes. A node receives one copy and sends one copy at a time. A
failure prints its seed.

CKPTFS_REPAIR_SEEDS="3 4 5" runs other histories. `python -m tests.benchmarks.repair` prints how long repair takes.
"""

import os
import random
from collections import Counter
from typing import NamedTuple

import pytest

from replicator.cluster.schema import NodeRecord, node_of
from replicator.replicas.placement import ReplicaSet

pytestmark = pytest.mark.slow

NODES, RACK, FILES = 300, 15, 8
SIZE_BYTES = 10 << 30
COPY_S = 10  # at 1 GB/s
LEASE_S = 10  # until the other nodes learn that a node is dead
DELAYS_S = (0, 0, 0, 1, 1, 2, 5)  # until a node learns of a change
MAX_REPAIR_S = 3600
SEEDS = [int(seed) for seed in os.environ.get("CKPTFS_REPAIR_SEEDS", "0").split()]

File = tuple[str, int]


class Transfer(NamedTuple):
    """A file that is being copied to another node."""

    file: File
    source: str
    target: str
    ends_s: int


class Members(NamedTuple):
    """The live nodes, as published at *since_s*. *owners*: their `owner_name`s."""

    since_s: int
    owners: frozenset[str]
    replica_set: ReplicaSet


class World:
    """*NODES* nodes in racks of *RACK*. Each has *FILES* files of its own, and each file has one replica."""

    def __init__(self, seed: int) -> None:
        self.full: set[str] = set()  # nodes without space for a file
        self.chance = random.Random(seed)
        self.rack = {f"n{number:03}": f"r{number // RACK:02}" for number in range(NODES)}
        self.delay_s = {name: self.chance.choice(DELAYS_S) for name in self.rack}
        self.now_s = 0
        self.restarts = dict.fromkeys(
            self.rack, 0
        )  # live nodes, and how often each has lost its files
        self.owners: frozenset[str] = frozenset()  # `owner_name` of each live node
        self.members: list[Members] = []
        self._under_replicated: list[File] | None = None  # None: must be computed again
        self.copied = 0
        self.received: Counter[str] = Counter()
        self.transfers: list[Transfer] = []
        # `owner_name` of each holder, and the time from which on it has the file
        self.holders: dict[File, dict[str, int]] = {}
        self._publish_members(-max(DELAYS_S))
        for name in sorted(self.rack):
            placement = self.members[0].replica_set.of(f"{name}@0", [name], 1)
            assert placement is not None
            for number in range(FILES):
                both = f"{name}@0", f"{placement.holders[1]}@0"
                self.holders[name, number] = dict.fromkeys(both, -max(DELAYS_S))

    def _publish_members(self, since_s: int) -> None:
        records = {
            name: NodeRecord(
                "", str(restarts), {"rack": self.rack[name]}, refuses_bytes=int(name in self.full)
            )
            for name, restarts in sorted(self.restarts.items())
        }
        self.owners = frozenset(f"{name}@{restarts}" for name, restarts in self.restarts.items())
        self.members.append(Members(since_s, self.owners, ReplicaSet(records)))
        self._under_replicated = None

    def live_holders(self, file: File) -> set[str]:
        """Returns the live nodes that have a file."""
        return {node_of(owner) for owner in self.holders[file] if owner in self.owners}

    def lost(self) -> set[File]:
        return {file for file in self.holders if not self.live_holders(file)}

    def kill(self, names: set[str]) -> None:
        """Kills nodes, whose files are lost. The other nodes learn of it when the leases expire."""
        for name in names:
            del self.restarts[name]
        self.transfers = [
            each for each in self.transfers if each.target not in names and each.source not in names
        ]
        self._publish_members(self.now_s + LEASE_S)

    def restart(self, name: str, restarts: int) -> None:
        """Starts a dead node again, without its files."""
        self.restarts[name] = restarts
        self._publish_members(max(self.now_s, self.members[-1].since_s))

    def under_replicated(self) -> list[File]:
        """Returns the files that only one live node has."""
        if self._under_replicated is None:
            self._under_replicated = [
                file for file in self.holders if len(self.live_holders(file)) == 1
            ]
        return self._under_replicated

    def repair(self) -> int:
        """Runs until no file is under-replicated and no transfer is left. Returns how many seconds that took."""
        began_s = self.now_s
        while self.transfers or self.now_s < self.members[-1].since_s or self.under_replicated():
            self.step(self.under_replicated())
            assert self.now_s - began_s < MAX_REPAIR_S, (
                f"repair does not end: {self.under_replicated()[:5]}"
            )
        return self.now_s - began_s

    def step(self, files: list[File]) -> None:
        """Simulates one second, in which nodes may begin to copy *files*."""
        self.now_s += 1
        for transfer in [each for each in self.transfers if each.ends_s <= self.now_s]:
            self.transfers.remove(transfer)
            owner = f"{transfer.target}@{self.restarts[transfer.target]}"
            self.holders[transfer.file][owner] = self.now_s
            self.copied += 1
            self._under_replicated = None
            self.received[transfer.target] += 1
        receiving = {transfer.target for transfer in self.transfers}
        sending = {transfer.source for transfer in self.transfers}
        for delay_s in sorted(set(DELAYS_S)):
            known_s = self.now_s - delay_s
            members = next(each for each in reversed(self.members) if each.since_s <= known_s)
            for file in files:
                holders = self.holders[file]
                known = [
                    node_of(owner)
                    for owner, since_s in holders.items()
                    if since_s <= known_s and owner in members.owners
                ]
                placement = members.replica_set.of(f"{file[0]}@0", known, 1, SIZE_BYTES)
                for target in () if placement is None else placement.holders:
                    if (
                        self.delay_s[target] != delay_s
                        or target not in self.restarts.keys() - receiving
                    ):
                        continue
                    live = self.live_holders(file)
                    if target in live or not live - sending:
                        continue
                    source = self.chance.choice(sorted(live - sending))
                    self.transfers.append(Transfer(file, source, target, self.now_s + COPY_S))
                    receiving.add(target)
                    sending.add(source)

    def check(self, seed: int) -> None:
        """Checks that each file that is not lost is on two nodes, in two racks."""
        for file in self.holders:
            live = self.live_holders(file)
            racks = {self.rack[name] for name in live}
            assert not live or (len(live) >= 2 and len(racks) >= 2), f"seed {seed}: {file}, {live}"


def lose_racks(seed: int) -> list[tuple[int, int, int]]:
    """Kills five racks one after the other.

    Returns for each the seconds of its repair, the number of copied files, and the most that one node received.
    """
    world = World(seed)
    found = []
    for rack in world.chance.sample(sorted(set(world.rack.values())), 5):
        world.copied = 0
        world.received.clear()
        world.kill({name for name in world.restarts if world.rack[name] == rack})
        assert world.lost() == set(), f"seed {seed}, rack {rack}"
        count = len(world.under_replicated())
        took_s = world.repair()
        world.check(seed)
        # no file is copied twice, although nodes learn of the loss at different times
        assert world.copied == count, f"seed {seed}, rack {rack}"
        found.append((took_s, world.copied, max(world.received.values())))
    return found


@pytest.mark.parametrize("seed", SEEDS)
def test_losing_one_rack_at_a_time_loses_no_file(seed: int) -> None:
    print(f"seed {seed}")
    for took_s, _, _ in lose_racks(seed):
        # many nodes share the work, so none copies for long
        assert took_s <= LEASE_S + max(DELAYS_S) + 2 * FILES * COPY_S


@pytest.mark.parametrize("seed", SEEDS)
def test_node_failures_during_repair(seed: int) -> None:
    """Only files whose last copy was on a dead node are lost. Some nodes return without their files."""
    print(f"seed {seed}")
    world = World(seed)
    lost: set[File] = set()
    dead: list[tuple[str, int]] = []
    for _ in range(40):
        name = world.chance.choice(sorted(world.restarts))
        last_copies = {file for file in world.holders if world.live_holders(file) == {name}}
        dead.append((name, world.restarts[name] + 1))
        world.kill({name})
        lost |= last_copies
        assert world.lost() == lost, f"seed {seed}, {name}"
        for _ in range(world.chance.randrange(60)):
            world.step(world.under_replicated())
        if world.chance.random() < 0.5:
            world.restart(*dead.pop(world.chance.randrange(len(dead))))
    world.repair()
    world.check(seed)
    assert world.lost() == lost
    assert len(lost) <= 2 * FILES, f"seed {seed}: {len(lost)} files"


def test_full_and_returning_nodes_get_no_copies() -> None:
    world = World(0)
    world.full = set(world.chance.sample(sorted(world.restarts), NODES // 3))
    dead = {name for name in world.restarts if world.rack[name] == "r03"}
    world.kill(dead)
    world.repair()
    world.check(0)
    assert world.copied
    assert not world.received.keys() & world.full
    world.copied = 0
    for name in dead:
        world.restart(name, 1)
    files = list(world.holders)
    for _ in range(2 * max(DELAYS_S)):
        world.step(files)
    assert not world.copied
    assert not world.transfers
