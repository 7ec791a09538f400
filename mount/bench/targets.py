"""Directories to measure in, and the order of measurements.

Invariant: the benchmark removes them, also after Ctrl-C. Their names contain the benchmark's pid, so the next benchmark
removes those of one that was killed.
"""

import contextlib
import os
import platform
import random
import re
import shutil
import tempfile
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import msgspec

from fs.errors import CkptfsError
from mount.bench.report import Row
from mount.system import memory

PREFIX = ".ckptfs-bench-"
SHM_DIRECTORY = Path("/dev/shm")


class Target(msgspec.Struct, frozen=True):
    """A directory to measure. *metadata*: also measure operations on names."""

    label: str
    path: Path
    metadata: bool = True


def measure_rounds(
    targets: Sequence[Target],
    rounds: int,
    rng: random.Random,
    unit: str,
    measure: Callable[[Target], dict[str, float]],
    *,
    more_is_better: bool = False,
) -> list[Row]:
    """Measures all targets in each round, in a new random order. *measure* returns a value for each row's name."""
    rows: dict[str, Row] = {}
    for number in range(rounds + 1):
        for target in rng.sample(targets, len(targets)):
            for name, value in measure(target).items():
                if number:  # the first round is a warm-up
                    row = rows.setdefault(name, Row(name, unit, more_is_better, {}))
                    row.samples.setdefault(target.label, []).append(value)
    return list(rows.values())


@contextlib.contextmanager
def temporary_directory(parent: Path) -> Iterator[Path]:
    """Creates a directory in *parent*, and deletes it with its contents at the end. Raises CkptfsError."""
    _remove_stale(parent)
    try:
        path = Path(tempfile.mkdtemp(prefix=f"{PREFIX}{os.getpid()}-", dir=parent))
    except OSError as error:
        raise CkptfsError(
            f"cannot create a directory for the benchmark in {parent}: {error.strerror}"
        ) from error
    try:
        yield path
    finally:
        shutil.rmtree(path, ignore_errors=True)
        if path.exists():
            shutil.rmtree(path)


def describe_machine() -> dict[str, str]:
    """Returns kernel, processors, memory and Python version."""
    model = ""
    with contextlib.suppress(OSError):
        for line in Path("/proc/cpuinfo").read_text().splitlines():
            if line.startswith("model name"):
                model = line.partition(":")[2].strip()
                break
    return {
        "kernel": platform.release(),
        "cpus": f"{len(os.sched_getaffinity(0))} x {model or platform.machine()}",
        "memory": f"{memory.memory_limit_bytes() / (1 << 30):.1f} GiB",
        "python": platform.python_version(),
    }


def _remove_stale(parent: Path) -> None:
    with contextlib.suppress(OSError):
        for path in parent.glob(f"{PREFIX}*"):
            match = re.match(re.escape(PREFIX) + r"(\d+)-", path.name)
            ours = path.stat().st_uid == os.getuid()
            if match and ours and not Path(f"/proc/{match[1]}").exists():
                shutil.rmtree(path, ignore_errors=True)
