"""The messages on a node's first port, and their client. One line of JSON each way, inside TLS 1.3.

Invariants:
- A new node first asks for the CA certificate, and compares it with its token. It sends the token's secret only on a
  second connection, whose server has a certificate of that authority.
- Private keys of nodes never cross the network.
"""

import contextlib
import hashlib
import os
import ssl
from typing import Any

import msgspec
import trio

from fs.errors import CkptfsError
from fs.storage.owner import Generation
from mount.forming.state.state_dir import Address

MAX_MESSAGE_BYTES = 64 << 10
REQUEST_S = 10.0
SEARCH_S, MAX_SEARCHED = 5.0, 256
NO_QUORUM = "its etcd has no quorum; see `ckptfs status` on that node"
NETWORK_ERRORS = (OSError, trio.BrokenResourceError, trio.TooSlowError, msgspec.DecodeError)


class AskAuthority(msgspec.Struct, tag="authority"):
    """Asks for the CA certificate. Needs no credentials."""


class AskAdmission(msgspec.Struct, tag="admission"):
    """Asks for a first certificate, with the secret of a token."""

    secret: str
    node: str
    host: str
    signing_request: str


class AskEntry(msgspec.Struct, tag="entry"):
    """Asks for an answer in the store (store_proof.py), and then with its *secret* for a first certificate."""

    node: str
    host: str
    signing_request: str
    secret: str = ""


class AskRenewal(msgspec.Struct, tag="renewal"):
    """Asks for a new certificate with the names of the one that the client has presented."""

    signing_request: str


class AskAuthorityKey(msgspec.Struct, tag="authority_key"):
    """Asks for the CA key. Only a node that is becoming a member of etcd or a spare gets it."""


class AskMembers(msgspec.Struct, tag="members"):
    """Asks for the members of etcd that a node has seen last."""


Question = AskAuthority | AskAdmission | AskEntry | AskRenewal | AskAuthorityKey | AskMembers


class Grant(msgspec.Struct):
    """The answer to any question.

    *pem*: the certificate or key; empty if the client must ask one of *members*. *has_quorum*: these members
    have just answered. *may_retry*: the *refusal* is temporary. The last fields describe the node that answers
    (decision.Sighting).
    """

    pem: str = ""
    members: list[Address] = []
    has_quorum: bool = False
    shared: dict[str, Any] = {}
    refusal: str = ""
    may_retry: bool = False
    cluster_id: str = ""
    node_id: str = ""
    generation: Generation = Generation()
    lag_s: float | None = None
    store_hash: str = ""


def hash_of_store(description: str) -> str:
    """Returns what a node tells anybody about its store; "" if it does not know that yet."""
    return description and hashlib.sha256(os.fsencode(description)).hexdigest()


class NoGrant(CkptfsError):
    """A node cannot be reached, or cannot answer now."""


class JoinRefused(CkptfsError):
    """A node refuses, and would refuse again."""


class SilentNode(NoGrant):
    """The node or its etcd is silent, and may only be paused."""


async def receive(stream: trio.abc.ReceiveStream, kind: Any) -> Any:
    """Reads one message of the type *kind*. Raises one of NETWORK_ERRORS."""
    data = bytearray()
    while not data.endswith(b"\n"):
        part = await stream.receive_some(MAX_MESSAGE_BYTES)
        data += part
        if not part or len(data) > MAX_MESSAGE_BYTES:
            raise msgspec.DecodeError("incomplete or oversized message")
    try:
        return msgspec.json.decode(data, type=kind)
    except UnicodeError, RecursionError:
        raise msgspec.DecodeError("not a valid message") from None


async def send(stream: trio.abc.SendStream, message: Question | Grant) -> None:
    await stream.send_all(msgspec.json.encode(message) + b"\n")


def anonymous_context(authority: str | None) -> ssl.SSLContext:
    """Returns a context for a node without a certificate. It trusts *authority*; None: any server."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False  # any node of the cluster may answer
    if authority is None:
        context.verify_mode = ssl.CERT_NONE
    else:
        context.load_verify_locations(cadata=authority)
    return context


async def ask(address: Address, context: ssl.SSLContext, question: Question) -> Grant:
    """Asks one node. Raises NoGrant, JoinRefused."""
    try:
        with trio.fail_after(REQUEST_S):
            async with await trio.open_tcp_stream(*address) as connection:
                stream = trio.SSLStream(connection, context, https_compatible=True)
                await send(stream, question)
                grant: Grant = await receive(stream, Grant)
    except (*NETWORK_ERRORS, UnicodeError) as error:
        cause = error.__cause__ or error
        if isinstance(cause, BaseExceptionGroup):  # one error for each address of a host
            cause = cause.exceptions[0]
        if isinstance(cause, ssl.SSLCertVerificationError):
            raise JoinRefused(
                f"{address}: its certificate is not valid: {cause.verify_message}; check the address and the clocks"
            ) from None
        kind = SilentNode if isinstance(cause, trio.TooSlowError) else NoGrant
        raise kind(f"{address}: {_reason(cause)}; check the address and the firewall") from None
    if grant.refusal == NO_QUORUM:
        raise SilentNode(f"{address} refuses: {grant.refusal}")
    if grant.refusal:
        raise (NoGrant if grant.may_retry else JoinRefused)(f"{address} refuses: {grant.refusal}")
    return grant


async def pinned_authority(address: Address, fingerprint: str | None) -> str | None:
    """Returns the CA certificate of a node; None unless it has this fingerprint (None: any). Raises like `ask`."""
    from mount.forming.state import certificates  # slow to import

    grant = await ask(address, anonymous_context(None), AskAuthority())
    with contextlib.suppress(certificates.InvalidPem):
        authority = certificates.first_certificate(grant.pem)
        if fingerprint in (None, certificates.fingerprint(authority)):
            return authority
    return None


async def refuses(address: Address) -> bool:
    """Returns whether a node's kernel refuses a connection. That of a paused node accepts it."""
    try:
        with trio.move_on_after(SEARCH_S):
            await (await trio.open_tcp_stream(*address)).aclose()
    except OSError as error:
        cause = error.__cause__
        causes = cause.exceptions if isinstance(cause, BaseExceptionGroup) else [cause]
        return all(isinstance(one, ConnectionRefusedError) for one in causes)
    return False


async def ask_any(addresses: list[Address], context: ssl.SSLContext, question: Question) -> Grant:
    """Asks nodes in turn, and the members that they name, until one has the CA key. Raises NoGrant, JoinRefused."""
    waiting, problem = list(addresses), NoGrant("no member of etcd has the key of the authority")
    for address in waiting:
        try:
            grant = await ask(address, context, question)
        except NoGrant as error:
            problem = error
            continue
        if grant.pem:
            return grant
        if address in addresses:
            waiting += [member for member in grant.members if member not in waiting]
    raise problem


async def search_members(
    addresses: list[Address], context: ssl.SSLContext, oldest: Generation
) -> list[Address]:
    """Returns the members of etcd from the first node that has a quorum, from the generation *oldest* on.

    Each node knows the members at the time of its last unmount. So the members that they name lead to the current ones.
    """
    asked: set[Address] = set()
    members: list[Address] = []

    async def visit(address: Address) -> None:
        if address in asked or len(asked) >= MAX_SEARCHED:
            return
        asked.add(address)
        with contextlib.suppress(NoGrant, JoinRefused):
            grant = await ask(address, context, AskMembers())
            if grant.has_quorum and grant.generation.number >= oldest.number:
                members[:] = grant.members
                nursery.cancel_scope.cancel()
            for member in grant.members:
                nursery.start_soon(visit, member)

    with trio.move_on_after(SEARCH_S):
        async with trio.open_nursery() as nursery:
            for address in addresses:
                nursery.start_soon(visit, address)
    return members


def _reason(error: BaseException) -> str:
    if isinstance(error, trio.TooSlowError):
        return "no answer"
    if isinstance(error, ConnectionRefusedError):
        return "connection refused"
    if isinstance(error, (ssl.SSLError, msgspec.DecodeError)):
        return "not the port on which a node of ckptfs admits others"
    return str(getattr(error, "strerror", None) or error)
