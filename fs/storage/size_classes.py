"""Gives files of similar sizes a queue of their own, so that a small file never waits behind large ones."""

from collections.abc import Callable, Iterator

import trio

from fs.storage.checksums import MIN_BLOCK_BYTES, hash_threads

HASH_THREADS = hash_threads()
CLASS_FACTOR = 4  # between the limits of two classes: 8 MiB, 32 MiB, 128 MiB and so on


class BySize[T]:
    """One object for each class of sizes. *make* gets the largest size of the class."""

    def __init__(self, make: Callable[[int], T]) -> None:
        self._make = make
        self._made: dict[int, T] = {}

    def __iter__(self) -> Iterator[T]:
        return iter(self._made.values())

    def of(self, size_bytes: int) -> T:
        limit_bytes = MIN_BLOCK_BYTES
        while size_bytes > limit_bytes:
            limit_bytes *= CLASS_FACTOR
        if limit_bytes not in self._made:
            self._made[limit_bytes] = self._make(limit_bytes)
        return self._made[limit_bytes]


def hashing_limiters() -> BySize[trio.CapacityLimiter]:
    """Returns limiters for `hash_file`. Each admits as many files as keep the cores busy, so the first ends soon."""
    return BySize(lambda size: trio.CapacityLimiter(-(-HASH_THREADS * MIN_BLOCK_BYTES // size)))
