"""The worker's share in the end of `ckptfs run`.

Invariant: unlike a wait or a drain, it never tells the keeper that a save is finished. Ranks may hang inside one.
"""

import trio

from fs.storage.directory.updated_files import updates_of
from fs.threads import run_in_thread
from mount.control.handlers.drain import upload_until
from mount.node.commands.job import Job
from mount.node.node import Node
from mount.node.others.store_looks import StoreLooks
from mount.node.reports.unreplicated import find_unreplicated, first_reports
from mount.protocol.answers import DrainAnswer, UnsavedReport
from mount.protocol.requests import JobEndRequest
from replicator.writeback.transfer.collisions import (
    DISPLACED,
    FORKED,
    SHARING_REMEDY,
    Collision,
    lost_updates,
)

HURRY_S = 2.0  # without a cluster, a request ends the delays of rules for this long


async def _conflicts(node: Node) -> list[UnsavedReport]:
    if (updates := updates_of(node.store)) is None:
        return []
    crossed = [
        Collision(one.key, FORKED if one.is_own else DISPLACED, one.kept, one.at_s)
        for one in await run_in_thread(updates.crossed.wait_found, abandon_on_cancel=True)
    ]
    reports = [
        UnsavedReport(one.key, 0, int(one.at_s * 1e9), "conflict", one.text())
        for one in (*lost_updates(node.core.index, updates.has_commits), *crossed)
    ]
    looks = node.store_looks
    for info in await looks.shared_databases() if isinstance(looks, StoreLooks) else ():
        text = (
            f"another program updates {info.key} too, which can make calls fail; {SHARING_REMEDY}"
        )
        reports.append(UnsavedReport(info.key, 0, info.modified_ns, "shared", text))
    return reports


async def do_job_end(node: Node, request: JobEndRequest, job: Job) -> DrainAnswer:
    if request.task == "give_up_silent":
        if node.cluster is not None:
            node.cluster.replicas.job_failures.given_up_s = trio.current_time()
        return DrainAnswer()
    if request.task == "list_conflicts":
        reports = await _conflicts(node)
        return DrainAnswer(reports, len(reports))
    await node.vfs.writing.catch_up()
    if (cluster := node.cluster) is None:
        if request.task == "hurry" and node.uploads is not None:
            await upload_until(node.uploads, trio.current_time() + HURRY_S)
        return DrainAnswer()
    if request.task == "hurry":
        await cluster.handover.hurry_uploads()
        return DrainAnswer()
    if not cluster.handover.has_staying_nodes():
        return DrainAnswer()  # nodes that leave take no copies
    metadata = cluster.names.metadata
    inos = {metadata.inodes.node(record.ino) for record in metadata.cache.stored()}
    left = await find_unreplicated(node, list(inos - {*metadata.open_files.writing_inodes()}))
    return DrainAnswer(first_reports(node, left), len(left))
