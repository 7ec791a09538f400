"""A process on a virtual node. It tells the worker how it ends, as fs.fuse.exits does for real ones."""

from __future__ import annotations

import contextlib
import os

from fs.types import FH_INO_MASK
from tests.support.virtual.node import Node


class Process:
    """Writes files on *node*."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self._opened_ns: dict[int, int] = {}
        self._open: list[int] = []

    async def open(self, path: str, flags: int = os.O_TRUNC) -> int:
        """Opens a file for writing, and creates the directories above it."""
        await self.node.makedirs(path.rpartition("/")[0])
        fh = await self.node.open(path, flags)
        self._opened_ns[fh & FH_INO_MASK] = self.node.parts.vfs.arena.now_ns()
        self._open.append(fh)
        return fh

    async def close(self, fh: int) -> None:
        self._open.remove(fh)
        await self.node.close_file(fh)

    async def begin(self, path: str, data: bytes) -> int:
        """Writes a file, and leaves it open."""
        self.node.append(fh := await self.open(path), data)
        return fh

    async def write(self, path: str, data: bytes) -> None:
        await self.close(await self.begin(path, data))

    async def exit(self, *, has_died: bool = False) -> None:
        """Ends the process. The kernel closes its files."""
        torn = {fh & FH_INO_MASK for fh in self._open} if has_died else set()
        with contextlib.suppress(OSError):  # its node is dead
            for fh in list(self._open):
                await self.close(fh)
            await self.node.note_exit(self._opened_ns, torn, has_died=has_died)

    async def kill(self) -> None:
        await self.exit(has_died=True)
