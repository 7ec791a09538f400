"""Keeps a job's uploads away from a database that another program uses too, which sees no lock of the mount.

A job *updates* a file if its change builds on the earlier contents (mount.node.others.store_updates). If two sides
update one file, neither version has all commits. The file is then *forked*: the other program keeps the name, and this
store uses a hidden one for the key.

Invariants:
- A database and its sidecars are forked together, under names that fit each other.
- Its lock file is forked only when both sides have one. Until then, the job's unlock must reach the other program.
- A fork lasts as long as this process, and its names are never used again.
"""

import contextlib
import errno
import fcntl
import os
import struct
import threading
import time
from collections import OrderedDict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

import xxhash

from fs.storage.base import ObjectInfo
from fs.storage.checksums import Digests
from fs.storage.directory.appending import has_checksums
from fs.storage.directory.attributes import is_plain
from fs.storage.directory.crossed_updates import (
    HEAD_BYTES,
    TRANSACTION_S,
    CrossedUpdates,
    conflict_name,
)
from fs.storage.directory.tree import Tree, descriptor, last_name

SHARED_MEMORY, LOCK = "-shm", ".lock"
SUFFIXES = ("", "-journal", "-wal", ".wal", SHARED_MEMORY, LOCK)
RECENT_S = 60.0  # the mount may not have followed a change of this age
MAX_FILES, MAX_LOCKS = 16_384, 8
_WHOLE_FILE = struct.Struct("h30x")  # struct flock


def fingerprint(mtime_ns: int, head: bytes) -> tuple[int, int]:
    """Tells the versions of a file apart where times are whole seconds, as on Lustre."""
    return mtime_ns, xxhash.xxh32_intdigest(head)


def belongs_to_fork(database: str, key: str, etag: str) -> bool:
    """Returns whether a fork needs a stored part. A sidecar that the mount has only found is the other program's."""
    return key == database or not (is_plain(etag) or key.endswith((SHARED_MEMORY, LOCK)))


@dataclass
class UpdatedFile:
    """*is_certain*: otherwise the job has only read it just before. *base*: the `fingerprint` at an open.

    *locks*: the keys of small files that were open during an update. The job may lock one of them.
    """

    key: str
    since_s: float
    noted_s: float = 0.0
    is_certain: bool = False
    has_commits: bool = False
    base: tuple[int, int] | None = None
    locks: tuple[str, ...] = ()
    uploading: threading.Lock = field(default_factory=threading.Lock)

    def may_commit_after(self, stored_ns: int) -> bool:
        """Returns whether the changes after the stored version with this mtime may be commits."""
        # The job has read results.json at its start, and has only overwritten it since.
        return self.is_certain or stored_ns / 1e9 <= self.noted_s + TRANSACTION_S


class UpdatedFiles:
    """The files in *tree* that a job updates. A file that cannot be read gives no evidence.

    `unread`: by key, the mtime of a version that the job replaces without having read it.
    """

    def __init__(self, tree: Tree) -> None:
        self.crossed = CrossedUpdates(tree, self.fork)
        self.unread: dict[str, int] = {}
        self._tree = tree
        self._files: OrderedDict[str, UpdatedFile] = OrderedDict()

    # these do not block

    def note(
        self, key: str, base: tuple[int, int] | None, locks: Sequence[str] = (), *, is_certain: bool
    ) -> None:
        file = self._files.setdefault(key, UpdatedFile(key, time.time() - RECENT_S))
        file.noted_s = time.time()
        file.is_certain |= is_certain
        file.base = base or file.base
        file.locks = tuple(dict.fromkeys((*locks, *file.locks)))[:MAX_LOCKS]
        self._files.move_to_end(key)
        if len(self._files) > MAX_FILES:
            self._files.popitem(last=False)

    def note_unread(self, key: str, mtime_ns: int) -> None:
        self.unread[key] = mtime_ns
        if len(self.unread) > MAX_FILES:
            self.unread.pop(next(iter(self.unread)), None)

    def find(self, key: str) -> UpdatedFile | None:
        """Returns the file with this key, or the one whose sidecar or lock it is."""
        keys = (key.removesuffix(suffix) for suffix in reversed(SUFFIXES) if key.endswith(suffix))
        return next(filter(None, map(self._files.get, keys)), None)

    def has_commits(self, key: str) -> bool:
        """Returns whether an update of a file was uploaded."""
        return key in self._files and self._files[key].has_commits

    def fork(self, key: str) -> None:
        name = conflict_name(key)
        for suffix in set(SUFFIXES) - {LOCK}:
            self._tree.forks.setdefault(key + suffix, name + suffix.encode())

    def fork_of(self, key: str) -> str:
        """Returns the name of the job's version; "" if the file is not forked."""
        return self._tree.forks.get(key, b"").decode(errors="replace")

    def is_fork(self, key: str) -> bool:
        """Returns whether a key is the hidden name of another."""
        return ".conflict-" in key and last_name(key) in list(self._tree.forks.values())

    # these do

    @contextlib.contextmanager
    def locked(self, file: UpdatedFile) -> Iterator[bool]:
        """Takes the locks of a reader. Yields False if another program writes, or has the write-ahead log open."""
        with contextlib.ExitStack() as stack:
            is_free, shared = True, file.key + SHARED_MEMORY
            for key in (*file.locks, file.key + LOCK, file.key, shared):
                with contextlib.suppress(OSError), self._tree.entry(key) as path:
                    fd = stack.enter_context(descriptor(path))
                    is_free &= _has_no_lock(fd) if key == shared else _try_read_lock(fd)
            yield is_free

    def read_head(self, key: str, size_bytes: int = HEAD_BYTES) -> bytes:
        with contextlib.suppress(OSError), self._tree.entry(key) as path, descriptor(path) as fd:
            return os.pread(fd, size_bytes, 0)
        return b""

    def has_contents(self, key: str, digests: Digests) -> bool:
        with contextlib.suppress(OSError), self._tree.entry(key) as path, descriptor(path) as fd:
            unknown = ObjectInfo(key, os.fstat(fd).st_size, "", 0, {})
            return unknown.size == digests.size and has_checksums(fd, unknown, b"", digests)
        return False


def updates_of(store: object) -> UpdatedFiles | None:
    """Returns those of a store, which may be wrapped, if it is a directory."""
    updates = getattr(store, "updates", None)
    return updates if isinstance(updates, UpdatedFiles) else None


def _try_read_lock(fd: int) -> bool:
    try:
        fcntl.fcntl(fd, fcntl.F_OFD_SETLK, _WHOLE_FILE.pack(fcntl.F_RDLCK))
        fcntl.flock(fd, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError as error:
        return error.errno not in (errno.EAGAIN, errno.EACCES)  # some filesystems have no locks
    return True


def _has_no_lock(fd: int) -> bool:
    answer = fcntl.fcntl(fd, fcntl.F_OFD_GETLK, _WHOLE_FILE.pack(fcntl.F_WRLCK))
    return _WHOLE_FILE.unpack(answer) == (fcntl.F_UNLCK,)
