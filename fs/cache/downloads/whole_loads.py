"""Downloads a file during open(2). The kernel then reads it without the worker.

That is done if the allowance of fs.cache.downloads.readahead covers the file, or if its reader will read all of it.

Invariants:
- The only evidence of that is that the same program of the same job has read *similar* files whole, and none in part.
  Similar files have the same suffix, and directories that differ only in numbers. A file that was read whole speaks
  only for those of about its size, and for those whose names differ from its own only in numbers.
- The reads of such a file are not seen. So after UNSEEN_PER_LOAD files for each one that was, the next is downloaded on
  demand again.
- An open waits for at most ALLOWED_WAIT_S. With evidence it waits up to MAX_WAIT_S, while the download is fast.
  It never fails because of the download.
"""

import math
import posixpath
from collections import OrderedDict
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field

import trio

from fs.cache.downloads.fetcher import Fetcher
from fs.cache.file_sizes import shape_of
from fs.cache.open_files import OpenFiles
from fs.cache.options import CacheOwner
from fs.metadata.paths import ObjectKeys
from fs.types import Attr, Op

MIN_BYTES = 8 << 20
WHOLE_SHARE = 0.9
MAX_GROWTH = 8  # a file says nothing about a much larger one
UNSEEN_PER_LOAD = 4
MAX_WAIT_S = 10.0
ALLOWED_WAIT_S = 3.0  # for the bytes of about a second
LEAST_BYTES_S = 128 << 20  # with a slower source, it is better to read while the file arrives
HABITS_KEPT, LOADS_KEPT = 256, 16


@dataclass(slots=True)
class _Load:
    """A file whose reads the worker answers."""

    shape: str
    size_bytes: int
    read_bytes: int = 0

    def speaks_for(self, other: _Load) -> bool:
        if other.shape == self.shape:
            return other.size_bytes <= MAX_GROWTH * self.size_bytes
        return math.isclose(other.size_bytes, self.size_bytes, rel_tol=1 - WHOLE_SHARE)


@dataclass(slots=True)
class _Habit:
    """The last loads of similar files by one program, by inode."""

    loads: OrderedDict[int, _Load] = field(default_factory=OrderedDict)
    unseen: int = 0


class WholeLoads:
    """Learns how programs read. *program_of* identifies the program and the job behind a request; None: unknown."""

    def __init__(
        self,
        open_files: OpenFiles,
        paths: ObjectKeys,
        fetcher: Fetcher,
        owner: CacheOwner,
        program_of: Callable[[Op], Hashable | None],
    ) -> None:
        self._open_files = open_files
        self._paths = paths
        self._fetcher = fetcher
        self._owner = owner
        self._program_of = program_of
        self._habits: OrderedDict[Hashable, _Habit] = OrderedDict()
        self._watched: OrderedDict[int, _Load] = OrderedDict()

    async def on_open(self, attr: Attr, op: Op) -> bool:
        """Handles an open for reading of a file that is not cached. Returns whether it is in RAM now."""
        ino = attr.ino
        if attr.size < MIN_BYTES or not self._owner.has_passthrough():
            return False
        if self._owner.uses_passthrough(ino) is not None:
            return False  # an open file keeps its lane
        program, paths = self._program_of(op), self._paths.keys(ino)
        load = _Load(shape_of(paths[0] if paths else ""), attr.size)
        is_known = program is not None and paths
        habit = self._habit_of((op.uid, program), load.shape) if is_known else _Habit()
        if self._expects_whole(habit, ino, load):
            habit.unseen += 1
            with trio.move_on_after(MAX_WAIT_S):
                await self._fetcher.try_load(ino, LEAST_BYTES_S)
        else:
            with trio.move_on_after(ALLOWED_WAIT_S):
                await self._fetcher.load_if_allowed(attr)
        if self._fetcher.attr(ino).cached:
            return not self._open_files.arena.is_on_disk(ino)
        habit.unseen = 0
        for loads, limit in ((habit.loads, LOADS_KEPT), (self._watched, HABITS_KEPT)):
            loads[ino] = load
            if len(loads) > limit:
                loads.popitem(last=False)
        return False

    def note_read(self, ino: int, size_bytes: int) -> None:
        """Counts a read that the worker answers. Threads may call it."""
        if (load := self._watched.get(ino)) is not None:
            load.read_bytes += size_bytes

    def _habit_of(self, program: Hashable, shape: str) -> _Habit:
        key = program, posixpath.dirname(shape), posixpath.splitext(shape)[1]
        habit = self._habits[key] = self._habits.pop(key, _Habit())
        if len(self._habits) > HABITS_KEPT:
            self._habits.popitem(last=False)
        return habit

    def _expects_whole(self, habit: _Habit, ino: int, new: _Load) -> bool:
        whole_loads = 0
        for earlier, load in habit.loads.items():
            if load.read_bytes >= WHOLE_SHARE * load.size_bytes:
                whole_loads += load.speaks_for(new)
            elif earlier == ino or not self._open_files.is_open(earlier):
                return False
        return habit.unseen < UNSEEN_PER_LOAD * whole_loads
