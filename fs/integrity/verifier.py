"""`ckptfs verify`: reads all copies of a file and compares their checksums.

Invariants:
- All copies are read completely: the backing file, and each object with the current version (one per name of the file).
  The result names the wrong blocks.
- A file that is written, renamed or uploaded meanwhile is verified again. If it keeps changing, the outcome is
  "changed", never "damaged".
- Verifying changes and repairs nothing.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

import trio

from fs.cache.open_files import OpenFiles
from fs.integrity.copy_reader import (
    DAMAGED,
    MISSING,
    OK,
    UNCHECKED,
    UNKNOWN,
    CopyReader,
    describe_difference,
)
from fs.integrity.stable_file import (
    READ_ATTEMPTS,
    RETRY_S,
    BackingFileMissing,
    FileChanged,
    Finding,
    Progress,
    StableFile,
    regular_file,
)
from fs.metadata.database import Index
from fs.metadata.object_table import ObjectTable, StoredObject
from fs.storage.base import ObjectStore
from fs.storage.checksums import Digests, block_bytes_for, hash_file
from fs.storage.single_flight import RetryingClient
from fs.threads import run_in_thread
from fs.types import Attr

CHANGED, REMOTE = "changed", "remote"
REQUESTS = 32  # at the same time


@dataclass(frozen=True)
class StoredFiles:
    """The files of a mount, and their objects."""

    index: Index
    open_files: OpenFiles
    objects: ObjectTable
    store: ObjectStore


class CopyStates(Protocol):
    """Knows the copies of files that are not on this node."""

    def is_clean(self, ino: int) -> bool:
        """Returns whether an inode has no pending uploads."""

    def is_remote(self, ino: int) -> bool:
        """Returns whether another node has the file."""


class Verifier:
    """Verifies the copies of files in memory and in the object store."""

    def __init__(
        self,
        transfer: StoredFiles,
        copies: CopyStates,
        *,
        timeout_s: float = 60.0,
    ) -> None:
        self._transfer = transfer
        self._copies = copies
        self._client = RetryingClient(transfer.store, concurrency=REQUESTS, timeout_s=timeout_s)
        self._hashing = trio.CapacityLimiter(2)

    async def verify(self, ino: int, progress: Progress | None = None) -> Finding:
        """Reads every copy of a file and compares the checksums.

        *progress* is called with the average number of bytes read per copy, and the size of the file. Raises FsError
        ESTALE if the inode does not exist, and EINVAL if it is not a regular file.
        """
        for _ in range(READ_ATTEMPTS):
            attr = regular_file(self._transfer.index, ino)
            if self._transfer.open_files.has_writers(ino):
                return Finding(CHANGED, "the file is open for writing")
            try:
                return await self._verify(attr, progress)
            except FileChanged:
                await trio.sleep(RETRY_S)
        return Finding(CHANGED, "the file was written or renamed while it was verified")

    async def _verify(self, attr: Attr, progress: Progress | None) -> Finding:
        """Reads and compares all copies. Returns the worst outcome. Raises FileChanged."""
        file = StableFile(self._transfer.index, self._transfer.open_files, attr, self._hashing)
        objects = self._current_objects(attr)
        read_bytes = 0

        def on_read(count: int) -> None:
            nonlocal read_bytes
            read_bytes += count
            if progress is not None:
                per_copy = read_bytes // (len(objects) + attr.cached)
                progress(min(attr.size, per_copy), attr.size)

        expected = self._transfer.objects.digests(attr.ino, attr.version)
        in_memory: Digests | None = None
        results: list[tuple[str, str]] = []  # outcome and explanation of each copy
        if attr.cached:
            try:
                in_memory = await self._hash_memory(file, on_read)
                text = "" if expected is None else describe_difference(in_memory, expected)
            except (BackingFileMissing, EOFError) as error:
                text = str(error)
            results.append((DAMAGED if text else OK, f"memory: {text}" if text else ""))
        reader = CopyReader(self._transfer.store, self._client, on_read)
        for each in objects:
            found = await reader.check(each, expected, in_memory)
            outcome = {MISSING: DAMAGED, UNCHECKED: OK}.get(found.outcome, found.outcome)
            text = f"{self._transfer.store.url(each.key)}: {found.text}" if found.text else ""
            results.append((outcome, text))
        if not objects:
            if attr.cached or not attr.size:
                results.append((OK, "not uploaded"))
            elif self._copies.is_remote(attr.ino):
                results.append((REMOTE, "only other nodes have it"))
            else:
                results.append((DAMAGED, "no copy exists"))
        file.require()
        is_object_wrong = DAMAGED in (outcome for outcome, _ in results[attr.cached :])
        if self._current_objects(attr) != objects:
            raise FileChanged
        if is_object_wrong and not self._copies.is_clean(attr.ino):
            raise FileChanged  # it is being uploaded
        worst = min((outcome for outcome, _ in results), key=(DAMAGED, UNKNOWN, REMOTE, OK).index)
        return Finding(worst, "; ".join(text for _, text in results if text))

    def _current_objects(self, attr: Attr) -> list[StoredObject]:
        return sorted(
            copy for copy in self._transfer.objects.of(attr.ino) if copy.has_contents_of(attr)
        )

    async def _hash_memory(self, file: StableFile, on_read: Callable[[int], None]) -> Digests:
        """Returns the checksums of the backing file. Raises BackingFileMissing, EOFError."""
        size, token = file.attr.size, trio.lowlevel.current_trio_token()

        def report_block() -> bool:
            token.run_sync_soon(on_read, block_bytes_for(size))
            return False

        with file.opened() as fd:
            found, _ = await run_in_thread(
                lambda: hash_file(fd, size, stop=report_block), limiter=self._hashing
            )
        return found
