"""Jobs of a user, whose arena has no tmpfs of its own to limit it."""

import random

import pytest

from tests.fs.direct.lib import MIB
from tests.mount.run.node.test_containers import RUN
from tests.mount.run.node.test_containers import account as account

pytestmark = [pytest.mark.mount, pytest.mark.long]

UNEQUAL_WRITERS = """python3 - <<'END'
import contextlib, ctypes, glob, os, random, time
from concurrent.futures import ThreadPoolExecutor

def save(rank):
    with open(f"rank{rank}", "wb") as file:
        for _ in range(1 + rank * rank // 2):
            file.write(random.Random(rank).randbytes(3_000_001))

most, arena = 0, os.environ["_CKPTFS_ARENA"].partition(":")[2]
with ThreadPoolExecutor(8) as pool:
    saves = [pool.submit(save, rank) for rank in range(8)]
    while not all(each.done() for each in saves):
        with contextlib.suppress(FileNotFoundError):
            paths = glob.glob(f"{arena}/data/*")
            first, second = ([os.lstat(path).st_blocks for path in paths] for _ in range(2))
            most = max(most, 512 * sum(map(min, first, second)))
        time.sleep(0.005)
assert not any(each.exception() for each in saves)
print("result", most, ctypes.c_int64.in_dll(ctypes.CDLL(None), "ckptfs_direct_bytes").value)
END"""


def test_unequal_direct_writers_stay_within_a_small_arena(account):
    output = account.run(f"{RUN} --over . -- $JOB", UNEQUAL_WRITERS)
    most_bytes, direct_bytes = map(int, output.partition("result")[2].split()[:2])
    assert 0 < most_bytes <= 65 * MIB and direct_bytes > 8 * MIB
    for rank in range(8):
        saved = random.Random(rank).randbytes(3_000_001) * (1 + rank * rank // 2)
        assert hash((account.store / f"rank{rank}").read_bytes()) == hash(saved)
