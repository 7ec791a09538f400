"""`verify --from`: tests whether files could be restored from one source alone.

Invariants: several files are read at once, and each is reported when it is done. A file that exists in the mount but
not in that source is reported as missing. If PATH is a single file, the files that it refers to are not checked.
"""

from collections import Counter
from collections.abc import Awaitable, Callable

from fs.integrity.copy_reader import MISSING, OK, UNKNOWN
from fs.integrity.restore_drill import (
    GOOD,
    OLD,
    DrillResult,
    ExpectedFile,
    RestoreDrill,
    find_missing,
    objects_below,
)
from fs.metadata.object_table import StoredObject
from fs.storage.base import ObjectStore, RangeReader
from fs.storage.object_metadata import name_of_part
from fs.storage.single_flight import RetryingClient
from mount.node.commands.job import PARALLEL_FILES, PARALLEL_SMALL_FILES, Job, in_parallel
from mount.protocol.answers import FileResult, FilesProgress, ProcessedFiles

STORE_TIMEOUT_S = 60.0
PEER_TIMEOUT_S = 10.0  # a node that died does not come back during the drill
MAX_UNANSWERED = 2 * PARALLEL_FILES  # unreadable files in a row, after which the rest are skipped
SKIPPED_TEXT = "skipped, because the files before it could not be read either"


class RestoreDrillJob:
    """One restore drill, for one client."""

    def __init__(self, job: Job) -> None:
        self._job = job
        self._found: list[DrillResult] = []
        self._unanswered = 0
        self._counts = FilesProgress()
        job.report(lambda: self._counts)

    def _add_bytes(self, count: int) -> None:
        self._counts.done_bytes += count

    async def read_store(
        self, store: ObjectStore, key: str, wanted: list[ExpectedFile]
    ) -> ProcessedFiles:
        """Reads everything at or below *key* from the object store. *wanted*: the files that the mount has there."""
        client = RetryingClient(store, concurrency=PARALLEL_SMALL_FILES, timeout_s=STORE_TIMEOUT_S)
        rows = await objects_below(store, client, key)
        drill = RestoreDrill(store, client, self._add_bytes)
        stored = {row.key for row in rows}
        known = {each.key: each for each in wanted}

        async def read(row: StoredObject) -> DrillResult:
            expected = known.get(row.key)
            found = await drill.read(
                row.key, row, fallback=None if expected is None else expected.digests
            )
            if found.outcome not in GOOD or expected is None:
                return found
            if found.has_contents_of(expected):
                return found
            text = f"the store has version {found.version}, the newest is {expected.version}"
            if found.version is None or found.version >= expected.version:
                text = "the store has other contents than the mount"
            return found._replace(outcome=OLD, text=text)

        self._counts.files = len(stored | known.keys())
        for each in wanted:
            if each.key not in stored:
                text = "not in the store"
                await self._done(DrillResult(each.key, MISSING, text, each.size))
                self._counts.done += 1
        return await self._read_all(key, rows, read)

    async def read_peers(
        self, peers: RangeReader, key: str, wanted: list[ExpectedFile]
    ) -> ProcessedFiles:
        """Reads all *wanted* files from the memory of other nodes."""
        client = RetryingClient(peers, concurrency=2 * PARALLEL_FILES, timeout_s=PEER_TIMEOUT_S)
        drill = RestoreDrill(peers, client, self._add_bytes)

        async def read(each: ExpectedFile) -> DrillResult:
            if not each.size:
                return DrillResult(each.key, OK, "", 0)
            found = DrillResult(each.key, MISSING, "no other live node has it", each.size)
            for row in each.rows:
                found = await drill.read(each.key, row, each.digests)
                if found.outcome in GOOD:
                    break
            return found

        self._counts.files = len(wanted)
        return await self._read_all(key, wanted, read)

    async def _read_all[File: (StoredObject, ExpectedFile)](
        self, key: str, files: list[File], read: Callable[[File], Awaitable[DrillResult]]
    ) -> ProcessedFiles:
        self._counts.bytes = sum(each.size for each in files)

        async def work(each: File) -> None:
            found = DrillResult(each.key, UNKNOWN, SKIPPED_TEXT, each.size)
            if self._unanswered < MAX_UNANSWERED:
                found = await read(each)
            self._unanswered = self._unanswered + 1 if found.outcome == UNKNOWN else 0
            await self._done(found)
            self._counts.done += 1

        # the first files show whether the source answers
        for some in (files[:MAX_UNANSWERED], files[MAX_UNANSWERED:]):
            await in_parallel(some, work, lambda file: file.size)
        if [each.key for each in self._found] != [key]:
            for each in find_missing(self._found):
                await self._done(each)
        formats = Counter(each.format.kind for each in self._found if each.format is not None)
        return ProcessedFiles(counts=self._counts, formats=dict(formats))

    async def _done(self, found: DrillResult) -> None:
        self._found.append(found)
        self._counts.failed += found.outcome not in GOOD
        path = b"/".join(name_of_part(part) for part in found.key.split("/"))
        await self._job.add(FileResult(path, found.outcome, found.text, found.size))
