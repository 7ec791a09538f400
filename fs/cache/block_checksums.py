"""Checksum of a block whose ranges arrive in any order."""

from __future__ import annotations

import os
import threading

import xxhash


class BlockChecksum:
    """Hashes the block that starts at *offset*, in order. Threads may call `add`."""

    def __init__(self, offset: int) -> None:
        self._next = offset
        self._early: dict[int, int] = {}  # lengths of the ranges that arrived before an earlier one
        self._state = xxhash.xxh3_128()
        self._lock = threading.Lock()

    def add(self, fd: int, offset: int, view: memoryview) -> None:
        """Adds a range, which is in *view* and already in the file *fd*.

        Ranges that arrived too early are read back from the file, so that none has to stay in a buffer.
        """
        with self._lock:
            self._early[offset] = len(view)
            while length := self._early.pop(self._next, 0):
                piece = view[:length]
                if self._next != offset:
                    os.preadv(fd, [piece], self._next)
                self._state.update(piece)
                self._next += length

    def digest(self) -> bytes:
        """Returns the XXH3-128 checksum. All ranges must have arrived."""
        assert not self._early
        return self._state.digest()
