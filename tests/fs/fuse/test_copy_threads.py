"""Threads copy large reads and writes of the plain lane. Applications notice neither them nor their death."""

import contextlib
import errno
import os
import random
import socket
import struct
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

import pytest
import trio

from fs.fuse import protocol
from fs.fuse.copy_threads import CopyThreads
from fs.fuse.permits import Permit, Permits
from tests.mount.daemon.test_crash import process_limit  # noqa: F401
from tests.support.disk import durable_mount
from tests.support.harness import Mount
from tests.support.waiting import DEADLINE, DEADLINE_S, wait_until

MIB = 1 << 20
PIECE = 512 << 10  # one request
DATA = random.Random(0).randbytes(48 * MIB)
FAULTS = {"CKPTFS_FAULTS": "1"}
NO_RESEND = {"CKPTFS_NO_RESEND": "1"}


@pytest.fixture(scope="module", params=["resend", "no-resend"])
def mount(request):
    env = FAULTS | (NO_RESEND if request.param == "no-resend" else {})
    with contextlib.closing(Mount.start("256MiB", "plain", env=env)) as mount:
        yield mount


def until_thread_passes(mount, point, step):
    """Repeats *step* until a thread has reached a point of tests.support.faults."""
    mount.fault_file.write_text(point)
    # threads end after a pause, so the interval must not grow
    wait_until(lambda: (step(), not mount.fault_file.exists())[1], point, 0.001)


def read_direct(path):
    with open(os.open(path, os.O_RDONLY | os.O_DIRECT), "rb", buffering=0) as file:
        return file.read()


def test_event_loop_copies_a_small_part_of_a_write(mount):
    def written_by_loop():
        pid = mount.worker_pid
        return int(Path(f"/proc/{pid}/task/{pid}/io").read_text().split()[3])

    before = written_by_loop()
    (mount.path / "large").write_bytes(DATA)
    assert written_by_loop() - before < len(DATA) / 2
    assert read_direct(mount.path / "large") == DATA
    (mount.path / "large").unlink()


def test_write_in_a_thread_survives_the_worker(mount):
    pid, pieces = mount.worker_pid, []
    with open(mount.path / "written", "wb", buffering=0) as file:

        def write():
            pieces.append(DATA[len(pieces) :][:PIECE])
            assert file.write(pieces[-1]) == PIECE

        until_thread_passes(mount, "thread:read", write)
    mount.wait_new_worker(pid)
    assert read_direct(mount.path / "written") == b"".join(pieces)


def test_read_in_a_thread_survives_the_worker(mount):
    pid, path = mount.worker_pid, mount.path / "read"
    path.write_bytes(DATA[: 16 * MIB])

    def read():
        assert read_direct(path) == DATA[: 16 * MIB]

    until_thread_passes(mount, "thread:read", read)
    mount.wait_new_worker(pid)


def test_answered_write_is_not_repeated_after_a_later_one(mount):
    with open(mount.path / "overwritten", "wb", buffering=0) as file:
        until_thread_passes(
            mount, "hang thread:answered", lambda: os.pwrite(file.fileno(), b"a" * PIECE, 0)
        )
        os.pwrite(file.fileno(), b"b" * PIECE, 0)
        mount.wait_new_worker(mount.kill_worker())
    assert read_direct(mount.path / "overwritten") == b"b" * PIECE


def test_parallel_changes_are_right_while_workers_die(mount):
    stop, rounds = threading.Event(), [0] * 4

    def change(number):
        rng, expected = random.Random(number), bytearray()
        with open(path := mount.path / f"changed{number}", "wb", buffering=0) as file:
            while not stop.is_set():
                for _ in range(20):
                    offset, start = rng.randrange(4 * MIB), rng.randrange(MIB)
                    data = DATA[start : start + rng.choice([1, PIECE, PIECE, 3 * MIB])]
                    assert os.pwrite(file.fileno(), data, offset) == len(data)
                    expected.extend(bytes(max(0, offset - len(expected))))
                    expected[offset : offset + len(data)] = data
                assert read_direct(path) == expected
                del expected[rng.randrange(len(expected)) :]
                file.truncate(len(expected))
                rounds[number] += 1

    with ThreadPoolExecutor() as pool:
        writers = [pool.submit(change, number) for number in range(len(rounds))]
        try:
            for _ in range(3):
                wanted = min(rounds) + 1
                wait_until(
                    lambda n=wanted: min(rounds) >= n or any(each.done() for each in writers),
                    "more changes",
                )
                mount.wait_new_worker(mount.kill_worker())
        finally:
            stop.set()
        for writer in writers:
            writer.result()


def test_writer_gets_eio_while_no_worker_starts(make_mount, tmp_path):
    (tmp_path / "c.toml").write_text("give_up_s = 1.0\n")
    options = "--config", str(tmp_path / "c.toml")
    mount = make_mount(lane="plain", env=FAULTS | NO_RESEND, extra_args=options)
    mount.fault_file.write_text("hang thread:read")
    pool = ThreadPoolExecutor()
    writer = pool.submit((mount.path / "file").write_bytes, DATA)
    pool.shutdown(wait=False)
    wait_until(lambda: not mount.fault_file.exists(), "a write in a thread")
    mount.fault_file.write_text("always start")
    mount.kill_worker()
    assert writer.exception(DEADLINE_S).errno == errno.EIO
    mount.fault_file.unlink()


def test_full_arena_keeps_exactly_the_acknowledged_bytes(make_mount):
    mount, count = make_mount(size="32MiB", lane="plain"), 0
    with open(mount.path / "file", "wb", buffering=0) as file:
        count = file.write(DATA)
        with pytest.raises(OSError) as failure:
            file.write(DATA[count:])
    assert failure.value.errno == errno.ENOSPC
    assert count > 16 * MIB
    assert read_direct(mount.path / "file") == DATA[:count]


def test_space_for_threads_is_reserved_until_the_writer_rests(make_mount, disk):
    mount = durable_mount(lambda **options: make_mount(lane="plain", env=FAULTS, **options), disk)

    def reserved_bytes():
        return mount.status()["arena"]["reserved_bytes"]

    with open(mount.path / "file", "wb", buffering=0) as file, ThreadPoolExecutor() as pool:
        file.write(DATA[: 16 * MIB])
        wait_until(lambda: not reserved_bytes(), "the end of the permit")
        mount.fault_file.write_text("hang thread:read")
        writer = pool.submit(file.write, DATA[: 16 * MIB])
        wait_until(lambda: not mount.fault_file.exists(), "a write in a thread")
        reserved = reserved_bytes()
        mount.kill_worker()
        assert writer.result() == 16 * MIB
    assert reserved >= 16 * MIB


def test_reader_of_a_partly_cached_file_sees_its_rewrite(make_mount, disk):
    mount = durable_mount(lambda **options: make_mount(env=FAULTS, **options), disk, size="512MiB")
    path, size = mount.path / "file", 256 * MIB  # more than is read ahead
    with open(path, "wb") as file:
        file.write(DATA)
        file.truncate(size)
    mount.cli("wait", str(path), "--until", "durable", "--timeout", DEADLINE)
    mount.cli("evict", str(path))
    with open(os.open(path, os.O_RDONLY | os.O_DIRECT), "rb", buffering=0) as reader:

        def read_until_thread(expected):
            def read():
                assert os.pread(reader.fileno(), PIECE, 0) == expected

            until_thread_passes(mount, "note thread:read", read)

        read_until_thread(DATA[:PIECE])
        with open(path, "wb", buffering=0) as writer:
            writer.write(b"n" * PIECE)
            read_until_thread(b"n" * PIECE)


@pytest.mark.mount
def test_event_loop_copies_if_no_thread_can_start(process_limit):  # noqa: F811
    with contextlib.closing(Mount.start(lane="plain")) as mount:
        mount.wait_new_worker(mount.kill_worker())  # it has no idle thread
        (process_limit / "cgroup.procs").write_text(str(mount.worker_pid))
        (process_limit / "pids.max").write_text("1")
        pid = mount.worker_pid
        (mount.path / "file").write_bytes(DATA)
        assert read_direct(mount.path / "file") == DATA
        assert mount.worker_pid == pid
        assert (process_limit / "pids.events").read_text().split() != ["max", "0"]


def test_request_does_not_overtake_one_that_a_thread_is_reading(tmp_path, monkeypatch):
    """A socket takes the place of /dev/fuse."""
    kernel, device = socket.socketpair(type=socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
    has_first, may_return, readv = threading.Event(), threading.Event(), os.readv

    def request(opcode, unique, size=0):
        header = protocol.REQUEST_HEADER.pack(80, opcode, unique, 2).ljust(40, b"\0")
        return header + struct.pack("<QQI20x", 2, 0, size)

    def slow_readv(fd, buffers):
        size = readv(fd, buffers)
        if protocol.TRANSFER.unpack_from(buffers[0])[0] == protocol.RELEASE:
            has_first.set()
            may_return.wait(DEADLINE_S)
        return size

    async def main():
        permits, taken = Permits(), []
        permits.add(protocol.READ, 3, permit := Permit(-1))
        threads = CopyThreads(device.fileno(), tmp_path, mock.Mock(), permits, lambda _: True)
        monkeypatch.setattr(permits, "end_unused", lambda: permit)
        async with trio.open_nursery() as nursery:
            await nursery.start(threads.run)
            threads.start(memoryview(request(protocol.READ, 2, MIB)))
            kernel.send(request(protocol.RELEASE, 4))
            await trio.to_thread.run_sync(has_first.wait, DEADLINE_S)
            kernel.send(request(protocol.LOOKUP, 6))
            await threads.wait_for_request()
            while len(taken) < 2:
                if not threads.take_request(lambda request: taken.append(request[4])):
                    assert threads.have_device
                    may_return.set()
                    await threads.wait_for_request()
            nursery.cancel_scope.cancel()
        return taken

    monkeypatch.setattr(os, "readv", slow_readv)
    with kernel, device:
        assert trio.run(main) == [protocol.RELEASE, protocol.LOOKUP]
