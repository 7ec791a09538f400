"""With a local disk, checkpoints need not fit into RAM."""

import errno
import mmap
import os
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from fs.cache.space.spill import QUIET_S
from tests.support import harness
from tests.support.local_disk import (
    MIB,
    backing,
    cached_pages,
    data_of,
    files_on,
    is_on_disk,
    wait_sealed,
)
from tests.support.tiers import mostly_long
from tests.support.waiting import wait_until

pytestmark = pytest.mark.mount
POINTS = ["spill:copied", "spill:verified", "spill:named"]


@pytest.fixture
def nvme(tmp_path):
    return tmp_path / "nvme"


@pytest.fixture
def start(make_mount, nvme):
    def start(*options, **details):
        return make_mount(size="32MiB", extra_args=("--disk", str(nvme), *options), **details)

    return start


def save(path, size):
    with open(path, "wb", 0) as file:
        data = memoryview(data_of(path.name, size))
        while data:
            data = data[file.write(data[:MIB]) :]
    return path


def save_to_disk(mount, store, name, size):
    """Saves a file, and waits until it is on the local disk."""
    store.go_offline()  # an uploaded file could be evicted before it has moved
    wait_sealed(mount, path := save(mount.path / name, size))
    store.go_online()
    return path


def is_intact(path, size):
    return path.read_bytes() == data_of(path.name, size)


def test_closed_files_move_only_when_the_next_save_needs_their_ram(start, nvme):
    mount = start()
    first = save(mount.path / "first", 10 * MIB)
    before = first.stat()
    time.sleep(3 * QUIET_S)
    assert not files_on(nvme)

    small = save(mount.path / "small", 1000)
    with open(opened := mount.path / "opened", "wb", 0) as file:
        file.write(b"o" * MIB)
        second = save(mount.path / "second", 15 * MIB + 1)
        wait_sealed(mount, first, second)
        assert not is_on_disk(mount, opened) and not is_on_disk(mount, small)
    wait_until(lambda: mount.status()["arena"]["used_bytes"] < 4 * MIB, "free RAM")
    assert [cached_pages(file) for file in files_on(nvme)[:2]] == [0, 0]
    assert nvme.stat().st_mode & 0o777 == 0o700
    assert is_intact(first, 10 * MIB) and is_intact(second, 15 * MIB + 1)
    assert (first.stat().st_mtime_ns, first.stat().st_ino) == (before.st_mtime_ns, before.st_ino)

    disk = mount.status()["disk"]
    assert disk["used_bytes"] >= 25 * MIB and disk["moved_files"] >= 2 and not disk["problem"]
    space = os.statvfs(mount.path)
    assert space.f_blocks * space.f_frsize > 64 * MIB
    assert f"disk {nvme}: " in " ".join(mount.cli("status", mount.path).stdout.split())
    assert "disk" in mount.cli("ls", "-v", first).stdout.split()

    if harness.why_no_passthrough() is None:  # a read needs no worker
        with open(first, "rb", 0) as file:
            os.kill(worker := mount.worker_pid, 19)
            try:
                assert os.pread(file.fileno(), 5, 0) == data_of("first", 5)
            finally:
                os.kill(worker, 18)

    for path in (first, second, opened):
        path.unlink()
    wait_until(lambda: not files_on(nvme), "an empty disk")
    assert mount.status()["disk"]["used_bytes"] == 0


@pytest.mark.long
def test_eight_writers_save_more_than_ram_holds(start, nvme, lane):
    mount = start(lane=lane)
    sizes = [40 * MIB, *[6 * MIB] * 7]
    for step in range(2):  # first with unknown sizes, then with known ones
        (directory := mount.path / f"step_{step}").mkdir()
        paths = [directory / f"{name}.pt" for name in "abcdefgh"]
        with ThreadPoolExecutor(8) as pool:
            list(pool.map(save, paths, sizes))
        assert is_on_disk(mount, paths[0])
        assert all(map(is_intact, paths, sizes, strict=False))
    mount.umount()
    assert list(nvme.iterdir()) == []


def test_a_file_is_allocated_on_the_disk_if_ram_cannot_hold_it(start):
    mount = start()
    with open(path := mount.path / "file", "wb", 0) as file:
        file.write(b"head")
        os.posix_fallocate(file.fileno(), 0, 64 * MIB)
    assert is_on_disk(mount, path) and path.read_bytes() == b"head".ljust(64 * MIB, b"\0")


def test_only_files_of_a_steady_size_get_passthrough_in_ram(start):
    if reason := harness.why_no_passthrough():
        pytest.skip(reason)
    mount, plain = start(), []
    for step, size in enumerate([1, 2, 4, 4, 4, 4]):
        assert is_intact(save(mount.path / f"step_{step}.pt", size * MIB), size * MIB)
        plain.append(sum(mount.status()["writers"]["plain_total"].values()))
    assert plain == [1, 2, 3, 4, 4, 4]
    assert not is_on_disk(mount, mount.path / "step_5.pt")


def test_a_moved_file_can_be_changed_like_any_other(start, nvme, lane):
    mount, size = start(lane=lane), 20 * MIB
    path, expected = save(mount.path / "file", size), bytearray(data_of("file", size))
    wait_sealed(mount, path)
    with open(path, "r+b", 0) as file, open(path, "rb", 0) as reader:
        os.pwrite(file.fileno(), b"new", 5)
        with mmap.mmap(file.fileno(), 8192) as mapping:
            mapping[5000:5003] = b"map"
        file.truncate(3 * MIB)
        assert reader.read(8)[5:] == b"new"
    with open(path, "ab") as file:
        file.write(b"end")
    expected[5:8], expected[5000:5003], expected[3 * MIB :] = b"new", b"map", b"end"
    os.utime(path, ns=(1, 2))
    subprocess.run(["cp", path, copy := mount.path / "copy"], check=True)
    wait_sealed(mount, path)
    mount.umount(discard=False)
    mount.mount("32MiB", ("--disk", str(nvme)))
    assert path.read_bytes() == copy.read_bytes() == expected
    assert path.stat().st_mtime_ns == 2

    with open(path, "rb") as reader:
        path.unlink()
        assert reader.read() == expected
    wait_sealed(mount, save(path, size))
    path.write_bytes(b"the next save goes to RAM")
    assert not is_on_disk(mount, path)


@pytest.mark.long
def test_writes_during_a_move_are_never_lost(start):
    mount, size = start(), 24 * MIB
    path, expected = save(mount.path / "file", size), bytearray(data_of("file", size))
    count = 0
    while not is_on_disk(mount, path):
        count += 1
        time.sleep(QUIET_S if count == 1 else 0.004 * count)  # longer and longer, until a move fits
        with open(path, "r+b", 0) as file:
            os.pwrite(file.fileno(), b"%04d" % count, 4 * count)
        expected[4 * count : 4 * count + 4] = b"%04d" % count
    assert path.read_bytes() == expected


@pytest.mark.parametrize("is_open", [False, True])
@pytest.mark.parametrize("point", mostly_long(POINTS, "spill:named"))
def test_a_kill_at_any_step_of_a_move_loses_nothing(start, nvme, point, is_open):
    mount, size = start(env={"CKPTFS_FAULTS": "1"}), (40 if is_open else 20) * MIB
    worker = mount.worker_pid
    mount.fault_file.write_text(point)
    path = save(mount.path / "file", size)
    mount.wait_new_worker(worker)
    wait_sealed(mount, path)
    assert is_intact(path, size)
    wait_until(lambda: files_on(nvme) == [backing(mount, path).resolve()], "no other file")


def test_a_full_disk_costs_only_the_file_that_does_not_fit(start, tmp_path):
    (config := tmp_path / "c.toml").write_text("full_wait_s = 1")
    mount = start("--disk-size", "30MiB", "--config", str(config))
    wait_sealed(mount, first := save(mount.path / "first", 24 * MIB))
    second = save(mount.path / "second", 24 * MIB)
    with pytest.raises(OSError) as caught:
        save(mount.path / "third", 24 * MIB)
    assert caught.value.errno == errno.ENOSPC
    wait_until(lambda: any("is full" in each for each in mount.status()["warnings"]), "a warning")
    assert is_intact(first, 24 * MIB) and is_intact(second, 24 * MIB)
    for path in (first, mount.path / "third"):
        path.unlink()
    wait_sealed(mount, second)
    assert is_intact(save(mount.path / "fourth", 24 * MIB), 24 * MIB)


def test_uploaded_files_make_room_on_the_disk_and_return_there(start, nvme, disk):
    mount, size = start("--disk-size", "100MiB", *disk.option), 40 * MIB
    paths = [mount.path / name for name in "abcd"]
    for path in paths:
        mount.cli("wait", save(path, size))
    assert len(files_on(nvme)) == 2
    with open(paths[0], "ab") as file:  # needs the whole file, which RAM cannot hold
        file.write(b"!")
    assert paths[0].read_bytes() == data_of("a", size) + b"!"
    assert all(is_intact(path, size) for path in paths[1:])
    assert (disk.path / "d").read_bytes() == data_of("d", size)


def test_a_pinned_file_stays_in_ram(start, disk, tmp_path):
    (config := tmp_path / "c.toml").write_text('[[rules]]\npath = "pinned"\npin = true')
    mount = start(*disk.option, "--config", str(config))
    pinned = save(mount.path / "pinned", 10 * MIB)
    save_to_disk(mount, disk, "other", 10 * MIB)
    assert not is_on_disk(mount, pinned)
