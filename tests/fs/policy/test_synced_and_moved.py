"""Under default settings, a single mount stores what was synced or moved before the call returns."""

import contextlib
import os
import shutil
import sqlite3
import subprocess
import sys
import time

import pytest

from mount.node.sync_waits import NAMING_S
from tests.support.disk import durable_mount
from tests.support.waiting import DEADLINE, DEADLINE_S

RULES = """
[[rules]]
path = "quick"
fsync = "local"

[[rules]]
path = "scratch"
persist = "never"

[[rules]]
path = "rare"
persist = "every 3rd"
"""
DATA = bytes(range(256)) * 9000
MOVES = [
    ["mv"],
    [sys.executable, "-c", "import shutil, sys; shutil.move(*sys.argv[1:])"],
    ["rsync", "-r", "--remove-source-files"],
    ["rsync", "-a", "--remove-source-files"],
    [sys.executable, "-c", "import shutil, sys; shutil.move(*sys.argv[1:], shutil.copyfile)"],
]


@pytest.fixture
def mount(make_mount, disk):
    return durable_mount(make_mount, disk, RULES)


def write_synced(path):
    with open(path, "wb") as file:
        file.write(DATA)
        file.flush()
        os.fsync(file)


def test_synced_bytes_and_their_names_are_stored(mount, disk):
    (staged := mount.path / "out.tmp").mkdir()
    write_synced(staged / "embeddings.pt.tmp")
    assert (disk.path / "out.tmp/embeddings.pt.tmp").read_bytes() == DATA
    os.rename(staged / "embeddings.pt.tmp", staged / "embeddings.pt")
    assert (disk.path / "out.tmp/embeddings.pt").read_bytes() == DATA
    os.rename(staged, mount.path / "out")
    assert (disk.path / "out/embeddings.pt").read_bytes() == DATA

    with open(os.open(mount.path / "rows", os.O_WRONLY | os.O_CREAT | os.O_DSYNC), "wb", 0) as file:
        for count in 1, 2:
            file.write(b"row\n")
            assert (disk.path / "rows").read_bytes() == b"row\n" * count

    with open(os.open(mount.path, os.O_WRONLY | os.O_TMPFILE), "wb", 0) as file:
        file.write(DATA)
        os.fsync(file)
        os.link(f"/proc/self/fd/{file.fileno()}", mount.path / "linked", follow_symlinks=True)
        assert (disk.path / "linked").read_bytes() == DATA


@pytest.mark.parametrize("name", ["config.json", "model.bin"])
def test_an_fsync_waits_for_no_other_file_of_its_save(mount, disk, name):
    (step := mount.path / "run/step_1").mkdir(parents=True)
    with open(step / "optimizer.bin", "wb", 0) as other:
        other.write(DATA)
        os.close(os.dup(other.fileno()))
        other.write(DATA)
        write_synced(step / f"{name}.tmp")
        os.rename(step / f"{name}.tmp", step / name)
        write_synced(step / name)
        assert (disk.path / "run/step_1" / name).read_bytes() == DATA


@pytest.mark.parametrize("pointer", ["rare/latest", "rare/latest.tmp", "latest"])
def test_a_synced_pointer_waits_for_no_skipped_checkpoint(mount, pointer):
    home = "rare" if "/" in pointer else "scratch"
    for step in 1, 2:
        (mount.path / home / f"step_{step}").mkdir(parents=True)
        write_synced(mount.path / home / f"step_{step}/model.pt")
    target = "step_2" if "/" in pointer else "scratch/step_2"
    command = ["dd", "status=none", "conv=fsync", f"of={mount.path / pointer}"]
    subprocess.run(command, input=target.encode(), check=True, timeout=DEADLINE_S)
    assert (mount.path / pointer).read_text() == target


def test_each_commit_of_a_write_ahead_log_is_stored(mount, disk, tmp_path):
    with contextlib.closing(sqlite3.connect(mount.path / "a.db", autocommit=True)) as database:
        database.executescript("PRAGMA journal_mode=wal; CREATE TABLE t (x)")
        for count in range(1, 4):
            database.execute("INSERT INTO t VALUES (1)")
            (copy := tmp_path / f"copy{count}").mkdir()
            for name in "a.db", "a.db-wal":
                shutil.copy(disk.path / name, copy)
            with contextlib.closing(sqlite3.connect(copy / "a.db")) as stored:
                assert stored.execute("SELECT count(*) FROM t").fetchone() == (count,)


def test_a_commit_leaves_no_journal_in_the_store(mount, disk):
    with contextlib.closing(sqlite3.connect(mount.path / "a.db", autocommit=True)) as database:
        for statement in "CREATE TABLE t (x)", *["INSERT INTO t VALUES (1)"] * 3:
            database.execute(statement)
            assert not (disk.path / "a.db-journal").exists()
            assert (disk.path / "a.db").read_bytes() == (mount.path / "a.db").read_bytes()


def assert_waits_for_store(mount, disk, *command):
    """Runs a command while the store is offline, and lets it end afterwards."""
    with subprocess.Popen(command) as process:
        try:
            with pytest.raises(subprocess.TimeoutExpired):
                process.wait(0.7)
        finally:
            disk.go_online()
        mount.cli("persist", str(mount.path))  # retries at once
        assert process.wait(DEADLINE_S) == 0


@pytest.mark.long
def test_fsync_of_a_directory_stores_a_late_rename(mount, disk):
    write_synced(mount.path / "table.tmp")
    time.sleep(NAMING_S)
    disk.go_offline()
    os.rename(mount.path / "table.tmp", mount.path / "table")
    assert_waits_for_store(mount, disk, "sync", mount.path)
    assert (disk.path / "table").read_bytes() == DATA


@pytest.mark.parametrize("copier", ["rsync", "cp"])
def test_rsync_removes_no_original_of_an_unstored_copy(mount, disk, tmp_path, copier):
    (old := tmp_path / "old").mkdir()
    (old / "results").write_bytes(DATA)
    assert os.listdir(mount.path) == []
    disk.go_offline()
    for _ in range(2):
        subprocess.run([copier, "-a", old, mount.path], check=True, timeout=DEADLINE_S)
    assert_waits_for_store(mount, disk, *MOVES[3], old, mount.path)
    assert os.listdir(old) == [] and (disk.path / "old/results").read_bytes() == DATA


def test_a_move_waits_although_an_equal_file_was_read(mount, disk, tmp_path):
    for name in "ab":
        (tmp_path / name).write_bytes(name.encode() + DATA)
        os.utime(tmp_path / name, (1e9, 1e9))
    shutil.move(tmp_path / "a", mount.path)
    disk.go_offline()
    script = (
        "import shutil, sys; open(sys.argv[2] + '/a', 'rb').close(); shutil.move(*sys.argv[1:])"
    )
    assert_waits_for_store(mount, disk, sys.executable, "-c", script, tmp_path / "b", mount.path)
    assert (disk.path / "b").read_bytes() == b"b" + DATA


def test_a_move_ends_when_the_store_has_the_files(mount, disk, tmp_path):
    for number, command in enumerate(MOVES[:4]):
        (old := tmp_path / f"old{number}").mkdir()
        for name, data in ("model.ckpt", DATA), ("empty", b""):
            (old / name).write_bytes(data)
        (old / "link").symlink_to("model.ckpt")
        disk.go_offline()
        with subprocess.Popen([*command, old, mount.path]) as move:
            try:
                with pytest.raises(subprocess.TimeoutExpired):
                    move.wait(0.5)
                assert {"model.ckpt", "empty"} <= {*os.listdir(old)}
            finally:
                disk.go_online()
            mount.cli("persist", str(mount.path))  # retries at once
            assert move.wait(DEADLINE_S) == 0
        assert not (old / "model.ckpt").exists()
        assert (disk.path / old.name / "model.ckpt").read_bytes() == DATA
        assert (disk.path / old.name / "empty").exists()
        assert command != ["mv"] or (disk.path / old.name / "link").is_symlink()


@pytest.mark.parametrize("name", ["results.npy", "old.ckpt"])
def test_a_move_without_times_waits(mount, disk, tmp_path, name):
    (old := tmp_path / name).write_bytes(DATA)
    os.utime(old, (1e9, 1e9))
    assert os.listdir(mount.path) == []
    disk.go_offline()
    assert_waits_for_store(mount, disk, *MOVES[4], old, mount.path / name)
    assert not old.exists() and (disk.path / name).read_bytes() == DATA


def test_a_moved_file_keeps_its_time_in_the_store(mount, disk, tmp_path):
    (old := tmp_path / "a").write_bytes(DATA)
    os.utime(old, (1e9, 1e9))
    shutil.move(old, mount.path)
    mount.cli("wait", str(mount.path), "--timeout", DEADLINE)
    assert (disk.path / "a").stat().st_mtime == 1e9


def test_python_moves_the_symlinks_of_a_directory(mount, disk, tmp_path):
    (old := tmp_path / "run").mkdir()
    (old / "best").symlink_to("step_7")
    os.utime(old / "best", (1e9, 1e9), follow_symlinks=False)
    assert os.listdir(mount.path) == []
    disk.go_offline()
    assert_waits_for_store(mount, disk, *MOVES[1], old, mount.path)
    assert os.readlink(disk.path / "run/best") == "step_7"


@pytest.mark.parametrize("argument", ["", "other"])
def test_sync_of_the_filesystem_stores_all_files(mount, disk, argument):
    write_synced(mount.path / "other")
    disk.go_offline()
    (mount.path / "closed").write_bytes(DATA)
    with open(mount.path / "open", "wb", 0) as file:
        file.write(DATA)
        assert_waits_for_store(mount, disk, "sync", "-f", mount.path / argument)
        assert (disk.path / "closed").read_bytes() == (disk.path / "open").read_bytes() == DATA


def test_a_write_beside_other_inputs_waits_for_no_store(mount, disk, tmp_path):
    (tmp_path / "longer").write_bytes(DATA + b"x")
    write_synced(mount.path / "inside")
    disk.go_offline()
    script = """import shutil, sys
with open(sys.argv[1], "rb") as longer, open("shorter", "wb") as file:
    file.write(longer.read()[:-1])
shutil.copyfile("inside", "copy")"""
    try:
        command = [sys.executable, "-c", script, tmp_path / "longer"]
        subprocess.run(command, cwd=mount.path, check=True, timeout=DEADLINE_S)
    finally:
        disk.go_online()
    assert (mount.path / "shorter").read_bytes() == (mount.path / "copy").read_bytes() == DATA


def test_copies_and_rules_that_want_less_wait_for_no_store(mount, disk, tmp_path):
    (old := tmp_path / "old").mkdir()
    (old / "a").write_bytes(DATA)
    for name in "quick", "cp", "tar", "rsync":
        (mount.path / name).mkdir()
    mount.cli("wait", str(mount.path), "--timeout", DEADLINE)
    (mount.path / "scratch").mkdir()
    disk.go_offline()
    script = """cp -a "$1" cp && tar cC "$1" . | tar xC tar && rsync -a "$1" rsync && touch cp/old/a
        "$2" -c 'import os, shutil; os.utime("tar/a"); shutil.copytree("rsync", "best")' && mv "$1" quick"""
    try:
        command = ["sh", "-ec", script, "sh", old, sys.executable]
        subprocess.run(command, cwd=mount.path, check=True, timeout=DEADLINE_S)
        (tmp_path / "new").write_bytes(DATA)
        shutil.move(tmp_path / "new", mount.path / "last.ckpt")  # as Lightning saves
        write_synced(mount.path / "quick/b")
        write_synced(mount.path / "scratch/b")
        assert (mount.path / "best/old/a").read_bytes() == DATA
    finally:
        disk.go_online()


DCP_JOB = """import sys, torch, torch.distributed.checkpoint as dcp
for step in sys.stdin:
    dcp.save({"weights": torch.rand(1 << 20)}, checkpoint_id=f"{sys.argv[1]}/step_{int(step)}")
    print("saved", flush=True)"""


@pytest.mark.long
@pytest.mark.frameworks
def test_dcp_waits_for_the_store_only_in_its_first_save(mount, disk):
    command = [sys.executable, "-c", DCP_JOB, mount.path / "run"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as job:
        job.stdin.write(b"1\n")
        assert job.stdout.readline() == b"saved\n"
        assert (disk.path / "run/step_1/.metadata").exists()
        mount.cli("wait", str(mount.path), "--timeout", DEADLINE)
        disk.go_offline()
        try:
            job.stdin.write(b"2\n")
            assert job.stdout.readline() == b"saved\n"
        finally:
            disk.go_online()
