"""A mapping for reading keeps its bytes, whatever becomes of its file. With passthrough, the worker cannot see it."""

import contextlib
import os

import pytest

from tests.support.disk import Disk, uploading
from tests.support.workloads.bare_mapping import read_mapping

pytestmark = pytest.mark.mount
SIZE = 20 << 20


def replace(path):
    path.with_name("new").write_bytes(b"other")
    path.with_name("new").rename(path)


@pytest.fixture
def disk(tmp_path):
    return Disk(tmp_path)


@pytest.fixture
def mount(make_mount, lane, disk):
    return make_mount(lane=lane, size="128MiB", extra_args=disk.option)


@pytest.mark.parametrize("remove", [os.unlink, replace])
def test_a_mapping_survives_a_deletion_during_the_upload(mount, disk, remove):
    path, data = mount.path / "values", os.urandom(SIZE)
    with contextlib.ExitStack() as stack:
        with uploading(mount, disk, path, lambda: path.write_bytes(data)):
            mapping = stack.enter_context(read_mapping(path))
            remove(path)
        assert hash(mapping.tobytes()) == hash(data)


def test_a_mapping_survives_eviction_and_reuse_of_the_memory(mount):
    path, data = mount.path / "values", os.urandom(SIZE)
    path.write_bytes(data)
    with read_mapping(path) as mapping:
        mount.cli("wait", str(mount.path))
        mount.cli("evict", str(path), check=False)
        with open(path, "rb") as file:  # it is partly cached now
            assert file.read(100) == data[:100]
        for number in range(8):
            path.with_name(f"filler-{number}").write_bytes(bytes(SIZE))
        path.unlink()
        mount.wait_new_worker(mount.kill_worker())
        path.write_bytes(bytes(SIZE))
        assert hash(mapping.tobytes()) == hash(data)
