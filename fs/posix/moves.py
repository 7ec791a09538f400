"""Tells a move into the mount from other writes. A move is a copy and a deletion, and no program syncs between them.

The sign is that a file gets the time of its original: `mv` sets it before the close, and `shutil.move` after it.

Invariants:
- An unknown program that sets such a time counts as a move. Only the programs in KEEPERS are known to delete nothing.
- An open file waits in its close, because `mv` deletes the original even if it could not set the time.
- `rsync --remove-source-files` deletes an original whose copy is there already, so its stat of that copy waits.
"""

import stat
from collections import OrderedDict, deque
from typing import Protocol

from fs.cache.open_files import OpenFiles
from fs.metadata.database import Index
from fs.types import Attr, Op

KEEPERS = frozenset(b"cp install tar gtar bsdtar cpio unzip touch rsync".split())
REMOVING_OPTIONS = b"--remove-so", b"--remove-se"  # of rsync, which needs no time for a move
MAX_ORIGINALS = 256
MAX_COPIES = 1 << 16
SECOND_NS = 10**9


class Callers(Protocol):
    """The processes behind requests."""

    async def command_of(self, op: Op) -> list[bytes]:
        """Returns the name of a program, and for rsync its arguments; nothing if it is unknown."""

    def thread_of(self, op: Op) -> int:
        """Returns the thread's ID; 0 if it is unknown."""

    def age_s(self, op: Op) -> float:
        """Returns a time for which a process has certainly existed."""

    def uses_passthrough(self, ino: int) -> bool | None: ...


class Moves:
    """Finds the calls that end a move."""

    def __init__(self, index: Index, open_files: OpenFiles, callers: Callers) -> None:
        self.arriving: set[int] = set()  # open files whose closes wait
        self.copied: OrderedDict[int, None] = OrderedDict()  # files with the time of an original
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
        if await self.is_by_mover(op):
            self.arriving.add(ino)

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
        if not stat.S_ISREG(before.mode):
            return _is_mover(command)
        self.copied[before.ino] = None
        if len(self.copied) > MAX_COPIES:
            self.copied.popitem(last=False)
        is_inner_copy = (before.ino, before.size, mtime_ns) in self._inner_copies
        if is_inner_copy or not KEEPERS.isdisjoint(command[:1]):
            return False
        # Lightning writes each checkpoint to /tmp first. That is a save which nobody has synced.
        is_checkpoint = any(name.endswith(b".ckpt") for _, name in self._index.names(before.ino))
        if is_checkpoint and 0 <= now_ns - mtime_ns < self._callers.age_s(op) * SECOND_NS:
            return False
        if self._open_files.has_writers(before.ino):
            self.arriving.add(before.ino)
        return before.ino not in self.arriving


def _is_mover(command: list[bytes]) -> bool:
    return command[:1] == [b"mv"] or any(word.startswith(REMOVING_OPTIONS) for word in command)
