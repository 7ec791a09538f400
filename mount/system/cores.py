"""Finds out how many cores this process may use: its CPU affinity, and the quotas of its cgroups."""

from __future__ import annotations

import math
import os

from mount.system.memory import read_cgroup_files


def usable_cores() -> int:
    """Returns the number of cores. A part of a core counts as one."""
    cores = len(os.sched_getaffinity(0))
    # version 2 has quota and period in one file, and version 1 in two; "max" and -1 mean no quota
    for text in read_cgroup_files("cpu", "cpu.max", "cpu.cfs_quota_us", "cpu.cfs_period_us"):
        match text.split():
            case [quota, period] if quota.isdigit() and period.isdigit():
                cores = min(cores, math.ceil(int(quota) / int(period)))
    return cores
