"""The directory of an arena on a local disk: its files, its space, and whether it works.

Invariants:
- The event loop never waits for the disk for longer than `LOOP_WAIT_S`, and only once while the disk does not answer.
- A file that cannot be opened, for whatever reason, raises FileNotFoundError. Callers then use another copy.
- Files are opened only through a descriptor of the directory, which belongs to this user and is closed to others.
- The worker never creates the directory: its filesystem may not be mounted.
"""

import contextlib
import errno
import fcntl
import os
import threading
import time
import weakref
from collections.abc import Callable

import trio

from fs.syscalls import close_outside_loop, open_if_cached
from fs.threads import run_in_thread
from fs.types import BLOCK_BYTES, SpaceUse

SUFFIX = ".data"
LOOP_WAIT_S = 1.0
SLOW_S = 5.0  # while a call has taken longer, the disk gets no new files
FAILED_S = 60.0  # nor for this long after an error
HUNG_S = 20.0  # then running downloads give up too
FULL_S = 5.0  # the disk counts as full for this long after a file did not fit
SYNC_S = 60.0  # a sync may take this long, plus the time for its bytes
THREADS = 16
_READ_ONLY = (errno.EROFS, errno.EPERM, errno.EACCES)
_FULL = (errno.ENOSPC, errno.EDQUOT)


class Disk:
    """The directory *path*. *limit_of* returns how much to use, given the space that is free for this mount."""

    def __init__(self, path: str, limit_of: Callable[[int], int]) -> None:
        self.path = path
        self.errors = 0
        self.hung_s, self.create_s, self.sync_s = HUNG_S, SLOW_S, SYNC_S
        self.is_used = True  # False: it is known to have no files
        self._limit_of = limit_of
        self._limit_bytes: int | None = None  # known after the first probe
        self._sizes: dict[str, int] = {}
        self._used_bytes = 0
        self._fd: int | None = None
        self._loop_thread = threading.get_ident()
        self._limiter = trio.CapacityLimiter(THREADS)
        self._running: dict[object, float] = {}  # when each call in a thread has begun
        self._late: dict[str, threading.Thread] = {}  # calls that the event loop has left
        self._probe_error = ""
        self._failure = "", float("-inf")
        self._refused_s = float("-inf")
        self._refusing_until_s = float("-inf")

    def close(self) -> None:
        if self._fd is not None:
            os.close(self._fd)

    # state

    @property
    def problem(self) -> str:
        """Why the disk gets no new files; "" if it works."""
        return self._problem(SLOW_S)

    @property
    def has_failed(self) -> bool:
        """Whether it is worse than slow. A busy disk can be that for some seconds."""
        return bool(self._problem(self.hung_s))

    def _problem(self, patience_s: float) -> str:
        now_s, (text, failed_s) = time.monotonic(), self._failure
        if now_s - min(self._running.copy().values(), default=now_s) > patience_s:
            return f"it has not answered for {patience_s:.0f} s"
        return self._probe_error or (text if now_s - failed_s < FAILED_S else "")

    @property
    def is_working(self) -> bool:
        return self._limit_bytes is not None and not self.problem

    @property
    def is_full(self) -> bool:
        return time.monotonic() - self._refused_s < FULL_S

    @property
    def is_refusing(self) -> bool:
        """Whether a write has just found no space. With a quota, the filesystem still reports some."""
        return time.monotonic() < self._refusing_until_s

    @property
    def takes_files(self) -> bool:
        """Whether a lack of RAM can be left to the disk."""
        return self.is_working and not self.is_full

    def note_full(self) -> None:
        self._refused_s = time.monotonic()

    def note_refusal(self) -> None:
        self.note_full()
        self._refusing_until_s = time.monotonic() + FULL_S

    def note_error(self, error: OSError) -> None:
        """Records that a file could not be written. Threads may call this."""
        if error.errno in _FULL:
            self.note_refusal()
            return
        self.errors += 1
        self._failure = error.strerror or str(error), time.monotonic()

    async def probe(self) -> None:
        """Finds out whether the directory exists and can be changed."""
        try:
            if self._limit_bytes is None:  # a read-only disk has files too
                self._sizes = await self.run(self._read_sizes)
                self._used_bytes = sum(self._sizes.values())
            await self.run(self._touch)
            if self._limit_bytes is None:
                self._limit_bytes = self._limit_of(self._available_bytes() + self._used_bytes)
            self._probe_error = ""
        except OSError as error:
            self.errors += not self._probe_error
            self._probe_error = error.strerror or str(error)

    def _touch(self) -> None:
        fd = self._open_directory()
        try:
            if not os.path.sameopenfile(fd, known := self._directory()):
                os.dup2(fd, known, inheritable=False)  # its filesystem was mounted again
            os.utime(fd)
        finally:
            os.close(fd)

    def _open_directory(self) -> int:
        fd = os.open(self.path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)
        if not self._is_private(fd):
            os.close(fd)
            raise PermissionError(errno.EACCES, "other users have access to its directory")
        with contextlib.suppress(OSError):  # tells mount.system.disk_dir that it is in use
            fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
        return fd

    def _is_private(self, fd: int) -> bool:
        status = os.fstat(fd)
        return status.st_uid == os.geteuid() and not status.st_mode & 0o077

    def _directory(self) -> int:
        if self._fd is None:
            self._fd = self._open_directory()
        return self._fd

    def _read_sizes(self) -> dict[str, int]:
        sizes = {}
        for name in os.listdir(self._directory()):
            with contextlib.suppress(FileNotFoundError):
                if name.endswith(SUFFIX):
                    sizes[name] = os.lstat(name, dir_fd=self._fd).st_blocks * BLOCK_BYTES
        return sizes

    # space

    def space(self) -> SpaceUse:
        """Returns size and use. The size shrinks to what is used if the disk takes nothing more."""
        free_bytes = 0
        if self._limit_bytes is not None and not self.problem and not self.is_refusing:
            free_bytes = min(self._limit_bytes - self._used_bytes, self._available_bytes())
        return SpaceUse(self._used_bytes + max(0, free_bytes), self._used_bytes, 0)

    def _available_bytes(self) -> int:
        try:
            found = os.statvfs(self._directory())
        except OSError:
            return 0
        return found.f_bavail * found.f_frsize

    def size_of(self, name: str) -> int:
        """Returns the space that a file uses, or has reserved."""
        return self._sizes.get(name, 0)

    def set_size(self, name: str, size_bytes: int) -> None:
        self._used_bytes += size_bytes - self._sizes.pop(name, 0)
        if size_bytes:
            self._sizes[name] = size_bytes

    def try_grow(self, name: str, used_bytes: int, size: int) -> bool:
        """Reserves *size* more bytes for a file that uses *used_bytes*. Returns False if the disk is full."""
        extra_bytes = max(0, used_bytes + size - self.size_of(name))
        is_short = extra_bytes > self.space().free_bytes or size > self._available_bytes()
        if is_short or self.is_refusing:
            self.note_full()
            return False
        self.set_size(name, self.size_of(name) + extra_bytes)
        return True

    # calls

    async def run[T](self, call: Callable[[], T]) -> T:
        """Calls a function that uses the disk, in a thread. If the caller is cancelled, the thread goes on."""
        return await run_in_thread(self._timed, call, abandon_on_cancel=True, limiter=self._limiter)

    async def run_with_file[T](self, fd: int, call: Callable[[int], T]) -> T:
        """Like `run`, with a duplicate of *fd*, because the thread can outlive the open.

        A file object would cost an fstat, which on a shared filesystem asks the server.
        """
        duplicate = os.dup(fd)

        def call_and_close() -> T:
            try:
                return call(duplicate)
            finally:
                close.detach()
                os.close(duplicate)  # NFS reports a failed write here

        # if no thread starts
        close = weakref.finalize(call_and_close, close_outside_loop, duplicate)
        return await self.run(call_and_close)

    def _timed[T](self, call: Callable[[], T]) -> T:
        """Makes a short call to the disk, so that `problem` notices if it takes long."""
        self._running[key := object()] = time.monotonic()
        try:
            return call()
        finally:
            del self._running[key]

    def _briefly(self, kind: str, call: Callable[[], object]) -> None:
        """Calls a function that uses the disk. In the event loop, raises TimeoutError if that takes long."""
        if threading.get_ident() != self._loop_thread:
            call()
            return
        errors: list[OSError] = []

        def run() -> None:
            try:
                self._timed(call)
            except OSError as error:
                errors.append(error)

        thread = self._late.get(kind)
        if thread is None or not thread.is_alive():
            thread = self._late[kind] = threading.Thread(target=run, daemon=True)
            try:
                thread.start()
                thread.join(LOOP_WAIT_S)
            except RuntimeError:  # the process limit allows no thread
                run()
        if thread.is_alive():
            raise TimeoutError(errno.ETIMEDOUT, "the disk does not answer")
        if errors:
            raise errors.pop()

    # files

    def open(self, name: str, flags: int) -> int:
        """Opens a file; only for reading if the disk allows no more. Raises FileNotFoundError."""
        flags |= os.O_NOFOLLOW | os.O_CLOEXEC
        try:
            found = None if self._fd is None else open_if_cached(name, self._fd)
            if found is None:
                self._briefly("lookup", lambda: os.lstat(name, dir_fd=self._directory()))
            else:
                os.close(found)
            try:
                return os.open(name, flags, dir_fd=self._fd)
            except OSError as error:
                if error.errno not in _READ_ONLY:
                    raise
                return os.open(name, flags & ~os.O_ACCMODE, dir_fd=self._fd)
        except OSError as error:
            if error.errno in (errno.EMFILE, errno.ENFILE, errno.ENOMEM):
                raise
            raise FileNotFoundError(errno.ENOENT, error.strerror, f"{self.path}/{name}") from None

    def stat(self, name: str) -> os.stat_result:
        """Raises FileNotFoundError."""
        fd = self.open(name, os.O_PATH)
        try:
            return os.fstat(fd)
        except OSError as error:
            raise FileNotFoundError(errno.ENOENT, error.strerror, f"{self.path}/{name}") from None
        finally:
            os.close(fd)

    def set_times(self, name: str, atime_ns: int, mtime_ns: int) -> None:
        """Sets the times if the disk allows it. The index has those of a closed file too."""
        times = atime_ns, mtime_ns
        with contextlib.suppress(OSError):
            self._briefly("change", lambda: os.utime(name, ns=times, dir_fd=self._directory()))

    def create(self, name: str) -> None:
        """Creates an empty file. Call it in a thread. Raises OSError."""
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
        os.close(os.open(name, flags, 0o600, dir_fd=self._directory()))

    def write_back(self, name: str) -> OSError | None:
        """Writes the cached pages of a file, and returns the error of the disk. Call it in a thread.

        Raises OSError if this process lacks descriptors or memory.
        """
        try:
            fd = self.open(name, os.O_RDONLY)
        except FileNotFoundError as error:
            return error
        try:
            os.fdatasync(fd)
        except OSError as error:
            return error
        finally:
            os.close(fd)
        return None

    def delete(self, name: str) -> None:
        """Deletes a file if it exists. Call it in a thread. Raises OSError."""
        directory = self._directory()
        with contextlib.suppress(FileNotFoundError):
            os.unlink(name, dir_fd=directory)
