"""The body of a request that uploads a range of a file.

Invariant: a body whose checksum is not the expected one never yields its last bytes. So the request stays incomplete,
and the store keeps no part with other contents.
"""

import os
from collections.abc import Callable

import xxhash

from fs.storage.base import PIECE_BYTES, ObjectChanged
from fs.storage.checksums import MIN_BLOCK_BYTES

READ_BYTES = 256 << 10  # small enough to stay in the CPU cache between reading, hashing and sending


class FileBody:
    """A range of an open file as a request body, which is hashed while it is read. Does not close *fd*.

    *expected*: its checksum as a part, if known. `read` raises ObjectChanged if the range has another one, and
    once the request `is_abandoned`.
    """

    def __init__(self, fd: int, offset: int, length: int, expected: bytes = b"") -> None:
        self.expected = expected
        self.fd = fd
        self.offset = offset
        self.is_abandoned = False  # then *fd* may be closed, or be another file
        self.pause: Callable[[], None] = lambda: None  # called after each PIECE_BYTES
        self._length = length
        self._position = 0
        self._hash = xxhash.xxh3_128()
        self._hashed = 0
        self._digest = b""  # of the pieces that have ended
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
        if self._position and not self._position % PIECE_BYTES and self._position < self._length:
            self.pause()
        piece_bytes = MIN_BLOCK_BYTES - (self.offset + self._position) % MIN_BLOCK_BYTES
        wanted = max(0, min(READ_BYTES, piece_bytes, self._length - self._position)) if size else 0
        view = self._buffer[:wanted]
        try:
            count = os.preadv(self.fd, [view], self.offset + self._position) if wanted else 0
        finally:
            self.require_wanted()
        data = view[:count]
        if self._position == 0:
            self._hash.reset()
            self._hashed, self._digest = 0, b""
        if data and self._position == self._hashed:
            self._hash.update(data)
            self._hashed += len(data)
            if len(data) == piece_bytes or self._hashed == self._length:
                self._digest += self._hash.digest()
                self._hash.reset()
        self._position += len(data)
        is_last = bool(data) and self._position == self._length
        if is_last and self.expected and self.digest() != self.expected:
            raise ObjectChanged(f"the part at offset {self.offset} has changed")
        return data

    def require_wanted(self) -> None:
        """Raises ObjectChanged if the request is abandoned."""
        if self.is_abandoned:
            raise ObjectChanged(f"the part at offset {self.offset} is no longer wanted")

    def digest(self) -> bytes | None:
        """Returns the checksum of the range as a part (fs.storage.checksums); None without a complete pass."""
        return self._digest if self._hashed == self._length else None

    def set_digest(self, digest: bytes | None) -> None:
        """Records the result of a pass that another process has made."""
        self._hashed, self._digest = (self._length, digest) if digest else (0, b"")
