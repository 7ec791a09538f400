"""The publisher's answers to nodes that need names from the store."""

import contextlib
import logging

import trio

from fs.errors import FsError
from fs.metadata.bucket_listing import lists_top
from fs.storage.base import StoreError, StoreRefused
from fs.storage.directory.updated_files import updates_of
from fs.storage.object_metadata import name_of_part
from mount.node.commands.job import Job
from mount.node.commands.paths import walk
from mount.node.node import Node
from mount.protocol.answers import DamageReport, ImportAnswer
from mount.protocol.errors import CommandError
from mount.protocol.permissions import HIDDEN, caller, visible
from mount.protocol.requests import CompareRequest, ImportRequest
from replicator.cluster.etcd import EtcdError
from replicator.writeback.others.bucket_watch import BucketWatch
from replicator.writeback.others.checkpoint_check import CONFIRM_S
from replicator.writeback.others.covered_watch import CoveredWatch

log = logging.getLogger("ckptfs.discovery")

WORK_S = 1.0  # then the node that waits hears of the progress, and asks again
LISTING_S = 0.8  # the same for a bucket: less than a node waits (mount.node.others.bucket_looks)


async def import_names(node: Node, request: ImportRequest, job: Job) -> ImportAnswer | None:
    """Imports a name, a directory or a tree, for a short time."""
    publishing = node.require_cluster().publishing
    if publishing is None or (imports := publishing.imports) is None:
        return ImportAnswer()
    directory, until_s = request.directory, trio.current_time() + WORK_S
    try:
        if request.name:
            is_done = await imports.import_name(directory, name_of_part(request.name), until_s)
        elif request.is_deep:
            is_done = await imports.import_tree(directory, until_s)
        else:
            is_done = await imports.import_entries(directory, until_s)
    except (StoreError, EtcdError) as error:
        if isinstance(error, StoreRefused) and node.store and await lists_top(node.store):
            raise  # as for a directory that the job may not read
        log.debug("cannot import names, will retry: %s", error)
        return None
    return ImportAnswer(timed_out=not is_done)


async def compare(node: Node, request: CompareRequest, job: Job) -> ImportAnswer:
    """Follows the changes of other programs at some paths."""
    if isinstance(watch := node.store_watch, CoveredWatch):
        if request.updated and (updates := updates_of(node.store)):
            updates.note(
                request.updated, request.base, request.locks, is_certain=request.is_certain
            )
        if request.unread and (updates := updates_of(node.store)):
            updates.note_unread(*request.unread)
        if request.is_awaited:
            for path in request.keys:
                await watch.compare(path)
        else:
            watch.note(request.keys)
        if request.listed is not None:
            if request.is_awaited:
                await watch.add_more(request.listed)
            return ImportAnswer(timed_out=watch.is_partial(request.listed))
    elif isinstance(watch, BucketWatch):
        return await _compare_bucket(watch, request)
    return ImportAnswer()


async def _compare_bucket(watch: BucketWatch, request: CompareRequest) -> ImportAnswer:
    watch.note(request.keys)
    if (prefix := request.listed) is None:
        return ImportAnswer(is_small=watch.is_small)
    with trio.move_on_after(LISTING_S):
        await watch.compare(prefix)
    return ImportAnswer(watch.is_busy(prefix), watch.is_small)


async def find_copies(node: Node, key: str) -> None:
    """Asks a bucket into which checkpoints at or below a key other programs are still uploading."""
    if isinstance(watch := node.store_watch, BucketWatch):
        with trio.move_on_after(CONFIRM_S), contextlib.suppress(StoreError):
            # Otherwise the command's own listing would bring files of which this answer knows nothing.
            await watch.compare(f"{key}/".lstrip("/"), is_for_command=True)
            await watch.copies.confirm(key)
            await watch.look_once()


async def report_copies(node: Node, key: str) -> list[DamageReport]:
    """Returns the checkpoints at or below a key that other programs have not finished copying."""
    watch, reports = node.store_watch, []
    for place, copy in watch.copies.at_or_below(key) if isinstance(watch, BucketWatch) else ():
        warning = f"{place.name or './'}: {copy.warning()}"
        report = DamageReport(place.prefix, copy.shown, copy.reason(), warning)
        # a single mount reads the permissions of a directory when it is first used
        with trio.move_on_after(CONFIRM_S), contextlib.suppress(CommandError, FsError):
            if not caller.get().is_manager:
                await walk(node.vfs, b"/".join(map(name_of_part, report.paths[0].split("/")[:-1])))
        if caller.get().is_manager or visible(report.paths[0], node.core.index, "key") != HIDDEN:
            reports.append(report)
    return reports
