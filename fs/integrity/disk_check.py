"""Checks files on the local disk before they are opened, and finds those that a failed disk has lost.

Invariants:
- The kernel reads a file without the worker. So a sealed file is read and compared with its checksum before it is
  opened, unless that has happened recently. This also brings it into the page cache.
- A missing or damaged file is dropped only if it has another copy, from which reads then continue. Otherwise it stays,
  and opening it fails with EIO.
- A disk that is only slow loses nothing: the open waits.
"""

import contextlib
import errno
import fcntl
import os
from collections import OrderedDict
from functools import partial

import trio

from fs.cache.arena import DATA, data_name, ino_of
from fs.cache.local_disk import disk_io
from fs.cache.open_files import OpenFiles
from fs.cache.places import FAILED_WRITE
from fs.cache.replica_reader import ReplicaIndex
from fs.cache.space.spill import PROBE_S, Spiller
from fs.errors import FsError
from fs.integrity.scrubber import DAMAGED, OK, SKIPPED, Scrubber
from fs.integrity.stable_file import Finding, Progress
from fs.metadata.database import Index
from fs.threads import in_slices
from fs.types import Attr

FRESH_S = 600.0  # a file that was opened this recently is not read again
MAX_REMEMBERED = 1 << 16
SWEEP_S = 60.0  # between searches for lost files, while the disk has errors


class DiskCheck:
    """Lets *scrubber* replace bad files by their *copies*. An open waits *patience_s* for each answer of the disk."""

    def __init__(
        self,
        index: Index,
        open_files: OpenFiles,
        copies: ReplicaIndex,
        spiller: Spiller,
        scrubber: Scrubber,
        patience_s: float,
    ) -> None:
        self._index = index
        self._open_files = open_files
        self._places = open_files.arena.places
        self._copies = copies
        self._spiller = spiller
        self._disk = spiller.disk
        self._scrubber = scrubber
        self._patience_s = patience_s
        # by checksum, file and its ctime: when it was last opened
        self._verified: OrderedDict[tuple[str, str, int], float] = OrderedDict()
        self._running: dict[int, trio.Event] = {}

    async def before_open(self, attr: Attr, flags: int) -> None:
        """Returns when the file is intact or no longer cached. Raises FsError EIO."""
        ino, arena = attr.ino, self._open_files.arena
        while ino in self._running:
            await self._running[ino].wait()
        if not arena.is_on_disk(ino):
            return
        self._running[ino] = trio.Event()
        try:
            await self._check(ino, reads=True)
            self._places.require_written(data_name(ino))  # its writer may still have it open
            is_written = flags & os.O_ACCMODE != os.O_RDONLY
            if is_written and not self._disk.takes_files and self._closed_file(ino):
                await self._spiller.bring_back(ino)
                self._require_writable(ino)
        except TimeoutError as error:
            raise FsError(errno.EIO, f"{self._disk.path}: {error.strerror}") from None
        finally:
            self._running.pop(ino).set()

    def _require_writable(self, ino: int) -> None:
        with contextlib.suppress(FileNotFoundError), self._open_files.arena.opened(ino) as fd:
            if fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_ACCMODE == os.O_RDONLY:
                raise FsError(errno.EROFS, f"{self._disk.path} is read-only, and RAM has no room")

    async def peek(self, ino: int, offset: int, size: int) -> bytes:
        """Reads a few bytes to inspect a file, without verifying them. Raises FsError."""

        def read() -> bytes:
            with open(self._open_files.arena.open(ino, os.O_RDONLY), "rb", 0) as file:
                return os.pread(file.fileno(), size, offset)

        try:
            with disk_io.within(self._patience_s):
                return await self._disk.run(read)
        except OSError as error:
            raise FsError(errno.EIO, f"{self._disk.path}: {error.strerror}") from None

    async def scrub(self, ino: int, progress: Progress) -> Finding:
        """Verifies a file now: also one without another copy, by the checksum from its move. Raises FsError."""
        finding = await self._scrubber.scrub(ino, progress)
        found = self._closed_file(ino)
        if finding.outcome != SKIPPED or found is None or found[2] is None:
            return finding
        try:
            await self._check(ino, reads=True, fresh_s=0)
        except FsError as error:
            return Finding(DAMAGED, error.strerror or "")
        except OSError as error:
            raise FsError(errno.EIO, f"{self._disk.path}: {error.strerror}") from None
        return Finding(OK)

    async def run(self) -> None:
        """Drops the lost files after the start and after errors of the disk, so that they get new copies."""
        errors, again_s = -1, 0.0
        while True:
            is_due = self._disk.problem and trio.current_time() > again_s
            if errors != self._disk.errors or is_due:
                errors = self._disk.errors
                for name in [each async for each in in_slices(self._places.on_disk(DATA))]:
                    if self._places.has_failed(name) and self._open_files.is_open(ino_of(name)):
                        errors = -1  # look again after its close
                    try:
                        await self._check(ino_of(name), reads=False)
                    except OSError:
                        continue  # the scrubber lists it, or the disk is only slow
                again_s = trio.current_time() + SWEEP_S
            await trio.sleep(PROBE_S)

    def _closed_file(self, ino: int) -> tuple[Attr, str, str | None] | None:
        """Returns attributes, file and checksum if the whole file is on the disk and nobody has it open."""
        attr, name = self._index.attr(ino), data_name(ino)
        file = self._places.file_of(name)
        if attr is None or not attr.cached or file is None or self._open_files.is_used(ino):
            return None
        return attr, file, self._places.checksum(name)

    async def _check(self, ino: int, *, reads: bool, fresh_s: float = FRESH_S) -> None:
        """Raises FsError EIO, TimeoutError."""
        while (found := self._closed_file(ino)) is not None:
            attr, file, checksum = found
            flaw = await self._flaw_of(attr, file, checksum if reads else None, fresh_s)
            if not flaw:
                if reads and checksum:
                    self._scrubber.record_intact(ino)
                return
            await self._copies.look_up([ino])
            if self._closed_file(ino) != found:
                continue
            if not attr.size:
                self._open_files.arena.replace(ino)
                self._open_files.arena.set_times(ino, attr.atime_ns, attr.mtime_ns)
                return
            self._disk.errors += reads  # there may be more
            finding = await self._scrubber.restore_missing(attr, flaw)
            if finding.outcome == DAMAGED:
                raise FsError(errno.EIO, finding.text)

    async def _flaw_of(self, attr: Attr, file: str, checksum: str | None, fresh_s: float) -> str:
        """Returns what is wrong with a file, or "". Raises TimeoutError."""
        if self._places.has_failed(data_name(attr.ino)):
            return FAILED_WRITE
        disk, opener = self._disk, partial(self._disk.open, file)
        try:
            with disk_io.within(self._patience_s):
                status = await disk.run(partial(disk.stat, file))
            if status.st_size != attr.size:
                return f"it has {status.st_size} of {attr.size} bytes"
            if checksum is None:
                return ""
            key = checksum, file, status.st_ctime_ns
            is_stale = trio.current_time() >= self._verified.pop(key, float("-inf")) + fresh_s
            if is_stale and checksum != await disk_io.checksum_of(
                disk, opener, patience_s=self._patience_s
            ):
                return "checksum mismatch"
        except OSError as error:
            if error.errno not in (errno.ENOENT, errno.EIO, errno.EUCLEAN, errno.EBADMSG):
                raise
            return error.strerror or ""
        self._verified[key] = trio.current_time()
        if len(self._verified) > MAX_REMEMBERED:
            self._verified.popitem(last=False)
        return ""
