"""Finds the arenas that a cluster has lost.

Invariants:
- An arena is lost when its lease has ended and its node does not answer. A node that has only lost etcd goes on.
- An arena stays in the record of members until its loss is handled, so the next keeper handles it if this one dies.
"""

import logging
from collections.abc import Awaitable, Callable, Collection

import trio

from fs.checkpoints.records import pack
from fs.threads import for_each, run_in_thread
from replicator.cluster.etcd import RETRY_S, EtcdError
from replicator.cluster.membership import Membership
from replicator.cluster.probes import Probes

log = logging.getLogger("ckptfs.keeper")

POLL_S = 0.1
PROBES_AT_ONCE = 32
KnownMembers = dict[int, tuple[str, str]]  # name and address by arena; "": its job has ended


class Losses:
    """Watches *membership*. *answers* connects to (name, address) in a thread; it gets *probe_s*."""

    def __init__(
        self,
        membership: Membership,
        probes: Probes,
        answers: Callable[[str, str], bool],
        probe_s: float,
    ) -> None:
        self.known: KnownMembers = {}
        self.probes = probes
        self._leases: dict[int, int] = {}  # by arena: its first lease, or that of its last answer
        self._silent: set[int] = set()  # at the last probe
        self._membership = membership
        self._answers = answers
        self._probe_s = probe_s
        self._limiter = trio.CapacityLimiter(PROBES_AT_ONCE)

    def _live(self) -> KnownMembers:
        return {each.arena: (name, each.address) for name, each in self._membership.members.items()}

    def without_lease(self) -> set[int]:
        return self.known.keys() - self._membership.arenas.keys()

    def behind_firewall(self) -> set[int]:
        """Returns the arenas that have got a new lease, and still do not answer. They live."""
        return self._silent & self._membership.arenas.keys()

    async def _probe_lapsed(self) -> None:
        """Probes the arenas that have not answered since a lease of theirs has ended."""
        leases = {one.arena: one.lease for one in self._membership.members.values()}
        renewed = {one for one, lease in leases.items() if self._leases.get(one, lease) != lease}
        self._silent = await self.find_silent(self.without_lease() | renewed)
        self._leases = leases | {one: self._leases.get(one, 0) for one in self._silent}

    async def find_silent(self, arenas: Collection[int]) -> set[int]:
        if not arenas:
            return set()
        known, members = self.known | self._live(), self._membership.members
        silent = known.keys() & arenas

        async def probe(arena: int) -> None:
            name, address = known[arena]
            if name in members and members[name].arena != arena:
                return  # it has come back with an empty arena
            if not address or self._membership.was_found_dead(name):
                return
            async with self._limiter:
                with trio.move_on_after(self._probe_s):
                    if await run_in_thread(self._answers, name, address, abandon_on_cancel=True):
                        silent.discard(arena)

        await for_each(list(silent), probe, PROBES_AT_ONCE)
        return silent

    async def run(
        self,
        on_loss: Callable[[set[int], str], Awaitable[None]],
        save: Callable[[bytes], Awaitable[None]],
    ) -> None:
        """Calls *on_loss* with lost arenas and a description, and saves the record of members, until cancelled."""
        saved = dict(self.known)
        while True:
            self.known |= self._live()
            try:
                if self.known != saved:
                    await save(pack(self.known))
                    saved = dict(self.known)
                await self._probe_lapsed()
                if dead := self._silent & self.without_lease():
                    names = ", ".join(sorted({self.known[arena][0] for arena in dead})[:10])
                    await on_loss(dead, f"the loss of node {names}")
                    self.known = {key: each for key, each in self.known.items() if key not in dead}
                    continue
            except EtcdError as error:
                log.debug("cannot handle the loss of nodes, will retry: %s", error)
            await trio.sleep(RETRY_S if self.without_lease() else POLL_S)
