"""Finds the changes of other programs in the store of a killed job, and decides whether its RAM still counts.

Invariants:
- The RAM counts only if its start was the last owner of the store, and nothing has changed there that its uploads
  would replace or its recovery would rely on. This holds for one node and many, in a directory and in S3.
- Only the contents of changed files are read. Nothing here changes a user's file in the store.
"""

import contextlib
import re
import stat
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple, Protocol

from fs.checkpoints.kinds import LOG, WEIGHTS, kind_of
from fs.checkpoints.records import SeriesRecord
from fs.metadata.object_table import StoredObject
from fs.metadata.paths import paths_above
from fs.storage.base import (
    HIDDEN,
    ListedObject,
    ObjectInfo,
    ObjectMissing,
    ObjectStore,
    StoreRefused,
    as_directory,
)
from fs.storage.checksums import digest
from fs.storage.directory.attributes import is_plain
from fs.storage.directory.outside_changes import NAME_BYTES
from fs.storage.directory.tree import last_name, parent_of
from fs.storage.object_metadata import is_symlink
from fs.types import PROVISIONAL
from fs.writers.writes import role_in_job
from replicator.writeback.transfer.proof import head_or_none, unless_touched

THREADS = 16
LOOKED_UP_KEYS = 16  # for more, a listing of their directory is cheaper
COMPARED_BYTES = 1 << 20
RETRIES, RETRY_S = 10, 1.0


class OutsideChange(NamedTuple):
    """A key that another program has changed. *old*: its record; None if it is new.

    *was_foreign*: another program had also written the recorded object.
    """

    key: str
    old: StoredObject | None = None
    size: int = 0
    was_foreign: bool = False


class OldRam(Protocol):
    """The index of one node, or the etcd of several. *pending*: the keys that its uploads would change."""

    survey: StoreSurvey
    pending: set[str]

    def find(self, key: str) -> object:
        """Returns None if no name has this key."""

    def is_synced(self, key: str) -> bool: ...

    def has_digests(self, row: StoredObject) -> bool: ...

    def is_own_change(self, key: str) -> bool:
        """Returns whether a key shows the result of a request that was running at the kill."""

    def unrecorded(self) -> Iterable[tuple[str, int]]:
        """Yields the stored keys without a record that matter, each with the time (ns) from which it counts as new."""

    def refreshed(self, changes: Collection[OutsideChange]) -> dict[str, Any]:
        """Returns new records for the objects that still have the right bytes."""

    def needs_object(self, row: StoredObject) -> bool:
        """Returns whether a pending rename or link needs an object, because the RAM has no copy."""


class StoreVerdict(NamedTuple):
    """*obstacle*: why the RAM does not count, or "". If it counts, it takes over *changes* and *refreshed*."""

    obstacle: str
    changes: list[OutsideChange]
    refreshed: dict[str, Any]


def compare_ram(
    ram: OldRam, series: Collection[SeriesRecord], command: Sequence[str] = ()
) -> StoreVerdict:
    """Decides whether the RAM of the store's last owner counts. Raises StoreError."""
    survey = ram.survey
    changes = [one for one in survey.changed(ram.has_digests) if not ram.is_own_change(one.key)]
    for key, since_ns in ram.unrecorded():
        if not ram.is_own_change(key):
            if (parent := parent_of(key)) and ram.find(parent) is None:
                changes.append(OutsideChange(parent))  # the job has deleted or renamed it
            changes += survey.added(key, since_ns)
    refreshed = ram.refreshed(changes)  # the batch script has written the same args.json again
    changes = [change for change in changes if change.key not in refreshed]
    moved = (key for key, old, *_ in changes if old and ram.needs_object(old))
    if decisive := find_obstacle(changes, ram.pending, series, ram.is_synced) or next(moved, None):
        obstacle = f"{decisive} has changed in the {word_for(survey.store)} since"
    else:
        stored = (survey.rows.keys() | directories_of(survey.rows)) & survey.listed
        obstacle = outdated_choice(command, stored, ram.find)
    return StoreVerdict(obstacle, changes, refreshed)


def find_obstacle(
    changes: Collection[OutsideChange],
    pending: Collection[str],
    series: Collection[SeriesRecord],
    is_synced: Callable[[str], bool],
) -> str | None:
    """Returns a changed key that keeps the RAM from counting. *pending*: the keys that it would change. Pure."""
    needed = {path for key in pending for path in paths_above(key)}
    for record in series:
        for checkpoint in record.checkpoints():
            files = *checkpoint.files, *checkpoint.pointers
            needed |= {file.key for file in files} - set(checkpoint.carried)
    roles = {role_in_job(above) for path in needed for above in paths_above(path)}
    safe_ns = max((one.store.safe.saved_ns for one in series if one.store.safe), default=0)
    for key, old, size, was_foreign in changes:
        path = key.removesuffix("/")
        if key in pending and is_synced(key):
            return key  # the job's later saves rely on these bytes, whatever their name
        if kind_of(key) is LOG:
            continue  # slurm-8.out is new, and the batch script has appended to train.log
        if path in needed:
            return key  # the user has edited `latest`, or deleted the newest checkpoint
        if old is None:
            if (key != path or kind_of(key, size) is WEIGHTS) and role_in_job(path) in roles:
                return key  # step_6/ was saved without ckptfs
        elif key == path and old.mtime_ns >= safe_ns:
            is_input = was_foreign and kind_of(key, old.size) is not WEIGHTS
            is_result = (
                safe_ns and kind_of(key, old.size) is not WEIGHTS and role_in_job(key) not in roles
            )
            if not (is_input or is_result):
                return key  # it may be part of a save that no record names yet
        # Otherwise the user has edited config.yaml, or deleted samples/9.png or step_1/.
    return None


def outdated_choice(
    command: Sequence[str], stored: Iterable[str], find: Callable[[str], object]
) -> str:
    """Returns why a command needs the *stored* keys, or "". *find*: gives None for one that the RAM lacks."""
    # The batch script sees the store when it expands --resume "$DIR/$(cat $DIR/latest)".
    text = " ".join(command)
    for key in sorted(stored):
        path = key.removesuffix("/")
        is_named = path in text and re.search(rf"/{re.escape(path)}(?![\w.=-])", text)
        if is_named and re.search(r"\d", path) and kind_of(key) is not LOG and find(key) is None:
            return f"the command names {path}, which the last start has deleted (let the command choose its checkpoint)"
    return ""


def word_for(store: ObjectStore) -> str:
    return "directory" if as_directory(store) else "bucket"


def conflict_name(key: str) -> bytes:
    """Returns a hidden name for the pending version of a file that another program has changed too."""
    return b".%s.conflict-%x" % (last_name(key)[:NAME_BYTES], time.time_ns())


def with_retries[T](compare: Callable[[], T]) -> T:
    """Repeats a comparison if an object disappears during it."""
    for _ in range(RETRIES):
        try:
            return compare()
        except ObjectMissing:
            time.sleep(RETRY_S)
    return compare()


def directories_of(keys: Iterable[str]) -> set[str]:
    """Returns the keys of the directories at and above *keys*."""
    return {f"{path}/".lstrip("/") for key in keys for path in paths_above(key.rpartition("/")[0])}


class StoreSurvey:
    """The present state of the directories of *store* that have *rows* or *other_keys*. Raises StoreError.

    *unlisted*: directories whose other names do not matter. Only these keys are looked up in them.
    `listed`: all their keys. `infos`: the metadata that were read.
    """

    def __init__(
        self,
        store: ObjectStore,
        rows: Iterable[StoredObject],
        other_keys: Iterable[str],
        unlisted: Collection[str] = (),
    ) -> None:
        self.store = store
        self._directory = as_directory(store)
        self._in_bucket: dict[str, ListedObject] = {}
        self.rows = {row.key: row for row in rows if not row.key.startswith(HIDDEN + "/")}
        self.infos: dict[str, ObjectInfo | None] = {}
        self.listed: set[str] = set()
        known = {*self.rows, *other_keys}
        self._directories = directories_of(("", *known))
        self._known_in: dict[str, list[str]] = {prefix: [] for prefix in unlisted}
        for key in (known | self._directories) - {""}:
            if parent_of(key) in self._known_in:
                self._known_in[parent_of(key)].append(key)
        with ThreadPoolExecutor(THREADS) as pool:
            # From the top down: NFS may answer ESTALE for a directory that another client has removed.
            level = {""}
            while level:
                entries = {key for keys in pool.map(self._keys_in, level) for key in keys} - level
                self.listed |= entries
                level = entries & self._directories
            list(pool.map(self.head, filter(self._may_differ, self.rows)))

    def _keys_in(self, prefix: str) -> Collection[str]:
        keys: list[str] = []
        if self._directory is not None:
            if (known := self._known_in.get(prefix)) is not None and len(known) <= LOOKED_UP_KEYS:
                with _unless_private():
                    return list(filter(self._directory.status, known))
            with _unless_private():
                keys += self._directory.keys_in(prefix)
            return keys
        token: str | None = ""
        while token is not None:
            page = self.store.list(prefix, token=token or None)
            self._in_bucket.update({listed.key: listed for listed in page.objects})
            keys += [*page.prefixes, *(listed.key for listed in page.objects)]
            token = page.next_token
        return keys

    def _may_differ(self, key: str) -> bool:
        if self._directory is None:
            return key in self._in_bucket and self._in_bucket[key].etag != self.rows[key].etag
        # Of most files of a data set, a single mount has only the name.
        return self.rows[key].version != PROVISIONAL

    def head(self, key: str) -> ObjectInfo | None:
        """Returns the metadata of a listed object."""
        if key in self.listed and key not in self.infos:
            self.infos[key] = None
            with _unless_private():
                info, row = head_or_none(self.store, key), self.rows.get(key)
                self.infos[key] = unless_touched(self.store, row, info) if row and info else info
        return self.infos.get(key)

    def is_foreign(self, row: StoredObject, has_digests: Callable[[StoredObject], bool]) -> bool:
        """Returns whether another program has written a recorded object."""
        if self._directory is not None:
            return not row.etag or is_plain(row.etag)
        return not (stat.S_ISLNK(row.mode) or has_digests(row))

    def changed(self, has_digests: Callable[[StoredObject], bool]) -> Iterator[OutsideChange]:
        """Yields the objects that were edited, replaced or removed."""
        for key, row in self.rows.items():
            is_same = key in self.listed
            if is_same and key in self.infos and not key.endswith("/"):
                info = self.infos[key]
                is_same = info is not None and info.etag == row.etag
            if not is_same:
                yield OutsideChange(key, row, was_foreign=self.is_foreign(row, has_digests))

    def new_keys(self) -> list[str]:
        return sorted(self.listed - self._directories - self.rows.keys())

    def added(self, key: str, since_ns: int = 0) -> Iterator[OutsideChange]:
        """Yields a new key, unless it has vanished or is older than *since_ns*."""
        if self._directory is not None:
            with _unless_private():
                if (status := self._directory.status(key)) and status.st_ctime_ns >= since_ns:
                    yield OutsideChange(key, size=status.st_size)
        elif listed := self._in_bucket.get(key):
            if listed.modified_ns >= since_ns:
                yield OutsideChange(key, size=listed.size)
        elif not since_ns or any(
            below.modified_ns >= since_ns for below in self.store.list(key, deep=True).objects
        ):
            yield OutsideChange(key)

    def head_if_same(self, key: str, size: int, checksum: bytes) -> ObjectInfo | None:
        """Returns the metadata of a small regular file if it has this size and this checksum."""
        info = self.head(key) if size <= COMPARED_BYTES else None
        if info is not None and info.size == size and not is_symlink(info.meta):
            with _unless_private():
                data, info = self.store.read(key, COMPARED_BYTES)
                return info if digest(data) == checksum else None
        return None


@contextlib.contextmanager
def _unless_private() -> Iterator[None]:
    """Ignores that this user may not read an entry."""
    try:
        yield
    except StoreRefused as error:
        if not isinstance(error.__cause__, PermissionError):
            raise
