"""The work of `ckptfs token` and `ckptfs recover-quorum`.

Invariant: a recovery starts only on a voter, and only while this node finds no quorum or is the only voter.
"""

import time
from pathlib import Path

import trio

from fs import presence
from fs.errors import CkptfsError
from mount.forming import own_address
from mount.forming.etcd import member_plan, sole_member
from mount.forming.etcd.etcd_process import EtcdProcess
from mount.forming.etcd.roster import Roster, known_members
from mount.forming.state import certificates
from mount.forming.state.state_dir import StateDir, StateInUse, write_private
from mount.forming.state.tokens import JoinToken
from replicator.cluster.etcd import REQUEST_S, Unavailable
from replicator.cluster.transport.tls import CA

POLL_S = 0.1
QUORUM_ATTEMPTS = 2  # together longer than an election


def replace_token(state: StateDir, path: Path | None, ttl_s: float) -> None:
    """Writes a new token to *path*; None only revokes the old one. Raises CkptfsError."""
    roster = Roster(state.tls, state.config().address)
    if path is None:
        trio.run(roster.set_token, None)
        return
    token = JoinToken(certificates.fingerprint((state.tls / CA).read_text()))
    trio.run(roster.token)  # without a quorum, the file keeps the valid token
    write_private(path, token.text())
    state.new_token.unlink(missing_ok=True)
    trio.run(Roster(state.tls, state.config().address).set_token, token.record(ttl_s))


def recover_quorum(state: StateDir, *, force: bool = False) -> None:
    """Makes a node, mounted or not, the only member of etcd. *force*: also if it is that now. Raises CkptfsError."""
    members, own = known_members(state.tls), state.config().address
    if (voters := trio.run(_quorum, state)) and not force:
        raise CkptfsError("etcd has a quorum, so there is nothing to recover; see `ckptfs status`")
    if others := [voter.node for voter in voters if voter.address != own]:
        raise CkptfsError(
            f"etcd has a quorum, and would continue as a second cluster on {', '.join(others)}; unmount there first"
        )
    if not state.has_etcd_data() or own not in members:
        hosts = ", ".join(member.host for member in members)
        raise CkptfsError(
            f"this node is not a member of etcd: run the command on one of {hosts}; if all are lost, create a new "
            "cluster on the same store"
        )
    try:
        with state.locked():
            own_address.keep_or_move(state, "")
            trio.run(_recover_unmounted, state)
    except StateInUse:
        ask_agent(state)


def has_quorum(state: StateDir) -> bool:
    """Returns whether etcd answers now. Does not wait for an election."""

    async def ask() -> bool:
        with trio.move_on_after(REQUEST_S):
            return bool(await _quorum(state))
        return False

    return trio.run(ask)


async def _quorum(state: StateDir) -> list[member_plan.EtcdMember]:
    """Returns the voters; nothing without a quorum."""
    roster = Roster(state.tls, state.config().address, lambda: state.config().generation)
    for _ in range(QUORUM_ATTEMPTS):
        try:
            return member_plan.voters((await roster.read()).members)
        except Unavailable:
            continue
    return []


async def _recover_unmounted(state: StateDir) -> None:
    from mount.forming.etcd import next_generation  # slow to import

    etcd = EtcdProcess(state)
    try:
        await next_generation.recover_on_request(state, etcd)
    finally:
        await etcd.stop()


def ask_agent(state: StateDir) -> None:
    """Makes a mounted voter the only member of etcd, without any check. Raises CkptfsError."""
    state.recovery_request.touch()
    deadline_s = time.monotonic() + 2 * sole_member.RECOVERY_S
    try:
        while presence.exists(state.recovery_request) and time.monotonic() < deadline_s:
            time.sleep(POLL_S)
    finally:
        state.recovery_request.unlink(missing_ok=True)
    if not trio.run(_quorum, state):
        raise CkptfsError(f"etcd did not recover; see `ckptfs status` and {state.etcd_log}")
