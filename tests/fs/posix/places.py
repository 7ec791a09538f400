"""Where the contents of files are while a test compares a mount with tmpfs: in RAM, on the local disk, or in a cluster.

A ballast fills the RAM of a mount, so each new file begins on its disk. ckptfs gives such a file passthrough only if it
knows its size. For `DISK_EXPECTED`, it gives it to every file, so the kernel writes to the disk's filesystem.
"""

import os
import shutil
from pathlib import Path
from typing import Any

import pytest

from tests.frameworks.lib import need_command
from tests.support.harness import Mount
from tests.support.local_disk import is_on_disk
from tests.support.tiers import only_long
from tests.upgrade.installing import copy_checkout

RAM, DISK, DISK_EXPECTED, CLUSTER = "ram", "disk", "disk-expected", "cluster"
FREE_BYTES = 512 << 10
SAMPLE = {"test_random_operations_agree_while_the_worker_is_killed"}  # for the default tier
ONLY_RAM = {
    "test_statfs.py",  # the size of the arena
    "test_holes_are_found_as_on_tmpfs",  # a disk has smaller blocks, so it finds more holes
}
NOT_IN_A_CLUSTER = {  # docs/internals/limits.md and SEMANTICS.md have these exceptions
    "test_many_levels",
    "test_many_hard_links",
    "test_sizes_up_to_the_kernels_limit",
    "test_side_by_side.py",  # mtimes of directories and FIFOs; tests/cluster has its own comparison
}


def parametrize(metafunc: pytest.Metafunc) -> None:
    """Gives a test of POSIX, or one that uses tmpfs as its model, a case for each lane and place."""
    path, name = metafunc.definition.path, metafunc.definition.originalname
    is_posix = path.parent == Path(__file__).parent or "tmpfs_dir" in metafunc.fixturenames
    if (
        "_lane_mount" in metafunc.fixturenames
        and is_posix
        and ONLY_RAM.isdisjoint({path.name, name})
    ):
        case: Any = pytest.param if name in SAMPLE else only_long
        cluster = [only_long(CLUSTER)] if NOT_IN_A_CLUSTER.isdisjoint({path.name, name}) else []
        metafunc.parametrize("place", [RAM, case(DISK), case(DISK_EXPECTED), *cluster])


def is_redundant(item: pytest.Item) -> bool:
    """Returns whether a case repeats another: without passthrough, expected sizes change nothing."""
    params = item.callspec.params if hasattr(item, "callspec") else {}
    return (params.get("lane"), params.get("place")) == ("plain", DISK_EXPECTED)


def start(lane: str, place: str) -> Mount:
    """Starts a mount whose files are in that place."""
    if place == RAM:
        return Mount.start(size="4GiB", lane=lane)  # the arena uses memory only for written data
    mount = Mount.prepare(lane)
    if place == CLUSTER:
        need_command("etcd")
        # with this name, the harness counts etcd among the processes of the mount
        state = "--state-dir", str(mount.base / "run.state")
        node = "--new-cluster", "--listen", "127.0.0.1", "--port", "0"
        mount.mount(size="4GiB", extra_args=(*node, *state))
        return mount
    if place == DISK_EXPECTED:
        copy_checkout(code := mount.base / "code")
        with open(code / "fs/cache/space/admission.py", "a") as module:
            module.write("Admission.why_plain = lambda *_: None\n")
        mount.prefix = "env", f"PYTHONPATH={code}"
    mount.mount(size="64MiB", extra_args=("--disk", str(mount.base / "disk")))
    mount.prefix = ()
    arena = mount.run_dir / mount.name / "arena"
    with open(arena / "ballast", "wb") as ballast:
        os.posix_fallocate(ballast.fileno(), 0, shutil.disk_usage(arena).free - FREE_BYTES)
    with open(mount.path / "probe", "wb"):
        assert is_on_disk(mount, mount.path / "probe")
        assert place == DISK or not mount.ask("status")["writers"]["plain"]
    os.unlink(mount.path / "probe")
    return mount
