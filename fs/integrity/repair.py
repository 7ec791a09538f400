"""Replaces damaged blocks in RAM with data from another copy.

Invariants:
- Data is written only if it matches the checksums of the file's current version. A copy that does not match is damaged
  too.
- Blocks are repaired in place, so open files, mappings and passthrough keep working. They are written through a memory
  mapping, which changes neither size nor timestamps. If the worker is killed during a repair, the file keeps its
  version and the next pass finds the damage again.
- The event loop runs nothing else between the check that the file is stable and the write, so no application's data is
  overwritten.

Memory use is one buffer of RANGE_BYTES.
"""

import errno
import mmap
import os
from collections.abc import Awaitable, Callable
from functools import partial

import trio
import xxhash

from fs.cache.replica_reader import ReplicaIndex
from fs.errors import FsError
from fs.integrity.copy_reader import reason_of
from fs.integrity.stable_file import StableFile
from fs.metadata.object_table import StoredObject
from fs.storage.base import ObjectChanged, ObjectMissing, RangeReader, StoreError, TransferDamaged
from fs.storage.checksums import MIN_BLOCK_BYTES, Digests, digest
from fs.storage.single_flight import RetryingClient
from fs.syscalls import memfd_create
from fs.threads import run_in_thread
from fs.types import Attr, Fault

RANGE_BYTES = MIN_BLOCK_BYTES
WRITE_BYTES = 1 << 20  # written at a time, because each write blocks the event loop
MOVING_ATTEMPTS, MOVING_S = 4, 0.3  # for objects that are being renamed


class RepairFailed(Exception):
    """The file cannot be repaired, for the reason in the text. *lasting* means that retrying does not help."""

    def __init__(self, text: str, *, lasting: bool) -> None:
        super().__init__(text)
        self.lasting = lasting


class Repairer:
    """Repairs one file at a time. *timeout_s* limits how long it waits for an unreachable object store or node."""

    def __init__(
        self, store: RangeReader, objects: ReplicaIndex, fault: Fault, *, timeout_s: float
    ) -> None:
        self._store = store
        self._objects = objects
        self._fault = fault
        self._client = RetryingClient(store, concurrency=1, timeout_s=timeout_s)

    def copies(self, attr: Attr) -> list[StoredObject]:
        """Returns the other copies of this version of a file."""
        return [copy for copy in self._objects.of(attr.ino) if copy.has_contents_of(attr)]

    async def repair(self, file: StableFile, digests: Digests, blocks: list[int]) -> None:
        """Repairs blocks. Raises RepairFailed, FileChanged, BackingFileMissing."""
        for block in blocks:
            begin, length = digests.extent(block)
            end, wanted = begin + length, [digests.block(block)]
            if length > RANGE_BYTES:
                # There are no checksums of ranges: compute them from a copy, after verifying its whole block.
                verify = partial(self._range_digests, begin, end, wanted[0])
                wanted = await self._from_any_copy(file, verify)
            for offset, expected in zip(range(begin, end, RANGE_BYTES), wanted, strict=True):
                length = min(RANGE_BYTES, end - offset)
                if await file.digest(offset, length) != expected:
                    data = await self._from_any_copy(
                        file, partial(self._read, offset, length, expected)
                    )
                    self._fault("scrub:fetched")
                    await self._write(file, offset, memoryview(data))

    async def _from_any_copy[T](
        self, file: StableFile, read: Callable[[StoredObject], Awaitable[T]]
    ) -> T:
        """Returns the result of *read* for the first copy with which it succeeds. Raises RepairFailed, FileChanged."""
        for _ in range(MOVING_ATTEMPTS):
            file.require()
            reason, is_lasting, is_moving = "there is no other copy", True, False
            for copy in self.copies(file.attr):
                url = self._store.url(copy.key)
                try:
                    return await read(copy)
                except (ObjectMissing, ObjectChanged) as error:
                    reason, is_moving = f"{url}: {error}", True  # perhaps it is being renamed
                except TransferDamaged as error:
                    reason = f"{url} is damaged too: {error}"
                except (FsError, StoreError) as error:
                    reason, is_lasting = reason_of(error), False
            if not is_moving:
                break
            await trio.sleep(MOVING_S)
        raise RepairFailed(reason, lasting=is_lasting)

    async def _range_digests(
        self, begin: int, end: int, expected: bytes, copy: StoredObject
    ) -> list[bytes]:
        """Returns the checksums of the ranges of a block, whose own checksum must be *expected*."""
        whole, digests = xxhash.xxh3_128(), []
        for offset in range(begin, end, RANGE_BYTES):
            data = await self._read(offset, min(RANGE_BYTES, end - offset), None, copy)
            await run_in_thread(whole.update, data)
            digests.append(await run_in_thread(digest, data))
        if whole.digest() != expected:
            raise TransferDamaged(f"checksum mismatch at {begin}+{end - begin}")
        return digests

    async def _read(
        self, offset: int, length: int, expected: bytes | None, copy: StoredObject
    ) -> bytearray:
        def read() -> bytearray:
            data = bytearray(length)
            self._store.read_into(copy.key, offset, memoryview(data), copy.etag)
            if expected is not None and digest(data) != expected:
                raise TransferDamaged(f"checksum mismatch at {offset}+{length}")
            return data

        return await self._client.ask("reading", copy.key, read)

    async def _write(self, file: StableFile, offset: int, data: memoryview) -> None:
        """Writes data where it differs. Raises FileChanged, BackingFileMissing, RepairFailed."""
        for at in range(0, len(data), WRITE_BYTES):
            chunk = data[at : at + WRITE_BYTES]
            file.require()
            with file.opened(os.O_RDWR) as fd:
                try:
                    if os.pread(fd, len(chunk), offset + at) != chunk:
                        _write_mapped(fd, offset + at, chunk)
                        self._fault("scrub:stored")
                except OSError as error:
                    text = f"cannot write to the cache: {error}"
                    raise RepairFailed(text, lasting=False) from error
            await trio.lowlevel.checkpoint()


def _write_mapped(fd: int, offset: int, chunk: memoryview) -> None:
    with mmap.mmap(fd, len(chunk), offset=offset) as mapping:
        # Map the pages first. Otherwise a full arena would raise SIGBUS instead of an error, and the write would change
        # the file's timestamps. write(2) does that on all kernels; MADV_POPULATE_READ needs Linux 5.14.
        with open(memfd_create("pages"), "wb", 0) as sink:
            if sink.write(mapping) < len(chunk):
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        mapping[:] = chunk
