"""Receives a long range through a small buffer, which stays in the CPU's cache."""

from collections.abc import Callable, Iterator
from typing import NamedTuple, Protocol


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

    def windows(self) -> Iterator[memoryview]:
        """Yields the views to fill. Each goes to *take* when the caller asks for the next."""
        for position in range(0, self.size_bytes, len(self.window)):
            yield (view := self.window[: self.size_bytes - position])
            self.take(position, view)


class RangeStreamer(Protocol):
    """A further method of readers of replicas, and of buckets."""

    def stream(self, key: str, offset: int, sink: RangeSink, etag: str | None) -> None:
        """Like `read_into`, but passes the range to *sink*. Raises StoreError, and as the sink does."""
