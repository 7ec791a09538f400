"""Finds the transactions of other programs that were running during the upload of an updated file.

An upload cannot know every kind of lock, and a directory has no conditional rename. So it watches the file until the
job changes it again, or ends. The other job either writes to the replaced file, or overwrites the uploaded one.

Invariant: the version that has lost its name is kept under a hidden one.
"""

import contextlib
import logging
import os
import re
import secrets
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import NamedTuple

from fs.storage.directory.outside_changes import NAME_BYTES
from fs.storage.directory.tree import Tree, descriptor, last_name, parent_of
from fs.syscalls import close_outside_loop

log = logging.getLogger("ckptfs.upload")

TRANSACTION_S = 5.0  # from a read to the change that builds on it
MAX_PAUSE_S = 60.0  # between two looks at a watched file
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


class _KeptOpen:
    """Closes *fd* when nothing refers to it any more."""

    def __init__(self, fd: int) -> None:
        self.fd = fd

    def __del__(self) -> None:
        close_outside_loop(self.fd)


class _Contents(NamedTuple):
    """A file as it was at one moment."""

    file: _KeptOpen
    status: os.stat_result
    head: bytes

    @classmethod
    def of(cls, file: _KeptOpen) -> _Contents:
        with open(f"/proc/self/fd/{file.fd}", "rb") as again:  # this makes NFS ask its server
            return cls(file, os.fstat(again.fileno()), again.read(HEAD_BYTES))

    @property
    def is_whole(self) -> bool:
        return self.status.st_size <= len(self.head)

    def is_unlinked(self) -> bool:
        with contextlib.suppress(OSError):
            return not os.fstat(self.file.fd).st_nlink
        return False

    def is_written(self) -> bool:
        now = _Contents.of(self.file)
        if (now.status.st_size, now.head) != (self.status.st_size, self.head):
            return True
        return not self.is_whole and now.status.st_mtime_ns != self.status.st_mtime_ns

    def pieces(self) -> Iterator[bytes]:
        offset = 0
        while piece := os.pread(self.file.fd, HEAD_BYTES, offset):
            yield piece
            offset += len(piece)


@dataclass(eq=False)
class _Watch:
    """The files that an upload has replaced and stored. For the other fields, see `CrossedUpdates.upload`.

    *before*: the head of the replaced file. *is_late*: the first TRANSACTION_S are over.
    """

    key: str
    is_edited: bool
    is_foreign: Callable[[str], bool]
    etag: str = ""
    old: _Contents | None = None
    new: _Contents | None = None
    before: bytes = b""
    is_late: bool = False

    def is_part_of(self, new: _Contents, now: _Contents) -> bool:
        """Returns whether another program's version *now* has evidently built on the uploaded one."""
        is_same_file = now.status.st_ino == new.status.st_ino
        if is_same_file and self.is_edited:
            return True
        if now.head == new.head:  # `touch` against a purge, or both sides have counted from 5 to 6
            return self.is_late and is_same_file and now.status.st_size == new.status.st_size
        if new.is_whole and now.head.startswith(new.head):
            return True
        # A user has edited config.yaml an hour later, and has left the words that the job had changed.
        before, ours, theirs = (
            Counter(re.findall(rb"\w+", head)) for head in (self.before, new.head, now.head)
        )
        changed = [word for word in before | ours if before[word] != ours[word]]
        is_provable = bool(changed) or new.is_whole
        return self.is_late and is_provable and all(theirs[one] != before[one] for one in changed)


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
        watch, old = _Watch(key, is_edited, is_foreign), self._open(key)
        watch.etag = send()
        if key in self._tree.forks:
            return watch.etag
        watch.new = new = self._open(key)
        watch.before = old.head if old else b""
        if old and new and old.status.st_nlink == 1 and old.status.st_ino != new.status.st_ino:
            watch.old = old
        if is_foreign(watch.etag):  # even before it could be read
            self._fork(key)
            watch.new, watch.etag = None, send()
        with self._judging:
            if len(self._watches) >= MAX_WATCHED:  # first those that have only a replaced file left
                self._end(min(self._watches, key=lambda one: one.new is not None))
            self._look_after(watch, TRANSACTION_S)
        return watch.etag

    def before_change(self, key: str) -> None:
        """Judges the last upload of a key before this job changes it again."""
        for watch in list(self._watches):
            if watch.key == key:
                with self._judging:
                    self._judge_new(watch)
                    watch.new = None

    def wait_found(self) -> list[Crossing]:
        """Waits until each upload is TRANSACTION_S old, judges all, and returns the results."""
        until_s = time.monotonic() + 1.5 * TRANSACTION_S  # the store may hang
        for watch, timer in list(self._watches.items()):
            if not watch.is_late:
                timer.join(max(0.0, until_s - time.monotonic()))
        (last_look := threading.Thread(target=self._end_all, daemon=True)).start()
        last_look.join(TRANSACTION_S)
        return list(self._found)

    def _end_all(self) -> None:
        with self._judging:
            for watch in list(self._watches):
                self._end(watch)

    def _open(self, key: str) -> _Contents | None:
        with contextlib.suppress(OSError), self._tree.entry(key) as path, descriptor(path) as fd:
            return _Contents.of(_KeptOpen(os.dup(fd)))
        return None

    def _look_after(self, watch: _Watch, pause_s: float) -> None:
        self._watches[watch] = timer = threading.Timer(pause_s, self._look, [watch, pause_s])
        timer.daemon = True
        timer.start()

    def _look(self, watch: _Watch, pause_s: float) -> None:
        with self._judging:
            if watch not in self._watches:
                return
            self._judge(watch)
            watch.is_late = True
            # An open file takes room, and on NFS a name. There, a write to the replaced file gives ESTALE.
            if watch.old and not (watch.old.is_whole and watch.old.is_unlinked()):
                watch.old = None
            if watch.new and watch.new.is_whole:
                watch.new = watch.new._replace(file=_KeptOpen(-1))
            if watch.old or watch.new:
                self._look_after(watch, min(2 * pause_s, MAX_PAUSE_S))
            else:
                del self._watches[watch]

    def _end(self, watch: _Watch) -> None:
        self._watches.pop(watch).cancel()
        self._judge(watch)

    def _judge(self, watch: _Watch) -> None:
        self._judge_new(watch)
        with contextlib.suppress(OSError):  # after ESTALE, the other job has got one too
            if (old := watch.old) is not None and old.is_written():
                watch.old, kept = None, self._keep(watch.key, old.status, old.pieces())
                self._found.append(Crossing(watch.key, False, kept, time.time()))

    def _judge_new(self, watch: _Watch) -> None:
        if (new := watch.new) is None or not watch.is_foreign(watch.etag):
            return
        watch.new = None
        if (now := self._open(watch.key)) is None or watch.is_part_of(new, now):
            return
        kept = ""
        if new.is_whole or now.status.st_ino != new.status.st_ino:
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
