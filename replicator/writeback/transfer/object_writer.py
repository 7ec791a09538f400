"""Changes single objects in the object store, and records the results.

Invariants:
- A key is marked as unsure before the request is sent, and its row is written after the answer. If the answer is
  lost (a crash, a cancelled round), `settle` asks the store.
- In a bucket, the row of a file also waits until the store has shown its object
  (replicator.writeback.transfer.confirmations).
- Requests for one key never overlap, also if the key moves to another round. A late retry could undo a newer change.
- *check* is called just before a key is marked. It raises if the change is no longer wanted.
- Each call may be repeated. If the store refuses it, it raises KeyRefused. A refused copy becomes an upload.
- Objects of other programs are neither replaced nor deleted (replicator.writeback.transfer.proof), and never get a row.
- Contents that are known to be damaged are not uploaded: the object would get checksums that match the damage.
"""

import contextlib
import logging
import stat
import threading
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import NamedTuple
from weakref import WeakValueDictionary

import trio

from fs.checkpoints.kinds import BESIDE_SAVES, LOG, kind_of
from fs.errors import FsError
from fs.metadata.object_table import UNKNOWN_MTIME_NS, StoredObject
from fs.metadata.usage import FileUse, usage_of
from fs.policy.rules import RetainMode
from fs.storage.base import (
    HIDDEN,
    SPARE,
    AppendedBeside,
    CannotAppend,
    KeyTaken,
    Meta,
    Move,
    NewLines,
    ObjectChanged,
    ObjectInfo,
    ObjectMissing,
    StoreRefused,
    UploadMissing,
    as_directory,
)
from fs.storage.checksums import MIN_BLOCK_BYTES, Digests, digest
from fs.storage.directory.attributes import is_plain
from fs.storage.directory.shared_logs import COMPARED_BYTES, mixed_etag
from fs.storage.directory.tree import parent_of
from fs.storage.long_tail import LongTail
from fs.storage.object_metadata import (
    PREFIX,
    foreign_metadata,
    is_symlink,
    metadata_of,
    parse_metadata,
)
from fs.storage.retry import KeyRefused
from fs.threads import for_each, in_slices, run_in_thread
from fs.types import Attr
from replicator.writeback.context import DAMAGED_COPY, CutOutdated, TransferContext
from replicator.writeback.planning.differences import Differences, Version
from replicator.writeback.transfer.collisions import NOT_DELETED, Collision, record_collisions
from replicator.writeback.transfer.confirmations import not_confirmed_by_listing, require_shown
from replicator.writeback.transfer.directory_times import copy_times
from replicator.writeback.transfer.multipart import CompletedParts, begin_upload, complete_upload
from replicator.writeback.transfer.predecessors import Predecessors
from replicator.writeback.transfer.proof import (
    GuardedChange,
    KnownObject,
    head_or_none,
    is_from_ckptfs,
)
from replicator.writeback.transfer.reupload import Reupload
from replicator.writeback.transfer.running_uploads import RunningUploads
from replicator.writeback.transfer.stages import MAX_STEPS
from replicator.writeback.transfer.stored_tables import update_table
from replicator.writeback.transfer.trash import Trash

log = logging.getLogger("ckptfs.upload")

_RELOCKING = threading.Lock()  # one deletion must not protect a directory again during another

PERMISSION_POLL_S = 0.1
MAX_APPEND_BYTES = 64 << 20  # in one buffer
MOVED_AT_ONCE = 32
Check = Callable[[], None]


class _CopyRefused(Exception):
    """The store does not copy an object; it may accept an upload."""


class MovedObject(NamedTuple):
    """An object that a rename brings from the key *source*. *entry_id*: the upload that has made it."""

    source: str
    now: StoredObject
    digests: Digests | None = None
    entry_id: int | None = None


class _Answer(NamedTuple):
    """A change that the store has accepted, and that has no row yet. *now*: None for a deletion."""

    key: str
    now: StoredObject | None
    digests: Digests | None
    entry_id: int | None


def _digests_of(data: bytes) -> Digests:
    return Digests(len(data), MIN_BLOCK_BYTES, digest(data) if data else b"")


class ObjectWriter:
    """Writes the objects of *transfer*, and reports each change to *differences*."""

    def __init__(
        self, transfer: TransferContext, differences: Differences, uploads: RunningUploads
    ) -> None:
        self._transfer = transfer
        self._differences = differences
        self._uploads = uploads
        self._unconfirmed: dict[str, _Answer] = {}
        self._locks: WeakValueDictionary[str, trio.Lock] = WeakValueDictionary()
        self._copies: set[int] = set()
        self._reuploads: set[Reupload] = set()
        self._rewritten: set[str] = set()  # logs whose next version replaces the object
        self.predecessors = Predecessors(transfer)
        self.trash = Trash(transfer, differences)
        self.written_objects = 0
        self.written_bytes = 0

    @property
    def copies(self) -> set[int]:
        """The table entries of running copies in several parts."""
        return self._copies | {reupload.entry_id for reupload in self._reuploads}

    async def put(
        self,
        key: str,
        version: Version,
        data: bytes,
        check: Check,
        unconfirmed: list[str] | None = None,
    ) -> None:
        """Uploads a small file, a symlink or a directory.

        *unconfirmed*: gets a new key of a bucket, which then stays unsure until the caller passes it to `confirm`.
        """
        transfer, attr = self._transfer, version.attr
        data, meta, digests = await self.describe(key, attr, data)
        wanted = StoredObject.of_version(key, attr, version.names)
        extend = None
        # An empty file keeps its inode too, because other programs may lock it.
        if (offset := self.append_offset(key, attr, any_kind=not attr.size)) is not None:
            lines = NewLines(offset, data[max(0, offset - COMPARED_BYTES) : offset], data[offset:])
            extend = self._extension(key, attr, lines, meta)

        def request(expect: str | None) -> str:
            if extend is not None and expect:
                with contextlib.suppress(CannotAppend):
                    return extend(expect)
            return transfer.store.put(key, data, meta, expect)

        await self._change(key, wanted, "uploading", request, check, digests, None, unconfirmed)

    async def confirm(self, keys: Sequence[str]) -> None:
        """Records the objects of `put` that the store shows. Many share a listing.

        Raises KeyRefused, CutOutdated.
        """
        transfer = self._transfer
        answers = [self._unconfirmed[key] for key in keys if key in self._unconfirmed]
        rows = [answer.now for answer in answers if answer.now]
        unlisted = {
            row.key for row in await run_in_thread(not_confirmed_by_listing, transfer.store, rows)
        }
        refusals: list[KeyRefused] = []

        async def confirm(answer: _Answer) -> None:
            key = answer.key
            async with self._locks.setdefault(key, trio.Lock()):
                if self._unconfirmed.get(key) is not answer:
                    return  # another request has followed
                del self._unconfirmed[key]
                try:
                    await self._finish(answer, is_shown=key not in unlisted)
                except KeyRefused as error:
                    refusals.append(error)

        await for_each(answers, confirm, MOVED_AT_ONCE)
        if refusals:
            raise refusals[0]
        if not all(map(transfer.objects.get, keys)):
            raise CutOutdated

    async def describe(
        self, key: str, attr: Attr, data: bytes
    ) -> tuple[bytes, dict[str, str], Digests | None]:
        """Returns the body, the metadata and the checksums of a small object."""
        digests = None
        if stat.S_ISREG(attr.mode):
            data, digests = await self._intact_contents(key, attr, data)
        return data, metadata_of(attr, digests, data if stat.S_ISLNK(attr.mode) else None), digests

    def append_offset(self, key: str, attr: Attr, *, any_kind: bool = False) -> int | None:
        """Returns the size of an output's object, if the store may need only the bytes after it."""
        transfer = self._transfer
        if as_directory(transfer.store) is None or key in self._rewritten:
            return None
        old, node_ids = transfer.objects.get(key), transfer.index.node_ids
        if old is None or not stat.S_ISREG(attr.mode):
            return None
        use = usage_of(transfer.index, attr.ino) if old.size < attr.size else FileUse.NONE
        if not any_kind and kind_of(key, use=use) not in BESIDE_SAVES:
            return None
        # each merge of two nodes' lines takes a new node id, and old ones are forgotten
        number = node_ids.ino(attr.ino)
        if node_ids.ino(old.ino) != number and not node_ids.was_replaced(number):
            return None
        # parts go side by side, which is faster for a file that is nearly all new
        is_worth = attr.size - old.size <= max(MAX_APPEND_BYTES, 4 * old.size)
        return old.size if old.size <= attr.size and is_worth else None

    def note_rewritten(self, key: str) -> None:
        """Notes that the next version of an output does not begin with its object."""
        self._rewritten.add(key)

    async def append(
        self, key: str, version: Version, lines: NewLines | LongTail, digests: Digests, check: Check
    ) -> None:
        """Uploads the end of a large log. After CannotAppend, the log has no `append_offset`."""
        attr = version.attr
        extend = self._extension(key, attr, lines, metadata_of(attr, digests))
        wanted = StoredObject.of_version(key, attr, version.names)

        def request(expect: str | None) -> str:
            if not expect:
                raise CannotAppend(f"{key} was deleted in the store")
            return extend(expect)

        try:
            if self._transfer.is_damaged(attr, digests):
                raise CannotAppend(DAMAGED_COPY)
            await self._change(key, wanted, "appending to", request, check, digests)
        except CannotAppend as error:
            log.info("%s; uploading all of the file", error)
            self._rewritten.add(key)
            raise

    def _extension(
        self, key: str, attr: Attr, lines: NewLines | LongTail, meta: Meta
    ) -> Callable[[str], str]:
        """Returns the request that appends to a log. It raises CannotAppend, KeyTaken."""
        store, old = self._transfer.store, self._transfer.objects.get(key)
        directory = as_directory(store)
        assert directory is not None

        def request(expect: str) -> str:
            if isinstance(lines, LongTail):
                return directory.append(key, lines, meta, expect)
            try:
                return directory.append(key, lines.tail, meta, expect)
            except (CannotAppend, KeyTaken) as error:
                if not (directory.is_covered and kind_of(key) is LOG):  # only lines can be mixed
                    raise
                if not isinstance(error, AppendedBeside):
                    try:
                        directory.add_lines(key, lines, expect)
                    except CannotAppend, ObjectMissing:
                        raise error from None
            etag = mixed_etag(attr.size, lines.before + lines.tail)
            if old is not None and (old.mode, old.gid) != (attr.mode, attr.gid):
                store.copy(key, key, meta, etag)
            return etag

        return request

    async def _intact_contents(self, key: str, attr: Attr, data: bytes) -> tuple[bytes, Digests]:
        """Returns *data* or, if they are damaged, those of another node, with their checksums. Raises KeyRefused."""
        transfer, digests = self._transfer, _digests_of(data)
        if not transfer.is_damaged(attr, digests):
            return data, digests
        log.error("%s is damaged in memory; reading another node's copy for the upload", key)
        if transfer.remote is not None:
            with contextlib.suppress(FsError):
                data = await transfer.remote.read(attr)
                digests = _digests_of(data)
                if digests == transfer.objects.digests(attr.ino, attr.version):
                    return data, digests
        raise transfer.caller.postpone(key, "uploading", DAMAGED_COPY)

    async def complete(
        self, key: str, version: Version, ready: CompletedParts, check: Check
    ) -> None:
        """Creates the object from its uploaded parts."""
        transfer = self._transfer
        wanted = StoredObject.of_version(key, version.attr, version.names)
        if ready.is_resumed:
            wanted = wanted._replace(mtime_ns=UNKNOWN_MTIME_NS)
        request = partial(complete_upload, transfer.store, key, version.attr.version, ready)
        try:
            await self._change(
                key,
                wanted,
                "completing the upload of",
                request,
                check,
                ready.digests,
                ready.entry_id,
            )
        except UploadMissing, ObjectMissing:
            transfer.multipart_table.abandon(ready.entry_id)  # the store may still keep its parts
            raise

    async def copy(self, key: str, version: Version, source: StoredObject, check: Check) -> None:
        """Copies an object, or replaces its metadata if the key is the same. Raises ObjectMissing, ObjectChanged."""
        transfer, attr = self._transfer, version.attr
        wanted = StoredObject.of_version(key, attr, version.names)
        if source.key == key:
            wanted = wanted._replace(at_ns=source.at_ns)  # only attributes change
        try:
            try:
                await self._copy(wanted, attr, source, check)
            except _CopyRefused as refusal:
                await self._upload_instead(wanted, attr, source, check, str(refusal))
        except ObjectChanged:
            if transfer.objects.get(source.key) == source:
                with transfer.index.transaction():
                    transfer.objects.mark_replaced(source)
            raise
        except KeyRefused as error:
            if key.startswith(SPARE):  # then the source cannot be replaced or deleted
                transfer.caller.postpone(source.key, "keeping a copy of", str(error))
            raise

    async def record_unchanged(self, now: StoredObject, check: Check) -> None:
        """Gives an object a new row without a request, because it inherits these attributes."""
        async with self._locks.setdefault(now.key, trio.Lock()):
            check()
            self._transfer.caller.accept(now.key)
            await self._transfer.announce(self._record(now.key, now), now)

    async def _copy(
        self, wanted: StoredObject, attr: Attr, source: StoredObject, check: Check
    ) -> None:
        transfer, key = self._transfer, wanted.key
        digests = transfer.objects.digests(attr.ino, attr.version)
        meta = metadata_of(attr, digests)
        sources = KnownObject(source, digests), KnownObject(wanted, digests)
        takes_edits = self._takes_edits(key, attr)

        def copy(etag: str, expect: str | None) -> str:
            try:
                return transfer.store.copy(source.key, key, meta, etag, expect)
            except StoreRefused as error:
                raise _CopyRefused(str(error)) from error

        def request(expect: str | None) -> str:
            try:
                return copy(source.etag, expect)
            except KeyTaken:
                raise
            except ObjectChanged:
                info = transfer.store.head(source.key)
                if not any(known.matches(info) for known in sources):
                    if not takes_edits or not is_plain(info.etag) or is_symlink(info.meta):
                        raise
                    # The file moves as the user has left it. The old ETag makes the mount follow.
                    edited = info.meta | {PREFIX + "mtime-ns": str(info.modified_ns)}
                    if wanted.mode != source.mode:
                        edited[PREFIX + "mode"] = meta[PREFIX + "mode"]
                    expect = info.etag if key == source.key else expect
                    transfer.store.copy(source.key, key, edited, info.etag, expect)
                    return source.etag
            if source.key == key and meta.items() <= info.meta.items():
                return info.etag  # the answer to an earlier attempt was lost
            return copy(info.etag, expect)

        if source.size <= transfer.store.limits.max_copy_bytes:
            await self._change(key, wanted, "copying to", request, check, digests)
            return
        entry_id, start = await begin_upload(transfer, key, attr, request)
        self._copies.add(entry_id)
        try:
            await self._change(key, wanted, "copying to", start, check, digests, entry_id)
        finally:
            self._copies.discard(entry_id)  # AbandonedUploads aborts it if it failed

    def _takes_edits(self, key: str, attr: Attr) -> bool:
        """Returns whether a rename or chmod applies to a user's edit in the store, because no other contents exist."""
        directory, remote = as_directory(self._transfer.store), self._transfer.remote
        if directory is None or not directory.is_covered or key.startswith(SPARE):
            return False
        now = self._transfer.index.attr(attr.ino)
        if now is None or now.cached or now.version != attr.version:
            return False
        return remote is None or not remote.has(attr.ino)

    async def _upload_instead(
        self, wanted: StoredObject, attr: Attr, source: StoredObject, check: Check, reason: str
    ) -> None:
        transfer, store, key = self._transfer, self._transfer.store, wanted.key
        info = await transfer.caller.attempt(key, "copying to", lambda: store.head(source.key))
        if not KnownObject.of(transfer.objects, source).matches(info):
            raise ObjectChanged(f"{store.url(source.key)} was replaced")
        digests = parse_metadata(info.meta, info.size).digests
        if key == source.key and digests is None:
            # an upload would lose the headers and tags that another program has given its object
            raise transfer.caller.postpone(key, "changing the attributes of", reason)
        log.warning("%s; uploading the file instead", reason)
        meta = foreign_metadata(info.meta) | metadata_of(attr, digests)
        reupload = Reupload(transfer, key, attr, source._replace(etag=info.etag), meta)
        self._reuploads.add(reupload)
        try:
            if attr.size <= transfer.sizes.single_put_bytes:
                request = partial(store.put, key, await reupload.read(), meta)
            else:
                request = partial(store.complete, key, *await reupload.send_parts())
            await self._change(
                key, wanted, "uploading", request, check, None, reupload.entry_id or None
            )
        finally:
            self._reuploads.discard(reupload)
            transfer.multipart_table.abandon(reupload.entry_id)

    async def delete(self, key: str, check: Check) -> None:
        """Deletes an object."""
        found = self._transfer.objects.get(key)
        directory = as_directory(self._transfer.store)
        has_no_object = found is not None and not found.etag and directory is None  # a directory
        if has_no_object and not self._transfer.store.limits.has_aliases:
            await self._transfer.announce(self._record(key, None), None)
            return

        unlocked = self._unlocked_for(found) if directory and found else []
        attrs = {prefix: self._transfer.paths.find(prefix) for prefix in unlocked}
        relocked = [
            prefix for prefix, attr in attrs.items() if attr and not attr.mode & stat.S_IWUSR
        ]

        def request(expect: str | None) -> str:
            with contextlib.ExitStack() as stack:
                if relocked:
                    stack.enter_context(_RELOCKING)
                for prefix in unlocked:
                    assert directory is not None
                    directory.set_writable(prefix, True)
                    if prefix in relocked:
                        stack.callback(directory.set_writable, prefix, False)
                self._transfer.store.delete(key, expect)
            return ""

        await self._change(key, None, "deleting", request, check)

    def _unlocked_for(self, deleted: StoredObject) -> list[str]:
        """Returns the write-protected directories that a program must have made writable for a deletion.

        After `chmod -R u+w step_1; rm -r step_1`, no difference shows the chmod. A protection that the mount has not
        recorded is a later one, and stays.
        """
        transfer = self._transfer
        records = map(transfer.objects.get, (parent_of(deleted.key), deleted.key))
        protected = [
            record.key
            for record in filter(None, records)
            if record.key.endswith("/")
            and record.mode & (stat.S_IRUSR | stat.S_IWUSR) == stat.S_IRUSR
        ]
        # a recovery moves files, and a rule deletes retained ones, without any chmod
        if not protected or transfer.paths.current_keys(deleted.ino):
            return []
        rule, _ = self._differences.book.grouping.place(deleted.key)
        return protected if rule.retain.mode is RetainMode.MIRROR else []

    async def move(
        self,
        unit: str,
        moves: list[Move],
        wanted: Mapping[str, StoredObject | None],
        arrived: Mapping[str, MovedObject],
    ) -> None:
        """Renames files and directories. Raises CutOutdated, StoreError.

        *wanted*: all keys that change, with the last object that comes there. *arrived*: the objects in the end.
        """
        transfer, objects = self._transfer, self._transfer.objects
        directory = as_directory(transfer.store)
        assert directory is not None
        keys = sorted(wanted)
        pages = {f"{unit}/{at}": keys[at : at + MAX_STEPS] for at in range(0, len(keys), MAX_STEPS)}
        for name, page in pages.items():
            await transfer.record_intent(name, page)
        staying = {one.now.ino for one in arrived.values()}
        async for row in in_slices(filter(None, map(objects.get, keys))):
            if row.ino not in staying:
                await self.predecessors.before_change(row.key, None)
        lock = trio.Lock()
        async with lock:
            while not transfer.may_commit():  # noqa: ASYNC110 (no event to wait for)
                await trio.sleep(PERMISSION_POLL_S)
            if not wanted.keys().isdisjoint(objects.unsure()):
                raise CutOutdated
            if any(self.is_busy(key) for key in wanted.keys() & self._locks.keys()):
                raise CutOutdated
            self._locks.update(dict.fromkeys(keys, lock))
            for page in pages.values():
                with transfer.index.transaction():
                    for key in page:
                        objects.mark_unsure(key, wanted[key])
                await trio.lowlevel.checkpoint()
            transfer.fault("commit:begun")
            await transfer.caller.attempt(
                moves[-1].key, "renaming", partial(directory.rename, moves)
            )
            transfer.fault("commit:visible")
            # an object gets its new record before it loses the old one, so readers always find it
            sources = {one.source for one in arrived.values()}
            due = [key for key in keys if key not in sources]
            while due:
                await for_each(
                    due, lambda key: self._record_move(key, arrived.get(key)), MOVED_AT_ONCE
                )
                due = [
                    one.source
                    for one in filter(None, map(arrived.get, due))
                    if one.source in wanted
                ]
        for name in pages:
            await transfer.record_intent(name, [])

    async def _record_move(self, key: str, moved: MovedObject | None) -> None:
        transfer, now, digests, entry_id = self._transfer, None, None, None
        if moved is not None:
            _, now, digests, entry_id = moved
            if digests is not None:
                with transfer.index.transaction():
                    transfer.objects.set_digests(now.ino, now.version, digests)
            digests = digests or transfer.objects.digests(now.ino, now.version)
            self.written_objects += 1
            self.written_bytes += now.size
        await update_table(transfer, key, now, digests)
        if key.endswith("/") or not self.is_busy(parent_of(key)):
            await copy_times(transfer, key)
        before = self._record(key, now, entry_id)
        transfer.caller.accept(key)
        await transfer.announce(before, now)
        await trio.lowlevel.checkpoint()

    async def _change(
        self,
        key: str,
        wanted: StoredObject | None,
        action: str,
        request: Callable[[str | None], str],
        check: Check,
        digests: Digests | None = None,
        entry_id: int | None = None,
        unconfirmed: list[str] | None = None,
    ) -> None:
        """Sends a request that changes an object, and records the result. *entry_id*: its multipart upload, if any."""
        transfer = self._transfer
        async with self._locks.setdefault(key, trio.Lock()):
            if (old := transfer.objects.get(key)) is not None:
                await self.trash.secure(old, is_replaced=wanted is not None)
            await self.predecessors.before_change(key, wanted)
            while not transfer.may_commit() or await self._uploads.abort_others(key, entry_id):  # noqa: ASYNC110
                await trio.sleep(PERMISSION_POLL_S)
            check()
            self._unconfirmed.pop(key, None)
            transfer.fault("commit:before_begin")
            was_sure = not transfer.objects.is_unsure(key)
            with transfer.index.transaction():
                transfer.objects.mark_unsure(key, wanted)
                if wanted is not None and digests is not None:
                    transfer.objects.set_digests(wanted.ino, wanted.version, digests)
            transfer.fault("commit:begun")
            change = GuardedChange(transfer.objects, key, wanted)
            send: Callable[[], str] = partial(change.send, transfer.store, request)
            if wanted is not None:
                send = self.predecessors.sender(key, wanted.ino, send)
            try:
                etag = await transfer.caller.attempt(key, action, send)
            except KeyRefused, _CopyRefused:
                if (
                    was_sure and change.attempts == 1
                ):  # no answer was lost, so the object can still be copied
                    with transfer.index.transaction():
                        transfer.objects.mark_sure(key)
                raise
            finally:
                if change.collisions and not key.startswith(HIDDEN + "/"):
                    with transfer.index.transaction():
                        record_collisions(transfer.index, change.collisions)
            transfer.fault("commit:visible")
            await self._uploads.abort_others(key, entry_id)  # those that began meanwhile
            if wanted is not None:
                wanted = wanted._replace(etag=etag, at_ns=wanted.at_ns or transfer.now_ns())
                digests = digests or transfer.objects.digests(wanted.ino, wanted.version)
            answer = _Answer(key, wanted, digests, entry_id)
            # After a collision the store has shown the object, and may have given its key to another job's later save.
            is_shown = bool(as_directory(transfer.store) or key.endswith("/") or change.collisions)
            # Readers of a replaced object need its new row at once.
            if is_shown or unconfirmed is None or transfer.objects.get(key) is not None:
                await self._finish(answer, is_shown=is_shown)
            else:
                self._unconfirmed[key] = answer
                unconfirmed.append(key)

    async def _finish(self, answer: _Answer, *, is_shown: bool) -> None:
        """Records a change. Raises KeyRefused if the store does not show it; the key then stays unsure."""
        transfer, (key, now, digests, entry_id) = self._transfer, answer
        if now is not None and not is_shown:
            await require_shown(transfer, key, KnownObject(now, digests))
        transfer.caller.accept(key)
        await update_table(transfer, key, now, digests)
        await copy_times(transfer, key)
        self._rewritten.discard(key)
        before = self._record(key, now, entry_id)
        self.written_objects += 1
        self.written_bytes += 0 if now is None else now.size
        transfer.fault("commit:finished")
        await transfer.announce(before, now)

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
            self.predecessors.after_change(found)
            if found is None:
                transfer.objects.drop(key)
                self._differences.recheck_above(key)
            else:
                self._differences.replace_checkpoint(key)
                transfer.objects.put(found)
                transfer.objects.forget_replaced(key)
            transfer.objects.mark_sure(key)
            if entry_id is not None:
                transfer.multipart_table.remove(entry_id)
            known = (each.ino for each in (before, found, wanted) if each is not None)
            self._differences.recheck(*known)
        return before

    # requests without an answer

    def is_busy(self, key: str) -> bool:
        """Returns whether a request for a key is running."""
        return (lock := self._locks.get(key)) is not None and lock.locked()

    async def settle(
        self,
        key: str,
        wanted: StoredObject | None,
        moving: Mapping[str, StoredObject] | None = None,
    ) -> None:
        """Asks the store which object an unsure key has. *wanted*: the object that the lost request was to create.

        *moving*: by ETag, the objects that may have moved with their directory.
        """
        transfer = self._transfer
        async with self._locks.setdefault(key, trio.Lock()):
            if not transfer.objects.is_unsure(key):
                return  # the request was still running
            self._unconfirmed.pop(key, None)
            info = await transfer.caller.attempt(
                key, "asking for", lambda: head_or_none(transfer.store, key)
            )
            old = transfer.objects.get(key)
            if (info and info.etag) != (old and old.etag):
                await self._uploads.abort_others(key, None)
            if info is not None and moving and info.etag in moving:
                is_wanted = wanted and KnownObject.of(transfer.objects, wanted).matches(info)
                wanted = wanted if is_wanted else moving[info.etag]._replace(key=key)
            found = None if info is None else self._identify(info, old, wanted)
            if info is not None and found is None and old is not None:
                log.warning(
                    "%s was replaced by another program, and stays", transfer.store.url(key)
                )
                with transfer.index.transaction():
                    transfer.objects.mark_replaced(old)
                    if wanted is None and transfer.paths.find(key) is None:
                        record_collisions(transfer.index, [Collision(key, NOT_DELETED)])
            digests = None if info is None else parse_metadata(info.meta, info.size).digests
            await update_table(transfer, key, found, digests)
            before = self._record(key, found, wanted=wanted)
            await transfer.announce(before, found)

    def _may_be_shared_log(self, info: ObjectInfo, old: StoredObject, wanted: StoredObject) -> bool:
        directory = as_directory(self._transfer.store)
        is_plain_log = kind_of(info.key) is LOG and is_plain(info.etag)
        have_both_grown = old.size < min(wanted.size, info.size)
        return directory is not None and directory.is_covered and is_plain_log and have_both_grown

    def _identify(
        self, info: ObjectInfo, old: StoredObject | None, wanted: StoredObject | None
    ) -> StoredObject | None:
        """Returns which version an object has. Inode 0: an unknown one. None: it belongs to another program."""
        objects, now_ns = self._transfer.objects, self._transfer.now_ns()
        meta = parse_metadata(info.meta, info.size)
        if old is not None and old.etag == info.etag:
            found = old
        elif wanted is not None and KnownObject.of(objects, wanted).matches(info):
            found = wanted._replace(etag=info.etag, at_ns=wanted.at_ns or now_ns)
        elif old is not None and KnownObject.of(objects, old).matches(info):
            found = old._replace(etag=info.etag)
        elif is_from_ckptfs(info) and objects.replaced_version(info.key) is None:
            # the recorded intent was that of an earlier request, or of the previous publishing node
            found = StoredObject(info.key, 0, 0, info.size, info.etag, now_ns)
        elif old is not None and wanted is not None and self._may_be_shared_log(info, old, wanted):
            found = old  # the next upload adds its lines, or keeps the file beside its version
        else:
            return None
        if found is old and not is_from_ckptfs(info):
            return old
        if None in (meta.mode, meta.uid, meta.gid, meta.mtime_ns) or not found.ino:
            return found._replace(mtime_ns=UNKNOWN_MTIME_NS)
        mode = stat.S_IFMT(found.mode) | (meta.mode or 0)
        return found._replace(
            mode=mode, uid=meta.uid or 0, gid=meta.gid or 0, mtime_ns=meta.mtime_ns or 0
        )
