"""Early copies and whole loads with real mounts."""

import mmap
import os
import random

import pytest

from tests.benchmarks.serial import used_mib, wait_for_state
from tests.support import harness
from tests.support.tiers import mostly_long
from tests.support.waiting import wait_until
from tests.upgrade.installing import copy_checkout
from tests.upgrade.site import ReleaseMount

MIB = 1 << 20
DATA = random.Random(1).randbytes(MIB + 1) * 44


def idle_node(nodes, directory, lane):
    """Starts a node that takes its cores for idle, however busy this machine is."""
    mount = ReleaseMount.prepare("plain" if harness.why_no_passthrough() else lane)
    mount.prefix = copy_checkout(directory)
    with open(directory / "mount/system/cores.py", "a") as source:
        source.write("START_CORES = CONTINUE_CORES = 0\n")
    nodes.mounts.append(mount)
    mount.mount(extra_args=nodes.arguments("a"))
    return mount


def seeks_back(file, until_copied):
    file.write(DATA)
    until_copied()
    os.pwrite(file.fileno(), b"header", 0)
    return b"header" + DATA[6:]


def truncates(file, until_copied):
    file.write(DATA)
    until_copied()
    file.truncate(9 * MIB)
    file.write(b"end")
    return DATA[: 9 * MIB].ljust(len(DATA), b"\0") + b"end"


def maps(file, until_copied):
    file.truncate(len(DATA))
    with mmap.mmap(file.fileno(), 0) as mapping:
        mapping[:] = DATA
        until_copied()
        mapping[20 * MIB] ^= 1
        return mapping[:]


@pytest.mark.parametrize("lane", mostly_long(["passthrough", "plain"], "passthrough"))
def test_an_early_copy_becomes_the_closed_file(nodes, tmp_path, lane):
    nodes.secure(tmp_path / "certs", "ab")
    b, a = nodes.add("b"), idle_node(nodes, tmp_path, lane)

    def until_copied():
        wait_until(lambda: used_mib(b) >= 40, "an early copy")
        assert os.getxattr(a.path / name, "user.ckptfs.state") == b"writing"

    # in the plain lane, the kernel keeps the stores of a mapping
    for writer in (seeks_back, truncates, maps)[: 2 if a.lane == "plain" else 3]:
        name = writer.__name__  # a name that returns would be a series of checkpoints
        with open(a.path / name, "w+b", buffering=0) as file:
            saved = writer(file, until_copied)
        wait_for_state(a.path / name, b"replicated")
        is_equal = (b.path / name).read_bytes() == saved
        assert is_equal, writer.__name__
        (b.path / name).unlink()
        wait_until(lambda: not used_mib(b), "an empty arena")
    name = "deleted"
    with open(a.path / name, "wb", buffering=0) as file:
        file.write(DATA)
        until_copied()
        (a.path / name).unlink()
        wait_until(lambda: not used_mib(b), "the end of the early copy")


def test_only_a_reader_of_whole_files_fetches_in_open(nodes):
    a = nodes.add("a", "--replicas", "0")
    # readahead alone fetches no file of over a quarter of the arena in its open
    b = nodes.add("b", "--replicas", "0", size="170MiB")
    for name in ("a.whole", "b.whole", "a.slice", "b.slice"):
        (a.path / name).write_bytes(DATA)
    for number, name in enumerate(("a.slice", "b.slice"), 1):
        with open(b.path / name, "rb") as file:
            file.seek(25 * MIB)
            assert file.read(9) == DATA[25 * MIB :][:9]
        assert used_mib(b) == 8 * number
    assert (b.path / "a.whole").read_bytes() == DATA
    before_mib = used_mib(b)
    with open(b.path / "b.whole", "rb") as file:
        if b.lane == "passthrough":
            wait_until(lambda: used_mib(b) > before_mib, "a download without a read")
        with mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY) as mapping:
            assert mapping[:] == DATA
