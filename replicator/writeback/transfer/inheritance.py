"""Keeps the owners that objects of other programs inherit in step with the mount, and copies no data for that.

fs.metadata.bucket_entries has the rule: an object without a recorded owner inherits from the nearest directory that
has one. Only buckets need this module.

Invariants:
- Before the object of a directory gets new attributes, each subdirectory that would follow it wrongly gets an object
  with the attributes that it has had so far. So a mkdir, chown or chmod gives away no more than the files directly in
  that directory, which its owner can replace anyway. Those that more users could then read are copied in place.
- A file that is given the owner of its directory stays without a recorded owner. So `chown -R` writes only the empty
  objects of directories.
- A directory without an object gets one before an entry leaves it, so that it still exists when it is empty.
"""

import contextlib
import stat
from functools import partial

from fs.metadata.bucket_entries import (
    NO_ETAG,
    attr_from_listing,
    has_recorded_owner,
    inherited_mode,
    listed_directory,
    path_of_key,
    stored_parent,
)
from fs.metadata.object_table import StoredObject
from fs.storage.base import ABSENT, KeyTaken, ObjectChanged, ObjectMissing, as_directory
from fs.storage.directory.tree import parent_of
from fs.storage.nested_stores import prefixes_above
from fs.storage.object_metadata import foreign_metadata, metadata_of
from fs.storage.retry import KeyRefused
from fs.threads import for_each, in_slices
from fs.types import PROVISIONAL, ROOT_INO, Attr
from replicator.writeback.context import CutOutdated, TransferContext
from replicator.writeback.planning.differences import Difference, Version
from replicator.writeback.transfer.object_writer import Check, ObjectWriter
from replicator.writeback.transfer.proof import head_or_none

CHOWN_PAUSE_NS = 30 * 10**9  # without a change of an owner; then no `chown -R` is running


class _Recorded(Exception):
    """Another task has changed the object of a directory meanwhile."""


class Inheritance:
    """Prepares the requests of a round. All async methods raise KeyRefused and CutOutdated."""

    def __init__(self, transfer: TransferContext, writer: ObjectWriter) -> None:
        self._transfer = transfer
        self._objects = transfer.objects
        self._writer = writer
        self._is_bucket = as_directory(transfer.store) is None
        self._chown_ns = 0  # the last change of an owner

    def _root(self) -> Attr:
        root = self._transfer.index.attr(ROOT_INO)
        assert root is not None
        return root

    def _has_owner_of_directory(self, key: str, attr: Attr) -> bool:
        prefix = parent_of(key)
        parent = self._transfer.paths.find(prefix) if prefix else self._root()
        return parent is not None and (parent.uid, parent.gid) == (attr.uid, attr.gid)

    # files

    def waits_for_directory(self, change: Difference, now_ns: int) -> bool:
        """Returns whether the new owner of a file waits, because GNU chown changes a directory after its entries."""
        old, new = change.old, change.new
        if not (self._is_bucket and old and new and _is_chown(old, new.attr)):
            return False
        self._chown_ns = max(self._chown_ns, change.since_ns)
        is_running = 0 <= now_ns - self._chown_ns < CHOWN_PAUSE_NS
        if not (is_running and stat.S_ISREG(old.mode) and _may_lack_owner(old)):
            return False
        return not self._has_owner_of_directory(change.key, new.attr)

    async def inherit_owner(self, old: StoredObject, attr: Attr, check: Check) -> bool:
        """Records the new owner of a file without a copy, if its object inherits it. Returns whether it does."""
        transfer, key = self._transfer, old.key
        if not (self._is_bucket and _is_chown(old, attr) and _may_lack_owner(old)):
            return False
        if not self._has_owner_of_directory(key, attr):
            return False
        head = partial(head_or_none, transfer.store, key)
        info = await transfer.caller.attempt(key, "asking for", head)
        if info is None or info.etag != old.etag or has_recorded_owner(info):
            return False
        await self._writer.record_unchanged(old._replace(uid=attr.uid, gid=attr.gid), check)
        return True

    # directories

    async def protect_subdirectories(self, key: str, attr: Attr) -> None:
        """Call it before the object of the directory *key* is written with *attr*."""
        old = self._objects.get(key)
        is_harmless = (
            old.has_attributes_of(attr) if old else self._has_owner_of_directory(key, attr)
        )
        if is_harmless or not self._is_bucket:
            return
        # A new directory may cover objects that the mount has not seen, also below its new subdirectories.
        is_new = old is None or not old.has_contents_of(attr)
        heirs = await self._find_heirs(key, attr, deep=is_new)
        at_once = int(self._transfer.caller.limiter.total_tokens)
        await for_each(heirs, partial(self._protect, key), at_once)
        if old is not None and _widens(Version.of_object(old).attr, attr):
            rows = in_slices(list(self._objects.first_files(key)))
            files = [row async for row in rows if parent_of(row.key) == key and row.is_foreign]
            await for_each(files, partial(self._keep_private, attr), at_once)

    async def _keep_private(self, directory: Attr, row: StoredObject) -> None:
        """Records the mode and group of a file, if more users could read it with those that it would inherit."""
        now = self._transfer.paths.find(row.key)
        if now is None or now.is_provisional or not row.has_contents_of(now):
            return
        if _widens(now, directory):
            with contextlib.suppress(_Recorded, ObjectChanged, ObjectMissing):
                check = partial(self._require_unchanged, row)
                await self._writer.copy(row.key, Version(now), row, check)

    async def _find_heirs(self, key: str, attr: Attr, *, deep: bool) -> list[str]:
        """Returns the uppermost directories below *key* that may inherit from it, although they must not change."""
        transfer, verdicts = self._transfer, dict[str, bool]()
        token: str | None = ""
        while token is not None:
            request = partial(transfer.store.list, key, deep=deep, token=token or None)
            page = await transfer.caller.attempt(key, "listing", request)
            async for below in in_slices([*page.prefixes, *(one.key for one in page.objects)]):
                for prefix in prefixes_above(below)[key.count("/") :]:
                    if prefix not in verdicts:
                        verdicts[prefix] = self._must_not_follow(prefix, attr)
                    if verdicts[prefix]:
                        break
            token = page.next_token
        return [prefix for prefix, is_heir in verdicts.items() if is_heir and path_of_key(prefix)]

    def _must_not_follow(self, prefix: str, above: Attr) -> bool:
        row, now = self._objects.get(prefix), self._transfer.paths.find(prefix)
        if row is None:  # unless it was made or deleted here, the mount has not seen it
            return now is None and not self._objects.has_below(prefix)
        if now is None or now.is_provisional:
            return _may_lack_owner(row)
        inherited = above.uid, above.gid, inherited_mode(above, stat.S_IFDIR)
        return _may_lack_owner(row) and (now.uid, now.gid, now.mode) != inherited

    async def _protect(self, key: str, prefix: str) -> None:
        """Gives a directory below *key* an object with the attributes that it inherits now, unless it has an owner."""
        transfer, store = self._transfer, self._transfer.store
        head = partial(head_or_none, store, prefix)
        info = await transfer.caller.attempt(key, "asking below", head)
        if info is not None and (info.size or has_recorded_owner(info)):
            return
        row = self._objects.get(prefix)
        if row is not None and row.version != PROVISIONAL:
            await self._record(row)
            return
        if not transfer.may_commit():
            raise CutOutdated
        # It gets a row when the mount reads it. New directories between the two may have their objects already.
        parent = stored_parent(store, self._objects, self._root(), key + "entry")
        attr = attr_from_listing(listed_directory(prefix), parent, transfer.now_ns())
        meta = metadata_of(attr._replace(version=0), None)
        meta |= foreign_metadata(info.meta) if info else {}

        def put() -> None:
            with contextlib.suppress(KeyTaken):
                store.put(prefix, b"", meta, info.etag if info else ABSENT)

        await transfer.caller.attempt(key, "uploading below", put)

    async def keep_parent(self, key: str) -> None:
        """Call it before the object *key* is deleted."""
        prefix = parent_of(key)
        row, attr = self._objects.get(prefix), self._transfer.paths.find(prefix)
        if not (row and attr and row.etag == NO_ETAG and row.has_contents_of(attr)):
            return
        transfer, check = self._transfer, partial(self._require_unchanged, row)

        def put() -> str:
            # It names no owner, so the directory goes on inheriting.
            with contextlib.suppress(KeyTaken):
                return transfer.store.put(prefix, b"", {}, ABSENT)
            return transfer.store.head(prefix).etag

        with contextlib.suppress(KeyRefused, _Recorded):  # that must not keep the deleted object
            if not self._is_bucket:
                await self._record(row)
            elif transfer.may_commit():
                etag = await transfer.caller.attempt(prefix, "uploading", put)
                await self._writer.record_unchanged(row._replace(etag=etag), check)

    async def _record(self, row: StoredObject) -> None:
        """Writes the object of a directory with the attributes in its row."""
        check = partial(self._require_unchanged, row)
        with contextlib.suppress(_Recorded):
            await self._writer.put(row.key, Version.of_object(row), b"", check)

    def _require_unchanged(self, row: StoredObject) -> None:
        if self._objects.get(row.key) != row:
            raise _Recorded


def _widens(before: Attr, directory: Attr) -> bool:
    """Returns whether a directory lets users read who could not *before*."""
    is_same_group = before.gid == directory.gid and before.mode & stat.S_IRGRP
    has_more = directory.mode & stat.S_IROTH or (
        directory.mode & stat.S_IRGRP and not is_same_group
    )
    return bool(has_more or before.uid != directory.uid) and not before.mode & stat.S_IROTH


def _is_chown(old: StoredObject, attr: Attr) -> bool:
    """Returns whether a file differs from its object in its owner or group, and in nothing else."""
    with_new_owner = old._replace(uid=attr.uid, gid=attr.gid)
    is_same = with_new_owner.has_contents_of(attr) and with_new_owner.has_attributes_of(attr)
    return is_same and with_new_owner != old


def _may_lack_owner(row: StoredObject) -> bool:
    """Returns whether an object seems to have no metadata. Only the store knows."""
    return row.etag == NO_ETAG or row.version == PROVISIONAL or row.is_foreign
