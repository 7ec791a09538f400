"""When the direct lane acts, when it does not, and what happens to a copy whose permit ends."""

import contextlib
import ctypes
import errno
import fcntl
import os
import resource
import shutil

import pytest

from tests.cluster.conftest import make_cluster as make_cluster
from tests.cluster.conftest import nodes as nodes
from tests.fs.direct.lib import DATA, MIB, NEW, NEW_READABLE, Calls, open_lane, opened
from tests.support.tiers import only_long
from tests.support.waiting import wait_until

pytestmark = pytest.mark.mount
FIRST, SECOND = DATA[:MIB], DATA[MIB : 2 * MIB]


@pytest.fixture
def path(request, direct, job_mount):
    direct.attach(job_mount)
    return job_mount.path / request.node.name


def is_being_written(path):
    return os.getxattr(path, "user.ckptfs.state") == b"writing"


def until_closed(path):
    wait_until(lambda: not is_being_written(path), "the release")


def test_large_new_file_is_written_and_read_directly(direct, path):
    with opened(path) as fd:
        os.close(os.dup(fd))  # as a shell does
        assert direct.write(fd, DATA) == len(DATA) == os.fstat(fd).st_size
        assert direct.take_count()
    until_closed(path)
    with opened(path, os.O_RDONLY) as fd:
        assert direct.read(fd, 2 * len(DATA)) == DATA
    assert direct.take_count() == len(DATA)


@pytest.mark.parametrize("reason", ["small", "append", "edit", "shared", "synced", "suid", "other"])
def test_other_writes_are_left_to_the_kernel(direct, path, tmpfs_dir, reason):
    path = tmpfs_dir / "file" if reason == "other" else path
    data = FIRST[:100_000] if reason == "small" else FIRST
    if reason == "edit":
        path.write_bytes(b"x")
    with opened(path, {"append": NEW | os.O_APPEND, "edit": os.O_WRONLY}.get(reason, NEW)) as fd:
        os.write(fd, b"x")
        match reason:
            case "shared":
                path.read_bytes()
            case "synced":
                os.fsync(fd)
            case "suid":
                path.chmod(0o4755)
        direct.write(fd, data)
    assert (direct.take_count(), path.read_bytes()) == (0, b"x" + data)


def test_descriptor_of_another_file_is_reused_for_the_mount(direct, path, tmpfs_dir):
    for name in (tmpfs_dir / "before", path, tmpfs_dir / "after"):
        with opened(name) as fd:
            direct.write(fd, FIRST)
        assert (bool(direct.take_count()), name.read_bytes()) == (name == path, FIRST)


def test_append_past_the_library_keeps_the_direct_bytes(direct, path):
    with opened(path) as fd:
        direct.write(fd, FIRST)
        fcntl.fcntl(fd, fcntl.F_SETFL, os.O_APPEND)
        os.write(fd, DATA)
    assert path.read_bytes() == FIRST + DATA


def test_append_past_the_library_leaves_the_offset_at_the_end(direct, path):
    with opened(path) as fd:
        direct.write(fd, FIRST)
        direct.call("fcntl64", fd, fcntl.F_SETFL, os.O_APPEND)
        os.write(fd, b"end")
        assert os.lseek(fd, 0, os.SEEK_CUR) == MIB + 3


def test_direct_mapping_is_private_and_outlives_its_file(direct, path):
    path.write_bytes(DATA)
    until_closed(path)
    with open(path, "rb") as file, direct.mapped(file.fileno(), len(DATA)) as memory:
        file.close()
        with pytest.raises(OSError):
            direct.call("mremap", memory, len(DATA), 2 * len(DATA), 1)  # MREMAP_MAYMOVE
        memory[:3] = b"own"
        assert path.read_bytes() == DATA
        path.unlink()
        path.write_bytes(SECOND)
        assert direct.take_count() and memory.raw == b"own" + DATA[3:]


def test_errors_of_direct_calls_are_the_kernels(direct, path):
    with opened(path) as fd:
        direct.write(fd, FIRST)
        for code, *call in [
            (errno.EFAULT, "write", fd, 4096, MIB),
            (errno.EBADF, "read", fd, 4096, MIB),
            (errno.EINVAL, "pwrite", fd, FIRST, MIB, -1),
            (errno.EBADF, "write", -1, FIRST, MIB),
        ]:
            with pytest.raises(OSError) as raised:
                direct.call(*call)
            assert (raised.value.errno, os.lseek(fd, 0, os.SEEK_CUR)) == (code, MIB)
    assert path.read_bytes() == FIRST


def test_idle_writer_keeps_no_space(direct, path, job_mount):
    with opened(path) as fd:
        direct.write(fd, FIRST)
        wait_until(lambda: not job_mount.ask("status")["arena"]["reserved_bytes"], "free space")
        direct.take_count()
        direct.write(fd, SECOND)
    assert direct.take_count() and path.read_bytes() == FIRST + SECOND


def test_many_open_files_reserve_little(direct, make_mount):
    direct.attach(mount := open_lane(make_mount(lane="plain", size="128MiB")))
    with contextlib.ExitStack() as files:
        for number in range(32):
            direct.write(files.enter_context(opened(mount.path / str(number))), FIRST)
        assert direct.take_count() and shutil.disk_usage(mount.path).free > 60 * MIB


@pytest.mark.long
def test_stream_reports_the_loss_of_its_buffer(direct, path):
    libc, limits = Calls(), resource.getrlimit(resource.RLIMIT_FSIZE)
    file = libc.call("fopen", bytes(path), b"w")
    libc.call("setvbuf", file, buffer := ctypes.create_string_buffer(MIB), 0, len(buffer))
    direct.call("fwrite", b"head", 1, 4, file)
    resource.setrlimit(resource.RLIMIT_FSIZE, (0, limits[1]))
    try:
        written = direct.call("fwrite", FIRST, 1, MIB // 2, file)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
        libc.call("fclose", file)
    assert written == 0


def test_direct_write_into_a_full_arena_is_short(direct, make_mount):
    direct.attach(mount := open_lane(make_mount(lane="plain", size="16MiB")))
    free_bytes = shutil.disk_usage(mount.path).free
    with opened(mount.path / "file") as fd:
        assert direct.write(fd, DATA * 3) == free_bytes == os.lseek(fd, 0, os.SEEK_CUR)
        with pytest.raises(OSError) as raised:
            direct.write(fd, DATA)
    assert raised.value.errno == errno.ENOSPC and direct.take_count()
    assert (mount.path / "file").read_bytes() == (DATA * 2)[:free_bytes]


@pytest.mark.parametrize(
    ("flags", "kills"), [(NEW, False), only_long(NEW, True), only_long(NEW_READABLE, False)]
)
def test_late_copy_changes_no_finished_version(direct, make_mount, tmp_path, flags, kills):
    """Another thread closes the file during a write. The copy changes no size."""
    mount = open_lane(make_mount(lane="plain", extra_args=("--durable", str(tmp_path))))
    direct.attach(mount)
    fd = os.open(path := mount.path / "file", flags)
    os.posix_fallocate(fd, 0, 2 * MIB)
    direct.write(fd, FIRST)

    def close_and_wait():
        with opened(os.devnull, os.O_RDONLY) as other:
            os.dup2(other, fd)
        if kills:
            mount.wait_new_worker(mount.kill_worker())
        waited = mount.cli("wait", str(path), "--timeout", "1s", check=False)
        return bool(waited.returncode), is_being_written(path)

    with direct.overtaken_by(close_and_wait) as results, pytest.raises(OSError) as raised:
        direct.write(fd, SECOND)
    os.close(fd)
    assert (results, raised.value.errno) == ([(True, True)], errno.EBADF)
    mount.cli("wait", str(path))
    assert (tmp_path / "file").read_bytes() == path.read_bytes() == FIRST + SECOND


@pytest.mark.long
def test_read_of_a_block_that_is_evicted_meanwhile_is_repeated(direct, make_mount, tmp_path):
    (tmp_path / "large").write_bytes(DATA * 20)
    options = "--durable", str(tmp_path)
    direct.attach(mount := open_lane(make_mount(lane="plain", size="64MiB", extra_args=options)))
    with opened(mount.path / "large", os.O_RDONLY) as fd:
        assert (direct.read(fd, MIB), direct.take_count()) == (FIRST, MIB)
        with direct.overtaken_by(
            lambda: os.pread(fd, 19 * len(DATA), len(DATA)) == DATA * 19
        ) as rest:
            assert direct.read(fd, MIB) == SECOND
    assert rest == [True]


@pytest.mark.parametrize("kills", [False, only_long(True)])
def test_direct_slice_is_merged_with_that_of_another_node(direct, nodes, kills):
    own, other = (nodes.add(name, lane="plain") for name in "ab")
    direct.attach(open_lane(own))
    with opened(own.path / "slices") as fd:
        os.fsync(fd)
        direct.pwrite(fd, FIRST, 0)
        direct.pwrite(fd, bytes(MIB), 2 * MIB)
        assert direct.take_count()
        if kills:
            own.wait_new_worker(own.kill_worker())
        with opened(other.path / "slices", os.O_WRONLY) as theirs:
            os.pwrite(theirs, SECOND * 3, MIB)
    for node in (own, other):
        assert (node.path / "slices").read_bytes() == FIRST + SECOND + bytes(MIB) + SECOND
