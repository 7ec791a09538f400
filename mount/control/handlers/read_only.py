"""Handlers of the commands of a read-only mount, where every file is in the object store and none is uploaded."""

from __future__ import annotations

import stat
from collections.abc import Sequence
from typing import Any

from fs.cache.manager import CacheManager
from fs.integrity.restore_drill import ExpectedFile
from fs.integrity.scrubber import Scrubber
from fs.integrity.verifier import StoredFiles, Verifier
from fs.posix.vfs import Vfs
from fs.types import Attr
from fs.upload.durability import DURABLE, REMOTE
from mount.control.handlers.files import FileCommands
from mount.control.handlers.restore_drill import RestoreDrillJob
from mount.control.interfaces import NO_CLUSTER
from mount.control.job import Job
from mount.control.paths import key_of, walk
from mount.protocol.answers import DrainAnswer, ProcessedFiles, UnsavedAnswer, WaitAnswer
from mount.protocol.errors import Unsupported
from mount.protocol.requests import (
    AnswerT,
    DrainRequest,
    Request,
    UnsavedRequest,
    VerifyRequest,
    WaitRequest,
)

_UPLOAD_COUNTS = """pending_objects pending_bytes written_objects written_bytes retries aborted_uploads skipped_files
    skipped_bytes trouble_count missing_ram_bytes ledger_uploads""".split()


class ReadOnlyCommands(FileCommands):
    """The commands of a read-only mount, and the states of its files."""

    def __init__(
        self, vfs: Vfs, cache: CacheManager, scrubber: Scrubber, files: StoredFiles
    ) -> None:
        super().__init__(vfs, cache, scrubber)
        self._store = files.store
        self._objects = files.objects
        self._verifier = Verifier(files, _OnlyStored())

    def status(self) -> dict[str, Any]:
        return {
            **dict.fromkeys(_UPLOAD_COUNTS, 0),
            **self._cache_status(),
            "tier": self._store.describe(),
            "read_only": True,
            "draining": False,
            "oldest_age_s": None,
            "uploading": [],
            "troubles": [],
        }

    def state_of(self, attr: Attr) -> str:
        if not stat.S_ISREG(attr.mode):
            return ""
        return DURABLE if attr.cached else REMOTE

    def digest_of(self, attr: Attr) -> str | None:
        digests = self._objects.digests(attr.ino, attr.version)
        return None if digests is None else digests.whole.hex()

    async def look_up(self, inos: Sequence[int]) -> None:
        """Does nothing: this mount knows the states of all files."""

    def copies_of(self, attr: Attr) -> dict[str, Any]:
        return {"store": DURABLE, "durable": True} if stat.S_ISREG(attr.mode) else {}

    async def do_drain(self, request: DrainRequest, job: Job) -> DrainAnswer:
        return DrainAnswer()

    async def do_unsaved(self, request: UnsavedRequest, job: Job) -> UnsavedAnswer:
        await walk(self._vfs, request.path)
        return UnsavedAnswer()

    async def do_wait(self, request: WaitRequest, job: Job) -> WaitAnswer:
        if request.until != "durable":
            raise Unsupported(NO_CLUSTER)
        await walk(self._vfs, request.path)
        return WaitAnswer()

    async def do_verify(self, request: VerifyRequest, job: Job) -> ProcessedFiles:
        """Checks all copies of files, or runs a restore drill from the object store."""
        if request.source == "peers":
            raise Unsupported(NO_CLUSTER)
        attr, _ = await walk(self._vfs, request.path)
        files = [file async for file in self._files(request.path, attr, list_store=True)]
        if not request.source:
            return await self._process_files(job, files, self._verifier.verify)
        digests = self._objects.digests
        expected = [
            ExpectedFile(
                key_of(path), file.size, file.version, digests=digests(file.ino, file.version)
            )
            for path, file in files
        ]
        return await RestoreDrillJob(job).read_store(self._store, key_of(request.path), expected)

    async def _refuse(self, request: Request[AnswerT], job: Job) -> AnswerT:
        raise Unsupported("this mount is read-only; use the mount that writes to the object store")

    do_policy = do_restore = do_retained = do_persist = _refuse


class _OnlyStored:
    """Implements fs.integrity.verifier.CopyStates for a mount that changes nothing."""

    def is_clean(self, ino: int) -> bool:
        return True

    def is_remote(self, ino: int) -> bool:
        return False
