"""Decides when each block is downloaded.

Invariants:
- Random reads download only the blocks they need. For sequential reads, a growing number of blocks is fetched
  ahead. Each block is downloaded once, however many readers wait for it. A reader that stops waiting does not
  cancel the download.
- The file with the fewest running downloads is next, so a file on a slow node does not keep all requests.
"""

from __future__ import annotations

import contextlib
import errno
import logging
from collections.abc import Iterable

import trio

from fs.cache.block_download import BlockDownloader, NoRoom
from fs.cache.partial_file import RANGE_BYTES, PartialFile, PartialFiles
from fs.cache.read_buffer import ReadBuffer
from fs.cache.replica_reader import (
    Unreadable,
)
from fs.errors import FsError

log = logging.getLogger("ckptfs.fetch")

FAILED_KEPT_S = 2.0  # the kernel repeats reads that failed in its readahead


class DownloadQueue:
    """Starts the blocks that readers wait for at once, and readahead while requests are free."""

    def __init__(
        self, files: PartialFiles, downloader: BlockDownloader, buffer: ReadBuffer
    ) -> None:
        self._buffer = buffer
        self._files = files
        self._downloader = downloader
        self._concurrency = downloader.concurrency
        self._queue: dict[PartialFile, dict[int, None]] = {}  # blocks to fetch ahead, in this order
        self._running_requests = 0
        self.nursery: trio.Nursery | None = None
        self.fetched_bytes = 0

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Runs the downloads until cancelled."""
        async with trio.open_nursery() as self.nursery:
            task_status.started()
            await trio.sleep_forever()

    @property
    def is_busy(self) -> bool:
        return self._running_requests > 0

    def note_read(self, file: PartialFile, offset: int, size: int, blocks: range) -> None:
        now_s = trio.current_time()
        for block in blocks:
            file.used_s[block] = now_s
        if file.is_buffered:
            self._buffer.note_read(file, blocks, offset + size)
        end = min(file.size, offset + size + file.streams.note(offset, size, file.ahead_bytes))
        if end > offset + size:
            self.fetch_ahead(file, file.blocks(offset + size, end - offset - size))

    def fetch_ahead(self, file: PartialFile, blocks: Iterable[int]) -> None:
        for block in blocks:
            if not file.valid[block] and block not in file.downloads:
                self._queue.setdefault(file, {})[block] = None
        self._start_queued()

    def stop_readahead(self, file: PartialFile) -> None:
        self._queue.pop(file, None)

    def _start_queued(self) -> None:
        while self._queue and self._running_requests < self._concurrency:
            file = min(self._queue, key=lambda each: len(each.downloads))
            with contextlib.suppress(FsError):  # its download has just failed
                self.start_download(file, next(iter(self._queue[file])))

    def start_download(self, file: PartialFile, block: int) -> None:
        """Starts to download a block, unless that is running. Raises the error of a download that just failed."""
        queued = self._queue.get(file, {})
        queued.pop(block, None)
        if file.is_closed or not queued:
            self.stop_readahead(file)
        if file.is_closed or file.valid[block] or block in file.downloads:
            return
        failed_s, failure = file.failed.get(block, (0.0, None))
        if isinstance(failure, NoRoom) and file.full_requests:
            failure = None  # this download may wait for room
        if failure is not None and trio.current_time() < failed_s + FAILED_KEPT_S:
            raise failure
        if file.is_buffered and not self._buffer.try_reserve(file, block):
            return  # only readahead: a reader has reserved its blocks
        if self.nursery is None:
            raise FsError(errno.EIO, "cannot download before the worker has started")
        file.downloads[block] = trio.Event()
        self._running_requests += self._request_count(file, block)
        self.nursery.start_soon(self._download, file, block)

    def _request_count(self, file: PartialFile, block: int) -> int:
        return min(self._concurrency, -(-file.extent(block)[1] // RANGE_BYTES))

    async def fetch_block(self, file: PartialFile, block: int, deadline_s: float) -> None:
        """Returns when the block is cached or the file is closed. Raises Unreadable."""
        while not file.is_closed and not file.valid[block]:
            self.start_download(file, block)
            await file.downloads[block].wait()
            _, failure = file.failed.get(block, (0.0, None))
            if failure and not failure.final and trio.current_time() < deadline_s - FAILED_KEPT_S:
                # the download hit the deadline of an earlier reader; this reader still has time
                del file.failed[block]

    async def _download(self, file: PartialFile, block: int) -> None:
        """Downloads a block, records the result and wakes the readers."""
        file.failed.pop(block, None)
        try:
            await self._downloader.download(file, block)
            await self._files.write_back(file)
            if not file.is_closed:
                file.used_s[block] = trio.current_time()
                file.valid[block] = 1
                self.fetched_bytes += file.extent(block)[1]
                if file.is_buffered:
                    self._buffer.note_arrival(file, block)
                elif 0 not in file.valid:
                    self._files.complete(file)
        except Unreadable as error:
            file.failed[block] = trio.current_time(), error
        except Exception as error:
            log.exception(
                "cannot download block %d of inode %d; reads fail with EIO", block, file.ino
            )
            failure = Unreadable(f"{type(error).__name__}: {error}", final=True)
            file.failed[block] = trio.current_time(), failure
        finally:
            self._running_requests -= self._request_count(file, block)
            file.downloads.pop(block).set()
            self._start_queued()
            if not self._running_requests:
                self._downloader.free_buffers()
