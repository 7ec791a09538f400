"""Reports which files are uploaded, waits for uploads, and starts them on request.

Invariant: the answers come from the differences between the filesystem and the object store, so they are the same after
the worker was killed.
"""

import errno
import logging
import stat
import time
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import trio

from fs.errors import FsError
from fs.metadata.sidecars import JOURNAL
from fs.policy.explain import Explanation, explain
from fs.policy.rules import PersistMode
from fs.policy.series import UploadAction, UploadDecision
from fs.storage.base import lacks_space
from fs.storage.retry import UploadProblem
from fs.threads import SLICE_S, in_slices
from fs.types import Attr
from replicator.writeback.context import TransferContext
from replicator.writeback.cutting.cut_order import BEING_WRITTEN
from replicator.writeback.planning.differences import Difference
from replicator.writeback.publisher import Publisher, UploadProgress

# states of a file, as users see them
WRITING, LOCAL, UPLOADING, HELD, SKIPPED = "writing", "local", "uploading", "held", "skipped"
DURABLE, REMOTE = "durable", "remote"
POLL_S = 0.5

log = logging.getLogger("ckptfs.upload")


class Unsaved(NamedTuple):
    """A change that is not in the object store yet. *reason* is empty if nothing prevents its upload."""

    key: str
    size: int
    since_ns: int
    state: str
    reason: str


class Durable:
    """Reports the state of the uploads of *publisher*.

    *refused_s*: how long the object store may refuse an upload before fsync(2) fails.
    """

    def __init__(
        self, transfer: TransferContext, publisher: Publisher, *, refused_s: float = 60.0
    ) -> None:
        self.refused_s = refused_s
        self.transfer = transfer
        self.publisher = publisher
        self.differences = publisher.differences

    # states

    def state_of(self, attr: Attr) -> str:
        """Returns the state in one word; "" for an inode without contents.

        writing: open for writing. local: in memory only. uploading: being uploaded. held: a rule delays the upload.
        skipped: a rule excludes it. durable: in memory and in the object store. remote: in the object store only.
        """
        if not stat.S_ISREG(attr.mode):
            return ""
        if not attr.cached:
            return REMOTE
        return (
            WRITING if self.transfer.open_files.has_writers(attr.ino) else self.upload_state(attr)
        )

    def upload_state(self, attr: Attr) -> str:
        """Returns the state of the upload of a regular file, whether or not this node has its contents."""
        if self.transfer.open_files.has_writers(attr.ino):
            return LOCAL
        if not self.differences.is_examined(attr.ino):
            self.differences.update_slice(SLICE_S)
        pending = [
            found
            for found in self.differences.of(attr.ino)
            if found.new is not None and found.new.attr.ino == attr.ino
        ]
        if not pending and self.differences.is_examined(attr.ino):
            is_durable = self.transfer.objects.is_durable(attr.ino, attr.version)
            return DURABLE if is_durable else LOCAL
        states = {self._state_of(found) for found in pending}
        return next(
            (state for state in (UPLOADING, HELD, LOCAL, SKIPPED) if state in states), LOCAL
        )

    def _state_of(self, found: Difference) -> str:
        if self.publisher.is_uploading(found):
            return UPLOADING
        states = {UploadAction.UPLOAD: LOCAL, UploadAction.HOLD: HELD, UploadAction.SKIP: SKIPPED}
        decision = self._decision(found)
        # a round that began just before the file was closed can last for a whole outage
        return LOCAL if decision == BEING_WRITTEN else states[decision.action]

    def _decision(self, found: Difference) -> UploadDecision:
        known = self.differences.decisions.get(found.key)
        return known or self.publisher.schedule.decide(found, self.transfer.now_ns())

    async def look_up(self, inos: Sequence[int]) -> None:
        """Does nothing: this mount knows the states of all files."""

    def digest_of(self, attr: Attr) -> str | None:
        """Returns the XXH3-128 of the current version in hex, if it is known."""
        digests = self.transfer.objects.digests(attr.ino, attr.version)
        return None if digests is None else digests.whole.hex()

    def since_ns(self, attr: Attr) -> int | None:
        """Returns since when the oldest change of a file waits; None: nothing waits."""
        return min((found.since_ns for found in self.differences.of(attr.ino)), default=None)

    def explain_policy(self, key: str, attr: Attr | None) -> Explanation:
        """Explains the effect of the rules on a path. *attr*: its attributes, if it exists."""
        explanation = explain(key, *self.publisher.schedule.place(key))
        if attr is not None:
            explanation.state = self.state_of(attr)
            found = self.differences.at(key + "/" if stat.S_ISDIR(attr.mode) else key)
            explanation.now = "" if found is None else self._reason(found)
        return explanation

    # all files

    def progress(self, prefix: str = "") -> UploadProgress:
        """Returns the progress of all uploads, without files that rules exclude.

        With *prefix*, only changes at or below that path count as pending or uploading.
        """
        progress = self.publisher.progress()
        if not prefix:
            return progress
        return progress._replace(
            pending_objects=self.differences.count(prefix),
            pending_bytes=self.differences.size_bytes(prefix),
            uploading=[upload for upload in progress.uploading if _is_below(upload[0], prefix)],
        )

    def troubles(self) -> list[UploadProblem]:
        """Returns the failing requests, first those that the store refuses, and of each kind the oldest first."""
        problems = self.transfer.caller.troubles.values()
        return sorted(problems, key=lambda problem: (not problem.permanent, problem.since_ns))

    def unsaved_written(self, prefix: str) -> Iterator[Unsaved]:
        """Yields the files at or below a path that are open for writing."""
        transfer = self.transfer
        for ino in sorted(transfer.open_files.writing_inodes()):
            attr = transfer.index.attr(ino)
            for key in transfer.paths.keys(ino) if attr is not None else ():
                if attr is not None and _is_below(key, prefix):
                    size = transfer.open_files.observe(attr).size if attr.cached else attr.size
                    yield Unsaved(key, size, attr.mtime_ns, WRITING, "it is open for writing")

    async def unsaved_page(self, prefix: str, after: int, limit: int) -> list[tuple[int, Unsaved]]:
        """Returns up to *limit* changes at or below a path that are not uploaded, with their numbers.

        *after*: the last number of the previous page.
        """
        found = await self.differences.page(prefix, after, limit)
        return [(each.number, self._unsaved(each)) async for each in in_slices(found)]

    def _unsaved(self, found: Difference) -> Unsaved:
        state, reason = self._state_of(found), self._reason(found)
        return Unsaved(found.key, found.size, found.since_ns, state, reason)

    def _reason(self, found: Difference) -> str:
        problem = self.transfer.caller.troubles.get(found.key)
        if problem is not None:
            return problem.reason
        is_uncut = found.unit in self.publisher.schedule.uncut
        return self._decision(found).reason or ("its job may still be saving" if is_uncut else "")

    # waiting

    def is_saved(self, prefix: str) -> bool:
        """Returns whether the object store has everything at or below a path, except files that are being written."""
        return self.differences.is_current and not self.differences.count(prefix)

    def is_settled(self, prefix: str) -> bool:
        """Like `is_saved`, and the manifests are written as well."""
        return self.is_saved(prefix) and self.differences.book.is_settled(prefix)

    async def has_skipped(self, prefix: str) -> bool:
        """Returns whether rules keep something at or below a path out of the object store."""
        if not self.differences.count_skipped(prefix):
            return False
        # a user may have changed that since the last plan
        schedule, now_ns = self.publisher.schedule, self.transfer.now_ns()
        actions = {
            schedule.decide(each, now_ns).action async for each in self.differences.below(prefix)
        }
        return UploadAction.SKIP in actions

    async def persist(self, prefix: str, *, spares_saves: bool = False) -> int:
        """Uploads everything at or below a path, whatever the rules say. Returns the number of changes.

        *spares_saves*: does nothing while stored weights in the same unit are deleted or replaced.
        """
        await self.differences.update()
        changes = [found async for found in self.differences.below(prefix)]
        units = {found.unit for found in changes}
        async for found in in_slices(self.differences if spares_saves else ()):
            if found.unit in units and found.old is not None and found.old.is_data:
                return 0
        keys = [found.key for found in changes]
        await self.publisher.force(keys)
        return len(keys)

    def set_override(self, ino: int, value: bytes | None) -> None:
        """Notes that user.ckptfs.persist was set, or removed (*value* is None)."""
        self.publisher.reconsider()

    async def until_durable(self, ino: int) -> None:
        """Returns when the object store has the current version of a file under its names, or the file is deleted.

        Raises FsError if the store has refused the upload, or was full, for `refused_s`. The upload is tried again.
        """
        attr = self.transfer.index.attr(ino)
        version = attr.version if attr is not None else 0
        await self.differences.update()
        if self._is_uploaded_or_deleted(ino, version):
            return
        self.publisher.retry_now()
        with self.publisher.syncing(ino):
            while not self._is_uploaded_or_deleted(ino, version):
                await self.differences.update()
                own = [found for found in self.differences.of(ino) if found.new]
                if keys := [one.key for one in own + self._journals(ino) if not one.forced]:
                    await self.publisher.force(keys)
                if self._names_skipped_files(ino):
                    return
                self._raise_refused(set(self.transfer.paths.keys(ino)))
                with trio.move_on_after(POLL_S):
                    await self.publisher.wait_until(
                        lambda: self._is_uploaded_or_deleted(ino, version)
                    )

    def _names_skipped_files(self, ino: int) -> bool:
        """Returns whether a file is a pointer that stays out of the store, because a rule keeps its checkpoint out."""
        schedule = self.publisher.schedule
        named = (key for pointer in self.differences.of(ino) for key in pointer.new_names)
        rules = (schedule.place(key)[0] for key in named if self.differences.count(key))
        is_kept_out = any(rule.persist.mode is not PersistMode.ALWAYS for rule in rules)
        return is_kept_out and not schedule.waits_for_durable(ino)

    def _is_uploaded_or_deleted(self, ino: int, version: int) -> bool:
        attr = self.transfer.index.attr(ino)
        if attr is None or not attr.nlink:
            return True
        if not stat.S_ISREG(attr.mode):  # a directory of another program may have no object
            return self.differences.is_examined(ino) and not self.differences.of(ino)
        stored = {one.key for one in self.transfer.objects.of(ino) if one.version >= version}
        keys = self.transfer.paths.keys(ino)
        return bool(stored) and stored.issuperset(keys) and not self._journals(ino)

    def _journals(self, ino: int) -> list[Difference]:
        """Returns the pending deletions of a database's journal, which would undo its last commit."""
        keys = (key + JOURNAL.decode() for key in self.transfer.paths.keys(ino))
        return [found for found in map(self.differences.at, keys) if found and found.new is None]

    def _raise_refused(self, keys: set[str]) -> None:
        since_ns = time.time_ns() - int(self.refused_s * 1e9)
        for problem in self.troubles():
            if problem.since_ns > since_ns:
                continue
            # A round that waits for room holds up all its files.
            is_full, is_own = lacks_space(problem.reason), problem.key.rstrip("/") in keys
            if (is_own and problem.permanent) or (is_full and (is_own or not problem.permanent)):
                code, text = (
                    errno.ENOSPC if is_full else errno.EIO,
                    f"{problem.key}: {problem.reason}",
                )
                log.error("fsync fails with %s: %s", errno.errorcode[code], text)
                raise FsError(code, text)


def _is_below(key: str, prefix: str) -> bool:
    return not prefix or key == prefix or key.startswith(prefix.rstrip("/") + "/")
