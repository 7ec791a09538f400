"""Makes a machine a node: creates a cluster or joins one, and keeps the node's certificate valid.

Invariants:
- A node makes its own key. It trusts only the authority that its token names.
- A state directory stays with its cluster, name and address. The same command mounts the node again, without a token.
- Local settings override those from the cluster.
"""

from __future__ import annotations

import contextlib
import ipaddress
import random
import socket
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import trio

from fs.errors import CkptfsError
from mount.config.loader import INHERITED, GivenValue, LoadedSettings, load_with_overrides
from mount.config.settings import ConfigError, Settings, check_node, parse_address
from mount.daemon.bootstrap import certificates, protocol
from mount.daemon.bootstrap.certificates import Authority
from mount.daemon.bootstrap.etcd_process import find_etcd
from mount.daemon.bootstrap.protocol import Grant, JoinRefused, NoGrant
from mount.daemon.bootstrap.roster import known_members, remember_members
from mount.daemon.bootstrap.server import NODE_DAYS, authority_of
from mount.daemon.bootstrap.state_dir import (
    CA_KEY,
    DEFAULT_PORT,
    PORT_COUNT,
    Address,
    NodeConfig,
    StateDir,
    write_private,
)
from mount.daemon.bootstrap.tokens import DEFAULT_TTL_S, NEW_TOKEN, JoinToken
from mount.system.addresses import own_address
from replicator.transport.tls import CA, CERTIFICATE, KEY, TlsContexts

AUTHORITY_DAYS = 36500
RENEW_BEFORE_S = NODE_DAYS * 86400 / 2
JOIN_S, RETRY_S = 30.0, 0.3
FREE_PORTS = range(20000, 32000, PORT_COUNT)  # below those that Linux gives to connections
SHARED = ("durable", "replicas", "lease_s")  # and the table [s3]; the rules are in etcd
_ADDRESS_FORM = (
    "write HOST[:PORT], as `ckptfs mount --new-cluster` or `ckptfs token` has printed it"
)


class Enrolment(NamedTuple):
    """The flags of `ckptfs mount`. *join*: None for a new cluster. *port*: None for the default, 0 for free ones."""

    join: str | None
    token_file: Path | None
    token_ttl_s: float | None
    port: int | None
    state: StateDir

    def check(self, loaded: LoadedSettings) -> LoadedSettings:
        """Returns settings like those that the mount will have. Changes nothing. Raises CkptfsError."""
        for key in ("cluster", "tls", "insecure_loopback"):
            if getattr(loaded.settings, key):
                raise ConfigError(
                    f"{loaded.origins[key]}: {key} is for an etcd of your own; remove it, or {self._flag}"
                )
        if self.join is not None and not self.state.is_enrolled() and self.token_file is None:
            self._token()
        self._target()
        find_etcd()
        # a node that joins may have rules for a store of which it does not know yet
        shared = {} if self.join is None else {"durable": "s3://from-the-cluster"}
        config = NodeConfig(_node_name(loaded.settings), Address("localhost", DEFAULT_PORT), shared)
        return self._settings(loaded, config, [config.address])

    @contextlib.contextmanager
    def enrolled(self, loaded: LoadedSettings) -> Iterator[LoadedSettings]:
        """Prepares the state directory, and yields the settings of the mount. Raises CkptfsError.

        After an error, deletes a new state directory, unless other nodes count on its member of etcd.
        """
        state = self.state
        state.make()
        is_new = not state.is_enrolled()
        try:
            with state.locked():
                self._enrol(loaded)
            yield self._settings(loaded, state.config(), known_members(state.tls))
        except BaseException:
            if is_new and not (state.has_etcd_data() and len(known_members(state.tls)) > 1):
                with contextlib.suppress(CkptfsError, OSError):
                    state.discard()
            raise

    def describe(self) -> dict[str, Any]:
        """Returns the keys that `ckptfs mount --json` adds for an enrolled node."""
        config, token_file = self.state.config(), self.token_file or self.state.token
        return {
            "node": config.node,
            "join": str(config.address),
            "token_file": str(token_file) if self.join is None and token_file.exists() else None,
            "state_dir": str(self.state.path),
        }

    def _enrol(self, loaded: LoadedSettings) -> None:
        if self.state.is_enrolled():
            self._resume(loaded)
        elif (target := self._target()) is None:
            self._found(loaded)
        else:
            node, address = _node_name(loaded.settings), self._address(loaded.settings)
            write_private(self.state.tls / KEY, certificates.new_key())
            grant = trio.run(self._admission, target, node, address)
            self.state.save(NodeConfig(node, address, grant.shared, contact=target))

    @property
    def _flag(self) -> str:
        return "--new-cluster" if self.join is None else "--join"

    def _target(self) -> Address | None:
        if self.join is None:
            return None
        return Address(*parse_address("--join", self.join, DEFAULT_PORT, _ADDRESS_FORM))

    def _token(self) -> JoinToken:
        if self.token_file is None:
            raise ConfigError(f"--join needs --token-file FILE: {NEW_TOKEN}")
        return JoinToken.read(self.token_file)

    def _settings(
        self, loaded: LoadedSettings, config: NodeConfig, members: list[Address]
    ) -> LoadedSettings:
        shared = [
            GivenValue(key, value, INHERITED)
            for key, value in config.shared.items()
            if key in SHARED or key.startswith("s3.")
        ]
        own = {
            "cluster": "etcds://" + ",".join(member.etcd_clients for member in members),
            "tls": str(self.state.tls),
            "node": config.node,
        }
        if not _listen_setting(loaded.settings)[1]:
            own["listen"] = config.address.files
        given = [GivenValue(key, value, self._flag) for key, value in own.items()]
        return load_with_overrides(loaded.path, [*shared, *loaded.given, *given])

    def _address(self, settings: Settings) -> Address:
        """Chooses this node's address, and checks that its ports are free."""
        host, target = _listen_host(settings), self._target()
        host = host or _resolve(own_address([] if target is None else [target]))
        if self.port != 0:
            address = Address(host, self.port or DEFAULT_PORT)
            _check_ports(address)
            return address
        *attempts, last = (Address(host, port) for port in random.sample(FREE_PORTS, 50))
        for address in attempts:
            with contextlib.suppress(CkptfsError):
                _check_ports(address)
                return address
        _check_ports(last)
        return last

    def _found(self, loaded: LoadedSettings) -> None:
        state, authority = self.state, Authority.create(AUTHORITY_DAYS)
        node, address = _node_name(loaded.settings), self._address(loaded.settings)
        key = certificates.new_key()
        request = certificates.signing_request(key)
        certificate = authority.issue(request, [node, address.host], NODE_DAYS)
        files = {CA: authority.certificate, CA_KEY: authority.key, KEY: key}
        for name, text in (files | {CERTIFICATE: certificate}).items():
            write_private(state.tls / name, text)
        token = JoinToken(certificates.fingerprint(authority.certificate))
        write_private(self.token_file or state.token, token.text())
        remember_members(state.tls, [address])
        record = token.record(DEFAULT_TTL_S if self.token_ttl_s is None else self.token_ttl_s)
        state.save(NodeConfig(node, address, _shared(loaded.settings), first_token=record))

    async def _admission(self, target: Address, node: str, address: Address) -> Grant:
        """Gets and stores a certificate with the token. Retries while the cluster does not answer."""
        token, tls = self._token(), self.state.tls
        request = certificates.signing_request((tls / KEY).read_text())
        question = protocol.AskAdmission(token.secret, node, address.host, request)
        problem = f"{target}: no answer"
        with trio.move_on_after(JOIN_S):
            while True:
                try:
                    authority = await _pinned_authority(target, token)
                    context = protocol.anonymous_context(authority)
                    grant = await protocol.ask_any([target], context, question)
                except NoGrant as error:
                    problem = str(error)
                    await trio.sleep(RETRY_S * random.uniform(0.5, 1.5))
                    continue
                write_private(tls / CA, authority)
                write_private(tls / CERTIFICATE, grant.pem)
                remember_members(tls, grant.members)
                return grant
        raise CkptfsError(f"cannot join within {JOIN_S:.0f} s: {problem}")

    def _resume(self, loaded: LoadedSettings) -> None:
        state, config, settings = self.state, self.state.config(), loaded.settings
        remedy = f"choose another --state-dir, or remove {state.path}"
        wanted = (settings.node, _listen_host(settings), self.port)
        if any(
            new and new != old
            for new, old in zip(wanted, (config.node, *config.address), strict=True)
        ):
            raise ConfigError(
                f"{state.path}: belongs to node {config.node} at {config.address}: keep these, {remedy}"
            )
        _check_ports(config.address)
        target = self._target()
        if target is None:
            state.update(shared=config.shared | _shared(settings, only=loaded.origins))
        elif self._has_other_authority():
            raise ConfigError(f"{state.path}: belongs to another cluster than the token: {remedy}")
        trio.run(self._refresh, target, config)

    def _has_other_authority(self) -> bool:
        if self.token_file is None or not self.token_file.exists():
            return False
        own = certificates.fingerprint((self.state.tls / CA).read_text())
        return self._token().authority != own

    async def _refresh(self, target: Address | None, config: NodeConfig) -> None:
        """Replaces an expired certificate, and learns of members that have changed since the last mount."""
        if _remaining_s(self.state) <= 0:
            if authority_of(self.state) is not None:
                await renew_certificate(self.state, [])
            elif target is not None:
                await self._admission(target, config.node, config.address)
        if target is not None:
            # before a former member starts: with another former one, it could form a quorum of the past
            self.state.update(contact=target)
            members = await protocol.search_members([target], TlsContexts(self.state.tls).client)
            remember_members(self.state.tls, members)


def is_renewal_due(state: StateDir) -> bool:
    return _remaining_s(state) < RENEW_BEFORE_S


async def renew_certificate(state: StateDir, members: list[Address]) -> None:
    """Replaces the node's certificate. Without the key of the authority, it asks *members*. Raises CkptfsError."""
    if (authority := authority_of(state)) is None:
        question = protocol.AskRenewal(_signing_request(state))
        grant = await protocol.ask_any(members, TlsContexts(state.tls).client, question)
        certificate = grant.pem
    else:
        config, request = state.config(), _signing_request(state)
        certificate = authority.issue(request, [config.node, config.address.host], NODE_DAYS)
    if certificates.expiry_s(certificate) - time.time() < RENEW_BEFORE_S:
        raise CkptfsError("the new one would expire too soon; check the clocks of the nodes")
    write_private(state.tls / CERTIFICATE, certificate)


def listen(address: Address, offset: int = 0) -> socket.socket:
    """Opens one of a node's ports. Raises CkptfsError."""
    family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
    try:
        return socket.create_server((address.host, address.port + offset), family=family)
    except OSError as error:
        raise CkptfsError(
            f"cannot listen on {Address(address.host, address.port + offset)}: "
            f"{str(error.strerror).partition(' (')[0]}; a node needs {PORT_COUNT} ports from --port, at the "
            "address of --listen"
        ) from None


def _check_ports(address: Address) -> None:
    for offset in range(PORT_COUNT):
        listen(address, offset).close()


def _remaining_s(state: StateDir) -> float:
    return certificates.expiry_s((state.tls / CERTIFICATE).read_text()) - time.time()


def _signing_request(state: StateDir) -> str:
    return certificates.signing_request((state.tls / KEY).read_text())


async def _pinned_authority(target: Address, token: JoinToken) -> str:
    grant = await protocol.ask(target, protocol.anonymous_context(None), protocol.AskAuthority())
    with contextlib.suppress(certificates.InvalidPem):
        authority = certificates.first_certificate(grant.pem)
        if certificates.fingerprint(authority) == token.authority:
            return authority
    raise JoinRefused(
        f"{target}: belongs to another cluster than the token, which was not sent; check the address, or {NEW_TOKEN}"
    )


def _shared(settings: Settings, only: dict[str, str] | None = None) -> dict[str, Any]:
    values = {key: getattr(settings, key) for key in SHARED}
    values |= {f"s3.{key}": value for key, value in settings.s3.items()}
    return {key: value for key, value in values.items() if only is None or key in only}


def _node_name(settings: Settings) -> str:
    name = settings.node or socket.gethostname()
    try:
        check_node(name or "?", {})
    except ConfigError as error:
        raise ConfigError(f"{error}; pass --node NAME in place of the host name") from None
    return name


def _listen_setting(settings: Settings) -> tuple[str, int]:
    if not settings.listen:
        return "", 0
    return parse_address("listen", settings.listen, 0, "write HOST[:PORT]")


def _listen_host(settings: Settings) -> str:
    """Returns the address that the user has chosen; "" for none."""
    host = _listen_setting(settings)[0]
    host = host and _resolve(host)
    return "" if not host or ipaddress.ip_address(host).is_unspecified else host


def _resolve(host: str) -> str:
    """Returns an IP address, because etcd does not listen on names."""
    try:
        return str(socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)[0][4][0])
    except (OSError, UnicodeError):
        raise ConfigError(f"{host}: host name not found; pass --listen ADDRESS") from None
