"""Publishes the filesystem to the object store, from one cut to the next.

Invariants:
- Each unit has its own rounds, side by side. The mount of a job is one unit. Otherwise each top-level directory is one,
  and so is everything at the top, unless they are joined (replicator.writeback.cutting.scopes).
- Units take turns at the slots for requests (fs.fair_limiter).
- A cut is published as a whole, even if the files change meanwhile. After an error or a crash, the next round starts
  from a new one.
- A file that a user or a rule with `fsync` waits for does not wait for a round, if no pointer can name it. Nor does a
  log in a directory store, or a synced output. Any other synced file must not pass the files before it.
"""

import contextlib
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import NamedTuple

import trio

from fs.checkpoints.kinds import LOG, kind_of
from fs.fair_limiter import FairLimiter, Run, current_run
from fs.metadata.paths import paths_above
from fs.policy.series import UploadAction
from fs.storage.base import SPARE, as_directory
from fs.storage.retry import KeyRefused
from fs.threads import in_slices
from fs.types import Attr
from replicator.saves.keeper import Keeper
from replicator.saves.site import Names, Site
from replicator.writeback.context import CutOutdated, TransferContext
from replicator.writeback.cutting.closed_versions import ClosedVersions
from replicator.writeback.cutting.cuts import Cuts
from replicator.writeback.cutting.cutter import Cutter
from replicator.writeback.cutting.open_outputs import CutSnapshots, OpenOutputs
from replicator.writeback.cutting.scopes import Scopes
from replicator.writeback.manifests.store_side import SafeStore
from replicator.writeback.multipart_table import UploadEntry
from replicator.writeback.planning.deletions import EarlyDeletions
from replicator.writeback.planning.differences import Difference
from replicator.writeback.planning.planner import Planner
from replicator.writeback.planning.scheduler import Schedule
from replicator.writeback.recording import Recorder
from replicator.writeback.round import run_round
from replicator.writeback.single_file import SingleFile
from replicator.writeback.staging.contents import CutContents
from replicator.writeback.staging.parts import Parts, Sending
from replicator.writeback.staging.stager import Stager
from replicator.writeback.switching.objects import ObjectChanges
from replicator.writeback.switching.spare_copies import SpareCopies
from replicator.writeback.switching.switch import Switch
from replicator.writeback.switching.trashing import Trashing
from replicator.writeback.transfer.copied_uploads import CopiedUploads
from replicator.writeback.transfer.directory_times import copy_times
from replicator.writeback.transfer.inheritance import Inheritance
from replicator.writeback.transfer.multipart import AbandonedUploads, MultipartUpload
from replicator.writeback.transfer.object_writer import ObjectWriter
from replicator.writeback.transfer.remains import Remains
from replicator.writeback.transfer.running_uploads import RunningUploads
from replicator.writeback.transfer.temporary_objects import TemporaryObjects
from replicator.writeback.transfer.unsure_keys import UnsureKeys

_Writers = tuple[CutContents, Parts, SpareCopies, ObjectChanges]
log = logging.getLogger("ckptfs.upload")

SETTLE_S = 0.02  # changes that come together are published together
REVIEW_S = 1.0  # rules depend on the time
REVIEWS_PER_S = 2000  # differences that wait, and are planned again
URGENT_UPLOADS = 4
MISSED_ROUNDS = 3  # then a synced file goes alone; the first rounds may only prepare a cut
BUSY_S = 0.5  # a round that takes longer lets some deletions pass it
EARLY = "/deletions"  # in place of a unit
LOG_PATIENCE_S = 10.0  # with a round that is busy with a checkpoint


class UploadProgress(NamedTuple):
    """The state of all uploads. *oldest_ns*: since when the oldest change waits, or None."""

    pending_objects: int
    pending_bytes: int
    oldest_ns: int | None
    written_objects: int
    written_bytes: int
    uploading: list[tuple[str, int, int]]  # key, sent bytes, size
    retries: int
    aborted_uploads: int


class Publisher:
    """Publishes according to *schedule*, and runs the keeper of *names* and *site*. `run` must be running."""

    def __init__(
        self, transfer: TransferContext, schedule: Schedule, names: Names, site: Site
    ) -> None:
        self.differences = schedule.differences
        self.schedule = schedule
        self.transfer = transfer
        self.uploads = RunningUploads(transfer, self.start_task)
        self.writer = ObjectWriter(transfer, schedule.differences, self.uploads)
        self.copied = CopiedUploads(transfer)
        self.inheritance = Inheritance(transfer, self.writer)
        self.safe = SafeStore(transfer, schedule, names, self.reconsider)
        self.keeper = Keeper(schedule.book, names, site, self.safe)
        self.cuts = Cuts(transfer, schedule, site)
        self.differences.on_change = self.cuts.note
        self.outputs = OpenOutputs(transfer, schedule, site, self.writer)
        self.closed = ClosedVersions(transfer)
        self.differences.on_difference = self.closed.note
        self.differences.has_lost_writer = self._has_lost_writer
        self.scopes = Scopes(transfer, self.differences, self.cuts, site, self._has_snapshot)
        self.deletions = EarlyDeletions(transfer, schedule)
        self.remains = Remains(transfer)
        self.unmovable: set[str] = set()  # directories that change file by file
        self.claimed: dict[str, trio.Event] = {}  # keys that are uploaded beside a round
        self.synced: Counter[int] = Counter()  # the fsyncs that wait for each inode
        self._missed: Counter[int] = Counter()  # the rounds that have ended meanwhile
        self.sending: dict[tuple[int, int], Sending] = {}  # versions, in a directory store
        self._is_directory = as_directory(transfer.store) is not None
        self._unsure = UnsureKeys(transfer, self.differences, self.writer, self.safe, self.claimed)
        self._planner = Planner(
            transfer, schedule, self.differences, self.inheritance.waits_for_directory
        )
        self.extra_steps = FairLimiter(int(transfer.caller.limiter.total_tokens) - 1)
        self._abandoned = AbandonedUploads(transfer, self._is_wanted)
        self._aborting = trio.Lock()
        self._swept: set[int] = set()  # the entries of uploads at which a drain has looked
        self._is_touching = False
        self._rounds: dict[str, float] = {}  # unit -> when its round began
        self._oldest_ns: dict[str, int | None] = {}  # unit -> since when its oldest change waits
        self._reviews: dict[str, tuple[int, float]] = {}  # unit -> its changes so far, next review
        self._wakeup = trio.Event()
        self._progress = trio.Event()
        self.nursery: trio.Nursery | None = None

    # events

    def wake(self) -> None:
        """Looks for new changes now."""
        self._wakeup.set()

    def reconsider(self) -> None:
        """Plans all waiting differences again, because rules or memory have changed."""
        self._reviews.clear()
        self.wake()

    def review(self, key: str) -> None:
        """Plans the unit of a key again."""
        self._reviews.pop(self.differences.unit_of(key), None)
        self.wake()

    def retry_now(self) -> None:
        """Retries failed requests now, and the uploads that were given up for lack of a copy."""
        self.differences.recall(self._has_copy)
        self.transfer.caller.retry_now()
        if self.transfer.caller.troubles:
            self._reviews.clear()
        self.wake()

    def _has_lost_writer(self, attr: Attr) -> bool:
        return self.transfer.remote is not None and self.transfer.remote.has_lost_writer(attr)

    def _has_copy(self, attr: Attr) -> bool:
        remote = self.transfer.remote
        return bool(attr.cached) or (remote is not None and remote.has_version(attr))

    async def force(self, keys: list[str]) -> None:
        """Uploads these differences, whatever the rules say."""
        checkpoints = await self.differences.force(keys)
        with self.transfer.index.transaction():
            for key in checkpoints.values():
                self.schedule.choose(key, self.transfer.now_ns())
        self.reconsider()

    @contextlib.contextmanager
    def syncing(self, ino: int) -> Iterator[None]:
        """Surrounds the wait of an fsync(2) for a file."""
        self.synced[ino] += 1
        try:
            yield
        finally:
            self.synced -= Counter([ino])
            self._missed.pop(ino, None)

    def report_progress(self) -> None:
        """Wakes the tasks that wait for uploads."""
        self._progress.set()
        self._progress = trio.Event()

    async def next_progress(self) -> None:
        await self._progress.wait()

    async def wait_until(self, condition: Callable[[], bool]) -> None:
        """Returns when *condition* holds. It is called after each change."""
        while not condition():
            await self._progress.wait()

    # the main loop

    async def run(self) -> None:
        """Publishes until cancelled."""
        self._is_touching = False
        self._rounds.clear()
        self.uploads.clear()
        self.claimed.clear()
        self.deletions.clear()
        self.writer.trash.begin()
        self._reviews.clear()
        self.schedule.uploading.clear()
        try:
            async with trio.open_nursery() as self.nursery:
                promises = self.differences.retention.promises
                self.nursery.start_soon(promises.run, self.transfer, self.reconsider)
                await self.nursery.start(self.keeper.run)
                if not self.schedule.book.has_followed:
                    await self.remains.remove_parts()
                self.start_task(
                    partial(self.remains.list_uploads, not self.schedule.book.has_followed)
                )
                self.remains.has_intents = True
                await self._guarded(self._recheck_spares)
                self.nursery.start_soon(self._delete_early)
                self.nursery.start_soon(self._sweep)
                self.nursery.start_soon(self._end_early_uploads)
                self.nursery.start_soon(self._follow_keeper)
                if self._is_directory:
                    self.nursery.start_soon(self._copy_times)
                self.nursery.start_soon(self._tidy_in_drains)
                await self._loop()
        finally:
            self.nursery = None

    async def _recheck_spares(self) -> None:
        """Finds spare objects that were released just before a crash."""
        with self.transfer.index.transaction():
            self.differences.recheck(*(each.ino for each in self.transfer.objects.below(SPARE)))

    async def _follow_keeper(self) -> None:
        while True:
            await self.schedule.book.progress.next.wait()
            self.report_progress()

    async def _copy_times(self) -> None:
        """Passes on the times that programs set on directories, as `cp -a` does at its end."""
        touched = self.differences.touched
        while True:
            await self.wait_until(lambda: bool(touched) and self.transfer.may_commit())
            self._is_touching = True
            while touched:
                await self._guarded(partial(copy_times, self.transfer, touched.pop()))
            self._is_touching = False
            self.report_progress()

    def is_idle(self) -> bool:
        """Returns whether the store has everything that the rules allow."""
        if self.remains.running or not self._has_published_all():
            return False
        return not (self.schedule.draining and self._has_remains())

    def _has_remains(self) -> bool:
        """Returns whether a drain has yet to look for spare objects, or at unfinished uploads."""
        if self.transfer.caller.troubles:
            return False
        return self.remains.has_spares or not self._swept.issuperset(
            self.transfer.multipart_table.ids()
        )

    def _has_published_all(self) -> bool:
        differences = self.differences
        if not all(map(self.transfer.holds, differences.retention.being_read)):
            return False  # a spare object is about to be deleted
        if self._is_touching or (self._is_directory and differences.touched):
            return False
        is_uploaded = differences.is_current and differences.count() == differences.count_skipped()
        if is_uploaded and self.transfer.caller.troubles:
            return not self.safe.units()  # a mark of an unfinished series is not worth waiting for
        return is_uploaded and self.schedule.book.is_settled("")

    async def _loop(self) -> None:
        while True:
            await self._guarded(self.differences.update)
            await self._guarded(self._start_rounds)
            self._forget_reviews()
            self.unmovable -= {
                key for key in self.unmovable if not self.differences.is_changing(key)
            }
            if not self._is_directory:
                self.differences.touched.clear()
            self.report_progress()
            with trio.move_on_after(REVIEW_S):
                await self._wakeup.wait()
            await trio.sleep(SETTLE_S)
            self._wakeup = trio.Event()

    async def _guarded[T](self, step: Callable[[], Awaitable[T]]) -> T | None:
        """Returns the result of a step. An error (a full database, a bug) must not end the worker of the mount."""
        try:
            return await step()
        except Exception:
            log.exception("uploading to the store failed; trying again")
            await trio.sleep(REVIEW_S)
            return None

    async def _sweep(self) -> None:
        while True:
            await self._abort_unused()
            await self._guarded(self._recall_dismissed)
            await self._guarded(self.remains.remove_intents)
            self.scopes.divide_idle(self._rounds)
            self.cuts.forget_removed()
            self.writer.trash.review_if_due(self.start_task)
            self.closed.forget(self.differences.is_pending)
            if self.differences.retention.being_read:
                await self._guarded(self._release_spares)
            await trio.sleep(REVIEW_S)

    async def _tidy_in_drains(self) -> None:
        while True:
            await self.wait_until(
                lambda: self.schedule.draining and self._has_published_all() and self._has_remains()
            )
            entries = set(self.transfer.multipart_table.ids())
            self.uploads.end_early(self._is_due_early)
            await self._abort_unused()
            if self.remains.has_spares:
                await self._guarded(self.remains.remove_spares)
            self._swept = entries
            self.report_progress()

    async def _abort_unused(self) -> None:
        async with self._aborting:
            in_use = {upload.entry_id for upload in self.uploads} | self.writer.copies
            in_use |= {entry_id for entry_id, _ in self.copied.in_use}
            await self._guarded(partial(self._abandoned.sweep, in_use))

    async def _delete_early(self) -> None:
        async def delete() -> None:
            if self.deletions.release_replaced():
                await self.differences.update()
                self.wake()
            early_s = trio.current_time() - BUSY_S
            busy = [unit for unit, began_s in self._rounds.items() if began_s < early_s]
            if not self.schedule.book.restoring and (changes := await self.deletions.find(busy)):
                *_, objects = self._new_writers(EARLY)
                with contextlib.suppress(CutOutdated, KeyRefused):
                    await objects.publish(await self._planner.plan(changes, {}))

        while True:
            await self.wait_until(lambda: self.deletions.may_be_due(self._rounds.keys()))
            await trio.sleep(BUSY_S)
            await self._guarded(delete)

    async def _recall_dismissed(self) -> None:
        self.differences.recall(self._has_copy)

    async def _release_spares(self) -> None:
        """Reconsiders the spare objects whose last reader has ended."""
        being_read = self.differences.retention.being_read
        if unused := {key for key in being_read if not self.transfer.holds(key)}:
            await self._recheck_spares()
            being_read -= unused
            self.wake()

    def _is_due_early(self, upload: MultipartUpload) -> bool:
        is_held = upload.key in self.differences.decisions
        return not is_held and self._is_pending(upload.key, upload.attr.ino, upload.attr.version)

    async def _end_early_uploads(self) -> None:
        while True:
            await trio.sleep(REVIEW_S)
            self.uploads.end_early(self._is_due_early)

    def _is_wanted(self, entry: UploadEntry) -> bool:
        """Returns whether an interrupted upload may be continued."""
        is_unknown = bool(entry.ino) and not self.differences.is_examined(entry.ino)
        return is_unknown or self._is_pending(entry.key, entry.ino, entry.version)

    def _is_pending(self, key: str, ino: int, version: int) -> bool:
        """Returns whether a version is still to be uploaded under a key."""
        found = self.differences.at(key)
        if found and found.new and (found.new.attr.ino, found.new.attr.version) == (ino, version):
            return True
        # a target is uploaded also after its deletion
        is_kept = self.schedule.book.is_kept(self.transfer.index.version_id(ino, version))
        return bool(ino) and is_kept and not self.transfer.objects.is_durable(ino, version)

    # when to plan

    def _is_due(self, unit: str) -> bool:
        """Returns whether a unit is to be planned now: after a change, or after a time if all of it waits."""
        changes = self.differences.changes[unit]
        now_s = trio.current_time()
        known, at_s = self._reviews.get(unit, (-1, 0.0))
        if changes == known and now_s < at_s:
            return False
        waiting = len(self.differences.units.get(unit, ()))
        self._reviews[unit] = changes, now_s + REVIEW_S + waiting / REVIEWS_PER_S
        return True

    def _forget_reviews(self) -> None:
        """Forgets the units whose time for a review has come: a unit without an entry is due as well."""
        now_s, changes = trio.current_time(), self.differences.changes
        self._reviews = {unit: each for unit, each in self._reviews.items() if now_s < each[1]}
        for unit in changes.keys() - self._reviews.keys():
            del changes[unit]
        for unit in self._oldest_ns.keys() - self.differences.units.keys():
            del self._oldest_ns[unit]

    # rounds

    async def _start_rounds(self) -> None:
        assert self.nursery is not None
        if self.schedule.book.restoring or not self.transfer.may_commit():
            return
        self.transfer.caller.forget_refusals(
            lambda key: self.differences.is_changing(key) or key.startswith(SPARE)
        )
        await self._start_urgent(self.nursery)
        for unit in self.differences.units.keys() - self._rounds.keys() - self._reviews.keys():
            self.scopes.widen(unit)
        unsure = map(self.differences.unit_of, self.transfer.objects.unsure())
        for unit in {*self.differences.units, *unsure, *self.safe.units()} - self._rounds.keys():
            if self._is_due(unit):
                self._rounds[unit] = trio.current_time()
                self.nursery.start_soon(self._run_round, unit)

    def _has_snapshot(self, unit: str) -> bool:
        return unit in self._rounds and unit not in self.schedule.uncut

    async def _run_round(self, unit: str) -> None:
        """Runs one round, and the next one at once if this one has changed something."""
        current_run.set(Run(unit))
        has_changed, changes_of = None, self.differences.of
        synced = [ino for ino in self.synced if any(one.unit == unit for one in changes_of(ino))]
        try:
            has_changed = await self._guarded(partial(self._new_round, unit))
            self._missed.update(self.synced.keys() & synced)
        finally:
            self._rounds.pop(unit, None)
            if unit not in self.differences.units:
                self._oldest_ns.pop(unit, None)
        if has_changed:
            self._reviews.pop(unit, None)
            self.wake()

    async def _new_round(self, unit: str) -> bool:
        """Builds the steps of a round, and runs it."""
        transfer, schedule, differences = self.transfer, self.schedule, self.differences
        writer, safe, cuts, outputs = self.writer, self.safe, self.cuts, self.outputs
        contents, parts, spares, changes = self._new_writers(unit)
        trashing = Trashing(transfer, differences, writer.trash, self.remains, events=self)
        cutter = Cutter(
            unit, transfer, schedule, cuts, self.scopes, outputs, contents.snapshots,
            self.closed, self.deletions, safe, self.keeper, self._unsure, self.claimed, events=self,
        )  # fmt: skip
        stager = Stager(unit, transfer, writer, cuts, contents, parts)
        switch = Switch(
            unit, transfer, differences, writer, safe, outputs, self.deletions, self.remains,
            contents, parts, spares, changes, self.unmovable, events=self,
        )  # fmt: skip
        recorder = Recorder(
            unit, transfer, schedule, safe, cuts, outputs, self.deletions, self._oldest_ns
        )
        return await run_round(
            unit, self._unsure, cutter, self._planner, trashing, stager, switch, recorder
        )

    def _new_writers(self, unit: str, *, is_alone: bool = False) -> _Writers:
        """Builds the tools that write objects: for a round, a single file, or early deletions."""
        transfer, schedule, writer, safe = self.transfer, self.schedule, self.writer, self.safe
        snapshots = CutSnapshots(self.outputs, unit)
        contents = CutContents(transfer, schedule, self.outputs, snapshots, events=self)
        parts = Parts(
            unit, is_alone, transfer, schedule, writer, contents,
            TemporaryObjects(transfer, self.remains), self.uploads, self.sending, events=self,
        )  # fmt: skip
        spares = SpareCopies(
            transfer, schedule, writer, safe, self.keeper, contents.to_copy, self.copied,
            self.extra_steps, events=self,
        )  # fmt: skip
        return contents, parts, spares, ObjectChanges(
            unit, is_alone, transfer, schedule, writer, self.inheritance, safe, contents, parts,
            spares, self.claimed, self.extra_steps, events=self,
        )  # fmt: skip

    # one file

    def start_task(self, task: Callable[[], Awaitable[None]]) -> None:
        assert self.nursery is not None
        self.nursery.start_soon(self._guarded, task)

    async def _start_urgent(self, nursery: trio.Nursery) -> None:
        """Uploads files that a user or fsync(2) waits for, beside the rounds."""
        named: set[str] | None = None
        async for key in in_slices([*self.differences.forced, *self._delayed_outputs()]):
            if len(self.claimed) >= URGENT_UPLOADS:
                return
            found = self.differences.at(key)
            if found is None or not found.has_new_contents or key in self.claimed:
                continue
            if found.new_names or found.old_names or self.transfer.caller.refusal(key):
                continue
            if self._needs_round(found):
                continue
            if found.old is None:
                may_upload = not self.transfer.is_path_taken(key)
            else:
                if named is None:
                    pointers = self.transfer.objects.pointers()
                    named = {each for pointer in pointers for each in pointer.named_keys}
                may_upload = named.isdisjoint(paths_above(key))
            if may_upload:
                self.claimed[key] = trio.Event()
                nursery.start_soon(self._upload_now, found)

    def _needs_round(self, found: Difference) -> bool:
        """Returns whether a synced file may rely on earlier ones, as state.json does on model.pt."""
        ino = found.new.attr.ino if found.new else 0
        if not (found.is_synced or ino in self.synced) or self.schedule.waits_for_durable(ino):
            return False
        if self._missed[ino] >= MISSED_ROUNDS:
            return False  # it waits for an open file, which the job may close only after this call
        if found.new and self.transfer.objects.copy_of(found.new.attr):
            return True  # only a round renames
        outputs, is_output = self.outputs, found.is_output or self.cuts.is_outside(found.key)
        if (
            not is_output
            or outputs.would_pass_removal(found)
            or self.deletions.would_be_passed(found.unit)
        ):
            return True
        return outputs.would_pass_synced(found) or outputs.would_pass_unseen(found)

    def _delayed_outputs(self) -> Iterator[str]:
        """Yields the outputs that are due, but wait for a long round or have no place in one."""
        early_s, now_ns = trio.current_time() - LOG_PATIENCE_S, self.transfer.now_ns()
        outputs, apart = self.outputs, set()
        for large in outputs.bulky():
            apart.add(large.key)
            is_due = self.schedule.decide(large, now_ns).action is UploadAction.UPLOAD
            is_free = large.key not in outputs.in_rounds.get(large.unit, ())
            if is_due and is_free and outputs.is_due(large) and not outputs.follows_rotation(large):
                yield large.key
        slow = {unit for unit, began_s in self._rounds.items() if began_s < early_s}
        slow = slow if self._is_directory else slow & self.schedule.uncut
        for key in self.differences.outputs - apart if slow else ():
            found = self.differences.at(key)
            if found is None or found.unit not in slow or outputs.would_pass_synced(found):
                continue
            if outputs.would_pass_unseen(found):
                continue
            is_lines = kind_of(key) is LOG and not (
                found.is_synced and outputs.needs_snapshot(found)
            )
            if not (is_lines or outputs.may_go_alone(found)) or outputs.follows_rotation(found):
                continue
            is_recent = found.old is not None and now_ns - found.old.at_ns < LOG_PATIENCE_S * 1e9
            if not is_recent and self.schedule.decide(found, now_ns).action is UploadAction.UPLOAD:
                yield key

    async def _upload_now(self, found: Difference) -> None:
        current_run.set(Run(found.unit, found.is_of_save))
        try:
            writers = self._new_writers(found.unit, is_alone=True)
            file = SingleFile(
                self.transfer, self.differences, self.safe, self.outputs, *writers, self
            )
            await self._guarded(partial(file.upload, found))
        finally:
            self.claimed.pop(found.key).set()
            self.wake()

    # status

    def is_uploading(self, found: Difference) -> bool:
        """Returns whether the contents of a difference are being uploaded."""
        return found.key in self.claimed or self.uploads.has(found.key)

    def progress(self) -> UploadProgress:
        """Returns how much is left to upload, and how much was uploaded."""
        differences = self.differences
        # before the first plan, the first change is the oldest one
        oldest_ns = (
            self._oldest_ns.get(unit, next(iter(changes.values())).unstored_since_ns)
            for unit, changes in differences.units.items()
        )
        uploading = [(upload.key, upload.progress_bytes, upload.size) for upload in self.uploads]
        return UploadProgress(
            differences.count() - differences.count_skipped(),
            differences.size_bytes() - differences.skipped_bytes,
            min(filter(None, oldest_ns), default=None),
            self.writer.written_objects,
            self.writer.written_bytes,
            uploading,
            self.transfer.caller.retries,
            self._abandoned.aborted,
        )
