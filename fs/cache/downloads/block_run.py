"""A run: neighbouring blocks of a file that one task downloads in order."""

import contextlib
from collections.abc import Iterator

import trio

from fs.cache.downloads.streamed_range import StreamedRange
from fs.storage.checksums import MIN_BLOCK_BYTES


class BlockRun:
    """The task still owes the blocks from `next` to `end`. *stream* is set while a thread receives them.

    The event loop learns of their arrival a few times a second, and at once if a block is *awaited*.
    """

    def __init__(self, first: int, count: int) -> None:
        self.next, self.end = first, first + count
        self.requests = 1  # that share a single block
        self.stream: StreamedRange | None = None
        self.awaited: set[int] = set()
        self.has_news = trio.Event()
        self.scope = trio.CancelScope()
        self._token = trio.lowlevel.current_trio_token()

    @property
    def arriving(self) -> int:
        """The first block that is not verified."""
        return self.next if self.stream is None else -(-self.stream.done // MIN_BLOCK_BYTES)

    @contextlib.contextmanager
    def receiving(self, stream: StreamedRange) -> Iterator[None]:
        self.stream = stream
        try:
            yield
        finally:
            stream.cut()  # a thread that waits for a silent node outlives the run
            self.stream = None

    def note_arrival(self) -> None:
        """The stream's thread calls it after each block."""
        if self.arriving - 1 in self.awaited and self.arriving < self.end:
            with contextlib.suppress(trio.RunFinishedError):
                self._token.run_sync_soon(self.wake)

    def wake(self) -> None:
        self.has_news.set()

    def note_waiter(self, block: int) -> None:
        self.awaited.add(block)
        if block < self.arriving:
            self.wake()

    def cut(self, end: int) -> range:
        """Gives up the blocks from *end* on, unless they have arrived. Returns them."""
        if self.stream is not None:
            self.stream.cut(end * MIN_BLOCK_BYTES)
        rest = range(min(self.end, max(end, self.arriving)), self.end)
        self.end = rest.start
        return rest
