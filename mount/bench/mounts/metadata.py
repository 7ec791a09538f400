"""Measures operations on names: create, rename, list, ...

Invariants:
- Every target gets the same system calls in the same run, in a new random order each round.
- Listings are measured with cold kernel caches (as root) and with warm ones, because caching dominates their cost.
"""

import os
import random
import shutil
import subprocess
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from mount.bench.report import CYCLE, LS_AGAIN, LS_COLD, Progress, Row
from mount.bench.targets import Target, measure_rounds

LS_TIMEOUT_S = 120.0
DROP_CACHES = Path("/proc/sys/vm/drop_caches")


def measure_cycle_us(directory: Path, count: int, data: bytes) -> float:
    """Returns the mean time to create, write, close, rename, stat and unlink a file, in microseconds."""
    fresh, final = f"{directory}/fresh", f"{directory}/final"
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL
    start_s = time.perf_counter()
    for _ in range(count):
        fd = os.open(fresh, flags, 0o600)
        os.write(fd, data)
        os.close(fd)
        os.rename(fresh, final)
        os.stat(final)
        os.unlink(final)
    return (time.perf_counter() - start_s) / count * 1e6


def _create(path: str) -> None:
    os.close(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600))


def _open(path: str) -> None:
    os.close(os.open(path, os.O_RDONLY))


def _rename(path: str) -> None:
    os.rename(path, f"{path}.new")


def _unlink(path: str) -> None:
    os.unlink(f"{path}.new")


def _stat_missing(path: str) -> None:
    try:
        os.stat(f"{path}.missing")
    except FileNotFoundError:
        return
    raise AssertionError(f"{path}.missing exists")


# The order matters: each operation uses the files that the previous one left.
OPERATIONS: tuple[tuple[str, Callable[[str], object]], ...] = (
    ("create+close", _create),
    ("stat", os.stat),
    ("stat of a missing name", _stat_missing),
    ("open+close", _open),
    ("rename", _rename),
    ("unlink", _unlink),
)


def measure_operations(
    targets: Sequence[Target], count: int, rounds: int, rng: random.Random, progress: Progress
) -> list[Row]:
    """Measures the whole cycle and each operation alone, in microseconds."""
    data = os.urandom(4096)

    def measure(target: Target) -> dict[str, float]:
        measured = {CYCLE: measure_cycle_us(target.path, count, data)}
        paths = [f"{target.path}/{index}" for index in range(count)]
        for name, action in OPERATIONS:
            start_s = time.perf_counter()
            for path in paths:
                action(path)
            measured[name] = (time.perf_counter() - start_s) / count * 1e6
        return measured

    progress("metadata operations")
    return measure_rounds(targets, rounds, rng, "us", measure)


def create_files(directory: Path, entries: int) -> None:
    """Creates a directory with *entries* empty files."""
    directory.mkdir()
    for number in range(entries):
        _create(f"{directory}/checkpoint-{number:08d}.pt")


def measure_scandir_ms(directory: Path, entries: int) -> float:
    """Returns the time of scandir with a stat of each entry, in ms. Raises RuntimeError if entries are missing."""
    start_s = time.perf_counter()
    with os.scandir(directory) as found:
        count = sum(1 for entry in found if entry.stat(follow_symlinks=False))
    elapsed_ms = (time.perf_counter() - start_s) * 1e3
    if count != entries:
        raise RuntimeError(f"{directory}: scandir returned {count} of {entries} entries")
    return elapsed_ms


def measure_ls_ms(directory: Path, entries: int) -> float:
    """Returns the time of the command `ls -ln` with its start, in ms. Raises RuntimeError if entries are missing."""
    start_s = time.perf_counter()
    done = subprocess.run(
        ["ls", "-ln", str(directory)],
        stdout=subprocess.PIPE,
        env={"LC_ALL": "C", "PATH": os.environ.get("PATH", "/usr/bin:/bin")},
        timeout=LS_TIMEOUT_S,
        check=True,
    )
    elapsed_ms = (time.perf_counter() - start_s) * 1e3
    listed = done.stdout.count(b"\n") - 1
    if listed != entries:
        raise RuntimeError(f"{directory}: ls printed {listed} of {entries} entries")
    return elapsed_ms


LISTINGS = (
    (LS_COLD, LS_AGAIN, measure_ls_ms),
    ("scandir+stat, nothing cached", "scandir+stat again", measure_scandir_ms),
)


def _drop_caches() -> bool:
    """Drops the kernel's unused dentries and inodes (of all filesystems). Returns False if not root."""
    try:
        DROP_CACHES.write_text("2")
    except OSError:
        return False
    return True


def measure_listings(
    targets: Sequence[Target], entries: int, rounds: int, rng: random.Random, progress: Progress
) -> list[Row]:
    """Measures `ls -l` and scandir of a directory with *entries* files, in ms."""

    def measure(target: Target) -> dict[str, float]:
        measured = {}
        for cold, again, action in LISTINGS:
            for name in (cold, again) if _drop_caches() else (again,):
                measured[name] = action(target.path / "listed", entries)
        return measured

    progress(f"ls -l of {entries} entries")
    for target in targets:
        create_files(target.path / "listed", entries)
    rows = measure_rounds(targets, rounds, rng, "ms", measure)
    for target in targets:
        shutil.rmtree(target.path / "listed")
    return rows
