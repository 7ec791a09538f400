"""Whole loads with real mounts."""

import mmap
import random

from tests.benchmarks.serial import used_mib

MIB = 1 << 20
DATA = random.Random(1).randbytes(MIB + 1) * 44


def test_a_large_file_is_fetched_on_demand(nodes):
    a = nodes.add("a", "--replicas", "0")
    # an open fetches no file of over a quarter of the arena
    b = nodes.add("b", "--replicas", "0", size="170MiB")
    for name in ("a.whole", "b.whole", "a.slice", "b.slice"):
        (a.path / name).write_bytes(DATA)
    for number, name in enumerate(("a.slice", "b.slice"), 1):
        with open(b.path / name, "rb") as file:
            file.seek(25 * MIB)
            assert file.read(9) == DATA[25 * MIB :][:9]
        assert used_mib(b) == 8 * number
    assert (b.path / "a.whole").read_bytes() == DATA
    with (
        open(b.path / "b.whole", "rb") as file,
        mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY) as mapping,
    ):
        assert mapping[:] == DATA
