"""Downloads write to one file side by side, and a full arena is an error."""

import errno
import os
import random
import threading
from types import SimpleNamespace

import pytest

from fs.cache.downloads.block_download import write_range
from fs.cache.replica_reader import Unreadable
from fs.storage.movers.buffers import new_buffer
from tests.support import harness

MIB = 1 << 20
DATA = random.Random(0).randbytes(4 * MIB)


class BusyLock:
    """Another writer has it for longer than any time limit. *turns* counts the waits without one."""

    turns = 0

    def acquire(self, timeout=None):
        self.turns += timeout is None
        return timeout is None

    def release(self):
        pass


def in_ram(lock):
    return SimpleNamespace(write_lock=lock, is_on_disk=False)


def filled(buffer):
    buffer[:] = DATA
    return memoryview(buffer)


@pytest.mark.parametrize("is_shared", [True, False])
@pytest.mark.parametrize("size", [1, MIB + 17, len(DATA)])
def test_only_a_private_buffer_waits_for_its_turn(tmp_path, is_shared, size):
    view, lock = filled((new_buffer if is_shared else bytearray)(len(DATA))), BusyLock()
    with open(tmp_path / "file", "w+b") as file:
        file.truncate(MIB + size)
        write_range(in_ram(lock), file.fileno(), view[:size], MIB)
        assert file.read() == bytes(MIB) + DATA[:size]
    assert lock.turns == (not is_shared)


@pytest.mark.mount
@pytest.mark.parametrize("lock", [BusyLock, threading.Lock])
def test_full_arena_is_an_error(tmp_path, lock):
    harness.mount_tmpfs(tmp_path, "size=1m")
    fd = os.open(tmp_path, os.O_TMPFILE | os.O_RDWR)
    harness.detach(str(tmp_path))
    with open(fd, "wb") as file, pytest.raises(Unreadable) as failure:
        file.truncate(len(DATA))
        write_range(in_ram(lock()), fd, filled(new_buffer(len(DATA))), 0)
    assert failure.value.errno == errno.ENOSPC
