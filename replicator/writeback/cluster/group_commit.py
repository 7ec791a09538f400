"""Writes the changes of concurrent tasks to etcd in shared transactions.

Invariants:
- `write` returns when its changes are written. They are never split, and never overtake earlier ones.
- Changes of a cancelled call are not sent afterwards.
"""

from collections.abc import Mapping
from typing import Protocol

import trio

MAX_KEYS = 100  # etcd accepts 128 operations
MAX_BYTES = 256 << 10  # and 1.5 MiB
Changes = Mapping[bytes, bytes | None]  # None deletes the key


class KeyWriter(Protocol):
    async def write_keys(self, changes: Changes) -> None:
        """Writes *changes* in one transaction."""


class GroupCommit:
    """Collects the changes that arrive while *writer* is busy."""

    def __init__(self, writer: KeyWriter) -> None:
        self._writer = writer
        self._waiting: dict[object, Changes] = {}  # by call, the oldest first
        self._writing = trio.Lock()

    async def write(self, changes: Changes) -> None:
        call = object()
        self._waiting[call] = changes
        try:
            async with self._writing:
                while call in self._waiting:
                    await self._write_oldest()
        finally:
            self._waiting.pop(call, None)

    async def _write_oldest(self) -> None:
        calls, size_bytes = list[object](), 0
        merged: dict[bytes, bytes | None] = {}
        for call, changes in self._waiting.items():
            size_bytes += sum(len(key) + len(value or b"") for key, value in changes.items())
            if calls and (size_bytes > MAX_BYTES or len(merged) + len(changes) > MAX_KEYS):
                break
            calls.append(call)
            merged.update(changes)
        await self._writer.write_keys(merged)
        for call in calls:
            self._waiting.pop(call, None)
