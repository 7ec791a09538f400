"""Handlers for a node of a cluster with an object store. One node publishes to it, and only that node knows all files.

Invariant: an answer about all files comes from a node that publishes before and after the command, and that knows every
change which was acknowledged before it. Otherwise there is no answer, and the command can be run again.
"""

from __future__ import annotations

import contextlib
import errno
import math
import stat
from typing import Any, cast

import msgspec
import trio

from fs.cache.manager import CacheManager
from fs.errors import FsError
from fs.integrity.scrubber import Scrubber
from fs.integrity.verifier import CopyStates
from fs.metadata.object_table import StoredObject
from fs.posix.vfs import Vfs
from fs.storage.object_metadata import name_of_part
from fs.types import Attr
from fs.upload.durability import DURABLE, LOCAL, REMOTE, Durable
from mount.control.commands import FORWARDED, ToPublisher
from mount.control.forwarding import Forwarder, retry_advice
from mount.control.handlers.cluster import POLL_S, ClusterCommands
from mount.control.handlers.cluster_parts import ClusterParts
from mount.control.handlers.uploads import CONFIRM_S, UploadCommands
from mount.control.job import Job, outcome_of
from mount.control.paths import key_of, walk
from mount.protocol.answers import (
    DrainAnswer,
    FileReport,
    FsyncAnswer,
    Notice,
    PersistAnswer,
    ProcessedFiles,
    RestoreAnswer,
    StatesAnswer,
    StatusAnswer,
    StoreProgress,
    UnsavedAnswer,
    UnsavedReport,
    WaitAnswer,
)
from mount.protocol.errors import CommandError, NoElectedNode, NoSuchFile
from mount.protocol.permissions import MOUNT_OWNER, Caller, caller, hide_names
from mount.protocol.requests import (
    AnswerT,
    DrainRequest,
    FsyncRequest,
    PersistRequest,
    Request,
    RestoreRequest,
    StatesRequest,
    UnsavedRequest,
    UploadsRequest,
    VerifyRequest,
    WaitRequest,
)
from replicator.etcd import EtcdError
from replicator.uploads.leader import Leader

WAIT_S = 2.0  # ask the publishing node again after this long: it may be another one
ELECTION_S = 5.0  # commands wait this long for a publishing node, for example in a new cluster
STATUS_S = 5.0  # `ckptfs status` waits at most this long for the publishing node
STATUS_ELECTION_S = 3.0  # and this long for the end of an election
STATES_S = 2.0  # `ckptfs ls` waits at most this long for the publishing node
STATES_AT_ONCE = 200  # files in one message, which has at most 6 KiB


class ClusterUploadCommands(ClusterCommands):
    """Handlers for a node of a cluster with an object store."""

    def __init__(
        self,
        vfs: Vfs,
        cache: CacheManager,
        scrubber: Scrubber,
        cluster: ClusterParts,
        *,
        leader: Leader,
        uploads: UploadCommands,
        durability: Durable,
        copies: CopyStates,
    ) -> None:
        super().__init__(vfs, cache, scrubber, cluster)
        self._durable = durability
        self._copies = copies
        self._leader = leader
        self._problem = ""  # why the last status lacks the uploads of other nodes
        self.uploads = uploads
        self._forwarder = Forwarder(cluster.peers)
        self._restoring = trio.Lock()

    # running commands on the publishing node

    async def _run(self, request: Request[AnswerT], user: Caller) -> AnswerT:
        """Runs a command for a user. The answer names only files that the user may see. Raises CommandError."""
        answer = None
        here = self._leader.is_here
        with trio.move_on_after(FORWARDED[type(request)].limit_s):
            answer = await (self.run_if_elected(request) if here else self._ask(request, user))
        if answer is None:
            node = self._leader.node
            reason = f"node {node} does not answer" if node else "there is none"
            raise NoElectedNode(
                f"only the node that publishes to the object store knows this, and {reason}; "
                + retry_advice(request, user)
            )
        return hide_names(answer, self._vfs.index) if here else answer

    async def run_if_elected(self, request: Request[AnswerT]) -> AnswerT | None:
        term, forwarding = self._leader.term, FORWARDED[type(request)]
        assert isinstance(forwarding, ToPublisher)
        if not self._leader.is_here:
            return None
        try:
            await self._cluster.metadata.catch_up()
        except EtcdError:
            return None
        outcome = await outcome_of(forwarding.handler(self)(request, Job()))
        if self._leader.term != term or not self._leader.is_here:
            return None
        if isinstance(outcome, CommandError):
            raise outcome
        return cast(AnswerT, outcome)

    async def _ask(self, request: Request[AnswerT], user: Caller) -> AnswerT | None:
        if self._leader.node in ("", self._cluster.node):
            return None  # none is elected, or this node is, but does not know all files yet
        return await self._forwarder.ask(self._leader.node, request, user)

    # status

    def warnings(self) -> list[str]:
        problem = [self._problem] if self._problem else []
        return problem + self.uploads.warnings() + super().warnings()

    async def do_verify(self, request: VerifyRequest, job: Job) -> ProcessedFiles:
        if request.source == "peers":
            return await super().do_verify(request, job)
        return await self.uploads.do_verify(request, job)

    def status(self) -> dict[str, Any]:
        return self.uploads.status() | {"publishing_node": self._leader.node}

    async def upload_status(self) -> dict[str, Any] | None:
        """Returns the section "durable" of the status, with the uploads of all nodes."""
        uploads, problem = {}, ""
        if not self._leader.is_here:
            # an election is no problem, so wait for its end, unless an earlier status has waited in vain
            may_end = not self._problem and not self._cluster.metadata.catalog.is_offline
            deadline_s = trio.current_time() + (STATUS_ELECTION_S if may_end else 0.0)
            answer = None
            with trio.move_on_after(STATUS_S), contextlib.suppress(CommandError):
                answer = await self._run_until(deadline_s, UploadsRequest(), caller.get())
            if answer is None:
                problem = f"{self._why_unanswered()}, so the uploads of other nodes are unknown"
            else:
                uploads = answer.status
        self._problem = problem
        is_known = not problem and not self._cluster.metadata.catalog.is_offline
        return self.status() | uploads | {"is_known": is_known}

    def _why_unanswered(self) -> str:
        if not self._leader.node:
            return "no publishing node is elected yet"
        if self._leader.node == self._cluster.node:
            return "this node is elected to publish, but has not read all names from etcd yet"
        return "the publishing node does not answer"

    async def publish_uploads(self, request: UploadsRequest, job: Job) -> StatusAnswer:
        """Returns the uploads of the whole cluster, for the status of another node."""
        return StatusAnswer(self.uploads.uploads())

    async def add_upload_states(self, reports: list[FileReport]) -> None:
        """Asks the publishing node about files that are not durable. Without an answer, their state stays "local"."""
        inodes = self._cluster.metadata.inodes
        waiting = {inodes.ino(each.ino): each for each in reports if each.store == LOCAL}
        if self._leader.is_here or not waiting:
            return
        numbers = list(waiting)
        with trio.move_on_after(STATES_S), contextlib.suppress(CommandError):
            for start in range(0, len(numbers), STATES_AT_ONCE):
                part = numbers[start : start + STATES_AT_ONCE]
                answer = await self._run(StatesRequest(part), MOUNT_OWNER)
                for number, (store, since_ns) in answer.states.items():
                    waiting[number].store, waiting[number].since_ns = store, since_ns

    async def publish_states(self, request: StatesRequest, job: Job) -> StatesAnswer:
        """Returns the upload states of files, and since when they wait."""
        states = {}
        for number in request.inos:
            attr = self._vfs.index.attr_by_number(number)
            if attr is not None:
                found = self.uploads.copies_of(attr)
                states[number] = found["store"], found["since_ns"]
        return StatesAnswer(states)

    # commands that need to know all files

    async def _ask_publisher(self, request: Request[AnswerT], job: Job) -> AnswerT:
        deadline_s = trio.current_time() + ELECTION_S
        return job.pass_on(await self._run_until(deadline_s, request, caller.get()))

    do_persist = do_policy = do_retained = do_restore = _ask_publisher

    async def do_unsaved(self, request: UnsavedRequest, job: Job) -> UnsavedAnswer:
        answer = await self._ask_publisher(request, job)
        if request.after_cookie <= 0 and not request.name:
            answer.unsaved[:0] = self._open_files(key_of(request.path))
        return answer

    async def persist(self, key: str) -> None:
        """Asks the publishing node to upload everything at or below a key. Raises FsError EIO."""
        request = PersistRequest(b"/".join(map(name_of_part, key.split("/"))))
        try:
            await self._run_until(trio.current_time() + ELECTION_S, request, MOUNT_OWNER)
        except NoSuchFile:
            pass  # a new file that is still open has no version to upload, and other nodes do not know it
        except CommandError as error:
            raise FsError(errno.EIO, str(error)) from None

    async def publish_persist(self, request: PersistRequest, job: Job) -> PersistAnswer:
        """Uploads files now. If this node dies first, the next publishing node uploads them."""
        answer = await self.uploads.do_persist(request, job)
        await self._leader.requests.record()
        return answer

    async def publish_restore(self, request: RestoreRequest, job: Job) -> RestoreAnswer:
        """Restores one path at a time: a user may repeat a command that is still running here."""
        async with self._restoring:
            return await self.uploads.do_restore(request, job)

    def _open_files(self, key: str) -> list[UnsavedReport]:
        """Returns the files that are open for writing here, unless the publishing node knows them. Hides names."""
        reports = [] if self._leader.is_here else self.uploads.open_file_reports(key)
        return hide_names(UnsavedAnswer(reports), self._vfs.index).unsaved

    async def _run_until(
        self, deadline_s: float, request: Request[AnswerT], user: Caller
    ) -> AnswerT:
        """Like `_run`, but tries again if no node publishes, until the deadline."""
        while True:
            try:
                return await self._run(request, user)
            except NoElectedNode:
                if trio.current_time() >= deadline_s:
                    raise
                await trio.sleep(POLL_S)

    async def do_wait(self, request: WaitRequest, job: Job) -> WaitAnswer:
        """Waits until everything at or below a path is durable, whichever nodes publish meanwhile."""
        if request.until == "replicated":
            return await super().do_wait(request, job)
        user, key = caller.get(), key_of(request.path)
        await walk(self._vfs, request.path)
        timeout_s = math.inf if request.timeout_s is None else max(0.0, request.timeout_s)
        deadline_s = trio.current_time() + timeout_s
        progress = Notice()
        job.report(lambda: progress)
        while True:
            left_s = max(0.0, deadline_s - trio.current_time())
            part = msgspec.structs.replace(request, timeout_s=min(left_s, WAIT_S))
            answer = await self._run_until(deadline_s, part, user)
            if writing := self._open_files(key):
                answer.unsaved[:0] = writing
                answer.unsaved_count += len(writing)
                answer.timed_out = True
            if not answer.timed_out or trio.current_time() >= deadline_s:
                return job.pass_on(answer)
            progress = answer.progress or StoreProgress()
            if writing:
                progress.writing = writing[0].key
                await trio.sleep(POLL_S)

    async def publish_wait(self, request: WaitRequest, job: Job) -> WaitAnswer:
        """Waits for uploads. Notices are not forwarded, so the answer after a timeout has the progress."""
        answer = await self.uploads.do_wait(request, job)
        if answer.timed_out and isinstance(progress := job.progress(), StoreProgress):
            answer.progress = progress
        return answer

    async def until_durable(self, ino: int) -> None:
        """Waits in fsync(2) until a file is durable. Raises FsError EIO."""
        request = FsyncRequest(self._cluster.metadata.inodes.ino(ino))
        while True:
            deadline_s = trio.current_time() + self._durable.refused_s
            try:
                answer = await self._run_until(deadline_s, request, MOUNT_OWNER)
            except CommandError as error:
                raise FsError(errno.EIO, str(error)) from None
            if not answer.timed_out:
                return

    async def publish_fsync(self, request: FsyncRequest, job: Job) -> FsyncAnswer:
        """Waits at most WAIT_S until a file is durable."""
        ino = self._cluster.metadata.inodes.node(request.ino)
        with trio.move_on_after(WAIT_S) as scope:
            await self._durable.until_durable(ino)
        return FsyncAnswer(timed_out=scope.cancelled_caught)

    def state_of(self, attr: Attr) -> str:
        """Returns the state of a file as one word: "durable", or a state of a cluster without an object store.

        durable: in the object store, and in some node's memory. remote: only in the object store, or only on other
        nodes and not durable yet.
        """
        if not stat.S_ISREG(attr.mode) or self._vfs.open_files.has_writers(attr.ino):
            return super().state_of(attr)
        transfer = self._durable.transfer
        if not transfer.objects.is_durable(attr.ino, attr.version):
            return super().state_of(attr)
        if not attr.cached and not self._cluster.locations.live(attr.ino):
            return REMOTE
        return DURABLE if self._copies.is_clean(attr.ino) else super().state_of(attr)

    def copies_of(self, attr: Attr) -> dict[str, Any]:
        return self.uploads.copies_of(attr) | super().copies_of(attr)

    def _is_replicated(self, ino: int) -> bool:
        attr = self._vfs.index.attr(ino)
        if attr is None or self._vfs.open_files.has_writers(ino):
            return super()._is_replicated(ino)
        is_durable = self._durable.transfer.objects.is_durable(ino, attr.version)
        return is_durable or super()._is_replicated(ino)

    async def do_drain(self, request: DrainRequest, job: Job) -> DrainAnswer:
        if request.confirm:
            await self._confirm_last_copies()
        return await super().do_drain(request, job)

    def _drain_progress(self, sent_before: dict[int, int]) -> Notice:
        if self._leader.is_here and self._leader.is_draining:
            return self.uploads.progress()  # no node stays, so the files go to the object store
        return super()._drain_progress(sent_before)

    async def _confirm_last_copies(self) -> None:
        """Asks the object store if it has the files that no other node has. Raises Unconfirmed without an answer."""
        transfer, locations = self._durable.transfer, self._cluster.locations

        def is_last(found: StoredObject) -> bool:
            attr = transfer.index.attr(found.ino)
            others = set(locations.live(found.ino)) - {self._cluster.node}
            return attr is not None and bool(attr.cached) and not others

        deadline_s = trio.current_time() + CONFIRM_S
        missing = await self.uploads.missing(
            lambda: [found for found in transfer.objects.all() if is_last(found)], deadline_s
        )
        with trio.move_on_at(deadline_s):
            # the check reports missing objects to the publishing node, then deletes this node's records of them
            while any(transfer.objects.get(key) for key in missing):  # noqa: ASYNC110
                await trio.sleep(POLL_S)
