"""Handlers of status, top and ls, and of the check of the store that precedes them."""

import contextlib
import stat

from fs.metadata.catalog import Catalog
from fs.metadata.usage import FileUse, usage_of
from fs.types import BLOCK_BYTES, Attr, DirEntry
from mount.node.commands.job import Job
from mount.node.commands.paths import PAGE_ENTRIES, key_of, path_of_inode, walk
from mount.node.node import Node
from mount.node.reports.status import node_status
from mount.node.warnings import all_warnings
from mount.protocol.answers import ConfirmAnswer, FileReport, LsAnswer, StatusAnswer
from mount.protocol.errors import CommandError
from mount.protocol.permissions import caller
from mount.protocol.requests import ConfirmRequest, LsRequest, StatusRequest, TopRequest
from replicator.writeback.durability import DURABLE

EXACT_ENTRIES = 32  # a brief listing reads the attributes of up to this many objects


async def do_status(node: Node, request: StatusRequest, job: Job) -> StatusAnswer:
    confirmed = ConfirmAnswer()
    if request.confirms:
        with contextlib.suppress(CommandError):  # the status of the mount does not need that path
            confirmed = await do_confirm(node, ConfirmRequest(request.run), job)
    elif node.uploads is not None:
        await node.uploads.checkpoint_check.until_started()  # a short job gets its warnings too
    status = await node_status(node)
    if request.run:
        status["warnings"] = all_warnings(node, key_of(request.run))
    # the keeper's notes on other nodes are some seconds old
    status["warnings"] += [text for text in confirmed.warnings() if text not in status["warnings"]]
    return StatusAnswer(dict(status))


async def do_confirm(node: Node, request: ConfirmRequest, job: Job) -> ConfirmAnswer:
    if not caller.get().is_manager:
        await walk(node.vfs, request.path)
    return job.pass_on(await node.copies.confirm_checkpoints(request.path))


async def do_top(node: Node, request: TopRequest, job: Job) -> StatusAnswer:
    """Returns the status, and the files being saved."""
    status = await node_status(node)
    open_files = node.vfs.open_files
    saving = []
    if writing := open_files.writing_inodes():
        node.vfs.index.index_names()  # finding paths is slow without it
    for ino in writing[:PAGE_ENTRIES]:
        path = path_of_inode(node.vfs.index, ino)
        text = path.decode(errors="replace")
        size_bytes, for_s = node.vfs.getattr(ino).size, open_files.writing_for_s(ino)
        saving.append({"path": text, "size_bytes": size_bytes, "for_s": for_s})
    stats = node.core.activity
    activity = {"saved_bytes": stats.saved_bytes, "loaded_bytes": stats.loaded_bytes}
    return StatusAnswer({**status, "saving": saving, "activity": activity})


async def do_ls(node: Node, request: LsRequest, job: Job) -> LsAnswer:
    attr, name = await walk(node.vfs, request.path)
    found, next_cookie = [(name, attr.ino)], 0
    if stat.S_ISDIR(attr.mode):
        if node.store_looks is not None:
            await node.store_looks.before_listing(attr.ino)
        rows = await _page(node.vfs.catalog, attr.ino, request)
        found = [(row.name, row.attr.ino) for row in rows]
        next_cookie = rows[-1].cookie if len(rows) == PAGE_ENTRIES else 0
    await node.copies.look_up([ino for _, ino in found])
    entries = [_report(node, name, node.vfs.getattr(ino)) for name, ino in found]
    await node.copies.add_upload_states(entries)
    return LsAnswer(entries=entries, next_cookie=next_cookie)


async def _page(catalog: Catalog, ino: int, request: LsRequest) -> list[DirEntry]:
    """Returns entries of a directory. In an existing bucket, the attributes of each cost a request."""
    page = ino, request.after_cookie, PAGE_ENTRIES
    if request.is_brief and not catalog.is_shared:
        await catalog.listed(ino, request.after_cookie, 0)
        rows = await catalog.entries(*page)
        if sum(row.attr.is_provisional for row in rows) > EXACT_ENTRIES:
            return rows
    await catalog.listed(*page)
    return catalog.scan(*page)


def _report(node: Node, name: bytes, attr: Attr) -> FileReport:
    copies, local_bytes = node.copies, attr.blocks * BLOCK_BYTES
    disk_bytes = local_bytes if node.vfs.arena.is_on_disk(attr.ino) else 0
    store, since_ns = copies.upload_state(attr)
    replicas, holders = copies.count_holders(attr)
    return FileReport(
        name=name,
        kind=kind_of(attr.mode),
        ino=attr.ino,
        size_bytes=attr.size,
        memory_bytes=local_bytes - disk_bytes,
        disk_bytes=disk_bytes,
        generation=attr.version,
        mtime_ns=attr.mtime_ns,
        links=attr.nlink,
        state=copies.state_of(attr),
        digest=copies.digest_of(attr) or "",
        since_ns=since_ns,
        durable=store == DURABLE,
        store=store,
        replicas=replicas,
        copies=holders,
        is_output=FileUse.OUTPUT in usage_of(node.vfs.index, attr.ino),
    )


def kind_of(mode: int) -> str:
    """Returns the file type as a word."""
    kinds = {"-": "file", "d": "directory", "l": "symlink", "p": "fifo", "s": "socket"}
    return kinds.get(stat.filemode(mode)[0], "device")
