"""Uploads one large file in parts and hashes it on the way.

Invariants:
- The checksums in the metadata match the uploaded bytes. Each part is hashed while it is sent, and compared. If the
  contents changed meanwhile, this version is lost.
- If this node's copy is damaged, another node sends the parts. Without one, the key is postponed.
- An upload is recorded in the table of unfinished uploads before the store is asked to start it. After a crash, parts
  that the store already has are not sent again, unless the file has changed.
- Memory is one buffer for each concurrent part, independent of the file's size.
"""

from __future__ import annotations

import functools
import logging
from collections.abc import Callable
from typing import NamedTuple, TypeVar, TypeVarTuple

import trio

from fs.cache.pins import Pin
from fs.errors import FsError
from fs.storage.base import ObjectChanged, StoreError, StoreRefused, UploadMissing
from fs.storage.body import FileBody
from fs.storage.checksums import Digests, hash_file
from fs.storage.object_metadata import metadata_of
from fs.storage.retry import Backoff, KeyRefused
from fs.threads import for_each, run_in_thread
from fs.types import Attr
from fs.upload.context import DAMAGED_COPY, RemotePart, TransferContext
from fs.upload.multipart_table import UploadEntry, list_upload_ids, own_orphans, start_once

log = logging.getLogger("ckptfs.upload")

RETRY_S = 0.5
# marks the answer of another node; its messages have no field for the kind of an error
PART_REFUSED = "the object store refuses the part"
T = TypeVar("T")
Ts = TypeVarTuple("Ts")


class VersionLost(Exception):
    """The contents of this version no longer exist."""


class CompletedParts(NamedTuple):
    """An upload with all its parts. *is_resumed*: it was started before a crash, perhaps with older attributes."""

    entry_id: int
    upload_id: str
    parts: list[tuple[int, str]]
    digests: Digests
    is_resumed: bool


def part_bytes_for(transfer: TransferContext, size: int) -> int:
    """Returns the size of the parts of a file."""
    part_bytes = transfer.sizes.part_bytes
    while size > part_bytes * transfer.store.limits.max_parts:
        part_bytes *= 2
    return part_bytes


def _unless_refused(request: Callable[[], T]) -> T | StoreRefused:
    try:
        return request()
    except StoreRefused as error:
        return error


async def begin_upload(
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
        self.entry_id = 0
        self._transfer = transfer
        self._pin = None if pin is None else pin.share()
        self._hashed: tuple[Digests, list[bytes]] | None = None
        self._scope = trio.CancelScope()
        self._stopping = False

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
                        log.info("%s was overwritten during its upload: %s", self.key, error)
                        return
                    except KeyRefused as error:
                        self.refusal = error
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
        transfer, key, attr = self._transfer, self.key, self.attr
        part_bytes = part_bytes_for(transfer, self.size)
        digests, part_digests = await self._hash(part_bytes)
        if self._pin is not None and transfer.is_damaged(attr, digests):
            self._drop_damaged_copy(self._pin)
            digests, part_digests = await self._hash(part_bytes)
        pin = self._pin
        upload_id, sent, is_resumed = await self._begin(digests, part_bytes)

        async def send(number: int) -> None:
            offset = (number - 1) * part_bytes
            length = min(part_bytes, self.size - offset)
            body = None if pin is None else FileBody(pin.fd, offset, length)

            def put() -> str:
                if pin is not None and body is not None:
                    if pin.is_lost:
                        raise ObjectChanged("the contents are lost")
                    return transfer.store.put_part(key, upload_id, number, body)
                assert transfer.remote is not None
                version = attr.ino, attr.version, digests.whole
                try:
                    return transfer.remote.put_part(
                        RemotePart(key, upload_id, number, part_bytes, *version)
                    )
                except StoreError as error:
                    if PART_REFUSED in str(error):
                        raise StoreRefused(str(error)) from None
                    raise

            if pin is not None:
                await transfer.priority.wait_for_turn()
            limiter = transfer.sender_of(attr, is_here=pin is not None)
            try:
                etag = await transfer.caller.attempt(
                    key, f"uploading part {number} of", put, limiter
                )
            except ObjectChanged as error:
                raise VersionLost(str(error)) from None
            if body is not None and body.digest() != part_digests[number - 1]:
                raise VersionLost(f"part {number} has changed")
            transfer.multipart_table.record_part(self.entry_id, number, etag)
            transfer.fault("upload:part")
            if pin is not None:
                pin.free(offset, length)
            sent[number] = etag
            self.sent_bytes += length

        numbers = range(1, -(-self.size // part_bytes) + 1)
        self.sent_bytes = min(self.size, part_bytes * len(sent))
        missing = [number for number in numbers if number not in sent]
        await for_each(missing, send, int(transfer.caller.limiter.total_tokens))
        return CompletedParts(self.entry_id, upload_id, sorted(sent.items()), digests, is_resumed)

    def _drop_damaged_copy(self, pin: Pin) -> None:
        """Leaves the parts to another node. Raises KeyRefused if none has the file."""
        transfer = self._transfer
        self.is_damaged = True
        if transfer.remote is None or not transfer.remote.has_version(self.attr):
            raise transfer.caller.postpone(self.key, "uploading", DAMAGED_COPY)
        log.error("%s is damaged in memory; another node uploads its copy", self.key)
        self._pin = None
        pin.close()

    async def _hash(self, part_bytes: int) -> tuple[Digests, list[bytes]]:
        """Returns the checksums of the file, and of each part that this node is to send."""
        transfer, pin = self._transfer, self._pin
        if pin is None:
            if transfer.remote is None:
                raise VersionLost("no node has it")
            try:
                return await transfer.remote.digests(self.attr), []
            except FsError as error:
                raise VersionLost(str(error)) from error
        if self._hashed is None:
            self._hashed = await run_in_thread(
                lambda: hash_file(
                    pin.fd, self.size, part_bytes=part_bytes, stop=lambda: self._stopping
                ),
                limiter=transfer.hashing,
            )
        if pin.is_lost:
            raise VersionLost("the memory was needed for other files")
        transfer.fault("upload:hashed")
        return self._hashed

    async def _begin(self, digests: Digests, part_bytes: int) -> tuple[str, dict[int, str], bool]:
        """Starts an upload, or continues one from before a crash.

        Returns its ID, the ETags of the stored parts, and whether it is continued.
        """
        transfer, key, attr = self._transfer, self.key, self.attr
        wanted = key, attr.ino, attr.version, digests.whole, part_bytes
        for entry in transfer.multipart_table.entries():
            known = entry.key, entry.ino, entry.version, entry.whole, entry.part_bytes
            if known == wanted and entry.upload_id is not None:
                self.entry_id = entry.id
                return entry.upload_id, await self._stored_parts(entry.upload_id), True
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
        transfer.fault("upload:named")
        return upload_id, {}, False

    async def _stored_parts(self, upload_id: str) -> dict[int, str]:
        transfer = self._transfer
        recorded = transfer.multipart_table.parts(self.entry_id)
        listed = await transfer.caller.call(
            self.key,
            "listing the parts of",
            lambda: _unless_refused(lambda: transfer.store.parts(self.key, upload_id)),
        )
        if isinstance(listed, StoreRefused):
            return recorded  # the completion fails if the store lacks one of them
        sent = {part.number: part.etag for part in listed if recorded.get(part.number) == part.etag}
        log.info("resuming the upload of %s: %d parts are stored already", self.key, len(sent))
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
        for entry in self._transfer.multipart_table.entries():
            backoff, due_s = self._refused.get(entry.id) or (Backoff(), 0.0)
            if entry.id in in_use or trio.current_time() < due_s:
                continue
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

    async def _ask(self, key: str, action: str, request: Callable[[], T]) -> T:
        """Raises StoreRefused without setting the key aside, because its next upload may succeed."""
        result = await self._transfer.caller.call(key, action, lambda: _unless_refused(request))
        if isinstance(result, StoreRefused):
            raise result
        return result

    async def _abort_if_unused(self, entry: UploadEntry) -> None:
        transfer = self._transfer
        if entry.upload_id is None:
            upload_ids = await self._find_orphans(entry)
        else:
            upload_ids = None if self._is_wanted(entry) else [entry.upload_id]
        if upload_ids is None:
            return
        for upload_id in upload_ids:
            abort = functools.partial(transfer.store.abort, entry.key, upload_id)
            await self._ask(entry.key, "aborting the upload of", abort)
            self.aborted += 1
            log.info("aborted an unused upload of %s (version %d)", entry.key, entry.version)
        transfer.fault("janitor:aborted")
        with transfer.index.transaction():
            transfer.multipart_table.remove(entry.id)

    async def _find_orphans(self, entry: UploadEntry) -> list[str] | None:
        """Returns the ID, if any, of an upload whose ID was never received.

        None: a newer upload to the same key is being started, and a listed upload may be that one.
        """
        if entry.before is None:
            return []  # no listed upload could be proved to be ours
        store = self._transfer.store
        found = await self._ask(entry.key, "listing uploads of", lambda: store.uploads(entry.key))
        entries = self._transfer.multipart_table.entries()
        if any(
            each.key == entry.key and each.upload_id is None and each.id > entry.id
            for each in entries
        ):
            return None
        known = {each.upload_id for each in entries}
        return own_orphans(entry, [each for each in found if each.upload_id not in known])
