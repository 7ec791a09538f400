"""`ckptfs verify --from`: checks that a checkpoint can be restored from one source alone.

Invariants:
- Only the chosen source is read. For the object store, names, contents and checksums all come from there. Copies on
  other nodes are compared with the checksums that this node knows. This node's RAM does not count.
- All data is read. Files that a checkpoint refers to (see fs.checkpoints.formats) must exist too.
- If the source stops answering, the remaining files are reported as unknown after a few failures in a row.
- Nothing is changed, and nothing is loaded into the cache.
"""

import posixpath
from collections.abc import Callable
from typing import NamedTuple

import trio

from fs.checkpoints.completeness import unfinished
from fs.checkpoints.formats import (
    WHOLE_BYTES,
    Format,
    cached_reader,
    examine,
    has_format,
    is_dcp_metadata,
)
from fs.integrity.copy_reader import (
    DAMAGED,
    MISSING,
    OK,
    UNCHECKED,
    CheckedCopy,
    CopyReader,
    result_of,
)
from fs.metadata.object_table import StoredObject
from fs.storage.base import ObjectInfo, ObjectMissing, ObjectStore, RangeReader, StoreError
from fs.storage.checksums import Digests
from fs.storage.object_metadata import SYMLINK
from fs.storage.single_flight import RetryingClient
from fs.threads import run_in_thread

INCOMPLETE, OLD = "incomplete", "old"
GOOD = (OK, UNCHECKED)


class ExpectedFile(NamedTuple):
    """A file that the source should have. *key* is its object key, *rows* are its copies on other nodes."""

    key: str
    size: int
    version: int
    rows: tuple[StoredObject, ...] = ()
    digests: Digests | None = None


class DrillResult(NamedTuple):
    """Result for one file. *format*, *version* and *digests* are None if unknown."""

    key: str
    outcome: str
    text: str
    size: int
    format: Format | None = None
    version: int | None = None
    digests: Digests | None = None

    def has_contents_of(self, expected: ExpectedFile) -> bool:
        """Compares checksums if possible: a mount that starts from a bucket counts versions anew."""
        if (
            self.digests
            and expected.digests
            and self.digests.block_bytes == expected.digests.block_bytes
        ):
            return self.digests == expected.digests
        return self.size == expected.size and (
            not self.size or self.version in (None, expected.version)
        )


class RestoreDrill:
    """Reads files from *source*. *on_read* is called with the number of bytes of each read."""

    def __init__(
        self, source: RangeReader, client: RetryingClient, on_read: Callable[[int], None]
    ) -> None:
        self._source = source
        self._examining = trio.CapacityLimiter(2)  # each check may hold an index in memory
        self._reader = CopyReader(source, client, on_read)

    async def read(
        self,
        key: str,
        row: StoredObject,
        expected: Digests | None = None,
        fallback: Digests | None = None,
    ) -> DrillResult:
        """Reads one copy of the file *key*, and compares it with checksums (see `CopyReader.check`) and its format."""
        found = await self._reader.check(row, expected, fallback)
        if found.info is None:
            return DrillResult(key, found.outcome, found.text, row.size)
        info, found_format = found.info, None
        if found.meta.kind == SYMLINK:
            found = CheckedCopy(OK)
        elif found.outcome in GOOD and has_format(posixpath.basename(key)):
            try:
                limiter = self._examining if info.size > WHOLE_BYTES else None
                found_format = await run_in_thread(self._examine, key, info, limiter=limiter)
            except StoreError as error:
                found = result_of(error)
        if found_format is not None and found_format.problem:
            text = f"as {found_format.kind}: {found_format.problem}"
            found = CheckedCopy(DAMAGED, text)
        meta = found.meta
        return DrillResult(
            key, found.outcome, found.text, info.size, found_format, meta.version, meta.digests
        )

    def _examine(self, key: str, info: ObjectInfo) -> Format | None:
        """Checks the format of a file. Runs in a thread."""

        def read(offset: int, length: int) -> bytes:
            buffer = bytearray(max(0, min(length, info.size - offset)))
            if buffer:
                self._source.read_into(info.key, offset, memoryview(buffer), info.etag)
            return bytes(buffer)

        is_dcp = is_dcp_metadata(name := posixpath.basename(key))  # too large for a cache
        return examine(name, info.size, read if is_dcp else cached_reader(info.size, read))


async def objects_below(store: ObjectStore, client: RetryingClient, key: str) -> list[StoredObject]:
    """Lists the objects at or below a key in the object store ("" lists all). Raises FsError."""
    found: list[StoredObject] = []
    if key:
        try:
            info = await client.ask("asking for", key, lambda: store.head(key))
            return [StoredObject(key, 0, 0, info.size, "", 0)]
        except ObjectMissing:
            pass
    token: str | None = None
    prefix = key + "/" if key else ""
    while True:
        page = await client.ask(
            "listing",
            prefix,
            lambda at=token: store.list(prefix, deep=True, token=at),  # type: ignore[misc]
        )
        found += [
            StoredObject(each.key, 0, 0, each.size, "", 0)
            for each in page.objects
            if not each.key.endswith("/")
        ]
        token = page.next_token
        if token is None:
            return found


def find_missing(found: list[DrillResult]) -> list[DrillResult]:
    """Returns the files missing according to the formats and names of the others (fs.checkpoints.formats)."""
    good = {each.key for each in found if each.outcome in GOOD}
    known = {each.key for each in found}
    missing: list[DrillResult] = []
    for each in found:
        for name in each.format.names if each.format is not None else ():
            key = posixpath.join(posixpath.dirname(each.key), name)
            if key in good:
                continue
            if key not in known:
                known.add(key)
                kind = each.format and each.format.kind
                text = f"{posixpath.basename(each.key)} ({kind}) refers to it"
                missing.append(DrillResult(key, MISSING, text, 0))
    directories: dict[str, list[str]] = {posixpath.dirname(each.key): [] for each in found}
    for key in known:
        directories.get(posixpath.dirname(key), []).append(posixpath.basename(key))
    for directory, names in sorted(directories.items()):
        if reason := unfinished(names, directory):
            missing.append(DrillResult(directory, INCOMPLETE, reason, 0))
    return missing
