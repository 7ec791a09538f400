"""The table of locks, compared with the kernel's."""

import contextlib
import fcntl
import random
import struct

import pytest

from fs.posix.lock_ranges import Range, blocker_of, including, is_deadlock, without
from tests.fs.posix.lib import outcome


def kernel_ranges(file):
    with open(f"/proc/self/fdinfo/{file.fileno()}") as lines:
        rows = [line.split() for line in lines if line.startswith("lock:")]
    return sorted((int(row[-2]), int(row[-1]), "WRITE" in row) for row in rows)


@pytest.mark.parametrize("seed", range(5))
def test_ranges_split_merge_and_conflict_as_in_the_kernel(tmp_path, seed):
    chance, held = random.Random(seed), []
    with contextlib.ExitStack() as stack:
        files = [stack.enter_context(open(tmp_path / "f", "w+b")) for _ in range(3)]
        for _ in range(400):
            owner, first, length = chance.randrange(3), chance.randrange(30), chance.randint(1, 8)
            kind = chance.choice((fcntl.F_RDLCK, fcntl.F_WRLCK, fcntl.F_UNLCK))
            wanted = Range(owner, first, first + length - 1, kind == fcntl.F_WRLCK, node=1)
            call = fcntl.F_OFD_SETLK, struct.pack("hhqqi4x", kind, 0, first, length, 0)
            is_refused = outcome(fcntl.fcntl, files[owner], *call) == "EAGAIN"
            assert is_refused == bool(kind != fcntl.F_UNLCK and blocker_of(wanted, held))
            if not is_refused:
                held = (without if kind == fcntl.F_UNLCK else including)(held, wanted)
            own = sorted(lock[1:4] for lock in held if lock.owner == owner)
            assert own == kernel_ranges(files[owner])


def test_only_a_cycle_through_the_caller_is_a_deadlock():
    assert is_deadlock(1, 2, {2: 3, 3: 1})
    assert not is_deadlock(1, 2, {2: 3, 4: 1})
    assert not is_deadlock(1, 2, {2: 3, 3: 2})
