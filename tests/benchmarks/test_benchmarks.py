"""Runs each benchmark once with little data."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from mount.bench.report import MOUNT, Row
from tests.benchmarks import serial
from tests.benchmarks.rows import measures_table
from tests.support import harness


def test_table_shows_medians_and_ratios():
    rows = [
        Row("write", "GB/s", True, {MOUNT: [4.0, 9.0, 1.0], "/dev/shm": [2.0]}),
        Row("read", "GB/s", True, {MOUNT: [1.0], "/dev/shm": [2.0]}),
    ]
    columns = [list(column.cells) for column in measures_table(rows).columns]
    assert columns[2:] == [["4", "1"], ["2", "2"], ["2.00", "0.50"]]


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


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.services
def test_commands() -> None:
    options = "--files 20 --ranks 20 --objects 100 --rounds 1 --json"
    command = [sys.executable, "-m", "tests.benchmarks.commands", *options.split()]
    rows = json.loads(subprocess.check_output(command, cwd=harness.REPO_ROOT, timeout=500))["rows"]
    samples = {row["name"]: row["samples"] for row in rows}
    assert list(samples["20 files: git status"]) == ["one mount", "cluster", "/dev/shm"]
    assert list(samples["100 objects in other runs: ckptfs latest"]) == ["no mount", "one mount"]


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
    assert [len(row["samples"]) for row in rows] == [2] * 16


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
