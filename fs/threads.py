"""Keeps the event loop free: runs blocking functions in threads, and long loops in slices.

Invariant: when another program has used up the process limit (a cgroup's pids.max, RLIMIT_NPROC), work is delayed,
but the worker never stops.
"""

import functools
import gc
import logging
import mmap
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from typing import cast

import trio

from fs.fair_limiter import Limiter

log = logging.getLogger("ckptfs.threads")

SLICE_S = 0.004  # then other tasks run
RETRY_S = 0.2
LOG_EVERY_S = 60.0
SPARE_THREADS = 8
_logged_s = -LOG_EVERY_S
_spare_limiters = trio.lowlevel.RunVar[dict[str, trio.CapacityLimiter]]("spare limiters")


class Signal:
    """An event that can happen many times."""

    def __init__(self) -> None:
        self.next = trio.Event()

    def send(self) -> None:
        self.next.set()
        self.next = trio.Event()


async def let_others_run() -> None:
    """Ends a slice of a long loop.

    Python counts new minus deleted objects to decide when to collect garbage. A loop that replaces objects therefore
    delays the collection, which then takes 20 ms. A short one after each slice prevents that.
    """
    gc.collect(1)
    await trio.lowlevel.checkpoint()


async def in_slices[T](items: Iterable[T]) -> AsyncIterator[T]:
    """Yields *items*, and lets other tasks run from time to time."""
    end_s = time.perf_counter() + SLICE_S
    for item in items:
        yield item
        if time.perf_counter() > end_s:
            await let_others_run()
            end_s = time.perf_counter() + SLICE_S


async def in_parts[T](items: Sequence[T], size: int) -> AsyncIterator[Sequence[T]]:
    """Yields *size* items at a time, and lets other tasks run between the parts."""
    for start in range(0, len(items), size):
        if start:
            await let_others_run()
        yield items[start : start + size]


def raise_first(errors: list[Exception]) -> None:
    """Raises the first error, if any. Empties the list: a cycle with the traceback would keep its buffers."""
    try:
        if errors:
            raise errors[0]
    finally:
        errors.clear()


async def for_each[T](
    items: Iterable[T], work: Callable[[T], Awaitable[None]], at_once: int
) -> None:
    """Does *work* for each item, for up to *at_once* at the same time. Ends at the first error, and raises it."""
    all_items = list(items)
    remaining = iter(all_items)  # shared by the tasks
    errors: list[Exception] = []

    async def work_through_rest() -> None:
        try:
            for item in remaining:
                await work(item)
        except Exception as error:
            errors.append(error)
            nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        for _ in range(min(at_once, len(all_items))):
            nursery.start_soon(work_through_rest)
    raise_first(errors)


async def run_in_thread[*Ts, T](
    function: Callable[[*Ts], T],
    *args: *Ts,
    abandon_on_cancel: bool = False,
    limiter: Limiter | None = None,
) -> T:
    """Calls *function* like trio.to_thread.run_sync, but waits and retries while no thread can be started."""
    results: list[T] = []
    errors: list[Exception] = []  # on its way through trio, an error would become part of a cycle

    def call() -> None:
        try:
            results.append(function(*args))
        except Exception as error:
            errors.append(error)

    while True:
        try:
            slots = cast("trio.CapacityLimiter | None", limiter or _spare_for(function))
            await trio.to_thread.run_sync(  # noqa: TID251
                call, abandon_on_cancel=abandon_on_cancel, limiter=slots
            )
        except RuntimeError as error:
            if "start new thread" not in str(error):
                raise
        else:
            raise_first(errors)
            return results.pop()
        _log_shortage()
        await trio.sleep(RETRY_S)


def _spare_for(function: Callable[..., object]) -> trio.CapacityLimiter | None:
    """Returns threads for this function alone, if the common ones are taken: they may all hang in the store."""
    if trio.to_thread.current_default_thread_limiter().available_tokens:
        return None
    while isinstance(function, functools.partial):
        function = function.func
    limiters: dict[str, trio.CapacityLimiter] = _spare_limiters.get({})
    _spare_limiters.set(limiters)
    name = getattr(function, "__qualname__", "")
    return limiters.setdefault(name, trio.CapacityLimiter(SPARE_THREADS))


def untouched_buffer(size_bytes: int) -> memoryview:
    """Returns a buffer that takes memory only where it is used. A bytearray would be cleared under the GIL."""
    return memoryview(mmap.mmap(-1, size_bytes, mmap.MAP_PRIVATE))


def _log_shortage() -> None:
    global _logged_s
    now_s = trio.current_time()
    if now_s >= _logged_s + LOG_EVERY_S:
        _logged_s = now_s
        log.error(
            "cannot start a thread, so transfers wait: raise the process limit (pids.max, RLIMIT_NPROC), "
            "or stop other processes"
        )
