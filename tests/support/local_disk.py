"""Mounts with a local disk, and a disk of its own that can fail."""

import contextlib
import ctypes
import fcntl
import mmap
import os
import random
import shutil
import struct
import subprocess
from collections.abc import Iterator
from pathlib import Path

from tests.support.harness import Mount
from tests.support.waiting import wait_until

MIB = 1 << 20
_FREEZE, _THAW, _SHUTDOWN = 0xC0045877, 0xC0045878, 0x8004587D


def data_of(seed: object, size: int) -> bytes:
    """Returns bytes in which no two pages are equal."""
    block = random.Random(str(seed)).randbytes(MIB + 1)
    return (block * (size // MIB + 1))[:size]


def backing(mount: Mount, path: Path) -> Path:
    """Returns the name of a file's contents in the arena. In a cluster, only for the first version."""
    return mount.run_dir / mount.name / "arena/data" / str(path.stat().st_ino)


def is_on_disk(mount: Mount, path: Path) -> bool:
    return backing(mount, path).is_symlink()


def wait_sealed(mount: Mount, *paths: Path) -> None:
    """Waits until files are on the disk, with a checksum."""

    def is_sealed(name: Path) -> bool:
        sums = name.parent.parent / "sums"
        return name.is_symlink() and (sums / name.readlink().name).is_symlink()

    for path in paths:
        wait_until(lambda path=path: is_sealed(backing(mount, path)), f"{path.name} on the disk")


def files_on(directory: Path) -> list[Path]:
    return sorted(directory.glob("*/*.data"))


def cached_pages(path: Path) -> int:
    """Returns how many pages of a file are in the page cache."""
    with open(path, "rb") as file, mmap.mmap(file.fileno(), 0, mmap.MAP_PRIVATE) as mapping:
        pages = (ctypes.c_ubyte * -(-len(mapping) // mmap.PAGESIZE))()
        start = ctypes.c_void_p(ctypes.addressof(ctypes.c_char.from_buffer(mapping)))
        assert ctypes.CDLL(None).mincore(start, ctypes.c_size_t(len(mapping)), pages) == 0
        return sum(page & 1 for page in pages)


class LoopDisk:
    """An ext4 in a file below *base*. `directory` is for `--disk`."""

    def __init__(self, base: Path, size: int) -> None:
        self.image, self.path = base / "image", base / "nvme"
        self.directory = self.path / "ckptfs"
        self.path.mkdir()
        with open(self.image, "wb") as image:
            image.truncate(size)
        subprocess.run(["mkfs.ext4", "-q", "-m0", "-b4096", "-I256", self.image], check=True)
        subprocess.run(["mount", "-o", "loop,errors=remount-ro", self.image, self.path], check=True)

    def fill(self) -> None:
        """Another program takes all free space."""
        with open(self.path / "other", "ab") as file, contextlib.suppress(OSError):
            os.posix_fallocate(file.fileno(), 0, self.image.stat().st_size)

    def _control(self, request: int, argument: int = 0) -> None:
        fd = os.open(self.path, os.O_RDONLY)
        try:
            fcntl.ioctl(fd, request, struct.pack("I", argument))
        finally:
            os.close(fd)

    @contextlib.contextmanager
    def frozen(self) -> Iterator[None]:
        """Every change of the filesystem hangs meanwhile."""
        self._control(_FREEZE)
        try:
            yield
        finally:
            self._control(_THAW)

    def break_down(self) -> None:
        """Every later call fails with EIO."""
        self._control(_SHUTDOWN, 2)

    def make_read_only(self) -> None:
        subprocess.run(["mount", "-o", "remount,ro", self.path], check=True)

    def damage(self, contents: bytes) -> None:
        """Changes a byte of a file with these contents, without the filesystem's knowledge."""
        with open(self.image, "r+b") as image, mmap.mmap(image.fileno(), 0) as mapping:
            offset = mapping.find(contents[:4096])
            assert offset >= 0
            mapping[offset] ^= 1
        self.drop_pages()

    def drop_pages(self) -> None:
        """Removes the files on this disk from the page cache."""
        for path in files_on(self.directory):
            with open(path, "rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    def close(self) -> None:
        subprocess.run(["umount", "--lazy", self.path], check=True)


class ThinDisk(LoopDisk):
    """A disk whose image is a sparse file on a tmpfs. When that is full, the write-back of new data fails."""

    def __init__(self, base: Path, size: int) -> None:
        self._pool = base / "pool"
        self._pool.mkdir()
        subprocess.run(["mount", "-t", "tmpfs", f"-osize={size}", "pool", self._pool], check=True)
        super().__init__(self._pool, size)
        with open(self.image, "r+b") as image:  # inodes and journal stay writable
            os.posix_fallocate(image.fileno(), 0, 28 * MIB)

    def lose_writes(self) -> None:
        with open(self._pool / "ballast", "wb") as file:
            while free_bytes := shutil.disk_usage(self._pool).free:
                with contextlib.suppress(OSError):  # a write-back has taken some of them
                    os.posix_fallocate(file.fileno(), file.seek(0, os.SEEK_END), free_bytes)

    def keep_writes(self) -> None:
        (self._pool / "ballast").unlink()

    def close(self) -> None:
        subprocess.run(["umount", "--lazy", self._pool], check=True)
