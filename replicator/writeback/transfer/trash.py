"""Copies deleted files to the trash of the store (fs.storage.trash), and erases them when they expire.

Invariants:
- No object that the trash wants is deleted or replaced before it has its copy: the writer of objects calls `secure`.
- The records in the store are all the state. So any later mount can list, restore and erase the entries.
- A full store loses the oldest entries first, but none that a rule retains.
"""

import contextlib
import itertools
import logging
import math
import secrets
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Iterator
from functools import partial
from weakref import WeakValueDictionary

import trio

from fs.checkpoints.aside import is_aside
from fs.metadata.object_table import StoredObject
from fs.metadata.paths import directory_of
from fs.policy.rules import RetainMode
from fs.storage.base import (
    HIDDEN,
    ObjectChanged,
    ObjectMissing,
    StoreError,
    StoreRefused,
    as_directory,
)
from fs.storage.manifests import list_records, read_record, write_record
from fs.storage.nested_stores import prefixes_above
from fs.storage.trash import TrashEntry, TrashRecord, copy_object, trash_folder
from fs.threads import for_each, in_slices, run_in_thread
from replicator.writeback.context import TransferContext
from replicator.writeback.planning.differences import Differences
from replicator.writeback.planning.trash_contents import retain_of, unretained
from replicator.writeback.transfer.proof import KnownObject, head_or_none, unless_touched

log = logging.getLogger("ckptfs.upload")

RECORD_ENTRIES = 1000
REQUESTS = 16
POLL_S, REMOVAL_S = 0.05, 3.0  # a routine deletion waits this long for the end of `rm -r`
REVIEW_S = 600.0
Original = tuple[str, str, int]  # the key, ETag and upload time of an object


def original_of(found: StoredObject | TrashEntry) -> Original:
    return (
        found.key,
        found.etag,
        found.at_ns if isinstance(found, StoredObject) else found.stored_ns,
    )


class Trash:
    """The trash of the store of *transfer*. Entries stay for `keep_ns`."""

    def __init__(self, transfer: TransferContext, differences: Differences) -> None:
        self.keep_ns = 0
        self.copying: set[TrashEntry] = set()  # in the background
        self.intended: set[TrashEntry] = (
            set()
        )  # the next owner of the store would finish their deletion
        self.restoring: set[TrashEntry] = set()
        self.undone_ns: dict[
            str, int
        ] = {}  # by path: the time of the last deletion that was restored
        self.limiter = trio.CapacityLimiter(2 * REQUESTS)  # so that no upload waits for a copy
        self._transfer = transfer
        self._differences = differences
        self._deleted = differences.retention.deleted
        self._policy = differences.book.grouping.policy
        self._records: dict[str, list[TrashEntry]] = {}
        self._entries: dict[Original, TrashEntry] = {}
        self._directories: set[str] = set()  # above the entries
        self._removals: dict[str, TrashEntry] = {}  # the latest entry of each directory
        self._settled: set[Original] = set()  # they have a copy, or are to have none
        self._is_loaded = False
        self._can_give_room = True
        self._early_records = 0  # the next review erases so many, because the store is full
        self._due_s = math.inf  # of the next review
        self._writing = trio.Lock()
        self._locks: WeakValueDictionary[str, trio.Lock] = WeakValueDictionary()

    def __iter__(self) -> Iterator[TrashEntry]:
        """Returns all entries. Call `load` first."""
        return iter(list(self._entries.values()))

    @property
    def _takes_all(self) -> bool:
        """After the last `ckptfs run`, nothing would empty the trash."""
        return self.keep_ns > 0 and not self._differences.is_one_unit

    # which objects it takes

    def wants(self, row: StoredObject) -> bool:
        """Returns whether an object has yet to be copied before it is deleted or replaced."""
        if not self._may_want(row):
            return False
        if original_of(row) in self._entries:
            return True
        retention, is_retained = self._differences.retention, partial(self._retain_text, row)
        if retention.taken_directory(row) is not None and is_retained():
            return True  # the saves of one user never end the retention of another's
        if retention.is_retained(row) and self._transfer.paths.find(row.key) is None:
            return True  # the store has no later checkpoint beside which it could stay
        if self._deleted.is_routine(row, is_retained=lambda: bool(is_retained())):
            return False
        # An empty directory that was removed by itself is a flag or a lock.
        is_alone = row.key.endswith("/") and self._deleted.removed_directory(row) == row.key
        return not is_alone or row.key in self._directories

    def _may_want(self, row: StoredObject) -> bool:
        if not self._deleted.is_deleted(row) or original_of(row) in self._settled:
            return False
        if row.key.startswith(HIDDEN + "/") or is_aside(row.key):  # they have expired already
            return False
        return self._takes_all or bool(self._retain_text(row))

    def _retain_text(self, row: StoredObject) -> str:
        rules = self._policy.rule_for(row.key), *self._differences.retention.promises.rules_of(row)
        return next(
            (one.rule.retain for one in rules if one.retain.mode is not RetainMode.MIRROR), ""
        )

    def describe(self, row: StoredObject, copy: str = "") -> TrashEntry:
        """Returns the entry of a deleted file. Without *copy*, its object is still under its own key."""
        retention, deleted = self._differences.retention, self._deleted
        group = retention.group_of(row)
        # The directory of a checkpoint follows its files, which leave before it.
        below = self._transfer.objects.below(row.key) if group and row.key.endswith("/") else ()
        file = next((one for one in below if not one.key.endswith("/")), row)
        change = self._differences.at(file.key)
        is_rotated = retention.is_rotated(file, change.since_ns if change else 0)
        at_ns = deleted.deleted_ns(row) if is_rotated else deleted.lost_ns(row)
        at_ns = min([at_ns, *(one.deleted_ns for one in self._removals_above(row))])
        return TrashEntry(
            row.key, copy or row.key, row.etag, row.size, row.mode, row.uid, row.gid, row.mtime_ns, row.at_ns,
            at_ns, self._transfer.now_ns(), self._retain_text(row),
            group.entry if group else "", group.series if group else "", bool(row.names), is_rotated,
        )  # fmt: skip

    def _removals_above(self, row: StoredObject) -> Iterator[TrashEntry]:
        """Yields the entries of the directories with which a file was removed.

        A worker that takes over in the middle of `rm -r run` notices the rest only seconds later.
        """
        removed = self._deleted.removed_directory(row) if self._removals else ""
        for key in prefixes_above(row.key) if removed else ():
            entry, now = self._removals.get(key), self._transfer.objects.get(key)
            if entry is None or not key.startswith(removed) or entry.trashed_ns < row.at_ns:
                continue
            if now is None or original_of(now) == original_of(entry):
                yield entry

    # deletions

    async def secure(self, row: StoredObject, *, is_replaced: bool) -> None:
        """Copies an object that is about to leave its key, if the trash wants it. Raises KeyRefused."""
        if not self._may_want(row):
            return
        # `rm -r run` may have begun with step_1/, which looks like a rotation until step_2/ follows.
        with trio.move_on_after(REMOVAL_S) as removal:
            while not is_replaced and not self.wants(row) and self._deleted.may_lose_more(row):
                await trio.sleep(POLL_S)
                await self._differences.update()
        if self.wants(row) or (removal.cancelled_caught and self._may_want(row)):
            await for_each(await self.record([row]), self.copy, REQUESTS)

    async def record(self, rows: list[StoredObject]) -> list[TrashEntry]:
        """Returns the entries of some objects and of their deleted directories, once the store has them.

        Raises KeyRefused.
        """
        transfer, folder = self._transfer, trash_folder(self._transfer.store)
        await transfer.caller.attempt_async(rows[0].key, "reading the trash for", self.load)
        above = {key async for row in in_slices(rows) for key in prefixes_above(row.key)}
        directories = filter(None, map(transfer.objects.get, sorted(above)))
        by_original = {
            original_of(row): row for row in (*rows, *filter(self._may_want, directories))
        }
        async with self._writing:
            new = [row for original, row in by_original.items() if original not in self._entries]
            for page in itertools.batched(new, RECORD_ENTRIES, strict=False):
                head = f"{folder}{transfer.now_ns():x}{secrets.token_hex(2)}-"
                entries = [
                    self.describe(row, f"{head}{number}{'/' * row.key.endswith('/')}")
                    async for number, row in in_slices(enumerate(page))
                ]
                write = partial(self._write, entries[0].record_key, entries)
                if await self._attempt(entries[0], write):
                    self._add(entries)
                else:
                    self._settled.update(map(original_of, page))
        return [self._entries[one] for one in by_original if one in self._entries]

    def _write(self, key: str, entries: list[TrashEntry]) -> bool:
        record = TrashRecord(1, tuple(entries)) if entries else None
        write_record(self._transfer.store, key, record, 0o600)
        return True

    def _add(self, entries: Iterable[TrashEntry]) -> None:
        for entry in entries:
            self._records.setdefault(entry.record_key, []).append(entry)
            self._entries[original_of(entry)] = entry
            self._directories.update(prefixes_above(directory_of(entry.key)))
            if entry.is_directory:
                known = self._removals.get(entry.key, entry)
                self._removals[entry.key] = max(entry, known, key=lambda one: one.trashed_ns)
        self._can_give_room = True

    async def copy(self, entry: TrashEntry) -> None:
        """Gives an entry its copy. Removes an entry that can have none. Raises KeyRefused."""
        transfer, store = self._transfer, self._transfer.store

        def request(known: KnownObject) -> bool:
            if entry.is_directory and not (entry.etag and as_directory(store)):
                return True  # its entry has all attributes
            with contextlib.suppress(ObjectMissing, ObjectChanged):
                info = unless_touched(store, known.record, store.head(entry.key))
                if known.matches(info):  # else it is another program's now, and stays
                    copy_object(store, info, entry.copy, info.meta)
                    return True
            return entry.is_directory or head_or_none(store, entry.copy) is not None

        async with self._locks.setdefault(entry.copy, trio.Lock()):
            row, original = transfer.objects.get(entry.key), original_of(entry)
            if original in self._settled or row is None or original_of(row) != original:
                return
            known = KnownObject.of(transfer.objects, row)
            is_copied = await self._attempt(entry, partial(request, known))
            self._settled.add(original)
        if not is_copied:
            with contextlib.suppress(StoreError):
                await self.erase([entry])

    async def _attempt(self, entry: TrashEntry, request: Callable[[], bool]) -> bool:
        """Retries a request for an entry. Returns False if the store has no room for it. Raises KeyRefused."""
        transfer = self._transfer

        async def send() -> bool:
            while not transfer.may_commit():  # noqa: ASYNC110 (no event to wait for)
                await trio.sleep(POLL_S)
            if not transfer.is_full() or self._can_give_room:
                return await run_in_thread(request, limiter=self.limiter, abandon_on_cancel=True)
            if retain_of(entry, self._policy).mode is not RetainMode.MIRROR:
                raise StoreRefused(
                    "it is retained, but the store has no room to move it to the trash"
                )
            log.warning(
                "the store is full, so %r is deleted without a copy in the trash", entry.key
            )
            return False

        result = await transfer.caller.attempt_async(entry.key, "moving to the trash", send)
        transfer.caller.accept(entry.key)
        return result

    # the contents

    async def load(self) -> None:
        """Reads the records, once. Raises StoreError."""
        store = self._transfer.store
        entries: list[TrashEntry] = []

        async def read(key: str) -> None:
            try:
                record = await run_in_thread(
                    read_record, store, key, TrashRecord, abandon_on_cancel=True
                )
            except StoreRefused as error:
                log.warning("%s", error)
                return
            entries.extend(
                one for one in (record.entries if record else ()) if one.record_key == key
            )

        async with self._writing:
            if not self._is_loaded:
                prefix = trash_folder(store) + "records/"
                keys = await run_in_thread(list_records, store, prefix, abandon_on_cancel=True)
                await for_each(keys, read, REQUESTS)
                self._add(entries)
                self._is_loaded = True
                if entries and self._due_s < math.inf:
                    self._due_s = 0.0  # a short mount empties it too

    def forgo(self, entry: TrashEntry) -> None:
        """Lets the object of an entry be deleted without a copy."""
        self._settled.add(original_of(entry))

    async def release(self, entries: list[TrashEntry]) -> None:
        """Erases entries whose files are back. In a directory, these are the same objects as before."""
        self._settled.difference_update(map(original_of, entries))
        await self.erase(entries)

    async def erase(self, entries: Iterable[TrashEntry]) -> None:
        """Deletes the copies of some entries, and then takes them out of their records. Raises StoreError."""
        store, by_record = self._transfer.store, defaultdict[str, set[TrashEntry]](set)
        for entry in entries:
            by_record[entry.record_key].add(entry)

        def delete_copy(entry: TrashEntry) -> None:
            if entry.size > store.limits.max_copy_bytes:  # a crash may have interrupted its copy
                with contextlib.suppress(StoreRefused):
                    for upload in store.uploads(entry.copy):
                        store.abort(entry.copy, upload.upload_id)
            if not entry.is_directory or as_directory(store):
                store.delete(entry.copy)

        async def delete(entry: TrashEntry) -> None:
            async with self._locks.setdefault(entry.copy, trio.Lock()):
                await run_in_thread(
                    delete_copy, entry, limiter=self.limiter, abandon_on_cancel=True
                )

        for key, erased in by_record.items():
            await for_each(erased, delete, REQUESTS)
            async with self._locks.setdefault(key, trio.Lock()):
                left = [entry for entry in self._records.get(key, ()) if entry not in erased]
                await run_in_thread(self._write, key, left, abandon_on_cancel=True)
                self._records[key] = left
                if not left:
                    del self._records[key]
                for entry in erased:
                    self._entries.pop(original_of(entry), None)
                    if self._removals.get(entry.key) == entry:
                        del self._removals[entry.key]

    # expiry

    def begin(self) -> None:
        """Forgets the records: another node may have published meanwhile."""
        for table in (self._records, self._entries, self._settled, self.copying, self.intended):
            table.clear()
        self._removals.clear()
        self._is_loaded, self._early_records = False, 0
        self._due_s = trio.current_time() + self._period_s

    @property
    def _period_s(self) -> float:
        return min(REVIEW_S, self.keep_ns / 1e10 or REVIEW_S)

    def review_if_due(self, start_task: Callable[[Callable[[], Awaitable[None]]], None]) -> None:
        """Begins to erase the entries that have expired, or that a full store has no room for. Call it each second."""
        is_full = self._transfer.is_full()
        is_used = self._is_loaded or not self._differences.is_one_unit or self._policy.retains
        needs_room = is_full and self._can_give_room
        self._can_give_room |= not is_full
        if self._due_s == math.inf or not (is_used and self._transfer.may_commit()):
            return
        self._early_records = (2 * self._early_records or 1) if needs_room else 0
        if needs_room or trio.current_time() >= self._due_s:
            self._due_s = math.inf
            start_task(self._review)

    async def _review(self) -> None:
        try:
            await self._expire(self._early_records)
        except StoreError as error:
            log.warning("cannot empty the trash: %s", error)
            self._can_give_room = False
        finally:
            self._due_s = trio.current_time() + self._period_s

    async def _expire(self, records: int) -> None:
        """*records*: how many of the oldest ones go early, because the store is full."""
        await self.load()
        now_ns, objects = self._transfer.now_ns(), self._transfer.objects
        async for original in in_slices(list(self._settled)):
            if (row := objects.get(original[0])) is None or original_of(row) != original:
                self._settled.discard(original)
        if not records and all(
            one[0].trashed_ns + self.keep_ns > now_ns for one in self._records.values()
        ):
            return
        free = await run_in_thread(unretained, iter(self), self._policy, now_ns)
        free = [one for one in free if not (one in self.copying or one in self.restoring)]
        oldest = set(sorted({entry.record_key for entry in free})[:records])
        await self.erase(
            one
            for one in free
            if one.record_key in oldest or one.trashed_ns + self.keep_ns <= now_ns
        )
        if oldest:
            log.warning("the store is full, so the oldest files in the trash were erased")
        if records:
            self._can_give_room = bool(oldest)
            self._transfer.caller.retry_now()
