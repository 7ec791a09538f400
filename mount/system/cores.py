"""Finds out how many cores this process may use, by its CPU affinity and its cgroups, and whether some are idle."""

import math
import os
import re
import time
from typing import NamedTuple

from mount.system.memory import read_cgroup_files

SAMPLE_S, STALE_S = 0.09, 3.0  # the kernel counts in steps of 10 ms
# A writer beside one idle core is slowed down by a transfer, which has threads and interrupts. One that runs uses some.
START_CORES, CONTINUE_CORES = 1.2, 0.5


def usable_cores() -> int:
    """Returns the number of cores. A part of a core counts as one."""
    cores = len(os.sched_getaffinity(0))
    # version 2 has quota and period in one file, and version 1 in two; "max" and -1 mean no quota
    for text in read_cgroup_files("cpu", "cpu.max", "cpu.cfs_quota_us", "cpu.cfs_period_us"):
        match text.split():
            case [quota, period] if quota.isdigit() and period.isdigit():
                cores = min(cores, math.ceil(int(quota) / int(period)))
    return cores


class _Sample(NamedTuple):
    """The idle time of this process's cores, and how often its cgroups have used up their quotas."""

    at_s: float
    idle_s: float
    throttles: int


def _read_cpu_times() -> list[str]:
    try:
        with open("/proc/stat", encoding="ascii") as file:
            return [line for line in file if line.startswith("cpu")]
    except OSError:
        return []


class SpareCores:
    """Decides whether optional work would take CPU time from programs."""

    def __init__(self) -> None:
        self._has_quota = usable_cores() < len(os.sched_getaffinity(0))
        self._last = _Sample(-math.inf, 0.0, 0)
        self._are_spare = False

    def exist(self) -> bool:
        """Returns whether enough cores were idle since an earlier call. Without a recent one, the answer is no."""
        if time.monotonic() >= self._last.at_s + SAMPLE_S:
            before, self._last = self._last, self._sample()
            passed_s = self._last.at_s - before.at_s
            idle_cores = (self._last.idle_s - before.idle_s) / passed_s
            is_enough = idle_cores >= (CONTINUE_CORES if self._are_spare else START_CORES)
            is_throttled = self._last.throttles > before.throttles
            self._are_spare = is_enough and passed_s < STALE_S and not is_throttled
        return self._are_spare

    def _sample(self) -> _Sample:
        ours = {f"cpu{number}" for number in os.sched_getaffinity(0)}
        rows = map(str.split, _read_cpu_times())
        ticks = sum(int(row[4]) + int(row[5]) for row in rows if row[0] in ours)  # idle and iowait
        text = " ".join(read_cgroup_files("cpu", "cpu.stat")) if self._has_quota else ""
        throttles = sum(map(int, re.findall(r"nr_throttled (\d+)", text)))
        return _Sample(time.monotonic(), ticks / os.sysconf("SC_CLK_TCK"), throttles)
