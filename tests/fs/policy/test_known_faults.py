"""Known faults of docs/guarantees.md on a single mount. Each test asserts what NFS does."""

import contextlib
import ctypes
import mmap
import os

import pytest

from tests.mount.test_reboots import erase_ram
from tests.support.disk import durable_mount
from tests.support.harness import why_no_passthrough

pytestmark = [pytest.mark.long, pytest.mark.xfail(strict=True, raises=AssertionError)]


@pytest.fixture
def mount(make_mount, disk):
    return durable_mount(make_mount, disk, size="256MiB")


@contextlib.contextmanager
def outage(mount, disk):
    """A call that waits for the store returns after 5 s. Look at the store inside the block."""
    os.listdir(mount.path)
    disk.go_offline()
    timer = disk.come_back_later(5)
    try:
        yield
    finally:
        timer.join()


def test_syncfs_stores_a_file(mount, disk):
    """fuse_sync_fs (fs/fuse/inode.c) sends nothing unless `fc->sync_fs` is set, as for virtiofs and fuseblk."""
    with outage(mount, disk), open(mount.path / "a", "wb", 0) as file:
        file.write(b"data")
        ctypes.CDLL(None).syncfs(file.fileno())
        assert (disk.path / "a").exists()


@pytest.mark.parametrize("name", [".tmpAb3xYz", "open before"])
def test_msync_waits_with_passthrough(mount, disk, name):
    """A mapping belongs to the backing file (fs/fuse/passthrough.c), so msync(2) never reaches FUSE.

    All opens of an inode must use passthrough once one does (fs/fuse/iomode.c). The name is that of safetensors.
    """
    if cause := why_no_passthrough():
        pytest.skip(cause)
    path = mount.path / name
    with contextlib.ExitStack() as stack:
        stack.enter_context(outage(mount, disk))
        if name == "open before":
            stack.enter_context(open(path, "wb"))
        file = stack.enter_context(open(path, "r+b" if path.exists() else "x+b"))
        file.truncate(4)
        mapping = stack.enter_context(mmap.mmap(file.fileno(), 4))
        mapping[:] = b"data"
        mapping.flush()
        assert (disk.path / name).exists() and (disk.path / name).read_bytes() == b"data"


def mount_again(mount, disk):
    mount.umount(discard=False)
    erase_ram(mount)
    mount.mount(extra_args=disk.option)


def test_the_next_mount_has_a_hard_link(mount, disk):
    (mount.path / "a").write_bytes(b"data")
    os.link(mount.path / "a", mount.path / "b")
    mount_again(mount, disk)
    assert (mount.path / "a").samefile(mount.path / "b")
