"""The records of a series of checkpoints, as the index of a single mount and etcd store them. Pure.

Invariant: a record names versions of files. It stays true if the files are deleted or overwritten.
"""

import stat
import zlib
from collections.abc import Iterator
from typing import NamedTuple

import msgspec
import xxhash

from fs.checkpoints.kinds import WEIGHTS, kind_of
from fs.errors import CkptfsError
from fs.types import InodeNumber

FORMAT = 1  # the first byte of a record
MAX_FILES = 60_000  # of a checkpoint: the keeper has several of them in memory and in each record
MAX_RECORD_BYTES = 256 << 20
VersionId = tuple[InodeNumber, int]  # inode number, version
EVERY_ARENA = -1
NO_TIME = 2**63  # of the ending of an arena whose loss was handled earlier
replace = msgspec.structs.replace


class OpenWriter(NamedTuple):
    """A file that is open for writing in an arena (0: on a single mount)."""

    key: str
    arena: int
    since_ns: int


class Editor(NamedTuple):
    """More about an `OpenWriter`.

    *is_awaited*: it is mapped, or has changes to merge, so `wait` waits for it whatever its name is.
    *is_loaded*: it was finished before the open, and no change has been seen. tensordict loads like that.
    """

    key: str
    arena: int
    is_awaited: bool
    is_loaded: bool


class SavedFile(msgspec.Struct, frozen=True, array_like=True):
    """One version of a file, a symlink or a directory (its key ends in "/").

    *text*: the contents of a pointer, or the target of a symlink. Such a file needs no other copy.
    """

    key: str
    ino: InodeNumber
    version: int
    size: int
    mtime_ns: int
    mode: int
    uid: int = 0
    gid: int = 0
    text: bytes | None = None

    @property
    def id(self) -> VersionId:
        return self.ino, self.version

    @property
    def has_bytes(self) -> bool:
        """Whether the record alone cannot restore the file."""
        return stat.S_ISREG(self.mode) and self.size > 0 and self.text is None

    @property
    def is_data(self) -> bool:
        """Whether the file may hold weights. Other files belong to a checkpoint too, but begin no save."""
        return stat.S_ISREG(self.mode) and kind_of(self.key, self.size, in_save=True) is WEIGHTS


class Ending(msgspec.Struct, frozen=True, array_like=True):
    """The end of a process in an arena, which has written the files *inos*; None: the end of all its processes.

    *open_keys*: the files that were open for writing when it died. *writer*: its number in the record of
    writers (fs.writers.writes); 0 if that has nothing to undo, and in earlier releases.
    """

    arena: int
    at_ns: int
    has_died: bool
    inos: frozenset[InodeNumber] | None = None
    open_keys: tuple[str, ...] = ()
    writer: int = 0

    def has_written(self, file: SavedFile) -> bool:
        """Returns whether it may have written a version of its arena."""
        return self.inos is None or (file.ino in self.inos and file.mtime_ns <= self.at_ns)


class Habit(msgspec.Struct, frozen=True, array_like=True):
    """What a whole save and its predecessor have in common. Without a predecessor, it is empty.

    *names*: one for each file; in a numbered series without their numbers. *length_ns*: of the longer save.
    *deletes_first*: the job deleted its last checkpoint, or its directory, before it saved.
    """

    names: tuple[str, ...] = ()
    length_ns: int = 0
    deletes_first: bool = False


class WholeSave(msgspec.Struct, frozen=True, array_like=True):
    """A complete checkpoint. *label*: its name without directories; "" for fixed names.

    *carried*: keys of files that an earlier save has written. *directories*: all above its files.
    *doubt*: why it may lack files all the same (replicator.saves.proofs).
    """

    label: str
    saved_ns: int
    files: tuple[SavedFile, ...]
    pointers: tuple[SavedFile, ...] = ()
    directories: tuple[SavedFile, ...] = ()
    carried: tuple[str, ...] = ()
    habit: Habit = Habit()
    doubt: str = ""

    def largest(self) -> SavedFile:
        """Returns the file by which users know the save. An export beside fixed names is none of its own."""
        usual = set(self.habit.names)
        return max(self.files, key=lambda file: (file.key in usual, file.size))

    def continues(self, other: WholeSave) -> bool:
        """Returns whether this is the same save as *other*, perhaps with more files."""
        data = {file.id for file in other.files if file.is_data}
        return self.label == other.label and data <= {file.id for file in self.files}


class TierRecord(msgspec.Struct, frozen=True, array_like=True):
    """The checkpoint that is safe in a tier, and the one that is being copied there."""

    safe: WholeSave | None = None
    target: WholeSave | None = None


class Restoration(msgspec.Struct, frozen=True, array_like=True):
    """The intent of a recovery: *back* returns, and the entries *aside* move to the directory *folder*.

    *restored*: each file to create, and the number of its new inode. *created*: the keys that do not exist before.
    *arenas*: those whose loss is its proof. *is_only_lost*: with its lost files, no save would be broken.
    *reason*: the proof, as a sentence. *path*: a file that the job resumes from. *is_of_series*: *back* is a checkpoint
    of the series that has this intent, and not only a save in the record of writers. *path_ns*: when *path* was saved.
    It is after *back* if the job has filled another slot since.
    """

    back: WholeSave
    restored: tuple[tuple[SavedFile, InodeNumber], ...]
    aside: tuple[SavedFile, ...]
    folder: str = ""
    cause: str = ""
    created: tuple[str, ...] = ()
    arenas: tuple[int, ...] = ()
    is_only_lost: bool = False
    reason: str = ""
    path: str = ""
    is_of_series: bool = True
    path_ns: int = 0


class Reversal(msgspec.Struct, frozen=True, array_like=True):
    """A finished recovery, with all that is needed to undo it. See Restoration.

    *back*: a file of the checkpoint that the job was to resume from. *restored*: the version that each key got.
    """

    folder: str
    at_ns: int
    back: SavedFile
    restored: dict[str, VersionId]
    aside: tuple[str, ...]
    created: tuple[str, ...] = ()
    arenas: tuple[int, ...] = ()
    is_only_lost: bool = False


class Absence(msgspec.Struct, frozen=True, array_like=True):
    """A lost arena that has written a series, and may return. *seen_ns*: its last change before, by its own clock."""

    loss: Ending
    seen_ns: int


class SeriesRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """A series. *homes*: the directories that hold its checkpoints, each "" or ending in "/".

    *pause_ns*: between its last two saves. *accepted_ns*: a user has waited for all files that are not newer.
    *outlived_ns*: no death would undo the saves that are not newer. It stands in for the time of a death that nobody
    has seen. *reversals*: the recoveries since the last save, the oldest first. *companions*: see
    replicator.saves.evidence.companions; by the `saved_ns` of their checkpoint. *parts*, *whole_ns*: see
    replicator.saves.evidence.parts. *milestones*: a rule like `every 10th` retains them, and the store lacks them.
    """

    name: str
    is_fixed: bool
    homes: tuple[str, ...] = ()
    ram: TierRecord = TierRecord()
    store: TierRecord = TierRecord()
    pause_ns: int = 0
    accepted_ns: int = 0
    outlived_ns: int = 0
    restoration: Restoration | None = None
    reversals: tuple[Reversal, ...] = ()
    absences: tuple[Absence, ...] = ()
    companions: dict[int, tuple[SavedFile, ...]] = {}
    parts: tuple[str, ...] = ()
    whole_ns: int = 0
    milestones: tuple[WholeSave, ...] = ()

    def checkpoints(self) -> list[WholeSave]:
        """Returns the checkpoints whose files must not be freed."""
        returning = None if self.restoration is None else self.restoration.back
        found = self.ram.target, self.ram.safe, self.store.target, self.store.safe, returning
        return [checkpoint for checkpoint in found if checkpoint is not None]

    def files(self) -> Iterator[SavedFile]:
        for checkpoint in self.checkpoints():
            yield from checkpoint.files


class RecoveryReport(msgspec.Struct, frozen=True):
    """A finished recovery: the checkpoint *path* of *saved_ns* has returned, and *paths* are in *folder*.

    *is_over*: the job has saved since, or its run was removed.
    """

    at_ns: int
    series: str
    cause: str
    path: str
    paths: tuple[str, ...]
    folder: str
    saved_ns: int = 0
    is_over: bool = False


class RefusalReport(msgspec.Struct, frozen=True):
    """Why the last save in the directory *path* has stayed after a failure. *is_warning*: it may be broken.

    *file*: the version that is in doubt. *is_torn*: it is certainly broken.
    """

    at_ns: int
    path: str
    reason: str
    is_warning: bool = False
    file: SavedFile | None = None
    is_torn: bool = False


class DeclaredSeries(msgspec.Struct, frozen=True, array_like=True):
    """The files of a series with a safe save (fs.checkpoints.declared_series). *is_stored*: the store has one.

    *label*: of that save. *marked_ns*: under fixed names, the time of its marker.
    """

    patterns: tuple[str, ...]
    is_stored: bool
    label: str = ""
    marked_ns: int = 0


class KeeperNotes(msgspec.Struct, omit_defaults=True):
    """Facts about all series: the names that jobs have shown (fs.checkpoints.names.Lessons), and recoveries.

    *rotated*: learned series, and the stems that their jobs rotate (fs.checkpoints.learning).
    *joined*: series that one pointer names, each with the series that it is a part of. *warnings*: each
    with the path that it is about.
    """

    rotated: list[str] = []
    rewritten: list[str] = []
    joined: dict[str, str] = {}
    recoveries: int = 0
    reports: list[RecoveryReport] = []
    warnings: list[tuple[str, str]] = []
    refusals: list[RefusalReport] = []
    declared: dict[str, DeclaredSeries] = {}


class UnreadableRecord(CkptfsError):
    """A record is damaged, or has a newer format."""


def too_many_files() -> str:
    """Returns the warning about a checkpoint with more than MAX_FILES files."""
    return (
        f"a checkpoint of more than {MAX_FILES:,} files is copied, but not protected from rotation, and not "
        "brought back after a failure; save fewer, larger files"
    )


def series_id(name: str) -> str:
    """Returns a short name of a series for keys."""
    return xxhash.xxh3_128_hexdigest(name.encode(errors="surrogatepass"))


def pack(record: object) -> bytes:
    return bytes([FORMAT]) + zlib.compress(msgspec.msgpack.encode(record), 1)


def unpack[T](kind: type[T], data: bytes) -> T:
    """Decodes the result of `pack`. Raises UnreadableRecord."""
    if data[:1] != bytes([FORMAT]):
        raise UnreadableRecord("a record of checkpoints has an unknown format; upgrade this node")
    try:
        plain = zlib.decompressobj().decompress(data[1:], MAX_RECORD_BYTES)
        return msgspec.msgpack.decode(plain, type=kind)
    except (zlib.error, msgspec.MsgspecError) as error:
        raise UnreadableRecord(f"a record of checkpoints is damaged: {error}") from None
