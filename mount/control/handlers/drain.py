"""The handler of drain: copies or uploads the files that only this node has.

Invariants:
- While a drain runs, rules do not delay uploads; they do again when the last drain ends or gives up. Files that a rule
  excludes are not uploaded by a drain.
- The drain of the last node tells the keeper that all users have finished. That of a supervisor which stops does not.
"""

import math
from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

import msgspec
import trio

from fs.metadata.object_table import StoredObject
from mount.control.handlers.wait import await_news_of_deaths
from mount.node.commands.job import Job, outcome_of
from mount.node.node import Node
from mount.node.reports.status import upload_status
from mount.node.reports.unreplicated import first_reports, replica_progress
from mount.node.reports.unsaved import (
    CONFIRM_S,
    Unconfirmed,
    missing_objects,
    report_change,
    store_progress,
    summarize_unsaved,
)
from mount.node.uploads import Uploads
from mount.protocol.answers import MAX_LISTED, DrainAnswer, Notice, StoreProgress, UnsavedReport
from mount.protocol.errors import CommandError
from mount.protocol.requests import DrainRequest

if TYPE_CHECKING:
    from mount.node.cluster.member import ClusterMember

RETRY_S = 2.0  # during a drain, failed uploads are retried this often
POLL_S = 0.1
CLOSE_S = 10.0  # at a mount's end, uploads wait this long for the close of a file
UNELECTED_S = 30.0  # a cluster that stops waits this long for an elected node
LOOK_S = 0.25  # between two questions to the elected node
MAX_NAMED = 5000  # journald drops the lines of a service beyond 10,000 in 30 s


async def do_drain(node: Node, request: DrainRequest, job: Job) -> DrainAnswer:
    node.require_cache()
    await await_news_of_deaths(node)
    if (cluster := node.cluster) is not None and cluster.handover.has_staying_nodes():
        return await _drain(node, request, job)
    await node.keeping.accept(b"")
    answer = await _drain(node, request, job)
    if answer.timed_out:
        return answer
    if (accepted := await node.keeping.accept(b"")).series:
        # the keeper has heard of a change or an exit only during the uploads
        answer = await _drain(node, request, job)
        accepted = await node.keeping.accept(b"") if accepted.undeleted else accepted
    answer.undeleted = accepted.undeleted
    return answer


async def drain_before_exit(node: Node, timeout_s: float | None) -> DrainAnswer:
    """Drains a mount that is about to end, maybe with its machine. The answer names up to `MAX_NAMED` changes."""
    await node.vfs.writing.catch_up()
    answer = None
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_give_up_on_open_files, node, nursery.cancel_scope)
        answer = await _drain(node, DrainRequest(timeout_s=timeout_s), Job(), is_exit=True)
        nursery.cancel_scope.cancel()
    if answer is None:
        answer = await _drain(node, DrainRequest(timeout_s=0.0), Job(), is_exit=True)
    if answer.unsaved_count > MAX_LISTED:
        named = {each.key: each for each in [*await _unsaved_changes(node), *answer.unsaved]}
        answer.unsaved = list(named.values())
    return answer


async def _give_up_on_open_files(node: Node, drain: trio.CancelScope) -> None:
    """Cancels a single mount's drain that waits only for a close. A cluster's drain never waits for one."""
    if node.cluster is not None or node.uploads is None:
        return
    idle_s, written = 0.0, 0
    while idle_s < CLOSE_S:
        await trio.sleep(RETRY_S)
        status = upload_status(node)
        is_idle = _is_idle(status, written)
        idle_s = idle_s + RETRY_S if is_idle and node.core.open_files.writing_inodes() else 0.0
        written = status["written_objects"]
    drain.cancel()


def _is_idle(status: Mapping[str, Any], written_before: int) -> bool:
    """Returns whether no upload is running or failing, and none has ended since an earlier status."""
    is_busy = status["uploading_count"] or status["trouble_count"] or status["awaits_store"]
    return not is_busy and status["written_objects"] == written_before


async def _until_published(node: Node, cluster: ClusterMember) -> None:
    """Waits while no node stays, and the elected node has uploads. Renames, symlinks and empty files are only in etcd.

    Every node waits, because any of them may be elected next. The upload of a lost file never begins, so this
    also ends when the uploads stand still.
    """
    moved_s, written, is_confirmed = trio.current_time(), 0, False
    while node.uploads is not None and not cluster.handover.has_staying_nodes():
        await cluster.handover.hurry_uploads()
        status: dict[str, Any] = {**upload_status(node), **await node.coordinator.ask_for_uploads()}
        if node.coordinator.problem:
            if trio.current_time() > moved_s + UNELECTED_S:
                return
        elif not status["pending_objects"]:
            if is_confirmed:
                return
            # an object that another program has deleted is uploaded again while a node still has it
            await node.copies.confirm_checkpoints(b"")
            is_confirmed = True
        elif not _is_idle(status, written):
            moved_s, written = trio.current_time(), status["written_objects"]
        elif trio.current_time() > moved_s + CLOSE_S:
            return
        await trio.sleep(LOOK_S)


def uploads_last(node: Node) -> bool:
    """Returns whether this node's uploads are the last, so that all changes which the store lacks may be lost."""
    is_alone = node.cluster is None or not node.cluster.handover.has_staying_nodes()
    return is_alone and node.uploads is not None and node.coordinator.is_publisher


async def _unsaved_changes(node: Node) -> list[UnsavedReport]:
    reports = []
    if uploads_last(node):
        page = await node.require_uploads().durability.unsaved_page("", 0, MAX_NAMED)
        reports += [report_change(node, change) for _, change in page]
    inos = [] if node.cluster is None else node.cluster.handover.left()[:MAX_NAMED]
    return reports + [report for ino in inos for report in first_reports(node, [ino])]


async def _drain(
    node: Node, request: DrainRequest, job: Job, *, is_exit: bool = False
) -> DrainAnswer:
    drain_for = partial(_drain_for, node, request, job, is_exit=is_exit)
    limit_s = node.core.settings.umount_drain_s
    if request.timeout_s is not None:
        return await drain_for(max(0.0, request.timeout_s))
    if "umount_drain_s" in node.core.resources.given:
        return await drain_for(limit_s)
    # the default limit counts from the last progress
    end_s = trio.current_time() + limit_s

    async def follow_progress() -> None:
        nonlocal end_s
        least = math.inf
        while True:
            await trio.sleep(RETRY_S)
            # only a new low counts: under a full quota, each attempt sends the same bytes again
            if (left := await _work_left(node)) < least:
                least, end_s = left, trio.current_time() + limit_s

    async with trio.open_nursery() as nursery:
        nursery.start_soon(follow_progress)
        while True:
            due_s = end_s
            outcome = await outcome_of(drain_for(max(0.0, due_s - trio.current_time())))
            is_cut_short = isinstance(outcome, CommandError) or outcome.timed_out
            if not (is_cut_short and due_s <= trio.current_time() < end_s):
                break
        nursery.cancel_scope.cancel()
    if isinstance(outcome, CommandError):
        raise outcome
    return outcome


async def _work_left(node: Node) -> float:
    """Returns a number that falls with each uploaded change, and with each byte that leaves this node."""
    uploads = {**upload_status(node), **await node.coordinator.ask_for_uploads()}
    progress = msgspec.convert(uploads, StoreProgress)
    left = progress.pending_objects + progress.pending_bytes - progress.sent_bytes
    if (cluster := node.cluster) is None:
        return left
    if not cluster.handover.has_staying_nodes():
        return math.inf if node.coordinator.problem else left
    # the uploads of the nodes that stay never end
    attrs = filter(None, map(node.core.index.attr, cluster.handover.left()))
    sent_bytes_of = cluster.replicas.peer_server.sent_bytes_of
    return sum(1 + max(0, attr.size - sent_bytes_of(attr.ino)) for attr in attrs)


async def _drain_for(
    node: Node, request: DrainRequest, job: Job, timeout_s: float, *, is_exit: bool
) -> DrainAnswer:
    if node.cluster is not None:
        if request.confirm and node.uploads is not None:
            await _confirm_last_copies(node, node.cluster)
        return await _to_other_nodes(node, node.cluster, timeout_s, job, is_exit=is_exit)
    if node.uploads is not None:
        return await _to_store(node, timeout_s, job, confirm=request.confirm, is_exit=is_exit)
    return DrainAnswer()


async def _to_store(
    node: Node, timeout_s: float, job: Job, *, confirm: bool, is_exit: bool
) -> DrainAnswer:
    """Uploads everything that rules allow, without the delays that they ask for."""
    uploads = node.require_uploads()
    job.report(partial(store_progress, node))
    await node.vfs.unclosed.flush_logs()
    deadline_s = trio.current_time() + timeout_s
    drained = await upload_until(uploads, deadline_s)
    if drained and confirm and await _find_missing(node, node.core.objects.all, deadline_s):
        drained = await upload_until(uploads, deadline_s)
    elif drained and is_exit:
        with trio.move_on_at(deadline_s):  # RAM may have the last copy of a deleted object
            await node.copies.confirm_checkpoints(b"")
        drained = await upload_until(uploads, deadline_s)
    answer = await summarize_unsaved(node, "", DrainAnswer)
    answer.skipped_files = uploads.differences.skipped_files
    answer.skipped_bytes = uploads.differences.skipped_bytes
    answer.timed_out = not drained
    return answer


async def _find_missing(
    node: Node, objects: Callable[[], list[StoredObject]], deadline_s: float
) -> set[str]:
    """Like `missing_objects`. A job gives a slow store all the time that it needs, and asks again after an error."""
    if math.isfinite(node.core.patience.umount_drain_s):
        return await missing_objects(node, objects, deadline_s)
    checked = await node.require_uploads().object_check.check(objects())
    if checked.unknown:
        raise Unconfirmed(checked.unknown)
    return checked.missing


async def upload_until(uploads: Uploads, deadline_s: float) -> bool:
    """Uploads until everything that rules allow is durable; returns whether it is."""
    publisher = uploads.publisher
    uploads.note_drain(has_begun=True)
    try:
        with trio.move_on_at(deadline_s):
            while not publisher.is_idle():
                publisher.retry_now()
                with trio.move_on_after(RETRY_S):
                    await publisher.wait_until(publisher.is_idle)
    finally:
        uploads.note_drain(has_begun=False)
    return publisher.is_idle()


async def _to_other_nodes(
    node: Node, cluster: ClusterMember, timeout_s: float, job: Job, *, is_exit: bool
) -> DrainAnswer:
    sent_before: dict[int, int] = {}

    def progress() -> Notice:
        leader, members = cluster.names.leader, cluster.names.membership.members
        if leader is not None and leader.is_here and leader.is_draining:
            return store_progress(node)  # no node stays, so the files go to the object store
        leaving = {name for name, record in members.items() if record.leaving}
        return replica_progress(node, cluster.handover.stored_only_on(leaving), sent_before)

    await node.vfs.unclosed.flush_logs()
    job.report(progress)
    if not is_exit:
        left = await cluster.handover.drain(timeout_s)
        return DrainAnswer(first_reports(node, left), len(left), timed_out=bool(left))
    until_published = partial(_until_published, node, cluster)
    left, is_late = await cluster.handover.drain_for_exit(timeout_s, until_published)
    answer = DrainAnswer(first_reports(node, left), len(left), timed_out=bool(left) or is_late)
    if uploads_last(node):
        pending = await summarize_unsaved(node, "", DrainAnswer)
        answer.unsaved = list(
            {one.key: one for one in (*answer.unsaved, *pending.unsaved)}.values()
        )
        answer.unsaved_count = max(answer.unsaved_count, pending.unsaved_count)
    return answer


async def _confirm_last_copies(node: Node, cluster: ClusterMember) -> None:
    """Asks the object store if it has the files that no other node has. Raises Unconfirmed without an answer."""
    objects, locations = node.core.objects, cluster.replicas.locations

    def is_last(found: StoredObject) -> bool:
        attr = node.core.index.attr(found.ino)
        others = set(locations.live(found.ino)) - {cluster.node}
        return attr is not None and bool(attr.cached) and not others

    deadline_s = trio.current_time() + CONFIRM_S
    missing = await _find_missing(
        node, lambda: [found for found in objects.all() if is_last(found)], deadline_s
    )
    with trio.move_on_after(CONFIRM_S):
        # the check reports missing objects to the publishing node, then deletes this node's records of them
        while any(objects.get(key) for key in missing):  # noqa: ASYNC110
            await trio.sleep(POLL_S)
