"""A process on a virtual node. It tells the worker how it ends, as fs.fuse.exits does for real ones."""

import contextlib
import inspect
import os
import signal
from typing import Any

from fs.types import FH_INO_MASK, Op
from fs.writers.recording import RecordingVfs
from tests.support.virtual.node import Node
from tests.support.virtual.process_table import OpOfProcess


class _Recorded(RecordingVfs):
    def __getattr__(self, name: str) -> Any:
        return getattr(self._vfs, name)


class _OfProcess:
    """Puts a pid into each request to *vfs*."""

    def __init__(self, vfs: _Recorded, pid: int) -> None:
        self._vfs, self._pid = vfs, pid

    def __getattr__(self, name: str) -> Any:
        member = getattr(self._vfs, name)
        if not inspect.ismethod(member):
            return member
        return lambda *arguments: member(
            *(OpOfProcess.of(one, self._pid) if isinstance(one, Op) else one for one in arguments)
        )


class _Calls(Node):
    """The system calls of a node, as one process makes them."""

    def __init__(self, node: Node, number: int) -> None:
        self._node, self._number = node, number

    def __getattr__(self, name: str) -> Any:
        return getattr(self._node, name)

    @property
    def _vfs(self) -> Any:
        vfs, core = self.parts.vfs, self.parts.core
        entries, number = core.own_files.entries, self._number
        return _OfProcess(_Recorded(vfs, vfs.open, core.paths, entries, lambda op: number), number)


class Process:
    """Writes files on *node*. The calls of *node* itself belong to no process, and have no record."""

    def __init__(self, node: Node, parent: Process | None = None, uid: int = 0) -> None:
        self.node = node
        journal = node.parts.core.own_files.journal
        self._number: int = journal.begin(
            4711, "python", journal.now_ns(), parent._number if parent else 0, uid
        )
        self.pid = self._number
        node.processes.start(self.pid, parent.pid if parent else 0)
        self._calls = calls = _Calls(node, self._number)
        self.makedirs, self.read, self.symlink = calls.makedirs, calls.read, calls.symlink
        self.rename, self.remove, self.truncate = calls.rename, calls.remove, calls.truncate
        self._open: list[int] = []

    def note_load(self, *paths: str) -> None:
        """Records that it has resumed from these files, without the time that reading them takes."""
        for path in paths:
            self.node.parts.core.own_files.journal.note_load(self._number, path)

    async def open(self, path: str, flags: int = os.O_TRUNC) -> int:
        """Opens a file for writing, and creates the directories above it."""
        await self.makedirs(path.rpartition("/")[0])
        self._open.append(fh := await self._calls.open(path, flags))
        return fh

    async def close(self, fh: int, *, is_by_death: bool = False) -> None:
        async def close() -> None:
            entries = self.node.parts.core.own_files.entries
            entries.end_edit(fh & FH_INO_MASK, self._number, is_by_death=is_by_death)
            entries.note_close(fh & FH_INO_MASK, is_by_death=is_by_death)
            await self._calls.close_file(fh)

        self._open.remove(fh)
        await self.node._call(close)

    async def begin(self, path: str, data: bytes) -> int:
        """Writes a file, and leaves it open."""
        self.node.append(fh := await self.open(path), data)
        return fh

    async def write(self, path: str, data: bytes) -> None:
        await self.close(await self.begin(path, data))

    async def sync(self, fh: int) -> None:
        await self.node._call(lambda: self._calls._vfs.fsync(fh))

    async def write_and_sync(self, path: str, data: bytes) -> None:
        await self.sync(fh := await self.begin(path, data))
        await self.close(fh)

    async def exit(self, status: int | None = 0) -> None:
        """Ends the process with a status as wait(2) returns it. The kernel closes its files."""

        async def end() -> None:
            self.node.parts.core.own_files.journal.end(self._number, status)

        for fh in list(self._open):
            with contextlib.suppress(OSError):
                await self.close(fh, is_by_death=bool(status))
        self.node.processes.end(self.pid)
        with contextlib.suppress(OSError):  # its node is dead
            await self.node._call(end)

    async def kill(self) -> None:
        await self.exit(int(signal.SIGKILL))
