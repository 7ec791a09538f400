"""Reads the few bytes of files that show whether they are whole, from this node, other nodes or the object store.

Invariants:
- A file that cannot be read proves nothing.
- The first `ALWAYS_READ` files are read. A later one is left out only if it has no holes, and `TWINS_READ` files with a
  like name and exactly its size were read and say nothing. A file that was cut off has no such twins.
"""

import errno
import os
import posixpath
from collections import Counter
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from fs.checkpoints.completeness import role_of
from fs.checkpoints.formats import cached_reader
from fs.checkpoints.judge import FileVerdict, judge_file
from fs.errors import CkptfsError
from mount.protocol.answers import FileReport
from mount.protocol.calls import ask_worker
from mount.protocol.requests import PeekRequest
from mount.system.run_dir import RunDir

READERS = 16  # files examined at once: reads from the object store take several round trips
ALWAYS_READ, TWINS_READ = 256, 8
_Kind = tuple[str, int]  # a name without its numbers, and a size
UNREADABLE = "it cannot be read"


class CannotRead(Exception):
    """A file cannot be examined. The message says why."""


class Contents:
    """The verdicts of files on the mount *run*. *reads_all*: also of those with twins."""

    def __init__(self, run: RunDir, *, reads_all: bool) -> None:
        self._run = run
        self._reads_all = reads_all
        self._verdicts: dict[str, FileVerdict | CannotRead] = {}
        self._read: Counter[_Kind] = Counter()
        self._read_count = 0
        self._suspect: set[_Kind] = set()
        self._unreachable = False  # neither the object store nor other nodes answer

    def examine(self, files: Mapping[str, FileReport]) -> dict[str, FileVerdict | CannotRead]:
        """Returns the verdicts of files, which are given by their paths in the mount. The first are read first."""
        first: dict[str, FileReport] = {}
        twins: dict[str, _Kind] = {}
        for path, entry in files.items():
            if path in self._verdicts:
                continue
            kind, has_holes = _kind_of(path, entry), 0 < entry.local_bytes < entry.size_bytes
            is_twin = self._read_count >= ALWAYS_READ and self._read[kind] >= TWINS_READ
            if is_twin and not (has_holes or self._reads_all):
                twins[path] = kind
            else:
                first[path] = entry
                self._read[kind] += 1
                self._read_count += 1
        self._read_files(first)
        self._read_files({path: files[path] for path in twins if twins[path] in self._suspect})
        return {path: self._verdicts.setdefault(path, FileVerdict()) for path in files}

    def damage_of(self, path: str) -> str:
        verdict = self._verdicts.get(path)
        return verdict.problem if isinstance(verdict, FileVerdict) else ""

    def _read_files(self, files: Mapping[str, FileReport]) -> None:
        if not files:
            return
        pool = ThreadPoolExecutor(READERS)
        try:
            verdicts = zip(files, pool.map(self._verdict_of, files, files.values()), strict=True)
            for path, verdict in verdicts:
                self._verdicts[path] = verdict
                if verdict != FileVerdict():
                    self._suspect.add(_kind_of(path, files[path]))
        finally:
            pool.shutdown(cancel_futures=True)

    def _verdict_of(self, path: str, entry: FileReport) -> FileVerdict | CannotRead:
        size = entry.size_bytes
        try:
            if not (size and entry.memory_bytes):
                return judge_file(path, size, cached_reader(size, partial(self._peek, path)))
            with open(self._run.local_path(path), "rb", buffering=0) as file:
                read = cached_reader(size, lambda at, length: os.pread(file.fileno(), length, at))
                return judge_file(path, size, read)
        except FileNotFoundError:
            return FileVerdict("it was just removed")
        except OSError as error:
            return CannotRead(f"{UNREADABLE}: {error.strerror}")

    def _peek(self, path: str, offset: int, length: int) -> bytes:
        """Reads a few bytes that are not in this node's RAM, without downloading blocks or verifying a file."""
        pieces = b""
        while len(pieces) < length and not self._unreachable:
            at, left = offset + len(pieces), length - len(pieces)
            request = PeekRequest(os.fsencode(path), offset=at, length=left)
            try:
                answer = ask_worker(self._run, request)
            except CkptfsError:  # downloaded in the meantime, or the user does not own the mount
                with open(self._run.local_path(path), "rb", buffering=0) as file:
                    return os.pread(file.fileno(), length, offset)
            self._unreachable |= answer.timed_out  # do not wait again for the next files
            pieces += answer.data
        if self._unreachable:
            raise OSError(errno.EIO, "the node or the store that has it does not answer")
        return pieces


def _kind_of(path: str, entry: FileReport) -> _Kind:
    return role_of(posixpath.basename(path)), entry.size_bytes
