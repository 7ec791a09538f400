"""The handler of drain: copies or uploads the files that only this node has.

Invariants:
- While a drain runs, rules do not delay uploads; they do again when the last drain ends or gives up. Files that a rule
  excludes are not uploaded by a drain.
- The drain of the last node tells the keeper that all users have finished. That of a supervisor which stops does not.
- Each step of a node's drain may wait for etcd. So its rescue runs beside these steps, and ends them.
"""

import contextlib
import math
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

import msgspec
import trio

from fs.metadata.object_table import StoredObject
from fs.safety_times import HEALING_S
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
from mount.protocol.answers import (
    MAX_LISTED,
    DrainAnswer,
    Notice,
    ReplicaProgress,
    StoreProgress,
    UnsavedReport,
)
from mount.protocol.errors import CommandError
from mount.protocol.requests import DrainRequest
from replicator.cluster.etcd import EtcdError

if TYPE_CHECKING:
    from mount.node.cluster.member import ClusterMember

RETRY_S = 2.0  # during a drain, failed uploads are retried this often
POLL_S = 0.1
CLOSE_S = 10.0  # at a mount's end, uploads wait this long for the close of a file
UNELECTED_S = 30.0  # a stop waits this long for an elected node, or for etcd before its rescue
LOOK_S = 0.25  # between two questions to the elected node
MAX_NAMED = 5000  # journald drops the lines of a service beyond 10,000 in 30 s

type Step = Callable[[], Awaitable[None]]


async def do_drain(node: Node, request: DrainRequest, job: Job) -> DrainAnswer:
    node.require_cache()
    await await_news_of_deaths(node)
    if (cluster := node.cluster) is not None and cluster.handover.has_staying_nodes():
        return await _drain(node, request, job)
    await node.keeping.accept(b"")
    answer = await _drain(node, request, job)
    if answer.timed_out or answer.rescued_files:
        return answer
    if (accepted := await node.keeping.accept(b"")).series:
        # the keeper has heard of a change or an exit only during the uploads
        answer = await _drain(node, request, job)
        accepted = await node.keeping.accept(b"") if accepted.undeleted else accepted
    answer.undeleted = accepted.undeleted
    return answer


async def drain_before_exit(
    node: Node, timeout_s: float | None, closes_done: trio.Event | None = None
) -> DrainAnswer:
    """Drains a mount that is about to end, maybe with its machine. The answer names up to `MAX_NAMED` changes.

    *closes_done*: is set when the files of an unmounted filesystem are closed.
    """

    async def record_closes() -> None:
        if closes_done is not None:
            await closes_done.wait()
        await node.vfs.writing.catch_up()

    if node.cluster is None:
        await record_closes()
    answer = None
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_give_up_on_open_files, node, nursery.cancel_scope)
        answer = await _drain(node, DrainRequest(timeout_s=timeout_s), Job(), record_closes)
        nursery.cancel_scope.cancel()
    if answer is None:
        answer = await _drain(node, DrainRequest(timeout_s=0.0), Job(), record_closes)
    if answer.unsaved_count > MAX_LISTED:
        named = {each.key: each for each in [*await _unsaved_changes(node), *answer.unsaved]}
        answer.unsaved = list(named.values())
    return answer


async def _until(condition: Callable[[], bool]) -> None:
    while not condition():  # noqa: ASYNC110
        await trio.sleep(POLL_S)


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
    cluster = node.cluster
    is_alone = cluster is None or not (
        cluster.handover.has_staying_nodes() or cluster.names.membership.outage_s
    )
    return is_alone and node.uploads is not None and node.coordinator.is_publisher


async def _unsaved_changes(node: Node) -> list[UnsavedReport]:
    reports = []
    if uploads_last(node):
        page = await node.require_uploads().durability.unsaved_page("", 0, MAX_NAMED)
        reports += [report_change(node, change) for _, change in page]
    inos = [] if node.cluster is None else at_risk(node, node.cluster)[:MAX_NAMED]
    return reports + [report for ino in inos for report in first_reports(node, [ino])]


def at_risk(node: Node, cluster: ClusterMember) -> list[int]:
    """Returns the files (node ids) that the end of this node may lose. Asks no other machine."""
    handover, rescue, membership = cluster.handover, node.rescue, cluster.names.membership
    if rescue is None or not membership.outage_s:
        return list(dict.fromkeys([*handover.left(), *handover.open_for_writing()]))
    # without etcd, no node is known to stay
    inos = _not_uploaded(cluster) + [one.node for one in rescue.left() if not one.is_retired]
    attrs = filter(None, map(node.core.index.attr, dict.fromkeys(inos)))
    return [attr.ino for attr in attrs if not rescue.has(attr)]


def _not_uploaded(cluster: ClusterMember) -> list[int]:
    members = set(cluster.names.membership.members)
    return cluster.handover.stored_only_on(members) + cluster.handover.open_for_writing()


async def _drain(
    node: Node, request: DrainRequest, job: Job, before_exit: Step | None = None
) -> DrainAnswer:
    """*before_exit*: the first step of a node that is about to end; None for a command."""
    drain_for = partial(_drain_for, node, request, job, before_exit)
    limit_s = node.core.settings.umount_drain_s
    if request.timeout_s is not None:
        return await drain_for(max(0.0, request.timeout_s))
    if "umount_drain_s" in node.core.resources.given:
        return await drain_for(limit_s)
    # the default limit counts from the last progress
    end_s = trio.current_time() + limit_s

    async def follow_progress() -> None:
        nonlocal end_s
        least, rescued_parts = math.inf, 0
        while True:
            await trio.sleep(RETRY_S)
            if node.rescue is not None and node.rescue.sent_parts > rescued_parts:
                rescued_parts, end_s = node.rescue.sent_parts, trio.current_time() + limit_s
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
    node: Node, request: DrainRequest, job: Job, before_exit: Step | None, timeout_s: float
) -> DrainAnswer:
    if (cluster := node.cluster) is not None:
        job.report(partial(_progress, node, cluster, {}))
        # `ckptfs run` waits for the job's etcd, and recovers its quorum
        drain = _to_other_nodes if node.core.resources.is_job else _hand_over_or_rescue
        return await drain(node, cluster, request, before_exit, timeout_s)
    is_exit = before_exit is not None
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
    checked = await node.require_uploads().confirm(objects())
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


def _progress(node: Node, cluster: ClusterMember, sent_before: dict[int, int]) -> Notice:
    leader, membership = cluster.names.leader, cluster.names.membership
    if (rescue := node.rescue) is not None and membership.outage_s:
        plan = f"etcd does not answer; unless it returns, the files are copied to {rescue.url}"
        sizes = [one.size for one in rescue.left()]
        return ReplicaProgress([*filter(None, (plan, rescue.problem))], len(sizes), sum(sizes))
    if leader is not None and leader.is_here and leader.is_draining:
        return store_progress(node)  # no node stays, so the files go to the object store
    leaving = {name for name, record in membership.members.items() if record.leaving}
    return replica_progress(node, cluster.handover.stored_only_on(leaving), sent_before)


async def _hand_over_or_rescue(
    node: Node,
    cluster: ClusterMember,
    request: DrainRequest,
    before_exit: Step | None,
    timeout_s: float,
) -> DrainAnswer:
    """Hands the files over to the cluster. If etcd stays silent, copies them into a folder of the store instead."""
    membership, rescue = cluster.names.membership, node.rescue
    deadline_s = trio.current_time() + timeout_s
    # The rescue gets half of a user's limit. The supervisor's other drains are followed by one without a limit.
    is_last_chance = before_exit is None or "stop_grace_s" in node.core.resources.given
    limit_s = node.core.settings.umount_drain_s
    if request.timeout_s is not None and is_last_chance:
        limit_s = request.timeout_s
    silence_s = min(UNELECTED_S, limit_s / 2)
    outcome: DrainAnswer | CommandError | None = None

    async def is_handed_over() -> bool:
        """Returns whether the result of a handover counts. Without etcd, it relies on nodes that may be dead."""
        is_risky = _not_uploaded(cluster)
        if rescue is None or not (membership.outage_s > silence_s or is_risky or request.confirm):
            return True
        with trio.move_on_at(deadline_s), contextlib.suppress(EtcdError):
            await membership.refresh()
            return True
        return trio.current_time() >= deadline_s and not membership.outage_s

    async def hand_over() -> None:
        nonlocal outcome
        while True:
            left_s = max(0.0, deadline_s - trio.current_time())
            result = await outcome_of(_to_other_nodes(node, cluster, request, before_exit, left_s))
            if await is_handed_over():
                outcome = result
                nursery.cancel_scope.cancel()
            await trio.sleep(RETRY_S)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(hand_over)
        while True:
            with trio.move_on_at(deadline_s):
                await _until(lambda: membership.outage_s > silence_s)
                if rescue is not None:
                    await rescue.finish(confirm=request.confirm)
                # If etcd returns before the RAM is erased, a job finds the files under their own paths.
                if before_exit is not None and rescue is None:
                    await _until(lambda: not membership.outage_s)
                elif before_exit is not None and rescue is not None and rescue.copied_files:
                    await _until(lambda: not 0 < membership.outage_s < HEALING_S)
            if membership.outage_s:
                break
            await trio.sleep(POLL_S)
        nursery.cancel_scope.cancel()
    if rescue is not None:
        rescue.record(is_cut_off=outcome is None)
    if isinstance(outcome, CommandError):
        raise outcome
    return outcome or _answer_without_etcd(node, cluster, trio.current_time() >= deadline_s)


def _answer_without_etcd(node: Node, cluster: ClusterMember, is_late: bool) -> DrainAnswer:
    left = at_risk(node, cluster)
    answer = DrainAnswer(first_reports(node, left), len(left), timed_out=is_late)
    if (rescue := node.rescue) is not None:
        answer.rescued_files, answer.rescued_to = rescue.copied_files, rescue.url
        for report in answer.unsaved:
            report.reason += "; etcd does not answer" + (rescue.problem and f"; {rescue.problem}")
    return answer


async def _to_other_nodes(
    node: Node,
    cluster: ClusterMember,
    request: DrainRequest,
    before_exit: Step | None,
    timeout_s: float,
) -> DrainAnswer:
    deadline_s = trio.current_time() + timeout_s
    if before_exit is not None:
        await before_exit()
    if request.confirm and node.uploads is not None:
        await _confirm_last_copies(node, cluster)
    await node.vfs.unclosed.flush_logs()
    timeout_s = max(0.0, deadline_s - trio.current_time())
    if before_exit is None:
        left = await cluster.handover.drain(timeout_s, node.copies.are_skipped)
        return DrainAnswer(first_reports(node, left), len(left), timed_out=bool(left))
    until_published = partial(_until_published, node, cluster)
    left, is_late = await cluster.handover.drain_for_exit(
        timeout_s, node.copies.are_skipped, until_published
    )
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
