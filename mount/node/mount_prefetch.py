"""Starts the prefetch of a new `ckptfs mount`, which knows neither its job nor the number of its nodes.

Invariants:
- It fetches nothing if the newest checkpoint is older than MAX_AGE_S.
- In a cluster, the shares are dealt among the live nodes, and only while all of them are cold (NodeRecord.is_cold).
- When nodes come or go, the shares are dealt again. Before that, each node tells the new brokers which blocks it has.
  So those blocks are copied between nodes, and do not leave the store again.
- Each node searches the store itself, with a bounded number of requests. After the first time, it searches one run.
"""

import logging
import time
from typing import TYPE_CHECKING

import trio

from fs.checkpoints.shares import in_order
from fs.policy.resume_search import StoredSave
from mount.node.start_prefetch import SharePlace, StartPrefetch

if TYPE_CHECKING:
    from mount.node.cluster.member import ClusterMember
    from replicator.cluster.membership import Membership

log = logging.getLogger("ckptfs.fetch")

MAX_AGE_S = 7 * 86400  # a run that has rested for longer has probably ended
QUIET_S = 1.0  # without a change of the members


async def prefetch_for_mount(prefetch: StartPrefetch, cluster: ClusterMember | None) -> None:
    """Returns when this node has nothing more to prefetch. Call it only for a new arena."""
    try:
        with prefetch.scope:
            if cluster is not None:
                await _follow_members(prefetch, cluster.names.membership, cluster.node)
            elif save := await _find_recent(prefetch, [], SharePlace(0, 1)):
                await prefetch.fetch(save, SharePlace(0, 1), is_outdated=trio.Event())
    except Exception:
        log.exception("cannot prefetch; the job reads its checkpoint from the store")


async def _find_recent(
    prefetch: StartPrefetch, run: list[str], place: SharePlace
) -> StoredSave | None:
    save = await prefetch.find(run, place)
    if save is not None and save.is_export:
        return None  # a final model or a base model, from which no job resumes
    if save is not None and save.saved_ns < time.time_ns() - MAX_AGE_S * 10**9:
        log.info("not prefetching %s: it is older than %d days", save.key, MAX_AGE_S // 86400)
        return None
    return save


async def _follow_members(prefetch: StartPrefetch, membership: Membership, node: str) -> None:
    run: list[str] = []  # the names of the directories above the checkpoint

    async def fetch_share(place: SharePlace, is_outdated: trio.Event) -> None:
        await prefetch.announce()
        await trio.sleep(QUIET_S)  # the other nodes announce their blocks too
        if is_outdated.is_set():
            return
        if (save := await _find_recent(prefetch, run, place)) is None:
            prefetch.scope.cancel()
            return
        run[:] = save.key.removesuffix("/").split("/")[:-1]
        await prefetch.fetch(save, place, is_outdated)

    # a warm member may belong to the last cluster, and have a lease that has yet to expire
    while node not in membership.members or not membership.is_cold:
        await membership.until_changed()
    await _until_quiet(membership)
    is_cold = True
    while is_cold and node in (mounts := _mounts(membership)):
        place, is_outdated = SharePlace(in_order(mounts).index(node), len(mounts)), trio.Event()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(fetch_share, place, is_outdated)
            await _until_other(membership, mounts)
            is_outdated.set()
            is_cold = membership.is_cold
            await _until_quiet(membership)  # the running requests finish meanwhile
            nursery.cancel_scope.cancel()


def _mounts(membership: Membership) -> dict[str, int]:
    """Returns the live nodes. The time tells a node from the one that it has replaced under the same name."""
    return {name: record.mounted_ns for name, record in membership.members.items()}


async def _until_other(membership: Membership, mounts: dict[str, int]) -> None:
    while _mounts(membership) == mounts:
        await membership.until_changed()


async def _until_quiet(membership: Membership) -> None:
    with trio.move_on_after(QUIET_S) as quiet:
        while True:
            await _until_other(membership, _mounts(membership))
            quiet.deadline = trio.current_time() + QUIET_S
