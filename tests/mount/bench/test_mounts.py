"""`ckptfs bench`."""

import json
import os
import random
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from mount.bench.mounts import file_io, metadata
from mount.bench.report import ARENA, CYCLE, MOUNT, SHM, Row, measures_table
from mount.bench.targets import PREFIX, Target, measure_rounds, temporary_directory
from tests.support.harness import REPO_ROOT, pid_alive
from tests.support.waiting import DEADLINE_S, PROGRAM_S


def leftovers(*directories: Path) -> list[Path]:
    """Returns the temporary directories of benchmarks, except those of another running test."""
    found = [path for directory in directories for path in directory.glob(f"{PREFIX}*")]
    return [path for path in found if not is_of_other_test(path)]


def is_of_other_test(path: Path) -> bool:
    pid = int(path.name.removeprefix(PREFIX).split("-")[0])
    return pid != os.getpid() and pid_alive(pid)


def test_table_shows_medians_and_ratios():
    rows = [
        Row("write", "GB/s", True, {MOUNT: [4.0, 9.0, 1.0], SHM: [2.0]}),
        Row("read", "GB/s", True, {MOUNT: [1.0], SHM: [2.0]}),
    ]
    columns = [list(column.cells) for column in measures_table(rows).columns]
    assert columns[2:] == [["4", "1"], ["2", "2"], ["2.00", "0.50"]]


# measurements


def test_files_are_written_and_read_whole(tmp_path):
    block = memoryview(bytearray(b"x" * 4096))
    assert file_io.write_file(tmp_path / "f", 10 * 4096, block) > 0
    assert (tmp_path / "f").read_bytes() == bytes(block) * 10
    assert file_io.read_file(tmp_path / "f", 10 * 4096, block) > 0
    with pytest.raises(OSError, match="short read"):
        file_io.read_file(tmp_path / "f", 11 * 4096, block)


def test_each_round_has_all_targets_in_random_order(tmp_path):
    targets = [Target(str(number), tmp_path) for number in range(6)]
    seen = []

    def measure(target):
        seen.append(target.label)
        return {"x": float(len(seen))}

    (found,) = measure_rounds(targets, 3, random.Random(1), "ms", measure)
    orders = ["".join(seen[start : start + 6]) for start in range(0, 24, 6)]
    assert ["".join(sorted(order)) for order in orders] == ["012345"] * 4
    assert len(set(orders)) > 1
    assert {len(samples) for samples in found.samples.values()} == {3}  # without the warm-up


def test_incomplete_listing_is_an_error(tmp_path):
    metadata.create_files(tmp_path / "d", 5)
    assert metadata.measure_scandir_ms(tmp_path / "d", 5) > 0
    assert metadata.measure_ls_ms(tmp_path / "d", 5) > 0
    with pytest.raises(RuntimeError, match="scandir returned 5 of 6"):
        metadata.measure_scandir_ms(tmp_path / "d", 6)
    with pytest.raises(RuntimeError, match="ls printed 5 of 6"):
        metadata.measure_ls_ms(tmp_path / "d", 6)


# cleaning up


def test_removes_directories_of_killed_benchmarks_only(tmp_path):
    dead = tmp_path / f"{PREFIX}{2**22 + 1}-x"
    (dead / "sub").mkdir(parents=True)
    living = tmp_path / f"{PREFIX}{os.getpid()}-y"
    living.mkdir()
    with temporary_directory(tmp_path) as path:
        assert sorted(leftovers(tmp_path)) == sorted([living, path])
    assert leftovers(tmp_path) == [living]


def bench_command(mount, *arguments: str) -> list[str]:
    code = "from mount.bench.command import bench; bench()"
    tiny = ["--size-mib", "4", "--rounds", "1", "--operations", "20", "--entries", "200"]
    return [sys.executable, "-c", code, str(mount.path), *tiny, "--no-torch", *arguments]


def test_report_is_complete_and_nothing_is_left(make_mount, tmp_path):
    mount = make_mount(size="256MiB")
    options = ["--seed", "7", "--dir", str(tmp_path)]
    done = subprocess.run(
        bench_command(mount, *options, "--json"),
        env=mount.env,
        cwd=REPO_ROOT,
        capture_output=True,
        text=True,
        timeout=PROGRAM_S,
    )
    assert done.returncode == 0, done.stderr
    report = json.loads(done.stdout)
    rows = {measured["name"]: measured["samples"] for measured in report["rows"]}
    blocks = ("4 KiB", "64 KiB", "1 MiB")
    for name in [f"{verb} {block}" for verb in ("write", "read") for block in blocks]:
        assert set(rows[name]) == {MOUNT, ARENA, SHM, str(tmp_path)}, name
    operations = [name for name, _ in metadata.OPERATIONS]
    for name in (CYCLE, *operations, "ls -l again", "ls -l, nothing cached"):
        assert set(rows[name]) == {MOUNT, SHM, str(tmp_path)}, name
    for name, samples in rows.items():
        assert min(min(values) for values in samples.values()) > 0, name
    assert report["settings"]["lane"] == mount.lane
    assert report["settings"]["seed"] == "7"

    assert os.listdir(mount.path) == []
    assert mount.status()["files"] == 0
    assert leftovers(Path(mount.status()["arena"]["path"]), Path("/dev/shm"), tmp_path) == []


def test_sigterm_cleans_up(make_mount):
    mount = make_mount(size="256MiB")
    command = bench_command(mount, "--operations", "1000000")
    process = subprocess.Popen(
        command, env=mount.env, cwd=REPO_ROOT, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE
    )
    try:
        seen = b""
        for line in process.stderr:
            seen += line
            if b"metadata operations" in line:
                break
        assert b"metadata operations" in seen, seen
        time.sleep(0.2)
        process.send_signal(signal.SIGTERM)
        assert process.wait(DEADLINE_S) != 0, seen
    finally:
        process.kill()
        process.wait()
        process.stderr.close()
    assert os.listdir(mount.path) == []
    assert leftovers(Path(mount.status()["arena"]["path"]), Path("/dev/shm")) == []
