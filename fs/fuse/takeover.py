"""Open handles and pending requests in shared memory, from which a new worker takes over.

`OpenTable` consists of two files in shared memory. The process can be killed between any two instructions. A store of
eight aligned bytes is atomic, and the steps are ordered so that the next worker can complete a half-finished change.

Invariants:
- A change of the open table and the reply that reports it to the kernel are atomic. Both are first written to a redo
  log with room for one entry. The next worker repeats both, which is harmless because they are idempotent.
- The slot of an open file contains its backing id as long as the id is registered with the kernel.
- Requests are read from the device into ``request``. The request there is unanswered unless its number equals the
  number answered last. ``find_unfinished`` finds it wherever the worker was killed between reading and answering. It
  also counts how many workers died while executing the request; workers killed before they began it do not count.

`SuspendedRequests` is needed only before Linux 6.9, where the kernel cannot resend requests. There, the open table
holds the request that was read last, and files hold the blocked requests that were read before it.

Invariant: a blocked request is in a file from before the next one is read until its reply is sent. If the data
of a write would take the database's last space, the file has only the request's number. The write still waits, but
fails with EIO if the worker dies meanwhile.

A `ThreadSlot` is the same for the request that a thread has read (fs.fuse.copy_threads).

Invariant: a write that was answered is never executed again. Another thread may have executed a later one since.
"""

import contextlib
import errno
import mmap
import os
import shutil
import struct
from pathlib import Path

from fs.fuse.protocol import (
    ANSWERED_OFFSET,
    NOT_SAVED,
    READ_BUFFER_BYTES,
    REQUEST_HEADER,
    REQUEST_HEADER_BYTES,
    REQUEST_OFFSET,
    RESENT_UNIQUE,
    WRITE,
    unanswered_request,
)
from fs.types import FH_CACHED, FH_INO_MASK, FH_WRITABLE

_U32, _U64 = struct.Struct("<I"), struct.Struct("<Q")
_SUSPECT = struct.Struct("<QQ")  # unique deaths
_REDO = struct.Struct("<QIII")  # fh count backing_id reply_length; the reply follows
_SLOT = struct.Struct("<QII")  # fh count backing_id
_COUNT_AT, _ID_AT = 8, 12
_MODES = FH_CACHED | FH_WRITABLE, FH_CACHED, 0  # the flag bits of file handles
_SUSPECT_AT, _LAST_ID, _CHARGED_AT, _INIT_AT = 8, 24, 32, 64
_REDO_VALID, _REDO_AT = 2048, 2056
_WRITTEN_AT = 8  # in a thread's slot
_MAX_INIT_BYTES, _MAX_REPLY_BYTES = 1024, 1024
_FIRST_SLOTS = 1 << 14
_MADV_POPULATE_WRITE = 23  # linux/mman.h; not in the mmap module
DATABASE_RESERVE_BYTES = 32 << 20


class OpenTable:
    """Stores open handles and the current request in the files ``opens`` and ``session`` in *directory*.

    *fresh*: start with empty files (a new mount).
    """

    def __init__(self, directory: Path, *, fresh: bool) -> None:
        self._session = _map_file(directory / "session", REQUEST_OFFSET + READ_BUFFER_BYTES, fresh)
        self._slots = _map_file(directory / "opens", _FIRST_SLOTS * _SLOT.size, fresh)
        self.request = memoryview(self._session)[REQUEST_OFFSET:]
        _populate(self._session)
        handles = memoryview(self._slots).cast("Q").tolist()[:: _SLOT.size // 8]
        self._slot_of = {fh: slot for slot, fh in enumerate(handles) if fh}
        self._free = [slot for slot, fh in enumerate(handles) if not fh]
        self.redo_reply = self._redo()

    def _redo(self) -> bytes:
        """Completes the change in the redo log; returns the reply that must be sent again (b"": none)."""
        if not _U64.unpack_from(self._session, _REDO_VALID)[0]:
            return b""
        fh, count, backing_id, length = _REDO.unpack_from(self._session, _REDO_AT)
        self._apply(fh, count, backing_id)
        start = _REDO_AT + _REDO.size
        return bytes(self._session[start : start + length])

    # the current request

    def mark_answered(self, unique: int) -> None:
        """Notes that a request is answered. Does nothing for a blocked request that was read before the last one."""
        if unique == self.last_read():
            _U64.pack_into(self._session, ANSWERED_OFFSET, unique)

    def last_read(self) -> int:
        return int(_U64.unpack_from(self._session, REQUEST_OFFSET + 8)[0])

    def has_unanswered(self) -> bool:
        """Returns whether the request that was read last is still unanswered."""
        return unanswered_request(self._session) != 0

    def find_unfinished(self) -> int:
        """Returns the request that the last worker left unanswered (0: none), and counts the worker's death against it.

        The death counts only if the worker had begun to execute the request.
        """
        unique = unanswered_request(self._session)
        if unique == 0:
            return 0
        base = unique & ~RESENT_UNIQUE
        suspect, deaths = self.suspect()
        if suspect != base:
            _SUSPECT.pack_into(self._session, _SUSPECT_AT, base, 1)
        elif _U64.unpack_from(self._session, _CHARGED_AT)[0] != base:
            _SUSPECT.pack_into(self._session, _SUSPECT_AT, base, deaths + 1)
        _U64.pack_into(self._session, _CHARGED_AT, base)
        return unique

    def mark_retried(self, unique: int) -> None:
        """Notes that the unfinished request is executed again, so another death counts against it."""
        if _U64.unpack_from(self._session, _CHARGED_AT)[0] == unique & ~RESENT_UNIQUE:
            _U64.pack_into(self._session, _CHARGED_AT, 0)

    def suspect(self) -> tuple[int, int]:
        """Returns the last request during which workers died, and how many died."""
        unique, deaths = _SUSPECT.unpack_from(self._session, _SUSPECT_AT)
        return int(unique), int(deaths)

    @property
    def init_request(self) -> bytes:
        """The kernel's INIT request, which each new worker replays; empty before it arrived."""
        size = _U64.unpack_from(self._session, _INIT_AT)[0]
        return bytes(self._session[_INIT_AT + 8 : _INIT_AT + 8 + size])

    @init_request.setter
    def init_request(self, request: bytes) -> None:
        if len(request) > _MAX_INIT_BYTES:
            raise ValueError(f"INIT request has {len(request)} bytes, more than {_MAX_INIT_BYTES}")
        self._session[_INIT_AT + 8 : _INIT_AT + 8 + len(request)] = request
        _U64.pack_into(self._session, _INIT_AT, len(request))

    @property
    def last_backing_id(self) -> int:
        """The backing id that the kernel assigned last; ids ascend."""
        return int(_U64.unpack_from(self._session, _LAST_ID)[0])

    @last_backing_id.setter
    def last_backing_id(self, backing_id: int) -> None:
        _U64.pack_into(self._session, _LAST_ID, backing_id)

    # opens

    def _handles(self, ino: int) -> list[int]:
        """Returns the file handles of an inode that have a slot."""
        return [fh for mode in _MODES if (fh := ino | mode) in self._slot_of]

    def _count(self, fh: int) -> int:
        return int(_U32.unpack_from(self._slots, self._slot_of[fh] * _SLOT.size + _COUNT_AT)[0])

    def backing_id(self, ino: int) -> int | None:
        """Returns the backing id of an open inode (0: no passthrough), or None if it is not open."""
        for mode in _MODES:
            slot = self._slot_of.get(ino | mode)
            if slot is not None:
                return int(_U32.unpack_from(self._slots, slot * _SLOT.size + _ID_AT)[0])
        return None

    def backing_ids(self) -> set[int]:
        return {self.backing_id(fh & FH_INO_MASK) or 0 for fh in self._slot_of}

    def opens(self) -> list[tuple[int, int]]:
        """Returns (file handle, number of opens) of every open file."""
        return [(fh, count) for fh in self._slot_of if (count := self._count(fh))]

    def add_open(self, fh: int, backing_id: int, reply: bytes | memoryview) -> None:
        """Adds an open. The caller then sends *reply*, which grants it."""
        count = self._count(fh) if fh in self._slot_of else 0
        self._change(fh, count + 1, backing_id, reply)

    def drop_open(self, fh: int, reply: bytes | memoryview) -> bool:
        """Removes an open; returns whether it was the inode's last one. The caller then sends *reply*, a confirmation.

        After the last one, the caller also closes the backing id and calls `forget`.
        """
        if fh not in self._slot_of:
            return False
        ino = fh & FH_INO_MASK
        self._change(fh, max(0, self._count(fh) - 1), self.backing_id(ino) or 0, reply)
        return self._is_closed(ino)

    def _is_closed(self, ino: int) -> bool:
        return not any(self._count(fh) for fh in self._handles(ino))

    def _change(self, fh: int, count: int, backing_id: int, reply: bytes | memoryview) -> None:
        """Writes a change and its reply to the redo log, then applies the change."""
        assert len(reply) <= _MAX_REPLY_BYTES
        start = _REDO_AT + _REDO.size
        _REDO.pack_into(self._session, _REDO_AT, fh, count, backing_id, len(reply))
        self._session[start : start + len(reply)] = reply
        _U64.pack_into(self._session, _REDO_VALID, 1)
        self._apply(fh, count, backing_id)

    def _apply(self, fh: int, count: int, backing_id: int) -> None:
        """Stores the number of opens of a handle. Can be repeated after a crash."""
        if fh in self._slot_of:
            at = self._slot_of[fh] * _SLOT.size
            _U32.pack_into(self._slots, at + _COUNT_AT, count)
            return
        if not self._free:
            old = len(self._slots) // _SLOT.size
            self._slots.resize(len(self._slots) * 2)
            self._free = list(range(old, old * 2))
        slot = self._slot_of[fh] = self._free.pop()
        _SLOT.pack_into(self._slots, slot * _SLOT.size, 0, count, backing_id)
        # write the handle last: a slot without a handle is free
        _U64.pack_into(self._slots, slot * _SLOT.size, fh)

    def clear_redo(self) -> None:
        """Clears the redo log, once the kernel has the reply."""
        _U64.pack_into(self._session, _REDO_VALID, 0)

    def forget(self, ino: int) -> None:
        """Frees the slots of an inode without opens, once its backing id is closed."""
        for fh in self._handles(ino):
            slot = self._slot_of.pop(fh)
            _U64.pack_into(self._slots, slot * _SLOT.size, 0)
            self._free.append(slot)

    def inodes_without_opens(self) -> set[int]:
        """Returns the inodes without opens: a worker died between `drop_open` and `forget`."""
        return {ino for fh in self._slot_of if self._is_closed(ino := fh & FH_INO_MASK)}


def _populate(mapping: mmap.mmap) -> None:
    """Allocates every page before the kernel writes a request into it.

    If a process is killed while its read of the device waits for a page, the read is aborted. The kernel then fails the
    request with EIO (fuse_dev_do_read), which the application would see.
    """
    try:
        mapping.madvise(_MADV_POPULATE_WRITE)
    except OSError:  # Linux before 5.14
        for offset in range(0, len(mapping), mmap.PAGESIZE):
            mapping[offset] = mapping[offset]


def _map_file(path: Path, size_bytes: int, fresh: bool) -> mmap.mmap:
    if fresh:
        path.unlink(missing_ok=True)
    fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        if os.fstat(fd).st_size < size_bytes:
            os.truncate(fd, size_bytes)
        return mmap.mmap(fd, max(size_bytes, os.fstat(fd).st_size))
    finally:
        os.close(fd)


class ThreadSlot:
    """The request that one thread has read last, in the file *path*. Raises OSError."""

    def __init__(self, path: Path) -> None:
        self._memory = _map_file(path, REQUEST_OFFSET + READ_BUFFER_BYTES, False)
        self.request = memoryview(self._memory)[REQUEST_OFFSET:]

    @classmethod
    def create(cls, directory: Path, number: int) -> ThreadSlot:
        """Returns the slot of a thread, with all its memory. Raises OSError, also if the database needs the space."""
        path, size_bytes = directory / f"thread.{number}", REQUEST_OFFSET + READ_BUFFER_BYTES
        if shutil.disk_usage(directory).free < DATABASE_RESERVE_BYTES + size_bytes:
            raise OSError(errno.ENOSPC, "the index is nearly full")
        with open(path.with_name("new-thread"), "wb") as file:
            os.posix_fallocate(file.fileno(), 0, size_bytes)
            os.rename(file.name, path)  # a file with a number is complete
        slot = cls(path)
        _populate(slot._memory)
        return slot

    @classmethod
    def unanswered(cls, directory: Path) -> list[ThreadSlot]:
        """Returns the slots in which the threads of dead workers have left a request."""
        slots = map(cls, directory.glob("thread.*"))
        return [slot for slot in slots if unanswered_request(slot._memory)]

    @property
    def unique(self) -> int:
        return int(_U64.unpack_from(self.request, 8)[0])

    @property
    def is_written(self) -> bool:
        """Whether the request is a write that lacks at most its reply."""
        return self._memory[_WRITTEN_AT : _WRITTEN_AT + 8] == self.request[8:16]

    def mark_written(self) -> None:
        _U64.pack_into(self._memory, _WRITTEN_AT, self.unique)

    def mark_answered(self) -> None:
        """Notes that the request is answered, or stored elsewhere."""
        _U64.pack_into(self._memory, ANSWERED_OFFSET, self.unique)


class SuspendedRequests:
    """Stores each blocked request in a file in *directory*. *fresh*: delete those of an earlier mount."""

    def __init__(self, directory: Path, *, fresh: bool) -> None:
        self.directory = directory
        self._prefix = directory / "suspended"
        self._saved: set[int] = set()
        for path in directory.glob("thread.*") if fresh else ():
            path.unlink()
        for path in directory.glob("suspended.*"):
            if fresh:
                path.unlink()
            else:
                self._saved.add(int(path.suffix[1:]))

    def _path(self, unique: int) -> Path:
        return self._prefix.with_suffix(f".{unique}")

    def save(self, request: bytes | memoryview) -> bool:
        """Stores a request; returns False if there is no space for it."""
        size, opcode, unique, node = REQUEST_HEADER.unpack_from(request)
        if unique not in self._saved:
            try:
                spare_bytes = shutil.disk_usage(self._prefix.parent).free - DATABASE_RESERVE_BYTES
                if opcode == WRITE and size > spare_bytes:
                    header = REQUEST_HEADER.pack(REQUEST_HEADER_BYTES, NOT_SAVED, unique, node)
                    request = header.ljust(REQUEST_HEADER_BYTES, b"\0")
                self._prefix.write_bytes(request)
                self._prefix.rename(self._path(unique))  # a file with a number is complete
            except OSError:
                return False
            self._saved.add(unique)
        return True

    def remove(self, unique: int) -> None:
        """Removes a request whose reply has been sent or is in the redo log."""
        if unique in self._saved:
            self._saved.remove(unique)
            self._path(unique).unlink()

    def requests(self) -> list[bytes]:
        """Returns the stored requests in the kernel's order."""
        return [self._path(unique).read_bytes() for unique in sorted(self._saved)]


def may_lose_write(directory: Path) -> bool:
    """Returns whether the worker's death could fail a write, on a kernel that cannot resend it."""
    try:
        if shutil.disk_usage(directory).free < DATABASE_RESERVE_BYTES + READ_BUFFER_BYTES:
            return True
        sizes = [path.stat().st_size for path in directory.glob("suspended.*")]
    except OSError:
        return False
    return REQUEST_HEADER_BYTES in sizes  # only its number is saved


def take_requests(directory: Path) -> list[bytes]:
    """Returns the requests that dead workers have read and not answered. Call it only while no worker runs.

    The caller answers them or saves them again, so they are forgotten: a later worker must not execute them.
    """
    requests = []
    for path in directory.glob("suspended.*"):
        requests.append(path.read_bytes())
        path.unlink()
    for slot in ThreadSlot.unanswered(directory):
        requests.append(bytes(slot.request))
        slot.mark_answered()
    with contextlib.suppress(FileNotFoundError), open(directory / "session", "r+b") as file:
        if last := unanswered_request(session := file.read()):
            os.pwrite(file.fileno(), _U64.pack(last), ANSWERED_OFFSET)
            requests.append(session[REQUEST_OFFSET:])
    return [request[: REQUEST_HEADER.unpack_from(request)[0]] for request in requests]
