"""The body of a request that uploads a range of a file."""

from __future__ import annotations

import os

import xxhash

READ_BYTES = 256 << 10  # small enough to stay in the CPU cache between reading, hashing and sending


class FileBody:
    """A range of an open file as a request body, which is hashed while it is read. Does not close *fd*."""

    def __init__(self, fd: int, offset: int, length: int) -> None:
        self.fd = fd
        self.offset = offset
        self._length = length
        self._position = 0
        self._hash = xxhash.xxh3_128()
        self._hashed = 0
        self._digest: bytes | None = None
        self._buffer = memoryview(bytearray(min(length, READ_BYTES)))

    def __len__(self) -> int:
        return self._length

    def tell(self) -> int:
        """Returns the position from the start of the range."""
        return self._position

    def seek(self, offset: int, whence: int = os.SEEK_SET, /) -> int:
        """Sets the position in the range."""
        base = {os.SEEK_SET: 0, os.SEEK_CUR: self._position, os.SEEK_END: self._length}[whence]
        self._position = max(0, base + offset)
        return self._position

    def read(self, size: int = -1, /) -> memoryview:
        """Returns the next piece, or less if the file became shorter. *size* is ignored unless it is 0.

        HTTP libraries ask for small pieces, which are slow. The result is valid until the next call, because a new
        buffer for each piece would cost more than reading into it.
        """
        wanted = max(0, min(READ_BYTES, self._length - self._position)) if size else 0
        view = self._buffer[:wanted]
        data = view[: os.preadv(self.fd, [view], self.offset + self._position)] if wanted else view
        if self._position == 0:
            self._hash.reset()
            self._hashed, self._digest = 0, None
        if self._position == self._hashed:
            self._hash.update(data)
            self._hashed += len(data)
        self._position += len(data)
        return data

    def digest(self) -> bytes | None:
        """Returns the XXH3-128 of the range in the last pass from start to end; None if there was none."""
        return self._hash.digest() if self._hashed == self._length else self._digest

    def set_digest(self, digest: bytes | None) -> None:
        """Records the result of a pass that another process has made."""
        self._hashed, self._digest = 0, digest
