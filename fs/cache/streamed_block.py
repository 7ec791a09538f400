"""Writes and hashes a block while it arrives from another node, so that its bytes are still in the CPU's cache.

Invariants:
- Of the calls for one block (fs.cache.hedged_request), one at a time streams into the file. The others use buffers.
- The call that ends the request first ends the stream. So a late call never overwrites verified bytes.
- The checksum covers one whole answer of one copy.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import NamedTuple, Protocol

import xxhash

from fs.storage.base import StoreError

WINDOW_BYTES = 2 << 20  # a whole record (replicator.transport.records), which saves a copy


class RangeSink(NamedTuple):
    """Receives *size_bytes* through *window*.

    *take* gets each filled window, with its position in the range. A repeated request starts at 0 again.
    """

    size_bytes: int
    window: memoryview
    take: Callable[[int, memoryview], None] = lambda position, data: None

    def part(self, start: int, most_bytes: int) -> RangeSink:
        """Returns a sink for the bytes from *start* on."""
        take = (lambda position, data: self.take(start + position, data)) if start else self.take
        return RangeSink(min(most_bytes, self.size_bytes - start), self.window, take)


class ReplicaStreamer(Protocol):
    """A further method of each fs.storage.base.RangeReader that reads replicas."""

    def stream(self, key: str, offset: int, sink: RangeSink) -> None:
        """Passes a range of a replica to *sink*. Raises StoreError."""


class Overtaken(Exception):
    """Another call has ended the request."""


class WriteFailed(Exception):
    """Carries a local OSError through the client, which would blame it on the other node."""


class StreamedBlock:
    """The block of *size_bytes* at *offset*. *write* stores bytes at an offset of the file. Threads can share it."""

    def __init__(
        self, offset: int, size_bytes: int, write: Callable[[memoryview, int], None]
    ) -> None:
        self._offset = offset
        self._size_bytes = size_bytes
        self._write = write
        self._state = xxhash.xxh3_128()
        self._streaming = threading.Lock()  # released only if the copy fails
        self._writing = threading.Lock()
        self._has_ended = False

    def try_receive(self, source: ReplicaStreamer, key: str, window: memoryview) -> bytes | None:
        """Streams the block from a replica, and returns its checksum. None: another call streams.

        Raises StoreError, Overtaken, and the errors of *write*.
        """
        if not self._streaming.acquire(blocking=False):
            return None
        try:
            source.stream(key, self._offset, RangeSink(self._size_bytes, window, self._take))
        except StoreError:
            self._streaming.release()
            raise
        except WriteFailed as failure:
            raise failure.args[0] from None
        return self._state.digest()

    def end(self) -> None:
        """Waits for a running write, and prevents further ones."""
        with self._writing:
            self._has_ended = True

    def _take(self, position: int, data: memoryview) -> None:
        if not position:
            self._state.reset()
        self._state.update(data)
        with self._writing:
            if self._has_ended:
                raise Overtaken
            try:
                self._write(data, self._offset + position)
            except OSError as error:
                raise WriteFailed(error) from None
