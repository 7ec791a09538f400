"""Tells a move into the mount from other writes. A move is a copy and a deletion, and no program syncs between them.

The sign is that a file gets the time of its original: `mv` sets it before the close, and `shutil.move` after it.
A program that keeps no times has the original open while it closes the copy.

Invariants:
- An unknown program that sets such a time counts as a move. Only the programs in KEEPERS are known to delete nothing.
- An open file waits in its close, because `mv` deletes the original even if it could not set the time.
- `rsync --remove-source-files` deletes an original whose copy is there already, so its stat of that copy waits.
- Linux does not pass syncfs(2) on to this kind of filesystem. So `sync -f` waits in the open of its argument.
"""

import os
import stat
from collections import OrderedDict, deque
from typing import Protocol

from fs.cache.open_files import OpenFiles
from fs.metadata.database import Index
from fs.posix.holdings import inputs_of_closing, original_among
from fs.threads import run_in_thread
from fs.types import Attr, Op

KEEPERS = frozenset(b"cp install tar gtar bsdtar cpio unzip touch rsync".split())
REMOVING_OPTIONS = b"--remove-so", b"--remove-se"  # of rsync, which needs no time for a move
SYNCFS_OPTIONS = b"-f", b"--f"
MAX_ORIGINALS = 256
MAX_COPIES = 1 << 16
SECOND_NS = 10**9


class Callers(Protocol):
    """The processes behind requests."""

    async def command_of(self, op: Op) -> list[bytes]:
        """Returns the name of a program, and for rsync and sync its arguments; nothing if it is unknown."""

    def thread_of(self, op: Op) -> int:
        """Returns the thread's ID; 0 if it is unknown."""

    def age_s(self, thread: int) -> float:
        """Returns a time for which a thread's process has certainly existed."""

    def uses_passthrough(self, ino: int) -> bool | None: ...


class Moves:
    """Finds the calls that end a move."""

    def __init__(self, index: Index, open_files: OpenFiles, callers: Callers) -> None:
        self.arriving: set[int] = set()  # open files whose closes wait
        self.copied: OrderedDict[int, None] = OrderedDict()  # files with the time of an original
        self._copiers: dict[
            int, int
        ] = {}  # open files, and the threads that may be copying to them
        self._index = index
        self._open_files = open_files
        self._callers = callers
        self._read: deque[tuple[int, Attr]] = deque(maxlen=MAX_ORIGINALS)  # with their threads
        self._inner_copies: deque[tuple[int, int, int]] = deque(maxlen=MAX_ORIGINALS)

    def recover(self, attr: Attr) -> None:
        """Takes over a file that was opened for writing under a dead worker."""
        if attr.mtime_ns < attr.ctime_ns - SECOND_NS:
            self.arriving.add(attr.ino)

    def note_reader(self, attr: Attr, op: Op) -> None:
        """Notes a file that may be copied within the mount, as step_5/ is to best/. That is no move."""
        self._read.append((self._callers.thread_of(op), attr))

    async def note_writer(self, ino: int, op: Op) -> None:
        thread = self._callers.thread_of(op)
        original = next((attr for reader, attr in reversed(self._read) if reader == thread), None)
        if original is not None and self._open_files.is_open(original.ino):
            self._inner_copies.append((ino, original.size, original.mtime_ns))
        command = await self._callers.command_of(op)
        appends = self._open_files.writer_flags(ino) & os.O_APPEND
        if _is_mover(command):
            self.arriving.add(ino)
        elif thread and not appends and KEEPERS.isdisjoint(command[:1]):
            self._copiers[ino] = thread

    def note_written(self, ino: int) -> None:
        """Notes that the last writer of a file is done."""
        self.arriving.discard(ino)
        self._copiers.pop(ino, None)

    async def ends_with_close(self, ino: int) -> bool:
        """Returns whether a program may delete an original as soon as it has closed a file."""
        if ino in self.arriving:
            return True
        if not (thread := self._copiers.get(ino)) or not (links := inputs_of_closing(thread)):
            return False
        stamp = self._open_files.stamp(ino)
        if stamp is None or not stamp.size:
            return False
        original = await run_in_thread(
            original_among, thread, links, stamp.size, abandon_on_cancel=True
        )
        return original is not None and not self._is_own_save(ino, original.st_mtime_ns, thread)

    async def syncs_filesystem(self, op: Op) -> bool:
        """Returns whether a request comes from `sync -f`."""
        command = await self._callers.command_of(op)
        return command[:1] == [b"sync"] and any(word.startswith(SYNCFS_OPTIONS) for word in command)

    async def is_by_mover(self, op: Op) -> bool:
        return _is_mover(await self._callers.command_of(op))

    async def ends_with_time(self, before: Attr, mtime_ns: int | None, op: Op) -> bool:
        """Returns whether a program may delete an original as soon as it has set the time of a closed file."""
        if mtime_ns is None or not op.op_id:  # ckptfs itself sets times too
            return False
        now_ns = self._open_files.arena.now_ns()
        if before.mtime_ns < mtime_ns <= now_ns + SECOND_NS:
            return False  # the present time
        command = await self._callers.command_of(op)
        if stat.S_ISLNK(before.mode):
            return _is_mover(command) or KEEPERS.isdisjoint(command[:1])
        if not stat.S_ISREG(before.mode):
            return _is_mover(command)
        self.copied[before.ino] = None
        if len(self.copied) > MAX_COPIES:
            self.copied.popitem(last=False)
        is_inner_copy = (before.ino, before.size, mtime_ns) in self._inner_copies
        if is_inner_copy or not KEEPERS.isdisjoint(command[:1]):
            return False
        if self._is_own_save(before.ino, mtime_ns, self._callers.thread_of(op)):
            return False
        if self._open_files.has_writers(before.ino):
            self.arriving.add(before.ino)
        return before.ino not in self.arriving

    def _is_own_save(self, ino: int, original_ns: int, thread: int) -> bool:
        """Lightning writes each checkpoint to /tmp first. That is a save which nobody has synced."""
        if not any(name.endswith(b".ckpt") for _, name in self._index.names(ino)):
            return False
        age_ns = self._open_files.arena.now_ns() - original_ns
        return 0 <= age_ns < self._callers.age_s(thread) * SECOND_NS


def _is_mover(command: list[bytes]) -> bool:
    return command[:1] == [b"mv"] or any(word.startswith(REMOVING_OPTIONS) for word in command)
