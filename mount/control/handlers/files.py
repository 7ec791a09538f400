"""Handlers of evict, prefetch, scrub and peek.

Invariant: an error with one file is reported, and the command continues with the others.
"""

import errno
import stat
from collections.abc import Awaitable, Callable

import msgspec

from fs.errors import CkptfsError, FsError
from fs.integrity.stable_file import Finding
from fs.types import Attr
from mount.node.commands.job import Job, in_parallel, text_of
from mount.node.commands.owners import own_files, require_own
from mount.node.commands.paths import files_below, walk
from mount.node.node import Node
from mount.protocol.answers import (
    EvictAnswer,
    FileResult,
    FilesProgress,
    PeekAnswer,
    ProcessedFiles,
)
from mount.protocol.requests import EvictRequest, PeekRequest, PrefetchRequest, ScrubRequest

EVICTED_AT_ONCE = 500
PEEK_BYTES = 1 << 20

DELETED_ERRNOS = (errno.ENOENT, errno.ESTALE)  # removed in the meantime

# processes the file with an inode number, and reports progress to a function: bytes done, bytes in total
FileWork = Callable[[int, Callable[[int, int], None]], Awaitable[Finding | None]]


async def do_peek(node: Node, request: PeekRequest, job: Job) -> PeekAnswer:
    """Reads a few bytes of a file that is not in this node's memory. `timed_out`: no other copy can be read."""
    fetcher = (node.cache or node.require_cache()).manager.fetcher
    attr, _ = await walk(node.vfs, request.path)
    require_own(attr.uid)
    length = min(request.length, PEEK_BYTES, attr.size - request.offset)
    is_in_ram = attr.cached and not node.vfs.arena.is_on_disk(attr.ino)
    if not stat.S_ISREG(attr.mode) or is_in_ram or request.offset < 0 or length <= 0:
        raise CkptfsError("peek: invalid range, or not an uncached regular file")
    if attr.cached and (disk_check := node.cache and node.cache.disk_check):
        return PeekAnswer(data=await disk_check.peek(attr.ino, request.offset, length))
    try:
        return PeekAnswer(data=await fetcher.peek(attr.ino, request.offset, length))
    except FsError:
        return PeekAnswer(timed_out=True)


async def do_evict(node: Node, request: EvictRequest, job: Job) -> EvictAnswer:
    evictor = node.require_cache().manager.evictor
    attr, _ = await walk(node.vfs, request.path)
    if stat.S_ISDIR(attr.mode) and not request.recursive:
        raise CkptfsError("is a directory; pass -r to evict all files below it")
    answer = EvictAnswer()
    wanted = [each async for each in files_below(node.vfs, request.path, attr, list_store=False)]
    for start in range(0, len(wanted), EVICTED_AT_ONCE):
        batch = wanted[start : start + EVICTED_AT_ONCE]
        reasons = await evictor.evict([found.ino for _, found in batch])
        for (path, found), reason in zip(batch, reasons, strict=True):
            if not found.cached:
                continue
            if reason is None:
                answer.evicted += 1
                answer.evicted_bytes += found.size
            else:
                answer.kept += 1
                await job.add(FileResult(path, "kept", reason, found.size))
    return answer


async def do_prefetch(node: Node, request: PrefetchRequest, job: Job) -> ProcessedFiles:
    fetcher = node.require_cache().manager.fetcher
    files = await own_files(node.vfs, request.path)
    wanted = [(path, found) for path, found in files if not found.cached]
    total_bytes = sum(found.size for _, found in wanted)
    arena = node.vfs.arena  # its overflow takes no cached files
    size_bytes = (arena.total_space() if arena.overflow is None else arena.space()).size_bytes
    if total_bytes > size_bytes:
        raise CkptfsError(
            f"{total_bytes} bytes to download do not fit into the cache of {size_bytes} bytes; choose fewer files, "
            "or remount with a larger --size"
        )
    return await process_files(job, wanted, fetcher.ensure_cached)


async def do_scrub(node: Node, request: ScrubRequest, job: Job) -> ProcessedFiles:
    disk_check = node.cache and node.cache.disk_check
    scrubber = disk_check or node.require_cache().scrubber
    attr, _ = await walk(node.vfs, request.path)
    files = files_below(node.vfs, request.path, attr, list_store=False)
    wanted = [(path, found) async for path, found in files if found.cached]
    return await process_files(job, wanted, scrubber.scrub)


async def process_files(
    job: Job, wanted: list[tuple[bytes, Attr]], work: FileWork
) -> ProcessedFiles:
    """Calls *work* for each file, several at once. Returns the counts; sends findings and errors to the client."""
    counts = FilesProgress(len(wanted), sum(found.size for _, found in wanted))
    in_progress: dict[int, int] = {}
    job.report(
        lambda: msgspec.structs.replace(
            counts, done_bytes=counts.done_bytes + sum(in_progress.values())
        )
    )

    async def work_on(each: tuple[bytes, Attr]) -> None:
        path, found = each

        def on_progress(done_bytes: int, _: int) -> None:
            in_progress[found.ino] = done_bytes

        try:
            finding = await work(found.ino, on_progress)
            if finding is not None:
                await job.add(FileResult(path, finding.outcome, finding.text, found.size))
            counts.done += 1
        except (FsError, CkptfsError) as error:
            if isinstance(error, FsError) and error.errno in DELETED_ERRNOS:
                counts.done += 1
            else:
                counts.failed += 1
                await job.add(FileResult(path, "failed", text_of(error), found.size))
        finally:
            in_progress.pop(found.ino, None)
        counts.done_bytes += found.size

    await in_parallel(wanted, work_on, lambda each: each[1].size)
    return ProcessedFiles(counts=counts)
