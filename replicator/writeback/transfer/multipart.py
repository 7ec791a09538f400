"""Uploads one large file in parts and hashes it on the way.

Invariants:
- The checksums in the metadata match the uploaded bytes. Each part is hashed while it is sent, and compared. If the
  contents changed meanwhile, this version is lost.
- In a cluster, another node that has the file begins the upload and sends all parts. A replica on this node is used
  only if the writer fails.
- If this node's copy is damaged, another node sends the parts. Without one, the key is postponed.
- An upload is recorded in the table of unfinished uploads before the store is asked to start it. After a crash, parts
  that the store already has are not sent again, unless the file has changed.
- Memory is one buffer for each concurrent part, independent of the file's size.
"""

import contextlib
import functools
import logging
from collections.abc import Callable
from dataclasses import replace
from typing import NamedTuple

import msgspec
import trio

from fs.cache.pins import Pin
from fs.errors import FsError
from fs.storage.base import (
    PIECE_BYTES,
    ObjectChanged,
    ObjectStore,
    StoreRefused,
    UploadedPart,
    UploadMissing,
    as_directory,
)
from fs.storage.body import FileBody
from fs.storage.checksums import Digests, hash_file, table_bytes_for
from fs.storage.object_metadata import metadata_of, parse_metadata
from fs.storage.piece_tables import table_key
from fs.storage.retry import Backoff, KeyRefused
from fs.threads import for_each, in_slices, run_in_thread
from fs.types import Attr
from replicator.writeback.context import DAMAGED_COPY, TransferContext
from replicator.writeback.multipart_table import (
    UploadEntry,
    list_upload_ids,
    own_orphans,
    start_once,
)

log = logging.getLogger("ckptfs.upload")

RETRY_S = 0.5
ENOUGH_PARTS = 64  # of one file, to keep the connections of a node busy


class VersionLost(Exception):
    """The contents of this version no longer exist."""


class CompletedParts(NamedTuple):
    """An upload with all its parts. *is_resumed*: it was started before a crash, perhaps with older attributes.

    *etags*: a list in MessagePack, because a round can wait with millions of parts.
    """

    entry_id: int
    upload_id: str
    etags: bytes
    digests: Digests
    is_resumed: bool

    @property
    def parts(self) -> list[tuple[int, str]]:
        """The number and the ETag of each part."""
        return list(enumerate(msgspec.msgpack.decode(self.etags), 1))


def complete_upload(
    store: ObjectStore, key: str, version: int, ready: CompletedParts, expect: str | None
) -> str:
    """Creates the object of a version, and returns its ETag. Blocks. Raises UploadMissing, ObjectMissing."""
    try:
        return store.complete(key, ready.upload_id, ready.parts, expect)
    except UploadMissing:
        if parts := _rewritten_parts(store, key, ready):
            return store.complete(key, ready.upload_id, parts, expect)
        info = store.head(key)  # an earlier attempt may have completed it
        meta = parse_metadata(info.meta, info.size)
        if (meta.version, meta.digests) != (version, ready.digests):
            raise
        return info.etag


def _rewritten_parts(store: ObjectStore, key: str, ready: CompletedParts) -> list[tuple[int, str]]:
    """Returns the parts of an upload if a late request has given one of them another ETag. Blocks.

    That request had the same bytes (fs.storage.body). A store may keep the write that has ended last.
    """
    try:
        listed = store.parts(key, ready.upload_id)
    except UploadMissing, StoreRefused:
        return []
    parts = [(part.number, part.etag) for part in listed]
    is_whole = sum(part.size for part in listed) == ready.digests.size
    return parts if is_whole and len(parts) == len(ready.parts) and parts != ready.parts else []


def part_bytes_for(transfer: TransferContext, size: int, part_bytes: int = 0) -> int:
    """Returns the smallest size of the parts of a file, from *part_bytes* or the configured size on."""
    part_bytes = part_bytes or transfer.sizes.part_bytes
    while size > part_bytes * transfer.store.limits.max_parts:
        part_bytes *= 2
    return part_bytes


def grown_part_bytes(transfer: TransferContext, size: int, part_bytes: int) -> int:
    """Returns the size of the parts of a file if they need no buffer, from *part_bytes* on."""
    while size > part_bytes * ENOUGH_PARTS and 2 * part_bytes <= transfer.sizes.grown_part_bytes:
        part_bytes *= 2
    return part_bytes


def whole_parts(listed: list[UploadedPart], size: int, part_bytes: int) -> dict[int, str]:
    """Returns the ETags of the listed parts of a file that have their full length, by number."""
    return {
        part.number: part.etag
        for part in listed
        if part.number > 0
        and 0 < part.size == min(part_bytes, size - (part.number - 1) * part_bytes)
    }


def unless_refused[T](request: Callable[[], T]) -> T | StoreRefused:
    try:
        return request()
    except StoreRefused as error:
        return error


async def begin_upload[*Ts](
    transfer: TransferContext,
    key: str,
    attr: Attr,
    start: Callable[[*Ts], str],
    *,
    whole: bytes = b"",
    part_bytes: int = 0,
) -> tuple[int, Callable[[*Ts], str]]:
    """Records an upload before *start* begins it. Returns the ID of its table entry, and *start*, safe for retries."""
    before = await transfer.caller.call(
        key, "listing uploads of", lambda: list_upload_ids(transfer.store, key)
    )
    entry = transfer.multipart_table.begin(
        key, attr.ino, attr.version, whole, part_bytes, before, transfer.now_ns()
    )
    transfer.fault("upload:intended")
    return entry.id, start_once(transfer.store, entry, start)


class MultipartUpload:
    """Uploads all parts of one version of a file. `run` returns when `ready` is set or the contents are lost.

    *pin*: the contents, or None if other nodes have them.
    """

    def __init__(self, transfer: TransferContext, key: str, attr: Attr, pin: Pin | None) -> None:
        self.key = key
        self.attr = attr
        self.size = attr.size
        self.ready: CompletedParts | None = None
        self.refusal: KeyRefused | None = None
        self.is_damaged = False  # the contents of the pin
        self.done = trio.Event()
        self.sent_bytes = 0
        self._bodies: dict[int, FileBody] = {}  # of the parts that this node is sending
        self.entry_id = 0
        self._transfer = transfer
        self._pin = None if pin is None else pin.share()
        self._hashed: tuple[Digests, list[bytes]] | None = None
        self._scope = trio.CancelScope()
        self._stopping = False

    @property
    def has_failed(self) -> bool:
        return self.done.is_set() and self.ready is None

    @property
    def progress_bytes(self) -> int:
        """Like `sent_bytes`, with the parts under way. In a slow store, these take minutes."""
        # the last piece that was read may not be written yet
        begun = (max(0, body.tell() - PIECE_BYTES) for body in self._bodies.values())
        return self.sent_bytes + sum(begun)

    def stop(self) -> None:
        """Cancels the upload. `AbandonedUploads` removes its parts from the store."""
        self._stopping = True
        self._scope.cancel()

    async def run(self) -> None:
        """Uploads until the store has all parts, refuses one, or the contents are lost. Retries otherwise."""
        try:
            with self._scope:
                while self.ready is None:
                    try:
                        self.ready = await self._attempt()
                        return
                    except (VersionLost, EOFError, InterruptedError) as error:
                        log.info("giving up this upload of %s: %s", self.key, error)
                        return
                    except KeyRefused as error:
                        self.refusal = error
                        self._stop_growing()
                        return
                    except UploadMissing as error:
                        log.info("restarting the upload of %s: %s", self.key, error)
                        self._transfer.multipart_table.abandon(self.entry_id)
                        self.entry_id = 0
                    except FsError as error:
                        log.warning("cannot upload %s: %s; retrying", self.key, error)
                    except Exception:
                        log.exception("cannot upload %s; retrying", self.key)
                    await trio.sleep(RETRY_S)
        finally:
            if self._pin is not None:
                self._pin.close()
            self.done.set()

    async def _attempt(self) -> CompletedParts:
        """Uploads the parts that the store does not have yet. Raises VersionLost, UploadMissing."""
        part_bytes = self._part_bytes()
        if (completed := await self._delegate(part_bytes)) is not None:
            return completed
        if self._pin is None:
            raise VersionLost("no other node sends it")
        return await self._send_each_part(self._pin, part_bytes)

    def _part_bytes(self) -> int:
        transfer = self._transfer
        least_bytes = max(part_bytes_for(transfer, self.size), transfer.sizes.file_part_bytes)
        if self._earlier_entries(least_bytes):  # release 0.8.0 has begun it
            return least_bytes
        return grown_part_bytes(transfer, self.size, least_bytes)

    def _stop_growing(self) -> None:
        """Returns to the configured size of parts, because the store may have refused the larger ones."""
        transfer = self._transfer
        if self._part_bytes() > part_bytes_for(transfer, self.size):
            transfer.sizes = replace(transfer.sizes, grown_part_bytes=0)

    async def _delegate(self, part_bytes: int) -> CompletedParts | None:
        """Lets other nodes upload the whole file. None: they cannot, but may have sent some parts."""
        transfer, attr, is_here = self._transfer, self.attr, self._pin is not None
        if transfer.remote is None or not transfer.sender_of(attr, is_here=is_here):
            return None
        if is_here and transfer.objects.digests(attr.ino, attr.version) is None:
            return None
        if self._earlier_entries(part_bytes):
            try:
                digests, begun_id = await transfer.remote.digests(self.key, attr), ""
            except FsError:
                return None
        elif begun := await transfer.remote.begin(self.key, attr, part_bytes, is_here=is_here):
            digests, begun_id = begun
        else:
            return None
        if digests.size != self.size:
            return None
        entry, upload_id, is_resumed = await self._begin(digests, part_bytes, begun_id)
        if not self._is_shared(upload_id):
            raise UploadMissing("etcd has no record of it")

        def on_progress(sent_bytes: int) -> None:
            self.sent_bytes = min(self.size, sent_bytes)

        result = await transfer.remote.send_parts(
            entry, attr, on_progress, is_here=is_here, is_resumed=is_resumed
        )
        if result is None:
            return None
        etags, table = result
        if len(etags) != -(-self.size // part_bytes):
            raise UploadMissing(f"another node has reported {len(etags)} parts")
        self.sent_bytes = self.size
        digests = replace(digests, pieces=table) if digests.has_table(table) else digests
        return self._completed(upload_id, list(etags), digests, is_resumed=is_resumed)

    def _is_shared(self, upload_id: str) -> bool:
        commits = self._transfer.commits
        return commits is not None and commits.uploads.has(upload_id)

    def _completed(
        self, upload_id: str, etags: list[str], digests: Digests, *, is_resumed: bool
    ) -> CompletedParts:
        commits = self._transfer.commits
        if commits is not None and commits.uploads.began_with(upload_id, self.attr):
            is_resumed = False
        packed = msgspec.msgpack.encode(etags)
        return CompletedParts(self.entry_id, upload_id, packed, digests, is_resumed)

    async def _send_each_part(self, pin: Pin, part_bytes: int) -> CompletedParts:
        """Sends the missing parts from this node."""
        transfer, key, remote = self._transfer, self.key, self._transfer.remote
        digests, part_digests = await self._hash(pin, part_bytes)
        if transfer.is_damaged(self.attr, digests):
            self._drop_damaged_copy(pin)
            return await self._attempt()
        _, upload_id, is_resumed = await self._begin(digests, part_bytes)
        sent = await self._stored_parts(upload_id, part_bytes) if is_resumed else {}

        async def send(number: int) -> None:
            offset = (number - 1) * part_bytes
            length = min(part_bytes, self.size - offset)

            def new_body() -> FileBody:
                self._bodies[number] = FileBody(pin.fd, offset, length, part_digests[number - 1])
                return self._bodies[number]

            def put(body: FileBody) -> str:
                if pin.is_lost:
                    raise ObjectChanged("the contents are lost")
                return transfer.store.put_part(key, upload_id, number, body)

            await transfer.priority.wait_for_turn(length)
            request = functools.partial(transfer.own_parts.send, put, new_body)
            try:
                async with transfer.caller.pace.part() if remote else contextlib.nullcontext():
                    etag = await transfer.caller.attempt_async(
                        key, f"uploading part {number} of", request
                    )
            except ObjectChanged as error:
                raise VersionLost(str(error)) from None
            finally:
                self._bodies.pop(number, None)
            transfer.multipart_table.record_parts(self.entry_id, {number: etag})
            transfer.fault("upload:part")
            sent[number] = etag
            self.sent_bytes += length

        numbers = range(1, -(-self.size // part_bytes) + 1)
        self.sent_bytes = min(self.size, part_bytes * len(sent))
        missing = [number for number in numbers if number not in sent]
        await for_each(missing, send, int(transfer.caller.limiter.total_tokens))
        etags = [sent[number] for number in numbers]
        return self._completed(upload_id, etags, digests, is_resumed=is_resumed)

    def _drop_damaged_copy(self, pin: Pin) -> None:
        """Leaves the parts to another node. Raises KeyRefused if none has the file."""
        transfer = self._transfer
        self.is_damaged = True
        if transfer.remote is None or not transfer.remote.has_version(self.attr):
            raise transfer.caller.postpone(self.key, "uploading", DAMAGED_COPY)
        log.error("%s is damaged in memory; another node uploads its copy", self.key)
        self._pin = None
        pin.close()

    async def _hash(self, pin: Pin, part_bytes: int) -> tuple[Digests, list[bytes]]:
        """Returns the checksums of the file, and of each part."""
        transfer = self._transfer
        if self._hashed is None:
            if transfer.wait_for_save is not None:
                await transfer.wait_for_save()
            self._hashed = await run_in_thread(
                lambda: hash_file(
                    pin.fd, self.size, part_bytes=part_bytes, stop=lambda: self._stopping
                ),
                limiter=transfer.hashing.of(self.size),
            )
        if pin.is_lost:
            raise VersionLost("the memory was needed for other files")
        transfer.fault("upload:hashed")
        return self._hashed

    def _earlier_entries(self, part_bytes: int) -> list[UploadEntry]:
        """Returns the uploads of this version that can be continued."""
        wanted = self.attr.ino, self.attr.version, part_bytes
        return [
            entry
            for entry in self._transfer.multipart_table.of_key(self.key)
            if (entry.ino, entry.version, entry.part_bytes) == wanted and entry.upload_id
        ]

    async def _begin(
        self, digests: Digests, part_bytes: int, upload_id: str = ""
    ) -> tuple[UploadEntry, str, bool]:
        """Starts an upload, or continues one from before a crash or an election.

        *upload_id*: another node has just started it. Returns its entry, its ID, and whether it is continued.
        """
        transfer, attr = self._transfer, self.attr
        for entry in self._earlier_entries(part_bytes):
            if entry.whole == digests.whole and entry.upload_id is not None:
                self.entry_id = entry.id
                return entry, entry.upload_id, True
        fields = self.key, attr.ino, attr.version, digests.whole, part_bytes, None, 0
        if upload_id:
            self.entry_id = transfer.multipart_table.begin(*fields, upload_id).id
        else:
            upload_id = await self._start(digests, part_bytes)
        transfer.fault("upload:named")
        entry = UploadEntry(self.entry_id, *fields, upload_id)
        if transfer.commits is not None:
            await transfer.commits.uploads.record(entry, attr)
        return entry, upload_id, False

    async def _start(self, digests: Digests, part_bytes: int) -> str:
        transfer, key, attr = self._transfer, self.key, self.attr
        meta = metadata_of(attr, digests)
        self.entry_id, start = await begin_upload(
            transfer,
            key,
            attr,
            lambda: transfer.store.start(key, meta, part_bytes),
            whole=digests.whole,
            part_bytes=part_bytes,
        )
        upload_id = await transfer.caller.attempt(key, "starting the upload of", start)
        transfer.fault("upload:started")
        transfer.multipart_table.set_upload_id(self.entry_id, upload_id)
        return upload_id

    async def _stored_parts(self, upload_id: str, part_bytes: int) -> dict[int, str]:
        transfer = self._transfer
        recorded = transfer.multipart_table.parts(self.entry_id)
        listed = await transfer.caller.call(
            self.key,
            "listing the parts of",
            lambda: unless_refused(lambda: transfer.store.parts(self.key, upload_id)),
        )
        if isinstance(listed, StoreRefused):
            return recorded  # the completion fails if the store lacks one of them
        if self._is_shared(upload_id):
            recorded = whole_parts(listed, self.size, part_bytes)
        sent = {part.number: part.etag for part in listed if recorded.get(part.number) == part.etag}
        log.info("resuming the upload of %s: %d parts are uploaded already", self.key, len(sent))
        return sent


class AbandonedUploads:
    """Aborts this node's uploads that are not needed any more. *is_wanted*: whether one will be continued."""

    def __init__(self, transfer: TransferContext, is_wanted: Callable[[UploadEntry], bool]) -> None:
        self._transfer = transfer
        self._is_wanted = is_wanted
        self._refused: dict[int, tuple[Backoff, float]] = {}  # entry -> time of its next attempt
        self.aborted = 0

    async def sweep(self, in_use: set[int]) -> None:
        """Checks all unfinished uploads once. *in_use*: IDs of the table entries of running uploads."""
        table = self._transfer.multipart_table
        unused = [table.get(entry_id) for entry_id in table.ids() if entry_id not in in_use]
        async for entry in in_slices(filter(None, unused)):
            backoff, due_s = self._refused.get(entry.id) or (Backoff(), 0.0)
            # the next elected node may be continuing the upload
            if trio.current_time() < due_s or not self._transfer.may_commit():
                continue
            if table.get(entry.id) != entry:
                continue  # it was completed meanwhile
            try:
                await self._abort_if_unused(entry)
                self._refused.pop(entry.id, None)
            except StoreRefused as error:
                if not backoff.attempts:
                    log.warning("%s; the parts stay until that upload is aborted", error)
                self._refused[entry.id] = (
                    backoff,
                    trio.current_time() + backoff.next_s(refused=True),
                )

    async def _ask[T](self, key: str, action: str, request: Callable[[], T]) -> T:
        """Raises StoreRefused without setting the key aside, because its next upload may succeed."""
        result = await self._transfer.caller.call(key, action, lambda: unless_refused(request))
        if isinstance(result, StoreRefused):
            raise result
        return result

    async def _abort_if_unused(self, entry: UploadEntry) -> None:
        transfer = self._transfer
        if entry.upload_id is None:
            upload_ids = await self._find_orphans(entry)
            if upload_ids == [] and (directory := as_directory(transfer.store)):
                abort = functools.partial(directory.abort_unstarted, entry.key)
                await self._ask(entry.key, "aborting the upload of", abort)
        else:
            upload_ids = None if self._is_wanted(entry) else [entry.upload_id]
        if upload_ids is None:
            return
        for upload_id in upload_ids:
            abort = functools.partial(transfer.store.abort, entry.key, upload_id)
            await self._ask(entry.key, "aborting the upload of", abort)
            self.aborted += 1
            log.info("aborted an unused upload of %s (version %d)", entry.key, entry.version)
        await self._delete_early_table(entry)
        transfer.fault("janitor:aborted")
        with transfer.index.transaction():
            transfer.multipart_table.remove(entry.id)

    async def _delete_early_table(self, entry: UploadEntry) -> None:
        """Deletes the piece table that another node may have stored for an aborted upload."""
        transfer, key = self._transfer, entry.key
        if transfer.remote is None or not entry.whole or transfer.objects.is_unsure(key):
            return
        stored = transfer.objects.get(key)
        is_needed = stored is not None and table_bytes_for(stored.size) > 0
        if not is_needed and transfer.multipart_table.of_key(key) == [entry]:
            delete = functools.partial(transfer.store.delete, table_key(key))
            with contextlib.suppress(StoreRefused):
                await self._ask(key, "deleting the piece table of", delete)

    async def _find_orphans(self, entry: UploadEntry) -> list[str] | None:
        """Returns the ID, if any, of an upload whose ID was never received.

        None: a newer upload to the same key is being started, and a listed upload may be that one.
        """
        if entry.before is None:
            return []  # no listed upload could be proved to be ours
        store = self._transfer.store
        found = await self._ask(entry.key, "listing uploads of", lambda: store.uploads(entry.key))
        entries = self._transfer.multipart_table.of_key(entry.key)
        if any(each.upload_id is None and each.id > entry.id for each in entries):
            return None
        known = {each.upload_id for each in entries}
        return own_orphans(entry, [each for each in found if each.upload_id not in known])
