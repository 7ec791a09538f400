"""Runs a request where the publisher or the keeper is: here, or on the elected node. A single mount elects itself.

Invariants:
- An answer of the publisher comes from a node that publishes before and after the command, and that knows every change
  which was acknowledged before it. Otherwise there is no answer, and the command can be run again.
- An answer of the publisher names only files that the user may see. One of the keeper names only files of the user, or
  the node that asks hides the others.
"""

import contextlib
import errno
import logging
import math
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, cast

import trio

from fs.errors import FsError
from fs.metadata.database import Index
from fs.storage.object_metadata import key_part, name_of_part
from fs.types import InodeNumber
from mount.node.commands.forwarding import Forwarder
from mount.node.commands.job import Job, outcome_of
from mount.node.commands.paths import key_of
from mount.protocol import wire
from mount.protocol.answers import Answer
from mount.protocol.commands import COMMANDS, FORWARDED, Role
from mount.protocol.errors import CommandError, NoElectedNode
from mount.protocol.permissions import MOUNT_OWNER, Caller, caller, hide_names
from mount.protocol.requests import (
    ImportRequest,
    LookRequest,
    RecoveredRequest,
    Request,
    UploadsRequest,
)
from replicator.cluster.etcd import EtcdError
from replicator.cluster.schema import NodeRecord
from replicator.cluster.transport.messages import RunCommand
from replicator.saves.keeper import Keeper

if TYPE_CHECKING:
    from mount.node.cluster.member import ClusterMember

log = logging.getLogger("ckptfs.cluster")

FIRST_POLL_S, POLL_S = 0.01, 0.1
ELECTION_S = 5.0  # commands wait this long for a publishing node, for example in a new cluster
STATUS_S = 5.0  # `ckptfs status` waits at most this long for the publishing node
STATUS_ELECTION_S = 3.0  # and this long for the end of an election
LATE_S = 0.2  # then the elected node is probed

Execute = Callable[[Request[Answer], Job], Awaitable[Answer | None]]


def poll_s(began_s: float) -> float:
    """Returns the pause before the elected node is asked again."""
    return min(FIRST_POLL_S + (trio.current_time() - began_s) / 10, POLL_S)


class Coordinator:
    """Finds the node for a request. *execute* runs one on this node (mount.node.elected).

    `problem` says why the last status lacks the uploads of other nodes; "" if it has them.
    """

    def __init__(
        self, index: Index, keeper: Keeper | None, cluster: ClusterMember | None, execute: Execute
    ) -> None:
        self.problem = ""
        self._index = index
        self._keeper = keeper
        self._cluster = cluster
        self._leader = None if cluster is None else cluster.names.leader
        self._execute = execute
        # one for each role, so that long waits for uploads never delay the look of a job
        self._forwarders = {role: Forwarder(cluster.names.peers) for role in Role if cluster}

    @property
    def is_publisher(self) -> bool:
        """Whether this node knows all uploads."""
        return self._leader is None or self._leader.is_here

    def elected(self) -> NodeRecord | None:
        """Returns the elected node of a cluster."""
        if self._cluster is None:
            return None
        names = self._cluster.names
        return names.membership.members.get(names.election.elected_name())

    def has_keeper(self) -> bool:
        """Returns whether a keeper may answer. Without etcd there is none."""
        if self._cluster is None:
            return self._keeper is not None
        return not self._cluster.names.lacks_etcd

    # asking

    async def ask[AnswerT: Answer](
        self,
        request: Request[AnswerT],
        retry_s: float = 0.0,
        *,
        job: Job | None = None,
        user: Caller | None = None,
    ) -> AnswerT | None:
        """Returns the answer to a request, or None if no node has given one after *retry_s*. Raises CommandError.

        *job* gets the progress on a single mount. *user*: the sender, as other nodes see it; by default the caller.
        """
        role, began_s = COMMANDS[type(request)].role, trio.current_time()
        user = user or caller.get()
        while role is Role.PUBLISHER or self.has_keeper():
            if role is Role.PUBLISHER:
                answer = await self._ask_publisher(request, job or Job(), user)
            else:
                answer = await self._ask_keeper(request, user)
            if answer is not None or trio.current_time() >= began_s + retry_s:
                return answer
            await trio.sleep(poll_s(began_s))
        return None

    async def require[AnswerT: Answer](
        self, request: Request[AnswerT], retry_s: float = ELECTION_S, *, job: Job | None = None
    ) -> AnswerT:
        """Like `ask` for a request to the publisher, but raises NoElectedNode without an answer."""
        if (answer := await self.ask(request, retry_s, job=job)) is not None:
            return answer
        node = self._leader and self._leader.node
        reason = f"node {node} does not answer" if node else "there is none"
        raise NoElectedNode(f"only the elected node knows this, and {reason}; try again")

    async def is_recovered(self, directory: str) -> bool:
        """Returns whether the keeper confirms that no recovery is pending in a directory (its key)."""
        request = RecoveredRequest(b"/".join(map(name_of_part, directory.rstrip("/").split("/"))))
        try:
            return await self.ask(request, user=MOUNT_OWNER) is not None
        except CommandError:
            return False

    async def import_names(
        self, directory: InodeNumber, name: bytes, *, is_deep: bool, timeout_s: float
    ) -> None:
        """Implements replicator.cluster.names.lookup.unlisted.ImportNames.

        Gives up after *timeout_s* without progress.
        """
        request = ImportRequest(directory, key_part(name), is_deep)
        problem = "the store, etcd or the elected node does not answer"
        with trio.move_on_after(timeout_s) as waiting:
            try:
                while answer := await self.ask(request, math.inf, user=MOUNT_OWNER):
                    if not answer.timed_out:
                        return
                    waiting.deadline = trio.current_time() + timeout_s
            except CommandError as error:
                problem = str(error)
        log.warning("cannot read a directory of the store, so a call gets EIO: %s", problem)
        raise FsError(errno.EIO, problem)

    async def ask_for_uploads(self) -> dict[str, Any]:
        """Returns the uploads of all nodes if another node publishes and answers. Updates `problem`."""
        if self._cluster is None or self._leader is None or self._leader.is_here:
            self.problem = ""
            return {}
        # an election is no problem, so wait for its end, unless an earlier status has waited in vain
        may_end = not self.problem and not self._cluster.names.lacks_etcd
        with trio.move_on_after(STATUS_S), contextlib.suppress(CommandError):
            answer = await self.require(UploadsRequest(), STATUS_ELECTION_S if may_end else 0.0)
            self.problem = ""
            return answer.status
        reason = "the elected node does not answer"
        if not self._leader.node:
            reason = "no node is elected yet"
        elif self._leader.node == self._cluster.node:
            reason = "this node is elected, but has not read all names from etcd yet"
        self.problem = f"{reason}, so the uploads of other nodes are unknown"
        return {}

    async def _ask_publisher[AnswerT: Answer](
        self, request: Request[AnswerT], job: Job, user: Caller
    ) -> AnswerT | None:
        if self._cluster is None or self._leader is None:
            return self._hidden(await self._run(request, job))
        with trio.move_on_after(COMMANDS[type(request)].limit_s):
            if self._leader.is_here:
                return await self._run_if_publisher(request)
            # none may be elected, or this node is, but does not know all files yet
            if self._leader.node not in ("", self._cluster.node):
                return await self._forwarders[Role.PUBLISHER].ask(self._leader.node, request, user)
        return None

    async def _ask_keeper[AnswerT: Answer](
        self, request: Request[AnswerT], user: Caller
    ) -> AnswerT | None:
        name = "" if self._cluster is None else self._cluster.names.election.elected_name()
        if self._cluster is None or name in ("", self._cluster.node):
            return await self._run_if_keeper(request)
        forwarder = self._forwarders[Role.KEEPER]
        if type(request) not in (LookRequest, RecoveredRequest):
            return await forwarder.ask(name, request, user)
        # a job waits for these, so the elected node is probed if it is late or has no answer
        answer, elected, probes = None, self.elected(), self._cluster.replicas.probes
        arenas = [] if elected is None else [elected.arena]
        election = self._cluster.names.election

        async def probe_later() -> None:
            await trio.sleep(LATE_S)
            probes.suspect(arenas)
            while election.elected_name() == name:  # noqa: ASYNC110 (no event covers both kinds of election)
                await trio.sleep(POLL_S)
            nursery.cancel_scope.cancel()  # the next attempt asks its successor

        async with trio.open_nursery() as nursery:
            nursery.start_soon(probe_later)
            with contextlib.suppress(CommandError):
                answer = await forwarder.ask(name, request, user)
            nursery.cancel_scope.cancel()
        if answer is None:
            probes.suspect(arenas)
        return answer

    # answering

    async def answer_peer(self, message: RunCommand) -> bytes | None:
        """Returns the answer to a command that another node forwards; None if this node cannot answer it now."""
        try:
            request = wire.decode_request(message.command, FORWARDED)
        except CommandError:
            return None
        # each connection of a node has its own task
        caller.set(Caller(message.uid, frozenset(message.groups)))
        is_for_keeper = COMMANDS[type(request)].role is Role.KEEPER
        run = self._run_if_keeper if is_for_keeper else self._run_if_publisher
        outcome = await outcome_of(run(request))
        return None if outcome is None else wire.encode_reply(outcome)

    async def _run_if_publisher[AnswerT: Answer](self, request: Request[AnswerT]) -> AnswerT | None:
        if self._cluster is None or self._leader is None or not self._leader.is_here:
            return None
        term = self._leader.term
        try:
            await self._cluster.names.metadata.catch_up()
        except EtcdError:
            return None
        outcome = await outcome_of(self._run(request, Job()))
        if self._leader.term != term or not self._leader.is_here:
            return None
        if isinstance(outcome, CommandError):
            raise outcome
        return self._hidden(outcome)

    async def _run_if_keeper[AnswerT: Answer](self, request: Request[AnswerT]) -> AnswerT | None:
        """Runs a request of the keeper. Its changes compare the lease themselves, so no term is checked here."""
        keeper = self._keeper
        if keeper is None or not keeper.book.is_open:
            return None
        if self._cluster is None:
            return await self._run(request, Job())
        with trio.move_on_after(COMMANDS[type(request)].limit_s), contextlib.suppress(EtcdError):
            # most looks concern no series
            if not isinstance(request, LookRequest) or await keeper.seen_in(
                f"{key_of(request.path)}/".lstrip("/")
            ):
                await self._cluster.names.metadata.catch_up()
            return await self._run(request, Job()) if keeper.book.is_open else None
        return None

    async def _run[AnswerT: Answer](self, request: Request[AnswerT], job: Job) -> AnswerT | None:
        return cast("AnswerT | None", await self._execute(request, job))

    def _hidden[AnswerT: Answer](self, answer: AnswerT | None) -> AnswerT | None:
        return None if answer is None else hide_names(answer, self._index)
