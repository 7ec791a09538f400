"""The new bytes of a growing file, if they are too many for one buffer.

Invariant: each read of a piece gives the same bytes. So checksums that were checked before a write hold for it.
"""

from collections.abc import Callable

from fs.storage.base import CannotAppend
from fs.storage.checksums import MIN_BLOCK_BYTES, digest


class LongTail:
    """The bytes of a file from *start* to *stop*. *read* takes an offset and a count, and blocks."""

    def __init__(self, read: Callable[[int, int], bytes], start: int, stop: int) -> None:
        self._read = read
        self._start = start
        self._size = stop - start
        self._checksums: dict[int, bytes] = {}
        self._last = -1, b""

    def __len__(self) -> int:
        return self._size

    def __getitem__(self, wanted: slice) -> bytes:
        """Raises CannotAppend."""
        first, stop, _ = wanted.indices(self._size)
        offsets = range(first - first % MIN_BLOCK_BYTES, stop, MIN_BLOCK_BYTES)
        return b"".join(self._piece(at)[max(0, first - at) : stop - at] for at in offsets)

    def _piece(self, offset: int) -> bytes:
        if self._last[0] != offset:
            count = min(MIN_BLOCK_BYTES, self._size - offset)
            checksum = digest(data := self._read(self._start + offset, count))
            if len(data) != count or self._checksums.setdefault(offset, checksum) != checksum:
                raise CannotAppend("its new bytes have changed during the upload")
            self._last = offset, data
        return self._last[1]
