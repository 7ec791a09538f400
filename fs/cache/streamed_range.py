"""Moves a long range of a copy into a file in one thread, so that the event loop has no work for each piece.

Invariants:
- Pieces of MIN_BLOCK_BYTES arrive in order. One is *done* when it is written, and its checksum is accepted.
- A piece that is done is never written again, also if a request is repeated.
- After `cut` has returned, no byte is written behind the new end. So another download can take over from there.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable
from typing import cast

import xxhash

from fs.cache.streamed_block import WINDOW_BYTES, Overtaken, RangeSink, ReplicaStreamer, WriteFailed
from fs.storage.base import RangeReader
from fs.storage.checksums import MIN_BLOCK_BYTES
from fs.storage.piece_tables import REPLICA_PREFIX


def window_bytes_for(key: str) -> int:
    """Returns the size of the buffer through which a copy is read."""
    return WINDOW_BYTES if key.startswith(REPLICA_PREFIX) else MIN_BLOCK_BYTES


class StreamedRange:
    """The bytes from *start* to *end*. The thread calls the three functions.

    *write* stores bytes at an offset. *accept* gets the offset and the checksum of each piece, and may raise an error.
    *on_done* is called after that.
    """

    def __init__(
        self,
        start: int,
        end: int,
        write: Callable[[memoryview, int], None],
        accept: Callable[[int, bytes], None],
        on_done: Callable[[], None] = lambda: None,
    ) -> None:
        self._start = self.done = start
        self._end = self._asked_end = end
        self._write = write
        self._accept = accept
        self._on_done = on_done
        self._state = xxhash.xxh3_128()
        self._lock = threading.Lock()

    def cut(self, end: int = 0) -> None:
        """Ends the range at the start of a piece, or after the pieces that are done. Waits for a running write."""
        with self._lock:
            self._end = max(self.done, min(self._end, end))

    def receive(self, source: RangeReader, key: str, etag: str | None, window: memoryview) -> None:
        """Blocks until the range has ended. Raises StoreError, and the errors of *write* and *accept*."""
        try:
            with contextlib.suppress(Overtaken):
                if key.startswith(REPLICA_PREFIX):
                    sink = RangeSink(self._asked_end - self._start, window, self._take)
                    cast(ReplicaStreamer, source).stream(key, self._start, sink)
                    return
                while data := window[: self._end - self.done]:
                    source.read_into(key, self.done, data, etag)
                    self._take(self.done - self._start, data)
        except WriteFailed as failure:
            raise failure.args[0] from None

    def _take(self, position: int, data: memoryview) -> None:
        offset = self._start + position
        if offset < self.done:
            return
        if offset == self.done:
            self._state.reset()
        self._state.update(data)
        end = offset + len(data)
        with self._lock:
            if end > self._end:
                raise Overtaken
            try:
                self._write(data, offset)
            except OSError as error:
                raise WriteFailed(error) from None
            if end < self.done + MIN_BLOCK_BYTES and end < self._asked_end:
                return
            self._accept(self.done, self._state.digest())
            self.done = end
        self._on_done()
        if self.done == self._end < self._asked_end:
            raise Overtaken
