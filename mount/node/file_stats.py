"""Counts saved and loaded files, their sizes and durations.

Invariants:
- The cost is one clock reading per open and a few additions per close.
- The size of a save is the size of the file when its last writer closes it. The size of a load is the size of the file,
  even if only a part was read. With passthrough the kernel moves the bytes, so they cannot be counted.
- For a file that was opened under an earlier worker only the size is counted, because the time of the open is unknown.
"""

from collections import deque

from fs.cache.open_files import CloseListener
from fs.metadata.database import Index
from fs.storage.request_metrics import Histogram
from fs.types import Attr

SAVED_KEPT = 256


class FileStats(CloseListener):
    """Statistics of one mount."""

    def __init__(self, index: Index) -> None:
        self._index = index
        self._changed: set[int] = set()
        self.save_seconds = Histogram()
        self.saved_bytes = 0
        self.last_saved: deque[int] = deque(maxlen=SAVED_KEPT)  # inodes
        self.load_seconds = Histogram()
        self.loaded_bytes = 0

    def on_new_version(self, attr: Attr, *, has_writers: bool) -> None:
        if has_writers:  # otherwise truncate(2) changed it, and no close follows
            self._changed.add(attr.ino)

    def on_last_close(self, ino: int, open_s: float | None, *, is_writer: bool) -> None:
        attr = self._index.attr(ino)
        size_bytes = 0 if attr is None else attr.size
        if not is_writer:
            self.loaded_bytes += size_bytes
            seconds = self.load_seconds
        elif ino in self._changed:
            self._changed.discard(ino)
            self.saved_bytes += size_bytes
            self.last_saved.append(ino)
            seconds = self.save_seconds
        else:
            return
        if open_s is not None:
            seconds.add(open_s)
