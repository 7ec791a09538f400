"""Loops over the files of checkpoints that let other tasks run.

Invariant: a loop over at most BATCH_FILES files runs in one step, so the state that it sees cannot change.
"""

from collections.abc import AsyncIterator, Callable, Sequence

import trio

BATCH_FILES = 500


async def in_batches[T](items: Sequence[T]) -> AsyncIterator[Sequence[T]]:
    for start in range(0, len(items), BATCH_FILES):
        if start:
            await trio.lowlevel.checkpoint()
        yield items[start : start + BATCH_FILES]


async def keep_if[T](test: Callable[[T], bool], items: Sequence[T]) -> list[T]:
    return [item async for batch in in_batches(items) for item in batch if test(item)]


async def is_true_of_all[T](test: Callable[[T], bool], items: Sequence[T]) -> bool:
    for start in range(0, len(items), BATCH_FILES):
        if start:
            await trio.lowlevel.checkpoint()
        if not all(map(test, items[start : start + BATCH_FILES])):
            return False
    return True
