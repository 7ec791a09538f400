"""Lets a process wait for a pending recovery when it looks into a directory for the first time.

Invariant: a job that runs has looked into its directory before, so it never waits here again.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeVar

import trio

from fs.fuse.exits import process_of
from fs.fuse.pending_calls import PendingCalls
from fs.metadata.paths import ObjectKeys

K = TypeVar("K")
V = TypeVar("V")
MAX_REMEMBERED = 16_384


class FirstLooks:
    """*wait* gets the key of a directory, and returns when no recovery is pending in it."""

    def __init__(
        self, calls: PendingCalls, paths: ObjectKeys, wait: Callable[[str], Awaitable[None]]
    ) -> None:
        self._calls = calls
        self._paths = paths
        self._wait = wait
        self._processes: dict[int, int] = {}  # by thread
        self._seen: dict[tuple[int, int], None] = {}  # process and directory
        self._waiting: dict[int, trio.Event] = {}

    async def note(self, directory: int, request: int) -> None:
        """Notes that a request looks up a name in a directory (node id), or lists it."""
        thread = self._calls.pid_of(request)
        process = self._processes.get(thread) or (thread and process_of(thread))
        if not process:
            return  # it is in another PID namespace
        _remember(self._processes, thread, process)
        if (process, directory) not in self._seen:
            await self._until_recovered(directory)
        _remember(self._seen, (process, directory), None)

    async def _until_recovered(self, directory: int) -> None:
        if directory in self._waiting:
            await self._waiting[directory].wait()
            return
        if (key := self._paths.prefix(directory)) is None:
            return
        self._waiting[directory] = trio.Event()
        try:
            await self._wait(key)
        finally:
            self._waiting.pop(directory).set()


def _remember(table: dict[K, V], key: K, value: V) -> None:
    """Sets a value, and forgets the one that was set least recently if there are too many."""
    table.pop(key, None)
    table[key] = value
    if len(table) > MAX_REMEMBERED:
        del table[next(iter(table))]
