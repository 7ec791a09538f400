"""The library of the direct lane, called by name. The functions of `os` go past it, like a program without it."""

import contextlib
import ctypes
import mmap
import os
import random
import struct
from pathlib import Path

from fs.fuse.library import STRICT, compile_library
from mount.system.run_dir import RunDir

MIB = 1 << 20
DATA = random.Random(1).randbytes(8 * MIB)
NEW, NEW_READABLE = (mode | os.O_CREAT | os.O_TRUNC for mode in (os.O_WRONLY, os.O_RDWR))
RWF_APPEND = 0x10  # not every build of Python has it
EAGER = ("-DLARGE=1",)
BUILDS = {"direct": (), "eager": EAGER}
PREBUILT_VARIABLE = (
    "DIRECT_LIBRARIES"  # a directory with the builds, on a machine without a compiler
)
FLAGS_VARIABLE = "DIRECT_LIBRARY_FLAGS"
_LOADABLE = "-Dtls_model(model)="  # after torch, no static thread-local storage may be left
_HOOKED = "-Dsyscall=hooked_syscall", str(Path(__file__).with_name("hook.c"))
_CHECKED = "-fsanitize=undefined", "-fsanitize-undefined-trap-on-error"


def open_lane(mount):
    """Makes a mount without passthrough one of a job."""
    RunDir(mount.name, mount.run_dir).job_mark.touch()
    mount.wait_new_worker(mount.kill_worker())
    return mount


def attach(library, mount):
    arena = RunDir(mount.name, mount.run_dir).arena
    library.ckptfs_direct_attach(f"{os.minor(mount.path.stat().st_dev)}:{arena}".encode())


def direct_bytes(library):
    return ctypes.c_int64.in_dll(library, "ckptfs_direct_bytes")


class Calls:
    """Functions like those of `os`, from a library."""

    def __init__(self, path=None):
        self.library = ctypes.CDLL(path, use_errno=True)

    def call(self, name, *arguments):
        function = getattr(self.library, name)
        function.restype = ctypes.c_long
        result = function(
            *(ctypes.c_long(one) if isinstance(one, int) else one for one in arguments)
        )
        if result == -1:
            raise OSError(ctypes.get_errno(), name)
        return result

    def write(self, fd, data):
        return self.call("write", fd, data, len(data))

    def pwrite(self, fd, data, at):
        return self.call("pwrite", fd, data, len(data), at)

    def writev(self, fd, parts):
        return self.call("writev", fd, _vector(parts), len(parts))

    def append(self, fd, data):
        return self.call("pwritev2", fd, _vector([data]), 1, 0, RWF_APPEND)

    def read(self, fd, size):
        buffer = ctypes.create_string_buffer(size)
        return buffer[: self.call("read", fd, buffer, size)]

    def pread(self, fd, size, at):
        buffer = ctypes.create_string_buffer(size)
        return buffer[: self.call("pread", fd, buffer, size, at)]

    def readv(self, fd, sizes):
        parts = [ctypes.create_string_buffer(size) for size in sizes]
        return self.call("readv", fd, _vector(parts), len(parts)), b"".join(parts)

    @contextlib.contextmanager
    def mapped(self, fd, size):
        """Yields the bytes of a private mapping."""
        access = mmap.PROT_READ | mmap.PROT_WRITE
        address = self.call("mmap", 0, size, access, mmap.MAP_PRIVATE, fd, 0)
        try:
            yield (ctypes.c_char * size).from_address(address)
        finally:
            Calls().call("munmap", address, size)


def _vector(parts):
    addresses = (ctypes.cast(part, ctypes.c_void_p).value for part in parts)
    return b"".join(map(struct.Struct("PN").pack, addresses, map(len, parts), strict=False))


def build(directory, name):
    """Compiles one of BUILDS into *directory*."""
    flags = *BUILDS[name], *os.environ.get(FLAGS_VARIABLE, "").split()
    compile_library(directory / f"{name}.so", *STRICT, *_CHECKED, *_HOOKED, _LOADABLE, *flags)


class Direct(Calls):
    def __init__(self, directory, name="direct"):
        if not (prebuilt := os.environ.get(PREBUILT_VARIABLE)):
            build(directory, name)
        super().__init__(Path(prebuilt or directory, f"{name}.so"))

    def attach(self, mount):
        attach(self.library, mount)
        self.take_count()

    def take_count(self):
        """Returns the bytes that it has copied since the last call."""
        counter = direct_bytes(self.library)
        count, counter.value = counter.value, 0
        return count

    @contextlib.contextmanager
    def overtaken_by(self, action):
        """Calls *action* after the next check of a ticket, before the copy. Yields a list for its result."""
        results = []
        callback = ctypes.CFUNCTYPE(None)(lambda: results.append(action()))
        hook = ctypes.c_void_p.in_dll(self.library, "before_next_copy")
        hook.value = ctypes.cast(callback, ctypes.c_void_p).value
        try:
            yield results
        finally:
            hook.value = None


@contextlib.contextmanager
def opened(path, flags=NEW):
    fd = os.open(path, flags, 0o644)
    try:
        yield fd
    finally:
        os.close(fd)
