"""The report of a benchmark: its samples, and the machine."""

import contextlib
import os
import platform
import statistics
from pathlib import Path

import msgspec

from mount.system import memory

MOUNT = "mount"


class Row(msgspec.Struct):
    """One measurement: its samples by target."""

    name: str
    unit: str
    more_is_better: bool
    samples: dict[str, list[float]]

    def median(self, target: str) -> float | None:
        """Returns the median of a target's samples; None without samples."""
        samples = self.samples.get(target)
        return statistics.median(samples) if samples else None


class BenchReport(msgspec.Struct):
    """The result of one run."""

    machine: dict[str, str]
    settings: dict[str, str]
    rows: list[Row]
    notes: list[str]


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
