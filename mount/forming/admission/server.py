"""Answers on a node's first port: admits new nodes, and renews certificates.

Invariants:
- Without a valid token, the proof of store_proof.py or a certificate of the cluster, a client gets only the CA
  certificate, a hash of the store's name, and what the owner record says too.
- After REFUSALS wrong tokens, an address gets one more attempt every REFUSAL_S. The log has no line for the others.
- Connections, their duration and the table of addresses are bounded.
"""

import contextlib
import ipaddress
import itertools
import logging
import socket
import ssl
import time
from collections import Counter
from collections.abc import Callable
from typing import Any

import trio

from fs.errors import CkptfsError
from fs.storage.boards import Board
from fs.threads import run_in_thread
from mount.config.settings import ConfigError, check_node
from mount.forming import protocol
from mount.forming.admission.store_proof import StoreProof
from mount.forming.etcd.roster import Roster, known_members
from mount.forming.protocol import (
    AskAdmission,
    AskAuthority,
    AskEntry,
    AskRenewal,
    Grant,
    Question,
)
from mount.forming.state.certificates import InvalidPem
from mount.forming.state.own_authority import authority_of
from mount.forming.state.state_dir import StateDir
from mount.forming.state.tokens import NEW_TOKEN, why_refused
from replicator.cluster.etcd import EtcdError
from replicator.cluster.transport.tls import CA, TlsContexts

log = logging.getLogger("ckptfs.bootstrap")

NODE_DAYS = 365
REFUSALS, REFUSAL_S = 5, 10.0
MAX_ADDRESSES = 4096
MAX_CONNECTIONS, MAX_PER_ADDRESS = 256, 16


class RefusalLimit:
    """A leaky bucket of refusals for each address."""

    def __init__(self) -> None:
        self._empty_at_s: dict[str, float] = {}

    def is_blocked(self, address: str, now_s: float) -> bool:
        return self._empty_at_s.get(address, now_s) - now_s > (REFUSALS - 1) * REFUSAL_S

    def count(self, address: str, now_s: float) -> None:
        self._empty_at_s[address] = max(self._empty_at_s.pop(address, now_s), now_s) + REFUSAL_S
        if len(self._empty_at_s) > MAX_ADDRESSES:
            del self._empty_at_s[next(iter(self._empty_at_s))]


class JoinServer:
    """The server of the node with this *state*. *board*: if it admits nodes through the store.

    *lag_s*: see decision.Sighting.
    """

    def __init__(
        self,
        state: StateDir,
        roster: Roster,
        board: Board | None,
        lag_s: Callable[[], float | None],
    ) -> None:
        self._board = board
        self._lag_s = lag_s
        self._state = state
        self._roster = roster
        self._limit = RefusalLimit()
        self._connections = Counter[str]()
        self.load_certificate()

    def load_certificate(self) -> None:
        """Uses the node's current certificate for new connections."""
        self._context = TlsContexts(self._state.tls).server
        self._context.verify_mode = ssl.CERT_OPTIONAL

    async def run(self, listening: socket.socket) -> None:
        """Serves until cancelled."""
        listener = trio.SocketListener(trio.socket.from_stdlib_socket(listening))
        await trio.serve_listeners(self._serve, [listener])

    async def _serve(self, connection: trio.SocketStream) -> None:
        with contextlib.suppress(*protocol.NETWORK_ERRORS), trio.move_on_after(protocol.REQUEST_S):
            client = connection.socket.getpeername()[0]
            counts = self._connections
            if counts.total() >= MAX_CONNECTIONS or counts[client] >= MAX_PER_ADDRESS:
                return
            counts[client] += 1
            try:
                stream = trio.SSLStream(
                    connection, self._context, server_side=True, https_compatible=True
                )
                question = await protocol.receive(stream, Question)
                names = _names_in(stream.getpeercert())
                await protocol.send(stream, await self._answer(question, client, names))
            finally:
                counts -= Counter([client])

    async def _answer(self, question: Question, client: str, names: list[str]) -> Grant:
        try:
            if isinstance(question, AskAuthority):
                return Grant(
                    (self._state.tls / CA).read_text(),
                    node_id=self._state.node_id(),
                    generation=self._state.config().generation,
                    lag_s=self._lag_s(),
                    store_hash=protocol.hash_of_store(self._state.config().store),
                )
            if isinstance(question, AskAdmission):
                return await self._check_token(question, client)
            if isinstance(question, AskEntry):
                return await self._check_proof(question, client)
            if not names:
                return Grant(refusal="this request needs the certificate of a node")
            if isinstance(question, AskRenewal):
                return self._issue(question.signing_request, names)
            if isinstance(question, protocol.AskMembers):
                return Grant(
                    members=known_members(self._state.tls),
                    has_quorum=self._roster.has_quorum,
                    generation=self._state.config().generation,
                )
            view = await self._roster.read()
            is_spare = names[0].encode() in view.spares.values()
            if view.changing.partition(" ")[0] != names[0] and not is_spare:
                return Grant(refusal="only a new member of etcd gets the key of the authority")
            authority = authority_of(self._state)
            return Grant("" if authority is None else authority.key)
        except EtcdError:
            return Grant(refusal=protocol.NO_QUORUM, may_retry=True)
        except (InvalidPem, ConfigError) as error:
            return Grant(refusal=str(error))
        except (CkptfsError, OSError) as error:
            log.error("cannot answer %s: %s", client, error)
            return Grant(refusal="it has failed; see the log of that node", may_retry=True)

    async def _check_token(self, question: AskAdmission, client: str) -> Grant:
        blocked = Grant(refusal=f"too many wrong tokens from {client}; wait {REFUSAL_S:.0f} s")
        if self._limit.is_blocked(client, time.monotonic()):
            return blocked
        record = await self._roster.token()
        if self._limit.is_blocked(client, time.monotonic()):  # by concurrent attempts
            return blocked
        if refusal := why_refused(record, question.secret, time.time()):
            self._limit.count(client, time.monotonic())
            log.warning("refused a node at %s: %s", client, refusal.partition(";")[0])
            return Grant(refusal=refusal)
        return await self._admit(question)

    async def _check_proof(self, question: AskEntry, client: str) -> Grant:
        if self._board is None:
            return Grant(
                refusal=f"it was not mounted with --cluster auto, so a new node needs a token; {NEW_TOKEN}"
            )
        if self._limit.is_blocked(client, time.monotonic()):
            return Grant(refusal=f"too many wrong requests from {client}", may_retry=True)
        authority, is_founded = authority_of(self._state), self._state.config().first_token is None
        if authority is None or not (is_founded and self._roster.has_quorum):
            return Grant(refusal=protocol.NO_QUORUM, may_retry=True)
        proof = StoreProof(self._board, question.signing_request)
        if not question.secret and await run_in_thread(
            proof.answer, authority, abandon_on_cancel=True
        ):
            return Grant()
        if proof.is_secret(authority, question.secret):
            return await self._admit(question)
        lack = "read" if question.secret else "write"
        self._limit.count(client, time.monotonic())
        log.warning("refused a node at %s: it has not shown that it can %s the store", client, lack)
        # a shared filesystem may show the request late
        refusal = f"this node has not shown that it can {lack} {self._board.place}; check its store and its rights"
        return Grant(refusal=refusal, may_retry=not question.secret)

    async def _admit(self, question: AskAdmission | AskEntry) -> Grant:
        check_node(question.node or "?", {})
        try:
            ipaddress.ip_address(question.host)
        except ValueError:
            return Grant(refusal="the address of a node must be an IP address")
        if question.node in await self._roster.mounted_nodes():  # or has just died
            text = (
                f"the cluster already has a node {question.node}; choose another name with --node"
            )
            return Grant(refusal=text, may_retry=True)
        grant = self._issue(question.signing_request, [question.node, question.host])
        if grant.pem:
            log.info("admitted node %s at %s", question.node, question.host)
        return grant

    def _issue(self, signing_request: str, names: list[str]) -> Grant:
        authority = authority_of(self._state)
        pem = "" if authority is None else authority.issue(signing_request, names, NODE_DAYS)
        config, members = self._state.config(), known_members(self._state.tls)
        return Grant(
            pem,
            members,
            shared=config.shared,
            cluster_id=config.cluster_id,
            generation=config.generation,
        )


def _names_in(certificate: Any) -> list[str]:
    """Returns the node and the host in a result of `getpeercert`; nothing without a certificate."""
    fields = certificate or {}
    pairs = [*itertools.chain(*fields.get("subject", ())), *fields.get("subjectAltName", ())]
    return [value for kind, value in pairs if kind in ("commonName", "IP Address")]
