"""Begins multipart uploads for the elected node, and aborts those that it never learns of.

Invariants:
- An upload is in this node's table, without a file, from before its start until an order names it. By then the
  elected node has recorded it.
- Only an upload without parts is aborted. If the elected node did know it, it begins another one.
"""

import contextlib
import logging
import math
import time
from collections.abc import Awaitable, Callable

import trio

from fs.errors import FsError
from fs.storage.base import Meta, ObjectStore, StoreError, StoreRefused, UploadMissing, as_directory
from fs.storage.retry import StoreCaller
from fs.threads import run_in_thread
from replicator.writeback.multipart_table import (
    MultipartTable,
    UploadEntry,
    list_upload_ids,
    own_orphans,
)

log = logging.getLogger("ckptfs.upload")

UNUSED_S = 30.0  # after the report of an upload, the order for its parts comes at once
SWEEP_S = 1.0
StartTask = Callable[[Callable[[], Awaitable[None]]], None]


class BegunUploads:
    """The uploads to *store* that this node has begun, and that no order has named yet."""

    def __init__(
        self, store: ObjectStore, caller: StoreCaller, table: MultipartTable, start_task: StartTask
    ) -> None:
        self._store = store
        self._caller = caller
        self._table = table
        self._start_task = start_task
        self._due_s: dict[int, float] = {}  # table entries: when to abort them
        self._is_sweeping = False

    async def begin(self, key: str, meta: Meta, part_bytes: int) -> str:
        """Returns the ID of a new upload, which stays until `release`. Raises StoreError."""
        store, limiter = self._store, self._caller.limiter
        for lost in self._entries(key, None):  # later, it could not be told from the new one
            if self._due_s.get(lost.id) != math.inf:
                await run_in_thread(_abort_if_empty, store, lost, limiter=limiter)
                self._forget(lost)
        before: list[str] | None = []
        # a directory has no uploads of other programs, and its listing reads those of all nodes
        if as_directory(store) is None:
            before = await run_in_thread(list_upload_ids, store, key, limiter=limiter)
        entry = self._table.begin(key, 0, 0, b"", 0, before, time.time_ns())
        self._due_s[entry.id] = math.inf
        try:
            upload_id = await run_in_thread(store.start, key, meta, part_bytes, limiter=limiter)
        except BaseException:
            self._abort_after(entry, 0.0)
            raise
        if self._table.get(entry.id) == entry:  # else another task has tidied up
            self._table.set_upload_id(entry.id, upload_id)
        return upload_id

    def release(self, key: str, upload_id: str, *, is_reported: bool) -> None:
        """Aborts an upload, unless an order names it soon after its report."""
        for entry in self._entries(key, upload_id):
            self._abort_after(entry, UNUSED_S if is_reported else 0.0)

    def hand_over(self, key: str, upload_id: str) -> None:
        """Leaves an upload to the elected node, which has named it."""
        for entry in self._entries(key, upload_id):
            self._forget(entry)

    def _entries(self, key: str, upload_id: str | None) -> list[UploadEntry]:
        entries = filter(_is_begun, self._table.of_key(key))
        return [entry for entry in entries if entry.upload_id == upload_id]

    def _forget(self, entry: UploadEntry) -> None:
        if self._table.discard(entry):
            self._due_s.pop(entry.id, None)

    def _abort_after(self, entry: UploadEntry, delay_s: float) -> None:
        self._due_s[entry.id] = trio.current_time() + delay_s
        if not self._is_sweeping:
            self._is_sweeping = True
            self._start_task(self._sweep)

    async def _sweep(self) -> None:
        while self._due_s:
            await trio.sleep(SWEEP_S)
            for entry_id in list(self._due_s):
                entry = self._table.get(entry_id)
                if entry is None or not _is_begun(entry):
                    self._due_s.pop(entry_id, None)
                elif self._due_s.get(entry_id, math.inf) <= trio.current_time():
                    try:
                        await run_in_thread(
                            _abort_if_empty, self._store, entry, limiter=self._caller.limiter
                        )
                        self._forget(entry)
                    except (StoreError, FsError) as error:
                        log.debug("cannot abort an upload of %s, will retry: %s", entry.key, error)
                        await trio.sleep(UNUSED_S)
        self._is_sweeping = False


async def abort_leftovers(store: ObjectStore, table: MultipartTable) -> None:
    """Aborts the uploads that no order has named, when a worker starts and when its node leaves."""
    for entry in filter(_is_begun, table.entries()):
        try:
            await run_in_thread(_abort_if_empty, store, entry, abandon_on_cancel=True)
            table.discard(entry)
        except (StoreError, FsError) as error:
            log.warning("an upload of %s stays in the store, without parts: %s", entry.key, error)


def _abort_if_empty(store: ObjectStore, entry: UploadEntry) -> None:
    key = entry.key
    # uploads may be allowed even if listing and aborting them is not
    with contextlib.suppress(StoreRefused, UploadMissing):
        ids = [entry.upload_id] if entry.upload_id else own_orphans(entry, store.uploads(key))
        for upload_id in ids:
            if not store.parts(key, upload_id):
                store.abort(key, upload_id)
                log.info("aborted an upload of %s that the elected node has not used", key)


def _is_begun(entry: UploadEntry) -> bool:
    """Returns False for the entries from this node's own terms."""
    return not entry.ino and not entry.version
