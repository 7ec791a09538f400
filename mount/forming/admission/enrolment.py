"""Makes a machine a node: creates a cluster or joins one, and keeps the node's certificate valid.

Invariants:
- A node makes its own key. It trusts only the authority that its token or its store names.
- A state directory stays with its name and ports, and with its cluster while that has the store. The same command
  mounts the node again, without a token.
- The file of the token changes only when the mount has succeeded.
- Local settings override those from the cluster.
- A bucket decides who founds or heals a cluster only if it has shown that it honours conditional writes.
"""

import contextlib
import logging
import math
import random
import socket
import time
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import trio
from msgspec.structs import replace

from fs import presence
from fs.errors import STORE_OWNED, CkptfsError, CodedError
from fs.storage.aliases import AliasedStore
from fs.storage.base import ObjectStore, StoreRefused
from fs.storage.owner import ClusterAddress
from fs.storage.use_mark import read_mark
from fs.threads import run_in_thread
from mount.config.loader import INHERITED, GivenValue, LoadedSettings, load_with_overrides
from mount.config.patience import patience_of
from mount.config.settings import AUTO, JOIN_ADVICE, ConfigError, Settings, check_node
from mount.forming import own_address, protocol
from mount.forming.admission.applicant import REMOVAL_S, Applicant, StoreIsClosed
from mount.forming.admission.server import NODE_DAYS
from mount.forming.admission.store_proof import JobBoard, admission_board, job_board
from mount.forming.etcd.etcd_process import find_etcd
from mount.forming.etcd.roster import known_members, remember_members
from mount.forming.ownership.at_start import NodeArrival, Ways, withdraw
from mount.forming.ownership.owner_watch import address_of, is_store_of, store_of
from mount.forming.protocol import Grant, JoinRefused, NoGrant
from mount.forming.state import certificates
from mount.forming.state.certificates import Authority
from mount.forming.state.own_authority import authority_of
from mount.forming.state.state_dir import (
    CA_KEY,
    DEFAULT_PORT,
    Address,
    NodeConfig,
    StateDir,
    write_private,
)
from mount.forming.state.tokens import DEFAULT_TTL_S, NEW_TOKEN, JoinToken
from mount.system.run_dir import RunDir
from replicator.cluster.transport.tls import CA, CERTIFICATE, KEY, TlsContexts

log = logging.getLogger("ckptfs.bootstrap")

AUTHORITY_DAYS = 36500
RENEW_BEFORE_S = NODE_DAYS * 86400 / 2
JOIN_S, RETRY_S = 30.0, 0.3
SHARED = ("durable", "replicas", "lease_s")  # and the table [s3]; the rules are in etcd
_OWN_KEYS, _AUTO_FLAG = ("cluster", "tls", "node", "listen"), "--cluster auto"
_NO_HEALING = "without conditional writes, a lost quorum needs `ckptfs recover-quorum`"


class NoConditionalWrites(CkptfsError):
    """The store cannot choose one of several nodes that found or heal a cluster at the same time."""


class Enrolment(NamedTuple):
    """The node with this *state*. *given*: its own settings, with `new_cluster`, `join` or the cluster `auto`.

    *takes_over*: the flag of that name. *on_waiting*: is called with the reason for a wait, and may raise.
    *run*: the run directory of the mount.
    """

    given: Settings
    state: StateDir
    takes_over: bool = False
    on_waiting: Callable[[str], None] = lambda reason: None
    run: RunDir | None = None

    @property
    def token_file(self) -> Path | None:
        return Path(self.given.token_file) if self.given.token_file else None

    def check(self, loaded: LoadedSettings) -> LoadedSettings:
        """Returns settings like those that the mount will have. Changes nothing. Raises CkptfsError."""
        for key in ("cluster", "tls", "insecure_loopback"):
            if getattr(loaded.settings, key) not in ("", False, AUTO):
                raise ConfigError(
                    f"{loaded.origins[key]}: {key} is for an etcd of your own; remove it, or {self._flag}"
                )
        if self._is_auto:
            loaded.check_complete()
        is_joining = self.given.join and not self.state.is_enrolled()
        if is_joining and self.token_file is None and self._job_board() is None:
            self._token()
        find_etcd()
        # a node that joins may have rules for a store of which it does not know yet
        shared = {"durable": "s3://from-the-cluster"} if self.given.join else {}
        config = NodeConfig(_node_name(loaded.settings), Address("localhost", DEFAULT_PORT), shared)
        return self._settings(loaded, config, [config.address])

    @contextlib.contextmanager
    def enrolled(self, loaded: LoadedSettings) -> Iterator[LoadedSettings]:
        """Prepares the state directory, and yields the settings of the mount. Raises CkptfsError.

        After an error, deletes a new state directory, unless other nodes count on its member of etcd.
        """
        state = self.state
        state.make()
        before = state.node_id() if state.is_enrolled() else ""
        try:
            with state.locked():
                self._enrol(loaded)
            yield self._settings(loaded, state.config(), known_members(state.tls))
        except BaseException as error:
            is_new = not (before and state.is_enrolled() and state.node_id() == before)
            if is_new and not (state.has_etcd_data() and len(known_members(state.tls)) > 1):
                with contextlib.suppress(CkptfsError, OSError):
                    if state.is_enrolled() and (store := self._store(loaded)) is not None:
                        trio.run(withdraw, store, state, loaded.settings.lease_s)
                with contextlib.suppress(CkptfsError, OSError):
                    state.discard()
            if isinstance(error, CkptfsError):
                error.args = (self._explained(error, is_new=is_new),)
            raise

    def _explained(self, error: CkptfsError, *, is_new: bool) -> str:
        text, log = str(error), self.state.etcd_log
        is_owned = isinstance(error, CodedError) and error.code == STORE_OWNED
        if is_new and is_owned and self.given.new_cluster:
            text += JOIN_ADVICE
        return text if presence.exists(log) else text.replace(f"; see {log}", "")

    def describe(self) -> dict[str, Any]:
        """Returns the keys that `ckptfs mount --json` adds for an enrolled node."""
        config, token_file = self.state.config(), self.token_file or self.state.token
        has_token = self.given.new_cluster and (
            presence.exists(token_file) or presence.exists(self.state.new_token)
        )
        return {
            "node": config.node,
            "join": str(config.address),
            "token_file": str(token_file) if has_token else None,
            "state_dir": str(self.state.path),
        }

    def _enrol(self, loaded: LoadedSettings) -> None:
        state = self.state
        if (
            self._is_auto
            and state.is_enrolled()
            and (_has_expired(state) or self._may_be_copy(loaded))
        ):
            state.forget()  # the node can be admitted again
        before = state.node_id() if state.is_enrolled() else ""
        if before and self.run is not None and not self.run.has_data():
            state.update(may_be_old=True)
            self._require_current_disk(loaded)
        if (store := self._store(loaded)) is not None:
            ways = Ways(
                partial(self._found_on, loaded, store) if not self.given.join else None,
                partial(self._join_cluster_of, loaded, store),
                self._is_auto,
                self._has_token_of,
                self.takes_over,
            )
            try:
                trio.run(
                    NodeArrival(store, state, loaded.settings.lease_s, ways, self.on_waiting).run
                )
            except NoConditionalWrites:
                if self._is_auto:  # with --new-cluster, a person has chosen the founder
                    raise
                log.warning("%s: %s", store.describe(), _NO_HEALING)
        if state.is_enrolled():
            if state.node_id() == before:
                self._resume(loaded, store)
        elif (target := self._target()) is None:
            self._found(loaded, store)
        else:
            patience = patience_of(loaded.settings, loaded.origins, is_job=self._is_job)
            node, address = self._new_identity(loaded, [target], store)
            grant = trio.run(self._admission, target, node, address, math.isinf(patience.give_up_s))
            self._save(node, address, grant)
        state.update(is_auto=self._is_auto)
        if quota_bytes := self.given.etcd_quota_bytes():
            state.update(quota_bytes=quota_bytes)

    def _require_current_disk(self, loaded: LoadedSettings) -> None:
        """Refuses or deletes an outdated database in a cluster that does not heal. Raises CkptfsError."""
        config = self.state.config()
        if config.shared.get("heals", True) or not self.state.has_etcd_data():
            return
        settings = self._settings(loaded, config, [config.address]).settings
        mark = read_mark(store_of({"durable": settings.durable, "s3": settings.s3}))
        if mark is None or self.state.end_of_log() >= mark.position:
            return
        if len(known_members(self.state.tls)) == 1:
            raise CkptfsError(
                f"{self.state.path}: older than the last change of {settings.durable}, as after a restore from an "
                "image; remove it, and mount again"
            )
        self.state.erase_etcd_data()

    def _may_be_copy(self, loaded: LoadedSettings) -> bool:
        """Returns whether the state may have come with a machine's image: it has another address, and no files."""
        host = own_address.chosen_host(loaded.settings)
        has_files = self.run is None or self.run.has_data()
        return not has_files and own_address.has_moved(self.state.config().address, host)

    def _store(self, loaded: LoadedSettings) -> ObjectStore | None:
        """Returns the store whose record decides about this node's cluster. A job has rules of its own."""
        settings, config = (
            loaded.settings,
            self.state.config() if self.state.is_enrolled() else None,
        )
        if config is not None:
            settings = self._settings(loaded, config, [config.address]).settings
        if not settings.durable or (settings.name and RunDir(settings.name).is_of_job()):
            return None
        store = store_of({"durable": settings.durable, "s3": settings.s3})
        if config is not None and config.store not in ("", store.describe()):
            raise ConfigError(
                f"this cluster uses the store {config.store}: mount with --durable {config.store}, or remove "
                f"{self.state.path}"
            )
        # otherwise the worker says which store the cluster has
        return store if config is None or is_store_of(self.state, store, settings.s3) else None

    @property
    def _is_auto(self) -> bool:
        return self.given.cluster == AUTO

    @property
    def _is_job(self) -> bool:
        return bool(self.given.name) and RunDir(self.given.name).is_of_job()

    def _job_board(self) -> JobBoard | None:
        """Returns the board through which a node of a job is admitted."""
        if not self._is_job:
            return None
        settings = {"durable": self.given.durable, "s3": self.given.s3}
        return job_board(RunDir(self.given.name).path, settings)

    @property
    def _flag(self) -> str:
        if self.given.join:
            return "--join"
        return "--new-cluster" if self.given.new_cluster else _AUTO_FLAG

    def _target(self) -> Address | None:
        address = self.given.join_address()
        return address and Address(*address)

    def _token(self) -> JoinToken:
        if self.token_file is None:
            raise ConfigError(f"--join needs --token-file FILE: {NEW_TOKEN}")
        return JoinToken.read(self.token_file)

    def _has_token_of(self, authority: str) -> bool:
        with contextlib.suppress(ConfigError):
            return self._token().authority == authority
        return False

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
        if not own_address.listen_setting(loaded.settings)[1]:
            own["listen"] = config.address.files
        given = [GivenValue(key, value, self._flag) for key, value in own.items()]
        return load_with_overrides(loaded.path, [*shared, *loaded.given, *given])

    def _new_identity(
        self, loaded: LoadedSettings, contacts: list[Address], store: ObjectStore | None
    ) -> tuple[str, Address]:
        """Returns the name and the address of a new node, and gives it a key."""
        host = own_address.chosen_host(self.given)
        write_private(self.state.tls / KEY, certificates.new_key())
        node = _node_name(loaded.settings)
        return node, own_address.choose(host, self.given.port, contacts, store)

    def _save(self, node: str, address: Address, grant: Grant) -> None:
        config = NodeConfig(node, address, grant.shared, contact=self._target())
        self.state.save(replace(config, cluster_id=grant.cluster_id, generation=grant.generation))

    def _found_on(self, loaded: LoadedSettings, store: ObjectStore) -> None:
        """Implements arrival.Ways.found."""
        if _lacks_conditions(store):
            raise NoConditionalWrites(
                f"{store.describe()}: the service does not honour conditional writes (If-None-Match and If-Match), "
                "so --cluster auto could form two clusters: mount one node with --new-cluster and the others with "
                "--join, or choose another service"
            )
        self._found(loaded, store)

    def _found(self, loaded: LoadedSettings, store: ObjectStore | None) -> None:
        # Without conditional writes, two survivors could both begin the next generation.
        shared = _shared(loaded.settings) | {"heals": False}
        with contextlib.suppress(StoreRefused):  # the worker reports it
            shared["heals"] = not _lacks_conditions(store)
        state, authority = self.state, Authority.create(AUTHORITY_DAYS)
        node, address = self._new_identity(loaded, [], store)
        key = (state.tls / KEY).read_text()
        request = certificates.signing_request(key)
        certificate = authority.issue(request, [node, address.host], NODE_DAYS)
        files = {CA: authority.certificate, CA_KEY: authority.key, KEY: key}
        for name, text in (files | {CERTIFICATE: certificate}).items():
            write_private(state.tls / name, text)
        token = JoinToken(certificates.fingerprint(authority.certificate))
        if not (self._is_auto or self._is_job):  # otherwise nobody learns it
            if self.token_file is not None:
                write_private(self.token_file, "", dry_run=True)
            write_private(state.new_token if self.token_file else state.token, token.text())
        remember_members(state.tls, [address])
        ttl_s = self.given.token_ttl_s
        record = token.record(DEFAULT_TTL_S if ttl_s is None else ttl_s)
        state.save(NodeConfig(node, address, shared, first_token=record))

    async def _join_cluster_of(
        self, loaded: LoadedSettings, store: ObjectStore, cluster: ClusterAddress
    ) -> None:
        """Implements arrival.Ways.join."""
        targets = [address_of(node) for node in cluster.nodes]
        random.shuffle(targets)
        node, address = self._new_identity(loaded, targets, store)
        board = admission_board(store) if self._is_auto else None
        applicant = Applicant(self.state, node, address)
        attempts: list[Callable[[], Awaitable[Grant]]] = []
        for target in targets:
            if board is not None:
                attempts.append(partial(applicant.with_store, target, board, cluster.authority))
            if self._has_token_of(cluster.authority):
                attempts.append(partial(applicant.with_token, target, self._token()))
        errors: list[CkptfsError] = []
        for attempt in attempts:
            try:
                return self._save(node, address, await attempt())
            except (NoGrant, JoinRefused) as error:
                if isinstance(error, StoreIsClosed) and not self._has_token_of(cluster.authority):
                    raise  # no other node could help
                errors.append(error)
        raise min(errors, key=lambda error: isinstance(error, JoinRefused))

    async def _admission(
        self, target: Address, node: str, address: Address, is_patient: bool = False
    ) -> Grant:
        """Gets and stores a certificate, with the token or through the job's board.

        *is_patient*: only the time between refusals counts, and silence has no limit.
        """
        applicant = Applicant(self.state, node, address)
        if (board := self._job_board()) is None:
            attempt = partial(applicant.with_token, target, self._token())
            return await _repeat(attempt, target, is_patient=is_patient)
        try:
            attempt = partial(applicant.with_store, target, board, None)
            return await _repeat(attempt, target, is_patient=is_patient)
        finally:
            with trio.move_on_after(REMOVAL_S):
                await run_in_thread(board.clear, abandon_on_cancel=True)

    def _resume(self, loaded: LoadedSettings, store: ObjectStore | None) -> None:
        state, config, settings = self.state, self.state.config(), loaded.settings
        remedy = f"choose another --state-dir, or remove {state.path}"
        if (settings.node or config.node, settings.port or config.address.port) != (
            config.node,
            config.address.port,
        ):
            raise ConfigError(
                f"{state.path}: belongs to node {config.node} with port {config.address.port}: keep these, {remedy}"
            )
        target = self._target()
        if target is None:
            state.update(shared=config.shared | _shared(settings, only=loaded.origins))
        elif self._has_other_authority():
            raise ConfigError(f"{state.path}: belongs to another cluster than the token: {remedy}")
        own_address.keep_or_move(state, own_address.chosen_host(settings), target, store)
        trio.run(self._refresh, target, state.config())

    def _has_other_authority(self) -> bool:
        if self.token_file is None or not presence.exists(self.token_file):
            return False
        return self._token().authority != self.state.authority()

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
            context = TlsContexts(self.state.tls).client
            members = await protocol.search_members([target], context, config.generation)
            remember_members(self.state.tls, members)


async def _repeat(
    attempt: Callable[[], Awaitable[Grant]], target: Address, *, is_patient: bool
) -> Grant:
    """Repeats an attempt to join while the cluster does not answer. Raises CkptfsError."""
    problem, refused_s = f"{target}: no answer", 0.0
    with trio.move_on_after(math.inf if is_patient else JOIN_S):
        while refused_s < JOIN_S:
            try:
                return await attempt()
            except NoGrant as error:
                problem = str(error)
                if is_patient and not isinstance(error, protocol.SilentNode):
                    refused_s += RETRY_S
                await trio.sleep(RETRY_S * random.uniform(0.5, 1.5))
    raise CkptfsError(f"cannot join within {JOIN_S:.0f} s: {problem}")


def as_given(loaded: LoadedSettings) -> LoadedSettings:
    """Returns the settings of a mount without those that its enrolment has added. Raises ConfigError."""
    flags = "--join", "--new-cluster", _AUTO_FLAG
    given = [
        one
        for one in loaded.given
        if one.origin != INHERITED and not (one.origin in flags and one.key in _OWN_KEYS)
    ]
    return load_with_overrides(loaded.path, given)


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


def _lacks_conditions(store: ObjectStore | None) -> bool:
    """Returns whether a store is a bucket without conditional writes. Only the first call sends requests."""
    return isinstance(store, AliasedStore) and not store.checks_conditions(awaits_cleanup=False)


def _has_expired(state: StateDir) -> bool:
    """Returns whether the node has no valid certificate, and cannot make one."""
    return _remaining_s(state) <= 0 and authority_of(state) is None


def _remaining_s(state: StateDir) -> float:
    return certificates.expiry_s((state.tls / CERTIFICATE).read_text()) - time.time()


def _signing_request(state: StateDir) -> str:
    return certificates.signing_request((state.tls / KEY).read_text())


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
