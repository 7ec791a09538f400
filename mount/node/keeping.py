"""The keeper, as each node sees it: its notes, the open writers, and the waits for its recoveries.

Invariant: nothing waits for a keeper that cannot be reached for longer than its own time limit. That limit begins
anew after an outage of etcd, and in a job also after a pause of a node or the store.
"""

import contextlib
import logging
import math
import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING

import trio

from fs.checkpoints.aside import is_aside
from fs.checkpoints.kinds import LOG, OF_SAVE, kind_of
from fs.checkpoints.names import recognise
from fs.checkpoints.records import Editor, KeeperNotes, OpenWriter
from fs.metadata.bucket_entries import path_of_key
from fs.metadata.paths import directory_of
from fs.safety_times import DEAD_AFTER_S
from mount.node.cluster.resting import RestingSeries
from mount.node.coordinator import POLL_S, Coordinator, poll_s
from mount.node.core import Core
from mount.protocol.answers import AcceptAnswer, Answer
from mount.protocol.commands import ACCEPT_S
from mount.protocol.errors import CommandError
from mount.protocol.requests import AcceptRequest, LookRequest, RecoveredRequest, Request
from replicator.cluster.etcd import REQUEST_S, EtcdError
from replicator.saves.keeper import Keeper

if TYPE_CHECKING:
    from mount.node.cluster.member import ClusterMember

log = logging.getLogger("ckptfs.keeper")

FOLLOW_S = 30.0  # a new single mount waits this long for the recovery of unfinished uploads
RECOVERY_LEASES, RECOVERY_MARGIN_S = 3, 10.0
GRACE_LEASES = 1.5  # the lease of a dead node ends within one
MARKS_S = PROGRESS_S = 2.0
MARK_S = 0.5  # the mark of a closed file disappears within this time
LOOK_S = DEAD_AFTER_S + 5.0  # for the verdict on a silent node, and the recovery
# An election of etcd, beyond the time for which a request is repeated. One that was sent just before its end times out.
ELECTION_S = 3.0 + REQUEST_S
LOOK_PAUSE_S = 30.0  # after a look without an answer, none waits during this pause


class Keeping:
    """Asks the keeper, wherever it runs. *keeper*: that of this node; None if the mount keeps no checkpoints."""

    def __init__(
        self,
        core: Core,
        keeper: Keeper | None,
        cluster: ClusterMember | None,
        coordinator: Coordinator,
    ) -> None:
        self._core = core
        self._keeper = keeper
        self._cluster = cluster
        self._coordinator = coordinator
        self._resting = None if cluster is None else RestingSeries(core, cluster)
        self._recovery_s = FOLLOW_S  # the longest wait for one
        if cluster is not None:
            self._recovery_s = RECOVERY_LEASES * core.settings.lease_s + RECOVERY_MARGIN_S
        # the lease of an elected node that has not answered a look, and the end of the pause
        self._pause = 0, -math.inf
        self._had_etcd, self._outage_s = True, -math.inf  # as looks have seen it
        self._missed_s = -math.inf  # when one has last missed it

    @property
    def notes(self) -> KeeperNotes:
        if self._cluster is not None:
            return self._cluster.keeper_records.notes
        return KeeperNotes() if self._keeper is None else self._keeper.book.notes

    async def writers(self) -> list[OpenWriter]:
        """Returns the files that are open for writing: on all nodes if etcd answers."""
        own = self._core.own_files
        if self._cluster is not None and not self._cluster.names.lacks_etcd:
            with trio.move_on_after(MARKS_S), contextlib.suppress(EtcdError):
                return await self._cluster.replicas.marks.read()
        if self._keeper is None and own.open_files.writing_inodes():
            own.index.index_names()
            own.paths.invalidate()  # such a mount does not follow renames
        return own.writers()

    async def editors(self) -> list[Editor]:
        """Returns more about some of the `writers`."""
        editors = self._core.own_files.editors()
        if self._cluster is not None and not self._cluster.names.lacks_etcd:
            with trio.move_on_after(MARKS_S), contextlib.suppress(EtcdError):
                editors += await self._cluster.replicas.marks.read_editors()
        return editors

    async def open_elsewhere(self, path: str) -> list[str]:
        """Returns the files of checkpoints at or below a path that are being written, although their state hides it.

        Their writers are on other nodes, or have an older version open.
        """
        below, policy = f"{path}/".lstrip("/"), self._core.resources.policy
        own, writers = self._core.own_files, await self.writers()
        shown = {key for node in own.open_files.writing_inodes() for key in own.paths.keys(node)}
        keys = [
            each.key
            for each in writers
            if (each.arena != own.arena or each.key not in shown)
            and f"{each.key}/".startswith(below)
            and kind_of(each.key) is not LOG
        ]
        awaited = {each.key for each in await self.editors() if each.is_awaited} if keys else ()
        return [
            key
            for key in keys
            if key in awaited
            or kind_of(key, in_save=bool(recognise(key, policy.rule_for(key).pattern))) in OF_SAVE
        ]

    async def ask[AnswerT: Answer](
        self, request: Request[AnswerT], timeout_s: float
    ) -> AnswerT | None:
        """Returns the keeper's answer, or None if there is none within *timeout_s*. Raises CommandError."""
        with trio.move_on_after(timeout_s):
            return await self._coordinator.ask(request, math.inf)
        return None

    async def accept(self, path: bytes) -> AcceptAnswer:
        """Tells the keeper that a user has finished saving."""
        if self._cluster is not None and not self._cluster.names.lacks_etcd:
            with trio.move_on_after(MARKS_S), contextlib.suppress(EtcdError):
                await self._cluster.replicas.marks.publish()  # a closed file may still have one
        try:
            return await self.ask(AcceptRequest(path), ACCEPT_S) or AcceptAnswer()
        except CommandError:
            return AcceptAnswer()

    # recoveries

    async def until_recovered(
        self, path: bytes = b"", timeout_s: float | None = None, *, grace_s: float = 0.0
    ) -> bool:
        """Waits until no recovery is pending at or below a path. Returns False if the time has run out."""
        timeout_s = self._recovery_s if timeout_s is None else min(timeout_s, self._recovery_s)
        if timeout_s > 0:
            with contextlib.suppress(CommandError):
                return await self.ask(RecoveredRequest(path, grace_s), timeout_s) is not None
        return False

    def _is_held_up(self) -> bool:
        if self._cluster is not None and self._cluster.names.is_held_up():
            return True
        store = self._core.resources.store
        return store is not None and store.silent_for_s() > PROGRESS_S

    async def _outlast_pauses(self, wait: Callable[[], Awaitable[bool]]) -> None:
        """Runs a limited *wait*. In a job, repeats it if a pause may be why it has failed."""
        if math.isfinite(self._core.patience.read_timeout_s) or self._keeper is None:
            await wait()
            return

        async def watch() -> None:
            while not self._is_held_up():  # noqa: ASYNC110
                await trio.sleep(MARK_S)
            paused.set()

        while True:
            paused = trio.Event()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(watch)
                is_done = await wait()
                nursery.cancel_scope.cancel()
            if is_done or not (paused.is_set() or self._is_held_up()):
                return
            await trio.sleep(POLL_S)

    async def delay_mount(self) -> None:
        """Delays a new mount while a recovery is pending, so that a job that starts next finds a whole checkpoint."""
        on_progress = self._core.resources.on_progress
        grace_s = 0.0 if self._cluster is None else GRACE_LEASES * self._core.settings.lease_s

        async def report_progress() -> None:
            on_progress()
            await trio.sleep(PROGRESS_S)
            log.info(
                "the mount waits for the recovery of checkpoints, so that jobs find complete ones; "
                "if a node is frozen, this takes up to three times lease_s (docs/how-it-works.md)"
            )
            while True:
                on_progress()
                await trio.sleep(PROGRESS_S)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(report_progress)
            await self._outlast_pauses(partial(self.until_recovered, grace_s=grace_s))
            nursery.cancel_scope.cancel()

    async def look(self, directory: str, waited_s: float = 0.0) -> None:
        """Waits until a job finds a whole save in a directory. The limit includes the *waited_s* of earlier looks."""
        if self._cluster is not None:
            self._cluster.replicas.job_failures.note_callers()
        if (cluster := self._cluster) is None or (resting := self._resting) is None:
            if waited_s >= LOOK_S - MARK_S:
                return

            async def look_alone() -> bool:
                with trio.move_on_after(LOOK_S - waited_s), contextlib.suppress(CommandError):
                    await self._look_alone(directory)
                    return True
                return False

            await self._outlast_pauses(look_alone)
            return
        if is_aside(directory) or cluster.names.book.grouping.place(directory)[1] is not None:
            return  # the process has passed the directory of its series
        metadata, began_s = cluster.names.metadata, trio.current_time()
        timeout_s = self._core.patience.lookup_timeout_s
        while True:
            with contextlib.suppress(EtcdError):  # the call gets the error by itself
                await metadata.hard_mount.until_online(began_s)
            # A recovery begins only after an outage, so earlier waits do not count.
            if settled_ns := metadata.settled_ns:
                waited_s = min(waited_s, (time.time_ns() - settled_ns) / 1e9)
            await self._look_in_cluster(cluster, resting, directory, waited_s)
            is_undisturbed = settled_ns == metadata.settled_ns and not cluster.names.lacks_etcd
            if is_undisturbed or trio.current_time() >= began_s + timeout_s:
                return
            await trio.sleep(POLL_S)

    async def _look_in_cluster(
        self, cluster: ClusterMember, resting: RestingSeries, directory: str, waited_s: float
    ) -> None:
        since_s = trio.current_time()
        with trio.move_on_at(since_s + LOOK_S - waited_s):  # the keeper must hear of a death first
            while cluster.replicas.marks.withholds_endings and not cluster.catalog.is_offline:  # noqa: ASYNC110
                await trio.sleep(POLL_S)
        if waited_s >= LOOK_S - MARK_S:
            return

        async def end_if_resting(scope: trio.CancelScope) -> None:
            if await resting.needs_no_keeper(directory):
                scope.cancel()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(end_if_resting, nursery.cancel_scope)
            await self._outlast_pauses(
                partial(self._look_with_keeper, cluster, directory, waited_s, since_s)
            )
            nursery.cancel_scope.cancel()

    async def _look_alone(self, directory: str) -> None:
        if (keeper := self._keeper) is None or is_aside(directory):
            return
        own, kernel, began_s = self._core.own_files, self._core.kernel, trio.current_time()
        while kernel.has_unreported_end() or keeper.site.endings(own.arena) != own.endings:  # noqa: ASYNC110
            await trio.sleep(poll_s(began_s))
        # the kernel may have walked into step_5/ by its cache
        group = keeper.book.group_of(directory)
        request = _look_into(directory_of(group.entry) if group else directory)
        while (answer := await self._coordinator.ask(request)) and answer.is_pending:  # noqa: ASYNC110
            await trio.sleep(poll_s(began_s))

    async def _look_with_keeper(
        self, cluster: ClusterMember, directory: str, waited_s: float, since_s: float
    ) -> bool:
        """Returns whether the keeper has confirmed that no recovery is pending."""
        request = _look_into(directory)
        answer, began_s, membership = None, trio.current_time(), cluster.names.membership
        members, is_certain = membership.members.keys(), False
        for limit_s in (LOOK_S, self._recovery_s):
            with trio.move_on_at(began_s + limit_s - waited_s), contextlib.suppress(CommandError):
                while await self._has_etcd(cluster) and self._may_look():
                    answer = await self._coordinator.ask(request)
                    if answer is not None and not answer.is_pending:
                        if answer.has_recovered:  # a cached directory may have moved aside
                            cluster.catalog.reader.expire()
                        return True
                    is_certain |= answer is not None and answer.is_certain
                    await trio.sleep(poll_s(began_s))
                return False
            # etcd renews all leases after an election, so a lost node may have left only now
            if not (is_certain or members - membership.members.keys() or self._missed_s >= since_s):
                break
        if cluster.names.is_held_up():
            return False
        log.warning("/%s: a recovery may be pending, but a process must go on", directory)
        if answer is None and not waited_s and (elected := self._coordinator.elected()) is not None:
            self._pause = elected.lease, trio.current_time() + LOOK_PAUSE_S
        return False

    async def _has_etcd(self, cluster: ClusterMember) -> bool:
        """Returns whether etcd answers. Waits once in an outage: a lost node may have been its leader."""
        membership = cluster.names.membership
        while not membership.is_reachable or cluster.catalog.is_offline:
            now_s = self._missed_s = trio.current_time()
            if self._had_etcd:
                self._had_etcd, self._outage_s = False, now_s
            if (
                now_s > self._outage_s + ELECTION_S
                or not membership.lease
                or membership.has_lapsed(0)
            ):
                return False
            await trio.sleep(POLL_S)
        self._had_etcd = True
        return True

    def _may_look(self) -> bool:
        """Returns whether the elected node may answer a look."""
        elected, (lease, until_s) = self._coordinator.elected(), self._pause
        if not self._coordinator.has_keeper():
            return False
        return elected is None or elected.lease != lease or trio.current_time() >= until_s


def _look_into(directory: str) -> LookRequest:
    return LookRequest(b"/".join(path_of_key(directory.rstrip("/")) or ()))
