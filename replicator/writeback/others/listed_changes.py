"""Compares a page of a bucket's listing with the records of objects. Changes nothing."""

import bisect
import itertools
import time
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from fs.checkpoints.completeness import is_final_marker
from fs.checkpoints.kinds import POINTER, kind_of
from fs.checkpoints.pointers import is_index
from fs.metadata.object_table import StoredObject
from fs.storage.base import ABSENT, HIDDEN, ListedObject, ObjectStore, Page
from fs.threads import in_slices
from replicator.writeback.context import TransferContext
from replicator.writeback.others.arrivals import Arrivals
from replicator.writeback.others.object_check import OBJECTS_AT_ONCE, ObjectCheck
from replicator.writeback.planning.differences import Differences
from replicator.writeback.planning.retention import LAST


class Listing(NamedTuple):
    """The keys below *prefix* that follow *after*, up to *last* (None: to the end).

    Unless it *is_deep*, it has only the entries of that directory, and *trees* are its subdirectories.
    *shadowed*: see fs.storage.base.Page.
    """

    prefix: str
    after: str
    last: str | None
    objects: list[ListedObject]
    trees: list[str]
    began_ns: int
    is_deep: bool
    shadowed: tuple[str, ...] = ()

    @classmethod
    def read(cls, store: ObjectStore, prefix: str, after: str, *, is_deep: bool) -> Listing:
        """Reads the next page that is not empty. Blocks. Raises StoreError."""
        began_ns, hidden = time.time_ns(), f"{HIDDEN}/{LAST}"
        page = store.list(prefix, deep=is_deep, after=after)
        if _is_empty(page) and not prefix and after < hidden:
            page = store.list(prefix, deep=is_deep, after=hidden)  # the store's own keys filled it
        while _is_empty(page):
            page = store.list(prefix, deep=is_deep, token=page.next_token)
        ends = [*(one.key for one in page.objects), *(tree + LAST for tree in page.prefixes)]
        last = None if page.next_token is None else max(ends)
        return cls(
            prefix, after, last, page.objects, page.prefixes, began_ns, is_deep, page.shadowed
        )

    def covers(self, key: str) -> bool:
        is_early = key <= self.after and bool(self.after)
        return key.startswith(self.prefix) and not is_early and key <= (self.last or key)

    def ends(self, prefix: str) -> bool:
        """Returns whether the listing has the last files of a directory."""
        return self.covers(prefix + LAST) if self.is_deep else prefix == self.prefix


def _is_empty(page: Page) -> bool:
    return page.next_token is not None and not (page.objects or page.prefixes)


def _first_from(keys: list[str], start: str) -> str:
    """Returns the first of some sorted keys that is not before *start*; "" if there is none."""
    position = bisect.bisect_left(keys, start)
    return keys[position] if position < len(keys) else ""


class ListedChange(NamedTuple):
    """A key whose record (*row*) differs from its object (*listed*). None: there is none."""

    key: str
    row: StoredObject | None
    listed: ListedObject | None

    @property
    def id(self) -> tuple[str, str]:
        return self.key, ABSENT if self.listed is None else self.listed.etag

    @property
    def has_new_contents(self) -> bool:
        return self.listed is not None and (self.row is None or self.row.etag != self.listed.etag)


class ListingComparison:
    """Leaves out the keys that the mount itself is changing, or has changed since a listing began."""

    def __init__(
        self,
        differences: Differences,
        transfer: TransferContext,
        arrivals: Arrivals,
        check: ObjectCheck,
    ) -> None:
        self._differences = differences
        self._objects = transfer.objects
        self._arrivals = arrivals
        self._check = check

    async def changes(self, listing: Listing) -> list[ListedChange]:
        """Returns the objects that seem to be new, replaced, deleted or back."""
        changes, keys = [], sorted(one.key for one in listing.objects)
        async for listed in in_slices(listing.objects):
            if (row := self._objects.get(listed.key)) is None:
                is_marker = not listed.size and _first_from(keys, listed.key + "/").startswith(
                    listed.key + "/"
                )
                is_changed = not is_marker and self._arrivals.is_missed(listed.key)
            else:
                is_other = row.etag != listed.etag and not row.key.endswith("/")
                is_changed = is_other or row.is_relinked(listed) or self._check.lacks(row)
            if is_changed and not self._differences.is_changing(listed.key):
                changes.append(ListedChange(listed.key, row, listed))
        async for row in in_slices(self._rows(listing)):
            # A directory needs no object of its own, if others lie below it.
            following = _first_from(keys, row.key)
            is_listed = (
                following.startswith(row.key) if row.key[-1] == "/" else following == row.key
            )
            if is_listed and row.etag and not row.is_foreign:
                is_listed = following == row.key  # but only its own has its owner and mode
            is_entry = listing.is_deep or not row.key.endswith("/")
            if is_entry and not is_listed and self._was_there(row, listing):
                changes.append(ListedChange(row.key, row, None))
        return changes

    async def changed_trees(self, listing: Listing) -> list[str]:
        """Returns the subdirectories that are new or deleted, given a listing that is not deep."""
        new = [one async for one in in_slices(listing.trees) if self._arrivals.is_missed(one)]
        listed = {listing.prefix, *listing.trees}
        return new + [
            row.key
            async for row in in_slices(self._rows(listing))
            if row.key.endswith("/") and row.key not in listed and self._was_there(row, listing)
        ]

    def _was_there(self, row: StoredObject, listing: Listing) -> bool:
        is_recent = listing.began_ns <= row.at_ns and not row.is_foreign
        return not (is_recent or self._differences.is_changing(row.key))

    def _rows(self, listing: Listing) -> Iterator[StoredObject]:
        """Yields the records in the range of a listing."""
        after, limit = listing.after, OBJECTS_AT_ONCE if listing.is_deep else 1
        if listing.prefix and not after:
            yield from filter(None, [self._objects.get(listing.prefix)])
        while page := self._objects.page(max(after, listing.prefix), limit):
            for row in page:
                if not listing.covers(row.key):
                    return
                after = row.key
                name, slash, rest = row.key.removeprefix(listing.prefix).partition("/")
                if slash and not listing.is_deep:
                    after = f"{listing.prefix}{name}/{LAST}"
                if (listing.is_deep or not rest) and not row.key.startswith(HIDDEN + "/"):
                    yield row


def in_safe_order(changes: Iterable[ListedChange]) -> Iterator[list[ListedChange]]:
    """Yields batches in the order of a save: pointers and markers go before their weights, and come after them."""

    def rank(change: ListedChange) -> tuple[int, int]:
        name = change.key.rpartition("/")[2]
        is_marker = is_index(name) or is_final_marker(name)
        stage = 2 if kind_of(name, may_point=True) is POINTER else int(is_marker)
        if change.listed is not None:
            return 2, stage
        return (0, -stage) if name else (1, -change.key.count("/"))  # the deepest directory first

    for _, batch in itertools.groupby(sorted(changes, key=rank), rank):
        yield list(batch)
