"""Mappings and children that outlive the descriptor of a file, on a single mount with an object store."""

import contextlib
import ctypes
import mmap
import os
import signal
import subprocess
import time

import pytest

from tests.fs.posix.lib import spawn
from tests.support.disk import Disk
from tests.support.harness import Mount
from tests.support.tiers import only_long
from tests.support.waiting import wait_until
from tests.support.workloads.bare_mapping import bare_mapping

pytestmark = pytest.mark.mount
SIZE = 6 << 20
CLONE_VM = 0x100


@pytest.fixture(scope="module")
def mount(lane, tmp_path_factory):
    disk = Disk(tmp_path_factory.mktemp("store"))
    with contextlib.closing(Mount.start(lane=lane, extra_args=disk.option)) as started:
        started.store = disk.path
        yield started


@pytest.fixture
def path(mount, request):
    (directory := mount.path / request.node.name).mkdir()
    return directory / "values"


def state(path):
    return os.getxattr(path, "user.ckptfs.state").decode()


def stored(mount, path):
    wait_until(lambda: state(path) == "durable", "the upload")
    return (mount.store / path.relative_to(mount.path)).read_bytes()


@contextlib.contextmanager
def heir(file):
    """Yields a child that has the descriptor, and writes its input there."""
    command = "bash", "-c", f'read -r line && printf %s " $line" >&{file.fileno()}; read'
    with subprocess.Popen(command, 0, stdin=subprocess.PIPE, pass_fds=[file.fileno()]) as child:
        yield child


def wait_until_examined(path):
    """Returns when the worker has examined the files that were closed before."""
    with open(path.with_name("control"), "wb") as file, heir(file):
        file.write(b"data")
        file.close()
        wait_until(lambda: state(file.name) != "writing", "the end of the control")


@pytest.mark.parametrize("is_new", [True, False], ids=["new", "finished"])
def test_a_mapping_is_a_writer_until_it_ends(mount, path, is_new):
    if not is_new:
        path.write_bytes(b"\1" * SIZE)
        stored(mount, path)
    data = os.urandom(SIZE)
    with bare_mapping(path, SIZE) as mapping:
        assert mapping.tobytes() != data  # a store to a page that was read changes no mtime
        mapping[:100] = data[:100]
        os.close(os.open(path, os.O_RDWR))
        wait_until_examined(path)
        mount.wait_new_worker(mount.kill_worker())
        mount.cli("evict", str(path), check=False)
        assert state(path) == "writing"
        mapping[:] = data
    assert stored(mount, path) == path.read_bytes() == data
    assert "damaged" not in mount.log()


def test_latest_names_a_save_that_is_mapped_only_to_load_it(mount, path):
    old, new = (path.with_name(f"step_{step}") / "weight.memmap" for step in (1, 2))
    for file in (old, new):
        file.parent.mkdir()
    old.write_bytes(b"\1" * SIZE)
    stored(mount, old)
    with bare_mapping(old, SIZE), bare_mapping(new, SIZE) as saving:
        saving[:] = b"\2" * SIZE
        assert mount.cli("latest", "-q", str(path.parent)).stdout == f"{old.parent}\n"


def test_a_reader_does_not_prolong_a_mapping(mount, path):
    with contextlib.ExitStack() as stack:
        with bare_mapping(path, 4) as mapping:
            reader = stack.enter_context(open(path, "rb"))
            stack.enter_context(mmap.mmap(reader.fileno(), 4, prot=mmap.PROT_READ))
            mapping[:] = b"data"
        assert stored(mount, path) == b"data"


@pytest.mark.parametrize("story", ["torn", "whole", "always sparse", "synced", "followed"])
@pytest.mark.parametrize("late_s", [0, only_long(1.5)])
def test_a_death_undoes_only_a_mapping_that_is_not_filled(mount, path, story, late_s):
    filled = SIZE if story == "whole" else SIZE // 3
    files = [path.with_name(f"step_{step}") / "weight.memmap" for step in (1, 2, 3)]

    def job():
        for file in files:
            file.parent.mkdir()
            with bare_mapping(file, SIZE) as mapping:
                mapping[:filled] = b"\1" * filled
                if story == "synced":
                    with open(file, "r+b") as opened:
                        os.fsync(opened.fileno())
                if story == "followed":
                    file.with_name("meta.json").write_text("{}")
                if file == files[-1]:
                    if late_s and not os.fork():  # the mapping ends after the news of the death
                        time.sleep(late_s)
                        os._exit(0)
                    os.kill(os.getpid(), signal.SIGKILL)
                if story != "always sparse":
                    mapping[:] = b"\1" * SIZE
            stored(mount, file)

    with pytest.raises(AssertionError, match="died"):
        spawn(job).result()
    if story == "torn":
        wait_until(lambda: not files[-1].parent.exists(), "the recovery")
        files, filled = files[:-1], SIZE
    mount.cli("wait", str(path.parent))
    assert files[-1].read_bytes() == stored(mount, files[-1]) == (b"\1" * filled).ljust(SIZE, b"\0")


def test_a_filled_mapping_stays_if_its_memory_outlives_the_process(mount, path):
    """Whoever reads /proc/PID/maps during an exit holds that memory, and so delays its write-back."""
    files = [path.with_name(f"step_{step}") / "weight.memmap" for step in (1, 2, 3)]

    def job():
        libc, stack = ctypes.CDLL(None), ctypes.create_string_buffer(1 << 16)
        for file in files:
            file.parent.mkdir()
            with bare_mapping(file, SIZE) as mapping:
                mapping[:] = b"\1" * SIZE
                if file == files[-1]:
                    top = ctypes.byref(stack, len(stack) - 64)
                    assert libc.clone(libc.sleep, top, CLONE_VM | signal.SIGCHLD, 2) > 0
                    os.kill(os.getpid(), signal.SIGKILL)
            stored(mount, file)

    with pytest.raises(AssertionError, match="died"):
        spawn(job).result()
    mount.cli("wait", str(path.parent))
    assert files[-1].read_bytes() == stored(mount, files[-1]) == b"\1" * SIZE


@pytest.mark.parametrize("mode", ["wb", "w+b"])
def test_an_inherited_descriptor_is_no_writer_until_it_writes(mount, path, mode):
    with open(path, mode) as file, heir(file) as child:
        file.write(b"first")
        file.close()
        os.utime(path, (1, 1))
        assert stored(mount, path) == b"first"
        path.write_bytes(b"again")
        assert stored(mount, path) == b"again"
        mount.wait_new_worker(mount.kill_worker())
        assert stored(mount, path) == b"again"
        child.stdin.write(b"and more\n")
        wait_until(lambda: path.read_bytes() == b"again and more", "the child's write")
        wait_until_examined(path)
        assert state(path) == "writing"
    assert stored(mount, path) == b"again and more"


def test_a_file_is_finished_when_it_is_the_output_of_no_heir_any_more(mount, path):
    with open(path, "wb", 0) as file, heir(file):
        file.write(b"data")
        with subprocess.Popen("cat", stdin=subprocess.PIPE, stdout=file):
            file.close()
            wait_until_examined(path)
            assert state(path) == "writing"
        assert stored(mount, path) == b"data"


def test_a_close_finishes_no_file_that_is_still_in_use(path):
    with contextlib.ExitStack() as stack:
        names = "duplicated", "opened twice", "empty", "sized", "mapped by a child", "output"
        files = [stack.enter_context(open(path.with_name(name), "w+b", 0)) for name in names]
        duplicated, twice, _, sized, mapped, output = files
        for file in (duplicated, twice, mapped, output):
            file.write(b"half")
        stack.callback(os.close, os.dup(duplicated.fileno()))
        stack.enter_context(open(twice.name, "ab"))
        sized.truncate(SIZE)
        stack.enter_context(subprocess.Popen("cat", stdin=subprocess.PIPE, stdout=output))
        with mmap.mmap(mapped.fileno(), 4):
            child = spawn(signal.pause)
        for file in files:
            file.close()
        try:
            wait_until_examined(path)
            assert [state(file.name) for file in files] == ["writing"] * len(files)
        finally:
            os.kill(child.pid, signal.SIGKILL)
            with pytest.raises(AssertionError, match="died"):
                child.result()
