"""Keeps the contents of files that are being uploaded, even if the files are overwritten or deleted.

Invariants:
- A pin is an open descriptor of the backing file. The memory of a deleted or replaced file is therefore free when its
  last pin is closed, at the latest when the worker ends.
- Before a pinned file that is not open is truncated to length 0, it gets a new backing file. Before any other change,
  up to `COPY_BYTES` are copied; a larger version is lost.
- The memory of a deleted version can be freed piece by piece (`Pin.free`).
"""

from __future__ import annotations

import os

from fs.cache.arena import Arena
from fs.types import BLOCK_BYTES, Attr

COPY_BYTES = 16 << 20


class Pin:
    """The contents of one version of a file. *is_lost*: they were overwritten or given up."""

    def __init__(self, pins: Pins, attr: Attr, fd: int) -> None:
        self.attr = attr
        self.fd = fd
        self.is_lost = False
        self.is_copy = False
        self._pins = pins
        self._users = 1

    @property
    def is_deleted(self) -> bool:
        """Whether only pins still use the memory."""
        return os.fstat(self.fd).st_nlink == 0

    def free(self, offset: int, length: int) -> None:
        """Frees the memory of a part that is no longer needed, if the file is deleted."""
        if self.is_deleted and not self.is_lost:
            self._pins.arena.punch(self.fd, offset, length)

    def share(self) -> Pin:
        """Adds a user, who must call `close` as well."""
        self._users += 1
        return self

    def close(self) -> None:
        """Ends the pin when its last user calls this. A thread may still read it for the others."""
        self._users -= 1
        if not self._users:
            self._pins.remove(self)
            os.close(self.fd)


class Pins:
    """All pins of the files in *arena*."""

    def __init__(self, arena: Arena) -> None:
        self.arena = arena
        self._by_ino: dict[int, list[Pin]] = {}
        self.given_up_bytes = 0  # since a checkpoint was last uploaded

    def pin(self, attr: Attr, *, has_writers: bool) -> Pin | None:
        """Pins the current version of a file. None if the contents have changed since, or no descriptor is left."""
        try:
            fd = self.arena.open(attr.ino)  # writable, so that its memory can be freed
        except OSError:
            return None
        pin = Pin(self, attr, fd)
        self._by_ino.setdefault(attr.ino, []).append(pin)
        if has_writers:
            status = os.fstat(fd)
            if (status.st_size, status.st_mtime_ns) != (attr.size, attr.mtime_ns):
                pin.is_lost = True
            elif attr.size <= COPY_BYTES:
                self._copy(pin)
            if pin.is_lost:
                pin.close()
                return None
        return pin

    def remove(self, pin: Pin) -> None:
        pins = self._by_ino[pin.attr.ino]
        pins.remove(pin)
        if not pins:
            del self._by_ino[pin.attr.ino]

    def before_write(self, ino: int) -> None:
        """Saves pinned contents before a file is overwritten in place."""
        for pin in self._by_ino.get(ino, ()):
            if pin.is_copy or pin.is_deleted:
                continue
            if pin.attr.size <= COPY_BYTES:
                self._copy(pin)
            else:
                pin.is_lost = True

    def before_truncate(self, ino: int, *, is_open: bool) -> None:
        """Saves pinned contents before a file is truncated to length 0."""
        if ino not in self._by_ino:
            return
        if is_open:  # all descriptors must see the same backing file
            self.before_write(ino)
            return
        self.arena.replace(ino)

    def _copy(self, pin: Pin) -> None:
        """Gives a pin its own copy of the contents. If that fails, they are lost."""
        try:
            copy = self.arena.new_unnamed()
        except OSError:
            pin.is_lost = True
            return
        try:
            left = pin.attr.size
            while left:
                done = os.copy_file_range(pin.fd, copy, left, pin.attr.size - left)
                if not done:
                    break
                left -= done
            # threads that read the pin go on with the copy, under the same number
            os.dup2(copy, pin.fd, inheritable=False)
            pin.is_copy = True
            pin.is_lost = pin.is_lost or left > 0
        except OSError:  # the arena is full
            pin.is_lost = True
        finally:
            os.close(copy)

    def deleted_bytes(self) -> int:
        """Returns how much memory only the pins use."""
        return sum(_memory_bytes(pin) for pin in self._deleted())

    def give_up(self) -> int:
        """Gives up all deleted versions, because a writer needs the memory. Returns how many bytes that frees."""
        freed = 0
        for pin in self._deleted():
            freed += _memory_bytes(pin)
            pin.is_lost = True
            null_fd = os.open(os.devnull, os.O_RDWR)
            os.dup2(null_fd, pin.fd, inheritable=False)
            os.close(null_fd)
        self.given_up_bytes += freed
        return freed

    def _deleted(self) -> list[Pin]:
        pins = [pin for pins in self._by_ino.values() for pin in pins]
        return [pin for pin in pins if not pin.is_lost and pin.is_deleted]


def _memory_bytes(pin: Pin) -> int:
    return os.fstat(pin.fd).st_blocks * BLOCK_BYTES
