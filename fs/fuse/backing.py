"""Backing files of open inodes: registered with the kernel (passthrough), or open in this process.

Invariants:
- An open inode has one backing id (passthrough) or one descriptor (no passthrough), however often it is open, because
  the kernel refuses a second id. Both are closed at the last release; otherwise the file's memory could not be freed.
  Ids belong to the connection, so they outlive the worker that registered them.
- A file has no backing id if passthrough is off, if its contents are not in the arena, if its writers may have to
  wait for space, or if its writer has a tight memory limit. This stays so until its last open is released.
"""

import contextlib
import errno
import fcntl
import logging
import os
import struct

from fs.cache.arena import Arena
from fs.fuse import protocol
from fs.fuse.read_pipe import REPLY_UNWANTED, RangeSender
from fs.fuse.request_stats import RequestStats
from fs.fuse.takeover import OpenTable
from fs.types import FH_CACHED, FH_INO_MASK

log = logging.getLogger("ckptfs.backing")

_BACKING_OPEN, _BACKING_CLOSE = 0x4010E501, 0x4004E502


class BackingFiles:
    """Opens and registers backing files for the FUSE connection *device_fd*, and sends replies to it."""

    def __init__(self, device_fd: int, arena: Arena, table: OpenTable) -> None:
        self.passthrough = False
        self.stats = RequestStats()
        self.arena = arena
        self._device_fd = device_fd
        self._table = table
        self._fds: dict[int, int] = {}
        self.sender = self.new_sender()  # of the event loop

    # opens

    def uses_passthrough(self, ino: int) -> bool | None:
        """Returns whether an open file uses passthrough, or None if the file is not open."""
        backing_id = self._table.backing_id(ino)
        return None if backing_id is None else backing_id != 0

    def probe(self, fd: int) -> bool:
        """Returns whether this process may register backing files (CAP_SYS_ADMIN in the initial user namespace)."""
        try:
            self.close_id(self._register(fd))
        except OSError:
            return False
        return True

    def _register(self, fd: int) -> int:
        argument = bytearray(struct.pack("<iIQ", fd, 0, 0))
        backing_id = int(fcntl.ioctl(self._device_fd, _BACKING_OPEN, argument, True))
        self._table.last_backing_id = backing_id
        return backing_id

    def close_id(self, backing_id: int) -> None:
        with contextlib.suppress(FileNotFoundError):  # it is not registered
            fcntl.ioctl(self._device_fd, _BACKING_CLOSE, struct.pack("<I", backing_id))

    def backing_id_for(self, fh: int, *, may_use_passthrough: bool) -> int:
        """Returns the backing id for an open; 0: no passthrough. Raises OSError.

        All simultaneous opens of an inode share one id. *may_use_passthrough*: passthrough is allowed for this file.
        """
        ino = fh & FH_INO_MASK
        backing_id = self._table.backing_id(ino)
        if backing_id is not None:
            return backing_id
        if not fh & FH_CACHED:
            return 0
        if not self.passthrough or not may_use_passthrough:
            self.fd(ino)
            return 0
        # The kernel opens the file again with the flags of each program. See fs.posix.writing.
        with self.arena.opened(ino, os.O_RDONLY) as fd:
            try:
                return self._register(fd)
            except OSError as error:
                if error.errno != errno.ELOOP:  # the local disk is stacked, as overlayfs is
                    raise
        self.fd(ino)
        return 0

    def fd(self, ino: int) -> int:
        """Returns a descriptor of the backing file that stays open until the last release."""
        fd = self._fds.get(ino)
        if fd is None:
            flags = os.O_RDONLY if self._table.backing_id(ino) else os.O_RDWR
            fd = self._fds[ino] = self.arena.open(ino, flags)
        return fd

    def follow_move(self, ino: int, fd: int) -> None:
        """Follows a file that has moved between RAM and the local disk. *fd*: its new backing file."""
        if ino in self._fds and self.arena.is_in_store(self._fds[ino]):
            self.arena.reclaimer.close(self._fds.pop(ino))  # threads have their own descriptors
        elif ino in self._fds:
            self.arena.reclaimer.replace(self._fds[ino], fd)

    def prepare_release(self, ino: int) -> None:
        """Opens a descriptor before a release, which may remove the backing file.

        Otherwise the backing id would be the last reference, and closing it would free the memory in the event loop.
        """
        if self._table.backing_id(ino):
            with contextlib.suppress(OSError):
                self.fd(ino)

    def close(self, ino: int) -> None:
        """Closes the backing id and descriptor of an inode after its last release."""
        backing_id = self._table.backing_id(ino)
        if backing_id:
            self.close_id(backing_id)
        fd = self._fds.pop(ino, None)
        if fd is not None:
            self.arena.reclaimer.close(fd, is_owed=True)
        self._table.forget(ino)

    def close_leaked_ids(self, last_id: int) -> None:
        """Closes backing ids that a dead worker left registered; *last_id* is the last id it recorded."""
        for ino in self._table.inodes_without_opens():
            self.close(ino)
        if self.passthrough:
            # the worker may have died after registering an id and before recording the id or the open
            for backing_id in {last_id, last_id + 1} - self._table.backing_ids() - {0}:
                self.close_id(backing_id)

    # replies

    def send_error(self, unique: int, code: int) -> None:
        self.stats.failed(code)
        self.send(protocol.error_reply(unique, code))

    def new_sender(self) -> RangeSender:
        return RangeSender(self._device_fd, self.stats, self.send)

    def send(self, message: bytes | bytearray | memoryview) -> bool:
        """Sends a reply to the kernel; returns False if it is no longer wanted (interrupted, unmounted)."""
        self.stats.finished(message)
        try:
            os.write(self._device_fd, message)
        except OSError as error:
            if error.errno not in REPLY_UNWANTED:
                log.error("the kernel refused a reply of %d bytes: %s", len(message), error)
            return False
        return True
