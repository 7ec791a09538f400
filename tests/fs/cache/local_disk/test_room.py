"""No save fails while RAM or the disk has room for it."""

import os
import random
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.fs.cache.local_disk.test_failures import device, start  # noqa: F401
from tests.fs.cache.local_disk.test_moves import is_intact, save
from tests.support import harness
from tests.support.local_disk import MIB, data_of, is_on_disk, wait_sealed

pytestmark = pytest.mark.mount


def need_passthrough():
    if reason := harness.why_no_passthrough():
        pytest.skip(reason)


def leave_free(loop_disk, mib):
    spare = save(loop_disk.path / "spare", mib * MIB)
    loop_disk.fill()
    spare.unlink()


def test_a_large_rank_can_follow_small_ones(make_mount, tmp_path):
    mount = start(make_mount, tmp_path / "nvme")
    for step in range(3):
        (directory := mount.path / f"step_{step}").mkdir()
        for rank, mib in enumerate([2, 2, 2, 34]):
            assert is_intact(save(directory / f"rank_{rank}.pt", mib * MIB), mib * MIB)
    if harness.why_no_passthrough() is None:  # the third save has it
        assert mount.status()["writers"]["plain_total"] == {"disk": 8}


def test_a_file_leaves_a_full_disk_for_ram(device, make_mount, disk):  # noqa: F811
    mount, data = start(make_mount, device.directory, *disk.option), data_of("file", 31 * MIB)
    with open(path := mount.path / "file", "wb", 0) as file:
        with open(mount.path / "first", "wb", 0) as first:
            os.posix_fallocate(first.fileno(), 0, 20 * MIB)
            file.write(data[: 16 * MIB])
            assert is_on_disk(mount, path)
            device.fill()
        assert file.write(data[16 * MIB :]) == 15 * MIB  # after "first" is uploaded and evicted
        assert not is_on_disk(mount, path)
    assert path.read_bytes() == data


@pytest.mark.long
@pytest.mark.parametrize("disk_mib", [0, 3, 12, 24])
def test_unequal_ranks_pass_however_full_the_disk_is(device, make_mount, disk, disk_mib):  # noqa: F811
    mount = start(make_mount, device.directory, *disk.option)
    leave_free(device, disk_mib)
    sizes = [mib * MIB for mib in random.Random(disk_mib).sample([2, 3, 4, 5, 6, 7, 8, 14], 8)]
    for step in range(4):
        (directory := mount.path / f"step_{step}").mkdir()
        paths = [directory / f"rank_{rank}.data" for rank in range(8)]
        with ThreadPoolExecutor(8) as pool:
            list(pool.map(save, paths, sizes))
        assert all(map(is_intact, paths, sizes, strict=False))


@pytest.mark.long
@pytest.mark.parametrize("disk_mib", [0, 10])
def test_a_full_disk_leaves_all_ram_to_a_mount_without_copies(device, make_mount, disk_mib):  # noqa: F811
    mount = start(make_mount, device.directory)
    leave_free(device, disk_mib)
    sizes = [17 * MIB, *[2 * MIB] * 7]
    for step in range(4):
        paths = [mount.path / f"step_{step}_rank_{rank}.pt" for rank in range(8)]
        with ThreadPoolExecutor(8) as pool:
            list(pool.map(save, paths, sizes))
        assert all(map(is_intact, paths, sizes, strict=False))
        for path in paths:
            path.unlink()


@pytest.mark.long
def test_others_cannot_take_the_space_of_a_passthrough_file(device, make_mount):  # noqa: F811
    need_passthrough()
    mount, size = start(make_mount, device.directory), 34 * MIB
    for _ in range(2):
        wait_sealed(mount, path := save(mount.path / "last.pt", size))
    with open(path, "wb") as file:
        assert is_on_disk(mount, path) and not mount.ask("status")["writers"]["plain"]
        device.fill()
        file.write(data_of(path.name, size))
    assert is_intact(path, size)


@pytest.mark.long
def test_a_passthrough_file_that_fills_ram_is_logged(make_mount, tmp_path):
    need_passthrough()
    mount = start(make_mount, tmp_path / "nvme")
    for step in range(3):
        save(mount.path / f"step_{step}.pt", 2 * MIB)
    assert "ENOSPC" not in mount.log()
    with pytest.raises(OSError, match="No space"):
        save(mount.path / "step_3.pt", 40 * MIB)
    assert "step_3.pt: the cache is full" in mount.log()
    assert is_intact(save(mount.path / "step_4.pt", 40 * MIB), 40 * MIB)
