"""Measures sequential reads and writes, torch.save and torch.load.

Invariants:
- The measured loop only makes system calls; its buffer is allocated before.
- Every write goes to a new file, because allocating its memory is part of the cost.
- A read follows the write of the same file.
"""

import errno
import json
import mmap
import os
import random
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from fs.errors import CkptfsError
from mount.bench.report import Progress, Row
from mount.bench.targets import Target, measure_rounds

BLOCKS = ((4 << 10, "4 KiB"), (64 << 10, "64 KiB"), (1 << 20, "1 MiB"))
TORCH_TIMEOUT_S = 900.0


def touch_memory(size_bytes: int) -> None:
    """Writes to that much memory once: the first access to a page is slow in a virtual machine."""
    mmap.mmap(-1, size_bytes, mmap.MAP_PRIVATE | mmap.MAP_POPULATE).close()


def write_file(path: Path, size_bytes: int, block: memoryview) -> float:
    """Writes a new file in whole blocks and returns the seconds from open to close. Raises OSError."""
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL
    return _time_calls(path, flags, os.write, block, len(block), size_bytes)


def read_file(path: Path, size_bytes: int, block: memoryview) -> float:
    """Reads a file in whole blocks and returns the seconds from open to close. Raises OSError."""
    return _time_calls(path, os.O_RDONLY, os.readv, [block], len(block), size_bytes)


def _time_calls(
    path: Path,
    flags: int,
    call: Callable[[int, Any], int],
    argument: object,
    block_bytes: int,
    size_bytes: int,
) -> float:
    count = size_bytes // block_bytes
    start_s = time.perf_counter()
    fd = os.open(path, flags, 0o600)
    try:
        for _ in range(count):
            if call(fd, argument) != block_bytes:
                raise OSError(errno.EIO, f"short {call.__name__}", str(path))
    finally:
        os.close(fd)
    return time.perf_counter() - start_s


def measure_sequential(
    targets: Sequence[Target], size_bytes: int, rounds: int, rng: random.Random, progress: Progress
) -> list[Row]:
    """Measures writes and reads in GB/s (10**9 bytes) for each block size."""
    rows = []
    for block_bytes, name in BLOCKS:
        progress(f"sequential, {name}")
        block = memoryview(mmap.mmap(-1, block_bytes))
        block[:] = os.urandom(block_bytes)
        measure = partial(_write_and_read, name, size_bytes // block_bytes * block_bytes, block)
        rows += measure_rounds(targets, rounds, rng, "GB/s", measure, more_is_better=True)
    return rows


def _write_and_read(
    name: str, size_bytes: int, block: memoryview, target: Target
) -> dict[str, float]:
    path = target.path / "data"
    try:
        write_s = write_file(path, size_bytes, block)
        read_s = read_file(path, size_bytes, block)
    finally:
        path.unlink(missing_ok=True)
    return {f"write {name}": size_bytes / write_s / 1e9, f"read {name}": size_bytes / read_s / 1e9}


def find_torch_python(wanted: str | None) -> str | None:
    """Returns *wanted*, or this interpreter (None without torch). Raises CkptfsError if *wanted* lacks torch."""
    python = os.path.abspath(shutil.which(wanted) or wanted) if wanted else sys.executable
    code = "import importlib.util as u, sys; sys.exit(u.find_spec('torch') is None)"
    try:
        # with -c, Python imports from the current directory: use one without modules
        done = subprocess.run(
            [python, "-c", code], cwd="/", timeout=60, check=False, capture_output=True
        )
    except OSError as error:
        raise CkptfsError(f"{python}: {error.strerror}") from error
    if done.returncode == 0:
        return python
    if wanted:
        raise CkptfsError(f"{wanted} cannot import torch: pass an interpreter that has it")
    return None


def measure_torch(
    python: str, targets: Sequence[Target], size_bytes: int, rounds: int, rng: random.Random
) -> list[Row]:
    """Measures torch.save and torch.load of a state dict in GB/s, in another process. Raises CkptfsError."""
    arguments = {
        "directories": {target.label: str(target.path) for target in targets},
        "size_bytes": size_bytes,
        "rounds": rounds,
        "seed": rng.randrange(1 << 30),
    }
    script = str(Path(__file__).with_name("torch_io.py"))
    try:
        done = subprocess.run(
            [python, "-W", "ignore", script, json.dumps(arguments)],
            cwd="/",
            capture_output=True,
            text=True,
            timeout=TORCH_TIMEOUT_S,
            check=False,
        )
    except subprocess.TimeoutExpired as error:
        raise CkptfsError(f"torch benchmark timed out after {TORCH_TIMEOUT_S:.0f} s") from error
    if done.returncode:
        raise CkptfsError(f"torch benchmark failed: {done.stderr.strip()[-500:]}")
    return [
        Row(
            name,
            "GB/s",
            True,
            {
                label: [size_bytes / value / 1e9 for value in seconds]
                for label, seconds in measured.items()
            },
        )
        for name, measured in json.loads(done.stdout).items()
    ]
