"""Goals of benchmarks. Also runs each benchmark once with little data, and checks that it removes its files."""

import json
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import trio

from mount.bench.mounts import object_store, one_mount, silent_store, two_nodes, worker
from mount.bench.mounts.baseline import mount_baseline
from mount.bench.mounts.goals import Goal, check_goals, goals_table, percentile
from mount.bench.report import CYCLE, MOUNT, SHM, Row
from mount.bench.targets import PREFIX
from mount.system import mounts
from replicator.cluster.etcd import Etcd
from tests.benchmarks import serial
from tests.s3.bucket import Bucket
from tests.support import harness
from tests.support.forking import shell_commands
from tests.support.harness import Mount
from tests.support.services.etcd import EtcdCluster
from tests.support.services.rgw import Rgw

SMALL = ("--size-mib", "8", "--rounds", "1", "--no-torch", "--json")


def run_benchmark(tmp_path: Path, *arguments: str, env: dict[str, str]) -> dict[str, Any]:
    """Runs a benchmark. Returns the samples by name of the measurement."""
    shell_commands.write_ckptfs(tmp_path / "ckptfs")
    done = subprocess.run(
        [tmp_path / "ckptfs", "bench", *arguments, *SMALL],
        env=os.environ | env,
        cwd=harness.REPO_ROOT,
        capture_output=True,
        text=True,
        timeout=500,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return {row["name"]: row["samples"] for row in json.loads(done.stdout)["rows"]}


def row(name: str, mount: list[float], shm: list[float] | None = None) -> Row:
    return Row(name, "u", True, {MOUNT: mount, SHM: shm or []})


def test_percentile_is_one_of_the_samples() -> None:
    assert percentile([5.0], 99) == 5.0
    assert percentile(range(1, 101), 99) == 99
    assert percentile(range(1, 21), 99) == 20
    assert percentile([3, 1, 2], 50) == 2


def test_goals_use_medians_or_the_99th_percentile() -> None:
    rows = [row("write", [4, 4, 0.1], [2, 2, 9]), row("pause", [10.0] * 19 + [301.0])]
    goals = [
        Goal("write", SHM, True, 2.0),
        Goal("write", SHM, False, 1.9),
        Goal("pause", "", False, 300, "p99"),
        Goal("read", SHM, True, 2.0),
    ]
    verdicts = check_goals(rows, goals)
    reached = [(verdict.reached, verdict.met) for verdict in verdicts]
    assert reached == [(2.0, True), (2.0, False), (301.0, False), (None, None)]
    words = list(goals_table(rows, verdicts).columns[-1].cells)
    assert words == ["met", "[red]missed[/red]", "[red]missed[/red]", "not measured"]


@pytest.mark.slow
@pytest.mark.long
def test_object_store(rgw: Rgw, tmp_path: Path) -> None:
    bucket = Bucket(rgw)
    bucket.put("theirs")
    config = tmp_path / "c.toml"
    config.write_text('part_size = "5MiB"\n[s3]\naddressing_style = "path"\n')
    run_dir = harness.session_base() / "bench-store"
    rows = run_benchmark(
        tmp_path,
        "--durable",
        f"s3://{bucket.name}/ckpt",
        *("--s3-endpoint", rgw.endpoint_url, "--config", str(config)),
        *("--large-mib", "0", "--undurable-files", "20"),
        env={**rgw.credentials_env(), "TMPDIR": str(tmp_path), "CKPTFS_RUN_DIR": str(run_dir)},
    )
    assert len(rows) == 14
    assert rows[worker.PAUSE_KILL][MOUNT][0] > 0
    assert MOUNT in rows[object_store.READ_BACK]
    assert rows[object_store.CLOSE_TO_DURABLE].keys() == {MOUNT, object_store.BOTO3}
    assert rows[silent_store.SILENT_CYCLE].keys() == {MOUNT, silent_store.NO_STORE}
    assert bucket.keys() == ["theirs"]
    assert bucket.uploads() == []
    assert not any(path.is_dir() for path in run_dir.iterdir())
    assert [name for name in os.listdir(tmp_path) if name.startswith(PREFIX)] == []


@pytest.mark.slow
@pytest.mark.long
def test_two_nodes(etcd: EtcdCluster, tmp_path: Path) -> None:
    run_dir = harness.session_base() / "bench-cluster"
    rows = run_benchmark(tmp_path, "--cluster", etcd.url, env={"CKPTFS_RUN_DIR": str(run_dir)})
    columns = {MOUNT, two_nodes.COPY, two_nodes.TLS, two_nodes.TLS_COPY}
    assert rows[two_nodes.TO_REPLICATED].keys() == columns
    assert 2 <= rows[two_nodes.TRANSACTIONS][MOUNT][0] <= rows[two_nodes.REQUESTS][MOUNT][0] < 30
    assert not any(path.is_dir() for path in run_dir.iterdir())

    async def check_keys() -> None:
        found, _ = await Etcd(etcd.endpoints).get_range(b"/ckptfs/bench-", b"/ckptfs/bench0")
        assert found == []

    trio.run(check_keys)


@pytest.mark.long
def test_one_mount(make_mount: Callable[..., Mount], tmp_path: Path) -> None:
    mount = make_mount(size="256MiB")
    options = ("--restarts", "1", "--memory-files", "300", "--baseline", "--entries", "200")
    rows = run_benchmark(tmp_path, str(mount.path), *options, env=mount.env)
    for name in (worker.PAUSE_KILL, worker.PAUSE_RESTART, worker.MEMORY):
        assert len(rows[name][MOUNT]) == 1
    assert one_mount.BASELINE in rows[CYCLE]
    assert os.listdir(mount.path) == []


@pytest.mark.slow
@pytest.mark.long
def test_event_loop() -> None:
    command = [
        sys.executable,
        "-m",
        "tests.benchmarks.event_loop",
        "--files",
        "200",
        "--json",
        "--seconds",
        "1",
    ]
    done = subprocess.run(
        command, cwd=harness.REPO_ROOT, capture_output=True, text=True, timeout=100, check=True
    )
    rows = {row["name"]: row["samples"] for row in json.loads(done.stdout)["rows"]}
    assert rows["uploading"]["longest step"][0] > 0


@pytest.mark.long
def test_many_names() -> None:
    command = [sys.executable, "-m", "tests.benchmarks.many_names", "--names", "2000", "--json"]
    done = subprocess.run(
        command, cwd=harness.REPO_ROOT, capture_output=True, text=True, timeout=500, check=True
    )
    rows = {row["name"]: row["samples"] for row in json.loads(done.stdout)["rows"]}
    assert rows["cluster: a node takes over"]["longest step"][0] > 0


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.services
def test_databases() -> None:
    command = [sys.executable, *"-m tests.benchmarks.databases --rounds 1 --json".split()]
    rows = json.loads(subprocess.check_output(command, cwd=harness.REPO_ROOT, timeout=500))["rows"]
    assert [len(row["samples"]) for row in rows] == [2] * 5


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.services
def test_syncs() -> None:
    command = [sys.executable, *"-m tests.benchmarks.syncs --files 5 --rounds 1 --json".split()]
    rows = json.loads(subprocess.check_output(command, cwd=harness.REPO_ROOT, timeout=500))["rows"]
    assert [len(row["samples"]) for row in rows] == [2] * 14


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.services
def test_serial_seconds() -> None:
    command = [sys.executable, *"-m tests.benchmarks.serial --mib 24 --rounds 1".split()]
    output = subprocess.check_output([*command, "--json"], cwd=harness.REPO_ROOT, timeout=500)
    rows = json.loads(output)["rows"]
    assert sum(row["unit"] == "s/GiB" for row in rows) == 10
    assert all(len(row["samples"]["ckptfs"]) == 1 for row in rows)


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.services
def test_between_nodes() -> None:
    command = [sys.executable, *"-m tests.benchmarks.between_nodes --mib 56 --rounds 1".split()]
    output = subprocess.check_output([*command, "--json"], cwd=harness.REPO_ROOT, timeout=500)
    samples = [list(row["samples"].values()) for row in json.loads(output)["rows"]]
    assert len(samples) == 5
    assert all(value > 0 for ((value,),) in samples)


@pytest.mark.mount
@pytest.mark.long
@pytest.mark.skipif(not os.access("/sys/fs/cgroup/blkio", os.W_OK), reason="needs the blkio cgroup")
def test_overflow() -> None:
    command = [sys.executable, *"-m tests.benchmarks.overflow --mib 60 --rounds 1 --json".split()]
    rows = json.loads(subprocess.check_output(command, cwd=harness.REPO_ROOT, timeout=500))["rows"]
    assert [len(row["samples"]) for row in rows] == [2, 1] * 3


@pytest.mark.mount
def test_minimal_fs() -> None:
    with mount_baseline() as path:
        assert mounts.mount_at(str(path)) is not None
        (path / "a").write_bytes(b"x" * 5000)
        os.rename(path / "a", path / "b")
        assert os.listdir(path) == ["b"]
        assert (path / "b").read_bytes() == b"x" * 5000
    assert not path.exists()


@pytest.mark.slow
def test_time_under_the_gil_leaves_out_code_that_drops_it(tmp_path: Path) -> None:
    def share_of(work: str) -> float:
        """Returns the part of a process's CPU time in which it has held the GIL."""
        variables = serial.count_gil(counters := tmp_path / str(len(work)))
        code = (
            f"import hashlib, os, time\nwhile time.process_time() < 0.5: {work}\nprint(os.getpid())"
        )
        pid = subprocess.check_output(["env", *variables, sys.executable, "-S", "-c", code])
        return int.from_bytes((counters / pid.decode().strip()).read_bytes(), sys.byteorder) / 0.5e9

    assert (
        share_of("sum(range(1000))")
        > 2 * share_of("hashlib.pbkdf2_hmac('md5', b'', b'', 9999)")
        > 0
    )
