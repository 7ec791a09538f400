"""flock(2) between real mounts. Node a uses passthrough, and node b the plain lane."""

import fcntl
import mmap
import os
import signal
from contextlib import ExitStack
from datetime import timedelta
from pathlib import Path

import pytest

from tests.cluster.conftest import NodeMaker
from tests.fs.posix.lib import end_children, in_child, outcome, spawn
from tests.support.waiting import DEADLINE_S, wait_until

EX, SH, UN, NB = fcntl.LOCK_EX, fcntl.LOCK_SH, fcntl.LOCK_UN, fcntl.LOCK_NB
SYS_FLOCK = "73" if os.uname().machine == "x86_64" else "32"
BOTH_WAYS = pytest.mark.parametrize("order", [1, -1], ids=["a-b", "b-a"])


@pytest.fixture(scope="module")
def cluster(_etcd):
    maker = NodeMaker(_etcd)
    try:
        maker.add("a")
        maker.add("b", lane="plain")
        yield maker
    finally:
        maker.close()


@pytest.fixture
def paths(etcd, cluster, request):
    """The same new name on both nodes."""
    yield [mount.path / request.node.name for mount in cluster.mounts]
    end_children()


@pytest.fixture
def opened():
    """Opens files, and closes them after the test."""
    with ExitStack() as stack:

        def open_file(path, flags=os.O_RDWR | os.O_CREAT):
            fd = os.open(path, flags, 0o644)
            stack.callback(os.close, fd)
            return fd

        yield open_file


def try_lock(path, kind=EX):
    """Returns None if a new open of the file gets the lock at once, else the name of the errno."""
    with open(path, "rb") as file:
        return outcome(fcntl.flock, file, kind | NB)


def lock_and_read(path):
    with open(path, "rb") as file:
        fcntl.flock(file, EX)
        return file.read()


def wait_in_flock(pid):
    call = Path(f"/proc/{pid}/syscall")
    wait_until(lambda: call.read_text().split()[0] == SYS_FLOCK, "a waiter in flock")


def test_flock_excludes_other_nodes(paths, opened):
    here, there = paths
    fd = opened(here)
    fcntl.flock(fd, EX)
    assert [try_lock(path, SH) for path in paths] == ["EAGAIN"] * 2
    fcntl.flock(fd, SH)
    assert [try_lock(there, kind) for kind in (SH, EX)] == [None, "EAGAIN"]
    fcntl.flock(fd, EX)
    assert try_lock(there, SH) == "EAGAIN"
    fcntl.flock(fd, UN)
    assert try_lock(there) is None


def test_a_lock_ends_with_the_last_descriptor(paths):
    here, there = paths
    fd = os.open(here, os.O_RDWR | os.O_CREAT)
    in_child(lambda: fcntl.flock(fd, EX))
    copy = os.dup(fd)
    os.close(fd)
    assert try_lock(there) == "EAGAIN"
    os.close(copy)
    assert [try_lock(here) for _ in range(20)] == [None] * 20
    assert lock_and_read(there) == b""


def test_a_lock_follows_its_file_not_its_name(paths, opened):
    here, there = paths
    fcntl.flock(opened(here), EX)
    moved = there.rename(there.with_suffix(".moved"))
    other = opened(moved)
    moved.unlink()
    assert outcome(fcntl.flock, other, EX | NB) == "EAGAIN"
    fcntl.flock(opened(there), EX | NB)


def test_locks_on_directories_stay_local(paths, opened):
    for path in paths:
        fcntl.flock(opened(path.parent, os.O_RDONLY), EX | NB)
    assert outcome(fcntl.flock, opened(paths[0].parent, os.O_RDONLY), EX | NB) == "EAGAIN"


@BOTH_WAYS
def test_two_nodes_that_create_a_file_lock_the_same(paths, opened, order):
    first, second = (opened(path) for path in paths[::order])
    fcntl.flock(first, EX)
    os.write(first, b"first ")
    assert outcome(fcntl.flock, second, EX | NB) == "EAGAIN"
    fcntl.flock(first, UN)
    fcntl.flock(second, EX)
    os.lseek(second, 0, os.SEEK_END)
    os.write(second, b"second")
    fcntl.flock(second, UN)
    assert [path.read_bytes() for path in paths] == [b"first second"] * 2
    assert {os.fstat(fd).st_ino for fd in (first, second)} == {paths[0].stat().st_ino}


@BOTH_WAYS
@pytest.mark.parametrize("flags", [os.O_RDONLY, os.O_RDWR], ids=["reader", "writer"])
def test_a_lock_shows_the_newest_contents(paths, opened, order, flags):
    here, there = paths[::order]
    there.write_bytes(b"old")
    fd = opened(here, flags)
    assert os.pread(fd, 9, 0) == b"old"
    for data in (b"new", os.urandom(3 << 20), b"short", b""):
        there.write_bytes(data)
        fcntl.flock(fd, SH)
        assert os.pread(fd, 4 << 20, 0) == data
        assert (os.fstat(fd).st_size, os.fstat(fd).st_nlink) == (len(data), 1)
        fcntl.flock(fd, UN)


@BOTH_WAYS
def test_appends_under_a_lock_go_to_the_new_end(paths, opened, order):
    here, there = paths[::order]
    there.write_bytes(b"old")
    fd = opened(here, os.O_WRONLY | os.O_APPEND)
    for data in (b"much longer", b"s"):
        there.write_bytes(data)
        fcntl.flock(fd, EX)
        os.write(fd, b"+1")
        os.write(fd, b"+2")
        fcntl.flock(fd, UN)
        assert there.read_bytes() == data + b"+1+2"


def test_a_lock_keeps_bytes_that_are_not_published(paths, opened):
    here, there = paths
    there.write_bytes(b"old")
    fd = opened(here)
    os.write(fd, b"mine")
    there.write_bytes(b"theirs")
    fcntl.flock(fd, EX)
    fcntl.flock(fd, UN)
    assert there.read_bytes() == b"mine" + b"theirs"[4:]


def test_unlocking_publishes_stores_to_a_mapping(paths, opened):
    here, there = paths
    here.write_bytes(b"old")
    fd = opened(here)
    with mmap.mmap(fd, 3) as mapping:
        for data in (b"one", b"two"):
            fcntl.flock(fd, EX)
            mapping[:] = data
            fcntl.flock(fd, UN)
            assert there.read_bytes() == data


def count_up(path, times, reopens, padding=0):
    fd = os.open(path, os.O_RDWR | os.O_CREAT)
    for _ in range(times):
        fcntl.flock(fd, EX)
        value = int(os.pread(fd, 8, 0) or 0)
        os.pwrite(fd, b"%8d" % (value + 1) + bytes(padding), 0)
        if reopens:
            os.close(fd)
            fd = os.open(path, os.O_RDWR | os.O_CREAT)
        else:
            fcntl.flock(fd, UN)


def start_counters(paths, times, padding=0):
    return [
        spawn(lambda path=path, reopens=reopens: count_up(path, times, reopens, padding))
        for path in paths
        for reopens in (False, True)
    ]


@pytest.mark.parametrize("padding", [0, pytest.param(200_000, marks=pytest.mark.long)])
def test_a_counter_under_flock_loses_no_update(paths, padding):
    for child in start_counters(paths, 15, padding):
        child.result()
    assert [int(lock_and_read(path)[:8]) for path in paths] == [60] * 2


@pytest.mark.long
def test_a_counter_loses_no_update_while_workers_die(cluster, paths):
    paths[0].touch()
    children = start_counters(paths, 50)
    for kill in range(4):
        wait_until(lambda kill=kill: int(lock_and_read(paths[0]) or 0) > 40 * kill, "progress")
        mount = cluster.mounts[kill % 2]
        mount.wait_new_worker(mount.kill_worker())
    for child in children:
        child.result()
    assert int(lock_and_read(paths[1])) == 200


def test_signals_end_the_wait_for_a_lock(paths, opened):
    here, there = paths
    fd = opened(here)
    fcntl.flock(fd, EX)

    def until_signal():
        def give_up(*_):
            raise LookupError

        signal.signal(signal.SIGUSR1, give_up)
        with pytest.raises(LookupError):
            lock_and_read(there)

    handled, killed = spawn(until_signal), spawn(lambda: lock_and_read(there))
    for child, number in ((handled, signal.SIGUSR1), (killed, signal.SIGKILL)):
        wait_in_flock(child.pid)
        os.kill(child.pid, number)
    handled.result()
    with pytest.raises(AssertionError, match="died"):
        killed.result()
    fcntl.flock(fd, UN)
    assert try_lock(here) is None


def test_locks_and_waiters_survive_their_workers(cluster, paths, opened):
    here, there = paths
    fd = opened(here)
    fcntl.flock(fd, EX)
    os.write(fd, b"before ")
    waiter = spawn(lambda: lock_and_read(there))
    wait_in_flock(waiter.pid)
    for mount in cluster.mounts:
        mount.wait_new_worker(mount.kill_worker())
    assert [try_lock(path) for path in paths] == ["EAGAIN"] * 2
    os.write(fd, b"after")
    fcntl.flock(fd, UN)
    assert waiter.result() == b"before after"


@pytest.mark.long
def test_a_waiter_survives_its_worker_before_linux_6_9(nodes, opened, monkeypatch):
    monkeypatch.setenv("CKPTFS_NO_RESEND", "1")
    mount = nodes.add("a", lane="plain")
    path = mount.path / "f"
    fd = opened(path)
    fcntl.flock(fd, EX)
    served, killed = (spawn(lambda: lock_and_read(path)) for _ in range(2))
    for child in (served, killed):
        wait_in_flock(child.pid)
    mount.wait_new_worker(mount.kill_worker())
    os.kill(killed.pid, signal.SIGKILL)
    with pytest.raises(AssertionError, match="died"):
        killed.result()
    os.write(fd, b"data")
    fcntl.flock(fd, UN)
    assert served.result() == b"data"


@pytest.mark.frameworks
def test_ranks_on_two_nodes_meet_through_a_file(paths):
    dist = pytest.importorskip("torch.distributed")

    def rank(number):
        os.environ["GLOO_SOCKET_IFNAME"] = "lo"
        method, timeout = f"file://{paths[number % 2]}", timedelta(seconds=DEADLINE_S)
        dist.init_process_group("gloo", method, timeout, world_size=4, rank=number)
        dist.barrier()
        return dist.get_rank()

    ranks = [spawn(lambda number=number: rank(number)) for number in range(4)]
    assert [each.result() for each in ranks] == [0, 1, 2, 3]


@pytest.mark.long
@pytest.mark.frameworks
@pytest.mark.parametrize("value_bytes", [10, 20_000])
def test_a_busy_file_store_fails_no_call(paths, value_bytes):
    dist = pytest.importorskip("torch.distributed")

    def rank(number):
        store = dist.FileStore(str(paths[number % 2]), -1)
        for step in range(8):
            store.set(f"{number}/{step}", "x" * value_bytes)
            store.add("count", 1)
            assert len(store.get(f"{(number + 1) % 6}/{step}")) == value_bytes

    for child in [spawn(lambda number=number: rank(number)) for number in range(6)]:
        child.result()
    assert dist.FileStore(str(paths[0]), -1).add("count", 0) == 48


@pytest.mark.frameworks
def test_filelock_protects_a_file_on_two_nodes(paths):
    filelock = pytest.importorskip("filelock")
    paths[0].write_text("0")

    def count(path):
        for _ in range(4):
            with filelock.FileLock(f"{path}.lock"):
                path.write_text(str(int(path.read_text()) + 1))

    for child in [spawn(lambda path=path: count(path)) for path in paths * 2]:
        child.result()
    assert paths[1].read_text() == "16"


@pytest.mark.long
@pytest.mark.frameworks
def test_hdf5_files_open_on_another_node_after_their_close(paths):
    h5py = pytest.importorskip("h5py")
    for number in range(6):
        here, there = paths[:: (-1) ** number]
        with h5py.File(here, "w") as file:
            file["step"] = number
        with h5py.File(there, "r") as file:
            assert file["step"][()] == number
