"""A program that saves files like training code. Started by tests.fs.cache.space.test_admission.

    held_writer.py HOW MIB PATH...

Writes MIB blocks `block(PATH, n)` to each file. HOW: write, mapped, or allocated (with fallocate first). Exits with the
errno of the first failed call. Data written before that remains valid.
"""

import hashlib
import mmap
import os
import sys

MIB = 1 << 20


def block(path: str, number: int) -> bytes:
    """Returns 1 MiB of data that differs for every file and position."""
    seed = hashlib.sha256(f"{os.path.basename(path)} {number}".encode()).digest()
    return seed * (MIB // len(seed))


def is_whole(path: str, mib: int) -> bool:
    """Returns whether a file contains what this program wrote."""
    with open(path, "rb") as file:
        return all(file.read(MIB) == block(path, n) for n in range(mib)) and not file.read(1)


def _write(fd: int, path: str, mib: int) -> None:
    for number in range(mib):
        left = memoryview(block(path, number))
        while left:
            left = left[os.write(fd, left) :]


def _allocated(fd: int, path: str, mib: int) -> None:
    os.posix_fallocate(fd, 0, mib * MIB)
    _write(fd, path, mib)


def _mapped(fd: int, path: str, mib: int) -> None:
    os.ftruncate(fd, mib * MIB)
    with mmap.mmap(fd, mib * MIB) as mapped:
        for number in range(mib):
            mapped[number * MIB : (number + 1) * MIB] = block(path, number)
        mapped.flush()


def main() -> int:
    how, mib, paths = sys.argv[1], int(sys.argv[2]), sys.argv[3:]
    save = {"write": _write, "mapped": _mapped, "allocated": _allocated}[how]
    for path in paths:
        os.makedirs(os.path.dirname(path), exist_ok=True)
        fd = os.open(path, os.O_CREAT | os.O_RDWR)
        try:
            save(fd, path, mib)
        except OSError as error:
            return error.errno or 255
        finally:
            os.close(fd)
    return 0


if __name__ == "__main__":
    sys.exit(main())
