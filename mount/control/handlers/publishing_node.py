"""Handlers for a node of a cluster with an object store. One node publishes to it, and only that node knows all files.

Invariant: an answer about all files comes from a node that publishes before and after the command, and that knows every
change which was acknowledged before it. Otherwise there is no answer, and the command can be run again.
"""

from __future__ import annotations

import contextlib
import errno
import math
import stat
from collections.abc import Callable
from typing import Any

import msgspec
import trio

from fs.cache.manager import CacheManager
from fs.errors import CkptfsError, FsError
from fs.integrity.scrubber import Scrubber
from fs.metadata.object_table import StoredObject
from fs.posix.vfs import Vfs
from fs.storage.base import StoreError
from fs.storage.object_metadata import name_of_part
from fs.threads import run_in_thread
from fs.types import Attr
from fs.upload.durability import DURABLE, LOCAL, REMOTE, Durable
from mount.control.client import NO_SUCH_FILE, Answer, FileReport, Request
from mount.control.handlers.cluster import POLL_S, ClusterCommands
from mount.control.handlers.cluster_parts import ClusterParts
from mount.control.handlers.files import key_of
from mount.control.handlers.uploads import CONFIRM_S, UploadCommands
from mount.control.permissions import MOUNT_OWNER, Caller, caller
from mount.control.server import Job, answer_to, encoded, walk
from replicator.etcd import EtcdError
from replicator.transport.messages import RunCommand
from replicator.uploads.leader import Leader

# commands that the publishing node runs for other nodes: `publish_NAME` here, or else `do_NAME` of UploadCommands
FORWARDED = frozenset("unsaved persist policy retained restore wait fsync uploads states".split())
ANSWER_S = 60.0  # then another node may have been elected
RESTORE_S = 86_400.0  # creates all names of a checkpoint
MAX_FORWARDED = 8  # commands at the same time
WAIT_S = 2.0  # ask the publishing node again after this long: it may be another one
ELECTION_S = 5.0  # commands wait this long for a publishing node, for example in a new cluster
STATUS_S = 5.0  # `ckptfs status` waits at most this long for the publishing node
STATES_S = 2.0  # `ckptfs ls` waits at most this long for the publishing node
STATES_AT_ONCE = 200  # files in one message, which has at most 6 KiB


def _time_limit_s(request: Request) -> float:
    return RESTORE_S if request.command == "restore" else ANSWER_S


class NotPublishing(CkptfsError):
    """No node publishes now, or it does not answer."""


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
        is_clean: Callable[[int], bool],
    ) -> None:
        super().__init__(vfs, cache, scrubber, cluster)
        self._durable = durability
        self._is_clean = is_clean
        self._leader = leader
        self._problem = ""  # why the last status lacks the uploads of other nodes
        self._upload_commands = uploads
        self._limiter = trio.CapacityLimiter(MAX_FORWARDED)
        self._restoring = trio.Lock()

    # running commands on the publishing node

    async def _run(self, request: Request, user: Caller) -> Answer:
        """Runs a command for a user. The answer names only files that the user may see. Raises NotPublishing."""
        answer = None
        with trio.move_on_after(_time_limit_s(request)):
            here = self._leader.is_here
            answer = await (self._run_here(request) if here else self._ask(request, user))
        if answer is None:
            node = self._leader.node
            reason = f"node {node} does not answer" if node else "there is none"
            raise NotPublishing(
                f"only the node that publishes to the object store knows this, and {reason}; try again"
            )
        return self._hide_names(answer) if here else answer

    def _hide_names(self, answer: Answer) -> Answer:
        """Returns an answer of this node without the names that the caller may not see."""
        if caller.get().is_manager:
            return answer
        return msgspec.json.decode(encoded(answer, self._vfs.index), type=Answer)

    async def _run_here(self, request: Request) -> Answer | None:
        term = self._leader.term
        try:
            await self._cluster.metadata.catch_up()
        except EtcdError:
            return None
        job = Job(self._vfs.index)
        handler = getattr(self, f"publish_{request.command}", None)
        handler = handler or getattr(self._upload_commands, f"do_{request.command}")
        answer = await answer_to(handler(request, job))
        if answer.timed_out:
            answer.progress = job.progress()
        return answer if self._leader.is_here and self._leader.term == term else None

    async def _ask(self, request: Request, user: Caller) -> Answer | None:
        if self._leader.node in ("", self._cluster.node):
            return None  # none is elected, or this node is, but does not know all files yet
        try:
            data = await run_in_thread(
                self._cluster.peers.run_command,
                self._leader.node,
                msgspec.json.encode(request),
                user.uid,
                tuple(user.groups),
                _time_limit_s(request),
                limiter=self._limiter,
                abandon_on_cancel=True,
            )
        except StoreError:
            return None
        return msgspec.json.decode(data, type=Answer)

    async def run_for_peer(self, message: RunCommand) -> bytes | None:
        request = msgspec.json.decode(message.command, type=Request)
        if not self._leader.is_here or request.command not in FORWARDED:
            return None
        # each connection of a node has its own task
        caller.set(Caller(message.uid, frozenset(message.groups)))
        answer = await self._run_here(request)
        return None if answer is None else encoded(answer, self._vfs.index)

    # status

    def warnings(self) -> list[str]:
        problem = [self._problem] if self._problem else []
        return problem + self._upload_commands.warnings() + super().warnings()

    async def do_verify(self, request: Request, job: Job) -> Answer:
        if request.source == "peers":
            return await super().do_verify(request, job)
        return await self._upload_commands.do_verify(request, job)

    def status(self) -> dict[str, Any]:
        return self._upload_commands.status() | {"publishing_node": self._leader.node}

    async def upload_status(self) -> dict[str, Any] | None:
        """Returns the section "durable" of the status, with the uploads of all nodes."""
        answer = Answer()
        problem = ""
        if not self._leader.is_here:
            problem = (
                "the publishing node does not answer, so the uploads of other nodes are unknown"
            )
            with trio.move_on_after(STATUS_S), contextlib.suppress(NotPublishing):
                answer = await self._run(Request("uploads"), caller.get())
                problem = ""
        self._problem = problem
        return self.status() | answer.status

    async def publish_uploads(self, request: Request, job: Job) -> Answer:
        """Returns the uploads of the whole cluster, for the status of another node."""
        return Answer(status=self._upload_commands.uploads())

    async def add_upload_states(self, reports: list[FileReport]) -> None:
        """Asks the publishing node about files that are not durable. Without an answer, their state stays "local"."""
        inodes = self._cluster.metadata.inodes
        waiting = {str(inodes.ino(each.ino)): each for each in reports if each.store == LOCAL}
        if self._leader.is_here or not waiting:
            return
        numbers = list(waiting)
        with trio.move_on_after(STATES_S), contextlib.suppress(NotPublishing):
            for start in range(0, len(numbers), STATES_AT_ONCE):
                part = ",".join(numbers[start : start + STATES_AT_ONCE])
                answer = await self._run(Request("states", part.encode()), MOUNT_OWNER)
                for number, (store, since_ns) in answer.status.items():
                    waiting[number].store, waiting[number].since_ns = store, since_ns

    async def publish_states(self, request: Request, job: Job) -> Answer:
        """Returns the upload states of files, and since when they wait. The path holds their inode numbers."""
        states = {}
        for number in request.path.decode().split(","):
            attr = self._vfs.index.attr(self._cluster.metadata.inodes.node(int(number)))
            if attr is not None:
                found = self._upload_commands.copies_of(attr)
                states[number] = found["store"], found["since_ns"]
        return Answer(status=states)

    # commands that need to know all files

    async def _ask_publisher(self, request: Request, job: Job) -> Answer:
        answer = await self._run_until(trio.current_time() + ELECTION_S, request, caller.get())
        if request.command == "unsaved" and request.after_cookie <= 0:
            self._add_open_files(key_of(request.path), answer)
        caller.set(MOUNT_OWNER)  # the answer names nothing that the user may not see
        return answer

    do_persist = do_policy = do_retained = do_restore = do_unsaved = _ask_publisher

    async def persist(self, key: str) -> None:
        """Asks the publishing node to upload everything at or below a key. Raises FsError EIO."""
        request = Request("persist", b"/".join(map(name_of_part, key.split("/"))))
        try:
            answer = await self._run_until(trio.current_time() + ELECTION_S, request, MOUNT_OWNER)
        except NotPublishing as error:
            raise FsError(errno.EIO, str(error)) from None
        # a new file that is still open has no version to upload, and other nodes do not know it
        if answer.error and not answer.error.startswith(NO_SUCH_FILE):
            raise FsError(errno.EIO, answer.error)

    async def publish_persist(self, request: Request, job: Job) -> Answer:
        """Uploads files now. If this node dies first, the next publishing node uploads them."""
        answer = await self._upload_commands.do_persist(request, job)
        await self._leader.requests.record()
        return answer

    async def publish_restore(self, request: Request, job: Job) -> Answer:
        """Restores one path at a time: a user may repeat a command that is still running here."""
        async with self._restoring:
            return await self._upload_commands.do_restore(request, job)

    def _add_open_files(self, key: str, answer: Answer) -> str:
        """Adds the files that are open for writing here, which other nodes do not know. Returns the first, or ""."""
        reports = [] if self._leader.is_here else self._upload_commands.open_file_reports(key)
        if reports and not answer.error:
            answer.timed_out = True
            answer.unsaved = self._hide_names(Answer(unsaved=reports)).unsaved + answer.unsaved
            counts = {"unsaved": 0, "skipped": 0} | answer.counts
            answer.counts = counts | {"unsaved": counts["unsaved"] + len(reports)}
        return reports[0].key if reports else ""

    async def _run_until(self, deadline_s: float, request: Request, user: Caller) -> Answer:
        """Like `_run`, but tries again if no node publishes, until the deadline."""
        while True:
            try:
                return await self._run(request, user)
            except NotPublishing:
                if trio.current_time() >= deadline_s:
                    raise
                await trio.sleep(POLL_S)

    async def do_wait(self, request: Request, job: Job) -> Answer:
        """Waits until everything at or below a path is durable, whichever nodes publish meanwhile."""
        if request.until == "replicated":
            return await super().do_wait(request, job)
        user, key = caller.get(), key_of(request.path)
        await walk(self._vfs, request.path)
        timeout_s = math.inf if request.timeout_s is None else max(0.0, request.timeout_s)
        deadline_s = trio.current_time() + timeout_s
        while True:
            left_s = max(0.0, deadline_s - trio.current_time())
            part = msgspec.structs.replace(request, timeout_s=min(left_s, WAIT_S))
            answer = await self._run_until(deadline_s, part, user)
            writing = self._add_open_files(key, answer)
            if not answer.timed_out or not left_s:
                caller.set(MOUNT_OWNER)  # the answer names nothing that the user may not see
                return answer
            progress = answer.progress | ({"writing": writing} if writing else {})
            job.report(lambda found=progress: found)  # type: ignore[misc]
            if writing:
                await trio.sleep(POLL_S)

    async def until_durable(self, ino: int) -> None:
        """Waits in fsync(2) until a file is durable. Raises FsError EIO."""
        request = Request("fsync", b"%d" % self._cluster.metadata.inodes.ino(ino))
        while True:
            deadline_s = trio.current_time() + self._durable.refused_s
            try:
                answer = await self._run_until(deadline_s, request, MOUNT_OWNER)
            except NotPublishing as error:
                raise FsError(errno.EIO, str(error)) from None
            if answer.error:
                raise FsError(errno.EIO, answer.error)
            if not answer.timed_out:
                return

    async def publish_fsync(self, request: Request, job: Job) -> Answer:
        """Waits at most WAIT_S until a file is durable. The path holds its inode number."""
        ino = self._cluster.metadata.inodes.node(int(request.path))
        with trio.move_on_after(WAIT_S) as scope:
            await self._durable.until_durable(ino)
        return Answer(timed_out=scope.cancelled_caught)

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
        return DURABLE if self._is_clean(attr.ino) else super().state_of(attr)

    def copies_of(self, attr: Attr) -> dict[str, Any]:
        return self._upload_commands.copies_of(attr) | super().copies_of(attr)

    def _is_replicated(self, ino: int) -> bool:
        attr = self._vfs.index.attr(ino)
        if attr is None or self._vfs.open_files.has_writers(ino):
            return super()._is_replicated(ino)
        is_durable = self._durable.transfer.objects.is_durable(ino, attr.version)
        return is_durable or super()._is_replicated(ino)

    async def do_drain(self, request: Request, job: Job) -> Answer:
        if request.until == "confirmed":
            await self._confirm_last_copies()
        return await super().do_drain(request, job)

    async def _confirm_last_copies(self) -> None:
        """Asks the object store if it has the files that no other node has. Raises Unconfirmed without an answer."""
        transfer, locations = self._durable.transfer, self._cluster.locations

        def is_last(found: StoredObject) -> bool:
            attr = transfer.index.attr(found.ino)
            others = set(locations.live(found.ino)) - {self._cluster.node}
            return attr is not None and bool(attr.cached) and not others

        deadline_s = trio.current_time() + CONFIRM_S
        missing = await self._upload_commands.missing(
            lambda: [found for found in transfer.objects.all() if is_last(found)], deadline_s
        )
        with trio.move_on_at(deadline_s):
            # the check reports missing objects to the publishing node, then deletes this node's records of them
            while any(transfer.objects.get(key) for key in missing):  # noqa: ASYNC110
                await trio.sleep(POLL_S)
