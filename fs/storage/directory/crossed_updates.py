"""Finds the transactions of other programs that were running during the upload of an updated file.

An upload cannot know every kind of lock, and a directory has no conditional rename. So it watches the file for as long
as a transaction may take. The other job then either writes to the replaced file, or overwrites the uploaded one.

Invariant: the version that has lost its name is kept under a hidden one.
"""

import contextlib
import logging
import os
import secrets
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from fs.storage.directory.outside_changes import NAME_BYTES
from fs.storage.directory.tree import Tree, descriptor, last_name, parent_of

log = logging.getLogger("ckptfs.upload")

TRANSACTION_S = 5.0  # from a read to the change that builds on it
HEAD_BYTES = 1 << 20
MAX_WATCHED = 64  # at a time; each keeps two files open


def conflict_name(key: str) -> bytes:
    return b".%s.conflict-%s" % (last_name(key)[:NAME_BYTES], secrets.token_hex(8).encode())


class Crossing(NamedTuple):
    """A version has lost its name. *is_own*: it is this job's. *kept*: its new name; "" if it is lost."""

    key: str
    is_own: bool
    kept: str
    at_s: float


class _Contents(NamedTuple):
    """A file as it was at one moment. *fd* stays open."""

    fd: int
    status: os.stat_result
    head: bytes

    @classmethod
    def of(cls, fd: int) -> _Contents:
        with open(f"/proc/self/fd/{fd}", "rb") as file:  # this makes NFS ask its server
            return cls(fd, os.fstat(file.fileno()), file.read(HEAD_BYTES))

    @property
    def is_whole(self) -> bool:
        return self.status.st_size <= len(self.head)

    def is_written(self) -> bool:
        now = _Contents.of(self.fd)
        if (now.status.st_size, now.head) != (self.status.st_size, self.head):
            return True
        return not self.is_whole and now.status.st_mtime_ns != self.status.st_mtime_ns

    def pieces(self) -> Iterator[bytes]:
        offset = 0
        while piece := os.pread(self.fd, HEAD_BYTES, offset):
            yield piece
            offset += len(piece)


@dataclass(eq=False)
class _Watch:
    """The files that an upload has replaced and stored. For the other fields, see `CrossedUpdates.upload`."""

    key: str
    is_edited: bool
    is_foreign: Callable[[str], bool]
    etag: str = ""
    old: _Contents | None = None
    new: _Contents | None = None
    files: contextlib.ExitStack = field(default_factory=contextlib.ExitStack)


class CrossedUpdates:
    """Watches uploads to *tree*, each in a thread. *fork* gives a key a hidden name. All methods block."""

    def __init__(self, tree: Tree, fork: Callable[[str], None]) -> None:
        self._fork = fork
        self._tree = tree
        self._found: deque[Crossing] = deque(maxlen=MAX_WATCHED)
        self._watches: dict[_Watch, threading.Timer] = {}
        self._judging = threading.Lock()

    def upload(
        self,
        key: str,
        send: Callable[[], str],
        is_foreign: Callable[[str], bool],
        *,
        is_edited: bool,
    ) -> str:
        """Calls *send*, and returns its ETag.

        *is_foreign* returns whether another job has changed the key since it had an ETag. *is_edited*: a program reads
        the file through the descriptor that it writes to.
        """
        if len(self._watches) >= MAX_WATCHED:
            return send()
        watch = _Watch(key, is_edited, is_foreign)
        with contextlib.ExitStack() as files:
            old = self._open(key, files)
            watch.etag = send()
            if key in self._tree.forks:
                return watch.etag
            watch.new = new = self._open(key, files)
            if old and new and old.status.st_nlink == 1 and old.status.st_ino != new.status.st_ino:
                watch.old = old
            if is_foreign(watch.etag):  # even before it could be read
                self._fork(key)
                watch.new, watch.etag = None, send()
            watch.files = files.pop_all()
        timer = threading.Timer(TRANSACTION_S, self._end, [watch])
        timer.daemon = True
        with self._judging:
            timer.start()
            self._watches[watch] = timer
        return watch.etag

    def before_change(self, key: str) -> None:
        """Judges the last upload of a key before this job changes it again."""
        for watch in list(self._watches):
            if watch.key == key:
                with self._judging:
                    self._judge_new(watch)

    def wait_found(self) -> list[Crossing]:
        """Waits for the end of all watches, and returns their results."""
        until_s = time.monotonic() + 1.5 * TRANSACTION_S  # the store may hang
        for timer in list(self._watches.values()):
            timer.join(max(0.0, until_s - time.monotonic()))
        return list(self._found)

    def _open(self, key: str, files: contextlib.ExitStack) -> _Contents | None:
        with contextlib.suppress(OSError), self._tree.entry(key) as path:
            return _Contents.of(files.enter_context(descriptor(path)))
        return None

    def _end(self, watch: _Watch) -> None:
        with self._judging, watch.files:
            watch.files.callback(self._watches.pop, watch)
            self._judge_new(watch)
            with contextlib.suppress(OSError):  # after ESTALE, the other job has got one too
                if (old := watch.old) is not None and old.is_written():
                    kept = self._keep(watch.key, old.status, old.pieces())
                    self._found.append(Crossing(watch.key, False, kept, time.time()))

    def _judge_new(self, watch: _Watch) -> None:
        new, watch.new = watch.new, None
        if new is None or not watch.is_foreign(watch.etag):
            return
        with contextlib.ExitStack() as files:
            if (now := self._open(watch.key, files)) is None:
                return
        is_same_file = now.status.st_ino == new.status.st_ino
        if (is_same_file and watch.is_edited) or (new.is_whole and now.head.startswith(new.head)):
            return  # the other job has built on it
        kept = ""
        if new.is_whole or not is_same_file:
            kept = self._keep(
                watch.key, new.status, iter([new.head]) if new.is_whole else new.pieces()
            )
        self._found.append(Crossing(watch.key, True, kept, time.time()))

    def _keep(self, key: str, model: os.stat_result, pieces: Iterator[bytes]) -> str:
        name, flags = conflict_name(key), os.O_WRONLY | os.O_CREAT | os.O_EXCL
        try:
            with (
                self._tree.directory(parent_of(key)) as folder,
                descriptor(folder + name, flags) as fd,
            ):
                with open(fd, "wb", closefd=False) as file:
                    file.writelines(pieces)
                with contextlib.suppress(OSError):  # otherwise it stays private
                    os.fchown(fd, model.st_uid, model.st_gid)
                    os.fchmod(fd, model.st_mode & 0o666)
                os.fsync(fd)
        except OSError as error:
            log.warning(
                "cannot keep a version of %s that two programs have updated: %s", key, error
            )
            return ""
        log.warning(
            "two programs have updated %s at once; compare it with %s", key, os.fsdecode(name)
        )
        return name.decode(errors="replace")
