"""Removes from the store what interrupted uploads have left there.

Invariants:
- An intent goes when no round of this publisher works on it. A new owner has finished it before (fs.storage.intents).
  The temporary objects that it may name go after it.
- The parts of earlier owners go before the first round of a new one. A bucket does not show whose they are, so
  there the owner keeps a list of its uploads, and only those are aborted.
- Spare objects without a record go in a drain, unless the safe checkpoint of a run that still exists needs them.
- While two jobs share the store, no intent and no spare object goes: it may be the other job's.
"""

import logging
from functools import partial

import trio

from fs.metadata.store_identity import UNFINISHED_NOTE
from fs.storage.base import (
    MANIFESTS,
    SPARE,
    TEMPORARY,
    ObjectStore,
    StoreError,
    StoreRefused,
    as_directory,
)
from fs.storage.intents import read_intents, remove_intent
from fs.storage.manifests import Manifest, list_records, read_record, write_record
from fs.storage.ownership import OwnedStore
from fs.storage.retry import Backoff
from fs.threads import for_each, run_in_thread
from replicator.writeback.context import TransferContext

log = logging.getLogger("ckptfs.upload")

UPLOADS_KEY = f"{MANIFESTS}uploads.json"  # the key of each unfinished upload, by its ID
GATHER_S = 0.25  # the uploads that begin together share one request
LISTED_PER_S = 500


class Remains:
    """The remains in the store of *transfer*. *running*: the keys of the intents and temporary objects of rounds."""

    def __init__(self, transfer: TransferContext) -> None:
        self.running: set[str] = set()
        self.has_intents = True
        self.refuses_deletions = False  # at the last removal of intents and temporary objects
        self.has_spares = as_directory(transfer.store) is not None
        self._transfer = transfer
        self._backoff = Backoff()
        self._due_s = 0.0

    def _require_finished(self) -> None:
        """Raises StoreError while the remains may be the contents of the last owner's cut."""
        if self._transfer.index.note(UNFINISHED_NOTE):
            raise StoreError("the last upload of the previous mount is not finished yet")

    async def remove_parts(self) -> None:
        directory, known = (
            as_directory(self._transfer.store),
            self._transfer.multipart_table.upload_ids(),
        )
        try:
            if directory is not None:
                self._require_finished()
                await run_in_thread(directory.abort_others, "", known, abandon_on_cancel=True)
        except StoreError as error:
            log.info("cannot remove the unfinished uploads of earlier mounts: %s", error)

    async def list_uploads(self, is_new_owner: bool) -> None:
        """Keeps the list of unfinished uploads in a bucket, until cancelled. No upload waits for it."""
        store, table = self._transfer.store, self._transfer.multipart_table
        listed: dict[str, str] | None = None
        backoff = Backoff()
        while as_directory(store) is None:
            table.changed = trio.Event()
            try:
                if listed is None:
                    listed = await self._take_over_uploads(is_new_owner)
                uploads = table.keys_by_upload()
                is_outdated = uploads.keys() - listed.keys() or (listed and not uploads)
                if is_outdated and self._transfer.may_commit():
                    write = partial(write_record, store, UPLOADS_KEY, uploads or None)
                    await run_in_thread(write, abandon_on_cancel=True)
                    listed = uploads
                await table.changed.wait()
                await trio.sleep(GATHER_S + len(listed) / LISTED_PER_S)
            except StoreError as error:
                log.info("cannot list the unfinished uploads in the store: %s", error)
                if isinstance(error, StoreRefused):
                    listed = listed or {}
                    await table.changed.wait()
                await trio.sleep(backoff.next_s(refused=True))

    async def _take_over_uploads(self, is_new_owner: bool) -> dict[str, str]:
        """Returns the stored list, after aborting the uploads of an earlier owner in it."""
        transfer, store = self._transfer, self._transfer.store
        read = partial(read_record, store, UPLOADS_KEY, dict[str, str])
        listed = await run_in_thread(read, abandon_on_cancel=True) or {}

        async def abort(upload_id: str) -> None:
            await run_in_thread(store.abort, listed[upload_id], upload_id, abandon_on_cancel=True)

        if listed and is_new_owner:
            self._require_finished()
            if isinstance(store, OwnedStore):
                store.ownership.require()
            strays = sorted(listed.keys() - transfer.multipart_table.upload_ids())
            await for_each(strays, abort, transfer.sizes.uploads)
        return listed

    async def remove_intents(self) -> None:
        if (
            not self.has_intents
            or trio.current_time() < self._due_s
            or not self._transfer.may_commit()
        ):
            return
        store, self.has_intents = self._transfer.store, False
        try:
            self._require_finished()
            for key, intent in (
                await run_in_thread(read_intents, store, abandon_on_cancel=True)
            ).items():
                if key not in self.running:
                    await run_in_thread(remove_intent, store, key, intent, abandon_on_cancel=True)
            if as_directory(store) is None:
                await self._remove_temporary_objects()
            self.refuses_deletions = False
        except StoreError as error:
            log.info("cannot remove the intents of interrupted uploads: %s", error)
            self.refuses_deletions = isinstance(error, StoreRefused)
            self.has_intents |= not self.refuses_deletions
            self._due_s = trio.current_time() + self._backoff.next_s(refused=True)

    async def _remove_temporary_objects(self) -> None:
        store = self._transfer.store
        page = await run_in_thread(
            partial(store.list, TEMPORARY, deep=True), abandon_on_cancel=True
        )
        for listed in page.objects:
            if listed.key not in self.running:
                await run_in_thread(store.delete, listed.key, abandon_on_cancel=True)
        self.has_intents |= page.next_token is not None

    async def remove_spares(self) -> None:
        store, objects = self._transfer.store, self._transfer.objects
        try:
            self._require_finished()
            page = await run_in_thread(
                partial(store.list, SPARE, deep=True), abandon_on_cancel=True
            )
            strays = [one for one in page.objects if not objects.get(one.key)]
            needed = await run_in_thread(_needed_spares, store, {one.key for one in strays})
            for key, _, etag, *_ in strays:
                if not (key in needed or objects.get(key) or objects.is_unsure(key)):
                    await run_in_thread(store.delete, key, etag)
        except StoreError as error:
            log.info("cannot remove the spare copies of earlier mounts: %s", error)
        self.has_spares = False


def _needed_spares(store: ObjectStore, keys: set[str]) -> set[str]:
    """Returns those spare keys with which a recovery or `rollback` could replace half a save. Blocks."""
    directory, needed = as_directory(store), set()
    assert directory is not None
    for name in list_records(store, f"{MANIFESTS}series/") if keys else ():
        manifest = read_record(store, name, Manifest)
        if manifest is not None and any(map(directory.keys_in, manifest.homes)):
            for file in manifest.files:
                if file.spare in keys:
                    now, spare = directory.status(file.path), directory.status(file.spare)
                    if not (now and spare and now.st_ino == spare.st_ino):
                        needed.add(file.spare)
    return needed
