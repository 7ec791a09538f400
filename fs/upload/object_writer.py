"""Changes single objects in the object store, and records the results.

Invariants:
- A key is marked as unsure before the request is sent, and its row is written after the answer. If the answer is
  lost (a crash, a cancelled round), `settle` asks the store.
- Each call may be repeated.
"""

from __future__ import annotations

import contextlib
import stat
from collections.abc import Callable

import trio

from fs.integrity.checksums import MIN_BLOCK_BYTES, Digests, digest
from fs.metadata.object_table import UNKNOWN_MTIME_NS, StoredObject
from fs.storage.base import ObjectInfo, ObjectMissing, UploadMissing
from fs.storage.object_metadata import metadata_of, parse_metadata
from fs.upload.differences import Differences, Version
from fs.upload.transfer.context import TransferContext
from fs.upload.transfer.multipart import CompletedParts, begin_upload

PERMISSION_POLL_S = 0.1


class ObjectWriter:
    """Writes the objects of *transfer*, and reports each change to *differences*."""

    def __init__(self, transfer: TransferContext, differences: Differences) -> None:
        self._transfer = transfer
        self._differences = differences
        self.copies: set[int] = set()  # table entries of running copies in several parts
        self.written_objects = 0
        self.written_bytes = 0

    async def put(self, key: str, version: Version, data: bytes) -> None:
        """Uploads a small file, a symlink or a directory."""
        transfer, attr = self._transfer, version.attr
        digests, target = None, None
        if stat.S_ISREG(attr.mode):
            digests = Digests(len(data), MIN_BLOCK_BYTES, digest(data) if data else b"")
        elif stat.S_ISLNK(attr.mode):
            target = data
        meta = metadata_of(attr, digests, target)
        wanted = StoredObject.of_version(key, attr, version.names)
        await self._change(
            key, wanted, "uploading", lambda: transfer.store.put(key, data, meta), digests
        )

    async def complete(self, key: str, version: Version, ready: CompletedParts) -> None:
        """Creates the object from its uploaded parts."""
        transfer = self._transfer
        wanted = StoredObject.of_version(key, version.attr, version.names)
        if ready.is_resumed:
            wanted = wanted._replace(mtime_ns=UNKNOWN_MTIME_NS)

        def request() -> str:
            try:
                return transfer.store.complete(key, ready.upload_id, ready.parts)
            except UploadMissing:
                found = transfer.store.head(key)  # an earlier attempt may have completed it
                if parse_metadata(found.meta, found.size).digests != ready.digests:
                    raise
                return found.etag

        try:
            await self._change(
                key, wanted, "completing the upload of", request, ready.digests, ready.entry_id
            )
        except (UploadMissing, ObjectMissing):
            with transfer.index.transaction():
                transfer.multipart_table.remove(ready.entry_id)
            raise

    async def copy(self, key: str, version: Version, source: StoredObject) -> None:
        """Copies an object, or replaces its metadata if the key is the same. Raises ObjectMissing, ObjectChanged."""
        transfer, attr = self._transfer, version.attr
        digests = transfer.objects.digests(attr.ino, attr.version)
        meta = metadata_of(attr, digests)
        wanted = StoredObject.of_version(key, attr, version.names)
        if source.key == key:
            wanted = wanted._replace(at_ns=source.at_ns)  # only attributes change

        def request() -> str:
            return transfer.store.copy(source.key, key, meta, source.etag)

        if source.size <= transfer.store.limits.max_copy_bytes:
            await self._change(key, wanted, "copying to", request, digests)
            return
        entry_id, start = await begin_upload(transfer, key, attr, request)
        self.copies.add(entry_id)
        try:
            await self._change(key, wanted, "copying to", start, digests, entry_id)
        finally:
            self.copies.discard(entry_id)  # AbandonedUploads aborts it if it failed

    async def delete(self, key: str) -> None:
        """Deletes an object."""
        found = self._transfer.objects.get(key)
        if found is not None and not found.etag:
            self._record(key, None)  # a directory without an object of its own
            return

        def request() -> str:
            self._transfer.store.delete(key)
            return ""

        await self._change(key, None, "deleting", request)

    async def _change(
        self,
        key: str,
        wanted: StoredObject | None,
        action: str,
        request: Callable[[], str],
        digests: Digests | None = None,
        entry_id: int | None = None,
    ) -> None:
        """Sends a request that changes an object, and records the result. *entry_id*: its multipart upload, if any."""
        transfer = self._transfer
        while not transfer.may_commit():  # noqa: ASYNC110 (no event to wait for)
            await trio.sleep(PERMISSION_POLL_S)
        transfer.fault("commit:before_begin")
        with transfer.index.transaction():
            transfer.objects.mark_unsure(key, wanted)
            if wanted is not None and digests is not None:
                transfer.objects.set_digests(wanted.ino, wanted.version, digests)
        transfer.fault("commit:begun")
        etag = await transfer.caller.call(key, action, request)
        transfer.fault("commit:visible")
        if wanted is not None:
            wanted = wanted._replace(etag=etag, at_ns=wanted.at_ns or transfer.now_ns())
        before = self._record(key, wanted, entry_id)
        self.written_objects += 1
        self.written_bytes += 0 if wanted is None else wanted.size
        transfer.fault("commit:finished")
        await transfer.announce(before, wanted)

    def _record(
        self,
        key: str,
        found: StoredObject | None,
        entry_id: int | None = None,
        wanted: StoredObject | None = None,
    ) -> StoredObject | None:
        """Records the object that a key has now. Returns the previous one.

        *wanted*: the object that a request without an answer was to create.
        """
        transfer = self._transfer
        before = transfer.objects.get(key)
        with transfer.index.transaction():
            if found is None:
                transfer.objects.drop(key)
            else:
                self._differences.replace_checkpoint(key)
                transfer.objects.put(found)
            transfer.objects.mark_sure(key)
            if entry_id is not None:
                transfer.multipart_table.remove(entry_id)
            known = (each.ino for each in (before, found, wanted) if each is not None)
            self._differences.recheck(*known)
        return before

    # requests without an answer

    async def settle(self, key: str, wanted: StoredObject | None) -> None:
        """Asks the store which object an unsure key has. *wanted*: the object that the lost request was to create."""
        transfer = self._transfer
        found = None
        with contextlib.suppress(ObjectMissing):
            info = await transfer.caller.call(key, "asking for", lambda: transfer.store.head(key))
            found = self._identify(info, transfer.objects.get(key), wanted)
        before = self._record(key, found, wanted=wanted)
        await transfer.announce(before, found)

    def _identify(
        self, info: ObjectInfo, old: StoredObject | None, wanted: StoredObject | None
    ) -> StoredObject:
        """Returns which version an object has. Inode 0: it was written by another program."""
        meta = parse_metadata(info.meta, info.size)
        found = StoredObject(info.key, 0, 0, info.size, info.etag, self._transfer.now_ns())
        if old is not None and old.etag == info.etag:
            found = old
        elif wanted is not None and (meta.version, info.size) == (
            wanted.version,
            wanted.size,
        ):
            digests = self._transfer.objects.digests(wanted.ino, wanted.version)
            if meta.digests == digests or not stat.S_ISREG(wanted.mode):
                found = wanted._replace(
                    etag=info.etag, at_ns=wanted.at_ns or self._transfer.now_ns()
                )
        if None in (meta.mode, meta.uid, meta.gid, meta.mtime_ns) or not found.ino:
            return found._replace(mtime_ns=UNKNOWN_MTIME_NS)
        mode = stat.S_IFMT(found.mode) | (meta.mode or 0)
        return found._replace(
            mode=mode, uid=meta.uid or 0, gid=meta.gid or 0, mtime_ns=meta.mtime_ns or 0
        )
