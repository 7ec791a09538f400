"""The agent: the process beside the workers of a node. It runs etcd, admits nodes, and heals the cluster.

Invariants:
- The supervisor starts it before the first worker opens anything, and again if it dies. It exits with the supervisor.
- Only the loss of the store ends it after the start; the supervisor then ends the mount.
- Each round compares the state of etcd with its own, and repeats.
- It leaves etcd only when the supervisor asks, after the last worker has left the cluster.
- It writes AGENT_FILE in the run directory, for `ckptfs status`. That file has no secret.
"""

import contextlib
import json
import logging
import math
import os
import shlex
import signal
import socket
import sys
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import trio

from fs import presence
from fs.errors import STORE_LOST, CkptfsError, CodedError
from fs.safety_times import HEALING_S, term_of
from fs.storage.boards import Board
from fs.storage.owner import Generation
from mount.forming import protocol
from mount.forming.admission.enrolment import is_renewal_due, renew_certificate
from mount.forming.admission.server import JoinServer
from mount.forming.admission.store_proof import admission_board, job_board
from mount.forming.etcd import member_plan, next_generation
from mount.forming.etcd.etcd_process import EtcdFailed, EtcdProcess
from mount.forming.etcd.own_member import CannotBeMember, OwnMembership, quorum_advice
from mount.forming.etcd.roster import LIVE, Roster, known_members
from mount.forming.etcd.spare_copy import Spare
from mount.forming.own_address import listen
from mount.forming.ownership.at_start import START_TERMS
from mount.forming.ownership.owner_watch import is_store_of, store_of
from mount.forming.ownership.while_running import Healer, StoreLost
from mount.forming.state.state_dir import StateDir
from mount.monitoring import log_format
from mount.system import small_files
from mount.system.shared_state import AGENT_FILE
from mount.system.signals import send_order, signal_fd
from replicator.cluster.etcd import Kv, Unavailable, follow

log = logging.getLogger("ckptfs.bootstrap")

ROUND_S, BUSY_ROUND_S, RETRY_S = 3.0, 0.1, 1.0
MIN_LEASE_S = 5  # longer than an election
QUORUM_WAIT_S = 120.0  # at a start without files: the other members may be booting
STORE_WAIT_S = 10.0  # then the node starts without a look at the store
ENTRY_WAIT_S = 30.0  # then the mount continues, and the node becomes a member later
LOST_AFTER_S = 5.0
LEAVE_S = 6.0
RENEWAL_RETRY_S = 60.0
# These end a Go program, even if it has inherited them as blocked or ignored.
ETCD_SIGNALS = {
    signal.Signals[f"SIG{name}"]
    for name in "TERM INT QUIT ABRT ILL TRAP BUS FPE SEGV SYS STKFLT".split()
}


class Agent:
    """The agent of one mount. *arguments*: from mount.daemon.supervision.agent_process."""

    def __init__(self, arguments: dict[str, Any], link: socket.socket) -> None:
        self._arguments = arguments
        self._link = link
        self._state = state = StateDir(Path(arguments["state_dir"]))
        self._address = state.config().address
        self._roster = Roster(state.tls, self._address, self._oldest_generation)
        self._etcd = EtcdProcess(state, is_in_ram=bool(arguments.get("is_job")))
        lease_s = max(MIN_LEASE_S, math.ceil(arguments["settings"]["lease_s"]))
        self._membership = OwnMembership(state, self._roster, self._etcd, lease_s)
        settings, is_job = arguments["settings"], bool(arguments.get("is_job"))
        store = store_of(settings) if settings["durable"] and not is_job else None
        # a worker refuses a node whose store is not that of its cluster
        self._store = store = store if store and is_store_of(state, store, settings["s3"]) else None
        self._spare = Spare(state, self._roster, lease_s)
        self._healer: Healer | None = None
        if store is not None:
            self._healer = Healer(
                state, store, self._roster, self._etcd, self._spare, lease_s, self._pausing_rounds
            )
        board: Board | None = job_board(Path(arguments["run_dir"]), settings) if is_job else None
        if store is not None and state.config().is_auto:
            board = admission_board(store)
        lag_s = self._healer.lag_s if self._healer else (lambda: None)
        self._server = JoinServer(state, self._roster, board, lag_s)
        self._healing_s = START_TERMS * term_of(lease_s)
        self._turn = trio.Lock()  # of a round, or of the healer
        self._round = trio.CancelScope()
        self._failure: CkptfsError | None = None
        self._changed = trio.Event()
        self._asking = trio.CancelScope()
        self._is_starting = bool(arguments["is_first"])
        self._is_patient = bool(arguments.get("is_patient"))
        self._started_s = self._quorum_s = time.monotonic()
        self._members: list[member_plan.EtcdMember] = []
        self._problems: dict[str, str] = {}  # by task
        self._is_quorum_lost = self._is_following = self._has_asked = False
        self._published = ""

    async def run(self) -> None:
        """Runs until the supervisor ends it. Raises CkptfsError if the mount cannot start."""
        listening = listen(self._address)
        if self._is_starting:
            self._state.recovery_request.unlink(missing_ok=True)
        try:
            async with trio.open_nursery() as services:
                services.start_soon(self._server.run, listening)
                services.start_soon(self._membership.keep_lease)
                async with trio.open_nursery() as rounds:
                    rounds.start_soon(
                        self._wait_for_end, rounds.cancel_scope, services.cancel_scope
                    )
                    rounds.start_soon(self._keep_certificate)
                    rounds.start_soon(self._deliver_token)
                    if self._arguments.get("is_job"):
                        rounds.start_soon(self._restart_signalled_etcd)
                    if self._healer is not None:
                        rounds.start_soon(self._heal, self._healer, services.cancel_scope)
                        rounds.start_soon(self._spare.run)
                        rounds.start_soon(self._healer.yield_to_rivals)
                        with trio.move_on_after(STORE_WAIT_S):
                            await self._healer.has_looked.wait()
                    try:
                        await self._keep_membership(rounds)
                    except CkptfsError as error:
                        self._failure = error
                        services.cancel_scope.cancel()
                await self._leave()
                services.cancel_scope.cancel()
        finally:
            await self._etcd.stop()
        if self._failure is not None:
            raise self._failure

    async def _heal(self, healer: Healer, everything: trio.CancelScope) -> None:
        try:
            await healer.run()
        except StoreLost as error:
            self._failure = CodedError(str(error), STORE_LOST)
            everything.cancel()

    @contextlib.asynccontextmanager
    async def _pausing_rounds(self) -> AsyncIterator[None]:
        self._round.cancel()
        async with self._turn:
            yield
        self._changed.set()

    def _oldest_generation(self) -> Generation:
        config = self._state.config()
        return config.generation if config.first_token is None else Generation()

    async def _wait_for_end(self, rounds: trio.CancelScope, everything: trio.CancelScope) -> None:
        await trio.lowlevel.wait_readable(self._link)
        message = b""
        with contextlib.suppress(ConnectionResetError):
            message = self._link.recv(4096)
        (rounds if message else everything).cancel()

    async def _restart_signalled_etcd(self) -> None:
        """A scheduler that signals the agent signals etcd too, whose orderly stop can take all the job's time."""
        with os.fdopen(signal_fd(ETCD_SIGNALS), "rb", 0) as signals:  # a job's daemons block them
            while True:
                await trio.lowlevel.wait_readable(signals)
                signals.read()
                log.info("restarting etcd after a signal to all processes")
                with contextlib.suppress(OSError):  # the next round tries again
                    self._etcd.restart()

    async def _leave(self) -> None:
        problem = "no successor or no quorum in time"
        with trio.move_on_after(LEAVE_S):
            while self._etcd.pid is not None:
                try:
                    return await self._membership.leave()
                except Unavailable as error:
                    problem = str(error)
                    break
                except (CkptfsError, OSError) as error:
                    problem = str(error)
                    await trio.sleep(BUSY_ROUND_S)
        if self._etcd.pid is not None:
            log.warning("this node stays a member of etcd: %s", problem)
        return None

    # members

    async def _keep_membership(self, nursery: trio.Nursery) -> None:
        nursery.start_soon(self._hurry_recovery)
        while True:
            self._changed = trio.Event()
            is_settled, has_quorum, pause_s = False, False, BUSY_ROUND_S
            async with self._turn:
                with trio.CancelScope() as self._round:
                    if not self._turn.statistics().tasks_waiting:
                        is_settled, has_quorum, pause_s = await self._run_round(nursery)
            self._publish()
            if self._is_starting:
                await self._report_start(is_settled=is_settled, has_quorum=has_quorum)
            with trio.move_on_after(pause_s):
                await self._changed.wait()

    async def _run_round(self, nursery: trio.Nursery) -> tuple[bool, bool, float]:
        """Returns whether the members are settled, whether etcd has a quorum, and the pause until the next round."""
        has_quorum = False
        try:
            await self._start_etcd()
            with trio.CancelScope() as self._asking:
                if not self._roster.has_quorum and self._has_asked:
                    await self._membership.search(self._healer.contacts() if self._healer else ())
                self._has_asked = True
                view = await self._roster.read()
            if self._asking.cancelled_caught:
                self._has_asked = False
                return False, False, 0.0
            has_quorum, self._members, self._quorum_s = True, view.members, time.monotonic()
            if self._is_quorum_lost:
                log.info("etcd has a quorum again")
                self._is_quorum_lost = False
                self._note("members", "")
            if not self._is_following:
                nursery.start_soon(follow, self._roster.etcd, LIVE, self._on_change)
                self._is_following = True
            await self._learn_cluster(view.generation)
            self._publish()
            is_settled = await self._membership.reconcile(view)
            self._note("members", "")
            return (
                is_settled,
                True,
                ROUND_S if is_settled else RETRY_S if view.changing else BUSY_ROUND_S,
            )
        except Unavailable as error:
            if has_quorum:
                log.info("will retry: %s", error)
            elif time.monotonic() - self._quorum_s > LOST_AFTER_S:
                self._is_quorum_lost = True
                self._note("members", self._quorum_advice())
            return False, has_quorum, BUSY_ROUND_S
        except (CkptfsError, OSError) as error:
            is_slow = self._is_patient and self._etcd.pid is not None
            is_fatal = isinstance(error, OSError) or (isinstance(error, EtcdFailed) and not is_slow)
            if self._is_starting and is_fatal:
                raise CkptfsError(str(error)) from error
            self._note("members", str(error))
            self._publish()
            await trio.sleep(ROUND_S)  # another node can take the lock meanwhile
            # the mount works without a member
            return isinstance(error, CannotBeMember), has_quorum, RETRY_S

    async def _learn_cluster(self, generation: Generation) -> None:
        """Records what the healer needs to know of the etcd that has just answered."""
        config = self._state.config()
        if generation.outdates(config.generation):
            self._state.update(generation=generation)
        if self._store is not None and not config.store:
            store = self._store.describe()
            if cluster_id := await self._roster.cluster_id(store):
                self._state.update(cluster_id=cluster_id, store=store)

    async def _hurry_recovery(self) -> None:
        """Ends a round's wait for dead members. A job that has lost them may be killed within 30 s."""
        while True:
            await trio.sleep(RETRY_S / 2)
            if os.path.exists(self._state.recovery_request):  # noqa: ASYNC240 (a local file)
                self._asking.cancel()

    async def _start_etcd(self) -> None:
        self._etcd.limit_log()
        if presence.exists(self._state.recovery_request):
            try:
                await next_generation.recover_on_request(self._state, self._etcd)
            finally:
                self._state.recovery_request.unlink(missing_ok=True)
        if self._etcd.has_failed:
            text = f"etcd has exited: {self._etcd.last_words()}"
            if self._state.config().first_token is not None:
                raise EtcdFailed(text)
            log.warning("%s", text)  # also after the cluster has removed this member
        if self._healer is None or self._healer.may_run_etcd:
            self._membership.ensure_running()

    async def _on_change(self, changes: list[Kv], revision: int) -> None:
        self._changed.set()

    def _quorum_advice(self) -> str:
        if self._healer is not None and self._state.config().may_be_old:
            return "etcd has no quorum: after a boot, it waits for the store"
        mountpoint = shlex.quote(self._arguments["mountpoint"])
        command = f"ckptfs recover-quorum {mountpoint}"
        if self._is_starting:
            command += f" --state-dir {shlex.quote(str(self._state.path))}"
        is_overdue = time.monotonic() > self._quorum_s + HEALING_S
        heals = self._healer is not None and self._healer.is_able and not is_overdue
        return quorum_advice(self._state, mountpoint, command, heals=heals)

    async def _report_start(self, *, is_settled: bool, has_quorum: bool) -> None:
        """Lets the mount continue if etcd is ready, or if the node has files to serve without it."""
        waited_s = time.monotonic() - self._started_s
        limit_s = QUORUM_WAIT_S + (self._healing_s if self._healer and self._healer.is_able else 0)
        has_files = not (self._arguments["is_new"] or (self._healer and self._healer.is_stranded))
        if is_settled or (waited_s > ENTRY_WAIT_S if has_quorum else has_files):
            self._is_starting = False
        elif waited_s > limit_s and (not self._is_patient or await self._has_dead_member()):
            cause = self._problems.get("store") or self._quorum_advice()
            raise CkptfsError(
                f"{cause}; to give up that cluster and its files that are not uploaded, "
                f"remove {self._state.path}"
            )
        _send(self._link, {"type": "opening" if self._is_starting else "opened"})

    async def _has_dead_member(self) -> bool:
        return any([await protocol.refuses(member) for member in known_members(self._state.tls)])

    # certificate and token

    async def _keep_certificate(self) -> None:
        while True:
            try:
                if is_renewal_due(self._state) and self._is_mounted():
                    await renew_certificate(self._state, known_members(self._state.tls))
                    self._server.load_certificate()
                    self._roster.load_certificate()
                    log.info("renewed this node's certificate; replacing the worker")
                    send_order(self._arguments["supervisor_pid"], signal.SIGHUP)
                self._note("certificate", "")
            except (CkptfsError, OSError) as error:
                self._note("certificate", f"cannot renew this node's certificate: {error}")
                await trio.sleep(RENEWAL_RETRY_S)
            await trio.sleep(ROUND_S)

    async def _deliver_token(self) -> None:
        """Writes the first token for `ckptfs mount --foreground`, which has become the supervisor, and names it."""
        path = self._arguments["settings"].get("token_file")
        has_new_token = self._state.config().first_token is not None and (
            presence.exists(self._state.new_token) or presence.exists(self._state.token)
        )
        while path and presence.exists(self._state.new_token):
            try:
                if self._is_mounted():
                    self._state.deliver_token(Path(path))
            except (CkptfsError, OSError) as error:
                log.error("%s; `ckptfs token` writes a new token", error)
                return
            await trio.sleep(BUSY_ROUND_S)
        if has_new_token:
            while not self._is_mounted():  # noqa: ASYNC110 (the start may still fail)
                await trio.sleep(BUSY_ROUND_S)
            token = Path(path or self._state.token)
            words = [
                self._arguments["mountpoint"],
                "--join",
                str(self._address),
                "--token-file",
                token.name,
            ]
            log.info(
                "to add a node, copy %s to it (keep it secret), and run there: ckptfs mount %s",
                token,
                shlex.join(words),
            )

    def _is_mounted(self) -> bool:
        """Returns whether the supervisor has finished its start, during which it ignores SIGHUP."""
        with contextlib.suppress(OSError, ValueError):
            state = json.loads(Path(self._arguments["run_dir"], "state.json").read_bytes())
            return bool(state["supervisor_pid"] == self._arguments["supervisor_pid"])
        return False

    # status

    def _note(self, task: str, problem: str) -> None:
        if problem and problem != self._problems.get(task):
            log.warning("%s", problem)
        self._problems[task] = problem

    def _publish(self) -> None:
        self._note("store", self._healer.problem if self._healer else "")
        report = {
            "join": str(self._address),
            "state_dir": str(self._state.path),
            "agent_pid": os.getpid(),
            "etcd_pid": self._etcd.pid,
            "has_quorum": not self._is_quorum_lost,
            "generation": self._state.config().generation.number,
            "members": [
                {"node": member.node, "address": str(member.address), "alive": member.has_lease}
                for member in sorted(
                    member_plan.voters(self._members), key=lambda member: member.node
                )
            ],
            "problems": [problem for problem in self._problems.values() if problem],
        }
        if (text := json.dumps(report)) != self._published:
            with contextlib.suppress(OSError):  # the next round tries again
                small_files.replace_text(Path(self._arguments["run_dir"], AGENT_FILE), text)
                self._published = text


def _send(link: socket.socket, message: dict[str, str]) -> None:
    with contextlib.suppress(OSError):  # the supervisor has exited
        link.send(json.dumps(message).encode())


def main() -> int:
    """Runs the agent. The first argument contains its settings as JSON; it logs to stderr."""
    arguments = json.loads(sys.argv[1])
    log_format.configure(arguments["settings"], "agent")
    logging.getLogger("ckptfs.etcd").setLevel(logging.ERROR)  # the rounds report outages
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: None)  # the worker needs etcd while it drains
    link = socket.socket(fileno=arguments["link_fd"])
    try:
        with StateDir(Path(arguments["state_dir"])).locked():
            trio.run(Agent(arguments, link).run)
    except (CkptfsError, OSError) as error:
        log.error("%s", error)
        _send(link, {"type": "failed", "error": str(error), "code": getattr(error, "code", "")})
        return 1
    return 0
