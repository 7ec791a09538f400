"""Checks that the nodes whose copies a command counts are alive now.

A dead node stays a member until its lease ends, and for as long as etcd has no quorum.

Invariants:
- Only answers to users depend on a roll call. Silence is no proof of a loss, so it moves or deletes nothing.
- While etcd answers, the leases vouch for a group of more than `MAX_CALLED` nodes. Each rank of a large job may ask
  about the files of all others.
"""

from collections.abc import Mapping

import trio

from fs.threads import for_each
from mount.node.cluster.names import ClusterNames
from mount.node.cluster.replicas import ClusterReplicas
from replicator.cluster.names.model.records import Record
from replicator.saves.cluster.losses import PROBES_AT_ONCE

ANSWER_VALID_S, SILENCE_VALID_S = 0.25, 3.0  # one command asks about many directories
MAX_CALLED = 64
LIMIT_S = 6.0  # for all nodes together


class RollCall:
    """Calls other nodes. `silent`: the arenas that have not answered their last call."""

    def __init__(self, names: ClusterNames, replicas: ClusterReplicas) -> None:
        self.silent: set[int] = set()
        self._membership = names.membership
        self._metadata = names.metadata
        self._losses = replicas.site.losses
        self._locations = replicas.locations
        self._valid_until_s: dict[int, float] = {}

    async def call(self, samples: Mapping[int, Record | None]) -> None:
        """Updates `silent` for some arenas. *samples*: a file that each should have, if one is known."""
        members, now_s = self._membership.arenas.keys(), trio.current_time()
        self._valid_until_s = {key: s for key, s in self._valid_until_s.items() if s > now_s}
        self.silent &= members
        called = (members & samples.keys()) - {self._metadata.me.arena}
        has_etcd = self._membership.has_valid_lease and not self._metadata.catalog.is_offline
        if has_etcd and len(called) > MAX_CALLED:
            stopped = (self._membership.members[name].arena for name in self._membership.silent_s())
            called &= {*self.silent, *stopped}
        called -= self._valid_until_s.keys()
        answered: set[int] = set()

        async def call_one(arena: int) -> None:
            sample = samples[arena]
            if has_etcd or sample is None:
                has_answered = not await self._losses.find_silent([arena])
            else:  # this node does not learn of a reboot, which empties the arena
                has_answered = await self._locations.confirms(arena, sample)
            if has_answered:
                answered.add(arena)

        with trio.move_on_after(LIMIT_S):
            await for_each(sorted(called), call_one, PROBES_AT_ONCE)
        self.silent = (self.silent | called) - answered
        for arena in called:
            valid_s = ANSWER_VALID_S if arena in answered else SILENCE_VALID_S
            self._valid_until_s[arena] = trio.current_time() + valid_s
