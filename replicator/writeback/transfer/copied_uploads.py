"""Fills multipart uploads with copies of large objects, on all nodes. No reader sees them before their completion.

A request copies more slowly than a node uploads, so one node alone would need minutes for the save of a cluster.

Invariants:
- No bytes pass through a node, so any node can copy any object. Each part names the ETag of its source.
- This node copies unless another one should end sooner. Another node has as many requests as for its uploads.
- Each copy is tried once, and a refusal postpones no key. The caller then copies in the ordinary way.
- An upload is in the table of unfinished uploads, and is aborted after its `release` unless it was completed.
"""

import logging
from collections import Counter
from functools import partial
from typing import cast

import msgspec
import trio

from fs.metadata.object_table import StoredObject
from fs.storage.base import CopyingStore, StoreError, StoreRefused, as_directory
from fs.storage.checksums import Digests
from fs.storage.object_metadata import metadata_of, parse_metadata
from fs.storage.s3.copied_parts import MAX_REQUESTS
from fs.storage.s3.options import COPY_PART_BYTES
from fs.threads import for_each
from fs.types import Attr
from replicator.writeback.context import TransferContext
from replicator.writeback.multipart_table import UploadEntry
from replicator.writeback.transfer.multipart import (
    CompletedParts,
    begin_upload,
    grown_part_bytes,
    part_bytes_for,
    unless_refused,
)
from replicator.writeback.transfer.proof import head_or_none

log = logging.getLogger("ckptfs.upload")


class CopiedUploads:
    """The copies of all rounds. *in_use*: the IDs and keys of their table entries."""

    def __init__(self, transfer: TransferContext) -> None:
        self.in_use: set[tuple[int, str]] = set()
        self._transfer = transfer
        self._store = cast(CopyingStore, transfer.store)
        self._table = transfer.multipart_table
        self._requests = trio.CapacityLimiter(MAX_REQUESTS)
        self._queued_bytes = Counter[str]()  # by node; "" is this one

    def is_large(self, size_bytes: int) -> bool:
        """Returns whether a copy of that size goes in parts."""
        store = self._transfer.store
        return size_bytes > store.limits.max_copy_bytes and as_directory(store) is None

    async def fill(
        self, key: str, attr: Attr, source: StoredObject, helpers: list[str]
    ) -> CompletedParts | None:
        """Returns an upload to *key* with the contents of *source*, or None. *helpers*: the other nodes."""
        transfer, ready = self._transfer, None
        if (digests := await self._digests_of(source, key)) is None:
            return None
        meta = metadata_of(attr, digests)
        request = partial(self._store.start_copy, source.key, key, meta, source.etag)
        entry_id, start = await begin_upload(transfer, key, attr, request)
        self.in_use.add((entry_id, key))
        try:
            upload_id = await transfer.caller.call(
                key, "copying to", partial(unless_refused, start)
            )
            if isinstance(upload_id, StoreRefused) or not upload_id:
                return None
            self._table.set_upload_id(entry_id, upload_id)
            if (entry := self._entry(entry_id, key)) is None or not entry.ino:
                return None  # a change of its key has voided it
            if (
                transfer.commits is not None
            ):  # without a checksum, so the next elected node aborts it
                await transfer.commits.uploads.record(entry, attr)
            if etags := await self._copy(entry._replace(whole=digests.whole), source, helpers):
                packed = msgspec.msgpack.encode(etags)
                ready = CompletedParts(entry_id, upload_id, packed, digests, is_resumed=False)
        except StoreError as error:
            log.info("cannot copy %s ahead of time: %s", source.key, error)
        finally:
            if ready is None:
                self._release(entry_id, key, self._entry(entry_id, key))
        return ready

    async def _digests_of(self, source: StoredObject, key: str) -> Digests | None:
        """Returns the checksums of an object. Those of a newer version may have replaced them on this node."""
        transfer = self._transfer
        if known := transfer.objects.digests(source.ino, source.version):
            return known
        head = partial(unless_refused, partial(head_or_none, transfer.store, source.key))
        info = await transfer.caller.call(key, "copying to", head)
        if info is None or isinstance(info, StoreRefused) or info.etag != source.etag:
            return None
        return parse_metadata(info.meta, info.size).digests

    def is_valid(self, key: str, ready: CompletedParts) -> bool:
        """Returns whether no change of its key has voided an upload."""
        entry = self._entry(ready.entry_id, key)
        return entry is not None and entry.upload_id == ready.upload_id and bool(entry.ino)

    def release(self, key: str, ready: CompletedParts) -> None:
        entry = self._entry(ready.entry_id, key) if self.is_valid(key, ready) else None
        self._release(ready.entry_id, key, entry)

    def _release(self, entry_id: int, key: str, unfinished: UploadEntry | None) -> None:
        self.in_use.discard((entry_id, key))
        if unfinished is not None:
            self._table.abandon(entry_id)

    def _entry(self, entry_id: int, key: str) -> UploadEntry | None:
        entry = self._table.get(entry_id)  # the table reuses IDs
        return entry if entry is not None and entry.key == key else None

    async def _copy(
        self, entry: UploadEntry, source: StoredObject, helpers: list[str]
    ) -> list[str]:
        """Copies all parts, and returns their ETags; none if another node has failed. Raises StoreError."""
        transfer, size, queued = self._transfer, source.size, self._queued_bytes
        part_bytes = min(transfer.store.limits.max_copy_bytes, COPY_PART_BYTES)
        part_bytes = part_bytes_for(transfer, size, part_bytes)

        def waves(node: str) -> float:
            requests = transfer.caller.limiter.total_tokens if node else MAX_REQUESTS
            return -(-(queued[node] + size) // (requests * part_bytes))

        node = min("", min(helpers, key=queued.__getitem__, default=""), key=waves)
        queued[node] += size
        try:
            if not node or transfer.remote is None:
                return await self._copy_here(entry._replace(part_bytes=part_bytes), source)
            entry = entry._replace(part_bytes=grown_part_bytes(transfer, size, part_bytes))
            etags = await transfer.remote.copy_parts(node, entry, source)
            return list(etags) if len(etags) == -(-size // entry.part_bytes) else []
        finally:
            queued[node] -= size
            if not queued[node]:
                del queued[node]

    async def _copy_here(self, entry: UploadEntry, source: StoredObject) -> list[str]:
        caller, key, upload_id = self._transfer.caller, entry.key, entry.upload_id or ""
        offsets = range(0, source.size, entry.part_bytes)
        etags = [""] * len(offsets)

        async def copy(at: int) -> None:
            span = range(offsets[at], min(offsets[at] + entry.part_bytes, source.size))
            request = partial(
                self._store.copy_part, key, upload_id, at + 1, source.key, source.etag, span
            )
            etag = await caller.call(
                key, "copying to", partial(unless_refused, request), self._requests
            )
            if isinstance(etag, StoreRefused):
                raise etag
            etags[at] = etag

        await for_each(range(len(offsets)), copy, MAX_REQUESTS)
        return etags
