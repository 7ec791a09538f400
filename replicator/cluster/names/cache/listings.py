"""Applies many names that were read from etcd together, in short steps of the event loop.

Invariants:
- Between two steps, each name is as it was before or after, as if it had been looked up.
- Deleted names go last, so that a renamed file always has a name.
- A node that already knows all names applies what has changed in one step. Uploads and the keeper therefore see only
  states that etcd has had.
"""

from collections.abc import AsyncIterator, Collection
from weakref import WeakValueDictionary

import trio

from fs.threads import in_parts
from fs.types import InodeNumber
from replicator.cluster.etcd import Kv, below
from replicator.cluster.names.cache.inodes import Inodes
from replicator.cluster.names.model.records import Found, is_head, place_of

LEARNED_AT_ONCE = 128  # keys in one step of the event loop
LISTING_KEPT_S = 60.0  # the names of a large directory are not trimmed for this long after a read


def _is_names_head(key: bytes) -> bool:
    return key.startswith(b"name/") and is_head(key)


class Listings:
    """Applies the names of one directory, or of all, to *inodes*."""

    def __init__(self, inodes: Inodes) -> None:
        self._inodes = inodes
        self._cache = inodes.cache
        self._locks: WeakValueDictionary[InodeNumber, trio.Lock] = WeakValueDictionary()
        self._large_read_s: dict[InodeNumber, float] = {}  # large directories that are being read

    async def learn(self, found: list[Found]) -> None:
        """Applies keys that may include all names of a directory."""
        heads = [each for each in found[: 2 * LEARNED_AT_ONCE] if _is_names_head(each.key)]
        if len(heads) != 1 or (
            len(found) <= LEARNED_AT_ONCE
            and len(self._cache.keys(heads[0].key, LEARNED_AT_ONCE)) < LEARNED_AT_ONCE
            and place_of(heads[0].key)[0] not in self._locks
        ):
            self._inodes.learn(found)
            return
        head, as_of = heads[0].key, heads[0].as_of
        directory = place_of(head)[0]
        self._forget_old()
        listed_before = self._cache.listed_revision(directory)
        # one listing at a time: an older one must not add names that a newer one has found to be missing
        async with self._locks.setdefault(directory, trio.Lock()):
            listed = self._cache.listed_revision(directory)
            if listed is not None and listed != listed_before and listed > as_of:
                self._inodes.learn(
                    [each for each in found[:LEARNED_AT_ONCE] if not each.key.startswith(head)]
                )
                return
            existing: set[bytes] = set()
            async for part in in_parts(found, LEARNED_AT_ONCE):
                existing.update(each.key for each in part)
                self._learn_part(directory, [each for each in part if each.key != head])
            async for deleted in self._deleted(head, existing, as_of):
                self._learn_part(directory, deleted)
            with self._inodes.index.transaction():
                self._cache.set_listed(directory, as_of)

    def _learn_part(self, directory: InodeNumber, found: list[Found]) -> None:
        self._large_read_s[directory] = trio.current_time()
        if found:
            self._inodes.learn(found)

    async def _deleted(
        self, head: bytes, existing: Collection[bytes], as_of: int
    ) -> AsyncIterator[list[Found]]:
        """Yields the deletions of the cached names that begin with *head* and are not among *existing*."""
        after, end = below(head)
        while rows := self._cache.page(after, end, LEARNED_AT_ONCE):
            after = rows[-1].key
            names = (row.key for row in rows if row.value is not None)
            yield [Found(key, None, 0, as_of) for key in names if key not in existing]
            await trio.lowlevel.checkpoint()

    async def learn_all(self, kvs: list[Kv], as_of: int, *, is_first: bool) -> None:
        """Applies all names that exist at a revision. *is_first*: this node did not know all names."""
        existing: set[bytes] = set()
        changed: list[Found] = []
        async for part in in_parts(kvs, LEARNED_AT_ONCE):
            existing.update(kv.key for kv in part)
            now = []
            for found in (Found.of(kv, as_of) for kv in part):
                row = None if is_first else self._cache.row(found.key)
                if not is_first and (row is None or row.value != found.value):
                    changed.append(found)
                elif row is None or row.revision != found.revision:
                    now.append(found)
            if now:
                self._inodes.learn(now)
        deletions: list[Found] = []
        async for deleted in self._deleted(b"name/", existing, as_of):
            if is_first:
                self._inodes.learn(deleted)
            else:
                deletions += deleted
        self._inodes.learn(deletions + changed)

    def note_reading(self, directory: InodeNumber) -> None:
        """Notes that a listing of a directory goes on."""
        if directory in self._large_read_s:
            self._large_read_s[directory] = trio.current_time()

    def being_read(self) -> Collection[InodeNumber]:
        """Returns the large directories whose names a listing still needs."""
        self._forget_old()
        return self._large_read_s.keys()

    def _forget_old(self) -> None:
        old_s = trio.current_time() - LISTING_KEPT_S
        self._large_read_s = {ino: at_s for ino, at_s in self._large_read_s.items() if at_s > old_s}
