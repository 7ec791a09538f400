"""A shared filesystem with little bandwidth: FUSE in front of a local directory. Needs root.

- Large reads share one limit, and large writes another. A change of a name and an open take 2 ms, an fsync 20 ms.
- An open by another process than the last empties the file's page cache, so no node profits from another's reads.
- As on NFS, a killed process does not wait for its write, and there are no O_TMPFILE, xattrs or flags of renameat2.
- As on SMB, there are no new symlinks.
"""

import collections
import contextlib
import errno
import functools
import math
import multiprocessing
import os
import re
import resource
import signal
import stat
import subprocess
from pathlib import Path

import pyfuse3
import trio

from tests.support.waiting import wait_until

MIB = 1 << 20
LARGE_BYTES, PIECE_BYTES = 64 << 10, 256 << 10
CALL_S, FSYNC_S = 0.002, 0.02
BURST_S = 0.2  # so that the pauses between a client's requests cost no bandwidth
CHECKPOINT_SUFFIXES = ".distcp", ".metadata", ".ckpt", ".pt"
_STAT = "mode", "nlink", "uid", "gid", "size", "blocks", "atime_ns", "mtime_ns", "ctime_ns"
_STATVFS = "bsize", "frsize", "blocks", "bfree", "bavail", "files", "ffree", "favail", "namemax"


class SlowDirectory:
    """Mounts a new directory of *user* at *path*, at first without a limit. `on_server` has the same files.

    *fixed_mode*: what all files show, whatever chmod asks for, as on SMB without Unix extensions.
    """

    def __init__(self, path: Path, user: int, fixed_mode: int = 0) -> None:
        self.path, self.on_server = path, path.with_name(f"{path.name}-on-server")
        for directory in (path, self.on_server):
            directory.mkdir()
            os.chown(directory, user, user)
        context = multiprocessing.get_context("spawn")
        self._mib_s, self._read = context.RawValue("d", math.inf), context.RawValue("q", 0)
        self._calls = context.RawValue("q", 0)
        arguments = self.on_server, path, user, self._mib_s, self._read, self._calls, fixed_mode
        self._server = context.Process(target=_serve, args=arguments, daemon=True)
        self._server.start()
        wait_until(path.is_mount, "the mount of the slow directory")

    def limit(self, mib_s: float) -> None:
        self._mib_s.value = mib_s

    @contextlib.contextmanager
    def paused(self):
        """Lets all calls hang that the kernel cannot answer from its caches."""
        os.kill(self._server.pid, signal.SIGSTOP)
        try:
            yield
        finally:
            os.kill(self._server.pid, signal.SIGCONT)

    @property
    def read_bytes(self) -> int:
        """The bytes of checkpoint files that all clients have read."""
        return self._read.value

    @property
    def calls(self) -> int:
        """The calls so far that name or open a file."""
        return self._calls.value

    def close(self) -> None:
        self._server.kill()
        self._server.join()
        subprocess.run(["umount", "-lc", self.path], check=True)


def _handler(delay_s=0):
    def wrap(function):
        @functools.wraps(function)
        async def handle(self, *arguments):
            self.calls.value += 1
            if delay_s:
                await trio.sleep(delay_s)
            try:
                return function(self, *arguments)
            except OSError as error:
                raise pyfuse3.FUSEError(error.errno) from None

        return handle

    return wrap


def _is_killed(pid):
    try:
        status = Path(f"/proc/{pid}/status").read_text()
    except OSError:
        return True
    masks = re.findall(r"Pnd:\t(\w+)", status)
    return "State:\tZ" in status or any(int(mask, 16) >> (signal.SIGKILL - 1) & 1 for mask in masks)


class _Operations(pyfuse3.Operations):
    supports_dot_lookup = False

    def __init__(self, top, mib_s, read, calls, fixed_mode):
        super().__init__()
        self._fixed_mode = fixed_mode
        self._mib_s, self._read, self.calls = mib_s, read, calls
        self._fds = {pyfuse3.ROOT_INODE: os.open(top, os.O_PATH)}
        self._lookups = collections.Counter({pyfuse3.ROOT_INODE: 1})
        self._names = {}  # the latest of each inode: a descriptor keeps a temporary one
        self._due_s = {"read": 0.0, "write": 0.0}
        self._openers, self._last_openers, self._listings = {}, {}, {}

    def _path(self, inode, name=None):
        return b"/proc/self/fd/%d" % self._fds[inode] + (b"/" + name if name else b"")

    def _attributes(self, inode):
        status, entry = os.fstat(self._fds[inode]), pyfuse3.EntryAttributes()
        for field in _STAT:
            setattr(entry, f"st_{field}", getattr(status, f"st_{field}"))
        if self._fixed_mode:
            entry.st_mode = stat.S_IFMT(status.st_mode) | self._fixed_mode
        entry.st_ino, entry.st_blksize = inode, MIB
        return entry

    def _entry(self, parent, name):
        fd = os.open(self._path(parent, name), os.O_PATH | os.O_NOFOLLOW)
        inode = os.fstat(fd).st_ino
        if self._fds.setdefault(inode, fd) != fd:
            os.close(fd)
        self._lookups[inode] += 1
        self._names[inode] = os.fsdecode(name)
        return self._attributes(inode)

    def _open(self, path, flags, mode, ctx):
        status = Path(f"/proc/{ctx.pid}/status").read_text()
        fd = os.open(path, flags & (os.O_ACCMODE | os.O_TRUNC | os.O_EXCL | os.O_CREAT), mode)
        self._openers[fd] = re.search(r"Tgid:\t(\d+)", status)[1]
        inode = os.fstat(fd).st_ino
        is_cached = self._last_openers.get(inode) == self._openers[fd]
        self._last_openers[inode] = self._openers[fd]
        is_direct = flags & os.O_ACCMODE == os.O_WRONLY
        return pyfuse3.FileInfo(fh=fd, keep_cache=is_cached, direct_io=is_direct)

    async def _transfer(self, direction, fd, size):
        for start in range(0, size if size >= LARGE_BYTES else 0, PIECE_BYTES):
            if _is_killed(self._openers[fd]):
                raise pyfuse3.FUSEError(errno.EIO)
            began_s = max(self._due_s[direction], trio.current_time() - BURST_S)
            mib = min(PIECE_BYTES, size - start) / MIB
            self._due_s[direction] = began_s + mib / self._mib_s.value
            await trio.sleep_until(self._due_s[direction])

    async def read(self, fd, offset, size):
        data = os.pread(fd, size, offset)
        if self._names[os.fstat(fd).st_ino].endswith(CHECKPOINT_SUFFIXES):
            self._read.value += len(data)
        await self._transfer("read", fd, len(data))
        return data

    async def write(self, fd, offset, data):
        await self._transfer("write", fd, len(data))
        return os.pwrite(fd, data, offset)

    async def forget(self, pairs):
        for inode, count in pairs:
            self._lookups[inode] -= count
            if not self._lookups[inode]:
                os.close(self._fds.pop(inode))

    @_handler()
    def lookup(self, parent, name, ctx):
        return self._entry(parent, name)

    @_handler()
    def getattr(self, inode, ctx):
        return self._attributes(inode)

    @_handler(CALL_S)
    def readlink(self, inode, ctx):
        return os.readlink(b"", dir_fd=self._fds[inode])

    @_handler(CALL_S)
    def setattr(self, inode, new, fields, fd, ctx):
        if fields.update_size:
            os.truncate(self._path(inode), new.st_size)
        if fields.update_mode:
            os.chmod(self._path(inode), stat.S_IMODE(new.st_mode))
        if fields.update_mtime:
            os.utime(self._path(inode), ns=(new.st_mtime_ns, new.st_mtime_ns))
        return self._attributes(inode)

    @_handler(CALL_S)
    def mkdir(self, parent, name, mode, ctx):
        os.mkdir(self._path(parent, name), mode)
        return self._entry(parent, name)

    @_handler(CALL_S)
    def link(self, inode, parent, name, ctx):
        os.link(self._path(inode), name, dst_dir_fd=self._fds[parent])
        return self._entry(parent, name)

    @_handler(CALL_S)
    def unlink(self, parent, name, ctx):
        os.unlink(self._path(parent, name))

    @_handler(CALL_S)
    def rmdir(self, parent, name, ctx):
        os.rmdir(self._path(parent, name))

    @_handler(CALL_S)
    def rename(self, parent, name, new_parent, new_name, flags, ctx):
        if flags:
            raise pyfuse3.FUSEError(errno.EINVAL)
        os.rename(self._path(parent, name), self._path(new_parent, new_name))
        self._names[os.lstat(self._path(new_parent, new_name)).st_ino] = os.fsdecode(new_name)

    @_handler(CALL_S)
    def open(self, inode, flags, ctx):
        return self._open(self._path(inode), flags, 0, ctx)

    @_handler(CALL_S)
    def create(self, parent, name, mode, flags, ctx):
        return self._open(self._path(parent, name), flags, mode, ctx), self._entry(parent, name)

    async def fsync(self, fd, is_data_only):
        await trio.sleep(FSYNC_S)

    fsyncdir = fsync

    async def release(self, fd):
        os.close(fd)

    releasedir = release

    @_handler(CALL_S)
    def opendir(self, inode, ctx):
        fd = os.open(self._path(inode), os.O_RDONLY)
        self._listings[fd] = inode, os.listdir(self._path(inode))
        return fd

    async def readdir(self, fd, start, token):
        inode, names = self._listings[fd]
        for position, name in enumerate(names[start:], start + 1):
            with contextlib.suppress(FileNotFoundError):
                entry = self._entry(inode, name)
                if not pyfuse3.readdir_reply(token, name, entry, position):
                    await self.forget([(entry.st_ino, 1)])
                    return

    async def statfs(self, ctx):
        status, answer = os.statvfs(self._fds[pyfuse3.ROOT_INODE]), pyfuse3.StatvfsData()
        for field in _STATVFS:
            setattr(answer, f"f_{field}", getattr(status, f"f_{field}"))
        return answer


def _serve(top, path, user, *options):
    async def serve():
        os.setgid(user)
        os.setuid(user)
        await pyfuse3.main()

    os.umask(0)
    resource.setrlimit(resource.RLIMIT_NOFILE, 2 * resource.getrlimit(resource.RLIMIT_NOFILE)[1:])
    pyfuse3.init(_Operations(top, *options), str(path), {"allow_other", "fsname=slow"})
    trio.run(serve)
