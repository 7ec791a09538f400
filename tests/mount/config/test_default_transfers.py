"""The default of `transfers` follows the cores and the memory that the mount may use, and the link to a bucket."""

import os

import pytest

from mount.config import active
from mount.config.loader import load_all
from mount.system import links, memory, run_dir

V2 = {"/proc/self/cgroup": "0::/pod/c\n", "/proc/self/mountinfo": "1 2 0:3 / /cg rw - cgroup2 x rw"}
V1 = {
    "/proc/self/cgroup": "4:memory:/other\n3:cpu,cpuacct:/pod\n",
    "/proc/self/mountinfo": "1 2 0:3 / /cg rw - cgroup cgroup rw,cpu,cpuacct\n",
    "/cg/pod/cpu.cfs_period_us": "100000\n",
}


@pytest.fixture
def machine(monkeypatch):
    def become(cores, files):
        texts = {"/proc/meminfo": f"MemTotal: {1 << 30} kB\n"} | files
        monkeypatch.setattr(memory, "_read", lambda path: texts.get(path, ""))
        monkeypatch.setattr(os, "sched_getaffinity", lambda pid: set(range(cores)))

    return become


@pytest.mark.parametrize(
    ("cores", "files", "transfers"),
    [
        (2, {}, 8),
        (20, {}, 20),
        (192, {}, 128),
        (192, V2 | {"/cg/pod/c/cpu.max": "max 100000\n"}, 128),
        (192, V2 | {"/cg/pod/c/cpu.max": "max 100000\n", "/cg/pod/cpu.max": "1150000 100000"}, 12),
        (192, V1 | {"/cg/pod/cpu.cfs_quota_us": "-1\n"}, 128),
        (192, V1 | {"/cg/pod/cpu.cfs_quota_us": "1000000\n"}, 10),
        (192, V2 | {"/cg/pod/memory.max": str(14 << 30)}, 14),
        (192, V2 | {"/cg/pod/memory.max": str(1 << 30)}, 8),
    ],
)
def test_default_follows_the_machine(machine, cores, files, transfers):
    machine(cores, files)
    assert load_all(None, {}, None, {}).settings.transfers == transfers
    assert load_all(None, {}, None, {"CKPTFS_TRANSFERS": "8"}).settings.transfers == 8


@pytest.mark.parametrize(
    ("cores", "mbits", "durable", "transfers"),
    [
        (96, ["1000", "100000"], "s3://bucket", 256),
        (96, ["400000"], "s3://bucket", 256),
        (96, ["100000"], "/fsx/run", 96),
        (16, ["10000"], "s3://bucket", 26),
        (16, ["100000"], "s3://bucket", 64),
        (16, ["1000"], "s3://bucket", 16),
        (16, ["-1", ""], "s3://bucket", 32),
        (2, [], "s3://bucket", 8),
    ],
)
def test_default_follows_the_link_to_a_bucket(
    machine, monkeypatch, tmp_path, cores, mbits, durable, transfers
):
    machine(cores, {})
    monkeypatch.setattr(links, "INTERFACES", tmp_path)
    for number, speed in enumerate([*mbits, "800000"]):  # the last is virtual, and has no device
        (tmp_path / f"eth{number}" / ("device" * (number < len(mbits)))).mkdir(parents=True)
        (tmp_path / f"eth{number}/speed").write_text(speed)
    assert load_all(None, {"durable": durable}, None, {}).settings.transfers == transfers


def test_reload_ignores_the_cores_of_its_own_process(machine, tmp_path):
    path, run = tmp_path / "c.toml", run_dir.RunDir("x", tmp_path)
    run.make()
    path.touch()
    machine(20, {})
    active.save_for_mount(run, load_all(path, {}, None, {}))
    machine(10, {})
    loaded, changed = active.load_changed(run)
    assert (changed, loaded.settings.transfers) == ([], 20)
    path.write_text("transfers = 3")
    loaded, changed = active.load_changed(run)
    assert (changed, loaded.settings.transfers) == (["transfers"], 3)
    active.save_for_reload(run, loaded)
    path.write_text("")
    assert active.load_changed(run)[0].settings.transfers == 10
