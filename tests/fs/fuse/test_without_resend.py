"""Writers that wait for space, on a kernel that cannot resend requests (before Linux 6.9)."""

import errno
import functools
import os
import shutil
from concurrent.futures import ThreadPoolExecutor

import pytest

from fs.fuse.takeover import DATABASE_RESERVE_BYTES
from tests.support.disk import durable_mount
from tests.support.waiting import wait_until

MIB = 1 << 20
DATA = bytes(range(256)) * 4000  # one request, wherever it begins in a page
WRITERS = 96  # 8 ranks with 12 threads each


@pytest.fixture
def full_mount(make_mount, disk):
    """A mount whose arena is full until the file "pinned" is deleted."""
    env = {"CKPTFS_NO_RESEND": "1", "CKPTFS_FAULTS": "1"}
    make = functools.partial(make_mount, lane="plain", env=env)
    rules = '[[rules]]\npath = "*"\npin = true\npersist = "never"'
    mount = durable_mount(make, disk, rules, size="128MiB", full_wait_s=600.0, give_up_s=1.0)
    with open(mount.path / "pinned", "wb") as file:
        os.posix_fallocate(file.fileno(), 0, 128 * MIB)
    return mount


def block_writers(mount, count):
    """Starts writers, and returns their futures when all of them wait."""
    pool = ThreadPoolExecutor(count)
    writers = [pool.submit((mount.path / f"shard{n}").write_bytes, DATA) for n in range(count)]
    pool.shutdown(wait=False)

    def all_wait():
        assert not [writer.result() for writer in writers if writer.done()]
        return mount.ask("status")["durable"]["waiting_for_room"] == count

    wait_until(all_wait, "all writers wait", 0.1)
    return writers


def test_many_writers_wait_and_survive_a_worker_crash(full_mount):
    writers = block_writers(full_mount, WRITERS)
    full_mount.wait_new_worker(full_mount.kill_worker())
    (full_mount.path / "pinned").unlink()
    assert [writer.result() for writer in writers] == [len(DATA)] * WRITERS
    assert all(path.read_bytes() == DATA for path in full_mount.path.glob("shard*"))


@pytest.mark.parametrize("crash", [False, True])
def test_writes_that_cannot_be_saved_wait_and_never_hang(full_mount, crash):
    index = full_mount.fault_file.parent
    with open(index / "filler", "wb") as file:
        os.posix_fallocate(file.fileno(), 0, shutil.disk_usage(index).free - DATABASE_RESERVE_BYTES)
    writers = block_writers(full_mount, 4)
    if crash:
        full_mount.kill_worker()
        assert [writer.exception(60).errno for writer in writers] == [errno.EIO] * 4
    else:
        (full_mount.path / "pinned").unlink()
        assert [writer.result() for writer in writers] == [len(DATA)] * 4


def test_waiting_writers_get_eio_while_no_worker_starts(full_mount):
    writers = block_writers(full_mount, 4)
    full_mount.fault_file.write_text("always start")
    full_mount.kill_worker()
    assert [writer.exception(60).errno for writer in writers] == [errno.EIO] * 4
    full_mount.fault_file.unlink()
    wait_until(lambda: full_mount.state()["worker_pid"], "a worker again")
    (full_mount.path / "pinned").unlink()
    (full_mount.path / "afterwards").write_bytes(DATA)
    assert [path.stat().st_size for path in full_mount.path.glob("shard*")] == [0] * 4
