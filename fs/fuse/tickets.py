"""The memory that the worker shares with the library of the direct lane (direct.c), and leaves for the next worker.

Invariants:
- A permit holds while its slot shows its ticket. Tickets are random, so a late process cannot change a reused slot.
- The library writes only the *mark*: the ticket plus the offset up to which it has written. It is never trusted beyond
  the permitted range.
- A slot is consistent after each single store, wherever a worker dies.
"""

import mmap
import os
import secrets
from pathlib import Path

TICKETS, MARKS = "../index/tickets", "../index/marks"  # from the arena, whose room is for files
SLOTS, WORDS = 1024, 8
_TICKET, _LAST_TICKET, _START, _END, _WRITTEN_INO, _IS_OUTGROWN = range(6)


def _new_ticket() -> int:
    return secrets.randbits(61) + 1


def _map_table(path: Path) -> memoryview:
    with open(os.open(path, os.O_RDWR | os.O_CREAT, 0o600), "rb", 0) as file:
        os.posix_fallocate(file.fileno(), 0, SLOTS * WORDS * 8)
        return memoryview(mmap.mmap(file.fileno(), 0)).cast("q")


class Slot:
    """The permit of one file."""

    def __init__(self, number: int, tickets: memoryview, marks: memoryview) -> None:
        self.number = number
        self._words, self._mark = tickets[number * WORDS :], marks[number * WORDS :]

    @property
    def ticket(self) -> int:
        """0: there is no permit."""
        return self._words[_TICKET]

    @property
    def written_ino(self) -> int:
        """The open file that has had a permit for writing; 0: none."""
        return self._words[_WRITTEN_INO]

    @property
    def is_outgrown(self) -> bool:
        """Whether the file may be longer than the kernel knows."""
        return bool(self._words[_IS_OUTGROWN])

    @is_outgrown.setter
    def is_outgrown(self, is_outgrown: bool) -> None:
        self._words[_IS_OUTGROWN] = is_outgrown

    def permit_reads(self) -> None:
        self._words[_TICKET] = self.ticket or _new_ticket()

    def permit_writes(self, ino: int, offsets: range) -> None:
        words, ticket = self._words, _new_ticket()
        words[_WRITTEN_INO], words[_LAST_TICKET] = ino, ticket
        self._mark[0], words[_START] = ticket + offsets.start, offsets.start
        words[_END] = offsets.stop
        words[_TICKET] = ticket

    def revoke(self) -> None:
        self._words[_TICKET] = 0

    def progress(self) -> tuple[range, range]:
        """Returns the offsets that have been written under the last permit, and the rest of them."""
        words = self._words
        start, end = min(words[_START], words[_END]), words[_END]
        front = min(max(start, self._mark[0] - words[_LAST_TICKET]), end)
        return range(start, front), range(front, end)

    def forget_progress(self) -> None:
        self._words[_END] = 0

    def clear(self) -> None:
        for word in (_TICKET, _END, _IS_OUTGROWN, _WRITTEN_INO):
            self._words[word] = 0


class Tickets:
    """The two tables of *arena*. Raises OSError."""

    def __init__(self, arena: Path) -> None:
        marks, self._words = _map_table(arena / MARKS), _map_table(arena / TICKETS)
        self.slots = [Slot(number, self._words, marks) for number in range(1, SLOTS)]
        self.note_open()

    def note_open(self) -> None:
        """Tells the library that a descriptor which was not in the mount may be there now."""
        self._words[_TICKET] = _new_ticket()
