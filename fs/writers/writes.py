"""The record of writers: which process has changed which name, and how it has ended. Pure.

Invariants:
- A file that is appended to, or changed in place, has no entry. Its process only notes the inode in `Writer.changed`.
- An entry is written before its call runs, so it may describe a change that never happened. Compare it with the file.
"""

import enum
import functools
import posixpath
import signal
from collections.abc import Callable

import msgspec

from fs.checkpoints.completeness import role_of
from fs.checkpoints.kinds import WEIGHTS, kind_of
from fs.checkpoints.names import NAMES_CACHED, Group, is_best, jobs_in
from fs.checkpoints.records import SavedFile
from fs.checkpoints.vocabulary import is_result
from fs.types import NO_INODE, InodeNumber, Source

WriterId = tuple[int, int]  # the arena, and a number in it
GroupOf = Callable[[str], Group | None]  # returns the named checkpoint of a key
SECOND_NS = 10**9
NODE_LOST = -1  # in place of an exit status


class Kind(enum.IntEnum):
    FILE = 0  # created or truncated
    LINK = 1  # hard or symbolic
    DIRECTORY = 2
    MOVE = 3
    DELETE = 4


class Write(msgspec.Struct, frozen=True, array_like=True):
    """One change of a name. The key of a directory ends in "/". *source*: the key before a move.

    *ino*: 0 for a new directory, and a symlink at first.
    *replaced_ns*: the mtime of the file that had the name; None: it was free.
    *is_open*: the process has not closed the file itself. *ended_ns*: its close, or else its last known change.
    *given_ns*: an mtime that the process has set, as `cp -p` does.
    *is_sparse*: the process has closed the file with holes, which others may fill.
    *replaced*: the version that had the name, with its text, if it was a symlink or a tiny file.
    """

    writer: WriterId
    kind: Kind
    key: str
    began_ns: int
    ended_ns: int
    ino: InodeNumber = NO_INODE
    size: int = 0
    replaced_ns: int | None = None
    is_open: bool = False
    source: str = ""
    given_ns: int | None = None
    is_sparse: bool = False
    replaced: SavedFile | None = None

    @property
    def role(self) -> str:
        return role_in_job(self.key)

    @property
    def is_data(self) -> bool:
        return self.kind is Kind.FILE and kind_of(self.key, self.size, in_save=True) is WEIGHTS

    @property
    def is_by_product(self) -> bool:
        """Whether it changes best.pt, best/model.pt or preds.npz, from which a job does not resume."""
        return is_best(self.key) or is_best(posixpath.dirname(self.key)) or is_result(self.key)

    def has_made(self, file: SavedFile) -> bool:
        """Returns whether a version is the result of this change, and neither an earlier nor a later one."""
        if not self.ino:
            return file.key.endswith("/") or 0 <= file.mtime_ns - self.began_ns < 5 * SECOND_NS
        if self.ino != file.ino:
            return False
        if file.mtime_ns == self.given_ns:
            return True
        if self.kind is Kind.FILE and file.mtime_ns < self.began_ns:
            return False
        return (self.is_open and not self.size) or file.mtime_ns <= self.ended_ns

    def has_begun(self, file: SavedFile) -> bool:
        """Like `has_made`, but also true after ranks have filled their slices of the file."""
        is_filled = self.is_sparse and self.ino == file.ino and file.mtime_ns >= self.began_ns
        return is_filled or self.has_made(file)


class FileRead(msgspec.Struct, frozen=True, array_like=True):
    """Weights that a process has read before its first save. *ended_ns*: their close, or else their open."""

    key: str
    mtime_ns: int
    ended_ns: int
    source: Source = Source.UNKNOWN  # the farthest one of its role


class Writer(msgspec.Struct, frozen=True, array_like=True):
    """A process. *status*: as wait(2) returns it, or NODE_LOST; 0 also if it runs, or if its status is unknown.

    *ended_ns*: 0 while it runs. *loaded*: weights that it has read, or whose entries were dropped; one for each role.
    *launchers*: hashes of the ids that Slurm, torchrun and others have given its job (fs.writers.launchers).
    """

    id: WriterId
    pid: int
    name: str
    born_ns: int
    parent: WriterId | None = None
    ended_ns: int = 0
    status: int = 0
    loaded: tuple[str, ...] = ()
    writes: tuple[Write, ...] = ()
    uid: int = 0
    _unused: int = 0  # stored rows have a value here
    reads: tuple[FileRead, ...] = ()  # one for each role
    is_status_unknown: bool = False
    edits: tuple[Write, ...] = ()  # weights of a save that it has open to change them in place
    # the last files that it has opened to change them, or renamed without an entry; with their mtimes before (0: empty)
    changed: tuple[tuple[InodeNumber, int], ...] = ()
    launchers: tuple[int, ...] = ()

    @property
    def has_died(self) -> bool:
        return self.status != 0

    @property
    def has_ended_well(self) -> bool:
        return bool(self.ended_ns) and not self.has_died and not self.is_status_unknown

    @property
    def active_ns(self) -> int:
        """The time of its last change."""
        return max((write.ended_ns for write in self.writes), default=self.born_ns)

    def describe_end(self) -> str:
        """Returns a clause such as "process 4711 (python) was killed by SIGKILL"."""
        process, number = f"process {self.pid} ({self.name})", self.status & 0x7F
        if self.status == NODE_LOST:
            return f"{process} lost its node or its mount"
        if self.is_status_unknown:
            return f"{process} ended with an unknown status"
        if number:
            names = {known.value: known.name for known in signal.Signals}
            return f"{process} was killed by {names.get(number, f'signal {number}')}"
        return (
            f"{process} exited with status {self.status >> 8}"
            if self.status
            else f"{process} ended"
        )


@functools.lru_cache(8 * NAMES_CACHED)  # each review asks for all keys of a save several times
def role_in_job(key: str) -> str:
    """Returns a key without its ranks and steps. `seed_1/last.pt` and `seed_2/last.pt` keep different roles."""
    return " ".join((role_of(key), *jobs_in(key)))
