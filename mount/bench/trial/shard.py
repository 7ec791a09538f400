"""Saves and loads one task's part of a checkpoint. The same code runs with and without ckptfs.

Invariant: the bytes are random, and no two MiB are equal, so no filesystem gains by compression or deduplication.
"""

import errno
import os
import struct
import time
from collections.abc import Callable, Iterator
from pathlib import Path

MARKER = "done"  # declares each save, as .metadata does for DCP
TENSOR_BYTES, STAMP_EVERY_BYTES = 32 << 20, 1 << 20
_STAMP = struct.Struct("=QQ")  # step, offset


class BenchShard:
    """The files of one rank below *directory*. Methods return seconds, and raise OSError or what *check* raises."""

    def __init__(
        self, directory: Path, rank: int, size_bytes: int, check: Callable[[], None] = lambda: None
    ) -> None:
        self._directory = directory
        self._rank = rank
        self._size_bytes = size_bytes
        self._check = check
        self._tensor = memoryview(bytearray(os.urandom(min(size_bytes, TENSOR_BYTES))))

    def path(self, step: int) -> Path:
        return self._directory / f"step_{step}/rank_{self._rank}.bin"

    def _tensors(self) -> Iterator[tuple[int, memoryview]]:
        for offset in range(0, self._size_bytes, TENSOR_BYTES):
            self._check()
            yield offset, self._tensor[: self._size_bytes - offset]

    def save(self, step: int) -> float:
        began_s = time.perf_counter()
        self.path(step).parent.mkdir(exist_ok=True)
        with open(self.path(step), "wb") as file:
            for offset, tensor in self._tensors():
                for at in _stamp_places(tensor):
                    _STAMP.pack_into(tensor, at, step, offset + at)
                file.write(tensor)
        return time.perf_counter() - began_s

    def sync(self, step: int) -> float:
        began_s = time.perf_counter()
        with open(self.path(step), "rb") as file:
            os.fsync(file.fileno())
        return time.perf_counter() - began_s

    def load(self, step: int) -> float:
        began_s = time.perf_counter()
        with open(self.path(step), "rb") as file:
            for offset, tensor in self._tensors():
                if file.readinto(tensor) != len(tensor) or any(
                    _STAMP.unpack_from(tensor, at) != (step, offset + at)
                    for at in _stamp_places(tensor)
                ):
                    raise OSError(errno.EIO, "a loaded file differs from the saved one")
        return time.perf_counter() - began_s


def _stamp_places(tensor: memoryview) -> range:
    return range(0, len(tensor) - _STAMP.size + 1, STAMP_EVERY_BYTES)


def drop_page_cache(path: Path) -> None:
    """Makes this node read a synced file from its filesystem again. Needs no root. Raises OSError."""
    with open(path, "rb") as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
