"""The manifests in the object store, which name the last safe checkpoint of each series.

    .ckptfs-tier/manifests/series/<id>.json       Manifest: the files of the safe checkpoint
    .ckptfs-tier/manifests/unfinished/<id>.json   Manifest without files: a newer save may be uploaded in part
    .ckptfs-tier/manifests/lessons.json           Manifest with only `rotated`: all learned series
    .ckptfs-tier/manifests/retention.json         RetentionRecord

Invariant: a manifest is validated before it is used. It can name only keys of its own directories, and spare keys.
"""

import stat
from typing import Annotated, Literal

import msgspec

from fs.checkpoints.records import MAX_RECORD_BYTES, Habit, SavedFile, series_id
from fs.storage.base import (
    MANIFESTS,
    SPARE,
    ObjectMissing,
    ObjectStore,
    StoreRefused,
    TransferDamaged,
)
from fs.storage.local_ids import local_gid, local_uid
from fs.storage.object_metadata import PREFIX, is_usable_part
from fs.types import InodeNumber

UNFINISHED, RETENTION_KEY = f"{MANIFESTS}unfinished/", f"{MANIFESTS}retention.json"
LESSONS_KEY = f"{MANIFESTS}lessons.json"
_Number = Annotated[int, msgspec.Meta(ge=-(1 << 62), le=(1 << 63) - 1)]
_Id = Annotated[int, msgspec.Meta(ge=0, lt=1 << 32)]


class ListedFile(msgspec.Struct, frozen=True, omit_defaults=True):
    """A file of a manifest. If the object under *path* has another size or time, it is under *spare*."""

    path: str
    size: _Number
    generation: _Number
    mtime_ns: _Number
    mode: _Id
    uid: _Id
    gid: _Id
    spare: str = ""
    text: bytes | None = None

    def __post_init__(self) -> None:
        is_path = all(map(is_usable_part, self.path.removesuffix("/").split("/")))
        is_spare = self.spare.startswith(SPARE) and "/" not in self.spare.removeprefix(SPARE)
        if not is_path or (self.spare and not is_spare):
            raise ValueError(f"{self.path!r} is no path of a mount")

    @classmethod
    def of(cls, file: SavedFile) -> ListedFile:
        spare = spare_key(file.size, file.mtime_ns, file.key) if file.has_bytes else ""
        attributes = file.mtime_ns, file.mode, file.uid, file.gid
        return cls(file.key, file.size, file.version, *attributes, spare, file.text)

    def as_file(self, ino: InodeNumber) -> SavedFile:
        mode = self.mode if stat.S_ISDIR(self.mode) else self.mode & ~(stat.S_ISUID | stat.S_ISGID)
        attributes = self.mtime_ns, mode, local_uid(self.uid), local_gid(self.gid)
        return SavedFile(self.path, ino, self.generation, self.size, *attributes, self.text)


class Manifest(msgspec.Struct, frozen=True, omit_defaults=True):
    """A series and its safe checkpoint (fs.checkpoints.records)."""

    format: Literal[1]
    series: str
    is_fixed: bool
    homes: tuple[str, ...]
    rotated: tuple[str, ...] = ()
    rewritten: tuple[str, ...] = ()
    joined: tuple[str, ...] = ()
    label: str = ""
    saved_ns: _Number = 0
    pause_ns: _Number = 0
    accepted_ns: _Number = 0
    files: tuple[ListedFile, ...] = ()
    pointers: tuple[ListedFile, ...] = ()
    directories: tuple[ListedFile, ...] = ()
    carried: tuple[str, ...] = ()
    habit: Habit = Habit()
    history: tuple[
        bytes, ...
    ] = ()  # the latest events of its run (replicator.saves.history.archive)
    outlived_ns: _Number = 0
    parts: tuple[str, ...] = ()
    whole_ns: _Number = 0
    companions: tuple[str, ...] = ()  # only for a warning (replicator.saves.evidence.companions)
    begun_ns: _Number = 0  # only in marks (replicator.saves.evidence.begun_saves)
    outputs: tuple[str, ...] = ()  # only in marks: listed files that have proved to be outputs
    doubt: str = ""
    beside: tuple[str, ...] = ()  # saved with it outside its series (replicator.saves.proofs)
    # after forced cuts: the series that are saved with it, and how far apart their times may be
    in_step: tuple[tuple[str, _Number], ...] = ()

    def __post_init__(self) -> None:
        if not all(file.path.startswith(self.homes) for file in self.files):
            raise ValueError("it names a file of another series")
        for key in (*self.companions, *self.beside):
            if not all(map(is_usable_part, key.split("/"))):
                raise ValueError(f"{key!r} is no path of a mount")
        for part in self.parts:
            if not (part.endswith("/*") and all(map(is_usable_part, part.split("/")))):
                raise ValueError(f"{part!r} is no series of a mount")


class RetainingRules(msgspec.Struct, frozen=True):
    """The (path, group, retain) of all rules of a mount, and until when they applied (0: they still do)."""

    rules: tuple[tuple[str, str, str], ...]
    until_ns: int = 0


class RetentionRecord(msgspec.Struct, frozen=True):
    """All sets of rules that have retained checkpoints in this store."""

    format: Literal[1]
    periods: tuple[RetainingRules, ...]


def spare_key(size: int, mtime_ns: int, key: str) -> str:
    """Returns the key to which an object is copied before it is replaced. It is the same on every mount."""
    return f"{SPARE}{series_id(key)[:16]}-{size}-{mtime_ns}"


def manifest_key(series: str) -> str:
    return f"{MANIFESTS}series/{series_id(series)}.json"


def unfinished_key(series: str) -> str:
    return f"{UNFINISHED}{series_id(series)}.json"


def read_record[T](store: ObjectStore, key: str, kind: type[T]) -> T | None:
    """Returns a record of the store, or None. Blocks. Raises StoreError; StoreRefused if it is invalid."""
    try:
        return msgspec.json.decode(store.read(key, MAX_RECORD_BYTES)[0], type=kind)
    except ObjectMissing:
        return None
    except (msgspec.MsgspecError, RecursionError, UnicodeError, TransferDamaged) as error:
        if isinstance(error, TransferDamaged) and store.head(key).size <= MAX_RECORD_BYTES:
            raise  # a broken connection
        text = f"it is damaged or from a newer ckptfs ({error}): upgrade, or delete this object"
        raise StoreRefused(f"cannot read {store.url(key)}: {text}") from None


def write_record(store: ObjectStore, key: str, record: object, mode: int = 0) -> None:
    """Writes a record, or deletes it (None). *mode*: of its file in a directory. Blocks. Raises StoreError."""
    if record is None:
        store.delete(key)
    else:
        store.put(
            key, msgspec.json.encode(record), {PREFIX + "mode": f"{mode:04o}"} if mode else {}
        )


def list_unfinished(store: ObjectStore) -> list[str]:
    """Returns the keys that mark unfinished series. Blocks. Raises StoreError."""
    return list_records(store, UNFINISHED)


def list_records(store: ObjectStore, prefix: str) -> list[str]:
    page = store.list(prefix, deep=True)
    keys = [each.key for each in page.objects]
    while page.next_token is not None:
        page = store.list(prefix, deep=True, token=page.next_token)
        keys += [each.key for each in page.objects]
    return [key for key in keys if key.endswith(".json")]
