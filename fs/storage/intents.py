"""The intent of a cut: all changes of names that take the store to it. The next owner finishes an interrupted one.

Invariants:
- The store has all contents before the first name changes: in uploads, in hidden directories or in the intent itself.
- An intent is finished only if it was begun, and each of its keys is as it was before or after a step. So it undoes
  nothing that a user or an earlier release has done since.
- In a directory, only the intents of the same user count.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable
from typing import Literal

import msgspec

from fs.storage.base import (
    ABSENT,
    HIDDEN,
    MANIFESTS,
    OWNER_KEY,
    SPARE,
    ObjectInfo,
    ObjectMissing,
    ObjectStore,
    PlainDirectory,
    StoreError,
    StoreRefused,
    as_directory,
)
from fs.storage.directory.directories import STAGING
from fs.storage.manifests import Manifest, list_records, manifest_key, read_record
from fs.storage.object_metadata import PREFIX, is_usable_part

log = logging.getLogger("ckptfs.upload")

INTENTS = f"{MANIFESTS}intents/"
ATTEMPTS = 3  # the nodes of a new cluster may all be finishing it


def _require_path(key: str) -> None:
    parts = key.removesuffix("/").split("/")
    if parts[0] == HIDDEN or not all(map(is_usable_part, parts)):
        raise ValueError(f"{key!r} is no path of a mount")


class DirectoryMove(msgspec.Struct, frozen=True):
    """One rename(2). *names*: of all objects in the directory, relative to it. *ino*: its inode in the store."""

    source: str
    key: str
    names: tuple[str, ...]
    ino: int = 0

    def __post_init__(self) -> None:
        for key in (self.source, self.key):
            _require_path(key)

    @property
    def is_new(self) -> bool:
        """Whether the source is a hidden directory that was made for this cut."""
        return self.source.removesuffix("/").rpartition("/")[2].startswith(STAGING)


class NameChange(msgspec.Struct, frozen=True, omit_defaults=True):
    """Gives a key, which has the ETag *before*, an object with *meta*; without them, deletes it.

    The contents are those of the upload, of the first of *sources* that has them, or else *data*.
    *spare*: the key to which the old object is copied first. *series*: its manifest may name such a key instead.
    """

    key: str
    before: str = ABSENT
    meta: dict[str, str] | None = None
    data: bytes = b""
    upload_id: str = ""
    sources: tuple[str, ...] = ()
    source_etag: str = ""
    spare: str = ""
    series: str = ""

    def __post_init__(self) -> None:
        _require_path(self.key)
        if self.spare and self.spare.rpartition("/")[0] + "/" != SPARE:
            raise ValueError(f"{self.spare!r} is no spare key")

    def has_result(self, info: ObjectInfo | None) -> bool:
        if info is None or self.meta is None:
            return info is None and self.meta is None
        names = PREFIX + "generation", PREFIX + "mtime-ns", PREFIX + "blocks", PREFIX + "target"
        is_same = all(info.meta.get(name) == self.meta[name] for name in self.meta.keys() & names)
        return is_same or self.key.endswith("/")


class Intent(msgspec.Struct, frozen=True):
    """*moves* come before *changes*. Without *is_whole*, it only names hidden directories for their removal."""

    format: Literal[1]
    moves: tuple[DirectoryMove, ...]
    changes: tuple[NameChange, ...]
    is_whole: bool


Repeat = Callable[[Callable[[], None]], None]  # does some work, and again while the store is silent


def once(work: Callable[[], None]) -> None:
    work()


def finish_intents(
    store: ObjectStore, on_progress: Callable[[], None], repeat: Repeat = once
) -> None:
    """Finishes the cuts of the previous owner. Blocks. Where that fails, the manifests still name whole saves."""

    def finish() -> None:
        for key, intent in read_intents(store).items():
            if intent.is_whole and _Finisher(store, intent, on_progress).run():
                log.warning("finished an interrupted upload to %s", store.describe())
            remove_intent(store, key, intent)

    for attempts_left in reversed(range(ATTEMPTS)):
        try:
            repeat(finish)
            return
        except StoreError as error:
            if not attempts_left:
                log.warning("cannot finish the interrupted uploads of the last mount: %s", error)


def read_intents(store: ObjectStore) -> dict[str, Intent]:
    """Returns the valid intents of this user by key. Blocks. Raises StoreError."""
    directory, intents = as_directory(store), {}
    for key in list_records(store, INTENTS):
        try:
            is_own = directory is None or _is_own(directory, key)
            if is_own and (intent := read_record(store, key, Intent)):
                intents[key] = intent
        except StoreRefused as error:
            log.warning("%s", error)
    return intents


def _is_own(directory: PlainDirectory, key: str) -> bool:
    """Compares with the claim of this mount, because NFS may give its files another owner."""
    status, own = directory.status(key), directory.status(OWNER_KEY)
    return status is not None and own is not None and status.st_uid == own.st_uid


def remove_intent(store: ObjectStore, key: str, intent: Intent) -> None:
    """Removes an intent, and its hidden directories. Blocks. Raises StoreError."""
    if (directory := as_directory(store)) is not None:
        for move in intent.moves:
            if move.is_new:
                directory.remove_staged(move.source, move.names)
    store.delete(key)


class _Finisher:
    def __init__(self, store: ObjectStore, intent: Intent, on_progress: Callable[[], None]) -> None:
        self._store = store
        self._directory = as_directory(store)
        self._intent = intent
        self._on_progress = on_progress
        self._spares: dict[str, dict[str, str]] = {}  # by series and key
        self._moves = [move for move in intent.moves if not self._is_moved(move)]

    def run(self) -> bool:
        """Returns whether it has changed the store."""
        changes = self._intent.changes
        found = {change.key: self._head(self._before_moves(change.key)) for change in changes}
        last = {change.key: change for change in changes}
        left = [change for change in changes if not last[change.key].has_result(found[change.key])]
        if not (left or self._moves) or not self._was_interrupted(found):
            return False
        if not all(map(self._can_move, self._moves)):
            return False
        uploads = (change for change in left if change.upload_id)
        parts = {one.key: self._store.parts(one.key, one.upload_id) for one in uploads}
        for move in self._moves:
            assert self._directory is not None
            self._directory.rename(move.source, move.key, move.names)
        for change in left:
            self._make(change, [(part.number, part.etag) for part in parts.get(change.key, ())])
        return True

    def _head(self, key: str | None) -> ObjectInfo | None:
        self._on_progress()
        with contextlib.suppress(ObjectMissing):
            return None if key is None else self._store.head(key)
        return None

    def _ino_of(self, key: str | None) -> int | None:
        status = self._directory.status(key) if self._directory and key else None
        return None if status is None else status.st_ino

    def _is_moved(self, move: DirectoryMove) -> bool:
        return self._ino_of(move.key) == move.ino

    def _can_move(self, move: DirectoryMove) -> bool:
        is_free = not self._ino_of(move.key) or any(one.source == move.key for one in self._moves)
        return is_free and self._ino_of(move.source) == move.ino

    def _before_moves(self, key: str) -> str | None:
        """Returns where the object lies that the remaining moves bring to a key."""
        for move in reversed(self._moves):
            if key.startswith(move.key):
                return move.source + key.removeprefix(move.key)
            if key.startswith(move.source):
                return None
        return key

    def _was_interrupted(self, found: dict[str, ObjectInfo | None]) -> bool:
        """Returns whether the store is between the two cuts, and has no other changes of their files."""
        files = [change for change in self._intent.changes if not change.key.endswith("/")]
        etags = {key: info.etag if info else ABSENT for key, info in found.items()}
        changed = {one.key for one in files if etags[one.key] != one.before}
        done = [one for one in files if one.key in changed and one.has_result(found[one.key])]
        if changed != {one.key for one in done}:
            return False
        if self._intent.moves:
            return self._intent.moves[0] not in self._moves
        # A missing file alone may be a user's deletion. But a pointer goes before the files that are replaced.
        has_old = any(found[one.key] for one in files)
        return any(one.meta for one in done) or (has_old and done[:1] == files[:1])

    def _make(self, change: NameChange, parts: list[tuple[int, str]]) -> None:
        store, key, old = self._store, change.key, self._head(change.key)
        if change.has_result(old):
            return
        expect = None if key.endswith("/") else change.before if old else ABSENT
        spare = self._spare_of(change)
        if spare and old is not None and self._head(spare) is None:
            store.copy(key, spare, old.meta, change.before)
        if change.meta is None:
            store.delete(key, expect)
        elif change.upload_id:
            store.complete(key, change.upload_id, parts, expect)
        elif change.sources:
            source = self._source_of(change)
            store.copy(source.key, key, change.meta, source.etag, expect)
        else:
            store.put(key, change.data, change.meta, expect)

    def _spare_of(self, change: NameChange) -> str:
        if not change.series:
            return change.spare
        if change.series not in self._spares:
            manifest = read_record(self._store, manifest_key(change.series), Manifest)
            files = manifest.files if manifest else ()
            self._spares[change.series] = {one.path: one.spare for one in files}
        return self._spares[change.series].get(change.key, "")

    def _source_of(self, change: NameChange) -> ObjectInfo:
        for info in filter(None, map(self._head, change.sources)):
            is_spare = info.key.startswith(SPARE)  # its name tells its version
            if is_spare or info.etag == change.source_etag or change.has_result(info):
                return info
        raise ObjectMissing(f"the store no longer has the contents of {change.key}")
