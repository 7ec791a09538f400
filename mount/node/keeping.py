"""The keeper, as each node sees it: its notes, the open writers, and the waits for its recoveries.

Invariant: a process that looks into a directory waits until no recovery is pending there, however long that takes.
Commands and the start of a mount have time limits.
"""

import contextlib
import errno
import logging
import math
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING

import trio

from fs.checkpoints.aside import is_aside
from fs.checkpoints.kinds import LOG, OF_SAVE, kind_of
from fs.checkpoints.names import recognise
from fs.checkpoints.records import Editor, KeeperNotes, OpenWriter
from fs.errors import FsError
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
from replicator.cluster.etcd import EtcdError
from replicator.saves.keeper import Keeper

if TYPE_CHECKING:
    from mount.node.cluster.member import ClusterMember

log = logging.getLogger("ckptfs.keeper")

FOLLOW_S = 30.0  # the longest wait of a command for a recovery on a single mount
RECOVERY_LEASES, RECOVERY_MARGIN_S = 3, 10.0
GRACE_LEASES = 1.5  # the lease of a dead node ends within one
MARKS_S = PROGRESS_S = 2.0
MARK_S = 0.5  # the mark of a closed file disappears within this time
LOOK_S = DEAD_AFTER_S + 5.0  # the usual wait for the verdict on a silent node, and the recovery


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
            # The kernel caches the names of a single mount, so its first looks would not wait.
            while self._cluster is None and self._keeper and not self._keeper.book.has_followed:
                await self._keeper.book.progress.next.wait()
            nursery.cancel_scope.cancel()

    async def look(self, directory: str) -> None:
        """Waits until a job finds a whole save in a directory. Raises FsError after a timeout that the user has set."""

        async def warn() -> None:
            await trio.sleep(LOOK_S)
            text = "/%s: a process waits until a recovery has ended, or its nodes answer"
            log.warning(text, directory)

        with trio.move_on_after(self._core.patience.lookup_timeout_s) as waiting:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(warn)
                if self._cluster is None or self._resting is None:
                    await self._look_alone(directory)
                else:
                    await self._look_in_cluster(self._cluster, self._resting, directory)
                nursery.cancel_scope.cancel()
        if waiting.cancelled_caught:
            raise FsError(errno.EIO, f"the recovery of /{directory} has not ended")

    async def _look_in_cluster(
        self, cluster: ClusterMember, resting: RestingSeries, directory: str
    ) -> None:
        cluster.replicas.job_failures.note_callers()
        if is_aside(directory) or cluster.names.book.grouping.place(directory)[1] is not None:
            return  # the process has passed the directory of its series
        metadata = cluster.names.metadata

        async def end_if_resting(scope: trio.CancelScope) -> None:
            if await resting.needs_no_keeper(directory):
                scope.cancel()

        while True:
            with contextlib.suppress(EtcdError):  # the call gets the error by itself
                await metadata.hard_mount.until_online(trio.current_time())
            settled_ns = metadata.settled_ns
            with trio.move_on_after(LOOK_S):  # the keeper must hear of a death first
                while cluster.replicas.marks.withholds_endings and not cluster.catalog.is_offline:  # noqa: ASYNC110
                    await trio.sleep(POLL_S)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(end_if_resting, nursery.cancel_scope)
                if await self._until_none_pending(directory):
                    cluster.catalog.reader.expire()  # a cached directory may have moved aside
                nursery.cancel_scope.cancel()
            # A recovery begins only after an outage.
            if settled_ns == metadata.settled_ns and not cluster.names.lacks_etcd:
                return
            await trio.sleep(POLL_S)

    async def _look_alone(self, directory: str) -> None:
        if (keeper := self._keeper) is None or is_aside(directory):
            return
        own, kernel, began_s = self._core.own_files, self._core.kernel, trio.current_time()
        while kernel.has_unreported_end() or keeper.site.endings(own.arena) != own.endings:  # noqa: ASYNC110
            await trio.sleep(poll_s(began_s))
        # the kernel may have walked into step_5/ by its cache
        group = keeper.book.group_of(directory)
        await self._until_none_pending(directory_of(group.entry) if group else directory)

    async def _until_none_pending(self, directory: str) -> bool:
        """Asks the keeper until it answers that no recovery is pending. Returns whether one has just ended."""
        request = LookRequest(b"/".join(path_of_key(directory.rstrip("/")) or ()))
        began_s = trio.current_time()
        while True:
            with contextlib.suppress(CommandError):
                answer = await self._coordinator.ask(request)
                if answer is not None and not answer.is_pending:
                    return answer.has_recovered
            await trio.sleep(poll_s(began_s))
