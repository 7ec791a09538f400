"""Lists a bucket for objects that other programs add, replace or delete. others.arrivals shows them in the mount.

Invariants:
- A listing is only a hint. A name changes after a HEAD request for its object.
- replicator.writeback.others.object_check decides first about a known object. A name follows a replaced object only if
  the mount has no version of its own to keep.
- A deleted object loses its name, also if a node has the file. But a safe checkpoint that has lost a part keeps its
  names, and so does a lost shard of any other that ckptfs has saved. Without them, the rest would look complete. Such a
  part is uploaded again if a node has it, and so are all files of a bucket that has lost ckptfs's own records.
- An idle mount lists 1 + IDLE_LISTINGS pages in each pass, whatever the size of the bucket.
"""

import contextlib
import itertools
import logging
import math
import time
from collections.abc import Awaitable, Callable
from functools import partial

import trio

from fs.checkpoints.completeness import role_of
from fs.checkpoints.pointers import is_index
from fs.errors import CkptfsError, FsError
from fs.metadata.object_table import StoredObject
from fs.storage.base import ABSENT, OWNER_KEY, ListedObject, StoreRefused
from fs.storage.directory.tree import parent_of
from fs.storage.manifests import manifest_key
from fs.storage.nested_stores import prefixes_above
from fs.storage.ownership import Ownership
from fs.threads import for_each, in_slices, run_in_thread
from replicator.writeback.others import unshown
from replicator.writeback.others.arrivals import Arrivals
from replicator.writeback.others.listed_changes import (
    ListedChange,
    Listing,
    ListingComparison,
    in_safe_order,
)
from replicator.writeback.others.object_check import OBJECTS_AT_ONCE, CheckResult, ObjectCheck
from replicator.writeback.others.store_watch import INTERVAL_S, WATCHED
from replicator.writeback.others.unfinished_copies import UnfinishedCopies
from replicator.writeback.publisher import Publisher
from replicator.writeback.transfer.proof import head_or_none

log = logging.getLogger("ckptfs.discovery")

FRESH_S = 50.0  # a directory that was listed this recently counts as known
SMALL_PAGES = int(FRESH_S / INTERVAL_S)  # the sweep alone keeps such a bucket known
IDLE_LISTINGS, BUSY_LISTINGS = 2, 8  # directories in one pass, without and with new looks
RECENT = 4  # directories that stay watched after a look, and as many with checkpoints
RECENT_S = 600.0
CHANGES_AT_ONCE = 2  # each takes the place of an urgent upload
MAX_RETRY_S, MAX_FAILED = 3600.0, 100_000
NO_ROOM = (
    "%s and further new objects are not shown, because the room for names is running out: "
    "move data sets out of this prefix, or raise --size and --etcd-quota"
)


class BucketWatch:
    """Watches the bucket while this node publishes. A *prefix* is "" or ends in "/". `run` must be running.

    A *sweep* goes through all keys, one page in each pass. If that takes too long, the watch also lists the top, the
    directories of the newest checkpoints, and those into which programs have looked.
    """

    def __init__(
        self, publisher: Publisher, arrivals: Arrivals, check: ObjectCheck, ownership: Ownership
    ) -> None:
        self._transfer = publisher.transfer
        self._book = publisher.schedule.book
        self._targets = publisher.safe
        self._arrivals = arrivals
        self._check = check
        self.copies = UnfinishedCopies(publisher, arrivals)
        self._unshown = unshown.UnshownObjects(publisher)
        self._has_listed = False
        self._ownership = ownership
        self._comparison = ListingComparison(publisher.differences, self._transfer, arrivals, check)
        self._nursery: trio.Nursery | None = None
        self._running: dict[str | None, trio.Event] = {}  # by prefix; None: the sweep
        self._busy: set[str | None] = set()  # those that have found changes
        self._swept_to, self._swept_pages, self._bucket_pages = "", 0, 0
        self._looked_s: dict[str, float] = {}
        self._listed_s: dict[str, float] = {}
        self._wide: dict[str, str] = {}  # trees beyond one page -> the last listed entry
        self._failed: dict[tuple[str, str], tuple[float, float]] = {}  # -> next attempt, pause
        self._was_full = False
        self._emptied_ns = 0  # when the bucket was last seen to lack the records of ckptfs
        self._changing = trio.CapacityLimiter(CHANGES_AT_ONCE)

    async def run(self) -> None:
        """Polls until cancelled."""
        async with trio.open_nursery() as self._nursery:
            try:
                while True:
                    await trio.sleep(INTERVAL_S)
                    self._start(None, self._sweep)
                    for prefix in self._choose():
                        self._start(prefix, partial(self._compare_directory, prefix))
            finally:
                self._nursery = None

    # looks

    @property
    def is_small(self) -> bool:
        """Whether the sweep is known to find each change within a minute."""
        return self._bucket_pages > 0 and max(self._bucket_pages, self._swept_pages) <= SMALL_PAGES

    @property
    def _is_large(self) -> bool:
        """Whether the sweep has begun, and may take longer than that."""
        return self._swept_pages + self._bucket_pages > 0 and not self.is_small

    def note(self, prefixes: list[str]) -> None:
        """Notes that programs have looked into directories."""
        for prefix in prefixes:
            _remember(self._looked_s, prefix, trio.current_time())

    async def compare(self, prefix: str, *, is_for_command: bool = False) -> None:
        """Returns when the names in a directory are recent, if possible. Where jobs save, only commands wait."""
        trees = (above for above in ("", *prefixes_above(prefix)) if above not in self._wide)
        is_fresh = min(map(self._age_s, (prefix, *trees))) < FRESH_S
        if prefix in self._running or (self._is_large and not is_fresh):
            self._start(prefix, partial(self._compare_directory, prefix))
            done = self._running.get(prefix)
            if done is not None and (is_for_command or not self._is_saved_in(prefix)):
                await done.wait()

    async def look_once(self) -> None:
        """Reads the first page for the `warnings` of a command that comes before the first sweep. Raises StoreError."""
        if not self._has_listed:
            self._has_listed = True
            await self._unshown.note(await self._list("", "", is_deep=True))

    async def confirm(self, rows: list[StoredObject]) -> CheckResult:
        """Like `ObjectCheck.check`, but first follows the deletions that the next pass would follow."""
        checked = await self._check.check(rows, repairs=False)
        if missing := [row for row in rows if row.key in checked.missing]:
            with contextlib.suppress(CkptfsError, FsError):
                for prefix in sorted({parent_of(row.key) for row in missing}):
                    if any(map(self._check.may_repair, self._check.lacking(prefix[:-1]))):
                        self._require_term()
                        await self._compare_directory(prefix)
            left = [row for row in missing if self._transfer.objects.get(row.key) == row]
            checked.unknown.update((await self._check.check(left)).unknown)
        return checked

    def warnings(self, path: str, *, with_name: bool) -> list[str]:
        """Tells of the objects at or below a key that the mount cannot show. Only the publishing node follows them."""
        is_current = self._transfer.may_commit()
        return self._unshown.warnings(path, with_name=with_name) if is_current else []

    def _is_saved_in(self, prefix: str) -> bool:
        """Returns whether a directory was just made, has the newest checkpoints, or those of a running job."""
        row = self._transfer.objects.get(prefix)
        is_new = row is None or (not row.is_foreign and time.time_ns() - row.at_ns < FRESH_S * 1e9)
        if (prefix and is_new) or prefix in self._newest_homes():
            return True
        series = (one for one in self._book.series.values() if prefix in one.record.homes)
        files = (
            file for one in series for save in one.history.saves[-1:] for file in save.data()[:1]
        )
        return any(not writer.ended_ns for writer in self._book.writers.authors(files))

    def _newest_homes(self) -> list[str]:
        series = sorted(self._book.series.values(), key=lambda one: -one.changed_ns)
        homes = dict.fromkeys(home for one in series for home in one.record.homes[:1])
        return list(itertools.islice(homes, RECENT - 1))

    def is_busy(self, prefix: str) -> bool:
        """Returns whether a listing of a directory has found changes that the mount does not show yet."""
        return prefix in self._busy

    def _age_s(self, prefix: str) -> float:
        return trio.current_time() - self._listed_s.get(prefix, -math.inf)

    def _choose(self) -> list[str]:
        """Returns the directories for this pass."""
        chosen = self.copies.due()[:BUSY_LISTINGS]
        if not self._is_large:
            return chosen
        # A command or an eviction has found these changes.
        found = (
            row.key
            for row in self._check.lacking("")
            if row.is_foreign or self._check.may_repair(row)
        )
        chosen += list({parent_of(key) for key in found if (key, ABSENT) not in self._failed})[:1]
        now_s = trio.current_time()
        looked = [one for one, at_s in reversed(self._looked_s.items()) if now_s - at_s < RECENT_S]
        new = [one for one in looked if now_s - self._looked_s[one] < INTERVAL_S]
        chosen += [one for one in new if self._age_s(one) > FRESH_S / 2][:BUSY_LISTINGS]
        awaited = self.copies.awaited()[:1]
        watched = dict.fromkeys(["", *self._newest_homes(), *looked[:RECENT], *awaited])
        due = [one for one in watched if one not in chosen and self._age_s(one) > FRESH_S / 2]
        return chosen + sorted(due, key=self._age_s, reverse=True)[:IDLE_LISTINGS]

    def _start(self, name: str | None, work: Callable[[], Awaitable[None]]) -> None:
        """Runs a comparison beside the others, so that a large copy into one directory delays no other."""

        async def guarded() -> None:
            try:
                self._ownership.require()
                await work()
            except (CkptfsError, FsError) as error:
                log.debug("cannot look for changes in the store: %s", error)
            except Exception:
                log.exception("cannot look for changes in the store; trying again")
            finally:
                self._busy.discard(name)
                self._running.pop(name).set()

        has_room = name not in self._running and len(self._running) <= 2 * BUSY_LISTINGS
        if self._nursery is not None and has_room and self._may_change():
            self._running[name] = trio.Event()
            self._nursery.start_soon(guarded)

    def _may_change(self) -> bool:
        # A new mount first finishes or undoes the uploads of the previous one.
        return self._transfer.may_commit() and self._book.has_followed

    # listings

    async def _sweep(self) -> None:
        has_changed = True
        while has_changed:
            listing = await self._list("", self._swept_to, is_deep=True)
            has_changed = await self._follow(listing, None) and listing.last is not None
            self._swept_to, self._swept_pages = listing.last or "", self._swept_pages + 1
        if listing.last is None:
            self._bucket_pages, self._swept_pages = self._swept_pages, 0

    async def _compare_directory(self, prefix: str) -> None:
        """Compares everything below a directory if that needs one request; otherwise a page of its entries."""
        began_s = trio.current_time()
        try:
            if prefix not in self._wide and not await self._compare_tree(prefix, prefix):
                _remember(self._wide, prefix, "")
            if prefix in self._wide:
                listing = await self._list(prefix, self._wide[prefix], is_deep=False)
                await self._follow(listing, prefix)
                for below in await self._comparison.changed_trees(listing):
                    await self._compare_tree(below, prefix)
                _remember(self._wide, prefix, listing.last or "")
        finally:  # also after a failure: programs must not wait for a silent store again and again
            _remember(self._listed_s, prefix, began_s)

    async def _compare_tree(self, prefix: str, name: str) -> bool:
        """Compares pages for as long as they have changes. Returns whether one page has had the whole tree."""
        listing = await self._list(prefix, "", is_deep=True)
        while await self._follow(listing, name) and listing.last is not None:
            listing = await self._list(prefix, listing.last, is_deep=True)
        return listing.last is None and not listing.after

    async def _list(self, prefix: str, after: str, *, is_deep: bool) -> Listing:
        read = partial(Listing.read, self._transfer.store, prefix, after, is_deep=is_deep)
        return await run_in_thread(read, abandon_on_cancel=True)

    # changes

    async def _follow(self, listing: Listing, name: str | None) -> bool:
        """Makes the mount match a listing. Returns whether that has changed anything."""
        now_s, followed = trio.current_time(), list[ListedChange]()
        changes = [
            change
            async for change in in_slices(await self._comparison.changes(listing))
            if self._failed.get(change.id, (now_s,))[0] <= now_s
            and (self._may_repair(change) or not self._keeps_name(change))
        ]
        missed_before = set(filter(self._may_repair, changes))
        await self._unshown.note(listing)
        self._has_listed = True
        self._require_term()
        # Before their names appear, so that no command and no keeper takes the first files for a whole save.
        await self.copies.note(listing, changes)
        if changes:
            self._busy.add(name)
        files = (change.row for change in changes if not change.key.endswith("/"))
        await self._check.check(list(filter(None, files)), repairs=False)
        await self._repair(changes, missed_before)
        # A retained object has no name that could follow its deletion. This drops its record.
        missing = (change.row for change in changes if change.listed is None)
        await self._check.check([row for row in missing if row and self._is_retained(row)])

        deleted = (change.key for change in changes if change.listed is None)
        emptied = {above for key in deleted for above in prefixes_above(key.removesuffix("/"))}

        async def attempt(change: ListedChange) -> None:
            # While a directory is being deleted, its own object must not return.
            is_emptied = change.key.endswith("/") and change.key in emptied
            if self._keeps_name(change) or (is_emptied and self._has_entries(change.key)):
                return
            async with self._changing:
                self._require_term()
                if await self._try_change(*change):
                    self._failed.pop(change.id, None)
                    followed.append(change)
                else:
                    self._note_failure(change)

        for batch in in_safe_order(changes):
            await for_each(batch, attempt, CHANGES_AT_ONCE)
        if not any(change.has_new_contents and change.id in self._failed for change in changes):
            await self.copies.settle(listing)
        return bool(followed)

    def _is_retained(self, row: StoredObject) -> bool:
        if row.is_foreign or self._transfer.paths.find(row.key) is not None:
            return False
        return not self._book.is_kept(self._transfer.index.version_id(row.ino, row.version))

    def _may_repair(self, change: ListedChange) -> bool:
        return change.listed is None and bool(change.row and self._check.may_repair(change.row))

    async def _repair(self, changes: list[ListedChange], missed_before: set[ListedChange]) -> None:
        """Uploads those deleted objects again whose names must stay. Raises StoreError."""
        if not (deleted := list(filter(self._may_repair, changes))):
            return
        series = (one.record for one in self._book.series.values() if one.record.store.safe)
        records = OWNER_KEY, *(manifest_key(one.name) for one in itertools.islice(series, 1))
        head = partial(head_or_none, self._transfer.store)
        if not await run_in_thread(lambda: all(map(head, records)), abandon_on_cancel=True):
            self._emptied_ns = time.time_ns()
        emptied_ns = max(self._emptied_ns, self._ownership.missed_ns)
        rows = [
            change.row
            for change in deleted
            if change.row
            # `aws s3 rm --recursive` has until the next pass for the rest of a checkpoint
            and (
                change.row.at_ns < emptied_ns
                or (change in missed_before and self._keeps_name(change))
            )
        ]
        await self._check.check(rows)

    def _has_entries(self, key: str) -> bool:
        return key.endswith("/") and self._transfer.objects.has_entries(key)

    def _require_term(self) -> None:
        if not self._may_change():
            raise CkptfsError("this node is no longer the elected node")

    async def _try_change(
        self, key: str, row: StoredObject | None, listed: ListedObject | None
    ) -> bool:
        """Returns whether the mount has dealt with a change."""
        objects, url = self._transfer.objects, self._transfer.store.url(key)
        if row is None and not self._arrivals.has_room(key):
            if not self._was_full:
                log.warning(NO_ROOM, url)
            self._was_full = True
            self._unshown.note_failure(key, unshown.NO_ROOM)
            return False
        try:
            if row is None:
                return listed is not None and await self._arrivals.add(key, listed.size)
            if self._has_entries(key):
                # A rule has expired only the object of the directory, which has its owner and mode.
                # At the first look, it may also be the first one of a recursive deletion.
                repairs = self._check.may_repair(row)
                await self._check.check([] if row.is_foreign else [row], repairs=repairs)
            elif listed is not None and listed.etag == row.etag and row.is_relinked(listed):
                await self._arrivals.follow(key, row, is_needed=True)
            # Otherwise an upload is queued, or the check has found the same contents.
            elif objects.get(key) == row and (key.endswith("/") or self._check.lacks(row)):
                is_followed = await self._arrivals.follow(key, row, is_needed=True)
                if is_followed and not (row.is_foreign or key.endswith("/")):
                    verb = "deleted" if listed is None else "replaced"
                    log.warning("another program has %s %s; the mount follows it", verb, url)
                    if listed is None:
                        self._check.note_removed(key)
        except StoreRefused as error:  # for example, it has a colleague's key of KMS
            log.warning("the mount cannot show a change in the store: %s", error)
            if row is None:
                self._unshown.note_failure(key, unshown.REFUSED)
        return objects.get(key) != row

    def _keeps_name(self, change: ListedChange) -> bool:
        """Returns whether a lost file stays, because only its name shows that a checkpoint of ckptfs lacks it."""
        row = change.row
        if row is None or change.listed is not None or row.is_foreign or not self._check.lacks(row):
            return False
        version = self._transfer.index.version_id(row.ino, row.version)
        series = self._book.series_of(row.key) if self._book.is_kept(version) else None
        for save in series.record.checkpoints() if series else ():
            is_part = row.key not in save.carried or is_index(row.key)
            if is_part and any(file.id == version for file in save.files):
                weights = (file for file in save.files if file.is_data)
                objects = itertools.chain.from_iterable(map(self._targets.objects_of, weights))
                return not all(map(self._check.lacks, objects))
        # rank_1.pt beside rank_0.pt is lost, but optimizer.pt of an old checkpoint was pruned
        group, role = self._book.group_of(row.key), role_of(row.key)
        if group is None or group.entry == row.key:
            return False
        others = itertools.islice(self._transfer.objects.below(group.entry + "/"), OBJECTS_AT_ONCE)
        return any(role_of(one.key) == role and not self._check.lacks(one) for one in others)

    def _note_failure(self, change: ListedChange) -> None:
        """Doubles the pause before the next attempt, so that an object which cannot be shown costs few requests."""
        _, pause_s = self._failed.pop(change.id, (0.0, INTERVAL_S / 8))
        pause_s = min(2 * pause_s, MAX_RETRY_S)
        self._failed[change.id] = trio.current_time() + pause_s, pause_s
        if len(self._failed) > MAX_FAILED:
            del self._failed[next(iter(self._failed))]


def _remember[T](table: dict[str, T], prefix: str, value: T) -> None:
    table.pop(prefix, None)
    table[prefix] = value
    if len(table) > WATCHED:
        del table[next(iter(table))]
