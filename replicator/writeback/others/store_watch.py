"""Polls a directory store for files that other programs add, change or remove. NFS and Lustre report no events.

replicator.writeback.others.bucket_watch does the same for a bucket, which has listings in place of the status of a
directory.

Invariants:
- One pass is bounded. It looks at the newest and the topmost directories and files, and at the others in turn.
- All files of the job are followed only if the mount covers the store. Otherwise only edits beside its saves are, and a
  change of the safe checkpoint goes to replicator.writeback.others.object_check.
- A directory is listed only after its status has changed.
- Weights, directories and removals count when two passes agree: a copy may be running, or an editor saving.
"""

import heapq
import logging
import os
import stat
import time
from collections import deque
from collections.abc import Awaitable, Callable, Sequence

import trio

from fs.checkpoints.kinds import WEIGHTS, kind_of
from fs.errors import CkptfsError, FsError
from fs.metadata.object_table import StoredObject
from fs.storage.base import HIDDEN, PlainDirectory, StoreRefused
from fs.storage.directory.attributes import is_plain, plain_etag
from fs.storage.nested_stores import prefixes_above
from fs.threads import in_slices, run_in_thread
from fs.types import PROVISIONAL, STAT_BITS
from replicator.writeback.context import TransferContext
from replicator.writeback.others.arrivals import Arrivals
from replicator.writeback.others.object_check import is_beside_saves
from replicator.writeback.transfer.proof import head_or_none

log = logging.getLogger("ckptfs.discovery")

INTERVAL_S = 10.0
WATCHED = 200  # of the newest keys, of the topmost ones, and of the others
PAGE_ROWS = 2000
MAX_ADDED = 1000  # in one pass


class StoreWatch:
    """Watches *store* while this node publishes."""

    def __init__(
        self,
        store: PlainDirectory,
        transfer: TransferContext,
        arrivals: Arrivals,
        check: Callable[[list[StoredObject]], Awaitable[object]],
    ) -> None:
        self._check = check
        self._store = store
        self._transfer = transfer
        self._arrivals = arrivals
        self._began_ns = time.time_ns()
        self._watched: dict[str, int] = {}  # key -> its last known change
        self._after = ""  # the last key that has had its turn
        self._listed: dict[
            str, int
        ] = {}  # directory -> the ctime at which all its names were known
        self._seen: dict[str, object] = {}  # key -> its state in this pass
        self._seen_before: dict[str, object] = {}
        self._new_trees: deque[str] = deque(maxlen=WATCHED)
        self._added = 0
        self._cut_short: set[str] = set()  # directories whose last listing has reached MAX_ADDED

    async def run(self) -> None:
        """Polls until cancelled."""
        while True:
            await trio.sleep(INTERVAL_S)
            try:
                if self._transfer.may_commit():
                    await self.look()
                else:
                    self._began_ns = time.time_ns()
            except (CkptfsError, FsError) as error:
                log.debug("cannot look for new files in the store: %s", error)
            except Exception:
                log.exception("cannot look for new files in the store; trying again")

    async def look(self) -> None:
        """Makes one pass. Raises CkptfsError."""
        self._seen_before, self._seen, self._added = self._seen, {}, 0
        await self._visit(await self._choose())

    async def _visit(self, keys: list[str]) -> None:
        waiting = deque(keys)
        while waiting:
            key = waiting.popleft()
            row = self._transfer.objects.get(key)
            try:
                if key and (row is None or not self._is_of_interest(row)):
                    self._watched.pop(key, None)
                    waiting += await self._examine_unknown(key)
                else:
                    waiting += await self._examine(key, row)
            except StoreRefused as error:  # the private directory of a colleague
                log.debug("%s", error)

    async def _examine_unknown(self, path: str) -> list[str]:
        """Like `_examine` for a path without a record. Here, the listing of its directory finds it."""
        return []

    async def _after_listing(self, prefix: str, keys: Sequence[str]) -> None:
        """Looks for removals, given all *keys* in a directory. Here, each key has its own turn."""

    def _is_of_interest(self, row: StoredObject) -> bool:
        if row.version == PROVISIONAL or row.key.startswith(HIDDEN):
            return False
        is_watched = self._is_followed(row) or self._arrivals.is_kept(row) or is_beside_saves(row)
        return row.key.endswith("/") or is_watched

    def _is_followed(self, row: StoredObject) -> bool:
        return (self._store.is_covered or is_plain(row.etag)) and not self._arrivals.is_kept(row)

    async def _choose(self) -> list[str]:
        """Returns the keys for this pass, the topmost first."""
        page = self._transfer.objects.page(self._after, PAGE_ROWS)
        rows = [row async for row in in_slices(page) if self._is_of_interest(row)]
        if len(rows) > WATCHED:
            self._after = rows[WATCHED - 1].key
        else:
            self._after = page[-1].key if len(page) == PAGE_ROWS else ""
        times = {"": 0} | {row.key: row.mtime_ns for row in rows} | self._watched
        keys = {"", *(row.key for row in rows[:WATCHED])}
        directories = {key for key in times if key.endswith("/")}
        own = {key async for key in in_slices(times.keys() - directories) if self._is_own(key)}
        for kind in (
            directories,
            own,
            times.keys() - directories - own,
        ):  # shards crowd out nothing
            keys.update(heapq.nlargest(WATCHED, kind, key=times.__getitem__))
            keys.update(heapq.nsmallest(WATCHED, kind, key=_depth))
        self._watched = {key: times[key] for key in keys}
        self._listed = {key: self._listed[key] for key in keys & self._listed.keys()}
        return sorted(keys, key=_depth)

    def _is_own(self, key: str) -> bool:
        row = self._transfer.objects.get(key)
        return row is not None and not is_plain(row.etag)

    async def _is_steady(self, key: str, state: object, ctime_ns: int | None = None) -> bool:
        self._seen[key] = state
        return self._seen_before.get(key) == state

    async def _status(self, key: str) -> os.stat_result | None:
        return await run_in_thread(self._store.status, key, abandon_on_cancel=True)

    async def _examine(self, key: str, row: StoredObject | None) -> list[str]:
        """Compares one key with the store. Returns the directories that were added."""
        status = await self._status(key)
        if status is None:
            if row is not None:
                self._watched[key] = time.time_ns()
                if await self._is_steady(key, (row, "missing")):
                    await self._report(row)
            return []
        self._watched[key] = status.st_ctime_ns
        if row is None or key.endswith("/"):
            return await self._list(key, status.st_ctime_ns)
        is_weights = kind_of(key) is WEIGHTS
        if _differs(row, status) and (
            not is_weights or await self._is_steady(key, plain_etag(status))
        ):
            await (self._report(row) if is_plain(row.etag) else self._check([row]))
            if not (self._store.is_covered or is_plain(row.etag)) and is_beside_saves(row):
                await self._arrivals.follow(key, row, is_needed=True)
        return []

    async def _report(self, row: StoredObject) -> None:
        if self._is_followed(row):
            await self._arrivals.follow(row.key, row)
        elif not row.key.endswith("/") and self._arrivals.is_kept(row):
            await self._check([row])

    async def _list(self, prefix: str, ctime_ns: int) -> list[str]:
        self._cut_short.discard(prefix)
        if self._listed.get(prefix) == ctime_ns:
            return []
        if self._store.is_covered and self._arrivals.is_unlisted(prefix):
            return []  # it may be huge, and lookups ask for single names
        # a second change within the same second leaves the time as it is
        is_complete, added = await self._is_steady(prefix, ctime_ns, ctime_ns), []
        keys = await run_in_thread(self._store.keys_in, prefix, abandon_on_cancel=True)
        async for key in in_slices(keys):
            if (row := self._transfer.objects.get(key)) is not None:
                if self._is_of_interest(row):
                    self._watched.setdefault(key, row.mtime_ns)
            elif self._arrivals.is_unknown(key):
                is_complete = False
                if self._added >= MAX_ADDED:
                    self._cut_short.add(prefix)
                elif await self._add(key):
                    self._added += 1
                    self._watched[key] = time.time_ns()
                    added.append(key)
        if is_complete:
            self._listed[prefix] = ctime_ns
        await self._after_listing(prefix, keys)
        return [key for key in added if key.endswith("/")]

    async def _add(self, key: str) -> bool:
        try:
            info = await run_in_thread(
                head_or_none, self._transfer.store, key, abandon_on_cancel=True
            )
        except StoreRefused:
            return False
        if info is None:
            return False  # the job has deleted this directory, and only a file of others keeps it
        is_in_new_tree = any(prefix in self._new_trees for prefix in prefixes_above(key))
        is_new_tree = key.endswith("/") and not is_in_new_tree
        if (is_new_tree or kind_of(key) is WEIGHTS) and not await self._is_steady(key, info.etag):
            return False
        if not (is_plain(info.etag) or is_in_new_tree or self._store.is_covered):
            # a file of ckptfs has come by `cp -a` or `mv`, or is left from an earlier publisher
            status = await self._status(key)
            if status is None or status.st_ctime_ns < self._began_ns:
                return False
        is_added = await self._arrivals.follow(key, None)
        if is_added and is_new_tree:
            self._new_trees.append(key)
        return is_added


def _differs(row: StoredObject, status: os.stat_result) -> bool:
    """Returns whether a file may have changed since it was recorded."""
    if is_plain(row.etag):
        return (plain_etag(status), status.st_mode, status.st_size) != (
            row.etag,
            row.mode & STAT_BITS,
            row.size,
        )
    has_time = status.st_mtime_ns in (row.mtime_ns, row.mtime_ns - row.mtime_ns % 10**9)
    return not has_time or (stat.S_ISREG(row.mode) and status.st_size != row.size)


def _depth(key: str) -> int:
    return key.count("/") + (bool(key) and not key.endswith("/"))
