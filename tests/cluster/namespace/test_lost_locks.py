"""Locks of real mounts while leases end, and while etcd is silent."""

import contextlib
import errno
import fcntl
import os
import signal
import sqlite3
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
import trio

from replicator.cluster.etcd import Etcd, below
from replicator.cluster.joining import read_members
from replicator.cluster.locks.claims import LEASED
from replicator.cluster.schema import prefix_of
from tests.fs.posix.lib import end_children, outcome, spawn
from tests.support.tiers import only_long
from tests.support.waiting import DEADLINE_S, wait_until

EX, NB = fcntl.LOCK_EX, fcntl.LOCK_NB
BOTH_KINDS = pytest.mark.parametrize("lock", [fcntl.flock, fcntl.lockf], ids=["flock", "lockf"])


@pytest.fixture(autouse=True)
def _children():
    yield
    end_children()


@contextlib.contextmanager
def paused(mount):
    """Stops the worker. Start no process meanwhile: it would wait to close the files that it inherits."""
    pid = mount.worker_pid
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


@BOTH_KINDS
def test_a_lock_survives_when_etcd_revokes_all_leases(nodes_own_etcd, lock):
    one, two = (nodes_own_etcd.add(name) for name in "ab")
    etcd = Etcd(nodes_own_etcd.etcd.endpoints, prefix_of(nodes_own_etcd.url.rpartition("/")[2]))
    (one.path / "f").write_bytes(b"old")
    with (
        open(one.path / "f", "r+b", 0) as file,
        open(two.path / "f", "r+b") as other,
        ThreadPoolExecutor() as pool,
    ):
        lock(file, EX)
        with paused(one):
            for record in trio.run(read_members, etcd).values():
                trio.run(etcd.revoke, record.lease)
            rival = pool.submit(outcome, lock, other, EX | NB)
            wait_until(lambda: trio.run(etcd.get_range, *below(LEASED))[0], "the rival's claim")
        assert rival.result() == "EAGAIN"
        file.write(b"new")
        os.fsync(file)
        assert (two.path / "f").read_bytes() == b"new"


@pytest.mark.timed
@BOTH_KINDS
@pytest.mark.parametrize("lane", ["plain", "passthrough"])
def test_a_process_that_has_lost_its_lock_cannot_write_on(nodes, lock, lane):
    one, two = nodes.add("a", lane=lane), nodes.add("b")
    here, there = one.path / "f", two.path / "f"
    fd = os.open(here, os.O_WRONLY | os.O_CREAT)
    lock(fd, EX)
    os.write(fd, b"old")
    os.fsync(fd)
    assert there.read_bytes() == b"old"
    os.write(fd, b" stale")
    with open(there, "rb", 0) as file:
        with paused(one):
            lock(file, fcntl.LOCK_SH)
        assert outcome(os.fsync, fd) == "EIO"
        for _ in range(2):
            # with passthrough, the kernel writes without asking
            assert outcome(os.write, fd, b" more") == "EIO" or one.lane == "passthrough"
            assert [outcome(os.fsync, fd), outcome(lock, fd, EX | NB)] == ["EIO"] * 2
            assert [path.read_bytes() for path in (here, there)] == [b"old"] * 2
            one.wait_new_worker(one.kill_worker())
        assert outcome(os.close, fd) == "EIO"
    assert [path.read_bytes() for path in (here, there)] == [b"old"] * 2
    assert "the lock on f is lost" in one.log(100_000)
    with open(here, "ab") as file:
        lock(file, EX)
        file.write(b" again")
    assert there.read_bytes() == b"old again"


JOB = """
import errno, fcntl, os, subprocess, sys

name = sys.argv[1]
if name == "library":
    fcntl.flock(os.open("library.lock", os.O_RDWR | os.O_CREAT), fcntl.LOCK_EX)
fd = os.open(f"{name}.open", os.O_WRONLY | os.O_CREAT)
os.write(fd, b"stale" * 1000)  # too large for a preview
open(f"{name}.old", "w").close()
print(flush=True)
sys.stdin.readline()
for call in (
    lambda: os.rename(f"{name}.old", f"{name}.new"),
    lambda: os.close(fd),
    lambda: open(f"{name}.created", "w").close(),
    lambda: os.mkdir(f"{name}.folder"),
    lambda: os.unlink(f"{name}.created" if name == "free" else f"{name}.old"),
):
    try:
        print(call() or "ok")
    except OSError as error:
        print(errno.errorcode[error.errno])
print(subprocess.run(["touch", f"{name}.touched"], stderr=subprocess.DEVNULL).returncode)
print(open("state").read(), flush=True)
sys.stdin.readline()
"""
LAUNCHERS = {
    "library": [],
    "command": ["flock", "command.lock"],
    "shell": ["sh", "-c", 'exec 9>shell.lock && flock 9 && "$@"; exit', "sh"],
    "free": [],
}


@pytest.mark.long
@pytest.mark.timed
def test_the_holder_of_a_lost_lock_file_changes_nothing(nodes):
    one, two = nodes.add("a"), nodes.add("b")
    (two.path / "state").write_text("old")
    holders = LAUNCHERS.keys() - {"free"}
    with contextlib.ExitStack() as stack:
        jobs = {}
        for name, launcher in LAUNCHERS.items():
            command, pipe = [*launcher, sys.executable, "-c", JOB, name], subprocess.PIPE
            job = subprocess.Popen(command, cwd=one.path, stdin=pipe, stdout=pipe, text=True)
            jobs[name] = stack.enter_context(job)
            assert job.stdout.readline() == "\n"
        with paused(one):
            for job in jobs.values():
                print(file=job.stdin, flush=True)
            for name in holders:
                with open(two.path / f"{name}.lock", "rb") as file:
                    fcntl.flock(file, EX)
            (two.path / "state").write_text("new")
        for name, job in jobs.items():
            wanted = ["EIO"] * 5 + ["1"] if name in holders else ["ok"] * 5 + ["0"]
            assert [job.stdout.readline().strip() for _ in range(7)] == [*wanted, "new"], name
        one.wait_new_worker(one.kill_worker())
        warnings = "\n".join(one.status()["warnings"])
        for name, job in jobs.items():
            assert (f"(pid {job.pid}) is fenced" in warnings) == (name in holders)
            assert (f"the lock on {name}.lock is lost" in one.log(100_000)) == (name in holders)
    left = {f"{name}.{end}" for name in holders for end in ("lock", "old")}
    made = {f"free.{end}" for end in ("open", "new", "folder", "touched")}
    assert set(os.listdir(two.path)) - {".ckptfs-aside"} == {"state", *left, *made}
    assert "fenced" not in str(one.status()["warnings"])


TRAINER = """
import os, sys

for step in sys.stdin:
    try:
        os.makedirs(f"run/step_{step.strip()}", exist_ok=True)
        with open(f"run/step_{step.strip()}/model.pt", "wb") as file:
            file.write(sys.argv[1].encode() * 100_000)
        print("ok", flush=True)
    except OSError as error:
        print(error.errno, flush=True)
"""


@pytest.mark.long
@pytest.mark.timed
def test_a_job_that_has_lost_its_saves_changes_nothing(nodes):
    two, one = nodes.add("a"), nodes.add("b")

    def start(mount, name):
        command, pipe = [sys.executable, "-c", TRAINER, name], subprocess.PIPE
        return subprocess.Popen(command, cwd=mount.path, stdin=pipe, stdout=pipe, text=True)

    def save(job, step):
        print(step, file=job.stdin, flush=True)
        return job.stdout.readline().strip()

    with start(one, "old") as old, ThreadPoolExecutor() as pool:
        assert [save(old, step) for step in (1, 2)] == ["ok"] * 2
        with paused(one):
            waiting = pool.submit(save, old, 3)
            wait_until(lambda: "node b left the cluster" in two.log(100_000), "the end of a lease")
            with start(two, "new") as new:
                assert [save(new, step) for step in (3, 4)] == ["ok"] * 2
        assert [waiting.result(), save(old, 5)] == [str(errno.EIO)] * 2
        assert f"(pid {old.pid}) is fenced" in str(one.status()["warnings"])
    for mount in (one, two):
        assert max(os.listdir(mount.path / "run")) == "step_4"
        assert (mount.path / "run/step_3/model.pt").read_bytes() == b"new" * 100_000


@pytest.mark.timed
@pytest.mark.parametrize("mode", ["delete", only_long("wal")])
def test_sqlite_commits_nothing_under_a_lost_lock(nodes, mode):
    one, two, _ = (nodes.add(name) for name in "abc")  # a commit needs a second node

    def connect(mount):
        return contextlib.closing(
            sqlite3.connect(mount.path / "db", timeout=DEADLINE_S, isolation_level=None)
        )

    def rows(mount):
        with connect(mount) as database:
            assert database.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
            return [value for (value,) in database.execute("SELECT * FROM t")]

    with connect(one) as stale:
        stale.executescript(
            f"PRAGMA journal_mode={mode}; CREATE TABLE t(x); INSERT INTO t VALUES('old')"
        )
        assert rows(two) == ["old"]
        stale.executescript("BEGIN IMMEDIATE; INSERT INTO t VALUES('stale')")
        with paused(one), connect(two) as database:
            database.execute("INSERT INTO t VALUES('new')")
        with pytest.raises(sqlite3.OperationalError):
            stale.execute("COMMIT")
    assert [rows(one), rows(two)] == [["old", "new"]] * 2


@BOTH_KINDS
def test_a_lock_waits_for_etcd_until_a_signal(nodes_own_etcd, lock):
    mount, (member,) = nodes_own_etcd.add("a"), nodes_own_etcd.etcd.members
    (mount.path / "f").write_bytes(b"old")

    def until_signal(file):
        def give_up(*_):
            raise LookupError

        signal.signal(signal.SIGALRM, give_up)
        signal.alarm(1)
        with pytest.raises(LookupError):
            lock(file, EX | NB)

    with open(mount.path / "f", "r+b") as first, open(mount.path / "f", "rb") as second:
        member.stop()
        try:
            spawn(lambda: until_signal(first)).result()
        finally:
            member.go_on()
        lock(second, fcntl.LOCK_SH)
