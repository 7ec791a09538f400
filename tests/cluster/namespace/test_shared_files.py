"""Several nodes write one file: under locks of fcntl(2), or each its own slice. Node b has the plain lane."""

import contextlib
import fcntl
import itertools
import mmap
import multiprocessing
import os
import signal
import sqlite3
import struct
import subprocess
import sys

import pytest

from fs.cache.arena import FALLOC_FL_KEEP_SIZE, FALLOC_FL_PUNCH_HOLE, fallocate
from fs.syscalls import copy_file_range
from tests.cluster.conftest import NodeMaker
from tests.cluster.namespace.test_flock import BOTH_WAYS, EX, NB, SH, UN, opened  # noqa: F401
from tests.cluster.replication.test_databases import create, steps
from tests.fs.posix.lib import end_children, in_child, outcome, spawn
from tests.support.waiting import DEADLINE_S, wait_until
from tests.support.workloads.bare_mapping import bare_mapping

# ruff: noqa: F811
LOCK = struct.Struct("hhqqi4x")


@pytest.fixture(scope="module")
def cluster(_etcd):
    with contextlib.closing(NodeMaker(_etcd)) as maker:
        maker.add("a")
        maker.add("b", lane="plain")
        maker.add("c")
        yield maker


@pytest.fixture
def paths(etcd, cluster, request):
    """The same new name on all nodes."""
    yield [mount.path / request.node.name for mount in cluster.mounts]
    end_children()


def ofd(fd, kind=fcntl.F_WRLCK, command=fcntl.F_OFD_SETLK):
    return LOCK.unpack(fcntl.fcntl(fd, command, LOCK.pack(kind, 0, 0, 0, 0)))[0]


def try_lock(path, kind=EX):
    """Returns None if another process gets the lock without waiting, else the name of the errno."""
    return in_child(lambda: outcome(fcntl.lockf, os.open(path, os.O_RDWR), kind | NB))


def together(action, paths):
    """Calls action(path, rank, barrier) in one process for each path."""
    barrier = multiprocessing.Barrier(len(paths), timeout=DEADLINE_S)
    ranks = [
        spawn(lambda rank=rank: action(paths[rank], rank, barrier)) for rank in range(len(paths))
    ]
    return [rank.result() for rank in ranks]


def aside(path):
    return [
        copy.read_bytes()
        for folder in path.parent.glob(".ckptfs-aside/*")
        if (copy := folder / path.name).exists()
    ]


def values_of_slices(data):
    """Describes each MiB by its length and its bytes: pytest needs minutes to compare the data."""
    slices = (data[start : start + (1 << 20)] for start in range(0, len(data), 1 << 20))
    return [(len(each), set(each)) for each in slices]


# locks


def test_fcntl_excludes_other_nodes_and_survives_the_worker(cluster, paths, opened):
    here, there, third = paths
    fd = opened(here)
    fcntl.lockf(fd, EX)
    cluster.mounts[0].wait_new_worker(cluster.mounts[0].kill_worker())
    assert [try_lock(path, SH) for path in (here, there)] == ["EAGAIN"] * 2
    assert ofd(opened(there), fcntl.F_RDLCK, fcntl.F_OFD_GETLK) == fcntl.F_WRLCK
    fcntl.flock(opened(third), EX | NB)
    fcntl.lockf(fd, SH)
    assert [try_lock(there, kind) for kind in (SH, EX)] == [None, "EAGAIN"]
    os.close(os.open(here, os.O_RDONLY))
    assert try_lock(there) is None


def test_an_ofd_lock_ends_with_its_open_file(paths, opened):
    here, there, _ = paths
    other, fd = opened(here), os.open(here, os.O_RDWR)
    ofd(fd)
    os.write(fd, b"data")
    copy = os.dup(fd)
    os.close(fd)
    os.close(os.open(here, os.O_RDWR))
    assert outcome(ofd, other) == "EAGAIN"
    os.close(copy)
    ofd(other, fcntl.F_RDLCK)
    ofd(reader := opened(there), fcntl.F_RDLCK, fcntl.F_OFD_SETLKW)
    assert os.read(reader, 9) == b"data"


def test_a_signal_ends_the_wait_for_a_range(paths, opened):
    fcntl.lockf(opened(paths[0]), EX)

    def until_signal(path, rank, barrier):
        fd = os.open(path, os.O_RDWR)
        signal.signal(signal.SIGALRM, signal.default_int_handler)
        with pytest.raises(KeyboardInterrupt):
            signal.setitimer(signal.ITIMER_REAL, 0.2)
            fcntl.lockf(fd, EX)

    together(until_signal, paths[:2])


@BOTH_WAYS
def test_a_range_lock_shows_what_was_written_without_one(paths, opened, order):
    here, there = paths[:2][::order]
    there.write_bytes(b"old")
    fd = opened(here, os.O_RDONLY)
    for data in (b"new", os.urandom(3 << 20), b"", b"short"):
        there.write_bytes(data)
        fcntl.lockf(fd, SH)
        assert os.pread(fd, 4 << 20, 0) == data
        fcntl.lockf(fd, UN)


@pytest.mark.parametrize("kills", [0, pytest.param(6, marks=pytest.mark.long)])
def test_counters_under_range_locks_lose_no_update(cluster, paths, kills):
    times = 10 + 15 * kills
    barrier = multiprocessing.Barrier(6, timeout=DEADLINE_S)
    done = multiprocessing.RawArray("i", 6)

    def count(path, rank):
        fd, offset = os.open(path, os.O_RDWR | os.O_CREAT), 8 * (rank % 2)
        barrier.wait()
        for _ in range(times):
            fcntl.lockf(fd, EX, 8, offset)
            value = int.from_bytes(os.pread(fd, 8, offset))
            os.pwrite(fd, (value + 1).to_bytes(8), offset)
            if rank < 3:
                fcntl.lockf(fd, UN, 8, offset)
            else:
                os.close(fd)
                fd = os.open(path, os.O_RDWR)
            done[rank] += 1

    ranks = [spawn(lambda rank=rank: count(paths[rank % 3], rank)) for rank in range(6)]
    for kill in range(kills):
        mount = cluster.mounts[kill % 3]
        mount.wait_new_worker(mount.kill_worker())
    try:
        for total in range(6 * times):  # all of them can take longer than one deadline
            wait_until(lambda total=total: sum(done) > total, "the next update", 0.1)
    finally:
        for rank in ranks:
            rank.result()
    assert [path.read_bytes() for path in paths] == [(3 * times).to_bytes(8) * 2] * 3


@pytest.mark.parametrize("lock", [fcntl.lockf, fcntl.flock])
def test_unlocking_publishes_stores_to_a_large_mapping(paths, opened, lock):
    paths[1].write_bytes(bytes(2 << 20))
    fds = [opened(path) for path in paths[::2]]
    for fd in fds * 2:
        lock(fd, EX)
        with mmap.mmap(fd, 0) as mapping:
            mapping[0] += 1
            lock(fd, UN)
    assert paths[1].read_bytes()[0] == 4


def test_the_readers_of_lmdb_do_not_exclude_other_nodes(paths, opened):
    fcntl.lockf(creator := opened(f"{paths[0]}-lock"), EX | NB, 1)
    paths[0].write_bytes(struct.pack("16xI8172x", 0xBEEFC0DE))
    fcntl.lockf(creator, SH | NB, 1)
    for path in paths[1:]:
        fcntl.lockf(opened(f"{path}-lock"), EX | NB, 1)


@pytest.mark.parametrize(
    ("name", "beside"), [("a-lock", "a"), ("lock.mdb", "data.mdb"), ("a-shm", "a")]
)
def test_a_lock_excludes_whatever_the_name_of_its_file(paths, opened, name, beside):
    paths[0].mkdir()
    (paths[0] / beside).write_bytes(b"no database" * 9)
    for path, expected in zip(paths, (None, "EAGAIN"), strict=False):
        fcntl.lockf(opened(path / beside), SH)
        assert outcome(fcntl.lockf, opened(path / name), EX | NB, 1) == expected


def connect(path, timeout_s=DEADLINE_S):
    return contextlib.closing(sqlite3.connect(path, timeout=timeout_s, isolation_level=None))


@pytest.mark.long
@pytest.mark.parametrize(
    "pragma",
    [
        "journal_mode=delete",
        *(
            pytest.param(one, marks=pytest.mark.long)
            for one in ("journal_mode=persist", "journal_mode=truncate", "synchronous=off")
        ),
    ],
)
def test_sqlite_keeps_every_commit_of_all_nodes(paths, pragma):
    def insert(path, rank, barrier):
        barrier.wait()
        for _ in range(3):
            with connect(path) as database:
                database.execute(f"pragma {pragma}")
                database.execute("create table if not exists steps (step, padding)")
                for _ in range(3):
                    database.execute(
                        "insert into steps select count(*), randomblob(9000) from steps"
                    )

    together(insert, [*paths, paths[0]])
    with connect(paths[1]) as database:
        assert database.execute("pragma integrity_check").fetchall() == [("ok",)]
        assert [step for (step,) in database.execute("select step from steps")] == list(range(36))


@BOTH_WAYS
def test_connections_of_one_process_share_their_locks(paths, order):
    here, there = paths[:2][::order]
    create(here)
    with connect(here) as old, connect(there) as other:
        other.execute("insert into steps values (2)")
        with connect(here) as new:
            new.execute("begin")
            assert new.execute("select count(*) from steps").fetchall() == [(2,)]
            assert old.execute("select count(*) from steps").fetchall() == [(2,)]
            new.execute("commit")
            for step, database in enumerate((old, new, other, old), 3):
                database.execute("insert into steps values (?)", (step,))
    assert steps(there) == [1, 2, 3, 4, 5, 6]


@BOTH_WAYS
def test_sqlite_in_wal_mode_has_one_writing_node(paths, order):
    here, there = paths[:2][::order]
    create(here, "wal")

    def assert_refused(database):
        with pytest.raises(sqlite3.OperationalError, match="locked"):
            database.execute("insert into steps values (0)")

    with connect(paths[2], 0) as early:
        assert early.execute("select * from steps").fetchall() == [(1,)]
        with connect(here) as writer:
            writer.execute("insert into steps values (2)")
            assert steps(there) == [1, 2]
            with connect(there, 0) as second:
                assert_refused(second)
            writer.execute("insert into steps values (3)")
            job = "import sqlite3, sys; sqlite3.connect(sys.argv[1]).executescript(sys.argv[2])"
            subprocess.run(
                [sys.executable, "-c", job, here, "insert into steps values (4)"], check=True
            )
            writer.execute("insert into steps values (5)")
        assert_refused(early)
    with connect(there) as writer:
        writer.execute("insert into steps values (6)")
    assert [steps(path) for path in paths] == [[1, 2, 3, 4, 5, 6]] * 3


def test_a_reader_in_wal_mode_does_not_lock_out_the_writer(paths):
    create(paths[0], "wal")
    with connect(paths[0], 0) as writer:
        writer.execute("select * from steps").fetchall()
        assert steps(paths[1]) == [1]
        writer.execute("insert into steps values (2)")
    assert steps(paths[1]) == [1, 2]


# slices

SIZES = (5, 3_000_001, 4096, 70_000, 1, 6_000_000, 333, 1 << 20)
HEADER = b"header"


@pytest.mark.parametrize("how", ["pwrite", "fsync", "mapping", "create"])
def test_slices_of_eight_ranks_are_all_kept(paths, how):
    parts = [HEADER, *map(os.urandom, SIZES)]
    whole = b"".join(parts)
    if how != "create":
        with open(paths[0], "wb") as file:
            file.write(HEADER)
            file.truncate(len(whole))

    def fill(path, rank, barrier):
        offset, part = sum(map(len, parts[: rank + 1])), parts[rank + 1]
        if how == "mapping":
            with bare_mapping(path, len(whole)) as mapping:
                assert mapping.tobytes().rstrip(b"\0") == HEADER  # stores now change no mtime
                barrier.wait()
                mapping[offset : offset + len(part)] = part
            return
        with open(os.open(path, os.O_WRONLY | os.O_CREAT), "wb", 0) as file:
            barrier.wait()
            if how == "create" and not rank:
                file.write(HEADER)
            file.seek(offset)
            file.write(part[:3])
            if how == "fsync":
                os.fsync(file.fileno())
            file.write(part[3:])

    together(fill, (paths * 3)[:8])
    if how == "mapping":  # munmap does not wait
        wait_until(lambda: outcome(paths[0].read_bytes) == whole, "all slices")
    assert [path.read_bytes() == whole for path in paths] == [True] * 3
    assert not aside(paths[0])


@BOTH_WAYS
def test_a_rank_joins_a_file_that_its_creator_is_filling(paths, order):
    here, there = paths[:2][::order]
    with open(here, "wb", 0) as creator:
        creator.truncate(2 << 20)
        os.close(os.dup(creator.fileno()))  # as numpy.memmap does
        creator.write(b"a" * (1 << 20))
        with open(there, "r+b") as other:
            os.pwrite(other.fileno(), b"b" * (1 << 20), 1 << 20)
    assert paths[2].read_bytes() == b"a" * (1 << 20) + b"b" * (1 << 20)


def test_a_rank_that_waits_with_an_open_file_blocks_no_other(nodes):
    here, there = (nodes.add(name, "--replicas", "0").path / "array" for name in "ab")
    size = 1 << 20
    with open(here, "wb", 0) as creator:
        creator.write(bytes(3 * size))
        os.fsync(creator.fileno())
        os.pwrite(creator.fileno(), b"a" * size, 0)
        with open(there, "r+b") as other:
            os.pwrite(other.fileno(), b"b" * size, size)
            os.pwrite(creator.fileno(), b"c", 2 * size)
            os.fsync(creator.fileno())
            os.pwrite(creator.fileno(), b"c" * size, 2 * size)
    assert there.read_bytes() == b"a" * size + b"b" * size + b"c" * size


@pytest.mark.parametrize("late", [b"ab2\0", b"a\0\0002"], ids=["same bytes", "cleared"])
@pytest.mark.parametrize("syncs", [False, True], ids=["close", "fsync"])
def test_the_loser_of_a_conflict_is_kept_aside(cluster, paths, late, syncs):
    paths[0].write_bytes(b"ab\0\0")
    with open(paths[1], "r+b", 0) as second:
        assert os.pread(second.fileno(), 2, 0) == b"ab"
        with open(paths[0], "r+b") as first:
            first.write(b"ab1")
        second.write(late)
        if syncs:
            assert outcome(os.fsync, second.fileno()) == "ESTALE"
        assert outcome(second.close) == "ESTALE"
    assert (paths[2].read_bytes(), aside(paths[2])) == (b"ab1\0", [late])
    warnings = cluster.mounts[1].ask("status")["warnings"]
    assert any(paths[1].name in text and "conflict" in text for text in warnings)


@BOTH_WAYS
def test_a_truncating_writer_replaces_the_whole_file(paths, order):
    here, there = paths[:2][::order]
    for mode, lost in (("wb", []), ("r+b", [b"a longer edit"])):
        with open(here, "wb") as later:
            with open(there, mode) as earlier:
                earlier.write(b"a longer edit")
            later.write(b"text")
        assert (paths[2].read_bytes(), aside(paths[2])) == (b"text", lost)


@pytest.mark.parametrize(
    "lane",
    [
        "plain",
        pytest.param("auto", marks=pytest.mark.long),
    ],
)
def test_ranks_that_all_empty_a_file_keep_their_slices(nodes, lane):
    options = {"lane": lane} if lane == "plain" else {}
    paths = [nodes.add(name, **options).path / "array" for name in "abc"]
    for step, order in enumerate(itertools.permutations(range(3))):
        parts = [bytes([0, step, rank + 1]) * 99 for rank in range(3)]
        fds = [os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC) for path in paths]
        for rank in order:
            os.pwrite(fds[rank], parts[rank], 297 * rank)
            os.close(fds[rank])
        assert (paths[0].read_bytes(), aside(paths[0])) == (b"".join(parts), [])


def test_two_whole_saves_with_gaps_are_not_blended(nodes):
    paths = [nodes.add(name, lane="plain").path / "state" for name in "ab"]
    fds = [os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC) for path in paths]
    for fd, letter, offset in zip(fds, (b"a", b"b"), (6, 3), strict=True):
        os.pwrite(fd, letter, 0)
        os.pwrite(fd, letter, offset)
        os.close(fd)
    assert paths[0].read_bytes() == b"b\0\0b"


@BOTH_WAYS
@pytest.mark.parametrize("is_sized", [True, False], ids=["sized", "header"])
def test_an_unseen_truncation_discards_no_slice(paths, order, is_sized):
    here, there = paths[:2][::order]
    here.write_bytes(b"o" * 9000)
    with open(here, "wb", 0) as creator:
        if is_sized:
            creator.truncate(9000)
        with open(there, "r+b") as other:
            os.pwrite(other.fileno(), b"b", 8999)
        creator.write(b"a")
        assert outcome(creator.close) == "ESTALE"
    assert paths[2].read_bytes() == b"o" * 8999 + b"b"
    assert aside(paths[2]) == [b"a".ljust(9000 * is_sized, b"\0")]


def test_slices_that_passthrough_hides_are_not_dropped(paths):
    with open(paths[0], "wb", 0) as first, open(paths[2], "wb", 0) as second:
        for rank, file in enumerate((first, second)):
            file.truncate(16)
            os.pwrite(file.fileno(), b"12345678", 8 * rank)
        first.close()
        error = outcome(second.close)
    assert error == "ESTALE" or paths[1].read_bytes() == b"12345678" * 2


def test_the_later_rewrite_in_place_wins(paths):
    paths[1].write_bytes(b"step 0")
    with open(paths[0], "r+b") as first, open(paths[1], "r+b") as second:
        for file, data in ((first, b"step 1 of a"), (second, b"step 1")):
            assert file.read() == b"step 0"
            file.seek(0)
            file.write(data + b".")
            file.truncate()
            file.close()
    assert (paths[2].read_bytes(), aside(paths[2])) == (b"step 1.", [b"step 1 of a."])


def test_appends_of_all_nodes_are_kept(paths):
    paths[0].write_bytes(b"0")
    with contextlib.ExitStack() as stack:
        files = [stack.enter_context(open(path, "ab", 0)) for path in paths]
        for file, data in zip(files * 2, b"abcdef", strict=True):
            file.write(bytes([data]))
            os.fsync(file.fileno())
    assert paths[1].read_bytes() == b"0abcdef"


def test_holes_copies_and_given_times_are_merged(paths):
    paths[0].write_bytes(b"01234")
    with open(paths[2], "r+b") as late:
        with open(paths[0], "r+b") as early:
            early.write(b"a")
        copy_file_range(late.fileno(), late.fileno(), 1, 4, 1)
        fallocate(late.fileno(), FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE, 2, 1)
        fallocate(late.fileno(), 0, 0, 6)
        os.utime(late.fileno(), (9, 9))
    assert (paths[1].read_bytes(), paths[1].stat().st_mtime) == (b"a4\x0034\0", 9)


@pytest.mark.parametrize("sizes_first", [True, False], ids=["sized first", "overtaken first"])
def test_a_slice_in_a_sized_file_survives_the_worker(cluster, paths, sizes_first):
    size, mount = 1 << 20, cluster.mounts[2]
    paths[0].write_bytes(b"h" * size)
    with open(paths[2], "r+b", 0) as slow:
        if sizes_first:
            slow.truncate(3 * size)
        with open(paths[0], "ab") as quick:
            quick.write(b"a" * size)
        paths[2].read_bytes()
        if not sizes_first:
            slow.truncate(3 * size)
        os.pwrite(slow.fileno(), b"b" * size, 2 * size)
        mount.wait_new_worker(mount.kill_worker())
    assert values_of_slices(paths[1].read_bytes()) == [(size, {byte}) for byte in b"hab"]


def test_an_idle_creator_replaces_nothing(paths):
    with open(paths[0], "ab"):
        paths[1].write_bytes(b"data")
    assert [path.read_bytes() for path in paths] == [b"data"] * 3
    assert not aside(paths[0])


def test_wait_sees_a_slice_that_is_not_merged_yet(cluster, paths):
    def waits(mount):
        command = "wait", "--until", "replicated", "--timeout", "0s", mount.path / paths[0].name
        return "open for writing" in mount.cli(*command, check=False).stderr

    paths[0].write_bytes(bytes(2))
    with open(paths[1], "r+b", 0) as slow:
        os.pwrite(slow.fileno(), b"b", 1)
        with open(paths[0], "r+b") as quick:
            quick.write(b"a")
        assert paths[1].read_bytes() == b"a\0"
        wait_until(lambda: all(map(waits, cluster.mounts[:2])), "the mark")


@pytest.mark.long
@pytest.mark.parametrize("attempt", range(20))
def test_ranks_that_all_create_and_size_a_file_keep_their_slices(paths, attempt):
    parts = [bytes([rank]) * (1 << 20) for rank in range(1, 7)]

    def fill(path, rank, barrier):
        barrier.wait()
        fd = os.open(path, os.O_RDWR | os.O_CREAT)
        os.ftruncate(fd, 6 << 20)
        os.pwrite(fd, parts[rank], rank << 20)
        os.close(fd)

    together(fill, paths * 2)
    assert values_of_slices(paths[1].read_bytes()) == values_of_slices(b"".join(parts))
    assert [values_of_slices(copy) for copy in aside(paths[1])] == []


def test_wait_sees_a_mapping_on_another_node(cluster, paths):
    other = cluster.mounts[2]

    def waits():
        command = "wait", "--until", "replicated", "--timeout", "0s", str(paths[2])
        return "open for writing" in other.cli(*command, check=False).stderr

    with bare_mapping(paths[1], 4) as mapping:
        wait_until(waits, "the mark")
        mapping[:] = b"data"
    other.cli("wait", "--until", "replicated", str(paths[2]))
    assert paths[2].read_bytes() == b"data"
