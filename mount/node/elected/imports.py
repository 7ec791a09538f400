"""The publisher's answers to nodes that need names from a directory store."""

from __future__ import annotations

import logging

import trio

from fs.storage.base import StoreError, StoreRefused
from fs.storage.directory.updated_files import updates_of
from fs.storage.object_metadata import name_of_part
from fs.upload.covered_watch import CoveredWatch
from mount.node.job import Job
from mount.node.node import Node
from mount.protocol.answers import ImportAnswer
from mount.protocol.requests import CompareRequest, ImportRequest
from replicator.etcd import EtcdError

log = logging.getLogger("ckptfs.discovery")

WORK_S = 1.0  # then the node that waits hears of the progress, and asks again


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
    except StoreRefused:
        raise
    except (StoreError, EtcdError) as error:
        log.debug("cannot import names, will retry: %s", error)
        return None
    return ImportAnswer(timed_out=not is_done)


async def compare(node: Node, request: CompareRequest, job: Job) -> ImportAnswer:
    """Follows the changes of other programs at some paths."""
    if isinstance(watch := node.store_watch, CoveredWatch):
        if request.updated and (updates := updates_of(node.store)):
            updates.note(request.updated, request.base, is_certain=request.is_certain)
        if request.is_awaited:
            for path in request.keys:
                await watch.compare(path)
        else:
            watch.note(request.keys)
        if request.listed is not None:
            if request.is_awaited:
                await watch.add_more(request.listed)
            return ImportAnswer(timed_out=watch.is_partial(request.listed))
    return ImportAnswer()
