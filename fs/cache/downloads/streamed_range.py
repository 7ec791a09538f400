"""Moves a range of a copy into a file in one thread, so that the event loop has no work for each piece.

Invariants:
- Pieces of MIN_BLOCK_BYTES arrive in order. One is *done* when all of it came from one answer, has the expected
  checksum, and is written.
- A piece that is done is never written again: not by a repeated request, and not by a late copy.
- Several copies may be asked at once. One call at a time writes bytes while they arrive, and are still in the CPU's
  cache. The others write only whole pieces, after their check.
- After `cut` has returned, no byte is written behind the new end. So another download can take over from there.
- The window of a call that has failed is not used again: a mover may still write into it.
"""

import contextlib
import threading
from collections.abc import Callable, Iterator
from functools import partial
from typing import cast

import xxhash

from fs.storage.base import RangeReader
from fs.storage.checksums import MIN_BLOCK_BYTES, Digests
from fs.storage.movers.buffers import MIN_MOVED_BYTES, Buffer, new_buffer
from fs.storage.piece_tables import REPLICA_PREFIX
from fs.storage.range_sink import RangeSink, RangeStreamer
from fs.threads import run_in_thread, untouched_buffer

WINDOW_BYTES = 2 << 20  # a whole record (replicator.cluster.transport.records), which saves a copy


class Windows:
    """Keeps the buffers of calls for later ones. Threads can share it."""

    def __init__(self) -> None:
        self._spare: dict[int, list[Buffer]] = {MIN_BLOCK_BYTES: [], WINDOW_BYTES: []}

    async def free(self) -> None:
        """Frees the spare buffers in a thread: 128 of them take half a second."""
        buffers = [buffer for spare in self._spare.values() for buffer in _take_all(spare)]
        if buffers:
            await run_in_thread(buffers.clear)

    @contextlib.contextmanager
    def lend(self, size_bytes: int, range_bytes: int) -> Iterator[memoryview]:
        """Yields a shared buffer of *size_bytes*; for a short range, a private one of the range's size."""
        if range_bytes < MIN_MOVED_BYTES:
            yield memoryview(bytearray(range_bytes))
            return
        try:
            buffer = self._spare[size_bytes].pop()
        except IndexError:
            buffer = new_buffer(size_bytes)
        yield memoryview(buffer)
        self._spare[size_bytes].append(buffer)


def _take_all(buffers: list[Buffer]) -> Iterator[Buffer]:
    with contextlib.suppress(IndexError):  # a late thread may take one too
        while True:
            yield buffers.pop()


class _Ended(Exception):
    """Ends a call early. It also carries a local OSError through the client, which would blame the other node."""

    def __init__(self, *, is_intact: bool = True, error: OSError | None = None) -> None:
        self.is_intact, self.error = is_intact, error


class StreamedRange:
    """The bytes at *offsets*. *digests*: the expected checksums, if each piece is a block of them.

    The threads call *write*, which stores bytes at an offset, and *on_done* with the offset and checksum of each piece.
    """

    def __init__(
        self,
        offsets: range,
        write: Callable[[memoryview, int], None],
        digests: Digests | None = None,
        on_done: Callable[[int, bytes], None] = lambda offset, checksum: None,
    ) -> None:
        self._offsets = offsets
        self.done, self._end = offsets.start, offsets.stop
        self._write = write
        self._digests = digests
        self._on_done = on_done
        self._streaming = threading.Lock()
        self._writing = threading.RLock()  # `on_done` may cut

    def cut(self, end: int = 0) -> None:
        """Ends the range at the start of a piece, or after the pieces that are done. Waits for a running write."""
        with self._writing:
            self._end = max(self.done, min(self._end, end))

    def receive(
        self,
        source: RangeReader,
        key: str,
        etag: str | None,
        windows: Windows | None = None,
        *,
        has_bucket: bool = False,
    ) -> bool:
        """Blocks until the range has ended. Returns False at a wrong checksum. Raises StoreError, and as *write*.

        *has_bucket*: the store of *source* is a bucket. A directory gets whole pieces, which a filesystem reads faster.
        """
        start, size_bytes = self._offsets.start, len(self._offsets)
        is_replica = key.startswith(REPLICA_PREFIX)
        take = partial(self._take, xxhash.xxh3_128(), is_replica)
        with contextlib.ExitStack() as held:
            window_bytes = MIN_BLOCK_BYTES
            if (is_replica or has_bucket) and self._streaming.acquire(blocking=False):
                held.callback(self._streaming.release)
                window_bytes = WINDOW_BYTES
            if windows is None:
                window = untouched_buffer(window_bytes)
            else:
                window = held.enter_context(windows.lend(window_bytes, size_bytes))
            sink = RangeSink(size_bytes, window, take)
            try:
                if is_replica:
                    cast(RangeStreamer, source).stream(key, start, sink, etag)
                    return self.done == self._end
                while (offset := self.done) < (end := self._end):
                    piece = sink.part(offset - start, min(MIN_BLOCK_BYTES, end - offset))
                    if window_bytes == WINDOW_BYTES:
                        cast(RangeStreamer, source).stream(key, offset, piece, etag)
                    else:
                        for view in piece.windows():
                            source.read_into(key, offset, view, etag)
            except _Ended as ended:
                if ended.error is not None:
                    raise ended.error from None
                return ended.is_intact
        return True

    def _take(
        self, state: xxhash.xxh3_128, is_replica: bool, position: int, data: memoryview
    ) -> None:
        offset, stop = self._offsets.start + position, self._offsets.stop
        end = offset + len(data)
        if not position % MIN_BLOCK_BYTES:
            state.reset()
        state.update(data)
        with self._writing:
            piece, digests = self.done, self._digests
            if end > self._end or piece == self._end:
                raise _Ended
            if offset < piece:
                return
            checksum = state.digest() if end in (piece + MIN_BLOCK_BYTES, stop) else None
            if checksum and digests and checksum != digests.block(piece // digests.block_bytes):
                raise _Ended(is_intact=False)
            try:
                self._write(data, offset)
            except OSError as error:
                raise _Ended(error=error) from None
            if checksum:
                self.done = end
                self._on_done(piece, checksum)
                # the store gets a request for each piece, which ends by itself
                if is_replica and end == self._end < stop:
                    raise _Ended
