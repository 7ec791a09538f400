"""Keeps a running node with the cluster that owns its store: carries out the steps of takeover_decision.py.

Invariants:
- A node reads the record before it starts etcd, while it has no quorum, and regularly as a member. So the
  requests of an idle cluster do not grow with its size.
- The member of an outdated generation does not run. It stops before a node that it cannot hear may begin a new one.
- After a boot, the member neither runs nor counts as a copy until the store has shown that it is current.
- The claim is renewed during a takeover, however long that takes.
"""

import contextlib
import logging
import math
import time
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager

import msgspec
import trio

from fs import presence
from fs.errors import CkptfsError
from fs.safety_times import LOOK_S, RENEW_S
from fs.storage.base import OWNER_KEY, ObjectStore, StoreError
from fs.storage.owner import ClusterAddress, Generation, ListedNode, Owner
from fs.threads import run_in_thread
from mount.forming.etcd import next_generation
from mount.forming.etcd.etcd_process import EtcdProcess
from mount.forming.etcd.roster import Roster, remember_members
from mount.forming.etcd.spare_copy import Spare
from mount.forming.ownership.owner_watch import OwnerWatch, address_of
from mount.forming.ownership.takeover_decision import (
    NextStep,
    Situation,
    decide,
    is_stranded,
    next_record,
)
from mount.forming.protocol import refuses
from mount.forming.state.state_dir import CA_KEY, Address, StateDir
from replicator.cluster.etcd import EtcdError

log = logging.getLogger("ckptfs.bootstrap")

SPARE_LAG_S = 6.0  # members go first, unless their copy is older by more than two rounds
UNKNOWN_LAG_S = 1e9  # after a restart of the agent
DISSOLVED = "no node has the current file names, so a new cluster takes them from the store"


class StoreLost(Exception):
    """The store belongs to another owner than this node's cluster. The text says to whom."""


class Healer:
    """Heals the cluster of the node with this *state*.

    *pausing_rounds*: inside it, the agent leaves the members of etcd alone.
    `may_run_etcd`: this node's member is not known to be outdated. `problem`: for `ckptfs status`.
    `is_stranded`: files that were saved on this node now would probably be set aside.
    """

    def __init__(
        self,
        state: StateDir,
        store: ObjectStore,
        roster: Roster,
        etcd: EtcdProcess,
        spare: Spare,
        lease_s: float,
        pausing_rounds: Callable[[], AbstractAsyncContextManager[None]],
    ) -> None:
        self._state = state
        self._watch = OwnerWatch(store, state, lease_s)
        self._roster = roster
        self._etcd = etcd
        self._spare = spare
        self._pausing_rounds = pausing_rounds
        self._record: Owner | None = None
        self._looked_s = self._read_s = -math.inf  # the last attempt, and the last success
        self._has_failed = False
        self.has_looked = trio.Event()
        if state.config().may_be_old and not state.has_etcd_data():
            state.update(may_be_old=False)  # a database that it gets later is current
        self.may_run_etcd = state.config().generation.is_ready and not state.config().may_be_old
        self.problem = ""
        self.is_stranded = False

    @property
    def is_able(self) -> bool:
        """Whether the cluster would heal without a person, as of the last look."""
        address = self._record and self._record.cluster
        return bool(address and all(node.id for node in address.nodes))

    def contacts(self) -> list[Address]:
        return list(map(address_of, self._listed()))

    def _listed(self) -> tuple[ListedNode, ...]:
        """Returns the nodes in the record, as of the last look."""
        return self._record.cluster.nodes if self._record and self._record.cluster else ()

    def lag_s(self) -> float | None:
        """Returns for how long this node's copy of the database has been cut off; None if it could not take over."""
        return None if self._state.config().may_be_old else self._lag_s()

    def _lag_s(self) -> float | None:
        is_voter = self._state.is_voter()
        if not (is_voter or self._spare.revision) or not presence.exists(self._state.tls / CA_KEY):
            return None
        lag_s = min(UNKNOWN_LAG_S, time.monotonic() - self._roster.answered_s)
        return lag_s if is_voter else lag_s + SPARE_LAG_S

    async def run(self) -> None:
        """Runs until cancelled. Raises StoreLost."""
        while True:
            if self._is_due():
                try:
                    await self._step()
                    self._has_failed = False
                except (CkptfsError, OSError) as error:
                    self._has_failed = True
                    self.problem = "" if self._roster.has_quorum else f"cannot heal now: {error}"
                    if self._state.config().may_be_old:
                        self.problem = f"etcd starts here once the store shows that this disk is current: {error}"
                    self._looked_s = time.monotonic()
                self.has_looked.set()
            await trio.sleep(LOOK_S / 8)

    async def yield_to_rivals(self) -> None:
        """Stops this node's member while it hears neither a listed node nor the store. That node may take over."""
        unrivalled_s = time.monotonic()
        while True:
            await trio.sleep(LOOK_S / 2)
            is_serving = self.may_run_etcd and self._roster.has_quorum and self._state.is_voter()
            live = {node.id for node in self._nodes()}
            missing = [node for node in self._listed() if node.id not in live]
            if not (is_serving and missing):
                unrivalled_s = time.monotonic()
            elif time.monotonic() < max(unrivalled_s, self._read_s) + RENEW_S:
                pass
            elif all([await refuses(address_of(node)) for node in missing]):
                unrivalled_s = time.monotonic()  # their links work, so they would find this quorum
            else:
                self.problem = (
                    f"neither the node at {missing[0].host} nor {self._watch.store.describe()} answers, so other "
                    "nodes may have restarted etcd; calls wait until the store answers"
                )
                await self._stop_etcd()

    async def _stop_etcd(self) -> None:
        async with self._pausing_rounds():
            self.may_run_etcd = False
            await self._etcd.stop(0)

    def _is_due(self) -> bool:
        waited_s, view = time.monotonic() - self._looked_s, self._roster.view
        if view is None or not (self._roster.has_quorum and self.may_run_etcd):
            return waited_s >= LOOK_S
        if not self._state.is_voter():
            return False  # if the members stop, it loses its quorum
        if (nodes := self._nodes()) != self._listed() or self._has_failed:
            return waited_s >= (LOOK_S if self._has_failed else LOOK_S / 2)
        if self._watch.store.limits.cheap_heads:
            # without its record, a directory may look unused to a new node
            return waited_s >= LOOK_S
        is_first = next(node for node in nodes if node.is_member).id == self._me().id
        return waited_s >= (RENEW_S if is_first else 2 * RENEW_S)

    def _me(self) -> ListedNode:
        address = self._state.config().address
        return ListedNode(self._state.node_id(), *address, is_member=self._state.is_voter())

    def _nodes(self) -> tuple[ListedNode, ...]:
        """Returns the nodes to list: those with a current copy, as far as this node knows."""
        view, me = self._roster.view, self._me()
        others = view.with_copies() if view is not None and self._roster.has_quorum else ()
        nodes = {node.id or str(address_of(node)): node for node in others}
        nodes |= {me.id: me} if me.is_member else {}
        return tuple(sorted(nodes.values(), key=address_of))

    async def _look(self) -> Situation:
        has_quorum = self._roster.has_quorum and self.may_run_etcd
        now = await self._watch.look(has_quorum=has_quorum)
        if has_quorum:  # after a pause of this node, its last round proves nothing
            with contextlib.suppress(EtcdError):
                await self._roster.read()
        is_unlisted = now.record is None and not self._roster.has_quorum
        if now.may_be_old or (is_unlisted and self._state.is_voter()):
            now = now._replace(position=await run_in_thread(self._state.end_of_log))
        self._record = now.record
        self._looked_s = self._read_s = time.monotonic()
        return now._replace(
            is_auto=self._state.config().is_auto,
            has_quorum=has_quorum and self._roster.has_quorum,
            generation=self._state.config().generation,
            lag_s=self._lag_s(),
        )

    async def _step(self) -> None:
        now = await self._look()
        step, self.problem, self.is_stranded = decide(now), "", is_stranded(now)
        if step in (NextStep.FOUND, NextStep.JOIN, NextStep.WAIT):
            raise StoreLost(self._describe_loss(now))
        if step is NextStep.DISCARD:
            await self._discard()
            return
        if now.may_be_old:
            self._state.update(may_be_old=False)
        if not self._state.config().cluster_id:
            step = step if step in (NextStep.FOLLOW, NextStep.STAND_BY) else NextStep.STAY
        elif record := next_record(now, step, self._watch.own_record(self._nodes()), self._me()):
            if not await self._watch.write(record, is_decisive=step is NextStep.TAKE_OVER):
                self._looked_s = -math.inf  # another node was faster
                return
            self._record = record
        address = None if self._record is None else self._record.cluster
        if step is NextStep.CLAIM:
            url = self._watch.store.url(OWNER_KEY)
            log.warning("%s was deleted or is no record of ckptfs; wrote it again", url)
        elif step is NextStep.DISSOLVE:
            raise StoreLost(f"{self._watch.store.describe()}: {DISSOLVED}")
        elif step is NextStep.STAND_BY:
            await self._stand_by(address)
        elif address is None:
            pass
        elif step is NextStep.TAKE_OVER:
            async with self._pausing_rounds():
                await self._take_over(address.generation)
        elif step is NextStep.FOLLOW:
            async with self._pausing_rounds():
                await self._follow(address)
        self.may_run_etcd = (
            step is not NextStep.STAND_BY and self._state.config().generation.is_ready
        )

    def _describe_loss(self, now: Situation) -> str:
        if now.record is None:
            return f"{self._watch.store.describe()}: nothing shows that it still belongs to this node's cluster"
        is_dissolved = now.record.id.startswith(f"{now.cluster_id}-")
        owner = "another cluster" if now.record.process is None else now.record.name
        what = DISSOLVED if is_dissolved else ""
        return f"{self._watch.store.describe()}: {what or f'it was taken over by {owner}'}"

    async def _discard(self) -> None:
        store = self._watch.store.describe()
        log.warning("this node's copy of etcd is older than %s; deleting it", store)
        await self._stop_etcd()
        self._state.erase_etcd_data()
        self._state.update(first_token=None)
        self._looked_s = -math.inf

    async def _stand_by(self, address: ClusterAddress | None) -> None:
        url = self._watch.store.url(OWNER_KEY)
        self.problem = f"{url} is missing; waiting for the nodes of a later generation of etcd"
        if address is not None:
            nodes = ", ".join(node.host for node in address.nodes[:1]) or "no node"
            self.problem = (
                f"{url} names generation {address.generation.number} of etcd, which does not answer yet ({nodes}); "
                "if this lasts, check the network, and who writes to the store"
            )
        if self.may_run_etcd or self._etcd.pid is not None:
            await self._stop_etcd()

    async def _follow(self, address: ClusterAddress) -> None:
        log.warning("following generation %d of etcd", address.generation.number)
        await self._etcd.stop(0)
        self._state.erase_etcd_data()
        remember_members(
            self._state.tls, [address_of(one) for one in address.nodes if one.is_member]
        )
        self._state.update(generation=address.generation, first_token=None)

    async def _take_over(self, generation: Generation) -> None:
        """Prepares a generation that the store has given to this node, or finishes that."""
        state, self.may_run_etcd = self._state, False
        if not generation.is_ready:
            log.warning(
                "etcd has lost its quorum; this node begins generation %d", generation.number
            )
            state.update(generation=generation)
            if not await self._prepare_while_renewing(generation):
                return
            generation = msgspec.structs.replace(generation, is_ready=True)
            if not await self._record_as(generation):
                return
        if self._etcd.pid is None:
            self._etcd.start()
        await next_generation.open_gate(state, generation)
        state.update(generation=generation)
        log.warning("etcd has a quorum again, with this node as its only member")

    async def _prepare_while_renewing(self, generation: Generation) -> bool:
        """Returns False if another node has taken over meanwhile, or if the copy is of no use."""
        is_prepared, errors = False, list[Exception]()

        async def renew() -> None:
            while True:
                await trio.sleep(RENEW_S)
                with contextlib.suppress(CkptfsError):
                    if not await self._record_as(generation):
                        nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(renew)
            try:
                is_prepared = await self._prepare(generation)
            except (CkptfsError, OSError) as error:
                errors.append(error)
            nursery.cancel_scope.cancel()
        if errors:
            raise errors[0]
        return is_prepared

    async def _prepare(self, generation: Generation) -> bool:
        state, spare, store = self._state, self._spare, self._watch.store
        if not state.is_voter():
            await next_generation.become_member(state, self._etcd, dict(spare.keys), spare.revision)
        knowledge = await next_generation.begin(state, self._etcd, generation)
        while True:
            try:
                unseen = await next_generation.compare_with_store(state, store, knowledge)
                break
            except StoreError as error:
                self.problem = f"cannot heal now: {error}"
                await trio.sleep(LOOK_S)
        if unseen:
            log.warning("this node's copy of etcd is older than %s; deleting it", store.url(unseen))
            await self._etcd.stop(0)
            state.erase_etcd_data()
        return not unseen

    async def _record_as(self, generation: Generation) -> bool:
        """Renews the record of this node's generation. Returns False if it has another one."""
        while True:
            now = await self._watch.look(has_quorum=True)
            record, address = now.record, now.address
            if record is None or address is None or record.id != now.cluster_id:
                return False
            if (address.generation.number, address.generation.by) != (
                generation.number,
                generation.by,
            ):
                return False
            # From now on the store changes again, so the copies of the other nodes are outdated.
            nodes = (self._me(),) if generation.is_ready else address.nodes
            address = msgspec.structs.replace(
                address, generation=generation, nodes=nodes, led_ns=time.time_ns()
            )
            record = msgspec.structs.replace(record, renewed_ns=address.led_ns, cluster=address)
            if await self._watch.write(record, is_decisive=generation.is_ready):
                self._record = record
                return True
