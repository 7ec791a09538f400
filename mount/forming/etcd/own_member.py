"""Keeps this node's member of etcd running, takes the place of a dead member, and leaves at an unmount.

Invariants:
- Each node changes only its own membership, and removes dead members on the way. A lock in etcd admits one at a time.
- A node has the key of the authority before it votes. So every quorum can admit new nodes.
- A new member votes, and serves clients, only if its database has the hash of each voter that answers.
- The data of a member is deleted only after a quorum has shown that it is not a voter.
- etcd starts as a new cluster once, on the first node. It drops the other members only in sole_member.py.
"""

import contextlib
import logging
import re
from collections.abc import Iterable

import trio

from fs import presence
from fs.errors import CkptfsError
from mount.forming import protocol
from mount.forming.etcd import member_plan
from mount.forming.etcd.database_check import Comparison
from mount.forming.etcd.etcd_process import EtcdFailed, EtcdProcess, find_etcd
from mount.forming.etcd.member_plan import EtcdMember
from mount.forming.etcd.roster import Roster, RosterView, known_members, remember_members
from mount.forming.state.own_authority import certify_host
from mount.forming.state.state_dir import CA_KEY, Address, StateDir, write_private
from replicator.cluster.etcd import EtcdError, Unavailable
from replicator.cluster.transport.tls import TlsContexts

log = logging.getLogger("ckptfs.bootstrap")

POLL_S = 0.1
CATCH_UP_S = 120.0  # for a learner to copy the database
FIRST_ANSWER_S = 7.0
MAX_SILENT_ROUNDS = 30  # of about 2 s each
DIFFERENT_S = 60.0  # pause before a node whose copy differed copies the database again


class CannotBeMember(CkptfsError):
    """This node cannot become a member of etcd until a person acts. Its mount works nevertheless."""


class DatabasesDiffer(CannotBeMember):
    """A new member has got other data from the log than a voter has in its database."""

    def __init__(self, voter: EtcdMember) -> None:
        super().__init__(
            f"this node cannot become a member of etcd: its copy of the database differs from that of node "
            f"{voter.node}; unmount all members but one, and run there: ckptfs recover-quorum MOUNTPOINT --force"
        )


class OwnMembership:
    """The part of the node with this *state* in etcd. Its methods can raise CkptfsError and OSError.

    *lease_s*: a member without a heartbeat for this long can be replaced.
    """

    def __init__(self, state: StateDir, roster: Roster, etcd: EtcdProcess, lease_s: int) -> None:
        self._state = state
        self._roster = roster
        self._etcd = etcd
        self._lease_s = lease_s
        self._lease = 0
        config = state.config()
        self._node, self._address = config.node, config.address
        self._holder = f"{config.node} {config.address}"  # of the lock
        self._is_voting = False
        self._may_have_room = bool(config.quota_bytes)  # it may have been raised for this start
        self._silent_rounds = 0
        self._difference: tuple[EtcdMember, float] | None = None  # and the time of the next attempt

    def ensure_running(self) -> None:
        """Starts etcd if this node is a member, as far as it knows."""
        config = self._state.config()
        is_member = config.first_token is not None or (
            config.member_id and self._state.has_etcd_data()
        )
        if is_member and self._etcd.pid is None:
            self._etcd.start()

    async def keep_lease(self) -> None:
        """Renews the lease until cancelled. A voter asks its own etcd, so the lease ends if that hangs."""
        while True:
            await trio.sleep(self._lease_s / 4)
            lease, client = (
                self._lease,
                self._roster.local if self._is_voting else self._roster.etcd,
            )
            with contextlib.suppress(EtcdError):
                if lease and not await client.keep_alive(lease) and lease == self._lease:
                    self._lease = 0

    async def _own_lease(self) -> int:
        self._lease = self._lease or await self._roster.etcd.grant(self._lease_s)
        return self._lease

    async def reconcile(self, view: RosterView) -> bool:
        """Takes the next step for the members in *view*. Returns whether no further one is needed."""
        config = self._state.config()
        if config.first_token is not None:
            if config.cluster_id:
                await self._roster.create_cluster(config.cluster_id, config.generation)
            await self._roster.set_token(config.first_token)
            # In a warm start, etcd before 3.5.25 can list a learner of the last start. The next entry removes it.
            self._state.update(first_token=None, member_id=member_plan.voters(view.members)[0].id)
            return False
        if self._may_have_room:
            await self._roster.clear_space_alarms()
            self._may_have_room = False
        if view.changing == self._holder:  # after an error, or a restart of the agent
            await self._roster.unlock(self._holder)
        own = self._own(view)
        self._is_voting = own is not None
        if own is not None:
            if (own.peer_address or own.address) != self._address:
                log.info("this node's member of etcd has moved to %s", self._address)
                await self._roster.move(own.id, self._address)
                return False
            if not own.has_lease or own.node_id != self._state.node_id():
                await self._announce(own)
            return own.has_lease
        if presence.exists(self._state.etcd_data):
            log.info("this node is no longer a member of etcd; deleting its copy of the database")
            await self._etcd.stop(0)
            self._state.erase_etcd_data()
        if not member_plan.has_vacancy(view.members, self._address):
            self._lease = 0
            return True
        if self._difference is not None:
            voter, retry_s = self._difference
            if trio.current_time() < retry_s:
                raise DatabasesDiffer(voter)
        if not view.changing and await self._roster.lock(self._holder, await self._own_lease()):
            try:
                return not await self._enter()
            finally:
                await self._roster.unlock(self._holder)
        return False

    async def _announce(self, own: EtcdMember) -> None:
        """Reports that the local member works. Gives it up if it hangs or crashes while the others have a quorum."""
        try:
            self._lease = await self._roster.local.grant(self._lease_s)
        except Unavailable:
            self._lease = 0
            self._silent_rounds += 1
            if self._silent_rounds >= MAX_SILENT_ROUNDS:
                log.error("this node's etcd does not answer: %s", self._etcd.last_words())
                await self._exit(own)
            return
        self._silent_rounds = 0
        await self._roster.announce(own.id, self._lease, self._state.node_id())

    def _own(self, view: RosterView) -> EtcdMember | None:
        member_id = self._state.config().member_id if self._state.has_etcd_data() else 0
        return next(
            (each for each in member_plan.voters(view.members) if each.id == member_id), None
        )

    async def _enter(self) -> bool:
        """Becomes a voter, under the lock. Returns False if none is needed."""
        members = (await self._roster.read()).members
        answering = await self._roster.probe(members)
        change = member_plan.plan_entry(members, answering, self._address)
        if not change.add:
            return False
        kept = [member for member in members if member not in change.remove]
        kept.sort(key=lambda member: member.id not in answering)
        await self._require_version([member for member in kept if member.id in answering])
        await fetch_authority_key(self._state, [member.address for member in kept])
        certify_host(self._state, self._address.host)
        quota_bytes = await self._roster.etcd.quota_bytes() or 0
        for member in change.remove:
            await self._roster.await_unblocked(member, kept)
        await self._remove(change.remove, kept)
        member_id, members = await self._roster.add_learner(self._address)
        quota_bytes = max(quota_bytes, self._state.config().quota_bytes)
        self._state.update(member_id=member_id, quota_bytes=quota_bytes)
        self._silent_rounds = 0
        self._etcd.start([member for member in members if member.id != member_id])
        with trio.move_on_after(CATCH_UP_S) as scope:
            await self._await_first_answer()
            for voter in kept:
                if voter.id in answering and not await self._has_data_of(voter):
                    self._difference = voter, trio.current_time() + DIFFERENT_S
                    await self._remove([each for each in members if each.id == member_id], kept)
                    raise DatabasesDiffer(voter)
            await self._wait_for_vote(member_id)
        if scope.cancelled_caught:
            raise self._not_caught_up()
        await self._roster.announce(member_id, self._lease, self._state.node_id())
        log.info("this node is now a member of etcd")
        return True

    async def _require_version(self, members: list[EtcdMember]) -> None:
        """Raises CannotBeMember if this node's etcd is too old for a cluster of *members*.

        A cluster takes the lowest minor version of its members, and admits no lower one (isCompatibleWithCluster).
        """
        program = find_etcd()
        texts = [(await self._roster.status(member.address))["version"] for member in members]
        versions = (tuple(map(int, re.findall(r"\d+", text)[:2])) for text in texts)
        if program.version < (oldest := min(versions, default=())):
            own, needed = (".".join(map(str, version)) for version in (program.version, oldest))
            raise CannotBeMember(
                f"this node cannot become a member of etcd: {program.path} has version {own}, and the cluster runs "
                f"{needed}; install etcd {needed} or later on this node"
            )

    async def _await_first_answer(self) -> None:
        """Restarts a new member that has got a snapshot and does not answer.

        A member serves clients once it has applied an entry with its own address. If the snapshot contains that entry,
        it waits for 7 s before it writes another.
        """
        async with trio.open_nursery() as nursery:

            async def ask() -> None:
                while self._etcd.pid is not None:
                    with contextlib.suppress(EtcdError):
                        await self._roster.local.manage("/maintenance/status", {})
                        break
                    await trio.sleep(POLL_S)
                nursery.cancel_scope.cancel()

            nursery.start_soon(ask)
            nursery.cancel_scope.deadline = trio.current_time() + FIRST_ANSWER_S
            while not self._state.has_etcd_snapshot():  # noqa: ASYNC110
                await trio.sleep(POLL_S)
            await trio.sleep(POLL_S)
            nursery.cancel_scope.cancel()
            await self._etcd.stop(0)
            self._etcd.start()

    async def _has_data_of(self, voter: EtcdMember) -> bool:
        comparison = Comparison(self._roster, self._state.tls, self._address, voter.address)
        while self._etcd.pid is not None:
            with contextlib.suppress(EtcdError):
                return await comparison.is_same()
            if not await self._roster.probe([voter]):
                raise Unavailable(f"the member of node {voter.node} has stopped answering")
            await trio.sleep(POLL_S)
        raise self._not_caught_up()

    async def _wait_for_vote(self, member_id: int) -> None:
        while self._etcd.pid is not None:
            with contextlib.suppress(EtcdError):
                await self._roster.promote(member_id)
            with contextlib.suppress(EtcdError):  # the answer to a promotion can be lost
                if self._own(await self._roster.read()) is not None:
                    return
            await trio.sleep(POLL_S)
        raise self._not_caught_up()

    def _not_caught_up(self) -> EtcdFailed:
        return EtcdFailed(f"this node's etcd did not catch up: {self._etcd.last_words()}")

    async def _remove(self, members: list[EtcdMember], kept: list[EtcdMember]) -> None:
        for member in members:
            log.info("removing the etcd member of node %s at %s", member.node, member.address)
            await self._roster.remove(member, through=kept[0])
        self._roster.remember(kept)

    async def leave(self) -> None:
        """Removes this node's member. The last one waits for a successor while other nodes are mounted."""
        while (own := self._own(view := await self._roster.read())) is not None:
            if view.changing == self._holder:
                await self._roster.unlock(self._holder)
            if len(member_plan.voters(view.members)) > 1:
                await self._exit(own)
            elif not await self._roster.mounted_nodes() - {self._node}:
                return
            await trio.sleep(POLL_S)
        await self._etcd.stop(0)
        self._state.erase_etcd_data()
        if self._lease:
            await self._roster.etcd.revoke(self._lease)

    async def _exit(self, own: EtcdMember) -> None:
        """Removes this node's member, if the lock is free and another voter answers."""
        if not await self._roster.lock(self._holder, await self._own_lease()):
            return
        try:
            members = (await self._roster.read()).members
            answering = await self._roster.probe(members)
            if remove := member_plan.plan_exit(members, answering, own.id).remove:
                kept = [member for member in members if member not in remove]
                if own.id in answering:
                    with contextlib.suppress(EtcdError):
                        await self._roster.hand_over_leadership(own, kept[0])
                await self._remove(remove, kept)
                await self._etcd.stop(0)
        finally:
            await self._roster.unlock(self._holder)

    async def search(self, listed: Iterable[Address] = ()) -> None:
        """Asks other nodes for the current members, because those that this node knows have no quorum."""
        tls, config = self._state.tls, self._state.config()
        nodes = [*known_members(tls), *filter(None, [config.contact]), *listed]
        context = TlsContexts(tls).client
        remember_members(tls, await protocol.search_members(nodes, context, config.generation))


async def fetch_authority_key(state: StateDir, members: list[Address]) -> None:
    """Gets the key of the authority, unless this node has it. Raises CkptfsError."""
    if not presence.exists(state.tls / CA_KEY):
        context = TlsContexts(state.tls).client
        grant = await protocol.ask_any(members, context, protocol.AskAuthorityKey())
        write_private(state.tls / CA_KEY, grant.pem)


def quorum_advice(state: StateDir, mountpoint: str, command: str, *, heals: bool = False) -> str:
    """Returns the remedy for a lost quorum. *command* recovers it on this node. *heals*: there is no need yet."""
    members = ", ".join(address.host for address in known_members(state.tls))
    # A node cannot tell its own isolation from the loss of the others.
    text = (
        f"this node cannot reach most members of etcd ({members}); if the other nodes work, "
        "only this one is cut off, so check its network; if not, etcd has no quorum: "
    )
    if heals:
        return f"{text}the cluster heals itself in about two minutes, so you need not act; new jobs wait until then"
    text += "mount them again; if most are off for good, not just unreachable, run"
    if state.has_etcd_data():
        return f"{text}: {command}"
    return f"{text} on one that is left: ckptfs recover-quorum {mountpoint}"
