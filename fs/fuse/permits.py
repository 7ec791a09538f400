"""Permits: the event loop's decisions that let threads read or write a range of a file without asking again.

Invariants:
- Only the event loop adds and ends permits. Threads call `take` and `give_back`.
- What a permit holds (reserved space, cached blocks, a descriptor) is released when it has ended and no thread uses it.
- A permit ends at any release of its file, and when it was not used between two calls of `end_unused`.
"""

import contextlib
import os
import threading
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field

from fs.fuse import protocol
from fs.types import FH_INO_MASK

WHOLE_FILE = range(1 << 63)
READS_PER_FILE = 8  # permits; for as many readers of different parts
NOTED_READS = 512


def write_part(request: memoryview | bytes, done: int, fd: int) -> int:
    """Writes the data of a request after its first *done* bytes, like os.pwrite."""
    offset = protocol.TRANSFER.unpack_from(request)[3]
    return os.pwrite(fd, protocol.data_of(request)[done:], offset + done)


@dataclass(slots=True, eq=False)
class Permit:
    """Allows requests whose bytes are all in *offsets*, on the descriptor *fd*.

    Threads call *is_current* before each request.
    *reads*: offset and size of the last requests. *write*: executes a WRITE like `write_part`.
    """

    fd: int
    offsets: range = WHOLE_FILE
    is_current: Callable[[], bool] = lambda: True
    held: contextlib.ExitStack = field(default_factory=contextlib.ExitStack)
    reads: deque[tuple[int, int]] = field(default_factory=lambda: deque(maxlen=NOTED_READS))
    write: Callable[[memoryview, int, int], int] = write_part
    users: int = 0
    was_used: bool = True


class Permits:
    """The permits of one connection, by opcode and file handle."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._permits: dict[tuple[int, int], list[Permit]] = {}
        self._ended: list[Permit] = []  # threads still use them

    def __bool__(self) -> bool:
        return bool(self._permits or self._ended)

    def take(self, opcode: int, fh: int, offset: int, size: int) -> Permit | None:
        """Returns a permit for a request, which the caller gives back. None if there is none."""
        with self._lock:
            for permit in self._permits.get((opcode, fh), ()):
                offsets = permit.offsets
                if offsets.start <= offset <= offsets.stop - size and permit.is_current():
                    permit.users += 1
                    permit.was_used = True
                    return permit
        return None

    def has(self, request: memoryview) -> bool:
        """Returns whether a READ or WRITE has a permit."""
        opcode, _, fh, offset, size = protocol.TRANSFER.unpack_from(request)
        if (permit := self.take(opcode, fh, offset, size)) is not None:
            self.give_back(permit)
        return permit is not None

    def give_back(self, permit: Permit) -> None:
        with self._lock:
            permit.users -= 1

    def add(self, opcode: int, fh: int, permit: Permit) -> None:
        with self._lock:
            permits = self._permits.setdefault((opcode, fh), [])
            permits.append(permit)
            self._ended += permits[:-READS_PER_FILE]
            del permits[:-READS_PER_FILE]
        self.release_ended()

    def pop_reads(self, fh: int) -> list[tuple[int, int]]:
        """Returns offset and size of the reads that threads have answered since the last call, joined if adjacent."""
        joined: list[tuple[int, int]] = []
        for permit in self._permits.get((protocol.READ, fh), ()):
            for offset, size in sorted(permit.reads.popleft() for _ in range(len(permit.reads))):
                if joined and sum(joined[-1]) == offset:
                    joined[-1] = joined[-1][0], joined[-1][1] + size
                else:
                    joined.append((offset, size))
        return joined

    def end_writes(self, fh: int) -> None:
        self._end(lambda key, permit: key == (protocol.WRITE, fh))

    def end_file(self, ino: int) -> None:
        self._end(lambda key, permit: key[1] & FH_INO_MASK == ino)

    def end_unused(self) -> None:
        self._end(lambda key, permit: not permit.was_used)
        for permits in self._permits.values():
            for permit in permits:
                permit.was_used = False

    def _end(self, should_end: Callable[[tuple[int, int], Permit], bool]) -> None:
        with self._lock:
            for key, permits in list(self._permits.items()):
                self._ended += [permit for permit in permits if should_end(key, permit)]
                permits[:] = [permit for permit in permits if not should_end(key, permit)]
                if not permits:
                    del self._permits[key]
        self.release_ended()

    def release_ended(self) -> None:
        """Releases what ended permits hold, unless a thread still uses them."""
        for permit in [permit for permit in self._ended if not permit.users]:
            self._ended.remove(permit)
            permit.held.close()
