"""Reads one copy of a file from the object store, or from another node, and compares it with checksums.

Invariants:
- The copy is read completely. Wrong blocks are read a second time before it counts as damaged.
- A copy that cannot be read at the moment is "unknown", neither damaged nor intact.
- Memory use is `DEPTH` buffers of `READ_BYTES`, whatever the size of the file. That many blocks are read in parallel.
"""

from collections.abc import Callable, Collection
from functools import partial
from typing import NamedTuple

import xxhash

from fs.errors import FsError
from fs.metadata.object_table import StoredObject
from fs.storage.base import (
    ObjectChanged,
    ObjectInfo,
    ObjectMissing,
    RangeReader,
    StoreError,
    TransferDamaged,
)
from fs.storage.checksums import MIN_BLOCK_BYTES, Digests, block_bytes_for
from fs.storage.object_metadata import ObjectMeta, parse_metadata
from fs.storage.single_flight import RetryingClient
from fs.threads import for_each, run_in_thread

OK, UNCHECKED, MISSING, DAMAGED, UNKNOWN = "ok", "unchecked", "missing", "damaged", "unknown"
READ_BYTES = MIN_BLOCK_BYTES
DEPTH = 3
MAX_REREAD_BLOCKS = 4  # if more are wrong, it was no transfer error
MAX_REPORTED_BLOCKS = 8


class CheckedCopy(NamedTuple):
    """The result for one copy. UNCHECKED: it is readable, but there are no checksums to compare with."""

    outcome: str
    text: str = ""
    info: ObjectInfo | None = None
    meta: ObjectMeta = ObjectMeta()


class CopyReader:
    """Reads copies from *source*. *on_read* is called with the number of bytes of each read."""

    def __init__(
        self, source: RangeReader, client: RetryingClient, on_read: Callable[[int], None]
    ) -> None:
        self._source = source
        self._client = client
        self._on_read = on_read

    async def check(
        self, copy: StoredObject, expected: Digests | None, fallback: Digests | None = None
    ) -> CheckedCopy:
        """Compares a copy with *expected* if given, else with the checksums in its metadata, else with *fallback*.

        *copy*: an empty `etag` stands for any version.
        """
        try:
            return await self._check(copy, expected, fallback)
        except (FsError, StoreError) as error:
            return result_of(error)

    async def _check(
        self, copy: StoredObject, expected: Digests | None, fallback: Digests | None
    ) -> CheckedCopy:
        info = await self._client.ask("asking for", copy.key, lambda: self._source.head(copy.key))
        if copy.etag not in ("", info.etag):
            raise ObjectChanged("it was replaced by another program")
        meta = parse_metadata(info.meta, info.size)
        if expected and meta.digests and meta.digests != expected:
            text = "the checksums in its metadata belong to other contents"
            return CheckedCopy(DAMAGED, text, info, meta)
        wanted = expected or meta.digests or fallback
        copy = copy._replace(size=info.size, etag=info.etag)
        block_bytes = block_bytes_for(info.size) if wanted is None else wanted.block_bytes
        blocks = await self._digests(copy, block_bytes, range(-(-info.size // block_bytes)))
        if wanted is None:
            text = "readable, but there are no checksums to compare with"
            return CheckedCopy(UNCHECKED, text, info, meta)
        found = Digests(info.size, block_bytes, b"".join(blocks))
        wrong = wrong_blocks(found, wanted)
        if 0 < len(wrong) <= MAX_REREAD_BLOCKS:
            again = await self._digests(copy, block_bytes, wrong)
            for number, block in zip(wrong, again, strict=True):
                blocks[number] = block
            found = Digests(info.size, block_bytes, b"".join(blocks))
        difference = describe_difference(found, wanted)
        if difference and wanted is fallback:
            difference = f"differs from this node's copy: {difference}"
        return CheckedCopy(DAMAGED if difference else OK, difference, info, meta)

    async def _digests(
        self, copy: StoredObject, block_bytes: int, numbers: Collection[int]
    ) -> list[bytes]:
        """Returns the checksums of some blocks. Raises FsError, StoreError."""
        digests: dict[int, bytes] = {}

        async def read(number: int) -> None:
            end = min((number + 1) * block_bytes, copy.size)
            digests[number] = await self._digest(copy, number * block_bytes, end)

        await for_each(numbers, read, DEPTH)
        return [digests[number] for number in numbers]

    async def _digest(self, copy: StoredObject, begin: int, end: int) -> bytes:
        sums = xxhash.xxh3_128()
        buffer = memoryview(bytearray(min(READ_BYTES, end - begin)))
        for offset in range(begin, end, READ_BYTES):
            view = buffer[: end - offset]
            fetch = partial(self._source.read_into, copy.key, offset, view, copy.etag)
            await self._client.ask("reading", copy.key, fetch)
            await run_in_thread(sums.update, view)
            self._on_read(len(view))
        return sums.digest()


def wrong_blocks(found: Digests, expected: Digests) -> list[int]:
    """Returns the numbers of the blocks that differ; none if file or block sizes differ."""
    if (found.size, found.block_bytes) != (expected.size, expected.block_bytes):
        return []
    return [n for n in range(found.block_count) if found.block(n) != expected.block(n)]


def describe_difference(found: Digests, expected: Digests) -> str:
    """Describes where contents differ from their checksums; "" if they do not."""
    if found.size != expected.size:
        return f"{found.size} bytes instead of {expected.size}"
    if found == expected:
        return ""
    return f"checksum mismatch{describe_blocks(found, wrong_blocks(found, expected))}"


def describe_blocks(digests: Digests, numbers: list[int]) -> str:
    """Returns where some blocks are, as " at OFFSET+LENGTH, ...", or "" for none."""
    extents = ["{}+{}".format(*digests.extent(number)) for number in numbers[:MAX_REPORTED_BLOCKS]]
    more = len(numbers) - len(extents)
    return (f" at {', '.join(extents)}" if extents else "") + (f" and {more} more" if more else "")


def result_of(error: FsError | StoreError) -> CheckedCopy:
    """Returns the result for a copy that could not be read."""
    if isinstance(error, ObjectMissing):
        return CheckedCopy(MISSING, str(error))
    is_wrong = isinstance(error, ObjectChanged | TransferDamaged)
    return CheckedCopy(DAMAGED if is_wrong else UNKNOWN, reason_of(error))


def reason_of(error: FsError | StoreError) -> str:
    """Returns the message of an error without its errno."""
    return str((isinstance(error, FsError) and error.strerror) or error)
