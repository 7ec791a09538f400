"""Knows the checkpoints that another program is still copying into a bucket. Commands and the keeper do not count them.

Each object appears as a whole, so the first files of a checkpoint can look complete. Two facts speak against that:
- The bucket has an unfinished multipart upload into the checkpoint.
- The mount has seen a file of it arrive, and no listing has yet shown that nothing followed for QUIET_S.

Nor does a checkpoint count of which the mount shows some files of the copy, and keeps its own versions of others.

Invariant: a checkpoint that ckptfs has saved is not affected by what other programs add to it, only by new weights
under its names.
"""

import contextlib
import itertools
import posixpath
import time
from collections.abc import Iterable, Set
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

import trio

from fs.checkpoints.kinds import WEIGHTS, kind_of
from fs.metadata.object_table import StoredObject
from fs.storage.base import ListedObject, StoreRefused
from fs.threads import in_slices, run_in_thread
from replicator.writeback.others.arrivals import Arrivals
from replicator.writeback.others.listed_changes import ListedChange, Listing
from replicator.writeback.others.object_check import OBJECTS_AT_ONCE
from replicator.writeback.publisher import Publisher
from replicator.writeback.transfer.proof import head_or_none, is_from_ckptfs

QUIET_NS = 25 * 10**9
MAX_COPIES, MAX_FILES = 1000, 100  # that are remembered, and of each
MAX_EXAMINED = 8  # checkpoints with unfinished uploads, at one look


class Place(NamedTuple):
    """A numbered checkpoint, or the fixed names of a directory. *prefix*: the directory that has all of its files."""

    name: str
    prefix: str


@dataclass
class Copy:
    """*files*: the ETags of some that have arrived. *newest_ns*: the last of their times in the bucket.

    *quiet_ns*: from when on a listing can show that no file has followed; 0: it has.
    *awaited*: the key of an unfinished upload, or "". It began at *awaited_ns*.
    *replaced*: weights of ckptfs that the copy has overwritten, and that the mount has not followed.
    """

    files: dict[str, str] = field(default_factory=dict)
    newest_ns: int = 0
    quiet_ns: int = 0
    awaited: str = ""
    awaited_ns: int = 0
    replaced: set[str] = field(default_factory=set)

    @property
    def shown(self) -> list[str]:
        """Its files, as far as the mount shows them or is about to."""
        return [key for key in self.files if key not in self.replaced]

    def reason(self) -> str:
        if self.replaced:
            name = posixpath.basename(min(self.replaced))
            return f"another program has replaced its files, and the mount keeps its own {name}"
        if self.awaited:
            return f"another program has not finished uploading {posixpath.basename(self.awaited)}"
        return "another program has just added files to it, and more may follow"

    def warning(self) -> str:
        remedy = "wait for that upload, or repeat it" if self.awaited else "ask again in a minute"
        if self.replaced:
            remedy = "the store no longer has that version: rename the file in the mount to keep it"
        return f"a checkpoint does not count yet: {self.reason()}; {remedy}"


class UnfinishedCopies:
    """Runs on the node that publishes, and keeps `half_copied` of its book up to date. Raises StoreError."""

    def __init__(self, publisher: Publisher, arrivals: Arrivals) -> None:
        self._store = publisher.transfer.store
        self._objects = publisher.transfer.objects
        self._differences = publisher.differences
        self._book = publisher.schedule.book
        self._arrivals = arrivals
        self._copies: dict[Place, Copy] = {}
        self._asking = trio.Lock()
        self._last_asked = "", 0.0

    def _place_of(self, key: str) -> Place | None:
        if key.endswith("/") or (place := self._book.locate(key)) is None:
            return None
        if (group := place.group) is None:
            return Place(place.home, place.home) if kind_of(key) is WEIGHTS else None
        is_directory = group.entry == group.name != key
        return Place(group.name, f"{group.name if is_directory else group.directory}/".lstrip("/"))

    # arrivals

    async def note(self, listing: Listing, changes: Iterable[ListedChange]) -> None:
        """Notes the objects of a listing that are about to appear in the mount."""
        arriving: dict[Place, list[ListedObject]] = {}
        changed = {change.key for change in changes if change.has_new_contents}
        async for listed in in_slices(listing.objects if changed or self._copies else ()):
            # A single mount reads a new directory only when a program uses it.
            is_unread = self._objects.get(listed.key) is None
            if (listed.key in changed or is_unread) and (place := self._place_of(listed.key)):
                copy = self._copies.get(place)
                if listed.key in changed or (copy and listed.modified_ns > copy.newest_ns):
                    arriving.setdefault(place, []).append(listed)
        async for place, files in in_slices(arriving.items()):
            own = {row.key for row in self._weights_in(place) if not row.is_foreign}
            replaced = own.intersection(one.key for one in files)
            if place in self._copies or replaced or not self._is_saved(place):
                # earlier files of the same copy may have arrived long ago
                earlier = self._weights_in(place) if replaced else ()
                theirs = [
                    ListedObject(row.key, row.size, row.etag, 0)
                    for row in earlier
                    if row.is_foreign
                ]
                copy = self._add(place, theirs + files)
                copy.replaced |= replaced
                copy.quiet_ns = min(copy.newest_ns, listing.began_ns) + QUIET_NS
                if any(one.key == copy.awaited for one in files):
                    copy.awaited = ""
        self._publish()

    def _weights_in(self, place: Place) -> list[StoredObject]:
        rows = self._objects.below(place.prefix) if place.prefix else self._objects.first_files("")
        return [
            row
            for row in itertools.islice(rows, OBJECTS_AT_ONCE)
            if row.is_data and self._place_of(row.key) == place
        ]

    def _is_saved(self, place: Place) -> bool:
        """Returns whether a place has weights that were saved through ckptfs."""
        is_pending = bool(self._differences.savers(place.name))
        return is_pending or not all(row.is_foreign for row in self._weights_in(place))

    def _add(self, place: Place, files: list[ListedObject]) -> Copy:
        copy = self._copies.setdefault(place, Copy())
        for listed in sorted(files, key=lambda one: -one.size):
            if listed.key in copy.files or len(copy.files) < MAX_FILES:
                copy.files[listed.key] = listed.etag
        copy.newest_ns = max(copy.newest_ns, *(one.modified_ns for one in files))
        if len(self._copies) > MAX_COPIES:
            del self._copies[next(iter(self._copies))]
        return copy

    def due(self) -> list[str]:
        """Returns the directories of the copies that a listing could now show to have ended."""
        self._publish()
        now_ns = time.time_ns()
        due = (place for place, copy in self._copies.items() if 0 < copy.quiet_ns < now_ns)
        return list(dict.fromkeys(place.prefix for place in due))

    def awaited(self) -> list[str]:
        """Returns the directories of the copies that wait for an upload, the latest first."""
        return [place.prefix for place, copy in reversed(self._copies.items()) if copy.awaited]

    async def settle(self, listing: Listing) -> None:
        """Ends the copies in which a listing has shown no recent file, unless an upload is unfinished."""
        quiet = [
            (copy, copy.quiet_ns)
            for place, copy in self._copies.items()
            if 0 < copy.quiet_ns < listing.began_ns and listing.ends(place.prefix)
        ]
        if quiet:
            await self._find_uploads(listing.prefix)
            for copy, quiet_ns in quiet:
                if copy.quiet_ns == quiet_ns:
                    copy.quiet_ns = 0
            self._publish()

    def accept(self, keys: Set[str]) -> None:
        """Notes that a user has declared the copies with these files to be finished."""
        for copy in self._copies.values():
            if not keys.isdisjoint(copy.files):
                copy.quiet_ns, copy.awaited = 0, ""
        self._publish()

    # unfinished uploads

    async def confirm(self, path: str) -> None:
        """Looks for unfinished uploads at or below a path for a command, if other programs may have files there."""
        rows = [
            row for row in self._objects.page(path, OBJECTS_AT_ONCE) if _is_below(row.key, path)
        ]
        if rows and not any(row.is_foreign for row in rows):
            return
        asked_s = trio.current_time()
        async with self._asking:  # all ranks of a job may ask at once
            if self._last_asked[0] != path or self._last_asked[1] < asked_s:
                began_s = trio.current_time()
                await self._find_uploads(path)
                self._last_asked = path, began_s

    async def _find_uploads(self, prefix: str) -> None:
        """Asks the bucket for the unfinished uploads of other programs to keys that begin with *prefix*.

        An upload that is aborted later stays awaited: its checkpoint lacks that file.
        """
        begun: dict[str, int] = {}
        with contextlib.suppress(StoreRefused):  # `ckptfs doctor` names that permission
            begun = await run_in_thread(self._store.begun_keys, prefix, abandon_on_cancel=True)
        awaited = {
            place: key
            async for key, started_ns in in_slices(begun.items())
            if not self._has_arrived(key, started_ns) and (place := self._place_of(key))
        }
        for place in [one for one in awaited if one not in self._copies][:MAX_EXAMINED]:
            await self._examine(place, awaited[place], begun[awaited[place]])
        for place in awaited.keys() & self._copies.keys():
            copy = self._copies[place]
            copy.awaited, copy.awaited_ns = awaited[place], begun[awaited[place]]
        self._publish()

    def _has_arrived(self, key: str, started_ns: int) -> bool:
        """Returns whether an upload is the mount's own, or another one has written its key since it began."""
        row = self._objects.get(key)
        # a copy within the bucket is recorded with the time of its original
        is_newer = row is not None and (
            row.at_ns >= started_ns - started_ns % 10**9
            or any(copy.files.get(key) == row.etag for copy in self._copies.values())
        )
        return is_newer or self._differences.is_changing(key)

    async def _examine(self, place: Place, awaited: str, started_ns: int) -> None:
        """Notes a copy that has begun before this node could see it, unless ckptfs has saved that checkpoint."""
        if self._is_saved(place):
            return
        is_own_directory = place.prefix == place.name + "/"
        ask = partial(self._store.list, place.prefix, deep=is_own_directory)
        page = await run_in_thread(ask, abandon_on_cancel=True)
        files = [one async for one in in_slices(page.objects) if self._place_of(one.key) == place]
        if not files or any(one.key == awaited and one.modified_ns >= started_ns for one in files):
            return
        largest = max(files, key=lambda one: one.size).key
        info = await run_in_thread(head_or_none, self._store, largest, abandon_on_cancel=True)
        if info is not None and not is_from_ckptfs(info):
            copy = self._add(place, files)
            copy.awaited, copy.awaited_ns = awaited, started_ns

    # results

    def at_or_below(self, path: str) -> list[tuple[Place, Copy]]:
        """Returns the unfinished copies that have files at or below a path."""
        self._publish()
        copies = self._copies.items()
        return [one for one in copies if any(_is_below(key, path) for key in one[1].shown)]

    def _publish(self) -> None:
        """Forgets the copies that have ended, and the files that the job has replaced or deleted."""
        for place, copy in list(self._copies.items()):
            if copy.awaited and self._has_arrived(copy.awaited, copy.awaited_ns):
                copy.awaited, copy.quiet_ns = "", copy.quiet_ns or time.time_ns()
            copy.replaced = {key for key in copy.replaced if self._keeps_own(key)}
            if not copy.quiet_ns:
                count = len(copy.files)
                copy.files = {key: etag for key, etag in copy.files.items() if self._has(key, etag)}
                if len(copy.files) < count and self._is_saved(place):
                    copy.awaited = ""  # the job has saved this step itself
            if not (copy.files and (copy.quiet_ns or copy.awaited or copy.replaced)):
                del self._copies[place]
        self._book.note_half_copied({key for copy in self._copies.values() for key in copy.shown})

    def _keeps_own(self, key: str) -> bool:
        """Returns whether the mount still shows the version that another program has replaced."""
        row, change = self._objects.get(key), self._differences.at(key)
        if row is not None or change is None or change.new is None:
            return row is not None and not row.is_foreign and change is None
        attr = change.new.attr
        return self._objects.replaced_version(key) == (attr.ino, attr.version)

    def _has(self, key: str, etag: str) -> bool:
        if self._differences.is_changing(key):
            return False
        row = self._objects.get(key)
        return not self._arrivals.is_missed(key) if row is None else row.etag == etag


def _is_below(key: str, path: str) -> bool:
    return f"{key}/".startswith(f"{path}/".lstrip("/"))
