"""Asks a bucket whether it still has the newest checkpoints: for `status`, `ls` and `latest`, and when a keeper starts.

It chooses the objects, and replicator.writeback.others.object_check decides about them. A file that was missing before
this mount listed its directory has neither a name nor a record. Only its manifest shows it
(replicator.saves.evidence.damaged_saves).

Invariants:
- The number of requests depends on the size of the newest checkpoints, and not on that of the bucket.
- A checkpoint is damaged only if its manifest is the same before and after the look at its objects, its largest
  remaining file is the recorded one, and a missing file has no spare copy.
- Nothing is moved or deleted here.
- A directory store is not asked, because replicator.writeback.others.store_watch polls it.
"""

import contextlib
import itertools
import logging
import posixpath
from collections.abc import AsyncGenerator, Iterable
from dataclasses import dataclass, field
from weakref import WeakValueDictionary

import trio

from fs.checkpoints.pointers import is_index
from fs.checkpoints.records import MAX_FILES, WholeSave
from fs.errors import CkptfsError, FsError
from fs.metadata.object_table import StoredObject
from fs.metadata.paths import directory_of
from fs.storage.base import MANIFESTS, ObjectStore, StoreRefused, as_directory
from fs.storage.manifests import ListedFile, Manifest, manifest_key, read_record, unfinished_key
from fs.threads import for_each, in_slices, run_in_thread
from replicator.saves.book import DamagedSave, SeriesBook
from replicator.saves.evidence.damaged_saves import damaged_saves
from replicator.saves.site import Names
from replicator.writeback.context import TransferContext
from replicator.writeback.others.object_check import (
    MAX_HEAD_REQUESTS,
    OBJECTS_AT_ONCE,
    RETRY_S,
    ObjectCheck,
)
from replicator.writeback.planning.targets import StoreTargets
from replicator.writeback.transfer.proof import head_or_none

log = logging.getLogger("ckptfs.tier")

CONFIRM_S = 3.0  # a command waits this long for the store
MAX_SERIES = 16  # that one check covers: the newest
MAX_ENTRIES = 10_000  # of a directory, among which the newest are chosen
MAX_NAMED = 100  # files of a damaged checkpoint, of each kind
MAX_RETRY_S = 30.0


@dataclass
class _Turn:
    """The commands that ask about one path. Those that wait together share the next check."""

    lock: trio.Lock = field(default_factory=trio.Lock)
    begun: int = 0
    confirmed: int = 0


class CheckpointCheck:
    """Checks the checkpoints in the store of *transfer*. It acts only on the node whose *book* is open."""

    def __init__(
        self,
        transfer: TransferContext,
        check: ObjectCheck,
        targets: StoreTargets,
        book: SeriesBook,
        names: Names,
    ) -> None:
        self.is_bucket = as_directory(transfer.store) is None
        self._store = transfer.store
        self._objects = transfer.objects
        self._check = check
        self._targets = targets
        self._book = book
        self._names = names
        self._turns: WeakValueDictionary[str, _Turn] = WeakValueDictionary()
        self._manifests: dict[str, int] = {}  # their times by key, at the start of the keeper
        self._started_for_ns = 0  # `opened_ns` of the book at the last check after a start

    # at the start of a keeper

    async def run(self) -> None:
        """Checks the newest checkpoints after each start of the keeper, and those that it asks for."""
        book, pause_s = self._book, RETRY_S
        if self.is_bucket:
            book.begin_checks()
        while self.is_bucket:
            progress = book.progress.next
            try:
                if book.has_followed and self._started_for_ns != book.opened_ns:
                    await self._check_after_start()
                while book.has_followed and book.unchecked:
                    series = next(iter(book.unchecked))
                    await self._check_manifests([manifest_key(series.record.name)])
                    book.note_checked(series)
            except (CkptfsError, FsError) as error:
                log.debug("cannot check the checkpoints in the store, will retry: %s", error)
                await trio.sleep(pause_s := min(2 * pause_s, MAX_RETRY_S))
            else:
                pause_s = RETRY_S
                await progress.wait()

    async def _check_after_start(self) -> None:
        opened_ns = self._book.opened_ns
        self._manifests = await run_in_thread(_list_manifests, self._store, abandon_on_cancel=True)
        await self._check_manifests(self._manifests)
        await self._check.check(await self._safe_objects(""), repairs=False)
        self._started_for_ns = opened_ns
        self._book.progress.send()

    async def until_started(self) -> None:
        """Returns after the check that follows the start of the keeper, or CONFIRM_S after that start."""
        left_s = CONFIRM_S - (self._names.now_ns() - self._book.opened_ns) / 1e9
        if self.is_bucket and self._book.is_open and self._started_for_ns != self._book.opened_ns:
            with trio.move_on_after(min(max(0.0, left_s), CONFIRM_S)):
                await self._wait_for_start()

    async def _wait_for_start(self) -> None:
        while not self._book.is_open or self._started_for_ns != self._book.opened_ns:
            await self._book.progress.next.wait()

    # for commands

    async def confirm(self, path: str) -> bool:
        """Checks the newest checkpoints at or below a key. Returns whether the store has answered in time."""
        turn = self._turns.setdefault(path, _Turn())
        begun_before = turn.begun
        with trio.move_on_after(CONFIRM_S), contextlib.suppress(CkptfsError, FsError):
            async with turn.lock:
                if turn.confirmed <= begun_before:
                    turn.begun += 1
                    if await self._confirm(path):
                        turn.confirmed = turn.begun
        return turn.confirmed > begun_before

    async def _confirm(self, path: str) -> bool:
        asked: set[str] = set()
        objects = [*await self._safe_objects(path), *self._check.lacking(path)]
        async with contextlib.aclosing(self._newest_objects(path)) as batches:
            async for batch in batches:
                unasked = {one.key: one for one in (*objects, *batch) if one.key not in asked}
                asked.update(unasked)
                checked = await self._check.check(sorted(unasked.values()), repairs=False)
                if checked.unknown:
                    return False
                if not (checked.missing or any(map(self._check.lacks, batch))):
                    break  # otherwise `latest` may choose an older checkpoint
        await self._repair(path)  # an unmount does not wait for the watch
        await self._wait_for_start()
        await self._check_manifests(await self._manifests_near(path))
        return True

    def damaged(self, path: str) -> list[DamagedSave]:
        """Returns the damaged checkpoints that have files at or below a key."""
        below = f"{path}/".lstrip("/")
        return [
            save
            for save in damaged_saves(self._book, self._names)
            if any(f"{save.directory}{name}/".startswith(below) for name in save.files)
        ]

    # recorded objects

    def _safe_saves(self, path: str) -> list[WholeSave]:
        """Returns the newest safe checkpoints that the keeper has at or below a key."""
        series = (one for one in self._book.series.values() if one.overlaps(path))
        saves = sorted(
            filter(None, (one.record.store.safe for one in series)), key=lambda save: -save.saved_ns
        )
        return saves[:MAX_SERIES]

    async def _repair(self, path: str) -> None:
        """Uploads the missed parts of those safe checkpoints again of which the bucket still has weights."""
        for save in self._safe_saves(path) if self._check.has_missed else ():
            objects_of = self._targets.objects_of
            rows = [row async for file in in_slices(save.files) for row in objects_of(file)]
            if any(row.is_data and not self._check.lacks(row) for row in rows):
                await self._check.check(sorted(filter(self._check.may_repair, rows)))

    async def _safe_objects(self, path: str) -> list[StoredObject]:
        files = (file for save in self._safe_saves(path) for file in (*save.files, *save.pointers))
        return sorted(
            {stored async for file in in_slices(files) for stored in self._targets.objects_of(file)}
        )

    async def _newest_objects(self, path: str) -> AsyncGenerator[list[StoredObject]]:
        """Yields the objects of the files at or below a key, in batches of whole entries, the newest entry first."""
        prefix = f"{path}/".lstrip("/")
        batch = list(filter(None, [self._objects.get(path)]))
        entries = itertools.islice(self._objects.first_files(prefix), MAX_ENTRIES)
        first_files = [stored async for stored in in_slices(entries)]
        first_files.sort(key=lambda one: -(one.mtime_ns if one.mtime_ns > 0 else one.at_ns))
        async for first in in_slices(first_files):
            name, is_directory, _ = first.key.removeprefix(prefix).partition("/")
            if is_directory:
                # Of a data set, or of a directory of runs, a sample is enough.
                limit = MAX_FILES if self._book.group_of(first.key) else OBJECTS_AT_ONCE
                below = itertools.islice(self._objects.below(f"{prefix}{name}/"), limit)
                batch += [stored for stored in below if not stored.key.endswith("/")]
            else:
                batch.append(first)
            if len(batch) >= OBJECTS_AT_ONCE:
                yield batch
                batch = []
        yield batch

    # manifests

    async def _manifests_near(self, path: str) -> set[str]:
        """Returns the keys of the manifests that can describe a key, or an entry of that directory."""
        if not self._manifests:
            return set()
        prefix = f"{path}/".lstrip("/")
        keys = [path, prefix, *(entry.key for entry in await self._names.entries(prefix))]
        names = {prefix + "*"}
        async for key in in_slices(filter(None, keys)):
            names.update(place.series for place in filter(None, [self._book.place_of(key)]))
            if key.endswith("/"):
                names.add(key + "*")
        return {manifest_key(name) async for name in in_slices(names)}

    async def _check_manifests(self, keys: Iterable[str]) -> None:
        """Compares the newest of some manifests with the store, except those that this keeper has written."""
        known = {
            manifest_key(name)
            for name, series in self._book.series.items()
            if (safe := series.record.store.safe) and safe.saved_ns >= self._book.opened_ns
        }
        wanted = sorted(self._manifests.keys() & set(keys) - known)
        wanted.sort(key=lambda key: -self._manifests[key])

        async def check(key: str) -> None:
            try:
                if found := await run_in_thread(_compare, self._store, key, abandon_on_cancel=True):
                    await self._note_damage(*found)
            except StoreRefused as error:
                log.debug("%s", error)  # the keeper reports it if a job uses that series

        if wanted:
            await for_each(wanted[:MAX_SERIES], check, MAX_HEAD_REQUESTS)

    async def _note_damage(
        self, manifest: Manifest, present: list[ListedFile], missing: list[str]
    ) -> None:
        """Notes a checkpoint whose *missing* files have no names either. *present*: the others, the largest first."""
        names, largest = self._names, present[0]
        for directory in sorted({directory_of(key) for key in (largest.path, *missing)}):
            entries = await names.entries(directory)
            await names.complete([one for one in entries if one.key in (largest.path, *missing)])
        await self._check.check(list(filter(None, map(self._objects.get, missing))), repairs=False)
        now = names.find(largest.path)
        if now is None or (now.size, now.mtime_ns) != (largest.size, largest.mtime_ns):
            return
        directories = map(directory_of, (*(file.path for file in present), *missing))
        top = f"{posixpath.commonpath(list(directories))}/".lstrip("/")
        was_known = manifest.series in self._book.damaged
        damaged = DamagedSave(
            top,
            (names.find(top) or now).ino,
            tuple(file.path.removeprefix(top) for file in present[:MAX_NAMED]),
            tuple(key.removeprefix(top) for key in missing),
            now.id,
            max(file.mtime_ns for file in manifest.files),
        )
        self._book.note_damage(manifest.series, damaged)
        damaged_saves(self._book, names)  # forgets it if the missing files have names
        if not was_known and (save := self._book.damaged.get(manifest.series)):
            log.warning("%s: %s", save.directory or "./", save.warning())


def _list_manifests(store: ObjectStore) -> dict[str, int]:
    """Returns when the manifest of each series was written, by its key. Blocks. Raises StoreError."""
    times_ns, token = dict[str, int](), None
    with contextlib.suppress(StoreRefused):  # the keeper reports that
        while True:
            page = store.list(f"{MANIFESTS}series/", deep=True, token=token)
            times_ns |= {listed.key: listed.modified_ns for listed in page.objects}
            if (token := page.next_token) is None:
                break
    return times_ns


def _compare(store: ObjectStore, key: str) -> tuple[Manifest, list[ListedFile], list[str]] | None:
    """Returns a manifest, its present files and the missing keys, if there are both. Blocks. Raises StoreError."""
    manifest = read_record(store, key, Manifest)
    if manifest is None:
        return None
    carried = {key for key in manifest.carried if not is_index(key)}  # no resume needs these
    files = {file.path: file for file in manifest.files if file.spare and file.path not in carried}
    unlisted = _not_listed(store, files)
    present = sorted((files[path] for path in files.keys() - unlisted), key=_largest_first)
    if not (unlisted and present):
        return None  # a checkpoint that was deleted as a whole misleads nobody
    mark = read_record(store, unfinished_key(manifest.series), Manifest)
    missing = [
        path
        for path in sorted(unlisted.difference(mark.outputs if mark else ()))[:MAX_HEAD_REQUESTS]
        if not (head_or_none(store, path) or head_or_none(store, files[path].spare))
    ]
    is_current = bool(missing) and read_record(store, key, Manifest) == manifest
    return (manifest, present, missing) if is_current else None


def _largest_first(file: ListedFile) -> tuple[int, str]:
    return -file.size, file.path


def _not_listed(store: ObjectStore, keys: Iterable[str]) -> set[str]:
    """Returns the keys that listings do not show. Each listing begins at the next key. Blocks. Raises StoreError."""
    left, unlisted, after = sorted(keys), set[str](), ""
    while left:
        page = store.list("", deep=True, after=max(after, left[0][:-1]))
        listed = {one.key for one in page.objects}
        after = max(listed, default=after)
        is_last = page.next_token is None or not listed
        unlisted.update(key for key in left if (is_last or key <= after) and key not in listed)
        left = [key for key in left if not is_last and key > after]
    return unlisted
