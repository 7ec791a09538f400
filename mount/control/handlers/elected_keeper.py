"""Forwards the commands of mount.control.handlers.keeper to the elected node of a cluster."""

from __future__ import annotations

import contextlib
import logging
import math

import trio

from fs.checkpoints.aside import is_aside
from fs.checkpoints.records import KeeperNotes, OpenWriter
from fs.keeper.keeper import FOLLOWED, NOTES, Keeper
from fs.keeper.local_site import OwnFiles
from fs.metadata.bucket_entries import path_of_key
from fs.policy.rules import Policy
from mount.control.commands import FORWARDED
from mount.control.forwarding import Forwarder
from mount.control.handlers.cluster_parts import ClusterParts
from mount.control.handlers.keeper import KeeperCommands, poll_s
from mount.control.paths import key_of
from mount.protocol.errors import CommandError
from mount.protocol.permissions import caller
from mount.protocol.requests import AnswerT, LookRequest, RecoveredRequest, Request
from replicator.checkpoints.keys import KEEPER, record_key, value_of
from replicator.checkpoints.losses import Losses
from replicator.etcd import EtcdError, Kv, Txn, below, follow
from replicator.schema import NodeRecord

log = logging.getLogger("ckptfs.keeper")

RECOVERY_LEASES, RECOVERY_MARGIN_S = 3, 10.0
GRACE_LEASES = 1.5  # the lease of a dead node ends within one
MARKS_S = 2.0
LOOK_S, LOOK_PAUSE_S = 10.0, 30.0  # after a look without an answer, none waits during the pause
LATE_S = 0.2  # then the elected node is probed


class ElectedKeeperCommands(KeeperCommands):
    """Handlers for a node of a cluster. `run` must be running."""

    def __init__(
        self,
        own: OwnFiles,
        policy: Policy,
        keeper: Keeper,
        cluster: ClusterParts,
        *,
        losses: Losses,
        lease_s: float,
    ) -> None:
        recovery_s = RECOVERY_LEASES * lease_s + RECOVERY_MARGIN_S
        super().__init__(own, policy, keeper, recovery_s)
        self.grace_s = GRACE_LEASES * lease_s
        self._cluster = cluster
        self._book = keeper.book
        self._losses = losses
        self._notes = KeeperNotes()
        # the lease of an elected node that has not answered a look, and the end of the pause
        self._pause = 0, -math.inf
        self._forwarder = Forwarder(cluster.peers)

    async def run(self) -> None:
        async def on_change(kvs: list[Kv], snapshot_revision: int) -> None:
            self._notes = (value_of(KeeperNotes, kvs[-1]) if kvs else None) or KeeperNotes()

        await follow(self._cluster.etcd, record_key(NOTES), on_change)

    @property
    def notes(self) -> KeeperNotes:
        return self._notes

    async def _writers(self) -> list[OpenWriter]:
        if not self._cluster.metadata.catalog.is_offline:
            with trio.move_on_after(MARKS_S), contextlib.suppress(EtcdError):
                return await self._cluster.marks.read()
        return self._own.writers()

    def _has_keeper(self) -> bool:
        elected = self._elected()
        return not self._cluster.metadata.catalog.is_offline and (
            elected is None or bool(elected.release)
        )

    def _is_last_node(self) -> bool:
        members = self._cluster.membership.members
        return all(each.leaving for name, each in members.items() if name != self._cluster.node)

    def _suspects(self) -> set[int]:
        return self._losses.without_lease()

    async def look(self, directory: str) -> None:
        if is_aside(directory) or self._book.grouping.place(directory)[1] is not None:
            return  # the process has passed the directory of its series
        request = LookRequest(b"/".join(path_of_key(directory.rstrip("/")) or ()))
        answer, began_s = None, trio.current_time()
        with trio.move_on_after(LOOK_S) as limit, contextlib.suppress(CommandError):
            while self._may_look():
                answer = await self._ask(request)
                if answer is not None and answer.is_certain:
                    limit.deadline = began_s + self._recovery_s
                if answer is not None and not answer.is_pending:
                    if answer.has_recovered:  # a cached directory may have moved aside
                        self._cluster.metadata.catalog.reader.expire()
                    return
                await trio.sleep(poll_s(began_s))
            return
        log.warning("/%s: a recovery may be pending, but a process must go on", directory)
        if answer is None and (elected := self._elected()) is not None:
            self._pause = elected.lease, trio.current_time() + LOOK_PAUSE_S

    def _elected(self) -> NodeRecord | None:
        return self._cluster.membership.members.get(self._cluster.election.elected_name())

    def _may_look(self) -> bool:
        """Returns whether the elected node may answer a look. One of 0.2.0 does not, and reports no lease."""
        elected, (lease, until_s) = self._elected(), self._pause
        if not (self._has_keeper() and self._cluster.membership.is_reachable):
            return False
        is_paused = elected is not None and elected.lease == lease and trio.current_time() < until_s
        return elected is None or (bool(elected.lease) and not is_paused)

    async def may_be_recovering(self) -> bool:
        """Returns whether the cluster has any series, or has not yet followed the manifests of its store."""
        # the ids of series are hexadecimal, so they sort before the other records
        txn = (
            Txn().get(below(KEEPER)[0], record_key("fg"), count_only=True).get(record_key(FOLLOWED))
        )
        try:
            series, followed = (await self._cluster.etcd.txn(txn)).counts
        except EtcdError:
            return False
        return series > 0 or (self._cluster.leader is not None and not followed)

    async def _ask(self, request: Request[AnswerT]) -> AnswerT | None:
        name, user = self._cluster.election.elected_name(), caller.get()
        if name in ("", self._cluster.node):
            return await self.run_if_elected(request)
        if type(request) not in (LookRequest, RecoveredRequest):
            return await self._forwarder.ask(name, request, user)
        return await self._ask_or_probe(name, request)

    async def _ask_or_probe(self, name: str, request: Request[AnswerT]) -> AnswerT | None:
        """Asks the elected node, and probes it if it is late or has no answer."""
        answer, elected = None, self._cluster.membership.members.get(name)
        arenas = [] if elected is None else [elected.arena]

        async def probe_later() -> None:
            await trio.sleep(LATE_S)
            self._losses.probes.suspect(arenas)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(probe_later)
            with contextlib.suppress(CommandError):
                answer = await self._forwarder.ask(name, request, caller.get())
            nursery.cancel_scope.cancel()
        if answer is None:
            self._losses.probes.suspect(arenas)
        return answer

    async def _finds_series(self, request: LookRequest) -> bool:
        """Returns whether a look concerns any series. Most do not."""
        directory = f"{key_of(request.path)}/".lstrip("/")
        return self._keeper is not None and bool(await self._keeper.seen_in(directory))

    async def run_if_elected(self, request: Request[AnswerT]) -> AnswerT | None:
        with trio.move_on_after(FORWARDED[type(request)].limit_s), contextlib.suppress(EtcdError):
            if self._book.is_open:
                if not isinstance(request, LookRequest) or await self._finds_series(request):
                    await self._cluster.metadata.catch_up()
                return await super()._ask(request)
        return None
