"""The publisher's answers about uploads. Only it knows all files."""

import contextlib
import math
from functools import partial

import trio

from fs.errors import FsError
from fs.metadata.object_table import StoredObject
from fs.storage.base import StoreError
from mount.node.commands.job import Job
from mount.node.commands.owners import own_files, require_own
from mount.node.commands.paths import PAGE_ENTRIES, key_of, walk
from mount.node.elected.imports import find_copies, report_copies
from mount.node.node import Node
from mount.node.reports.status import upload_status
from mount.node.reports.unsaved import (
    CONFIRM_S,
    Unconfirmed,
    missing_objects,
    open_file_reports,
    report_change,
    store_progress,
    summarize_unsaved,
)
from mount.node.warnings import unshown_warnings
from mount.protocol.answers import (
    ConfirmAnswer,
    DamageReport,
    FsyncAnswer,
    PersistAnswer,
    PolicyAnswer,
    StatesAnswer,
    StatusAnswer,
    UnsavedAnswer,
    UnsavedReport,
    WaitAnswer,
)
from mount.protocol.errors import NoSuchFile
from mount.protocol.permissions import HIDDEN, caller, visible
from mount.protocol.requests import (
    ConfirmRequest,
    FsyncRequest,
    PersistRequest,
    PolicyRequest,
    StatesRequest,
    UnsavedRequest,
    UploadsRequest,
    WaitRequest,
)
from replicator.writeback.cutting.withheld_saves import LACKS_RANK
from replicator.writeback.durability import Durable
from replicator.writeback.others.checkpoint_check import CONFIRM_S as COMMAND_S
from replicator.writeback.others.object_check import OBJECTS_AT_ONCE

FSYNC_S = 2.0  # then the node that waits asks again, because another one may publish
POLL_S = 1.0
WRITERS_POLL_S = 0.1
MANIFEST_S = 3.0  # `wait` gives manifests, and the deletions that they allow, this long


async def all_uploads(node: Node, request: UploadsRequest, job: Job) -> StatusAnswer:
    """Returns the uploads of the whole cluster, for the status of another node."""
    return StatusAnswer(dict(upload_status(node)))


async def upload_states(node: Node, request: StatesRequest, job: Job) -> StatesAnswer:
    """Returns the upload states of files, and since when they wait."""
    attrs = {number: node.core.index.attr_by_number(number) for number in request.inos}
    known = {number: attr for number, attr in attrs.items() if attr}
    return StatesAnswer(
        {number: node.copies.upload_state(attr) for number, attr in known.items()},
        {number: attr.version for number, attr in known.items() if node.copies.is_missing(attr)},
    )


async def confirm_checkpoints(node: Node, request: ConfirmRequest, job: Job) -> ConfirmAnswer:
    """Asks the store for the newest checkpoints at or below a path."""
    uploads, key = node.require_uploads(), key_of(request.path)
    # Otherwise each command would leave more threads behind that wait for a silent store.
    is_silent = uploads.metered_store.silent_for_s() >= COMMAND_S
    async with trio.open_nursery() as nursery:
        if not is_silent:
            nursery.start_soon(find_copies, node, key)
        is_confirmed = not is_silent and await uploads.checkpoint_check.confirm(key)
    if uploads.object_check.has_missed:
        await uploads.differences.update()  # so the status counts the files to upload again
    damaged = [
        DamageReport(
            save.directory,
            [save.directory + name for name in save.files],
            f"{save.lack()}, which was saved with it",
            f"{save.directory or './'}: {save.warning()}",
        )
        for save in uploads.checkpoint_check.damaged(key)
        if visible(save.directory + save.files[0], node.core.index, "key") != HIDDEN
    ]
    damaged += await report_copies(node, key)
    removals = uploads.object_check.removal_warnings(key, with_name=caller.get().is_manager)
    removals += unshown_warnings(node, key)
    return ConfirmAnswer(not is_confirmed, uploads.object_check.has_missed, damaged, removals)


async def until_durable(node: Node, request: FsyncRequest, job: Job) -> FsyncAnswer:
    """Waits at most FSYNC_S until a file is durable."""
    ino = node.require_cluster().names.metadata.inodes.node(request.ino)
    with trio.move_on_after(FSYNC_S) as scope:
        await node.require_uploads().durability.until_durable(ino)
    return FsyncAnswer(timed_out=scope.cancelled_caught)


async def unsaved_page(node: Node, request: UnsavedRequest, job: Job) -> UnsavedAnswer:
    """Returns a page of the changes that are not durable, in order. The first page includes files being written."""
    durability = node.require_uploads().durability
    await walk(node.vfs, request.path)
    key = key_of(request.path + b"/" + request.name.partition(b"/")[0])
    await durability.differences.update()
    after = max(0, request.after_cookie)
    writing = [] if after else open_file_reports(node, key)
    page = await durability.unsaved_page(key, after, PAGE_ENTRIES)
    return UnsavedAnswer(
        unsaved=writing + [report_change(node, unsaved) for _, unsaved in page],
        next_cookie=page[-1][0] if len(page) == PAGE_ENTRIES else 0,
    )


async def explain_policy(node: Node, request: PolicyRequest, job: Job) -> PolicyAnswer:
    """Explains the policy for a path, which need not exist yet."""
    durability = node.require_uploads().durability
    attr = None
    with contextlib.suppress(NoSuchFile, FsError):
        attr, _ = await walk(node.vfs, request.path)
    explanation = durability.explain_policy(key_of(request.path), attr)
    if attr is not None:
        explanation.override = durability.publisher.schedule.overrides.of(attr.ino) or ""
    return PolicyAnswer(explanation)


async def wait_for_uploads(node: Node, request: WaitRequest, job: Job) -> WaitAnswer:
    """Waits until everything at or below a path is durable."""
    uploads = node.require_uploads()
    durability = uploads.durability
    await walk(node.vfs, request.path)
    key = key_of(request.path)
    job.report(lambda: store_progress(node, _first_open_file(durability, key), key))
    durability.publisher.retry_now()
    timeout_s = math.inf if request.timeout_s is None else max(0.0, request.timeout_s)
    deadline_s = trio.current_time() + timeout_s
    while True:
        is_saved = False
        with durability.publisher.schedule.book.awaiting(key), trio.move_on_at(deadline_s):
            if durability.publisher.differences.outputs:  # they no longer wait for their intervals
                durability.publisher.reconsider()
            is_saved = await _wait_durable(durability, key)
        if not is_saved:
            answer = await summarize_unsaved(node, key, WaitAnswer)
            answer.timed_out = not answer.skipped_count
            if not answer.unsaved and durability.differences.book.lacks_lost_rank(key):
                report = UnsavedReport(key or ".", 0, 0, "unconfirmed", LACKS_RANK.reason)
                answer.unsaved, answer.unsaved_count = [report], 1
            return _with_progress(node, answer, key)
        requeued = uploads.object_check.requeued  # another check may find a missing object first
        with trio.move_on_after(MANIFEST_S):
            await durability.publisher.wait_until(lambda: durability.is_settled(key))
        objects = durability.transfer.objects.at_or_below(key)
        missing = await _confirm(node, objects, request.confirmed, deadline_s)
        if isinstance(missing, WaitAnswer):
            return _with_progress(node, missing, key)
        if lost := uploads.object_check.lost(missing):
            text = "lost: neither the store nor a live node has it"
            raise StoreError(f"{visible(lost[0], node.vfs.index, 'key')}: {text}")
        if not missing and requeued == uploads.object_check.requeued:
            return WaitAnswer()
        await trio.sleep(WRITERS_POLL_S)  # in a cluster, the publishing node queues them again
        await walk(node.vfs, request.path)  # the mount may have followed its deletion in the store


async def _confirm(
    node: Node, objects: list[StoredObject], confirmed: str, deadline_s: float
) -> set[str] | WaitAnswer:
    """Returns the keys after *confirmed* whose objects the store lacks; if the time ends first, how far it has come."""
    left = sorted(each for each in objects if each.key > confirmed)
    end_s, missing = max(deadline_s, trio.current_time() + CONFIRM_S), set[str]()
    try:
        with trio.move_on_at(end_s):
            for start in range(0, len(left), OBJECTS_AT_ONCE):
                keys = [each.key for each in left[start : start + OBJECTS_AT_ONCE]]
                missing |= await missing_objects(node, partial(_objects_at, node, keys), deadline_s)
                confirmed = confirmed if missing else keys[-1]
            return missing
        answer = Unconfirmed({}).answer
    except Unconfirmed as error:
        answer = error.answer
    answer.confirmed = "" if node.cluster is None else confirmed
    return answer


def _objects_at(node: Node, keys: list[str]) -> list[StoredObject]:
    return list(filter(None, map(node.core.objects.get, keys)))


def _with_progress(node: Node, answer: WaitAnswer, key: str) -> WaitAnswer:
    """Adds the progress to the answer after a timeout, because a cluster forwards no notices."""
    if answer.timed_out and node.cluster is not None:
        writing = _first_open_file(node.require_uploads().durability, key)
        answer.progress = store_progress(node, writing, key)
    return answer


async def _wait_durable(durability: Durable, key: str) -> bool:
    """Waits until everything at or below a key is durable; returns False if a rule excludes a part of it."""
    while not await durability.has_skipped(key):
        with trio.move_on_after(POLL_S):
            await durability.publisher.wait_until(lambda: durability.is_saved(key))
            # A recovery may have set that save aside. Its job must not take it for durable.
            lacks_rank = durability.differences.book.lacks_lost_rank(key)
            if not (lacks_rank or _first_open_file(durability, key)):
                return True
            await trio.sleep(WRITERS_POLL_S)
    return False


def _first_open_file(durability: Durable, key: str) -> str:
    """Returns a file at or below *key* that is open for writing, or ""."""
    return next((each.key for each in durability.unsaved_written(key)), "")


async def persist(node: Node, request: PersistRequest, job: Job) -> PersistAnswer:
    """Uploads everything at or below a path, whatever the rules say. If this node dies first, its successor does."""
    durability, key = node.require_uploads().durability, key_of(request.path)
    await walk(node.vfs, request.path)
    durability.publisher.retry_now()
    if caller.get().is_manager:
        changes = await durability.persist(key, spares_saves=request.spares_saves)
    else:
        await own_files(node.vfs, request.path)
        keys = await _own_changes(durability, key)
        await durability.publisher.force(keys)
        changes = len(keys)
    if node.cluster is not None and node.cluster.publishing is not None:
        await node.cluster.publishing.leader.requests.record()
    return PersistAnswer(changes)


async def _own_changes(durability: Durable, key: str) -> list[str]:
    """Returns the caller's keys to upload at or below a key.

    Raises Denied if one is of a checkpoint with a file of another user: checkpoints are uploaded as a whole.
    """
    differences, uid = durability.differences, caller.get().uid
    await differences.update()
    own = [
        change
        async for change in differences.below(key)
        if change.new is not None and change.new.attr.uid == uid
    ]
    checkpoints = {change.checkpoint for change in own} - {""}
    async for change in differences.below(""):
        if change.checkpoint in checkpoints and change.new and not change.key.endswith("/"):
            require_own(change.new.attr.uid)
    return [change.key for change in own]
