"""Runs the reviews and recoveries of all series, on a single mount or on the elected node of a cluster.

Invariants:
- Each series has its own task, so a slow node or store delays only the series that depend on it.
- A review compares states, so a keeper that takes over needs only the records.
- Reviews take a bounded share of the time, however fast files change.
"""

import contextlib
import logging
from collections.abc import Awaitable, Callable, Collection
from functools import partial
from weakref import WeakKeyDictionary

import trio

from fs.checkpoints.records import (
    EVERY_ARENA,
    Ending,
    KeeperNotes,
    RecoveryReport,
    Restoration,
    SavedFile,
    SeriesRecord,
    UnreadableRecord,
    pack,
    replace,
    series_id,
    unpack,
)
from fs.checkpoints.save import SAME_WRITE_NS
from fs.errors import CkptfsError, FsError
from fs.metadata.paths import directory_of
from fs.threads import for_each, in_slices
from fs.writers.writes import WriterId
from replicator.saves.advice import Advice
from replicator.saves.batches import in_batches, is_true_of_all
from replicator.saves.book import KeptSeries, SeriesBook
from replicator.saves.evidence.listing import is_pointer
from replicator.saves.evidence.outputs import is_output
from replicator.saves.evidence.parts import grouped, parts_of
from replicator.saves.letting_go import undeleted
from replicator.saves.recovery.absences import Absences
from replicator.saves.recovery.expiry import Expiry
from replicator.saves.recovery.new_mount import plan_together
from replicator.saves.recovery.preview import Previewer
from replicator.saves.recovery.recovering import MAX_LISTED, Recoverer
from replicator.saves.recovery.refusals import Refusals
from replicator.saves.recovery_rules.comparison import Facts
from replicator.saves.recovery_rules.last_save import decide
from replicator.saves.recovery_rules.undo import UndoRefusal
from replicator.saves.review import Reviewer
from replicator.saves.site import Names, Site, StoreSide

log = logging.getLogger("ckptfs.keeper")

NOTES, FOLLOWED = "notes", "followed"  # ids of records
NEW_MOUNT = "the end of the previous mount"
GATHER_S = 0.02  # changes that come together are reviewed together
# the pause after a review; beyond MAX_PAUSE_S, and if a process waits, only the shorter one
PAUSE_PER_FILE_S, MIN_PAUSE_PER_FILE_S, MAX_PAUSE_S = 500e-6, 20e-6, 10.0
COPIED_BYTES_S, LARGE_PAUSE_S = 10**9, 0.15
REVIEW_S, IDLE_REVIEW_S, RETRY_S, TIDY_S = 0.5, 60.0, 1.0, 2.0
LATE_S = 0.5
RECENT_NS = 3600 * 10**9  # a new keeper reads series without a record if they changed since then
FORGET_NS, FORGET_RELEASED_NS = 86_400 * 10**9, 3600 * 10**9
RECOVERIES_AT_ONCE, RECOVERY_ATTEMPTS = 32, 10
JOBS_OF_A_SERIES = 16  # that one loss recovers


class Keeper:
    """Keeps the last safe checkpoint of each series in *book*. `run` must be running."""

    def __init__(self, book: SeriesBook, names: Names, site: Site, store: StoreSide | None) -> None:
        self.book = book
        self.site = site
        self.names = names
        self._store = store
        self._reviewer = Reviewer(book, names, site, store)
        self._recoverer = Recoverer(book, self._reviewer, names, site, store)
        self._expiry = Expiry(book, names, site, store)
        self._absences = Absences(book, self._reviewer, self._recoverer, names, site)
        self.proofs = self._reviewer.proofs
        self.refusals = Refusals(book, names)
        self.previewer = Previewer(book, names, site, store)
        self.advice = Advice(book, names)
        self.awaiting_store = self._recoverer.awaiting_store
        self._failures = WeakKeyDictionary[KeptSeries, int]()  # of its recovery, in a row
        self._notes = pack(KeeperNotes())  # as they were saved
        self._saving_notes = trio.Lock()  # two writes at once could arrive in the wrong order

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Keeps the series until cancelled. Started when the records are read."""
        book, tended = self.book, set[KeptSeries]()
        try:
            await self._open(await _retried("read the records of checkpoints", self.site.load))
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self.site.run, self.recover, self._reviewer.deaths.note)
                nursery.start_soon(_retried, "read the manifests", self._follow_manifests)
                nursery.start_soon(self._tidy)
                task_status.started()
                while True:
                    wakeup = book.wakeup.next
                    await _retried("assign files to series", self._assign_noted)
                    new = {*book.series.values()} - tended
                    while new:  # a variable would keep the last one after it is forgotten
                        nursery.start_soon(self._tend, new.pop())
                    tended = {*book.series.values()}
                    book.progress.send()
                    await wakeup.wait()
                    await trio.sleep(GATHER_S)
        finally:
            book.close()

    async def _open(self, records: dict[str, bytes]) -> None:
        book, now_ns, found = self.book, self.names.now_ns(), []
        has_followed = records.pop(FOLLOWED, None) is not None or self._store is None
        for record_id, data in records.items():
            try:
                if record_id == NOTES:
                    book.adopt_notes(unpack(KeeperNotes, data))
                    self._notes = data
                else:
                    found.append(unpack(SeriesRecord, data))
            except UnreadableRecord as error:
                log.error("%s; reading its series again", error)
        book.open(found, now_ns, has_followed=has_followed)
        async for batch in in_batches(self.names.changed_since(now_ns - RECENT_NS)):
            for ino in batch:
                book.note(ino)

    # changes

    async def _assign_noted(self) -> None:
        """Wakes the series of the inodes that have changed."""
        noted = self.book.noted
        async for ino in in_slices(list(noted)):
            for file in self.names.names_of(ino):
                self._assign(file)
                if noted.get(ino) and file.key.endswith("/"):
                    for below in self.names.known_below(file.ino):
                        self.book.note(below, moved=True)
            self.book.note_assigned(ino)

    def _assign(self, file: SavedFile) -> None:
        self.advice.note_commit(file.key)
        if is_pointer(file):
            directory = directory_of(file.key)
            for series in self.book.series.values():
                if any(directory in (home, directory_of(home)) for home in series.record.homes):
                    series.wake(has_changed=True)
            return
        self.advice.note(file)
        is_overwritten = self._reviewer.habits.learn_from_file(file)
        is_overwritten = is_overwritten and not is_output(self.book, self.names, file)
        if (own := self.book.series_of(file.key, is_evidence=is_overwritten)) is not None:
            own.wake(has_changed=True)

    async def _tend(self, series: KeptSeries) -> None:
        """Reviews a series after each change, until it has not been used for long."""
        async with trio.open_nursery() as nursery:
            if self._store is not None:
                nursery.start_soon(_retried, "write a manifest", partial(self._store.tend, series))
            while not await _retried(f"review {series.record.name}", partial(self._review, series)):
                series.reviewed.send()
                self.book.progress.send()
                paused_s = trio.current_time()
                await _pause(series)
                idle_s = (self.names.now_ns() - series.changed_ns) / 1e9
                if not series.needs_review:
                    least_s = max(REVIEW_S, PAUSE_PER_FILE_S * len(series.inos))
                    # a recovery may wait for a time to pass
                    since_s = paused_s if series.deaths else trio.current_time()
                    with trio.move_on_at(since_s + min(least_s + idle_s / 20, IDLE_REVIEW_S)):
                        await series.wakeup.next.wait()
            nursery.cancel_scope.cancel()

    async def _review(self, series: KeptSeries) -> bool:
        """Reviews a series. Returns whether it was forgotten."""
        async with series.lock:
            series.begin_review()
            try:
                await self._recoverer.resume(series)
                if await self._absences.follow(series) and series.deaths:
                    await self._recover_after_deaths(series)
                await self._reviewer.review(series)
                self._expiry.end_warnings(series.record.name)
                self.book.note_declared(series, is_forgotten=self._is_forgettable(series))
                await self._save_notes()
                if self._is_forgettable(series):
                    await self.site.save(series_id(series.record.name), None)
                    series.note_record_saved(None)
            except Exception:
                series.wake(has_changed=True)
                raise
            if not self._is_forgettable(series):
                return False
            if series.is_released and not any(
                not home or self.names.find(home) for home in series.record.homes
            ):
                self._forget_removed(series.record)
            self.book.forget(series)
            return True

    def _forget_removed(self, record: SeriesRecord) -> None:
        store = self._store
        self.book.forget_lessons(record, has_objects=store is not None and store.retains())
        if store is not None:
            store.forget(record.name)

    def _is_forgettable(self, series: KeptSeries) -> bool:
        """Returns whether the manifest alone describes a series that no job uses."""
        is_over = series.is_released and not series.record.absences
        idle_ns = self.names.now_ns() - series.changed_ns
        is_old = idle_ns > (FORGET_RELEASED_NS if is_over else FORGET_NS)
        if not is_old or series.needs_review or series.is_recording or series.spared:
            return False
        if series.record.reversals:
            return False  # they keep what is aside
        safe = series.record.store.safe
        newest = {*series.history.candidates()[:1]}
        return series.is_released or {*series.record.checkpoints()} == newest == {safe}

    async def _save_notes(self) -> None:
        while pack(self.book.notes) != self._notes:
            async with self._saving_notes:
                if (notes := pack(self.book.notes)) != self._notes:
                    await self.site.save(NOTES, notes)
                    self._notes = notes

    async def _tidy(self) -> None:
        while True:
            await trio.sleep(TIDY_S)
            await _retried("delete expired checkpoints in .ckptfs-aside", self._expiry.tidy)
            self.refusals.publish()
            self.refusals.expire()
            self.book.note_warnings(self.advice.warnings())
            await _retried("save the warnings about checkpoints", self._save_notes)

    # recovery

    async def recover(self, dead: Collection[Ending], cause: str) -> None:
        """Recovers all series after the loss of arenas."""
        self._reviewer.abandon_reads()
        await _retried("assign files to series", self._assign_noted)
        self._reviewer.deaths.note_losses(dead)
        await self._recover_all(list(self.book.series.values()), dead, cause)

    async def _follow_manifests(self) -> None:
        """Recovers the series whose uploads an earlier mount on this store did not finish."""
        if self.book.has_followed or self._store is None:
            return
        began_ns = self.names.now_ns()
        found = [self.book.add(record) for record in await self._store.find_unfinished()]
        await self._save_notes()
        for series in parts_of(self.book, *found):  # each manifest can name further parts
            while not series.is_loaded or series.needs_review:
                await series.reviewed.next.wait()
        found = list(parts_of(self.book, *found))
        unused = [each for each in found if not self._is_in_use(each, began_ns)]
        everyone = Ending(EVERY_ARENA, self.names.now_ns(), has_died=True)
        others = await self._recover_parts(unused)
        # A numbered save is compared with its companions as they are after their own recovery.
        later = [one for one in others if one.companion_keys]
        for batch in [one for one in others if not one.companion_keys], later:
            await self._recover_all(batch, [everyone], NEW_MOUNT)
        self.refusals.publish()
        await self.site.save(FOLLOWED, b"")
        self.book.note_followed(found)

    async def _recover_parts(self, unused: list[KeptSeries]) -> list[KeptSeries]:
        """Recovers the series that are parts of one save, on a new mount. Returns the others."""

        async def recover(parts: list[KeptSeries]) -> None:
            for series in parts:
                async with series.lock:
                    await self._recoverer.resume(series)
                    await self._reviewer.judge(series, is_recovery=True)
            # All plans are recorded first, so that reviews finish them if every attempt fails.
            for series, plan in (await plan_together(self.book, self._recoverer, parts)).items():
                if isinstance(plan, UndoRefusal):
                    self.refusals.note_series(series, plan)
                    continue
                async with series.lock:
                    self._recoverer.record(series, plan, NEW_MOUNT)
            for series in parts:
                async with series.lock:
                    await self._recoverer.resume(series)

        async def attempt(parts: list[KeptSeries]) -> None:
            if error := await _attempt_recovery(parts[0], partial(recover, parts)):
                self.refusals.note_series(parts[0], UndoRefusal(f"its recovery failed: {error}"))

        groups = grouped(self.book, unused)
        await for_each([parts for parts in groups if len(parts) > 1], attempt, RECOVERIES_AT_ONCE)
        await self._save_notes()
        return [parts[0] for parts in groups if len(parts) == 1]

    def _is_in_use(self, series: KeptSeries, since_ns: int) -> bool:
        """Returns whether the job of a series runs here: the store has answered late, or only etcd was lost."""
        saves = series.history.current.values()
        files = (file for save in saves for file in save.written.values() if file.has_bytes)
        is_saving = any(save.listing.writing or save.last_ns > since_ns for save in saves)
        return is_saving or any(map(self.site.is_readable, files))

    async def _recover_after_deaths(self, series: KeptSeries) -> None:
        """Recovers a series once no writer can finish its save. Needs its lock."""
        try:
            await self._recover(series, next(iter(series.deaths.values())))
            self._failures[series] = 0
        except Exception as error:  # it must not prevent reviews for ever
            self._failures[series] = self._failures.get(series, 0) + 1
            if self._failures[series] >= RECOVERY_ATTEMPTS:
                text = (
                    "giving up the recovery of %s: %s; when that is mended, run `ckptfs rollback`"
                )
                log.error(text, series.record.name, error)
                series.dismiss_endings(series.deaths)
                self._failures[series] = 0
            raise

    async def _recover(self, series: KeptSeries, cause: str) -> bool:
        """Recovers a series after its deaths and losses. Returns False if that must wait. Needs its lock."""
        deaths = list(series.deaths)
        undone: set[WriterId] = set()
        for _ in range(JOBS_OF_A_SERIES):
            plan, writers, is_waiting, answers, by_names = await self._recoverer.plan(
                series, deaths
            )
            if by_names is not None and not undone:
                self.refusals.note_series(series, by_names)
            for decision, refusal in answers:
                self.refusals.note(decision, refusal)
            if plan is None or any(writer.id in undone for writer in writers[:1]):
                break
            undone.update(writer.id for writer in writers)
            has_crashed = any(writer.status > 0 for writer in writers)
            if trio.current_time() < series.grace_until_s and not has_crashed:
                # After a loss, the first save of a job that has resumed looks like an interrupted one.
                return False
            arenas = self._absences.note(series, deaths, writers)
            if series.silent_rank is not None:  # its node may return with the missing shards
                arenas += (series.silent_rank.process.id[0],)
            await self._recoverer.begin(series, replace(plan, arenas=arenas), cause)
            if not writers:
                break
        self.refusals.note_delay(series, answers)
        awaits_parent = is_waiting and any(one.job.awaits_parent for one, _ in answers)
        series.note_decision(awaits_parent=awaits_parent)
        if not is_waiting:
            series.dismiss_endings(deaths)
            if plan is None and any(one.has_died and one.inos is None for one in deaths):
                self._recoverer.report_losses(series)
            if not any(other.deaths for other in self.book.series.values()):
                self.refusals.publish()
        return True

    async def _recover_all(
        self, found: list[KeptSeries], dead: Collection[Ending], cause: str
    ) -> None:
        async def recover(series: KeptSeries) -> bool:
            async with series.lock:
                await self._recoverer.resume(series)
                if not await self._recover(series, cause):
                    return False
                await self._save_notes()
            series.wake()
            return True

        async def until_recovered(series: KeptSeries) -> None:
            while not await recover(series):  # noqa: ASYNC110 (the grace ends by time)
                await trio.sleep(REVIEW_S)

        async def attempt(series: KeptSeries) -> None:
            await _attempt_recovery(series, partial(until_recovered, series))

        for series in found:
            series.note_endings(dead, cause)
            self._absences.note(series, dead)
        found.sort(key=lambda series: -series.changed_ns)
        await for_each(found, attempt, RECOVERIES_AT_ONCE)

    async def bring_back(
        self,
        key: str,
        *,
        is_dry_run: bool,
        check: Callable[[Restoration], Awaitable[None]] | None = None,
    ) -> RecoveryReport | None:
        """Recovers the series of a key, whose job was interrupted. Raises CkptfsError, FsError.

        *check*: raises an exception if the plan must not be executed.
        """
        places = filter(None, map(self.book.locate, (key + "/", key)))
        place = next((each for each in places if each.series in self.book.series), None)
        series = self.book.series_of(key) if place is None else self.book.series[place.series]
        if series is None:
            return None
        async with series.lock:
            plan = await self._recoverer.plan_rollback(series)
            if plan is None or plan.back.label != (place.label if place else ""):
                return None
            if check is not None:
                await check(plan)
            if is_dry_run:
                return self._recoverer.describe(
                    series, plan, [file.key for file, _ in plan.restored]
                )
            return await self._recoverer.begin(series, plan, "`ckptfs rollback`")

    async def undo(
        self, key: str, *, is_dry_run: bool, check: Callable[[Restoration], Awaitable[None]]
    ) -> RecoveryReport | None:
        """Undoes the last recovery of the series of a key, or in a directory. Raises CkptfsError, FsError."""
        names = {place.series for place in filter(None, map(self.book.locate, (key + "/", key)))}
        found = [
            series
            for name, series in self.book.series.items()
            if series.record.reversals
            and (
                name in names
                or f"{key}/".lstrip("/") in series.record.homes
                or _has_changed(series, key)
            )
        ]
        series = max(found, key=lambda each: each.record.reversals[-1].at_ns, default=None)
        if series is None:
            return None
        await self._assign_noted()
        async with series.lock:
            await self._reviewer.judge(series)
            for done in series.record.reversals[-1:]:
                await check(await self._absences.plan_undo(series, done))
                if not is_dry_run:
                    await self._recoverer.undo(series, done, "`ckptfs rollback --undo`")
                    series.note_outlived(self.names.now_ns())
                    await self._reviewer.commit(series)
                    await self._save_notes()
                paths = (*done.aside, *(key for key in done.restored if key not in done.created))
                name, back = series.record.name, done.back.key
                return RecoveryReport(done.at_ns, name, "", back, paths[:MAX_LISTED], done.folder)
        return None

    # requests of users

    async def until_reviewed(self, path: str) -> None:
        """Returns when the changes so far at or below a path are reviewed."""
        await self._assign_noted()
        busy = (
            each for each in self.book.series.values() if each.needs_review or each.lock.locked()
        )
        await self.until_current([series for series in busy if series.overlaps(path)])

    async def seen_in(self, directory: str) -> set[KeptSeries]:
        """Returns the series that a job finds, or misses, by the names in a directory."""
        await self._assign_noted()
        found = {
            series
            for series in self.book.series.values()
            for home in series.record.homes
            if directory == home
            or directory in map(directory_of, series.trackers)
            or (directory == directory_of(home) and self.names.find(home) is None)
        }
        # their job's last save may be broken in another series
        names = {series.record.name for series in found}
        for series in self.book.series.values() if found else ():
            files = (file for files in series.record.companions.values() for file in files)
            places = (
                self.book.locate(file.key) for file in files if file.key.startswith(directory)
            )
            if any(place and place.series in names for place in places):
                found.add(series)
        return found

    async def writers_without_series(self, directory: str) -> set[int]:
        """Returns the arenas whose loss would undo a save under unknown numbered names in a directory."""
        deaths, arenas = self._reviewer.deaths, set()
        writers = await deaths.saving_under_unknown_names(directory, self.names.now_ns())
        for job in await deaths.jobs_of(writers, {writer.id[0]: 0 for writer in writers}):
            if len(job.saves) < 2 and not job.loaded:
                continue
            files = list(filter(None, map(self.names.find, job.saves[-1].files)))
            await self.site.look_up(files)
            if decide(job, Facts(group_of=self.book.group_of)).writes or not all(
                map(self._survives, files)
            ):
                arenas |= {writer.id[0] for writer in job.writers}
        return arenas

    async def until_current(self, found: Collection[KeptSeries]) -> None:
        """Returns when the changes so far are reviewed. Hastens the loss of a node that a review waits for."""

        async def suspect() -> None:
            while True:
                await trio.sleep(LATE_S)
                self.site.suspect(())

        async with trio.open_nursery() as nursery:
            nursery.start_soon(suspect)
            for series in found:
                await _until_reviewed(series)
            nursery.cancel_scope.cancel()

    async def accept(self, path: str, uid: int | None = None) -> bool:
        """Notes that a user has finished saving and deleting at or below a path. Returns whether that is news.

        *uid*: only this user's series. A save of a silent node is not finished, whatever the user thinks. Nor is one
        with files beside the path: a user may wait for one checkpoint while the job saves the next. Nor is one to
        which a running process still owes its part.
        """
        with contextlib.suppress(CkptfsError):
            await self.site.forget_closed()
        await self.until_reviewed(path)
        found = [
            series
            for series in self.book.series.values()
            if series.changed_ns > series.record.accepted_ns
            and series.overlaps(path)
            and (uid is None or all(file.uid == uid for file in series.record.files()))
        ]
        now_ns = self.names.now_ns()
        for series in found:
            saves = series.history.since_complete()
            unfinished = [save for save in saves if not save.is_complete]
            if not all(save.is_below(path) for save in unfinished):
                continue
            if await self._reviewer.is_inside_save(series):
                continue
            if not unfinished or not await self.site.find_silent(self._reviewer.writers(saves)):
                series.accept(now_ns)
        if sparing := [
            one for one in self.book.series.values() if one.spared and one.overlaps(path)
        ]:
            with contextlib.suppress(CkptfsError):
                await self.site.catch_up_writers()
            for series in sparing:
                series.wake()  # its job may have ended since an earlier wait
        await self.until_reviewed(path)
        while not self.book.unchecked.isdisjoint(found):  # until then they get no target
            await self.book.progress.next.wait()
            await self.until_reviewed(path)
        return bool(found)

    async def undeleted(self) -> list[str]:
        """Describes the deleted files that the store keeps."""
        return [] if self._store is None else await undeleted(self.book, self.names, self._store)

    async def until_held(self, path: str) -> None:
        """Returns when no series at or below a path waits for replicas."""
        series, is_held_alone = self.book.series.values(), self._reviewer.is_held_alone.get
        while any(
            each.record.ram.target and not is_held_alone(each) and each.overlaps(path)
            for each in series
        ):
            await self.book.progress.next.wait()

    async def find_whole(self, found: Collection[KeptSeries]) -> set[KeptSeries]:
        """Returns the series whose jobs can resume at once, whichever nodes have died within the failure model."""
        newest = {series: files for series in found if (files := _files_to_resume(series))}
        await self.site.look_up([file for files in newest.values() for file in files])
        return {
            series
            for series, files in newest.items()
            if await is_true_of_all(self._survives, files) and files == _files_to_resume(series)
        }

    def _survives(self, file: SavedFile) -> bool:
        has_bytes = replace(file, text=None).has_bytes
        return not has_bytes or self._reviewer.is_stored(file) or self.site.has_all_copies(file)

    def writers_of(self, found: Collection[KeptSeries]) -> set[int]:
        """Returns the arenas that have written the newest saves."""
        return {
            arena
            for each in found
            for arena in self._reviewer.writers(each.history.since_complete())
        }


def _has_changed(series: KeptSeries, key: str) -> bool:
    """Returns whether the last recovery of a series has changed a key, or an entry of that directory."""
    done = series.record.reversals[-1]
    changed = (one.rstrip("/") for one in (done.back.key, *done.aside, *done.restored))
    return any(key in (one, one.rpartition("/")[0]) for one in changed)


async def _pause(series: KeptSeries) -> None:
    """Limits the share of the time that the reviews of a series take."""
    began_s, hurry, files = trio.current_time(), series.hurry.next, len(series.inos)
    pause_s = GATHER_S + min(PAUSE_PER_FILE_S * files, MAX_PAUSE_S)
    if pause_s <= REVIEW_S:
        await trio.sleep(pause_s)
        # the copies of a large save take longer anyway, and need the cores
        saves = [] if series.deaths else series.history.saves[-2:]
        sizes = (sum(file.size for file in save.written.values()) for save in saves)
        pause_s = min(max(sizes, default=0) / COPIED_BYTES_S, LARGE_PAUSE_S)
        if trio.current_time() >= began_s + pause_s:
            return
    else:
        await trio.sleep(MIN_PAUSE_PER_FILE_S * files)
    with trio.move_on_at(began_s + pause_s):
        await hurry.wait()


async def _until_reviewed(series: KeptSeries) -> None:
    async with series.lock:  # a running review may have begun too early
        reviewed = series.reviewed.next if series.needs_review else None
    if reviewed is not None:
        series.hurry.send()
        await reviewed.wait()


def is_at_rest(series: KeptSeries, now_ns: int) -> bool:
    """Returns whether the news of a death would change nothing in a series. A file may just have been closed by one."""
    is_recent = now_ns - series.history.changed_ns < SAME_WRITE_NS
    # After a recovery, neither checkpoints/? nor checkpoints/5/* has files.
    is_empty = series.has_unknown_names or not (
        series.history.current or series.record.checkpoints()
    )
    return not series.history.saves or (
        (is_empty or bool(_files_to_resume(series))) and not is_recent
    )


def _files_to_resume(series: KeptSeries) -> list[SavedFile]:
    """Returns the files and trackers that the job reads; none if a recovery may prefer another save to its newest."""
    history = series.history
    saves = history.since_complete()
    if series.needs_listing or series.record.restoration or series.late_part or len(saves) != 1:
        return []
    (save,) = saves
    is_only = history.saves == saves and not series.record.checkpoints()
    is_ready = save.is_complete and history.candidates()[:1] == [save.checkpoint]
    if save.listing.writing or not (is_ready or is_only):
        return []
    return [*save.listing.files.values(), *series.trackers.values()]


async def _attempt_recovery(
    series: KeptSeries, recover: Callable[[], Awaitable[None]]
) -> Exception | None:
    """Tries a recovery a few times, because it must not delay the next one for ever. Returns the last error."""
    for attempt in range(1, RECOVERY_ATTEMPTS + 1):
        try:
            await recover()
        except Exception as error:
            last, is_bug = error, not isinstance(error, CkptfsError | FsError)
            text = "cannot recover %s (attempt %d of %d): %s"
            log.error(text, series.record.name, attempt, RECOVERY_ATTEMPTS, error, exc_info=is_bug)
        else:
            return None
        await trio.sleep(RETRY_S)
    return last


async def _retried[T](action: str, step: Callable[[], Awaitable[T]]) -> T:
    """Runs a step until it succeeds. An error (an outage, a full database, a bug) must not end the worker."""
    failures = 0
    while True:
        try:
            return await step()
        except Exception as error:
            is_bug = not isinstance(error, CkptfsError | FsError)
            if not failures % 60:
                log.warning("cannot %s, will retry: %s", action, error, exc_info=is_bug)
            failures += 1
        await trio.sleep(RETRY_S)
