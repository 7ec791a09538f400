"""Finds out how much RAM is available, including cgroup limits (version 1 and 2).

All cgroups from this process up to the root count: the kernel charges tmpfs pages to the cgroup of the process that
touches them first, and kills processes of a cgroup that reaches its limit. Standard library only.

Only memory that belongs to CPUs counts. On GH200 and GB200, the kernel adds that of the GPUs to /proc/meminfo.
"""

import os
import re
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from fs.mount_table import unescape

NO_LIMIT_BYTES = 1 << 60  # version 1 reports a number near 2**63 for "no limit"
# above memory.high the kernel slows processes down almost to a standstill
LIMITS = ("memory.max", "memory.high", "memory.limit_in_bytes")  # the last one in version 1
USAGES = ("memory.current", "memory.usage_in_bytes")
# Caches that the kernel can free, without tmpfs. In version 1, only "total_" includes the cgroups below.
RECLAIMABLE = ("active_file", "inactive_file", "slab_reclaimable")
SEARCH_S = 2.0
NUMA = "/sys/devices/system/node"
_AVAILABLE_ON_NODE = ("MemFree", "Active(file)", "Inactive(file)", "KReclaimable")
_TOTAL_AND_AVAILABLE = re.compile(r"Mem(?:Total|Available): +(\d+)")


class Cgroup(NamedTuple):
    """A cgroup. *controller*: "memory" in version 1, else "". *names*: its path from this cgroup namespace's root."""

    controller: str
    names: tuple[str, ...]


class CgroupLimit(NamedTuple):
    """The memory limit of the cgroup in the directory *path*."""

    path: str
    limit_bytes: int
    used_bytes: int
    reclaimable_bytes: int

    @property
    def free_bytes(self) -> int:
        """Memory that can still be used before the limit. The kernel frees page cache if needed."""
        return max(0, self.limit_bytes - self.used_bytes + self.reclaimable_bytes)


def _read(path: str) -> str:
    try:
        with open(path, "rb", 0) as file:
            return os.fsdecode(file.read())
    except OSError:
        return ""


def _read_numbers(path: str) -> dict[str, int]:
    """Reads lines that consist of a name and a number."""
    lines = (line.split() for line in _read(path).splitlines())
    return {words[0].rstrip(":"): int(words[1]) for words in lines if len(words) > 1}


def _cgroup_paths(process: str) -> dict[str, str]:
    """Returns the cgroups of a process by controller; "" stands for version 2."""
    paths: dict[str, str] = {}
    for line in _read(f"/proc/{process}/cgroup").split("\n"):
        if line.count(":") >= 2:
            _, controllers, path = line.split(":", 2)
            paths |= dict.fromkeys(controllers.split(","), path)
    return paths


def _cgroup_mounts(process: str, resource: str = "memory") -> Iterator[tuple[str, str, str]]:
    """Yields the controller, root and mountpoint of each cgroup filesystem that can limit *resource*."""
    for line in _read(f"/proc/{process}/mountinfo").splitlines():
        fields, _, rest = line.partition(" - ")
        if fields.count(" ") < 5 or rest.count(" ") < 2:
            continue  # a part of a line: names can contain separators that the kernel does not escape
        kind, _, options = rest.split(" ", 2)
        is_v1 = kind == "cgroup" and resource in options.split(",")
        if is_v1 or kind == "cgroup2":
            root, mountpoint = map(unescape, fields.split(" ")[3:5])
            yield resource if is_v1 else "", root, mountpoint


def _cgroup_directories(resource: str = "memory") -> Iterator[str]:
    """Yields the directories of all visible cgroups of this process that can limit *resource*."""
    paths = _cgroup_paths("self")
    for controller, root, mountpoint in _cgroup_mounts("self", resource):
        if controller not in paths:
            continue
        relative = os.path.relpath(paths[controller], root)
        # in a container, the root of the mount is this process's own cgroup, whatever the path is
        directory = Path(mountpoint, "" if relative.startswith("..") else relative)
        while directory != Path(mountpoint):
            yield str(directory)
            directory = directory.parent
        yield mountpoint


def read_cgroup_files(resource: str, *names: str) -> Iterator[str]:
    """Yields one text for each cgroup that can limit *resource*: the contents of those files that it has."""
    for directory in _cgroup_directories(resource):
        yield " ".join(_read(f"{directory}/{name}") for name in names)


def _limit_of(directory: str) -> CgroupLimit | None:
    texts = [_read(f"{directory}/{name}").strip() for name in LIMITS]
    limits = [int(text) for text in texts if text.isdigit() and int(text) < NO_LIMIT_BYTES]
    if not limits:
        return None
    used = next(filter(None, (_read(f"{directory}/{name}") for name in USAGES)), "0")
    stat = _read_numbers(f"{directory}/memory.stat")
    reclaimable = sum(stat.get(f"total_{name}", stat.get(name, 0)) for name in RECLAIMABLE)
    return CgroupLimit(directory, min(limits), int(used), reclaimable)


def cgroup_limits() -> list[CgroupLimit]:
    """Returns all memory limits that apply to this process."""
    return list(filter(None, map(_limit_of, _cgroup_directories())))


class OwnCgroups:
    """Like `cgroup_limits`, for frequent calls. A cgroup that gets its first limit is found after `SEARCH_S`."""

    def __init__(self) -> None:
        self._limited: list[str] = []
        self._inner: list[str] = []  # those without a limit, below one
        self._search_s = float("-inf")

    def limits(self) -> list[CgroupLimit]:
        if time.monotonic() >= self._search_s:
            self._search_s = time.monotonic() + SEARCH_S
            self._limited = [limit.path for limit in cgroup_limits()]
            above = tuple(f"{path}/" for path in self._limited)
            inner = (path for path in _cgroup_directories() if path.startswith(above))
            self._inner = [path for path in inner if path not in self._limited]
        # Linux can withhold a cgroup's changes from the counts above it for two seconds, unless its own are read.
        for path in self._inner:
            _read(f"{path}/memory.stat")
        return list(filter(None, map(_limit_of, self._limited)))


def _names(path: str) -> tuple[str, ...]:
    return tuple(filter(None, path.split("/")))


def cgroup_of(process: str) -> Cgroup | None:
    """Returns the cgroup that is charged for the memory of a process ("self" or a number); None if unknown."""
    paths = _cgroup_paths(process)
    controller = "memory" if "memory" in paths else ""
    return Cgroup(controller, _names(paths[controller])) if controller in paths else None


def separate_limits(cgroup: Cgroup, own: Cgroup) -> list[CgroupLimit] | None:
    """Returns the limits below the size of the RAM that apply to *cgroup*, and not to *own*. None: unknown.

    A container may see only its own cgroup, so this also looks through the root directory of process 1.
    """
    mounts = [
        (_names(root), prefix + mountpoint)
        for process, prefix in (("self", ""), ("1", "/proc/1/root"))
        for controller, root, mountpoint in _cgroup_mounts(process)
        if controller == cgroup.controller
    ]
    found = []
    for depth in range(1, len(cgroup.names) + 1):
        names = cgroup.names[:depth]
        if names == own.names[:depth] or names[-1] == "..":
            continue  # it contains *own*
        directories = (
            "/".join((mountpoint, *names[len(root) :]))
            for root, mountpoint in mounts
            if names[: len(root)] == root and ".." not in names[len(root) :]
        )
        directory = next(filter(os.path.isdir, directories), None)
        if directory is None:
            return None
        found.append(_limit_of(directory))
    total_bytes = meminfo()["MemTotal"]
    return [limit for limit in found if limit is not None and limit.limit_bytes < total_bytes]


def _numa_nodes(kind: str) -> set[int]:
    """Reads a list such as "0-1,8"."""
    spans = re.findall(r"(\d+)(?:-(\d+))?", _read(f"{NUMA}/{kind}"))
    return {node for first, last in spans for node in range(int(first), int(last or first) + 1)}


def _numa_bytes(nodes: set[int], *names: str) -> int:
    """Returns the sum of some sizes of some NUMA nodes."""
    text = "".join(_read(f"{NUMA}/node{node}/meminfo") for node in nodes)
    return sum(int(kib) << 10 for name, kib in re.findall(r"(\S+): +(\d+)", text) if name in names)


def _of_cpus(total_bytes: int, available_bytes: int) -> list[int]:
    """Takes the NUMA nodes without CPUs out of these two sizes of /proc/meminfo."""
    with_cpus = _numa_nodes("has_cpu")
    others = _numa_nodes("has_memory") - with_cpus
    # lxcfs shows only a container's share in /proc/meminfo
    if others and 0 < (cpu_bytes := _numa_bytes(with_cpus, "MemTotal")) < total_bytes:
        return [cpu_bytes, max(0, available_bytes - _numa_bytes(others, *_AVAILABLE_ON_NODE))]
    return [total_bytes, available_bytes]


def meminfo() -> dict[str, int]:
    """Reads /proc/meminfo. Sizes are in bytes. MemTotal and MemAvailable are those of `total_and_available`."""
    sizes = {
        name: number * (1 if name.startswith("HugePages_") else 1024)
        for name, number in _read_numbers("/proc/meminfo").items()
    }
    return sizes | dict(zip(("MemTotal", "MemAvailable"), total_and_available(), strict=False))


def total_and_available() -> list[int]:
    """Returns these two sizes of the CPUs' memory in a fraction of the time of `meminfo`; nothing without /proc."""
    sizes = [int(kib) << 10 for kib in _TOTAL_AND_AVAILABLE.findall(_read("/proc/meminfo"))]
    return _of_cpus(*sizes) if len(sizes) == 2 else sizes


def memory_limit_bytes() -> int:
    """Returns the maximum memory of this process: the node's RAM or the smallest cgroup limit."""
    return min([meminfo()["MemTotal"], *(limit.limit_bytes for limit in cgroup_limits())])


def available_bytes() -> int:
    """Returns the memory that can be used now without swapping or reaching a cgroup limit."""
    return min([meminfo()["MemAvailable"], *(limit.free_bytes for limit in cgroup_limits())])
