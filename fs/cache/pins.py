"""Keeps versions of files, even if the files are overwritten or deleted.

A *held* version is part of a safe checkpoint or a target (fs.keeper). A *pin* lasts for one upload.

Invariants:
- A held version is a hard link to a backing file, `held/<inode number>-<version>`. It takes no memory of its own while
  the file has this version, and survives the worker. A version without a file is *retired*.
- Before a held file changes, one of the two gets another backing file. If a copy does not fit, the version is lost.
- Retired versions never cause ENOSPC: `give_up` frees them, and they are not held again.
- A pin is an open descriptor of the backing file. The memory of a deleted or replaced file is therefore free when its
  last pin is closed, at the latest when the worker ends.
- Before a pinned file that is not open is truncated to length 0, it gets a new backing file. Before any other change,
  up to `COPY_BYTES` are copied; a larger version is lost.
- The memory of a deleted version can be freed piece by piece (`Pin.free`).
"""

from __future__ import annotations

import contextlib
import logging
import os
import time
from collections.abc import Collection

from fs.cache.arena import DATA, HELD, Arena
from fs.syscalls import copy_file_range
from fs.threads import in_slices, run_in_thread
from fs.types import BLOCK_BYTES, Attr, InodeNumber

log = logging.getLogger("ckptfs.keeper")

VersionId = tuple[InodeNumber, int]  # inode number, version
COPY_BYTES = 16 << 20
ALARM_S = 3600.0


class HeldVersions:
    """The held versions in *arena*. *changes* grows when one is lost."""

    def __init__(self, arena: Arena) -> None:
        self._arena = arena
        self._backing: dict[VersionId, int] = {}  # inode numbers of the arena's own filesystem
        self._sharing: dict[int, tuple[VersionId, ...]] = {}  # the reverse
        self.given_up: set[VersionId] = set()
        self.changes = 0
        for entry in os.scandir(arena.root / HELD):
            ino, _, version = entry.name.partition("-")
            if ino.isdigit() and version.isdigit():
                self._note((InodeNumber(int(ino)), int(version)), entry.inode())
            else:
                os.unlink(entry.path)

    def _path(self, version: VersionId) -> str:
        return f"{self._arena.root}/{HELD}/{version[0]}-{version[1]}"

    def _data_path(self, node: int) -> str:
        return f"{self._arena.root}/{DATA}/{node}"

    def __contains__(self, version: VersionId) -> bool:
        return version in self._backing

    def hold(self, version: VersionId, node: int) -> None:
        """Holds the contents that a file has now."""
        self._link(self._data_path(node), version)

    def hold_as(self, version: VersionId, held: VersionId) -> None:
        """Holds a held version under a second id."""
        self._link(self._path(held), version)

    def add(self, version: VersionId, fd: int) -> None:
        """Holds the contents of a file from `Arena.new_unnamed`."""
        directory = os.open("/proc/self/fd", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            self._link(str(fd), version, directory)
        finally:
            os.close(directory)

    def _link(self, source: str, version: VersionId, directory: int | None = None) -> None:
        if version not in self._backing and version not in self.given_up:
            with contextlib.suppress(FileNotFoundError):
                os.link(source, self._path(version), src_dir_fd=directory)
                self._note(version, os.stat(self._path(version)).st_ino)

    def _note(self, version: VersionId, backing: int) -> None:
        self._backing[version] = backing
        self._sharing[backing] = (*self._sharing.get(backing, ()), version)

    def open(self, version: VersionId) -> int | None:
        """Opens a held version; returns a descriptor, which the caller closes."""
        if version not in self._backing:
            return None
        return os.open(self._path(version), os.O_RDWR | os.O_CLOEXEC)

    def bring_back(self, version: VersionId, node: int) -> int:
        """Makes a retired version the contents of a new file. Returns its number of blocks; 0: it is not held."""
        if version not in self._backing:
            return 0
        self._arena.remove(node)
        os.link(self._path(version), self._data_path(node))
        return max(1, self._arena.stat(node).st_blocks)

    async def keep_only(self, wanted: Collection[VersionId]) -> None:
        """Releases all other versions."""
        self.given_up.intersection_update(wanted)
        async for version in in_slices([each for each in self._backing if each not in wanted]):
            fd = self.open(version)
            if fd is not None:
                self._remove(version)
                with os.fdopen(fd, "rb", 0) as file:  # freeing a large file takes a while
                    if not os.fstat(fd).st_nlink:
                        await run_in_thread(file.close)

    def _remove(self, version: VersionId) -> None:
        if (backing := self._backing.pop(version, None)) is not None:
            if others := tuple(each for each in self._sharing.pop(backing) if each != version):
                self._sharing[backing] = others
            self._arena.reclaimer.unlink(self._path(version))

    # files that change

    def of_file(self, node: int) -> list[VersionId]:
        """Returns the held versions that share their memory with a file."""
        if not self._backing:
            return []
        try:
            status = self._arena.stat(node)
        except FileNotFoundError:
            return []
        if status.st_nlink == 1:
            return []
        return list(self._sharing.get(status.st_ino, ()))

    async def copy_away(self, node: int) -> None:
        """Gives the held versions of a file their own memory, before the file is changed in place."""
        copy = None
        try:
            with contextlib.suppress(OSError), self._arena.opened(node, os.O_RDONLY) as fd:
                if os.fstat(fd).st_size < self._arena.space().free_bytes // 2:
                    copy = self._arena.new_unnamed()
                    await run_in_thread(_copy_file, fd, copy)
                    for version in self.of_file(node):
                        self._remove(version)
                        self.add(version, copy)
        finally:
            if copy is not None:
                self._arena.reclaimer.close(copy)
        if self.of_file(node):
            log.warning("inode %d is overwritten in place, and a copy of it does not fit", node)
            self.drop_file(node)

    def drop_file(self, node: int) -> None:
        """Gives up the held versions of a file."""
        for version in self.of_file(node):
            self._lose(version)

    def _lose(self, version: VersionId) -> None:
        self._remove(version)
        self.given_up.add(version)
        self.changes += 1

    # memory

    def _retired(self) -> dict[VersionId, int]:
        found = {version: os.stat(self._path(version)) for version in self._backing}
        return {
            key: each.st_blocks * BLOCK_BYTES for key, each in found.items() if each.st_nlink == 1
        }

    def retired_bytes(self) -> int:
        return sum(self._retired().values())

    def give_up(self) -> None:
        """Frees all retired versions."""
        for version in self._retired():
            self._lose(version)


def _copy_file(source: int, destination: int) -> None:
    offset = 0
    while sent := os.sendfile(destination, source, offset, 1 << 30):
        offset += sent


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
            self._pins.arena.reclaimer.close(self.fd)


class Pins:
    """All pins of the files in *arena*."""

    def __init__(self, arena: Arena) -> None:
        self.arena = arena
        self.held = HeldVersions(arena)
        self._by_ino: dict[int, list[Pin]] = {}
        self._given_up = 0, 0.0

    @property
    def given_up_bytes(self) -> int:
        """The most memory that was missing at once, until `end_alarm` or for `ALARM_S`."""
        size_bytes, at_s = self._given_up
        return size_bytes if time.monotonic() < at_s + ALARM_S else 0

    def end_alarm(self) -> None:
        self._given_up = 0, 0.0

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

    def pin_held(self, attr: Attr, version: VersionId) -> Pin | None:
        """Pins a held version whose file has been deleted or overwritten."""
        fd = self.held.open(version)
        if fd is None:
            return None
        pin = Pin(self, attr, fd)
        pin.is_copy = True
        self._by_ino.setdefault(attr.ino, []).append(pin)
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
        if ino not in self._by_ino and not self.held.of_file(ino):
            return
        if is_open:  # all descriptors must see the same backing file
            self.before_write(ino)
            self.held.drop_file(ino)
            return
        self.arena.replace(ino)
        for pin in self._by_ino.get(ino, ()):
            pin.is_copy = True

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
                done = copy_file_range(pin.fd, copy, left, pin.attr.size - left)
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
        """Returns how much memory only pins and retired versions use."""
        return self.held.retired_bytes() + sum(_memory_bytes(pin) for pin in self._deleted())

    def give_up(self) -> int:
        """Gives up all deleted versions, because a writer needs the memory. Returns how many bytes that frees."""
        freed = self.deleted_bytes()
        self.held.give_up()
        for pin in self._deleted():
            self._release_memory(pin)
        if freed:
            self._given_up = max(freed, self.given_up_bytes), time.monotonic()
            log.error(
                "freed deleted checkpoints before a newer one was safe, because %d MiB of RAM were missing: mount "
                "with a larger --size, or save less often",
                freed >> 20,
            )
        return freed

    def give_up_file(self, ino: int) -> None:
        """Gives up the pins of a file's present contents, which are about to be evicted."""
        for pin in self._by_ino.get(ino, ()):
            if not pin.is_lost and os.fstat(pin.fd).st_ino == self.arena.stat(ino).st_ino:
                self._release_memory(pin)

    def _deleted(self) -> list[Pin]:
        pins = [pin for pins in self._by_ino.values() for pin in pins]
        return [pin for pin in pins if not pin.is_lost and pin.is_deleted]

    def _release_memory(self, pin: Pin) -> None:
        pin.is_lost = True
        last_fd = os.dup(pin.fd)
        try:
            null_fd = os.open(os.devnull, os.O_RDWR)
            os.dup2(null_fd, pin.fd, inheritable=False)
            os.close(null_fd)
        finally:
            self.arena.reclaimer.close(last_fd)


def _memory_bytes(pin: Pin) -> int:
    return os.fstat(pin.fd).st_blocks * BLOCK_BYTES
