"""Descriptors and mappings on a virtual node. The worker learns only as much as a real kernel would tell it.

call                       plain lane                         passthrough
write                      WRITE                              nothing; a new mtime
write with O_SYNC          WRITE; FSYNC unless in direct I/O  nothing; a new mtime
store through a mapping    WRITE at the next sync or close    nothing
msync                      FSYNC                              nothing
"""

import os
import struct
from dataclasses import dataclass, field
from mmap import PAGESIZE
from types import SimpleNamespace

from fs.fuse import protocol
from fs.fuse.data_requests import DataRequests
from fs.fuse.session import Session
from fs.types import FH_INO_MASK, FH_WRITABLE, Change
from tests.support.virtual.node import ROOT
from tests.support.virtual.writer import Process


@dataclass
class _KernelFile:
    """*backing_fd*: the kernel's own, which a writer with passthrough keeps open."""

    has_passthrough: bool
    opens: int = 0
    backing_fd: int | None = None
    dirty: list[tuple[int, int, bytes]] = field(default_factory=list)  # handle, offset, data


class Descriptors:
    """The open files of *process*, by numbers that the caller chooses. No other process may have them open."""

    def __init__(self, process: Process, *, has_passthrough: bool) -> None:
        self._process, self._node = process, process.node
        self._vfs = vfs = process._calls._vfs
        self._changes = None if vfs.shared is None else vfs.changes
        self._opens: dict[int, tuple[int, int]] = {}  # handle and flags
        self._files: dict[int, _KernelFile] = {}
        self._node.parts.core.kernel.has_passthrough = lambda: has_passthrough
        self._session = session = object.__new__(Session)  # it chooses the lane
        session._backings = SimpleNamespace(passthrough=has_passthrough, arena=vfs.arena)
        session._cache, session._charges = self._node.parts.cache.manager, None
        session._changes, session._plain_writers = self._changes, vfs.open_files.plain_writers
        session._writing = vfs.writing

    async def open(self, fd: int, path: str, flags: int) -> None:
        async def open_or_create() -> None:
            vfs, place = self._vfs, await self._node._place(path)
            if (attr := await vfs.lookup(*place)) is not None:
                fh = await vfs.open(attr.ino, flags & ~os.O_CREAT, ROOT)
            else:
                fh, _ = await vfs.create(*place, 0o644, flags, ROOT)
            reason = self._session._why_plain_open(fh, 0)
            file = self._files.setdefault(fh & FH_INO_MASK, _KernelFile(reason is None))
            self._session._note_lane(fh, file.has_passthrough, reason)
            if file.has_passthrough and fh & FH_WRITABLE and file.backing_fd is None:
                with vfs.arena.opened(fh & FH_INO_MASK) as backing_fd:
                    file.backing_fd = os.dup(backing_fd)
            file.opens += 1
            self._opens[fd] = fh, flags

        await self._process.makedirs(path.rpartition("/")[0])
        await self._node._call(open_or_create)

    def _find(self, fd: int) -> tuple[int, _KernelFile]:
        fh, _ = self._opens[fd]
        return fh, self._files[fh & FH_INO_MASK]

    async def write(self, fd: int, offset: int, data: bytes) -> None:
        (fh, file), flags = self._find(fd), self._opens[fd][1]
        if file.has_passthrough:
            os.pwrite(file.backing_fd, data, offset)
            self._vfs.arena.touch(fh & FH_INO_MASK)
            return
        await self._send_write(fh, offset, data, is_mapped=False)
        if flags & os.O_DSYNC and self._session._access_of(fh, flags & os.O_ACCMODE) == os.O_RDWR:
            await self.fsync(fd)

    async def _send_write(self, fh: int, offset: int, data: bytes, *, is_mapped: bool) -> None:
        async def write() -> None:
            arena = self._vfs.arena
            body = struct.pack("<QQII16x", fh, offset, len(data), is_mapped)
            request = bytes(protocol.REQUEST_HEADER_BYTES) + body + data
            with arena.opened(fh & FH_INO_MASK) as fd:
                sender = SimpleNamespace(send=None)
                backings = SimpleNamespace(arena=arena, sender=sender, fd=lambda ino: fd)
                requests = DataRequests(backings, self._session._cache, None, self._changes)
                assert requests._write_data(request) == len(data)
            arena.touch(fh & FH_INO_MASK)

        await self._node._call(write)

    async def store(self, fd: int, offset: int, data: bytes) -> None:
        fh, file = self._find(fd)
        if file.has_passthrough:
            before = os.fstat(file.backing_fd)
            os.pwrite(file.backing_fd, data, offset)
            os.utime(file.backing_fd, ns=(before.st_atime_ns, before.st_mtime_ns))
        else:
            file.dirty.append((fh, offset, data))

    async def _write_back(self, file: _KernelFile) -> None:
        while file.dirty:
            fh, offset, data = file.dirty.pop(0)
            start, stop = offset - offset % PAGESIZE, offset + len(data)
            with self._vfs.arena.opened(fh & FH_INO_MASK, os.O_RDONLY) as fd:
                head, tail = (
                    os.pread(fd, offset - start, start),
                    os.pread(fd, -stop % PAGESIZE, stop),
                )
            await self._send_write(fh, start, head + data + tail, is_mapped=True)

    async def truncate(self, fd: int, size: int) -> None:
        ino = self._find(fd)[0] & FH_INO_MASK
        await self._node._call(lambda: self._vfs.setattr(ino, Change(size=size), ROOT))

    async def fsync(self, fd: int) -> None:
        fh, file = self._find(fd)
        await self._write_back(file)
        await self._node._call(lambda: self._vfs.fsync(fh))

    async def msync(self, fd: int) -> None:
        if not self._find(fd)[1].has_passthrough:
            await self.fsync(fd)

    async def close(self, fd: int, *, is_by_death: bool = False) -> None:
        fh, file = self._find(fd)
        del self._opens[fd]
        file.opens -= 1
        if not file.opens and self._files.pop(fh & FH_INO_MASK).backing_fd is not None:
            os.close(file.backing_fd)
        if not self._node.is_alive:
            return
        if fh & FH_WRITABLE:
            await self._write_back(file)
            self._process._open.append(fh)
            await self._process.close(fh, is_by_death=is_by_death)
        else:
            await self._node._call(lambda: self._vfs.release(fh))
        if not file.opens:
            self._vfs.changes.in_passthrough.discard(fh & FH_INO_MASK)

    async def close_by_death(self) -> None:
        for fd in list(self._opens):
            await self.close(fd, is_by_death=True)
