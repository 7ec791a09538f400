"""Uploads the contents of an object under another key, because the store refuses to copy it.

Invariants:
- The bytes come from a node if one has them with the recorded checksums. Otherwise they are read from the object, one
  part at a time, so memory does not depend on the size of the file.
- Nothing here makes an object visible.
"""

import contextlib
import os
from functools import partial

from fs.cache.pins import Pin
from fs.errors import FsError
from fs.metadata.object_table import StoredObject
from fs.storage.base import Meta
from fs.storage.checksums import digest
from fs.storage.object_metadata import foreign_metadata, parse_metadata
from fs.threads import run_in_thread
from fs.types import Attr
from replicator.writeback.context import TransferContext
from replicator.writeback.transfer.multipart import MultipartUpload, begin_upload, part_bytes_for


class Reupload:
    """Prepares the object *key* with the contents of *source*. Raises KeyRefused, ObjectMissing, ObjectChanged."""

    def __init__(
        self, transfer: TransferContext, key: str, attr: Attr, source: StoredObject, meta: Meta
    ) -> None:
        self._transfer = transfer
        self._key = key
        self._attr = attr
        self._source = source
        self._meta = meta
        self._digests = parse_metadata(dict(meta), attr.size).digests
        self._upload: MultipartUpload | None = None
        self._entry_id = 0

    @property
    def entry_id(self) -> int:
        """The entry in the table of unfinished uploads, or 0."""
        return self._entry_id if self._upload is None else self._upload.entry_id

    def _pin(self) -> Pin | None:
        transfer, attr = self._transfer, self._attr
        pins, now = transfer.open_files.pins, transfer.index.attr(attr.ino)
        if now is not None and now.cached and now.version == attr.version:
            return pins.pin(attr, has_writers=transfer.open_files.has_writers(attr.ino))
        return pins.pin_held(attr, transfer.index.version_id(attr.ino, attr.version))

    def _is_elsewhere(self) -> bool:
        return self._transfer.remote is not None and self._transfer.remote.has_version(self._attr)

    def _download(self, offset: int, length: int) -> bytes:
        buffer = bytearray(length)
        self._transfer.store.read_into(
            self._source.key, offset, memoryview(buffer), self._source.etag
        )
        return bytes(buffer)

    async def read(self) -> bytes:
        """Returns the contents of a small file."""
        transfer, size, data = self._transfer, self._attr.size, b""
        if (pin := self._pin()) is not None:
            with contextlib.closing(pin):
                data = await run_in_thread(
                    os.pread, pin.fd, size, 0, limiter=transfer.hashing.of(size)
                )
        elif transfer.remote is not None and self._is_elsewhere():
            with contextlib.suppress(FsError):
                data = await transfer.remote.read(self._attr)
        if self._digests is not None and self._digests.blocks == digest(data):
            return data
        return await transfer.caller.attempt(
            self._key, "reading for", partial(self._download, 0, size)
        )

    async def send_parts(self) -> tuple[str, list[tuple[int, str]]]:
        """Uploads all parts of a large file. Returns the ID of the upload, and the numbers and ETags of its parts."""
        transfer = self._transfer
        if self._digests is None or foreign_metadata(self._meta):
            return await self._relay_parts()
        pin = self._pin()
        if pin is not None or self._is_elsewhere():
            self._upload = upload = MultipartUpload(transfer, self._key, self._attr, pin)
            if pin is not None:
                pin.close()  # the upload has its own share
            await upload.run()
            if upload.refusal is not None and not upload.is_damaged:
                raise upload.refusal
            if (
                upload.ready
                and upload.ready.digests == self._digests
                and not upload.ready.is_resumed
            ):
                return upload.ready.upload_id, upload.ready.parts
            transfer.multipart_table.abandon(upload.entry_id)
            self._upload = None
        return await self._relay_parts()

    async def _relay_parts(self) -> tuple[str, list[tuple[int, str]]]:
        transfer, key, size = self._transfer, self._key, self._attr.size
        part_bytes = part_bytes_for(transfer, size)
        await transfer.caller.attempt(key, "reading for", partial(self._download, 0, 1))
        self._entry_id, start_once = await begin_upload(
            transfer, key, self._attr, lambda: transfer.store.start(key, self._meta, part_bytes)
        )
        transfer.multipart_table.abandon(self._entry_id)  # it is never resumed
        upload_id = await transfer.caller.attempt(key, "starting the upload of", start_once)
        transfer.multipart_table.set_upload_id(self._entry_id, upload_id)

        def relay(number: int, offset: int) -> tuple[int, str]:
            data = self._download(offset, min(part_bytes, size - offset))
            return number, transfer.store.put_part(key, upload_id, number, data)

        return upload_id, [
            await transfer.caller.attempt(
                key, f"uploading part {number} of", partial(relay, number, offset)
            )
            for number, offset in enumerate(range(0, size, part_bytes), 1)
        ]
