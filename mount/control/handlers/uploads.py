"""Handlers of unsaved, wait, persist, policy, verify, drain, `ls --store` and restore.

Invariants:
- While a drain runs, rules do not delay uploads; they do again when the last drain ends or gives up. Files that a rule
  excludes are not uploaded by a drain.
- Only checkpoints that a rule retains are restored. Others may be about to be deleted from the store.
"""

from __future__ import annotations

import contextlib
import logging
import math
import posixpath
import stat
import time
from collections.abc import Callable
from functools import partial
from typing import Any, Protocol, TypeVar

import msgspec
import trio

from fs.cache.manager import CacheManager
from fs.checkpoints.names import ASIDE
from fs.errors import CkptfsError, FsError
from fs.integrity.object_check import ObjectCheck
from fs.integrity.restore_drill import ExpectedFile
from fs.integrity.scrubber import Scrubber
from fs.integrity.verifier import Verifier
from fs.metadata.bucket_entries import DIRECTORY_MODE
from fs.metadata.object_table import StoredObject
from fs.posix.vfs import Vfs
from fs.storage.base import StoreError
from fs.storage.object_metadata import name_of_part
from fs.storage.ownership import Ownership
from fs.threads import in_slices
from fs.types import PROVISIONAL, ROOT_INO, Attr, Change, Op
from fs.upload.durability import DURABLE, SKIPPED, Durable, Unsaved
from mount.control.handlers.aside import reserved_directory
from mount.control.handlers.files import FileCommands
from mount.control.handlers.restore_drill import RestoreDrillJob
from mount.control.interfaces import NO_CLUSTER
from mount.control.job import Job
from mount.control.owners import (
    has_own_objects,
    require_own,
    require_own_objects,
    require_reachable,
)
from mount.control.paths import PAGE_ENTRIES, key_of, walk
from mount.protocol.answers import (
    DrainAnswer,
    PersistAnswer,
    PolicyAnswer,
    ProcessedFiles,
    RemainingFiles,
    RestoreAnswer,
    RetainedAnswer,
    RetainedReport,
    StoreProgress,
    UnsavedAnswer,
    UnsavedReport,
    WaitAnswer,
)
from mount.protocol.errors import NoSuchFile, Unsupported
from mount.protocol.permissions import caller, visible
from mount.protocol.requests import (
    DrainRequest,
    PersistRequest,
    PolicyRequest,
    RestoreRequest,
    RetainedRequest,
    UnsavedRequest,
    VerifyRequest,
    WaitRequest,
)

log = logging.getLogger("ckptfs.tier")

MAX_LISTED = 20  # files, problems or uploads in an answer
DRAIN_RETRY_S = 2.0  # during a drain, failed uploads are retried this often
PAGE_ROWS = 256
POLL_S = 1.0
CONFIRM_S = 10.0  # the store gets this long to answer, even if the client's timeout is shorter
WRITERS_POLL_S = 0.1
MANIFEST_S = 3.0  # `wait` gives manifests, and the deletions that they allow, this long

_Remaining = TypeVar("_Remaining", bound=RemainingFiles)


class Unconfirmed(StoreError):
    """The object store does not confirm that it still has files; *answer* lists them.

    *unknown*: the errors by object key; {} without an answer.
    """

    def __init__(self, unknown: dict[str, StoreError]) -> None:
        text = "the object store does not confirm that it has the file"
        found = {key: str(error) for key, error in unknown.items()} or {"": "no answer"}
        unsaved = [
            UnsavedReport(key, 0, 0, "unconfirmed", f"{text}: {error}")
            for key, error in found.items()
        ]
        self.answer = WaitAnswer(unsaved[:MAX_LISTED], len(unsaved), timed_out=True)
        super().__init__(unsaved[0].reason)


class UploadOwner(Protocol):
    """What the handlers do differently on a single mount and in a cluster."""

    async def restore(self, parent: int, name: bytes) -> None:
        """Creates a name in a directory, and all names below it, from the object store."""

    def why_waiting(self) -> str:
        """Says why a change waits although no upload fails."""


class UploadCommands(FileCommands):
    """Handlers for a mount with an object store. *drain_s*: the default timeout of a drain."""

    def __init__(
        self,
        vfs: Vfs,
        cache: CacheManager,
        scrubber: Scrubber,
        *,
        durability: Durable,
        object_check: ObjectCheck,
        ownership: Ownership,
        verifier: Verifier,
        owner: UploadOwner,
        drain_s: float,
    ) -> None:
        super().__init__(vfs, cache, scrubber)
        self._durable = durability
        self._check = object_check
        self._ownership = ownership
        self._verifier = verifier
        self._owner = owner
        self._drain_s = drain_s
        self._drains = 0

    # status

    def status(self) -> dict[str, Any]:
        return (
            self.uploads()
            | self._cache_status()
            | {
                "tier": self._durable.transfer.store.describe(),
                "draining": self._durable.publisher.schedule.draining,
                "ledger_uploads": self._durable.transfer.multipart_table.count(),
            }
        )

    def uploads(self) -> dict[str, Any]:
        """Returns finished, running and waiting uploads. In a cluster, only the publishing node knows them all."""
        progress, now_ns = self._durable.progress(), time.time_ns()
        troubles, differences = self._durable.troubles(), self._durable.differences
        found = progress._asdict()
        oldest_ns = found.pop("oldest_ns")
        return found | {
            "oldest_age_s": None if oldest_ns is None else max(0, now_ns - oldest_ns) / 1e9,
            "uploading": [
                {"key": key, "sent_bytes": sent, "size_bytes": size}
                for key, sent, size in progress.uploading[:MAX_LISTED]
            ],
            "skipped_files": differences.skipped_files,
            "skipped_bytes": differences.skipped_bytes,
            "troubles": [
                each._asdict() | {"age_s": max(0, now_ns - each.since_ns) / 1e9}
                for each in troubles[:MAX_LISTED]
            ],
            "trouble_count": len(troubles),
            "missing_ram_bytes": self._durable.transfer.open_files.pins.given_up_bytes,
        }

    def progress(self, writing: str = "") -> StoreProgress:
        """Returns the progress of all uploads. *writing*: an open file that the command waits for."""
        return msgspec.convert(self.uploads() | {"writing": writing}, StoreProgress)

    def warnings(self) -> list[str]:
        lost = self._check.warnings(with_name=caller.get().is_manager)
        return [
            *self._ownership.warnings(),
            *lost,
            *filter(None, [self._durable.publisher.safe.problem]),
        ]

    def copies_of(self, attr: Attr) -> dict[str, Any]:
        store = self._durable.upload_state(attr) if self._durable.state_of(attr) else ""
        since_ns = self._durable.since_ns(attr) or 0
        return {"store": store, "durable": store == DURABLE, "since_ns": since_ns}

    # unsaved changes

    async def _key(self, path: bytes) -> str:
        """Returns the object key of an existing path that the caller may read."""
        await walk(self._vfs, path)
        return key_of(path)

    async def do_unsaved(self, request: UnsavedRequest, job: Job) -> UnsavedAnswer:
        """Returns a page of the changes that are not durable, in order. The first page includes files being written."""
        await walk(self._vfs, request.path)
        key = key_of(request.path + b"/" + request.name.partition(b"/")[0])
        await self._durable.differences.update()
        after = max(0, request.after_cookie)
        writing = [] if after else self.open_file_reports(key)
        page = await self._durable.unsaved_page(key, after, PAGE_ENTRIES)
        return UnsavedAnswer(
            unsaved=writing + [self._report(unsaved) for _, unsaved in page],
            next_cookie=page[-1][0] if len(page) == PAGE_ENTRIES else 0,
        )

    def _report(self, unsaved: Unsaved) -> UnsavedReport:
        reason = unsaved.reason
        troubles = self._durable.troubles() if not reason else []
        if troubles:
            reason = "queued behind another upload, which fails"
            if caller.get().is_manager:  # others may not see the name of that file
                reason = f"queued behind {troubles[0].key}: {troubles[0].reason}"
        return UnsavedReport(*unsaved[:4], reason or self._owner.why_waiting())

    def open_file_reports(self, key: str) -> list[UnsavedReport]:
        """Returns the files at or below a key that are open for writing on this node."""
        return [self._report(unsaved) for unsaved in self._durable.unsaved_written(key)]

    async def _summarize_unsaved(self, key: str, kind_of_answer: type[_Remaining]) -> _Remaining:
        """Counts the unsaved and the skipped files at or below a key, and lists the first of each."""
        listed: list[UnsavedReport] = []
        counts = {"unsaved": 0, "skipped": 0}
        seen: set[tuple[str, bool]] = set()  # a file can have several changes
        await self._durable.differences.update()
        found = list(self._durable.unsaved_written(key))
        after_seq = 0
        while True:
            for unsaved in found:
                is_skipped = unsaved.state == SKIPPED
                if (unsaved.key, is_skipped) in seen:
                    continue
                seen.add((unsaved.key, is_skipped))
                kind = "skipped" if is_skipped else "unsaved"
                counts[kind] += 1
                if counts[kind] <= MAX_LISTED:
                    listed.append(self._report(unsaved))
            await trio.lowlevel.checkpoint()
            page = await self._durable.unsaved_page(key, after_seq, PAGE_ROWS)
            if not page:
                return kind_of_answer(listed, counts["unsaved"], counts["skipped"])
            found = [unsaved for _, unsaved in page]
            after_seq = page[-1][0]

    async def do_policy(self, request: PolicyRequest, job: Job) -> PolicyAnswer:
        """Explains the policy for a path, which need not exist yet."""
        attr = None
        with contextlib.suppress(NoSuchFile, FsError):
            attr, _ = await walk(self._vfs, request.path)
        explanation = self._durable.explain_policy(key_of(request.path), attr)
        if attr is not None:
            explanation.override = self._durable.publisher.schedule.overrides.of(attr.ino) or ""
        return PolicyAnswer(explanation)

    # wait, persist, drain

    async def do_wait(self, request: WaitRequest, job: Job) -> WaitAnswer:
        """Waits until everything at or below a path is durable."""
        if request.until != "durable":
            raise Unsupported(NO_CLUSTER)
        key = await self._key(request.path)
        job.report(lambda: self.progress(self._first_open_file(key)))
        self._durable.publisher.retry_now()
        timeout_s = math.inf if request.timeout_s is None else max(0.0, request.timeout_s)
        deadline_s = trio.current_time() + timeout_s
        objects = self._durable.transfer.objects
        while True:
            is_saved = False
            awaited = self._durable.publisher.schedule.awaited
            awaited.append(key)
            try:
                with trio.move_on_at(deadline_s):
                    is_saved = await self._wait_durable(key)
            finally:
                awaited.remove(key)
            if not is_saved:
                answer = await self._summarize_unsaved(key, WaitAnswer)
                answer.timed_out = not answer.skipped_count
                return answer
            with trio.move_on_after(MANIFEST_S):
                await self._durable.publisher.wait_until(lambda: self._durable.is_settled(key))
            try:
                missing = await self.missing(lambda: objects.at_or_below(key), deadline_s)
            except Unconfirmed as error:
                return error.answer
            if lost := self._check.lost(missing):
                text = "lost: neither the object store nor a live node has it"
                raise StoreError(f"{visible(lost[0], self._vfs.index, 'key')}: {text}")
            if not missing:
                return WaitAnswer()
            await trio.sleep(WRITERS_POLL_S)  # in a cluster, the publishing node queues them again

    async def missing(
        self, objects: Callable[[], list[StoredObject]], deadline_s: float
    ) -> set[str]:
        """Returns the keys of those *objects* that the store lacks. They are uploaded again if a node has the contents.

        Raises Unconfirmed if the store does not answer.
        """
        while True:
            checked = None
            with trio.move_on_at(max(deadline_s, trio.current_time() + CONFIRM_S)):
                checked = await self._check.check(objects())
            if checked is not None and not checked.unknown:
                return checked.missing
            if trio.current_time() >= deadline_s:
                raise Unconfirmed({} if checked is None else checked.unknown)
            await trio.sleep(POLL_S)

    async def _wait_durable(self, key: str) -> bool:
        """Waits until everything at or below a key is durable; returns False if a rule excludes a part of it."""
        while not await self._durable.has_skipped(key):
            with trio.move_on_after(POLL_S):
                await self._durable.publisher.wait_until(lambda: self._durable.is_saved(key))
                if not self._first_open_file(key):
                    return True
                await trio.sleep(WRITERS_POLL_S)
        return False

    def _first_open_file(self, key: str) -> str:
        """Returns a file at or below *key* that is open for writing, or ""."""
        return next((each.key for each in self._durable.unsaved_written(key)), "")

    async def do_persist(self, request: PersistRequest, job: Job) -> PersistAnswer:
        """Uploads everything at or below a path, whatever the rules say."""
        key = await self._key(request.path)
        self._durable.publisher.retry_now()
        if caller.get().is_manager:
            return PersistAnswer(await self._durable.persist(key))
        await self._own_files(request.path)
        keys = await self._own_changes(key)
        await self._durable.publisher.force(keys)
        return PersistAnswer(len(keys))

    async def _own_changes(self, key: str) -> list[str]:
        """Returns the caller's keys to upload at or below a key.

        Raises Denied if one is of a checkpoint with a file of another user: checkpoints are uploaded as a whole.
        """
        differences, uid = self._durable.differences, caller.get().uid
        await differences.update()
        own = [
            change
            async for change in differences.below(key)
            if change.new is not None and change.new.attr.uid == uid
        ]
        checkpoints = {change.checkpoint for change in own} - {""}
        async for change in differences.below(""):
            if change.checkpoint in checkpoints and change.new and not change.key.endswith("/"):
                require_own(change.new.attr.uid)
        return [change.key for change in own]

    async def do_drain(self, request: DrainRequest, job: Job) -> DrainAnswer:
        """Uploads everything that rules allow, without the delays that they ask for."""
        timeout_s = self._drain_s if request.timeout_s is None else max(0.0, request.timeout_s)
        job.report(self.progress)
        await self._vfs.unclosed.flush_logs()
        deadline_s = trio.current_time() + timeout_s
        drained = await self._drain_until(deadline_s)
        objects = self._durable.transfer.objects
        if drained and request.confirm and await self.missing(objects.all, deadline_s):
            drained = await self._drain_until(deadline_s)
        answer = await self._summarize_unsaved("", DrainAnswer)
        answer.skipped_files = self._durable.differences.skipped_files
        answer.skipped_bytes = self._durable.differences.skipped_bytes
        answer.timed_out = not drained
        return answer

    async def on_preemption(self, is_preempted: bool) -> None:
        """Uploads without delays from a preemption notice until its withdrawal (mount.node.preemption)."""
        log.warning("preemption notice%s", ": uploading at once" if is_preempted else " withdrawn")
        publisher = self._durable.publisher
        self._drains += 1 if is_preempted else -1
        publisher.schedule.draining = self._drains > 0
        publisher.reconsider()
        publisher.retry_now()

    async def _drain_until(self, deadline_s: float) -> bool:
        """Uploads until everything that rules allow is durable; returns whether it is."""
        publisher = self._durable.publisher
        is_done = publisher.is_idle
        self._drains += 1
        publisher.schedule.draining = True
        try:
            with trio.move_on_at(deadline_s):
                while not is_done():
                    publisher.retry_now()
                    with trio.move_on_after(DRAIN_RETRY_S):
                        await publisher.wait_until(is_done)
        finally:
            self._drains -= 1
            publisher.schedule.draining = self._drains > 0
            publisher.reconsider()
        return is_done()

    # checkpoints that only the object store has

    async def do_retained(self, request: RetainedRequest, job: Job) -> RetainedAnswer:
        """Returns the retained checkpoints at or below a path. Users see only their own."""
        key, index, differences = key_of(request.path), self._vfs.index, self._durable.differences
        require_reachable(index, key)
        await differences.update()
        found = await differences.retention.checkpoints(key, partial(has_own_objects, index))
        return RetainedAnswer([RetainedReport(*each) for each in found])

    async def do_restore(self, request: RestoreRequest, job: Job) -> RestoreAnswer:
        """Restores a deleted path, or its missing files, and the missing directories above it."""
        key, transfer = key_of(request.path), self._durable.transfer
        differences = self._durable.differences
        require_reachable(self._vfs.index, key)
        await differences.update()
        has_path = transfer.paths.find(key) is not None
        found = in_slices(transfer.objects.at_or_below(key))
        objects = [each async for each in found if transfer.paths.find(each.key) is None]
        if has_path and not objects:
            raise CkptfsError("exists already")
        if not key or not objects:
            raise CkptfsError("neither the mount nor the object store has it")
        require_own_objects(self._vfs.index, objects)
        if differences.count(key):
            raise CkptfsError("it is being changed in the object store; try again")
        checked = await self._check.check(objects)
        if checked.missing or checked.unknown:
            error = next(iter(checked.unknown.values()), "it was deleted or replaced there")
            raise CkptfsError(f"the object store does not have all of it: {error}")
        require_own_objects(self._vfs.index, objects)  # the directories may have changed
        directory, name = posixpath.split(key)
        parent = await self._restore_directory(directory)
        is_displaced = differences.retention.taken_directory(objects[0]) is not None
        if is_displaced or (transfer.paths.find(key) is not None) != has_path:
            raise CkptfsError("its directory was changed in the meantime; try again")
        require_reachable(self._vfs.index, key)
        await self._owner.restore(parent.ino, name_of_part(name))
        files = [found for found in objects if not found.key.endswith("/")]
        return RestoreAnswer(len(files), sum(each.size for each in files))

    async def _restore_directory(self, path: str) -> Attr:
        """Returns a directory. If it is missing, creates it with the owner and mode that its object has."""
        vfs = self._vfs
        if not path:
            return vfs.getattr(ROOT_INO)
        if path == ASIDE:
            return await reserved_directory(vfs)
        above, name = posixpath.split(path)
        parent = await self._restore_directory(above)
        if (attr := await vfs.lookup(parent.ino, name_of_part(name))) is None:
            op, mode = self._access_of_deleted(path)
            attr = await vfs.mkdir(parent.ino, name_of_part(name), stat.S_IRWXU, op)
            attr = await vfs.setattr(attr.ino, Change(mode=mode, gid=op.gid), op)
        if not stat.S_ISDIR(attr.mode):
            raise CkptfsError(f"{path} is no longer a directory; rename it, and try again")
        return attr

    def _access_of_deleted(self, path: str) -> tuple[Op, int]:
        """Returns the owner and the mode for a directory that returns."""
        objects, root, user = (
            self._durable.transfer.objects,
            self._vfs.getattr(ROOT_INO),
            caller.get(),
        )
        model = objects.get(path + "/")
        if model is not None and stat.S_ISDIR(model.mode) and model.version != PROVISIONAL:
            return Op(model.uid, model.gid), model.mode
        # earlier releases deleted the objects of users' directories too
        is_own = not user.is_manager and not objects.inodes_of_others(path, user.uid)
        return Op(user.uid if is_own else root.uid, root.gid), DIRECTORY_MODE

    # verify

    async def do_verify(self, request: VerifyRequest, job: Job) -> ProcessedFiles:
        """Checks all copies of files, or runs a restore drill from the object store."""
        if request.source == "peers":
            raise Unsupported(NO_CLUSTER)
        attr, _ = await walk(self._vfs, request.path)
        files = self._files(request.path, attr, list_store=not request.source)
        found = [each async for each in files]
        if not request.source:
            for start in range(0, len(found), PAGE_ROWS):
                some = [each.ino for _, each in found[start : start + PAGE_ROWS]]
                await self._vfs.virtual_xattrs.look_up(some)
            return await self._process_files(job, found, self._verifier.verify)
        digests, store = self._durable.transfer.objects.digests, self._durable.transfer.store
        wanted = [
            ExpectedFile(
                key_of(path), each.size, each.version, digests=digests(each.ino, each.version)
            )
            for path, each in found
        ]
        return await RestoreDrillJob(job).read_store(store, key_of(request.path), wanted)
