"""Decides when each block is downloaded.

Invariants:
- fs.cache.downloads.readahead chooses the blocks to fetch ahead.
- Each block is downloaded once, however many readers wait for it. A reader that stops waiting does not cancel the
  download.
- The file with the fewest running downloads is next, so a file on a slow node does not keep all requests.
- Queued neighbours are downloaded as one run (fs.cache.downloads.block_download). Runs from the store leave no request
  unused. While a reader waits for a bucket, unused requests share the blocks instead.
- A reader that jumps into a run does not wait for the blocks before its own: the run ends there.
"""

import contextlib
import errno
import logging
import math
from collections.abc import Iterable
from functools import partial

import trio

from fs.cache.arena import Arena
from fs.cache.downloads.block_download import BlockDownloader, NoRoom
from fs.cache.downloads.block_run import BlockRun
from fs.cache.downloads.partial_file import RANGE_BYTES, PartialFile, PartialFiles
from fs.cache.downloads.read_buffer import ReadBuffer
from fs.cache.downloads.readahead import Allowance
from fs.cache.replica_reader import (
    Unreadable,
)
from fs.errors import FsError
from fs.storage.base import RangeReader
from fs.storage.cancellation import reads_in_steps
from fs.storage.retry import REFUSED_S

log = logging.getLogger("ckptfs.fetch")

FAILED_KEPT_S = 2.0  # the kernel repeats reads that failed in its readahead
GATHER_S = 0.1
MAX_RUN_BLOCKS = 32
NODE_RUN_BLOCKS = 4  # at least: a node sends them in the time that the store needs for one
NEAR_BLOCKS = 2  # a sequential reader waits for the arriving block of a run, or for the next
SHARED_REQUESTS = 64  # with more, divided blocks cost more CPU time than they save
AHEAD_STEPS = 4  # readahead advances by this part of its depth, so that its blocks form runs


class DownloadQueue:
    """Starts the blocks that readers wait for at once, and readahead while requests are free."""

    def __init__(
        self,
        arena: Arena,
        store: RangeReader,
        files: PartialFiles,
        downloader: BlockDownloader,
        buffer: ReadBuffer,
    ) -> None:
        self._arena = arena
        self._store = store
        self._buffer = buffer
        self._files = files
        self._downloader = downloader
        self._concurrency = downloader.concurrency
        self._queue: dict[PartialFile, dict[int, None]] = {}  # blocks to fetch ahead, in this order
        self._running_requests = 0
        self._runs: set[BlockRun] = set()
        self._allowance = Allowance(NEAR_BLOCKS * RANGE_BYTES, files.ahead_bytes)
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

    def allowance_at_start(self) -> Allowance:
        """Returns the allowance for a load that begins now."""
        self._allowance.refill(trio.current_time())
        return self._allowance

    def note_read(self, file: PartialFile, offset: int, size: int, blocks: range) -> None:
        now_s = trio.current_time()
        for block in blocks:
            file.used_s[block] = now_s
        if file.is_buffered:
            self._buffer.note_read(file, blocks, offset + size)
        allowance = self.allowance_at_start() if file.readahead.is_new else self._allowance
        ahead = file.readahead.note(offset, size, file.ahead_bytes, allowance)
        if not ahead:
            return
        step, end = len(ahead) // AHEAD_STEPS, ahead[-1] + 1
        is_sliding = end - ahead[0] == len(ahead) and end * RANGE_BYTES < file.size
        if step > 1 and is_sliding and not file.readahead.is_growing:
            del ahead[len(ahead) - end % step :]
        self.fetch_ahead(file, (block * RANGE_BYTES // file.block_bytes for block in ahead))

    def fetch_ahead(self, file: PartialFile, blocks: Iterable[int]) -> None:
        for block in blocks:
            if not file.valid[block] and block not in file.downloads:
                self._queue.setdefault(file, {})[block] = None
        self._start_queued()

    def stop_readahead(self, file: PartialFile) -> None:
        """Ends the downloads of a file after the blocks that are arriving or awaited."""
        for run in file.runs:
            self._cut(file, run, max([run.arriving, *run.awaited]) + 1)
        self._queue.pop(file, None)

    def cancel_guess(self, file: PartialFile, block: int) -> None:
        """Ends the download of a block in its middle, unless a program or another node has come to need it."""
        # on a disk, the event loop would have to wait for a running write
        if file.is_speculative and not file.is_on_disk and block in file.downloads:
            run = file.run_of(block)
            if not run.awaited:
                run.scope.cancel()

    def _start_queued(self) -> None:
        while self._queue and self._running_requests < self._concurrency:
            file = min(self._queue, key=lambda each: len(each.downloads))
            with contextlib.suppress(FsError):  # its download has just failed
                self._start(file, next(iter(self._queue[file])), may_run=True)

    def start_download(self, file: PartialFile, block: int) -> None:
        """Gets a block for a reader as soon as possible. Raises the error of a download that just failed."""
        if block in file.downloads and not file.is_closed:
            run = file.run_of(block)
            run.note_waiter(block)
            if block >= run.arriving + NEAR_BLOCKS:
                self._cut(file, run, block)
        self._start(file, block, may_run=False)

    def _start(self, file: PartialFile, block: int, *, may_run: bool) -> None:
        """Starts to download a block, unless that is running. *may_run*: queued neighbours may follow it."""
        queued = self._queue.get(file, {})
        queued.pop(block, None)
        if file.is_closed or not queued:
            self._queue.pop(file, None)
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
        run = BlockRun(block, 1)
        most = self._longest_run(file) if may_run and block + 1 in queued else 1
        while run.end < block + most and run.end in queued:
            del queued[run.end]
            run.end += 1
        if not queued:
            self._queue.pop(file, None)
        file.downloads.update({each: trio.Event() for each in range(block, run.end)})
        file.runs.add(run)
        self._runs.add(run)
        self._running_requests += self._request_count(file, block)
        self.nursery.start_soon(self._download, file, run)

    def _longest_run(self, file: PartialFile) -> int:
        """Returns how many blocks the next run of a file may have."""
        if file.is_buffered or file.is_on_disk or file.block_bytes != RANGE_BYTES:
            return 1
        if file.failed or file.is_displaced or self._running_requests >= self._concurrency:
            return 1
        wanted = (
            1 + sum(map(len, self._queue.values())) + sum(run.end - run.next for run in self._runs)
        )
        # all runs together take at most half of the free space, so none has to make room
        fitting = self._arena.space().free_bytes // RANGE_BYTES // (2 * self._concurrency)
        share = -(-wanted // self._concurrency)
        if file.comes_from_nodes:  # half of the requests fill the link
            share = max(NODE_RUN_BLOCKS, -(-2 * max(wanted, file.count) // self._concurrency))
        return min(MAX_RUN_BLOCKS, share, fitting)

    def _cut(self, file: PartialFile, run: BlockRun, end: int) -> None:
        """Returns the blocks of a run from *end* on to the head of the queue."""
        if rest := run.cut(end):
            for block in rest:
                file.downloads.pop(block).set()
            self._queue[file] = dict.fromkeys(rest) | self._queue.get(file, {})

    def _request_count(self, file: PartialFile, block: int) -> int:
        return min(self._concurrency, -(-file.extent(block)[1] // RANGE_BYTES))

    async def gather(self, file: PartialFile, blocks: range) -> None:
        """Waits briefly for those *blocks* that come in one run with the first. Their reader then asks only once."""
        if blocks.start in file.downloads and file.comes_from_nodes:
            run = file.run_of(blocks.start)
            run.note_waiter(last := min(run.end, blocks.stop) - 1)
            with trio.move_on_after(GATHER_S):
                await file.downloads[last].wait()

    async def fetch_block(
        self, file: PartialFile, block: int, deadline_s: float, *, is_read: bool = True
    ) -> None:
        """Returns when the block is cached or the file is closed. *is_read*: a reader waits. Raises Unreadable."""
        while not file.is_closed and not file.valid[block]:
            if is_read:
                self.start_download(file, block)
            else:
                self._start(file, block, may_run=True)
            await file.downloads[block].wait()
            _, failure = file.failed.get(block, (0.0, None))
            if failure and deadline_s == math.inf:
                # Such a download outwaits silence, and retries each refusal except that of the arena.
                deadline_s = trio.current_time() + REFUSED_S * (failure.errno == errno.ENOSPC)
            if failure and not failure.final and trio.current_time() < deadline_s - FAILED_KEPT_S:
                # the download hit the deadline of an earlier reader; this reader still has time
                del file.failed[block]

    async def _download(self, file: PartialFile, run: BlockRun) -> None:
        """Downloads a run or its first blocks, records the result and wakes the readers."""
        requests, failure = self._request_count(file, run.next), None
        if run.end - run.next == 1 and file.is_awaited:
            share = min(self._concurrency, SHARED_REQUESTS) // len(self._runs)
            run.requests = max(1, min(self._downloader.most_requests(file), share))
        file.failed.pop(run.next, None)
        began_s, first = trio.current_time(), run.next
        reads_in_steps.set(run.next in file.guessed)
        try:
            with run.scope:
                await self._download_blocks(file, run)
        except Unreadable as error:
            failure = error
        except Exception as error:
            log.exception(
                "cannot download block %d of inode %d; reads fail with EIO", run.next, file.ino
            )
            failure = Unreadable(f"{type(error).__name__}: {error}", final=True)
        finally:
            if file.size > RANGE_BYTES and run.next > first:
                self._allowance.note_block((trio.current_time() - began_s) / (run.next - first))
            if failure is not None and run.next < run.end:
                file.failed[run.next] = trio.current_time(), failure
                _advance(file, run)
            self._cut(file, run, run.next)
            if run.scope.cancelled_caught and file.is_speculative:
                self._queue.pop(file, None)
            file.runs.remove(run)
            self._runs.remove(run)
            self._running_requests -= requests
        self._start_queued()
        if not self._running_requests:
            await self._downloader.windows.free()

    async def _download_blocks(self, file: PartialFile, run: BlockRun) -> None:
        def keep_only(count: int) -> None:
            self._cut(file, run, run.next + count)
            self._start_queued()

        publish = partial(self._publish, file, run)
        keep_only(await self._downloader.name_nodes(file, range(run.next, run.end)))
        while run.next < run.end and not file.is_closed:
            end = await self._downloader.download(file, run, publish, keep_only)
            await self._files.write_back(file)
            publish(end)

    def _publish(self, file: PartialFile, run: BlockRun, end: int) -> None:
        """Lets readers have the blocks of a run before *end*, which are verified."""
        if file.is_closed:
            return
        now_s = trio.current_time()
        for block in range(run.next, end):
            file.used_s[block] = now_s
            file.valid[block] = 1
            self.fetched_bytes += file.extent(block)[1]
            if file.is_buffered:
                self._buffer.note_arrival(file, block)
            _advance(file, run)
        if not (file.is_buffered or file.is_speculative) and 0 not in file.valid:
            self._files.complete(file)


def _advance(file: PartialFile, run: BlockRun) -> None:
    """Ends the download of the next block of a run, and wakes its readers."""
    file.named.pop(run.next, None)
    file.downloads.pop(run.next).set()
    run.next += 1
