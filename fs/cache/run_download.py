"""Downloads a run of blocks from one copy, for as long as all goes well.

Invariants:
- A block counts only after it is written and verified. It can then be read while the run continues.
- A run handles no trouble. It ends at the first error or wrong checksum, and when the arena gets full.
  fs.cache.block_download then tries that block, with its retries and other copies.
- A run also ends if its copy is late or slow, and another one may be better. It keeps the blocks that have arrived.
- No request waits for a whole run. A run from a node takes no slot, and one from the store gives up its slot.
"""

from __future__ import annotations

import contextlib
import logging
import os
from collections.abc import Callable
from functools import partial

import trio

from fs.cache.arena import Arena
from fs.cache.block_download import BlockDownloader, write_range
from fs.cache.block_run import BlockRun
from fs.cache.hedged_request import CHECK_S, Failure
from fs.cache.partial_file import RANGE_BYTES, PartialFile
from fs.cache.replica_reader import ReplicaReader, Unreadable
from fs.cache.streamed_range import StreamedRange, window_bytes_for
from fs.metadata.object_table import StoredObject
from fs.storage.base import RangeReader, StoreError, TransferDamaged
from fs.storage.piece_tables import REPLICA_PREFIX
from fs.threads import run_in_thread

log = logging.getLogger("ckptfs.fetch")

SLOW_S, VERY_SLOW_S = 0.5, 2.0  # for one block; then another node is tried, and then the store


class RunDownload:
    """Reads *run* from the copy *found* of *source*."""

    def __init__(
        self,
        arena: Arena,
        file: PartialFile,
        run: BlockRun,
        source: ReplicaReader,
        found: StoredObject,
    ) -> None:
        self._arena = arena
        self._file = file
        self._run = run
        self._source = source
        self._found = found
        slots, self._threads = source.slots_of(found)
        self._slots = None if found.key.startswith(REPLICA_PREFIX) else slots
        self._token = trio.lowlevel.current_trio_token()
        self._has_trouble = False

    async def run(
        self, store: RangeReader, buffers: BlockDownloader, publish: Callable[[int], None]
    ) -> bool:
        """Returns False if the next block needs its own download. *publish* gets the end of the verified blocks."""
        file, run = self._file, self._run
        async with self._slots or contextlib.nullcontext():
            if file.is_closed:
                return True
            fd = os.dup(file.fd)
            start, end = run.next * RANGE_BYTES, min(file.size, run.end * RANGE_BYTES)
            write = partial(write_range, file, fd)
            stream = run.stream = StreamedRange(start, end, write, self._verify, self._on_block)
            self._arena.reserved_bytes += RANGE_BYTES
            try:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._watch, publish, nursery.cancel_scope)
                    await self._receive(stream, store, buffers)
                    nursery.cancel_scope.cancel()
            finally:
                stream.cut()  # a thread that waits for a silent node outlives the run
                arrived, run.stream = run.arriving, None
                self._arena.reserved_bytes -= RANGE_BYTES
                self._arena.reclaimer.close(fd)
        publish(arrived)
        return not self._has_trouble

    async def _receive(
        self, stream: StreamedRange, store: RangeReader, buffers: BlockDownloader
    ) -> None:
        found = self._found

        def receive() -> None:
            window = buffers.take_buffer(RANGE_BYTES, window_bytes_for(found.key))
            stream.receive(store, found.key, found.etag, memoryview(window))
            buffers.return_buffer(window)

        try:
            await run_in_thread(receive, limiter=self._threads, abandon_on_cancel=True)
        except StoreError as error:
            self._has_trouble, is_damaged = True, isinstance(error, TransferDamaged)
            if is_damaged and found.key.startswith(REPLICA_PREFIX):
                # A writer there may have changed the file since the request. Then it refuses the next one.
                self._source.ask_first(found)
                return
            level = logging.WARNING if is_damaged else logging.DEBUG
            log.log(level, "%s: %s; retrying", store.url(found.key), error)
            self._source.note_failure(Failure(found, error))
        except Unreadable:  # another writer took the space
            self._has_trouble = True

    async def _watch(self, publish: Callable[[int], None], receiving: trio.CancelScope) -> None:
        """Publishes the blocks that arrive, until the run has to end."""
        run, source = self._run, self._source
        arrived_s = trio.current_time()
        while not (self._file.is_closed or self._has_trouble):
            # at the same times for all runs, so that the event loop wakes up once
            with trio.move_on_at((round(trio.current_time() / CHECK_S) + 1) * CHECK_S):
                await run.has_news.wait()
                run.has_news = trio.Event()
            if run.arriving > run.next:
                arrived_s = trio.current_time()
                publish(run.arriving)
                self._has_trouble = self._arena.space().free_bytes < RANGE_BYTES
            elif source.is_late(self._found):
                self._has_trouble = True
            elif (waited_s := trio.current_time() - arrived_s) > SLOW_S and source.replace_slow(
                self._found, by_any_rank=waited_s > VERY_SLOW_S
            ):
                break
        receiving.cancel()

    # in the thread

    def _verify(self, offset: int, checksum: bytes) -> None:
        digests, block = self._file.digests, offset // RANGE_BYTES
        if digests is not None and checksum != digests.block(block):
            raise TransferDamaged(
                f"wrong checksum at offset {offset}, length {digests.extent(block)[1]}"
            )

    def _on_block(self) -> None:
        run, stream = self._run, self._run.stream
        if (
            stream is not None
            and self._slots is not None
            and self._slots.statistics().tasks_waiting
        ):
            stream.cut()
        elif run.arriving - 1 in run.awaited and run.arriving < run.end:
            with contextlib.suppress(trio.RunFinishedError):
                self._token.run_sync_soon(run.wake)
