"""Makes a member of etcd the only one, so that later members get exactly its database.

With --force-new-cluster, etcd before 3.5.22 and 3.6.1 cuts its log at the commit index on disk. After a power loss, the
database is ahead of that index. The member then ignores as many new entries, and a new member that replays the log
gets other keys and revisions. So the recovery also takes a snapshot and restarts etcd. Its log then begins at the
snapshot, and new members get a copy of the database.

Invariants:
- No other client or member reaches etcd before the snapshot is taken.
- After an interruption, the recovery can be repeated. Until then, a new member with other data gets no vote.
"""

import contextlib
import logging
from collections.abc import Awaitable, Callable

import trio

from mount.forming.etcd.etcd_process import EtcdFailed, EtcdProcess
from mount.forming.etcd.roster import RECOVERED, RETRY_S, remember_members
from mount.forming.state.raft_log import RaftLog
from mount.forming.state.state_dir import StateDir
from replicator.cluster.etcd import Etcd, EtcdError, Txn

log = logging.getLogger("ckptfs.bootstrap")

RECOVERY_S = 120.0
# etcd takes a snapshot after every second write, and later writes record it as committed
SNAPSHOT_WRITES = 4
WRITES_AT_ONCE = 16  # an ignored write gets no answer
_QUICK_ELECTION = "--heartbeat-interval=10", "--election-timeout=50"  # it has no peer to wait for


async def recover(
    state: StateDir, etcd: EtcdProcess, prepare: Callable[[Etcd], Awaitable[None]] | None = None
) -> None:
    """Restarts *etcd* as the only member, and waits until it answers. Raises CkptfsError, OSError.

    *prepare*: is called with a client while no other one can connect.
    """
    log.warning("recovering the quorum: this node becomes the only member of etcd")
    address = state.config().address
    await etcd.stop()
    try:
        RaftLog(state.etcd_data).commit()  # the lost leader may have acknowledged the last entries
    except (OSError, ValueError) as error:
        log.warning("cannot commit the log of etcd, so its last changes may be lost: %s", error)
    try:
        with trio.fail_after(RECOVERY_S):
            client = await start_privately(state, etcd)
            await _remove_learners(client)
            if prepare is not None:
                await prepare(client)
            for _ in range(SNAPSHOT_WRITES):
                await _write(etcd, client)
            await etcd.stop(RECOVERY_S)  # it completes its snapshots
            etcd.start()
            await _write(etcd, Etcd([address.endpoint], certificates=state.tls, is_pinned=True))
    except trio.TooSlowError, EtcdFailed:
        await etcd.stop()
        raise EtcdFailed(f"etcd did not recover: {etcd.last_words()}") from None
    remember_members(state.tls, [address])


async def start_privately(state: StateDir, etcd: EtcdProcess, *, is_new: bool = False) -> Etcd:
    """Starts *etcd* alone, and returns its only client once it works. *is_new*: without data. Raises EtcdFailed."""
    endpoint = etcd.start_alone(*_QUICK_ELECTION, is_new=is_new)
    await _write(etcd, Etcd([endpoint], certificates=state.tls, is_pinned=True))
    return Etcd([endpoint], certificates=state.tls, is_pinned=True, give_up_s=RECOVERY_S)


async def _remove_learners(client: Etcd) -> None:
    """Completes --force-new-cluster, which before etcd 3.5.25 keeps the learners that are in a snapshot.

    Call it when etcd has applied its log. It asks until they are removed, or until it is cancelled.
    """
    while True:
        with contextlib.suppress(EtcdError):
            members = (await client.manage("/cluster/member/list", {}))["members"]
            for member in members:
                if member.get("isLearner"):
                    await client.manage("/cluster/member/remove", {"ID": str(member["ID"])})
            return
        await trio.sleep(RETRY_S)


async def _write(etcd: EtcdProcess, client: Etcd) -> None:
    """Returns when etcd has applied a new write. Raises EtcdFailed if it exits."""
    is_applied = False

    async def attempt() -> None:
        nonlocal is_applied
        with contextlib.suppress(EtcdError):
            await client.txn(Txn().delete(RECOVERED))  # also an entry of the log; needs no space
            is_applied = True

    await attempt()
    while not is_applied:
        if etcd.pid is None:
            raise EtcdFailed("etcd has exited")
        async with trio.open_nursery() as nursery:
            for _ in range(WRITES_AT_ONCE):
                nursery.start_soon(attempt)
