"""Removed directories and open lock files between real mounts. Node a uses passthrough, and node b the plain lane."""

import contextlib
import fcntl
import os
import random
import shutil
import stat
import threading
import time

import pytest

from tests.cluster.namespace.test_flock import BOTH_WAYS
from tests.cluster.namespace.test_flock import cluster as cluster
from tests.fs.posix.lib import end_children, spawn
from tests.support.tiers import by_tier
from tests.support.waiting import wait_until

SEED = int(os.environ.get("CKPTFS_SEED", "0"))
PATHS = ["x", "y", "x/x", "x/y", "y/x", "x/x/x", "x/x/y"]


@pytest.fixture
def tops(etcd, cluster, request):
    """The same new directory on both nodes."""
    tops = [mount.path / request.node.name for mount in cluster.mounts]
    tops[0].mkdir()
    yield tops
    end_children()
    cluster.show_logs()


def exists(path, _):
    return path.exists()


def kind(path, _):
    return stat.S_IFMT(path.stat().st_mode)


def listdir(path, _):
    return sorted(os.listdir(path))


def clear(path, _):
    if path.is_dir():
        shutil.rmtree(path)


def save(path, _):
    os.makedirs(path, exist_ok=True)
    (path / "model.pt").write_text("weights")


def renew(path, _):
    clear(path, _)
    path.mkdir()


def rmdir(path, _):
    path.rmdir()


def rename(path, other):
    if path.is_dir():
        path.rename(other)


def result_of(call, top, *names):
    try:
        return call(*(top / name for name in names))
    except OSError as error:
        return type(error)


def test_calls_behind_barriers_have_the_results_of_one_machine(tops, tmp_path):
    rng, removals = random.Random(SEED), 0
    for step in range(by_tier(40, 600)):
        here, there = rng.sample(tops, 2)
        path, other = rng.sample(PATHS, 2)
        near = [each for each in PATHS if each.startswith(path) or path.startswith(each)]
        calls = [
            (rng.choice((exists, save)), there, rng.choice(near)),
            (rng.choice((clear, renew, rmdir, rename, rename)), here, path),
            (rng.choice((exists, kind, listdir, clear, save, save)), there, rng.choice(near)),
        ]
        for call, top, name in calls:
            was_directory = (tmp_path / name).is_dir()
            expected = result_of(call, tmp_path, name, other)
            assert result_of(call, top, name, other) == expected, (SEED, step, call, name, other)
            removals += was_directory and not (tmp_path / name).is_dir()
    assert removals > 3


@BOTH_WAYS
def test_a_busy_reader_sees_each_change_behind_a_barrier(tops, order):
    """Its node has the right to the directory, and its kernel caches the path."""
    here, there = tops[::order]
    done, sweeps, name = threading.Event(), [], ""

    def sweep():
        while not done.is_set():
            sweeps.append([(there / name / str(number)).exists() for number in range(64)])

    def until_swept():
        before = len(sweeps)
        wait_until(lambda: len(sweeps) > before + 2, "the reader", interval_s=0.01)

    changes = [
        (lambda path: path.write_text("longer"), lambda path: path.stat().st_size == 6),
        (lambda path: path.unlink(), lambda path: not path.exists()),
        (lambda path: path.with_name("1").touch(), lambda path: path.with_name("1").exists()),
        (lambda path: path.parent.rename(here / "moved"), lambda path: not path.parent.exists()),
    ]
    (reader := threading.Thread(target=sweep)).start()
    try:
        for name, (change, is_seen) in zip("abcd", changes, strict=True):
            (here / name).mkdir()
            (here / name / "0").write_text("old")
            until_swept()
            change(here / name / "0")
            assert is_seen(there / name / "0"), name
    finally:
        done.set()
        reader.join()


@BOTH_WAYS
def test_a_directory_that_has_become_a_file_is_a_file(tops, order):
    here, there = tops[::order]
    (here / "ckpt").mkdir()
    assert (there / "ckpt").is_dir()
    (here / "ckpt").rmdir()
    (here / "ckpt").write_text("file")
    assert (there / "ckpt").is_file()


@pytest.mark.parametrize("is_renamed", [False, True])
def test_a_working_directory_shows_what_happens_below_it(tops, is_renamed):
    here, there = tops
    (here / "run/ckpt/rank_1").mkdir(parents=True)
    with contextlib.chdir(there / "run"):
        assert os.path.isdir("ckpt/rank_1")
        (here / "run/ckpt").rename(here / "old") if is_renamed else shutil.rmtree(here / "run/ckpt")
        assert not os.path.exists("ckpt/rank_1")
        os.makedirs("ckpt/rank_1", exist_ok=True)
        assert os.listdir(here / "run/ckpt") == ["rank_1"]
        shutil.rmtree(here / "run")
        assert not os.path.exists("ckpt")
        assert not (there / "run").exists()


@BOTH_WAYS
@pytest.mark.parametrize("is_locked", [False, True], ids=["exclusive", "flock"])
def test_an_open_pid_file_shows_its_bytes(tops, order, is_locked):
    here, there = (top / "job.pid" for top in tops[::order])
    with open(here, "a+b" if is_locked else "xb", buffering=0) as file:
        if is_locked:
            fcntl.flock(file, fcntl.LOCK_EX)
            file.truncate(0)
        time.sleep(0.5)
        file.write(b"4711\n")
        wait_until(lambda: there.read_bytes() == b"4711\n", "the bytes of the open file")
        assert os.getxattr(there, "user.ckptfs.state") == b"writing"
    assert there.read_bytes() == b"4711\n"
    assert os.getxattr(there, "user.ckptfs.state") != b"writing"
    assert not os.listxattr(there)


@pytest.mark.timed
@pytest.mark.frameworks
def test_a_soft_file_lock_never_has_two_holders(tops):
    """filelock breaks a lock that has been empty for two seconds."""
    filelock = pytest.importorskip("filelock")
    (tops[0] / "count").write_text("0")

    def count(top):
        with filelock.SoftFileLock(top / "save.lock"):
            before = int((top / "count").read_text())
            time.sleep(3)
            (top / "count").write_text(str(before + 1))

    for child in [spawn(lambda top=top: count(top)) for top in (*tops, tops[0])]:
        child.result()
    assert (tops[1] / "count").read_text() == "3"
