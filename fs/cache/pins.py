"""Keeps versions of files, even if the files are overwritten or deleted.

A *held* version is part of a safe checkpoint or a target (replicator.saves), or is open on another node
(replicator.cluster.names.old_versions.remote_readers). A *pin* lasts for one upload.

Invariants:
- A held version is a hard link to a backing file, `held/<inode number>-<version>`. It takes no memory of its own while
  the file has this version, and survives the worker. A version without a file is *retired*.
- Before a held file changes, one of the two gets another backing file. If a copy does not fit, the version is lost.
- Held versions and pins follow their contents to the local disk (fs.cache.space.spill).
- Retired versions never cause ENOSPC: `give_up` frees them, and they are not held again.
- A pin is an open descriptor of the backing file. The memory of a deleted or replaced file is therefore free when its
  last pin is closed, at the latest when the worker ends.
- Before a pinned file that is not open is truncated to length 0, it gets a new backing file. Before any other change,
  up to `COPY_BYTES` are copied; a larger version is lost, as is one in the overflow.
- A pin only reads. A program may have mapped the same contents, also after their deletion (fs.cache.arena).
"""

import contextlib
import logging
import os
import time
from collections.abc import Collection

from fs.cache.arena import HELD, Arena, data_name
from fs.syscalls import copy_file_range
from fs.threads import in_slices, run_in_thread
from fs.types import BLOCK_BYTES, Attr, InodeNumber

log = logging.getLogger("ckptfs.keeper")

VersionId = tuple[InodeNumber, int]  # inode number, version
COPY_BYTES = 16 << 20
ALARM_S = 3600.0


class HeldVersions:
    """The held versions in *arena*. *changes* grows when one is lost or can be released.

    *read*: the versions that other nodes have open, whether they are held or not.
    """

    def __init__(self, arena: Arena) -> None:
        self._arena = arena
        self._places = arena.places
        self._backing: dict[VersionId, int] = {}  # inode numbers of the arena's own filesystem
        self._sharing: dict[int, tuple[VersionId, ...]] = {}  # the reverse
        self.given_up: set[VersionId] = set()
        self.read: set[VersionId] = set()
        self._wanted: Collection[VersionId] = ()  # by the keeper
        self._sizes: dict[VersionId, int] = {}
        self.changes = 0
        for entry in os.scandir(arena.root / HELD):
            ino, _, version = entry.name.partition("-")
            if ino.isdigit() and version.isdigit():
                self._note((InodeNumber(int(ino)), int(version)), entry.inode())
            else:
                os.unlink(entry.path)

    def _path(self, version: VersionId) -> str:
        return f"{HELD}/{version[0]}-{version[1]}"

    def __contains__(self, version: VersionId) -> bool:
        return version in self._backing

    def hold(self, version: VersionId, node: int) -> None:
        """Holds the contents that a file has now."""
        self.add(version, data_name(node))

    def hold_for_readers(self, version: VersionId, node: int, size: int) -> None:
        """Holds the first *size* bytes of a file: an older version of a log is shorter than its backing file."""
        if version not in self._backing:
            self.hold(version, node)
            if version in self._backing:
                self._sizes[version] = size

    def size_of(self, version: VersionId, fd: int) -> int:
        """Returns the size of a version that is open as *fd*."""
        return self._sizes.get(version) or self._arena.fstat(fd).st_size

    def hold_as(self, version: VersionId, held: VersionId) -> None:
        """Holds a held version under a second id."""
        self.add(version, self._path(held))

    def add(self, version: VersionId, name: str) -> None:
        """Holds the contents of a name in the arena."""
        if version not in self._backing and version not in self.given_up:
            with contextlib.suppress(FileNotFoundError):
                self._places.link(name, self._path(version))
                self._note(version, self._places.lstat(self._path(version)).st_ino)

    def _note(self, version: VersionId, backing: int) -> None:
        self._backing[version] = backing
        self._sharing[backing] = (*self._sharing.get(backing, ()), version)

    def open(self, version: VersionId) -> int | None:
        """Opens a held version; returns a descriptor, which the caller closes."""
        if version not in self._backing:
            return None
        try:
            return self._places.open(self._path(version), os.O_RDONLY)
        except FileNotFoundError:  # it is on a disk that has failed
            return None

    def bring_back(self, version: VersionId, node: int) -> int:
        """Makes a retired version the contents of a new file. Returns its number of blocks; 0: it is not held."""
        if version not in self._backing:
            return 0
        try:
            blocks = self._places.stat(self._path(version)).st_blocks
        except FileNotFoundError:
            return 0
        self._arena.remove(node)
        self._places.link(self._path(version), data_name(node))
        return max(1, blocks)

    async def keep_only(self, wanted: Collection[VersionId]) -> None:
        """Releases all other versions, unless other nodes have them open."""
        self.given_up.intersection_update(wanted)
        self._wanted = wanted
        async for version in in_slices([each for each in self._backing if each not in wanted]):
            if version in self.read:
                continue
            self._sizes.pop(version, None)
            if self._places.file_of(self._path(version)):
                self._remove(version)
            elif (fd := self.open(version)) is not None:
                self._remove(version)
                with os.fdopen(fd, "rb", 0) as file:  # freeing a large file takes a while
                    if not os.fstat(fd).st_nlink:
                        await run_in_thread(file.close)

    def _remove(self, version: VersionId) -> None:
        if (backing := self._backing.pop(version, None)) is not None:
            if others := tuple(each for each in self._sharing.pop(backing) if each != version):
                self._sharing[backing] = others
            self._places.remove(self._path(version))

    def names_of(self, backing: int) -> list[str]:
        """Returns the names of the versions that share the contents with this inode number in the arena."""
        return [self._path(version) for version in self._sharing.get(backing, ())]

    def note_move(self, backing: int) -> None:
        """Records that the names of `names_of` have other contents now."""
        for version in self._sharing.pop(backing, ()):
            self._note(version, self._places.lstat(self._path(version)).st_ino)

    # files that change

    def of_file(self, node: int) -> list[VersionId]:
        """Returns the held versions that share their memory with a file."""
        if not self._backing:
            return []
        try:
            status = self._places.lstat(data_name(node))
        except FileNotFoundError:
            return []
        if status.st_nlink == 1:
            return []
        return list(self._sharing.get(status.st_ino, ()))

    async def copy_away(self, node: int) -> None:
        """Gives the held versions of a file their own memory, before the file is changed in place."""
        arena, places = self._arena, self._places
        with contextlib.suppress(OSError), arena.opened(node, os.O_RDONLY) as fd:
            size_bytes = arena.fstat(fd).st_size
            async with arena.new_contents(size_bytes) as new:
                with arena.room_for_copy(0 if places.file_of(new) else size_bytes, 2) as fits:
                    if fits:
                        await run_in_thread(_copy_file, fd, places.open(new, os.O_WRONLY))
                if fits:
                    await places.sync(new)
                    for version in self.of_file(node):
                        self._remove(version)
                        self.add(version, new)
        if self.of_file(node):
            log.warning("inode %d is overwritten in place, and a copy of it does not fit", node)
            self.drop_file(node)

    def drop_file(self, node: int) -> None:
        """Gives up the held versions of a file."""
        for version in self.of_file(node):
            self._lose(version)

    def forget_file(self, node: int) -> None:
        """Removes the held versions of a damaged file. They can be held again."""
        for version in self.of_file(node):
            self._remove(version)
            self.changes += 1

    def _lose(self, version: VersionId) -> None:
        self._remove(version)
        self._sizes.pop(version, None)
        self.given_up.add(version)
        self.changes += 1

    # memory

    def _retired(self) -> dict[VersionId, int]:
        """Returns the RAM that each retired version uses. Shared contents count for the first of their versions."""
        retired: dict[VersionId, int] = {}
        for first, *others in self._sharing.values():
            status = self._places.lstat(self._path(first))
            if status.st_nlink == 1 + len(others):
                retired |= {first: status.st_blocks * BLOCK_BYTES} | dict.fromkeys(others, 0)
        return retired

    def readers_bytes(self) -> int:
        """Returns the part of `retired_bytes` that no checkpoint needs."""
        retired = self._retired()
        return sum(retired.get(version, 0) for version in self.read if version not in self._wanted)

    def retired_bytes(self) -> int:
        return sum(self._retired().values())

    def names(self) -> list[str]:
        return list(map(self._path, self._backing))

    def retired_disk_bytes(self) -> int:
        """Returns the space that `give_up` frees on the disk. It frees none unless the disk is full."""
        disk = self._arena.disk
        if disk is None or not (disk.is_full and disk.is_working):
            return 0
        files = {self._places.file_of(self._path(version)) for version in self._retired()}
        return sum(disk.size_of(file) for file in files if file)

    def give_up(self) -> None:
        """Frees the retired versions in RAM, and those on a full disk."""
        is_disk_full = self.retired_disk_bytes() > 0
        for version in self._retired():
            if is_disk_full or not self._places.file_of(self._path(version)):
                self._lose(version)
                if version in self.read:
                    log.warning(
                        "freed an old version of inode %d that is open on another node, because the cache is "
                        "full; its reads fail unless there is another copy: mount with a larger --size",
                        version[0],
                    )


def _copy_file(source: int, destination: int) -> None:
    """Copies a file, and closes *destination*."""
    with open(destination, "wb", 0):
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
        self.snapshot_of: VersionId | None = None
        self._pins = pins
        self._users = 1

    @property
    def is_deleted(self) -> bool:
        """Whether only pins still use the memory."""
        return self._pins.arena.fstat(self.fd).st_nlink == 0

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
        self.snapshots: dict[VersionId, Pin] = {}  # see fs.posix.snapshots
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
            fd = self.arena.open(attr.ino, os.O_RDONLY)
        except OSError:
            return None
        pin = Pin(self, attr, fd)
        self._by_ino.setdefault(attr.ino, []).append(pin)
        if has_writers:
            is_in_store = self.arena.is_in_overflow(attr.ino)
            status = self.arena.stat(attr.ino) if is_in_store else os.fstat(fd)
            if (status.st_size, status.st_mtime_ns) != (attr.size, attr.mtime_ns):
                pin.is_lost = True
            elif attr.size <= COPY_BYTES and not is_in_store:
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

    def add_snapshot(self, number: InodeNumber, pin: Pin) -> None:
        """Lets uploads and other nodes find a pin."""
        pin.snapshot_of = number, pin.attr.version
        self.snapshots[pin.snapshot_of] = pin

    def use_copy(self, pin: Pin, fd: int) -> None:
        """Makes a pin read the copy *fd*, which is about to lose its name."""
        self.arena.reclaimer.replace(pin.fd, fd)
        pin.is_copy = True
        if self.arena.places.is_in_ram(fd):
            self.arena.drafts.add(pin.fd)

    def remove(self, pin: Pin) -> None:
        self.arena.drafts.discard(pin.fd)
        if pin.snapshot_of is not None and self.snapshots.get(pin.snapshot_of) is pin:
            del self.snapshots[pin.snapshot_of]
        pins = self._by_ino[pin.attr.ino]
        pins.remove(pin)
        if not pins:
            del self._by_ino[pin.attr.ino]

    def before_write(self, ino: int) -> None:
        """Saves pinned contents before a file is overwritten in place."""
        for pin in self._by_ino.get(ino, ()):
            if pin.is_copy or pin.is_deleted:
                continue
            if pin.attr.size <= COPY_BYTES and not self.arena.is_in_store(pin.fd):
                self._copy(pin)
            else:
                pin.is_lost = True

    def after_write(self, ino: int) -> None:
        """Gives up the versions of a file that was overwritten in place without notice."""
        self.arena.note_change(ino)
        self.held.drop_file(ino)
        for pin in self._by_ino.get(ino, ()):
            pin.is_lost |= not (pin.is_copy or pin.is_deleted)

    def before_truncate(self, ino: int, *, is_open: bool) -> None:
        """Saves pinned contents before a file is truncated to length 0. A closed file begins anew in RAM."""
        if not (ino in self._by_ino or self.held.of_file(ino) or self.arena.is_on_disk(ino)):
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
        if self.arena.breaks_promise(pin.attr.size):
            pin.is_lost = True
            return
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

    def note_move(self, old: os.stat_result, fd: int) -> None:
        """Records that the contents *old* have moved from RAM to the file *fd*, so that nothing keeps their memory."""
        self.held.note_move(old.st_ino)
        for pin in (pin for pins in self._by_ino.values() for pin in pins):
            if not os.path.samestat(self.arena.fstat(pin.fd), old):
                continue
            if self.arena.is_in_store(fd):
                self.arena.reclaimer.replace(pin.fd, fd)
            else:
                with open(f"/proc/self/fd/{fd}", "rb", 0) as read_only:
                    self.arena.reclaimer.replace(pin.fd, read_only.fileno())

    def deleted_bytes(self) -> int:
        """Returns how much memory only pins and retired versions use."""
        return self.held.retired_bytes() + sum(_memory_bytes(pin) for pin in self._deleted())

    def give_up(self) -> int:
        """Gives up all deleted versions, because a writer needs the memory. Returns how many bytes that frees."""
        freed = self.deleted_bytes() + self.held.retired_disk_bytes()
        is_alarming = freed > self.held.readers_bytes()
        self.held.give_up()
        for pin in self._deleted():
            self._release_memory(pin)
        if is_alarming:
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
            with contextlib.suppress(FileNotFoundError):
                if (
                    not pin.is_lost
                    and self.arena.fstat(pin.fd).st_ino == self.arena.stat(ino).st_ino
                ):
                    self._release_memory(pin)

    def _deleted(self) -> list[Pin]:
        pins = [pin for pins in self._by_ino.values() for pin in pins]
        is_in_ram = self.arena.places.is_in_ram
        return [pin for pin in pins if not pin.is_lost and is_in_ram(pin.fd) and pin.is_deleted]

    def _release_memory(self, pin: Pin) -> None:
        pin.is_lost = True
        if self.arena.is_in_store(pin.fd):
            return
        with open(os.devnull, "r+b", 0) as null:
            self.arena.reclaimer.replace(pin.fd, null.fileno())


def _memory_bytes(pin: Pin) -> int:
    return os.fstat(pin.fd).st_blocks * BLOCK_BYTES
