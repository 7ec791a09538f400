"""Handlers of evict, prefetch, scrub and peek, and the parts that all handlers of drain share.

Invariants: walking many files does not delay requests of the kernel. An error with one file is reported, and the
command continues with the others.
"""

from __future__ import annotations

import errno
import logging
import stat
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from typing import Any, TypeVar

import msgspec
import trio

from fs.cache.manager import CacheManager
from fs.errors import CkptfsError, FsError
from fs.integrity.scrubber import Scrubber
from fs.integrity.stable_file import Finding
from fs.posix.vfs import Vfs
from fs.types import Attr
from mount.control.interfaces import CommandHandlers
from mount.control.job import Job, text_of
from mount.control.owners import require_own
from mount.control.paths import PAGE_ENTRIES, walk
from mount.protocol.answers import (
    EvictAnswer,
    FileResult,
    FilesProgress,
    PeekAnswer,
    ProcessedFiles,
)
from mount.protocol.permissions import require_read
from mount.protocol.requests import (
    DrainRequest,
    EvictRequest,
    PeekRequest,
    PrefetchRequest,
    ScrubRequest,
)

log = logging.getLogger("ckptfs.drain")

PARALLEL_FILES = 4
EVICTED_AT_ONCE = 500
PEEK_BYTES = 1 << 20

DELETED_ERRNOS = (errno.ENOENT, errno.ESTALE)  # removed in the meantime

Item = TypeVar("Item")
# processes the file with an inode number, and reports progress to a function: bytes done, bytes in total
FileWork = Callable[[int, Callable[[int, int], None]], Awaitable[Finding | None]]


class FileCommands(CommandHandlers):
    """Handlers for a mount whose files can be evicted and downloaded again.

    drained_state: the state of files after a drain, for log messages
    """

    drained_state = "durable"

    def __init__(self, vfs: Vfs, cache: CacheManager, scrubber: Scrubber) -> None:
        self._vfs = vfs
        self._fetcher = cache.fetcher
        self._evictor = cache.evictor
        self._scrubber = scrubber
        self._log_level = logging.INFO

    def _cache_status(self) -> dict[str, Any]:
        return {
            "evicted_files": self._evictor.evicted_files,
            "evicted_bytes": self._evictor.evicted_bytes,
            "waiting_for_room": len(self._evictor.space_requests),
            "fetched_bytes": self._fetcher.fetched_bytes,
            "wrong_answers": self._fetcher.wrong_answers,
            "scrub": self._scrubber.status(),
        }

    async def drain_before_exit(self, timeout_s: float) -> int:
        """Drains before the supervisor stops, logs the changes that are left, and returns their number."""
        # the supervisor calls this again as long as the mount is in use
        level, self._log_level = self._log_level, logging.DEBUG
        log.log(level, "draining for at most %.0f s", timeout_s)
        await self._vfs.unclosed.catch_up()
        answer = await self.do_drain(DrainRequest(timeout_s=timeout_s), Job())
        left = answer.unsaved_count
        for each in answer.unsaved:
            if each.state != "skipped":
                log.warning("not %s: %s (%s)", self.drained_state, each.key, each.reason)
        if left:
            log.warning("changes that exist only here: %d; the next mount has them", left)
        else:
            excluded = answer.skipped_count
            text = f", except files that rules exclude: {excluded}" if excluded else ""
            log.log(level, "everything is %s%s", self.drained_state, text)
        return left

    async def _files(
        self, path: bytes, attr: Attr, *, list_store: bool
    ) -> AsyncIterator[tuple[bytes, Attr]]:
        """Yields the regular files at or below a path.

        *list_store*: list directories in the object store first, if necessary. A cluster's names always come from etcd.
        Raises Denied at the first file that the caller may not read.
        """
        if stat.S_ISREG(attr.mode):
            yield path, attr
        waiting = [(path, attr.ino)] if stat.S_ISDIR(attr.mode) else []
        catalog = self._vfs.catalog
        while waiting:
            directory, ino = waiting.pop()
            require_read(self._vfs.getattr(ino), directory)
            if list_store or self._vfs.shared is not None:
                await catalog.listed(ino)
            cookie = 0
            while rows := catalog.scan(ino, cookie, PAGE_ENTRIES):
                await trio.lowlevel.checkpoint()
                for row in rows:
                    name = row.name if directory in (b"", b".") else directory + b"/" + row.name
                    if stat.S_ISDIR(row.attr.mode):
                        waiting.append((name, row.attr.ino))
                    elif stat.S_ISREG(row.attr.mode):
                        require_read(row.attr, name)
                        yield name, row.attr
                cookie = rows[-1].cookie

    async def _own_files(self, path: bytes) -> list[tuple[bytes, Attr]]:
        """Returns the regular files at or below a path. Raises Denied if one of them is another user's."""
        attr, _ = await walk(self._vfs, path)
        files = [file async for file in self._files(path, attr, list_store=True)]
        for _, file in files:
            require_own(file.uid)
        return files

    async def do_peek(self, request: PeekRequest, job: Job) -> PeekAnswer:
        """Reads a few bytes of a file that is not in this node's memory. `timed_out`: no other copy can be read."""
        attr, _ = await walk(self._vfs, request.path)
        length = min(request.length, PEEK_BYTES, attr.size - request.offset)
        if not stat.S_ISREG(attr.mode) or attr.cached or request.offset < 0 or length <= 0:
            raise CkptfsError("peek: invalid range, or not an uncached regular file")
        try:
            return PeekAnswer(data=await self._fetcher.peek(attr.ino, request.offset, length))
        except FsError:
            return PeekAnswer(timed_out=True)

    async def do_evict(self, request: EvictRequest, job: Job) -> EvictAnswer:
        attr, _ = await walk(self._vfs, request.path)
        if stat.S_ISDIR(attr.mode) and not request.recursive:
            raise CkptfsError("is a directory; pass -r to evict all files below it")
        answer = EvictAnswer()
        wanted = [each async for each in self._files(request.path, attr, list_store=False)]
        for start in range(0, len(wanted), EVICTED_AT_ONCE):
            batch = wanted[start : start + EVICTED_AT_ONCE]
            reasons = await self._evictor.evict([found.ino for _, found in batch])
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

    async def do_prefetch(self, request: PrefetchRequest, job: Job) -> ProcessedFiles:
        files = await self._own_files(request.path)
        wanted = [(path, found) for path, found in files if not found.cached]
        total_bytes = sum(found.size for _, found in wanted)
        size_bytes = self._vfs.space().size_bytes
        if total_bytes > size_bytes:
            raise CkptfsError(
                f"{total_bytes} bytes to download do not fit into the arena of {size_bytes} bytes; choose fewer files, "
                "or remount with a larger --size"
            )
        return await self._process_files(job, wanted, self._fetcher.ensure_cached)

    async def do_scrub(self, request: ScrubRequest, job: Job) -> ProcessedFiles:
        attr, _ = await walk(self._vfs, request.path)
        files = self._files(request.path, attr, list_store=False)
        wanted = [(path, found) async for path, found in files if found.cached]
        return await self._process_files(job, wanted, self._scrubber.scrub)

    async def _process_files(
        self, job: Job, wanted: list[tuple[bytes, Attr]], work: FileWork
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

        await in_parallel(wanted, work_on)
        return ProcessedFiles(counts=counts)


async def in_parallel(items: Iterable[Item], work: Callable[[Item], Awaitable[None]]) -> None:
    """Calls *work* for each item, `PARALLEL_FILES` at once."""
    rest = iter(items)

    async def work_through_rest() -> None:
        for item in rest:
            await work(item)

    async with trio.open_nursery() as nursery:
        for _ in range(PARALLEL_FILES):
            nursery.start_soon(work_through_rest)
