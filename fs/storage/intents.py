"""The intent of a cut: all changes of names that take the store to it. The next owner finishes an interrupted one.

Invariants:
- The store has all contents before the first name changes: in uploads, in hidden directories or in the intent itself.
  The exception is a long end of an output, which would be written twice. Until it has come, nothing is finished.
- An intent is finished only if it was begun, and each of its keys is as it was before or after a step. So it undoes
  nothing that a user or an earlier release has done since.
- In a bucket, no step follows an object that the store does not show.
- In a directory, only the intents of the same user count.
"""

import contextlib
import itertools
import logging
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Literal

import msgspec

from fs.storage.base import (
    ABSENT,
    MANIFESTS,
    OWNER_KEY,
    SPARE,
    EarlierObject,
    KeyTaken,
    Move,
    ObjectChanged,
    ObjectInfo,
    ObjectMissing,
    ObjectStore,
    PlainDirectory,
    StoreError,
    StoreRefused,
    UploadMissing,
    as_directory,
    is_silence,
    lacks_space,
)
from fs.storage.directory.directories import is_staged
from fs.storage.directory.renames import Origins
from fs.storage.manifests import Manifest, list_records, manifest_key, read_record
from fs.storage.object_metadata import PREFIX
from fs.storage.trash import COPY_KEY, copy_object, require_path

log = logging.getLogger("ckptfs.upload")

INTENTS = f"{MANIFESTS}intents/"
REQUESTS = 32
ATTEMPTS = 3  # the nodes of a new cluster may all be finishing it


class NameChange(msgspec.Struct, frozen=True, omit_defaults=True):
    """Gives a key, which has the ETag *before*, an object with *meta*; without them, deletes it.

    The contents are those of the upload, of the first of *sources* that has them, or else *data*.
    *offset*: the old object has that many bytes, and *data* are appended to it.
    *has_contents*: if not, only the author of the intent can make this change.
    *spare*: the key to which the old object is copied first. *series*: its manifest may name a further such key.
    *predecessor*: key and ETag of the object whose rights it gets.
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
    offset: int | None = None
    has_contents: bool = True
    predecessor: tuple[str, str] | None = None

    def __post_init__(self) -> None:
        require_path(self.key)
        is_spare = self.spare.rpartition("/")[0] + "/" == SPARE or COPY_KEY.fullmatch(self.spare)
        if self.spare and not is_spare:
            raise ValueError(f"{self.spare!r} is no spare key")

    def has_result(self, info: ObjectInfo | None) -> bool:
        if info is None or self.meta is None:
            return info is None and self.meta is None
        if self.offset is not None:  # later lines may have been added beside the cut
            return info.etag != self.before and info.size >= self.offset + len(self.data)
        names = PREFIX + "generation", PREFIX + "mtime-ns", PREFIX + "blocks", PREFIX + "target"
        is_same = all(info.meta.get(name) == self.meta[name] for name in self.meta.keys() & names)
        return is_same or self.key.endswith("/")


class Intent(msgspec.Struct, frozen=True):
    """Without *is_whole*, it only names hidden directories for their removal.

    Format 1 has no appends, and only moves of directories to free names, before all *changes*.
    Format 3 moves deleted files to the trash. It counts as begun, and each of its changes stands alone.
    """

    format: Literal[1, 2, 3]
    moves: tuple[Move, ...]
    changes: tuple[NameChange, ...]
    is_whole: bool

    def __post_init__(self) -> None:
        for move in self.moves:
            require_path(move.source)
            require_path(move.key)
            if not (move.is_directory or (move.names == ("",) and move.etags)):
                raise ValueError(f"the move of {move.source!r} has no ETag")

    @classmethod
    def of(cls, moves: Sequence[Move], changes: Sequence[NameChange], *, is_whole: bool) -> Intent:
        return cls(2, tuple(moves), tuple(changes), is_whole)


Repeat = Callable[[Callable[[], None]], None]  # does some work, and again while the store is silent


def once(work: Callable[[], None]) -> None:
    work()


def finish_intents(
    store: ObjectStore, on_progress: Callable[[], None], repeat: Repeat = once
) -> list[str]:
    """Finishes the cuts of the previous owner, and returns warnings. Blocks. Raises StoreError.

    If the store has lost the contents of a cut, the manifests still name whole saves.
    """
    lost: set[str] = set()

    def finish() -> None:
        missing: StoreError | None = None
        intents = read_intents(store)
        deletions = {key: intents.pop(key) for key in list(intents) if intents[key].format == 3}
        for key, intent in intents.items():
            finisher = _Finisher(store, intent, on_progress)
            try:
                if intent.is_whole and finisher.run():
                    log.warning("finished an interrupted upload to %s", store.describe())
            except (ObjectMissing, UploadMissing) as error:
                missing = error  # the cuts of other runs may still have their contents
                continue
            lost.update(finisher.lost[:1])
            _return_discarded(store, intent)
            remove_intent(store, key, intent)
        _finish_deletions(store, deletions, on_progress)
        if missing is not None:
            raise missing

    for attempts_left in reversed(range(ATTEMPTS)):
        try:
            repeat(finish)
            break
        except StoreError as error:
            if attempts_left:
                continue
            text = f"cannot finish the interrupted upload of the last mount: {error}"
            if not isinstance(error, ObjectMissing | UploadMissing | ObjectChanged):
                # Otherwise a job would find half of a rename, or the files of two saves.
                raise (StoreError if is_silence(error) else StoreRefused)(text) from None
            log.warning("%s", text)
    return [
        f"the last upload was interrupted before {key} had its last bytes, so other outputs can be "
        "newer than this file; check that they fit together"
        for key in sorted(lost)
    ]


def _finish_deletions(
    store: ObjectStore, intents: dict[str, Intent], on_progress: Callable[[], None]
) -> None:
    """Moves the objects of some intents to the trash, unless they have been replaced."""
    written_ns: dict[str, int] = {}
    for key in intents:
        with contextlib.suppress(ObjectMissing):  # another node has finished it
            written_ns[key] = store.head(key).modified_ns
    changes = [(one, at_ns) for key, at_ns in written_ns.items() for one in intents[key].changes]
    is_bucket = as_directory(store) is None

    def move(change: NameChange, at_ns: int) -> None:
        try:
            info = store.head(change.key)
            # In a bucket, a later file with the same bytes has the same ETag.
            if info.etag != change.before or (is_bucket and info.modified_ns > at_ns):
                return
            if change.key.endswith("/") and len(store.list(change.key, deep=True).objects) > 1:
                return
            try:
                if not (is_bucket and change.key.endswith("/")):
                    copy_object(store, info, change.spare, info.meta)
            except StoreError as error:
                if not lacks_space(error):
                    raise
            store.delete(change.key, change.before)
        except ObjectMissing, ObjectChanged:
            pass
        except StoreRefused as error:
            log.warning("a deleted file stays in the store: %s", error)

    files = [one for one in changes if not one[0].key.endswith("/")]
    if files:
        with ThreadPoolExecutor(REQUESTS) as pool:
            for _ in pool.map(lambda one: move(*one), files):
                on_progress()
    directories = [one for one in changes if one[0].key.endswith("/")]
    for change, at_ns in sorted(directories, key=lambda one: one[0].key, reverse=True):
        move(change, at_ns)
        on_progress()
    for key in intents:
        store.delete(key)


def _return_discarded(store: ObjectStore, intent: Intent) -> None:
    """Gives a directory its name back if the switch has ended before its successor took that name."""
    if (directory := as_directory(store)) is None:
        return
    for old, new in itertools.pairwise(intent.moves):
        if is_staged(old.key) and is_staged(new.source) and old.source == new.key:
            status = directory.status(old.key)
            if status and directory.status(new.source) and not directory.status(new.key):
                directory.rename([Move(old.key, old.source, (), status.st_ino)])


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
            for hidden in filter(is_staged, (move.source, move.key)):
                directory.remove_staged(hidden, move.names)
    store.delete(key)


class _Finisher:
    def __init__(self, store: ObjectStore, intent: Intent, on_progress: Callable[[], None]) -> None:
        self._store = store
        self._directory = as_directory(store)
        self._intent = intent
        self._on_progress = on_progress
        self._spares: dict[str, dict[str, str]] = {}  # by series and key
        self.lost: list[str] = []  # the keys without whose contents it cannot go on

    def run(self) -> bool:
        """Returns whether it has changed the store."""
        changes, moves, moved = self._intent.changes, self._intent.moves, 0
        if moves and self._directory is None:
            return False
        try:
            moved = self._directory.count_done(moves) if moves and self._directory else 0
        except ObjectMissing, KeyTaken:
            return False
        origins = Origins(moves[moved:])
        found = {change.key: self._head(origins.of(change.key)) for change in changes}
        last = {change.key: change for change in changes}
        left = {key for key, change in last.items() if not change.has_result(found[key])}
        if not (left or moves[moved:]) or not self._was_interrupted(found, has_moved=moved > 0):
            return False
        self.lost = sorted(key for key in left if not last[key].has_contents)
        if self.lost:
            return False
        uploads = (change for change in changes if change.upload_id and change.key in left)
        parts = {one.key: self._store.parts(one.key, one.upload_id) for one in uploads}
        due = {
            at: list(some) for at, some in itertools.groupby(moves[moved:], lambda one: one.after)
        }
        for position, change in enumerate((*changes, None)):
            if position in due and self._directory is not None:
                self._directory.rename(due[position])
            if change is not None and change.key in left:
                with self._inheriting(change):
                    self._make(change, [(p.number, p.etag) for p in parts.get(change.key, ())])
        return True

    def _inheriting(self, change: NameChange) -> contextlib.AbstractContextManager[None]:
        if self._directory is None or change.predecessor is None:
            return contextlib.nullcontext()
        return self._directory.earlier.inheriting(
            change.key, EarlierObject(*change.predecessor, {})
        )

    def _head(self, key: str | None) -> ObjectInfo | None:
        self._on_progress()
        with contextlib.suppress(ObjectMissing):
            return None if key is None else self._store.head(key)
        return None

    def _was_interrupted(self, found: dict[str, ObjectInfo | None], *, has_moved: bool) -> bool:
        """Returns whether the store is between the two cuts, and has no other changes of their files."""
        files = [change for change in self._intent.changes if not change.key.endswith("/")]
        etags = {key: info.etag if info else ABSENT for key, info in found.items()}
        changed = {one.key for one in files if etags[one.key] != one.before}
        done = [one for one in files if one.key in changed and one.has_result(found[one.key])]
        if changed != {one.key for one in done}:
            return False
        if has_moved or any(not move.after for move in self._intent.moves):
            return has_moved
        # A missing file alone may be a user's deletion. But a pointer goes before the files that are replaced.
        has_old = any(found[one.key] for one in files)
        return any(one.meta for one in done) or (has_old and done[:1] == files[:1])

    def _make(self, change: NameChange, parts: list[tuple[int, str]]) -> None:
        store, key, old = self._store, change.key, self._head(change.key)
        if change.has_result(old):
            return
        expect = None if key.endswith("/") else change.before if old else ABSENT
        for spare in {self._spare_of(change), change.spare} - {""}:
            if old is not None and self._head(spare) is None:
                store.copy(key, spare, old.meta, change.before)
        if change.meta is None:
            store.delete(key, expect)
        elif change.offset is not None:
            if self._directory is None:
                raise StoreRefused(f"cannot append to {store.url(key)}: it is in no directory")
            self._directory.append(key, change.data, change.meta, change.before)
        elif change.upload_id:
            # Release 0.7.0 has deleted keys after their uploads began. The condition makes Amazon S3 refuse these.
            store.complete(key, change.upload_id, parts, expect)
        elif change.sources:
            source = self._source_of(change)
            store.copy(source.key, key, change.meta, source.etag, expect)
        else:
            store.put(key, change.data, change.meta, expect)
        is_created = self._directory is None and change.meta and not key.endswith("/")
        if is_created and not change.has_result(self._head(key)):
            raise ObjectMissing(f"the store has accepted {store.url(key)}, but does not show it")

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
