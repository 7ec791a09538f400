"""Uploads the parts of a file under a temporary key, if its round deletes the file's own key first.

For example, `.metadata` leaves the bucket while the shards beside it are replaced. That deletion would void an upload
to the same key, and an upload that begins after it could not be part of the intent. So the new `.metadata` becomes a
hidden object before the switch, and is copied to its key at the end.

Invariants:
- A temporary key is used once, so nothing voids its upload.
- A temporary object has no record, so its file does not count as stored.
- Its round deletes it. After an error or a crash replicator.writeback.transfer.remains does, once no intent needs it.
"""

import contextlib
import posixpath
from functools import partial

from fs.checkpoints.records import series_id
from fs.metadata.object_table import StoredObject
from fs.storage.base import TEMPORARY, ObjectMissing, StoreError, UploadMissing
from fs.threads import for_each, run_in_thread
from fs.types import Attr
from replicator.writeback.context import CutOutdated, TransferContext
from replicator.writeback.transfer.confirmations import require_shown
from replicator.writeback.transfer.multipart import CompletedParts, complete_upload
from replicator.writeback.transfer.proof import KnownObject
from replicator.writeback.transfer.remains import Remains

NAME_CHARACTERS = 40  # of the file's name, for messages


class TemporaryObjects:
    """The temporary objects of one round. *objects*: the completed ones, by the keys of their files."""

    def __init__(self, transfer: TransferContext, remains: Remains) -> None:
        self._transfer = transfer
        self._remains = remains
        self._keys: dict[str, str] = {}
        self.objects: dict[str, StoredObject] = {}

    def __contains__(self, key: str) -> bool:
        return key in self._keys

    def add(self, key: str) -> str:
        """Returns the key for the parts of a file: its own one, if a temporary object would stay for ever."""
        if self._remains.refuses_deletions and key not in self._keys:
            self._remains.has_intents = True  # so it tries again
            return key
        if key not in self._keys:
            unique = series_id(f"{key}/{self._transfer.now_ns()}")[:16]
            self._keys[key] = f"{TEMPORARY}{unique}-{posixpath.basename(key)[-NAME_CHARACTERS:]}"
            self._remains.running.add(self._keys[key])
        return self._keys[key]

    async def complete(self, key: str, attr: Attr, ready: CompletedParts) -> None:
        """Creates the temporary object of a file. Raises KeyRefused, CutOutdated."""
        transfer, temporary = self._transfer, self._keys[key]
        request = partial(complete_upload, transfer.store, temporary, attr.version, ready, None)
        try:
            etag = await transfer.caller.attempt(key, "completing the upload of", request)
            created = StoredObject.of_version(temporary, attr)._replace(etag=etag)
            await require_shown(transfer, key, KnownObject(created, ready.digests))
        except (UploadMissing, ObjectMissing) as error:
            raise CutOutdated from error
        with transfer.index.transaction():
            transfer.objects.set_digests(attr.ino, attr.version, ready.digests)
            transfer.multipart_table.remove(ready.entry_id)
        self.objects[key] = created

    async def delete(self) -> None:
        """Tries once to delete the objects."""

        async def delete(key: str) -> None:
            with contextlib.suppress(StoreError):
                await run_in_thread(self._transfer.store.delete, self._keys[key])
                self._remains.running.discard(self._keys.pop(key))

        await for_each(self.objects, delete, self._transfer.sizes.uploads)

    def close(self) -> None:
        """Leaves the remaining objects to replicator.writeback.transfer.remains."""
        self._remains.running.difference_update(self._keys.values())
        self._remains.has_intents |= bool(self._keys)
