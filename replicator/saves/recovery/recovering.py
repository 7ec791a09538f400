"""Recovers series after a loss or a death, so that each job finds a whole checkpoint where it looks.

Invariants:
- The intent of a recovery is recorded before any name changes. A keeper that finds one executes it again.
- A recovery relies on no object that a running request may replace. While it runs, no such request begins.
"""

import logging
import shlex
import time
from collections.abc import Collection, Container, Sequence
from functools import partial
from typing import NamedTuple

import trio

from fs.checkpoints.aside import RECOVERY, folder_name, is_aside
from fs.checkpoints.names import ASIDE, Group
from fs.checkpoints.pointers import mentions, retarget
from fs.checkpoints.records import (
    EVERY_ARENA,
    Ending,
    RecoveryReport,
    Restoration,
    Reversal,
    SavedFile,
    VersionId,
    WholeSave,
    replace,
)
from fs.checkpoints.save import Evidence
from fs.errors import CkptfsError
from fs.metadata.paths import directory_of
from fs.threads import in_slices
from fs.types import InodeNumber
from fs.writers.bursts import Burst
from fs.writers.writes import NODE_LOST, Kind, Writer, role_in_job
from replicator.saves.batches import BATCH_FILES, keep_if
from replicator.saves.book import UNKNOWN_NAMES, KeptSeries, SeriesBook
from replicator.saves.evidence.begun_saves import doubt_about_beginning, files_without_weights
from replicator.saves.evidence.companions import companion_ahead
from replicator.saves.evidence.deaths import unknown_homes
from replicator.saves.evidence.outputs import sparing_outputs
from replicator.saves.recovery_rules.by_names import Aftermath, plan_recovery
from replicator.saves.recovery_rules.jobs import WritingJob
from replicator.saves.recovery_rules.last_save import Decision
from replicator.saves.recovery_rules.undo import Kept, UndoRefusal, outermost
from replicator.saves.resetting import start_again
from replicator.saves.review import Reviewer
from replicator.saves.site import Names, Site, StoreSide
from replicator.saves.synced import sparing_synced, synced_beside

log = logging.getLogger("ckptfs.keeper")

HOLD_S, HOLD_PER_FILE_S, POLL_S = 10.0, 0.001, 0.02
DOUBT_S = 15.0  # after the death of the publishing node, its objects are in doubt for one lease
MAX_LISTED = 20


class NextRecovery(NamedTuple):
    """What a series needs now.

    writers: the job whose save *plan* undoes
    is_waiting: a job has processes that may still finish its save
    answers: the decision about each job, and why its save stays; None if it is undone
    by_names: why the last save stays, if no job has an answer
    """

    plan: Restoration | None
    writers: Sequence[Writer] = ()
    is_waiting: bool = False
    answers: Sequence[tuple[Decision, UndoRefusal | None]] = ()
    by_names: UndoRefusal | None = None


def _is_news(decision: Decision, endings: Collection[Ending]) -> bool:
    """Returns whether a decision follows from *endings*. A job that had ended before can only have lost files."""
    if decision.is_loss:
        return any(ending.has_died for ending in endings)
    job = decision.job
    ended = {(ending.arena, ending.writer) for ending in endings}
    return any(one.status == NODE_LOST or one.id in ended for one in (*job.writers, *job.helpers))


def _is_declared(decision: Decision) -> bool:
    return decision.evidence is Evidence.DECLARED or any(one.ends for one in decision.job.saves)


def _began_ns(save: Burst) -> int:
    return min(write.began_ns for write in save.large or save.writes)


def _names_only(pointer: SavedFile, group: Group, others: Collection[Group]) -> bool:
    text = (pointer.text or b"").decode(errors="surrogateescape")
    names = partial(mentions, pointer.key, text)
    return names(group) and not any(map(names, others))


class Recoverer:
    """Recovers series of *book*. Call its coroutines with the lock of the series. They raise CkptfsError, FsError."""

    def __init__(
        self,
        book: SeriesBook,
        reviewer: Reviewer,
        names: Names,
        site: Site,
        store: StoreSide | None,
    ) -> None:
        self._book = book
        self._reviewer = reviewer
        self._names = names
        self._site = site
        self._store = store
        # their recoveries wait for the last requests of a dead publisher
        self.awaiting_store: set[KeptSeries] = set()

    async def plan(self, series: KeptSeries, endings: Collection[Ending]) -> NextRecovery:
        """Returns the next recovery that a series needs after the ends of processes and arenas."""
        deadline_s = trio.current_time() + DOUBT_S
        while True:
            began_s = trio.current_time()
            await self._reviewer.judge(series, is_recovery=True)
            jobs = await self._reviewer.deaths.jobs(series, endings)
            outcome, rivals = await self.plan_for(series, jobs, endings)
            # another series that the job has written may be undoing the same save
            if any(
                one.record.restoration or one.recovered_s >= began_s for one in rivals - {series}
            ):
                if trio.current_time() > deadline_s:
                    raise CkptfsError("the recovery of another series of its job has not ended")
                await trio.sleep(POLL_S)
            elif outcome.plan is None:
                return outcome
            elif await self._is_certain(series, outcome.plan, deadline_s):
                return outcome._replace(plan=self._with_pointers(series, outcome.plan))

    async def plan_rollback(self, series: KeptSeries) -> Restoration | None:
        """Returns the changes that a user asks for, whose job was interrupted."""
        await self._reviewer.judge(series, is_recovery=True)
        deadline_s = trio.current_time() + DOUBT_S
        while True:
            plan = await self._plan_by_names(series, (), (), is_requested=True)
            if isinstance(plan, UndoRefusal):
                return None
            if await self._is_certain(series, plan, deadline_s):
                return self._with_pointers(series, plan)

    async def plan_new_mount(self, series: KeptSeries) -> Restoration | UndoRefusal:
        """Returns the changes that would follow if all writers were lost now, with their record."""
        return self._if_allowed(await self._plan_by_names(series, (), (), is_abandoned=True))

    def plan_return(self, series: KeptSeries) -> Restoration | UndoRefusal:
        """Returns the changes that replace a save of fixed names by the checkpoint of the manifest."""
        record, save = series.record, series.history.current.get("")
        if record.store.safe is None or save is None:
            return UndoRefusal("the store has no earlier save")
        if save.last_ns <= max(record.accepted_ns, record.outlived_ns):
            return UndoRefusal("its job has not died while it saved")
        safe = self._reviewer.available(record.store.safe)
        before = {file.key: file.id for file in safe.files}
        newer = {file for file in save.data() if before.get(file.key, file.id) != file.id}
        can_return = partial(self._can_return, series, replaces_home=False)
        facts = Aftermath(newer.__contains__, can_return, self._numbers_of)
        plan = plan_recovery(series.history, [safe], {}, facts)
        return self._if_allowed(self._unless_overtaken(series, plan))

    def _unless_overtaken(
        self, series: KeptSeries, plan: Restoration | UndoRefusal
    ) -> Restoration | UndoRefusal:
        """Refuses a plan of a new mount if a user has worked on that save, or has gone on, without ckptfs."""
        if isinstance(plan, UndoRefusal) or self._store is None:
            return plan
        if key := self._store.outside_work(series, plan):
            return UndoRefusal(f"it looks unfinished, but {key} was changed without ckptfs")
        return plan

    async def plan_for(
        self, series: KeptSeries, jobs: list[WritingJob], endings: Collection[Ending]
    ) -> tuple[NextRecovery, set[KeptSeries]]:
        """Plans for the first job with a save to undo, or else by names. Also returns the series of these jobs.

        It changes nothing, so `ckptfs whatif` calls it too.
        """
        last_saves, has_died = self._reviewer.last_saves, any(one.has_died for one in endings)
        rivals: set[KeptSeries] = set()
        untouchable: set[str] = set()
        answers: list[tuple[Decision, UndoRefusal | None]] = []
        is_waiting = False
        for job in jobs:
            if job.awaited and not has_died:
                continue
            decision = await last_saves.decide(series, job)
            if not _is_news(decision, endings):
                continue
            touched, awaited = last_saves.series_of(decision.writes), decision.job.awaited
            if decision.is_new_name or decision.is_first:
                touched.add(series)
            plan = await self._plan_by_writers(series, decision, touched)
            if decision.writes:
                rivals |= touched | self._with_unknown_names(job)
                # The manifest may name a checkpoint that can return.
                is_waiting |= bool(awaited) or (self._store is not None and not series.is_loaded)
            if isinstance(plan, Restoration):
                return NextRecovery(plan, decision.job.writers, answers=[(decision, None)]), rivals
            answers.append((decision, plan))
            if decision.writes and (awaited or plan.is_final or touched != {series}):
                untouchable |= {write.key for save in job.saves for write in save.writes}
        if self._reviewer.unfilled.suspects(series, endings):
            # Other ranks may still fill their slices.
            is_waiting |= bool(series.history.saves[-1].listing.writing)
        if not has_died:
            return NextRecovery(None, (), is_waiting, answers), rivals
        if all(one.inos is not None for one in endings):
            untouchable |= await self._lost_by_others(series, jobs)
        by_names = self._if_allowed(await self._plan_by_names(series, endings, untouchable))
        if isinstance(by_names, UndoRefusal):
            return NextRecovery(None, (), is_waiting, answers, None if jobs else by_names), rivals
        answers = [(decision, None) for decision, _ in answers]
        return NextRecovery(by_names, (), is_waiting, answers), rivals

    async def _lost_by_others(self, series: KeptSeries, jobs: list[WritingJob]) -> set[str]:
        """Returns the lost weights of other recorded jobs. The loss of their node is an ending of its own."""
        own, writers = {one.id for job in jobs for one in job.writers}, self._book.writers
        weights = [file for save in series.history.current.values() for file in save.data()]
        lost = await keep_if(self._reviewer.is_lost, weights)
        writes = ((file, writers.last_write(file.ino)) for file in lost)
        return {file.key for file, write in writes if write and write.writer not in own}

    def _with_unknown_names(self, job: WritingJob) -> set[KeptSeries]:
        """Returns the series that stand in for the unknown numbered names of a job."""
        names = set()
        for writer in job.writers:
            names |= {home + UNKNOWN_NAMES for home in unknown_homes([writer], self._book.group_of)}
        return set(filter(None, map(self._book.series.get, names)))

    async def _plan_by_writers(
        self, series: KeptSeries, decision: Decision, touched: set[KeptSeries]
    ) -> Restoration | UndoRefusal:
        """Returns the changes that a decision needs in a series. *touched*: all that it changes."""
        if not decision.writes:
            if not decision.is_doubt:
                return UndoRefusal(decision.reason, is_harmless=True)
            return UndoRefusal(decision.reason + self._way_back(series, decision.save))
        if awaited := decision.job.awaited:
            refusal = UndoRefusal(
                f"process {awaited[0].pid} ({awaited[0].name}) still runs", is_harmless=True
            )
        elif self._is_removed(decision, touched):
            refusal = UndoRefusal("its run directory has been removed since", is_harmless=True)
        elif series not in touched and not series.has_unknown_names:
            refusal = UndoRefusal("that has replaced no checkpoint", is_harmless=True)
        else:
            kept_of = partial(self._kept_of, decision.job)
            plan = await self._reviewer.last_saves.plan(
                series, decision, kept_of, self._reviewer.has_copy
            )
            if isinstance(plan, Restoration):
                plan = await sparing_outputs(
                    self._book, self._names, series, decision, plan, self._reviewer.is_lost
                )
            if isinstance(plan, Restoration) and (edit := self._lost_edit(decision, plan)):
                plan = UndoRefusal(edit + self._way_back(series, decision.save), is_final=True)
            is_torn = decision.evidence is Evidence.CERTAIN and bool(decision.key)
            if isinstance(plan, Restoration) and is_torn and not _is_declared(decision):
                key = await synced_beside(self._book, self._names, plan, decision.key)
                plan = UndoRefusal(f"{key} was synced", is_final=True) if key else plan
            if isinstance(plan, Restoration) and self._owes_syncs(decision):
                plan = await sparing_synced(self._book, self._names, plan, self._reviewer.is_lost)
                if isinstance(plan, UndoRefusal) and not plan.is_harmless:
                    plan = plan._replace(reason=plan.reason + self._way_back(series, decision.save))
            if isinstance(plan := self._if_allowed(plan), Restoration):
                return self._with_lost_saves(series, plan)
            refusal = plan
            if refusal.key:
                choices = self._choices(series, decision.save, refusal.key)
                refusal = refusal._replace(reason=refusal.reason + choices)
        return refusal._replace(reason=f"{decision.reason}, but {refusal.reason}")

    def _lost_edit(self, decision: Decision, plan: Restoration) -> str:
        """Says which file would return without an edit that the job has overwritten; "" if none would."""
        own = {one.id for one in (*decision.job.writers, *decision.job.helpers)}
        replaced_ns = {one.key: one.replaced_ns or 0 for one in reversed(decision.writes)}
        older = [old for old, _ in plan.restored if old.mtime_ns < replaced_ns.get(old.key, 0)]
        for old in older[:MAX_LISTED]:
            for editor in self._book.writers.editors_of(old, _began_ns(decision.save)):
                is_finished = editor.has_ended_well or self._reviewer.deaths.is_running(editor)
                if is_finished and editor.id not in own:
                    return f"{old.key} would return without the edit of process {editor.pid} ({editor.name})"
        return ""

    def _owes_syncs(self, decision: Decision) -> bool:
        """Returns whether a job has lost a node in an undeclared save. The record of a killed mount has its ends."""
        if _is_declared(decision):
            return False
        lost = (one for one in decision.job.writers if one.status == NODE_LOST)
        recorded = filter(None, (self._book.writers.get(one.id) for one in lost))
        return decision.is_loss or any(not one.ended_ns for one in recorded)

    def _way_back(self, series: KeptSeries, save: Burst) -> str:
        """Says how to return from a save that stays; "" if that is impossible."""
        if series.record.is_fixed and all(one.is_complete for one in series.history.saves[-1:]):
            return ""  # rank_0/ looks whole by itself, so it cannot be rolled back
        command = self._rollback_before(series, _began_ns(save))
        return command and f"; if it is unfinished, run {command} at the top of the mount"

    def _rollback_before(self, series: KeptSeries | None, at_ns: int) -> str:
        """Returns the command that brings back the last checkpoint before a time; "" if none is kept."""
        known = [*series.history.candidates(), *series.record.checkpoints()] if series else []
        earlier = (self._reviewer.available(one) for one in known if one.saved_ns < at_ns)
        kept = max(
            filter(self._reviewer.can_copy, earlier), key=lambda one: one.saved_ns, default=None
        )
        if kept is None:
            return ""
        group = self._book.group_of(key := kept.largest().key)
        return f"`ckptfs rollback {shlex.quote(group.entry if group else key)}`"

    def _choices(self, series: KeptSeries, save: Burst, ahead: str) -> str:
        """Says how to go on after a save that may be one with the file *ahead* of another process."""
        if not (own := self._rollback_before(series, _began_ns(save))):
            return ""
        other, file = self._book.series_of(ahead), self._names.find(ahead)
        if other is series:
            return f"; if both are one save, {own} at the top of the mount takes them back"
        # Only a numbered checkpoint can be rolled back when it is whole.
        is_numbered = file is not None and self._book.group_of(ahead) is not None
        theirs = self._rollback_before(other, file.mtime_ns) if file and is_numbered else ""
        text = f"; if they are two jobs, run {own} at the top of the mount"
        return f"{text}, and if they are one, also {theirs}" if theirs else text

    def _is_removed(self, decision: Decision, touched: set[KeptSeries]) -> bool:
        """Returns whether the run of a file that was open at a death is gone. No save has removed it, then."""
        torn = decision.save.files.get(decision.key)
        homes = [home for one in touched for home in one.record.homes]
        if torn is None or not torn.is_open or not homes:
            return False
        return all(home and self._names.find(home) is None for home in homes)

    async def _plan_by_names(
        self,
        series: KeptSeries,
        endings: Collection[Ending],
        untouchable: Container[str],
        *,
        is_requested: bool = False,
        is_abandoned: bool = False,
    ) -> Restoration | UndoRefusal:
        """Plans without the record of writers. *untouchable*: keys of saves that must not be undone in part."""
        reviewer, history, record = self._reviewer, series.history, series.record
        files = [each for save in history.current.values() for each in save.listing.files.values()]
        lost = await keep_if(reviewer.is_lost, [*files, *series.trackers.values()])
        results = (
            {key for save in history.current.values() for key in save.results()} if lost else set()
        )
        lost = [file for file in lost if file.key not in results and self._is_of_save(series, file)]
        unfilled = await reviewer.unfilled.find(series, endings)
        is_new_mount = is_abandoned or any(one.arena == EVERY_ARENA for one in endings)
        reasons = (files_without_weights(series) if is_new_mount else {}) | unfilled
        lost += reasons
        # A version that was made in place is in no recorded save, although its first one was.
        own_lost = {
            file for file in lost if file.key not in untouchable or self._site.is_edited(file)
        }
        damage = Aftermath(
            own_lost.__contains__,
            lambda checkpoint: self._can_return(series, checkpoint, replaces_home=is_requested),
            self._numbers_of,
            lambda save: (
                is_abandoned or reviewer.deaths.has_ended_unrecorded(series, save, endings)
            ),
            is_requested,
            record.accepted_ns,
            record.outlived_ns,
            series.begun_ns,
        )
        known = map(reviewer.available, [*history.candidates(), *record.checkpoints()])
        own = (one for one in known if self._book.is_of_series(one, series))
        own = (one for one in own if not unfilled or one.label != history.saves[-1].label)
        plan = plan_recovery(history, own, series.trackers, damage)
        if is_new_mount:
            plan = self._unless_overtaken(series, plan)
            if not is_abandoned:
                plan = await companion_ahead(series, self._names) or plan
        elif lost and isinstance(plan, Restoration) and not is_requested:
            plan = await sparing_synced(self._book, self._names, plan, reviewer.is_lost)
        if isinstance(plan, UndoRefusal) and plan.is_harmless and is_new_mount:
            return doubt_about_beginning(series) or plan
        if isinstance(plan, UndoRefusal) or not lost:
            return plan
        if reasons:
            return replace(plan, reason=reasons[lost[-1]], is_only_lost=False)
        return replace(plan, reason=f"{lost[-1].key} has no copy")

    def _is_of_save(self, series: KeptSeries, file: SavedFile) -> bool:
        """Returns False for a file that only lies beside fixed names, such as a database."""
        if not series.record.is_fixed:
            return True
        if self._site.is_edited(
            file
        ):  # only ranks that overwrite their files in place go back together
            files = (one for save in series.history.current.values() for one in save.data())
            return any(
                one.key != file.key and role_in_job(one.key) == role_in_job(file.key)
                for one in files
            )
        return file.is_data or file.key in series.history.habit.names

    def _kept_of(self, job: WritingJob, series: KeptSeries) -> list[Kept]:
        """Returns the checkpoints of a series that can return, the newest first."""
        reviewer, record = self._reviewer, series.record
        known = dict.fromkeys(
            map(reviewer.available, [*series.history.candidates(), *record.checkpoints()])
        )
        removals = (
            one
            for writer in job.writers
            for one in writer.writes
            if one.kind in (Kind.MOVE, Kind.DELETE)
        )
        removed = {one.source or one.key for one in removals}
        replaces_home = not removed.isdisjoint(record.homes)
        kept = []
        for checkpoint in sorted(known, key=lambda one: -one.saved_ns):
            companions = record.companions.get(checkpoint.saved_ns, ())
            if (rank := series.silent_rank) and checkpoint.saved_ns == rank.whole.saved_ns:
                companions += tuple(rank.beside)
            if self._can_return(
                series, checkpoint, removed, replaces_home=replaces_home
            ) and not any(self._is_taken(one) for one in companions if one.key.endswith("/")):
                lost = [file.key for file in companions if not reviewer.has_copy(file)]
                kept.append(Kept(checkpoint, list(filter(reviewer.has_copy, companions)), lost))
        return kept

    def _is_taken(self, directory: SavedFile) -> bool:
        """Returns whether the path of a directory belongs to another user now."""
        new = self._names.find(directory.key)
        return new is not None and new.ino != directory.ino and new.uid != directory.uid

    def _with_lost_saves(self, series: KeptSeries, plan: Restoration) -> Restoration:
        """Adds the numbered saves that have lost a file or a rank, between the one that returns and the record."""
        aside = {entry.key: entry for entry in plan.aside}
        for save in series.history.current.values() if plan.is_of_series else ():
            files = [file for file in save.listing.files.values() if file.key not in aside]
            is_between = save.label != plan.back.label and save.saved_ns > plan.back.saved_ns
            lacks_rank = series.silent_rank is not None and save.verdict.is_of_rank
            if is_between and (
                lacks_rank or any(file.is_data and self._reviewer.is_lost(file) for file in files)
            ):
                aside |= {entry.key: entry for entry in save.listing.entries}
        return replace(plan, aside=tuple(outermost(aside)))

    async def _is_certain(self, series: KeptSeries, plan: Restoration, deadline_s: float) -> bool:
        """Returns True at once if a plan relies on no object in doubt, and otherwise False after a pause."""
        doubted = next(
            filter(self._is_in_doubt, (*plan.back.files, *(file for file, _ in plan.restored))),
            None,
        )
        if doubted is None:
            return True
        if trio.current_time() > deadline_s:
            raise CkptfsError(f"the store has not answered a request for {doubted.key}")
        self.awaiting_store.add(series)
        try:
            await trio.sleep(POLL_S)
        finally:
            self.awaiting_store.discard(series)
        return False

    def _numbers_of(self, checkpoint: WholeSave) -> tuple[int, ...]:
        place = self._book.locate(checkpoint.files[0].key)
        return place.group.numbers if place is not None and place.group is not None else ()

    def report_losses(self, series: KeptSeries) -> None:
        """Says why the job will get EIO, if its newest save has a lost file."""
        history = series.history
        newest = (save for save in history.saves[-1:] if history.current.get(save.label) is save)
        files = (file for save in newest for file in save.listing.files.values())
        if (lost := next(filter(self._reviewer.is_lost, files), None)) and self._is_of_save(
            series, lost
        ):
            log.error(
                "cannot recover %s: it is lost, and no complete checkpoint of its series has a copy; "
                "bring back the node that wrote it, or delete it",
                lost.key,
            )

    def _is_in_doubt(self, file: SavedFile) -> bool:
        if self._store is None or not file.has_bytes or self._site.has_copy(file):
            return False
        return self._store.is_in_doubt(file)

    def _can_return(
        self,
        series: KeptSeries,
        checkpoint: WholeSave,
        removed: Container[str] = (),
        *,
        replaces_home: bool,
    ) -> bool:
        """Returns whether a checkpoint has a copy, and a user has neither removed its run nor moved it elsewhere.

        *removed*: the keys that its job has removed.
        """
        place = self._book.locate(checkpoint.files[0].key) if checkpoint.files else None
        if place is None or not self._reviewer.can_copy(checkpoint):
            return False
        if any(map(self._is_taken, checkpoint.directories)):
            return False
        missing = self._missing(series, checkpoint)
        habit = series.history.habit
        is_by_job = replaces_home
        replaces_home = replaces_home or habit.deletes_first
        if not missing and (replaces_home or not habit.names):
            return True
        run = directory_of(place.home) if series.record.is_fixed and replaces_home else place.home
        if series.record.is_fixed and run in removed and "#" in role_in_job(run.split("/")[-2]):
            # 100/ above 100/actor/ is a save, whose name is not learned yet.
            run = directory_of(run)
        then = next((each for each in checkpoint.directories if each.key == run), None)
        now = self._names.find(run) if run else None
        if then is not None and (now is None or (then.ino and now.ino != then.ino)):
            return False
        # after `cp -al`, a file that the job has deleted still has a name in the other run
        renamed = (file for file in missing if self._book.writers.deleter_of(file.ino) is None)
        moved = [each.key for file in renamed for each in self._names.names_of(file.ino)]
        is_kept_as_backup = series.record.is_fixed and (is_by_job or bool(series.history.current))
        return not moved or (is_kept_as_backup and not moved[0].startswith(ASIDE))

    def _missing(self, series: KeptSeries, checkpoint: WholeSave) -> list[SavedFile]:
        """Returns the files without a name. To look up all of a large checkpoint would stall the mount."""
        own, find = series.history.current.get(checkpoint.label), self._names.find
        listed: Container[str] = ()
        if own is not None and len(checkpoint.files) > BATCH_FILES and not series.needs_listing:
            listed = own.listing.files
        return [each for each in checkpoint.files if each.key not in listed and not find(each.key)]

    def _with_pointers(self, series: KeptSeries, plan: Restoration) -> Restoration:
        """Makes pointers name the checkpoint that returns, where the record of writers does not."""
        place = self._book.grouping.place
        _, back = place(plan.back.files[0].key if plan.is_of_series else plan.path)
        leaving = {group for entry in plan.aside if (group := place(entry.key)[1]) is not None}
        restored = {file.key: file for file, _ in plan.restored}
        for key, tracker in series.trackers.items():
            text = (tracker.text or b"").decode(errors="surrogateescape")
            named = next((group for group in leaving if mentions(key, text, group)), None)
            if leaving and not tracker.size:
                # The job was killed inside `latest`, so an older text shows its form.
                text, named = self._last_text(series, key)
            new = named and back and retarget(key, text, named, back)
            if new and key not in restored:
                # As another version, it sets the old pointer aside, where an undo finds it.
                data = new.encode(errors="surrogateescape")
                restored[key] = replace(tracker, version=0, text=data)
            elif back and leaving and key in restored:
                # With saves that overlap, `latest` gets to step_4/ only inside step_5/.
                versions = (one for one in (tracker, *plan.back.pointers) if one.key == key)
                own = (one for one in versions if _names_only(one, back, leaving))
                restored[key] = max([restored[key], *own], key=lambda one: one.mtime_ns)
                if restored[key] is tracker and not self._reviewer.is_lost(tracker):
                    del restored[key]
        return replace(plan, restored=tuple((file, 0) for file in restored.values()))

    def _last_text(self, series: KeptSeries, key: str) -> tuple[str, Group | None]:
        """Returns a text that a pointer has had, and the checkpoint that it named."""
        seen = filter(None, (save.checkpoint for save in reversed(series.history.saves)))
        for checkpoint in (*seen, *series.record.checkpoints()):
            for pointer in checkpoint.pointers:
                if pointer.key == key and pointer.text:
                    text = pointer.text.decode(errors="surrogateescape")
                    return text, self._book.group_of(checkpoint.files[0].key)
        return "", None

    def is_allowed(self, plan: Restoration) -> bool:
        """Returns whether the rules let a plan be executed without a request."""
        rule_for = self._book.grouping.policy.rule_for
        files = *plan.back.files, *plan.aside, *(file for file, _ in plan.restored)
        return all(rule_for(file.key).rule.on_loss != "fail" for file in files)

    def _if_allowed(self, plan: Restoration | UndoRefusal) -> Restoration | UndoRefusal:
        if isinstance(plan, Restoration) and not self.is_allowed(plan):
            return UndoRefusal('a rule has on_loss = "fail"')
        return plan

    async def begin(self, series: KeptSeries, plan: Restoration, cause: str) -> RecoveryReport:
        """Records a plan, and executes it."""
        return await self._finish(series, self.record(series, plan, cause))

    def record(self, series: KeptSeries, plan: Restoration, cause: str) -> Restoration:
        """Records a plan for `resume`, which each review calls."""
        restored = self._with_inodes([file for file, _ in plan.restored])
        folder = folder_name(self._names.now_ns(), RECOVERY)
        keys = (each.key for each in (*plan.back.directories, *(file for file, _ in restored)))
        created = tuple(key for key in keys if self._names.find(key) is None)
        cause = f"{cause} ({plan.reason})" if plan.reason else cause
        plan = replace(plan, restored=restored, folder=folder, cause=cause, created=created)
        series.begin_recovery(plan)
        return plan

    def _with_inodes(self, files: list[SavedFile]) -> tuple[tuple[SavedFile, InodeNumber], ...]:
        """Chooses the inode of each file that returns. Hard links of a file that was overwritten return with it."""
        restored: dict[str, tuple[SavedFile, InodeNumber]] = {}
        for file, ino in zip(files, self._names.new_inos(len(files)), strict=True):
            restored.setdefault(file.key, (file, file.ino if self._has_other_name(file) else ino))
            links = self._names.names_of(file.ino) if file.has_bytes else []
            if any(link.key == file.key and link.id != file.id for link in links):
                for link in links:
                    if not is_aside(link.key):
                        restored.setdefault(link.key, (replace(file, key=link.key), ino))
        return tuple(restored.values())

    def _has_other_name(self, file: SavedFile) -> bool:
        others = (each for each in self._names.names_of(file.ino) if each.key != file.key)
        return file.has_bytes and any(each.id == file.id for each in others)

    async def resume(self, series: KeptSeries) -> None:
        """Executes the plan that an interrupted recovery has recorded, if there is one."""
        if (plan := series.record.restoration) is None:
            return
        await self._reviewer.commit(series)
        deadline_s = trio.current_time() + DOUBT_S
        while not await self._is_certain(series, plan, deadline_s):
            pass  # only a round of uploads ends a doubt, and none begins during `_finish`
        await self._finish(series, plan)

    async def _finish(self, series: KeptSeries, plan: Restoration) -> RecoveryReport:
        """Executes a recorded plan."""
        with self._book.changing_names(series):
            await self._reviewer.commit(series)
            await self._prepare_copies(series, plan)
            self._require_directories(series, plan)
            replaced = [
                now.key
                for file, _ in plan.restored
                if (now := self._names.find(file.key))
                and (now.version, now.mtime_ns) != (file.version, file.mtime_ns)
            ]
            self._book.note_torn(self._torn_weights(series), self._names.names_of)
            await self._names.restore(plan, self._site.create)
            self._start_from(series, plan)
            await self._reviewer.commit(series)
        return self._report(series, plan, replaced)

    def _torn_weights(self, series: KeptSeries) -> set[VersionId]:
        """Finds the usual weights of the last save whose format proves that they are truncated."""
        history = series.history
        save = history.saves[-1] if history.saves else None
        if save is None or (before := history.predecessor_of(save)) is None:
            return set()
        usual = {history.name_of(file.key) for file in before.data()}
        weights = {file.id for file in save.data() if history.name_of(file.key) in usual}
        return {one for one in weights & series.verdicts.keys() if series.verdicts[one].is_proof}

    def _require_directories(self, series: KeptSeries, plan: Restoration) -> None:
        """Gives up a plan if a user has removed its run since."""
        for key in {directory.key for directory in plan.back.directories} - {*plan.created}:
            if self._names.find(key) is None:
                series.abandon_recovery()
                raise CkptfsError(f"{key} was removed during its recovery")

    async def undo(self, series: KeptSeries, done: Reversal, cause: str) -> None:
        """Undoes a recovery. A name that has changed since stays as it is."""
        restored = {
            version for each in series.record.reversals for version in each.restored.values()
        }
        with self._book.changing_names(series):
            await self._names.reverse(done, restored)
            self._book.note_undone(series, done)
        log.warning("after %s, the files in %s are back in their run", cause, done.folder)

    async def _prepare_copies(self, series: KeptSeries, plan: Restoration) -> None:
        """Waits until each file that returns has a copy under its new inode number."""
        originals = {}
        async for file, ino in in_slices(plan.restored):
            if file.has_bytes and ino != file.ino:
                originals[replace(file, ino=ino)] = file
                await self._reassign(file, ino)
        twins = list(originals)
        deadline_s = trio.current_time() + HOLD_S + HOLD_PER_FILE_S * len(twins)
        while twins := await keep_if(self._lacks_copy, twins):
            if trio.current_time() > deadline_s:
                async for twin, file in in_slices(originals.items()):
                    if not self._names.names_of(twin.ino):  # the next plan looks for the original
                        await self._reassign(twin, file.ino)
                series.abandon_recovery()
                raise CkptfsError(f"no node confirms its copy of {twins[0].key}")
            await trio.sleep(POLL_S)

    async def _reassign(self, file: SavedFile, ino: InodeNumber) -> None:
        if self._store is not None:
            await self._store.reassign(file, ino)

    def _lacks_copy(self, file: SavedFile) -> bool:
        return not (self._reviewer.is_stored(file) or self._site.is_held(file))

    def _start_from(self, series: KeptSeries, plan: Restoration) -> None:
        """Makes the checkpoint that has returned the newest one in the record."""
        start_again(series, plan, self._names, has_replicas=self._site.has_replicas)
        changed = (file for file in (*plan.aside, *dict(plan.restored)) if file.text is None)
        names = {place.series for file in changed if (place := self._book.locate(file.key))}
        others = filter(None, map(self._book.series.get, names - {series.record.name}))
        series.end_recovery(plan, self._reversal_of(plan), others)

    def _reversal_of(self, plan: Restoration) -> Reversal:
        find, largest = self._names.find, plan.back.largest()
        restored = {
            file.key: now.id
            for file, ino in plan.restored
            if (now := find(file.key)) and (now.ino == ino or not file.has_bytes)
        }
        return Reversal(
            plan.folder, self._names.now_ns(), find(largest.key) or largest, restored,
            tuple(entry.key for entry in plan.aside), plan.created, plan.arenas, plan.is_only_lost,
        )  # fmt: skip

    def describe(
        self, series: KeptSeries, plan: Restoration, replaced: list[str]
    ) -> RecoveryReport:
        first = plan.path or (plan.back.largest().key if plan.is_of_series else "")
        place = self._book.locate(first)
        path = first if place is None or place.group is None else place.group.entry
        aside = [*(entry.key.rstrip("/") for entry in plan.aside), *replaced][:MAX_LISTED]
        now_ns, name = self._names.now_ns(), series.record.name
        saved_ns = max(plan.back.saved_ns, plan.path_ns)
        return RecoveryReport(now_ns, name, plan.cause, path, tuple(aside), plan.folder, saved_ns)

    def _report(self, series: KeptSeries, plan: Restoration, replaced: list[str]) -> RecoveryReport:
        report = self.describe(series, plan, replaced)
        self._book.note_recovery(report)
        saved = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(report.saved_ns / 1e9))
        aside = f"; moved to {plan.folder}: {', '.join(report.paths)}" if report.paths else ""
        resumes = (
            f"the job resumes from {report.path}, saved {saved}"
            if report.path
            else "no earlier save is known"
        )
        log.warning("recovery after %s: %s%s", plan.cause, resumes, aside)
        return report
