"""The handler of wait.

Invariants:
- A wait that succeeds tells the keeper that the user has finished.
- It ends soon after its timeout, whatever does not answer.
"""

import contextlib
import math
import stat
from collections.abc import Awaitable, Callable

import msgspec
import trio

from fs.checkpoints.names import ASIDE
from fs.checkpoints.records import too_many_files
from fs.errors import FsError
from fs.fuse.exits import WRITE_BACK_S
from fs.threads import in_slices
from fs.types import ROOT_INO, Attr
from mount.node.commands.job import Job
from mount.node.commands.paths import files_below, key_of, walk
from mount.node.keeping import MARK_S
from mount.node.node import Node
from mount.node.reports.unreplicated import (
    find_unreplicated,
    first_reports,
    has_one_copy,
    replica_progress,
)
from mount.node.reports.unsaved import open_only_here
from mount.protocol.answers import MAX_LISTED, Notice, StoreProgress, UnsavedReport, WaitAnswer
from mount.protocol.errors import NoSuchFile
from mount.protocol.requests import WaitRequest
from replicator.cluster.names.model.content_versions import arena_of

POLL_S = 0.1
FEW_FILES = 16  # up to this many files are checked more often
ASK_AGAIN_S = 2.0  # another node may publish by then
# `wait` has this long after its timeout to list what is missing, and in all at least this long to ask the store
OVERTIME_S, MIN_WAIT_S = 4.0, 15.0
MANIFEST_S = 2.0
REJOIN_S = 2.0  # the elected node learns of the return of a node within this time
DEATH_S = 1.0  # the keeper learns of the death of a writer within this time

_Wait = Callable[[Node, WaitRequest, Job], Awaitable[WaitAnswer]]


async def do_wait(node: Node, request: WaitRequest, job: Job) -> WaitAnswer:
    """Waits until everything at or below a path is durable, or replicated."""
    wait: _Wait = _until_durable
    if node.core.resources.is_job and node.cluster is None and node.uploads is not None:
        # one script runs on any number of nodes, and a single one has its second copy in the store
        request = msgspec.structs.replace(request, until="durable")
    if request.until == "replicated":
        node.require_cluster()
        wait = _until_replicated
    elif not node.core.only_reads_store:
        node.require_uploads()
    began_s = trio.current_time()
    reason = "etcd, the store or the elected node has not answered in time"
    answer = _unconfirmed(request, reason)
    rights = None if node.cluster is None else node.cluster.names.metadata.rights
    with (
        trio.move_on_after(max(_timeout_s(request) + OVERTIME_S, MIN_WAIT_S)),
        rights.suspended() if rights else contextlib.nullcontext(),
    ):
        await _recall_logs(node, request.path)
        answer = await _after_other_writers(node, wait, request, job)
        if answer.timed_out or answer.unsaved:
            return answer
        await await_news_of_deaths(node)
        accepted = await node.keeping.accept(request.path)
        answer.has_too_many_files = accepted.has_too_many_files or _is_warned(node, request.path)
        if accepted.series and request.until == "durable":
            # the files are durable; this waits for the manifests, and for the deletions that they allow
            left_s = request.timeout_s and max(
                MANIFEST_S, request.timeout_s + began_s - trio.current_time()
            )
            await wait(node, msgspec.structs.replace(request, timeout_s=left_s), job)
    return answer


async def _recall_logs(node: Node, path: bytes) -> None:
    """Waits until all nodes have published the closed lines of the logs at or below a path."""
    while node.cluster is not None:
        attr, _ = await walk(node.vfs, path)
        with contextlib.suppress(FsError):  # a system call would give up
            await node.cluster.catalog.recall_logs(attr)
            return
        await trio.sleep(POLL_S)


async def await_news_of_deaths(node: Node) -> None:
    """Waits after the death of a writer. Otherwise the keeper would accept its interrupted save as finished."""
    with trio.move_on_after(WRITE_BACK_S + DEATH_S):
        while node.core.kernel.has_unreported_end():  # noqa: ASYNC110
            await trio.sleep(POLL_S / 20)
    own = node.core.own_files
    died_ns = max((ending.at_ns for ending in own.endings if ending.has_died), default=0)
    if 0 <= own.journal.now_ns() - died_ns < DEATH_S * 1e9:
        await trio.sleep(DEATH_S)


def _unconfirmed(request: WaitRequest, reason: str) -> WaitAnswer:
    unknown = UnsavedReport(key_of(request.path) or ".", 0, 0, "unconfirmed", reason)
    return WaitAnswer([unknown], 1, timed_out=True)


def _is_warned(node: Node, path: bytes) -> bool:
    """Returns whether the notes say that a run has too many files. Its keeper may be too busy to answer in time."""
    below = f"{key_of(path)}/".lstrip("/")
    homes = (home for home, text in node.keeping.notes.warnings if text == too_many_files())
    return any(home.startswith(below) or below.startswith(home) for home in homes)


def _timeout_s(request: WaitRequest) -> float:
    return math.inf if request.timeout_s is None else max(0.0, request.timeout_s)


async def _after_other_writers(
    node: Node, wait: _Wait, request: WaitRequest, job: Job
) -> WaitAnswer:
    """Runs `wait` once no other node has a checkpoint's file at or below its path open for writing."""
    began_s, timeout_s = trio.current_time(), request.timeout_s
    while keys := await node.keeping.open_elsewhere(key_of(request.path)):
        if timeout_s is not None:
            waited_s = trio.current_time() - began_s
            request = msgspec.structs.replace(request, timeout_s=max(0.0, timeout_s - waited_s))
            if waited_s > max(timeout_s, MARK_S):
                break
        await trio.sleep(POLL_S)
    answer = await wait(node, request, job)
    if not keys or answer.unsaved:
        return answer
    reports = [
        UnsavedReport(key, 0, 0, "writing", "it is open for writing on another node")
        for key in keys
    ]
    return WaitAnswer(reports[:MAX_LISTED], len(keys), timed_out=True)


async def _until_durable(node: Node, request: WaitRequest, job: Job) -> WaitAnswer:
    """Waits until everything at or below a path is durable, whichever nodes publish meanwhile."""
    await walk(node.vfs, request.path)
    if node.core.only_reads_store:
        return WaitAnswer()
    if node.cluster is None:
        return job.pass_on(await node.coordinator.require(request, job=job))
    deadline_s = trio.current_time() + _timeout_s(request)
    progress, cache = Notice(), node.cluster.names.metadata.cache
    job.report(lambda: progress)
    while True:
        left_s = max(0.0, deadline_s - trio.current_time())
        part = msgspec.structs.replace(request, timeout_s=min(left_s, ASK_AGAIN_S))
        was_unsent = len(cache) > 0
        was_lost = node.cluster.names.membership.has_lapsed(REJOIN_S)
        try:
            answer = await node.coordinator.require(part, left_s)
        except NoSuchFile:
            if not was_unsent:
                raise
            await walk(node.vfs, request.path)
            answer = WaitAnswer()  # `is_unsent` below turns it into an unconfirmed one
        request, answer.confirmed = msgspec.structs.replace(request, confirmed=answer.confirmed), ""
        if writing := open_only_here(node, key_of(request.path)):
            answer.unsaved[:0] = writing
            answer.unsaved_count += len(writing)
            answer.timed_out = True
        is_unsent = not answer.unsaved and (was_unsent or len(cache) > 0)
        if is_unsent:  # the publishing node cannot know these changes
            answer = _unconfirmed(request, "this node has changes that wait for etcd")
        elif was_lost and not answer.unsaved:  # it gives up files set aside that only this node has
            answer = _unconfirmed(request, "this node has lost its lease in etcd, and must rejoin")
        if not answer.timed_out or trio.current_time() >= deadline_s:
            return job.pass_on(answer)
        progress = answer.progress or StoreProgress()
        if writing:
            progress.writing = writing[0].key
        if writing or is_unsent or was_lost:
            await trio.sleep(POLL_S)


async def _until_replicated(node: Node, request: WaitRequest, job: Job) -> WaitAnswer:
    """Waits until as many live nodes as configured have each file at or below a path."""
    attr, _ = await walk(node.vfs, request.path)
    left: list[int] = []
    sent_before: dict[int, int] = {}
    job.report(lambda: replica_progress(node, left, sent_before))
    deadline_s = trio.current_time() + _timeout_s(request)
    inos = left = await _inodes_below(node, attr)
    while True:
        with trio.move_on_at(deadline_s):
            # polling, because it depends on members, replicas and files: there is no single event
            while left := await find_unreplicated(node, left):  # noqa: ASYNC110
                await trio.sleep(POLL_S if len(left) > FEW_FILES else POLL_S / 20)
        await node.copies.look_up(inos)  # a node may have died since it made its copy
        left = [ino async for ino in in_slices(inos) if node.copies.needs_replicas(ino)]
        if not left and _may_be_outdated(node, inos):
            if trio.current_time() >= deadline_s:
                return _unconfirmed(request, "without etcd, the files of other nodes are unknown")
            await trio.sleep_until(min(deadline_s, trio.current_time() + ASK_AGAIN_S))
            inos = left = await _inodes_below(node, (await walk(node.vfs, request.path))[0])
            continue
        if not left:
            single = [ino async for ino in in_slices(inos) if has_one_copy(node, ino)]
            return WaitAnswer(single_files=len(single))
        if trio.current_time() >= deadline_s:
            return WaitAnswer(first_reports(node, left), len(left), timed_out=True)


def _may_be_outdated(node: Node, inos: list[int]) -> bool:
    """Returns whether other nodes have written some of the files, and this node would not learn of their next ones."""
    names = node.require_cluster().names
    writers = (arena_of(attr.version) for attr in filter(None, map(node.core.index.attr, inos)))
    return names.lacks_etcd and any(arena != names.metadata.me.arena for arena in writers)


async def _inodes_below(node: Node, attr: Attr) -> list[int]:
    """Returns the inodes of the regular files at or below an inode. The root lacks those set aside."""
    if not stat.S_ISDIR(attr.mode):
        return [attr.ino] if stat.S_ISREG(attr.mode) else []
    skipped = (ASIDE.encode() + b"/",) if attr.ino == ROOT_INO else ()
    files = files_below(node.vfs, b"", attr, list_store=node.cluster is None)
    return [found.ino async for path, found in files if not path.startswith(skipped)]
