"""Reads that are answered by splice have the right bytes, also after a failure and across workers."""

import contextlib
import errno
import mmap
import os
import random
import struct
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from fs.cache.arena import Arena
from fs.fuse import protocol
from fs.fuse.backing import BackingFiles
from fs.fuse.data_requests import DataRequests
from fs.fuse.takeover import OpenTable
from fs.types import FH_CACHED
from tests.support.waiting import wait_until

MIB = 1 << 20
INO, UNIQUE, SIZE = 5, 8, 256 << 10
HOLE = slice(MIB, 2 * MIB)
RANDOM = random.Random(0).randbytes(3 * MIB + 17)
DATA = RANDOM[: HOLE.start] + bytes(MIB) + RANDOM[HOLE.stop :]


def write_with_hole(fd: int) -> None:
    os.pwrite(fd, DATA[: HOLE.start], 0)
    os.pwrite(fd, DATA[HOLE.stop :], HOLE.stop)


@pytest.fixture
def read(tmp_path):
    """Returns a function that serves one read, and returns all that was sent. A file replaces /dev/fuse."""
    with (
        contextlib.closing(Arena(tmp_path)) as arena,
        open(tmp_path / "device", "w+b", 0) as device,
    ):
        arena.create(INO)
        backings = BackingFiles(device.fileno(), arena, OpenTable(tmp_path, fresh=True))
        write_with_hole(backings.fd(INO))
        requests = DataRequests(backings, None, lambda unique: None)

        def serve(offset: int, size: int) -> bytes:
            body = struct.pack("<QQI", INO | FH_CACHED, offset, size)
            request = memoryview(bytes(protocol.REQUEST_HEADER_BYTES) + body)
            device.truncate(device.seek(0))
            assert requests.serve(protocol.READ, UNIQUE, request)
            device.seek(0)
            return device.read()

        yield serve
        backings.close(INO)
        backings.sender.pipe.close()


def test_any_range_is_answered_with_its_bytes(read):
    rng = random.Random(1)
    for _ in range(200):
        offset = rng.choice([0, 1, 4096, HOLE.start - 5, len(DATA), rng.randrange(4 * MIB)])
        size = rng.choice([1, SIZE, MIB - 8192, MIB - 4096, MIB, rng.randrange(MIB)])
        assert read(offset, size) == protocol.reply(UNIQUE, DATA[offset : offset + size])


@pytest.mark.parametrize("failure", ["short fill", "failed fill", "failed send", "unwanted"])
def test_a_failure_leaves_nothing_in_the_pipe(read, monkeypatch, failure):
    splice = os.splice

    def fail(source, target, count, offset_src=None):
        is_fill = offset_src is not None
        if is_fill != failure.endswith("fill"):
            return splice(source, target, count, offset_src)
        if failure == "short fill":  # the file was truncated meanwhile
            return splice(source, target, count // 2, offset_src)
        raise OSError(errno.ENOENT if failure == "unwanted" else errno.ENOMEM, failure)

    with monkeypatch.context() as patch:
        patch.setattr(os, "splice", fail)
        expected = b"" if failure == "unwanted" else protocol.reply(UNIQUE, DATA[:SIZE])
        assert read(0, SIZE) == expected
    assert read(SIZE, SIZE) == protocol.reply(UNIQUE, DATA[SIZE : 2 * SIZE])


def read_uncached(path: Path) -> bytes:
    with open(path, "rb", buffering=0) as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        return file.read()


@pytest.fixture
def sparse_file(make_mount):
    """A mount in the plain lane, and a file in it."""
    mount = make_mount(lane="plain")
    with open(mount.path / "file", "wb") as file:
        write_with_hole(file.fileno())
    return mount, mount.path / "file"


def test_large_reads_do_not_pass_through_the_worker(sparse_file):
    mount, path = sparse_file

    def copied_bytes() -> int:
        return int(Path(f"/proc/{mount.worker_pid}/io").read_text().split()[3])  # wchar

    before, blocks = copied_bytes(), path.stat().st_blocks
    with mmap.mmap(-1, 3 * MIB) as buffer:
        with open(os.open(path, os.O_RDONLY | os.O_DIRECT), "rb", buffering=0) as file:
            file.readinto(buffer)
        assert buffer[:] == DATA[: 3 * MIB]
    assert copied_bytes() - before < MIB
    assert mount.status()["arena"]["used_bytes"] <= blocks * 512 + MIB // 2  # the hole stays


def test_reads_are_right_while_workers_are_killed(sparse_file):
    mount, path = sparse_file
    stop, rounds = threading.Event(), []

    def read_until_stopped() -> None:
        while not stop.is_set():
            rounds.append(read_uncached(path) == DATA)

    with ThreadPoolExecutor() as pool:
        reading = pool.submit(read_until_stopped)
        try:
            for _ in range(3):
                mount.wait_new_worker(mount.kill_worker())
                wanted = len(rounds) + 2
                wait_until(lambda n=wanted: len(rounds) >= n or reading.done(), "more reads")
        finally:
            stop.set()
        reading.result()
    assert all(rounds)
