"""Finds the cluster of a starting node through the store: carries out takeover_decision.py before the mount.

Invariants:
- A founder saves its state before it claims the store. If it loses the race, that state names no owner, and goes.
- A node forgets its cluster only when the store has another one that it may join, or none.
- A node of the store's cluster starts also while the store is silent. Its agent decides whether its etcd may.
"""

import contextlib
import math
import random
import uuid
from collections.abc import Awaitable, Callable
from functools import partial
from typing import NamedTuple

import trio
from msgspec.structs import replace

from fs.errors import STORE_OWNED, CkptfsError
from fs.safety_times import CLAIM_S, LOOK_S, RENEW_S
from fs.storage.base import OWNER_KEY, ObjectStore, StoreError, StoreRefused
from fs.storage.owner import ClusterAddress, Generation, ListedNode, Owned, waiting_for
from fs.storage.ownership import Ownership
from fs.threads import run_in_thread
from mount.forming.ownership.owner_watch import OwnerWatch
from mount.forming.ownership.takeover_decision import NextStep, Situation, decide, next_record
from mount.forming.protocol import NoGrant
from mount.forming.state.state_dir import StateDir
from mount.forming.state.tokens import NEW_TOKEN

START_TERMS = 3  # a healing can be interrupted by the loss of its node
SILENT_STORE_S = 60.0  # for a node that cannot start without the store
FIRST_LOOK_S = 10.0  # for the others
RETRY_S = LOOK_S / 2


class Ways(NamedTuple):
    """What the settings of a node allow.

    *found*: saves the state of a first node; None: it only joins. *join*: makes one attempt, and saves the state;
    raises NoGrant or JoinRefused. *has_token_of*: an authority.
    """

    found: Callable[[], None] | None
    join: Callable[[ClusterAddress], Awaitable[None]]
    is_auto: bool
    has_token_of: Callable[[str], bool]
    takes_over: bool


class NodeArrival:
    """The start of the node with this *state*. *on_waiting*: is called with the reason for a wait."""

    def __init__(
        self,
        store: ObjectStore,
        state: StateDir,
        lease_s: float,
        ways: Ways,
        on_waiting: Callable[[str], None],
    ) -> None:
        self._store = store
        self._state = state
        self._ways = ways
        self._on_waiting = on_waiting
        self._watch = OwnerWatch(store, state, lease_s)
        self._is_founder = self._is_checked = False
        self._first_owner_id = ""
        self._began_s = 0.0
        self._owner = "", 0.0  # the ID in the record, and since when

    async def run(self) -> None:
        """Returns when the state belongs to the store's cluster. Raises CkptfsError.

        A new node with a token may also return without a state. It then founds or joins as without a store.
        """
        self._began_s = answered_s = trio.current_time()
        limit_s = math.inf
        while True:
            is_needed = self._is_founder or (self._ways.is_auto and not self._state.is_enrolled())
            try:
                with trio.fail_after(SILENT_STORE_S if is_needed else FIRST_LOOK_S):
                    now = await self._look()
                answered_s, limit_s = trio.current_time(), START_TERMS * now.term_s
                if not (reason := await self._step(now)):
                    return
            except (StoreError, trio.TooSlowError) as error:
                if not is_needed:
                    return  # the worker reports a refusal, and the agent looks again
                if isinstance(error, StoreRefused):
                    raise
                reason = f"waiting for the store: {str(error) or 'it does not answer'}"
                if trio.current_time() > answered_s + SILENT_STORE_S:
                    raise CkptfsError(
                        f"not mounted after {SILENT_STORE_S:.0f} s of {reason}"
                    ) from None
            if trio.current_time() > self._began_s + limit_s:
                raise CkptfsError(f"not mounted after {limit_s:.0f} s of {reason}; mount again")
            self._on_waiting(reason)
            await trio.sleep(RETRY_S * random.uniform(0.5, 1.5))

    async def _look(self) -> Situation:
        if not self._is_checked:  # a missing directory would look like a store without an owner
            await run_in_thread(self._store.check, abandon_on_cancel=True)
            self._is_checked = True
        return (await self._watch.look())._replace(is_auto=self._ways.is_auto)

    async def _step(self, now: Situation) -> str:
        """Takes one step. Returns why the node waits; "" if it has arrived."""
        step, ways = decide(now), self._ways
        if step not in (NextStep.FOUND, NextStep.JOIN, NextStep.WAIT):
            return ""  # the agent does the rest
        owner_id = "" if now.record is None else now.record.id
        self._first_owner_id = self._first_owner_id or owner_id
        if owner_id != self._owner[0]:
            self._owner = owner_id, trio.current_time()
        # not from a node that has started with the same flag, and was faster
        if (
            ways.takes_over
            and owner_id == self._first_owner_id
            and not (ways.is_auto and now.answers)
        ):
            is_continued = now.cluster_id and (now.record is None or not ways.is_auto)
            step = NextStep.CLAIM if is_continued else NextStep.FOUND
        if step is NextStep.CLAIM:  # without its ID, the worker does that
            return await self._claim(now) if self._state.config().cluster_id else ""
        if step is NextStep.FOUND and ways.found is not None:
            self._state.forget()
            ways.found()
            before = now.address.generation.number if now.address else 0
            generation = Generation(before + 1, self._state.node_id())
            self._state.update(
                cluster_id=uuid.uuid4().hex, store=self._store.describe(), generation=generation
            )
            self._is_founder = True
            return await self._claim(now)
        address = now.address
        may_join = ways.is_auto or (address is not None and ways.has_token_of(address.authority))
        if step is NextStep.JOIN and address is not None and may_join:
            self._state.forget()
            self._is_founder = False
            try:
                await ways.join(address)
            except NoGrant as error:
                text = f"waiting for the cluster of {self._store.describe()}"
                if trio.current_time() < self._began_s + CLAIM_S:  # dead members are no news yet
                    return f"{text}, which is starting or healing; that can take two minutes"
                return f"{text}: {error}"
            return ""
        if ways.found is None and not self._state.is_enrolled():
            return ""
        return self._why_waiting(now, step, may_join=may_join)

    async def _claim(self, now: Situation) -> str:
        state, address = self._state, self._state.config().address
        me = ListedNode(state.node_id(), *address)
        own = self._watch.own_record((me,) if self._is_founder or state.is_voter() else ())
        record, ownership = next_record(now, NextStep.CLAIM, own, me), Ownership(self._store, own)
        assert record is not None
        await run_in_thread(ownership.require_no_nesting, abandon_on_cancel=True)
        if not await self._watch.write(record, is_decisive=True):
            return "another node has claimed the store first"
        # another mount may have started at the same time
        check = partial(ownership.require_no_nesting, has_claim=True)
        await run_in_thread(check, abandon_on_cancel=True)
        return ""

    def _why_waiting(self, now: Situation, step: NextStep, *, may_join: bool) -> str:
        """Returns the reason for a wait. Raises CkptfsError if no wait would help."""
        record, store, url = now.record, self._store.describe(), self._store.url(OWNER_KEY)
        if step is NextStep.FOUND:
            raise CkptfsError(
                f"{store}: this node's cluster has ended; mount the first node with --new-cluster, and give this one "
                "its token"
            )
        if record is None:
            return waiting_for(self._store, None, now.term_s)
        # A single mount cannot be joined. If it is dead, its record does not change.
        is_live = step is NextStep.JOIN or self._watch.has_seen_renewal
        if is_live and (record.process is not None or not may_join):
            text = record.refusal(self._store)
            if record.cluster is not None:
                if self._ways.found is None:  # it only wants to join
                    text = f"{store} belongs to {record.name}"
                text += f"; this node has no token of that cluster: {NEW_TOKEN}"
            raise Owned(text, STORE_OWNED)
        if strangers := self._watch.strangers:
            return f"waiting for {url} to expire: it names {strangers[0]}, which belongs to another cluster"
        text = waiting_for(self._store, record, now.term_s)
        # a founder does not answer at once
        if self._watch.has_seen_renewal and trio.current_time() > self._owner[1] + RENEW_S:
            text += "; it seems to run, so check the network between the nodes"
        return text


async def withdraw(store: ObjectStore, state: StateDir, lease_s: float) -> None:
    """Releases the claim of a founder whose start has failed, so that the next start need not wait for it."""
    watch = OwnerWatch(store, state, lease_s)
    with trio.move_on_after(FIRST_LOOK_S), contextlib.suppress(StoreError):
        now = await watch.look(has_quorum=True)
        listed = [node.id for node in now.address.nodes] if now.address else []
        if now.record is not None and listed == [now.node_id]:
            await watch.write(replace(now.record, released=True))
