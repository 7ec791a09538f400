"""Available memory, from the /proc and cgroup files of different kernels and container runtimes."""

import pytest

from mount.system import memory
from mount.system.memory import CgroupLimit

MEMINFO = """MemTotal:       24684092 kB
MemFree:        12000000 kB
MemAvailable:   23000000 kB
HugePages_Total:       7
Hugepagesize:       2048 kB
"""
# Debian's layout of version 1, with hierarchies of other controllers
CGROUP_V1 = "9:name=systemd:/\n4:memory:/kubepods/pod1/c2\n3:cpuset:/other\n0::/\n"
MOUNTINFO_V1 = (
    "30 23 0:26 / /cg/unified rw,nosuid shared:9 - cgroup2 cgroup2 rw\n"
    "31 23 0:27 / /cg/cpu,cpuacct rw - cgroup cgroup rw,cpu,cpuacct\n"
    "32 23 0:28 /kubepods /cg/me\\040mory rw - cgroup cgroup rw,memory\n"
)


@pytest.fixture
def files(monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    """The only files that exist, by path."""
    texts = {"/proc/meminfo": MEMINFO}
    monkeypatch.setattr(memory, "_read", lambda path: texts.get(path, ""))
    return texts


def test_meminfo_is_in_bytes(files: dict[str, str]) -> None:
    values = memory.meminfo()
    assert values["MemTotal"] == 24684092 * 1024
    assert values["HugePages_Total"] == 7


def test_every_cgroup_up_to_the_visible_root_counts(files: dict[str, str]) -> None:
    files |= {"/proc/self/cgroup": CGROUP_V1, "/proc/self/mountinfo": MOUNTINFO_V1}
    directories = ("/cg/unified", "/cg/me mory/pod1/c2", "/cg/me mory/pod1", "/cg/me mory")
    assert tuple(memory._cgroup_directories()) == directories
    for number, directory in enumerate(directories[1:], 1):
        files[f"{directory}/memory.limit_in_bytes"] = f"{number}000000\n"
        files[f"{directory}/memory.usage_in_bytes"] = "70000\n"
        files[f"{directory}/memory.stat"] = (
            "anon 100\nactive_file 7\ninactive_file 30\nshmem 1000\ntotal_active_file 70\ntotal_inactive_file 300\n"
        )
    files["/cg/me mory/memory.limit_in_bytes"] = "9223372036854771712\n"  # no limit
    assert memory.cgroup_limits() == [
        CgroupLimit("/cg/me mory/pod1/c2", 1000000, 70000, 370),
        CgroupLimit("/cg/me mory/pod1", 2000000, 70000, 370),
    ]


@pytest.mark.parametrize("path", ["/", "/../../somewhere", "/docker/1"])
def test_container_cgroup_is_the_mount_itself(files: dict[str, str], path: str) -> None:
    files["/proc/self/cgroup"] = f"4:memory:{path}\n"
    files["/proc/self/mountinfo"] = "1 2 0:3 /docker/1 /cg/memory rw - cgroup cgroup rw,memory\n"
    assert list(memory._cgroup_directories()) == ["/cg/memory"]


def test_smallest_limit_applies(files: dict[str, str]) -> None:
    files |= {
        "/proc/self/cgroup": "0::/a\n",
        "/proc/self/mountinfo": "30 23 0:26 / /cg rw - cgroup2 cgroup2 rw\n",
        "/cg/memory.max": "3000000\n",
        "/cg/memory.current": "2900000\n",
        "/cg/memory.stat": "inactive_file 50000\nactive_file 0\n",
        "/cg/a/memory.max": "max\n",
        "/cg/a/memory.high": "2000000\n",
        "/cg/a/memory.current": "500000\n",
    }
    assert memory.memory_limit_bytes() == 2000000
    assert memory.available_bytes() == 3000000 - 2900000 + 50000


def test_on_this_machine() -> None:
    assert (
        0 < memory.available_bytes() <= memory.memory_limit_bytes() <= memory.meminfo()["MemTotal"]
    )


@pytest.fixture
def visible(files: dict[str, str], monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    """Like `files`, and only their directories exist."""
    monkeypatch.setattr(
        memory.os.path, "isdir", lambda path: any(name.startswith(path + "/") for name in files)
    )
    return files


def limits_of_writer() -> list[tuple[str, int]] | None:
    """Returns the path and the free bytes of each limit that only process 7 has."""
    limits = memory.separate_limits(memory.cgroup_of("7"), memory.cgroup_of("self"))
    return None if limits is None else [(limit.path, limit.free_bytes) for limit in limits]


def test_limits_shared_with_a_writer_do_not_count(visible: dict[str, str]) -> None:
    visible |= {
        "/proc/self/cgroup": "0::/pods/daemon\n",
        "/proc/7/cgroup": "0::/pods/job/train/rank:0\n",
        "/proc/self/mountinfo": "30 23 0:26 / /cg rw - cgroup2 cgroup2 rw\n",
        "/cg/pods/memory.max": "9000\n",
        "/cg/pods/job/memory.max": "5000\n",
        "/cg/pods/job/memory.current": "1000\n",
        "/cg/pods/job/memory.stat": "shmem 300\ninactive_file 20\n",
        "/cg/pods/job/train/memory.max": f"{1 << 50}\n",  # more than the RAM
        "/cg/pods/job/train/rank:0/memory.max": "max\n",
        "/cg/pods/job/train/rank:0/memory.high": "2000\n",
    }
    assert limits_of_writer() == [("/cg/pods/job", 4020), ("/cg/pods/job/train/rank:0", 2000)]


def test_container_sees_a_writers_limit_through_process_1(visible: dict[str, str]) -> None:
    visible |= {
        "/proc/self/cgroup": "4:memory:/pods/daemon\n0::/\n",
        "/proc/7/cgroup": "4:memory:/pods/job\n0::/\n",
        "/proc/self/mountinfo": "1 2 0:3 /pods/daemon /cg rw - cgroup cgroup rw,memory\n",
        "/cg/memory.limit_in_bytes": "9000\n",
    }
    assert limits_of_writer() is None
    visible |= {
        "/proc/1/mountinfo": "1 2 0:3 / /cg rw - cgroup cgroup rw,memory\n",
        "/proc/1/root/cg/pods/job/memory.limit_in_bytes": "5000\n",
    }
    assert limits_of_writer() == [("/proc/1/root/cg/pods/job", 5000)]


@pytest.mark.parametrize(
    ("root", "expected"),
    [("/", None), ("/../..", None), ("/..", [("/cg/job", 5000)])],
)
def test_writer_outside_the_cgroup_namespace(visible: dict[str, str], root: str, expected) -> None:
    visible |= {
        "/proc/self/cgroup": "0::/\n",
        "/proc/7/cgroup": "0::/../job\n",
        "/proc/self/mountinfo": f"30 23 0:26 {root} /cg rw - cgroup2 cgroup2 rw\n",
        "/cg/job/memory.max": "5000\n",
    }
    assert limits_of_writer() == expected
