"""Says what the keeper has learned about a job, and what a failure would change now.

Invariant: it pretends the failure to the function that plans recoveries, and changes nothing.
"""

import signal
from collections.abc import Collection
from typing import NamedTuple

from fs.checkpoints.names import is_best
from fs.checkpoints.records import (
    Ending,
    RecoveryReport,
    Restoration,
    SavedFile,
    SeriesRecord,
    replace,
)
from fs.checkpoints.save import Evidence
from fs.checkpoints.saves import SaveHistory
from fs.metadata.paths import paths_above
from fs.writers.writes import NODE_LOST, Writer
from replicator.saves.book import UNKNOWN_NAMES, KeptSeries, SeriesBook
from replicator.saves.evidence.deaths import unknown_homes
from replicator.saves.evidence.parts import parts_of
from replicator.saves.recovery.new_mount import plan_together
from replicator.saves.recovery.recovering import Recoverer
from replicator.saves.recovery_rules.comparison import ComparedSave
from replicator.saves.recovery_rules.jobs import WritingJob, job_of
from replicator.saves.recovery_rules.last_save import Decision
from replicator.saves.recovery_rules.undo import UndoRefusal
from replicator.saves.review import Reviewer
from replicator.saves.site import Names, Site, StoreSide

MAX_JOBS = 8


class Forecast(NamedTuple):
    """The result of a failure. *report*: the recovery; None if nothing would move."""

    evidence: Evidence
    reason: str
    is_undone: bool = False
    is_warning: bool = False
    report: RecoveryReport | None = None


class Previewer:
    """Answers questions about the jobs of *book*. Raises CkptfsError, FsError."""

    def __init__(self, book: SeriesBook, names: Names, site: Site, store: StoreSide | None) -> None:
        self._book = book
        self._names = names
        self._site = site
        self._store = store
        self._reviewer = Reviewer(book, names, site, store)

    async def jobs_below(self, path: str, uid: int | None) -> list[WritingJob]:
        """Returns the running jobs that have saved at or below a path, or else the last one. *uid*: only its own."""
        below, known = f"{path}/".lstrip("/"), self._book.writers
        writers = [
            writer
            for writer in filter(None, map(known.get, known.ids()))
            if uid in (None, writer.uid)
            and any(one.is_data and f"{one.key}/".startswith(below) for one in writer.writes)
        ]
        writers.sort(key=lambda writer: -writer.active_ns)
        running = [writer for writer in writers if self._reviewer.deaths.is_running(writer)]
        jobs = await self._reviewer.deaths.jobs_of(running or writers[:1], {})
        helpers = {child.id for job in jobs for child in job.helpers}
        return [job for job in jobs if job.writers[0].id not in helpers][:MAX_JOBS]

    def series_of(self, job: WritingJob) -> list[KeptSeries]:
        """Returns the series that would hear of the end of a job, the numbered ones first."""
        book = self._book
        places = (book.place_of(write.key) for save in job.saves[-2:] for write in save.writes)
        names = {place.series for place in places if place}
        series = list(filter(None, map(book.series.get, sorted(names))))
        series.sort(key=lambda one: one.record.is_fixed)
        for home in unknown_homes(job.writers, book.group_of) or ([] if series else [""]):
            record = SeriesRecord(home + UNKNOWN_NAMES, is_fixed=True, homes=(home,))
            series.append(KeptSeries(record, SaveHistory(is_fixed=True, settle_ns=0)))
        return series

    async def compare(self, series: KeptSeries, job: WritingJob) -> ComparedSave:
        """Returns the last save of a job beside its precedents."""
        job, facts = await self._reviewer.last_saves.gather(series, job)
        return ComparedSave(job, job.saves[-1], facts)

    async def compare_alone(self, series: KeptSeries, writer: Writer) -> ComparedSave | None:
        """Like `compare` for the files of one process, which is much cheaper. None: it has not saved."""
        commit = self._book.grouping.policy.commit_for(write.key for write in writer.writes)
        job = job_of(writer, {writer.id: writer}, self._book.group_of, commit)
        saves = [save for save in job.saves if save.large]
        return await self.compare(series, job._replace(saves=saves)) if saves else None

    async def forecast(self, job: WritingJob, lost: Collection[int]) -> Forecast:
        """Returns what happens if some arenas are lost now, and all other processes of a job are killed."""
        now_ns, site = self._names.now_ns(), self._site.without(lost)
        reviewer = Reviewer(self._book, self._names, site, self._store)
        recoverer = Recoverer(self._book, reviewer, self._names, site, self._store)
        endings = [Ending(arena, now_ns, has_died=True) for arena in lost]
        writers = []
        for writer in job.writers:
            arena, number = writer.id
            if writer.ended_ns:
                writers.append(writer)
            elif arena in lost:
                writers.append(replace(writer, ended_ns=now_ns, status=NODE_LOST))
            else:
                writers.append(replace(writer, ended_ns=now_ns + 1, status=int(signal.SIGKILL)))
                endings.append(Ending(arena, now_ns, True, frozenset(), writer=number))
        job = job._replace(writers=writers, awaited=[])
        forecast = Forecast(Evidence.NONE, "no file of the last save would be lost")
        for series in self.series_of(job):
            async with series.lock:
                saves = series.history.current.values()
                await site.look_up([one for save in saves for one in save.listing.files.values()])
                outcome, _ = await recoverer.plan_for(series, [job], endings)
            if (plan := outcome.plan) is not None:
                evidence = outcome.answers[0][0].evidence if outcome.writers else Evidence.CERTAIN
                replaced = [file.key for file, _ in plan.restored if self._names.find(file.key)]
                report = recoverer.describe(series, plan, replaced)
                return Forecast(evidence, plan.reason, is_undone=True, report=report)
            if outcome.answers and not forecast.is_warning:
                forecast = _without_plan(*outcome.answers[0])
        return forecast

    async def forecast_new_mount(self, case: ComparedSave) -> Forecast:
        """Returns what a new mount of the store does after the loss of all nodes. It has no record of writers."""
        reviewer = _StoreReviewer(self._book, self._names, self._site, self._store)
        recoverer = Recoverer(self._book, reviewer, self._names, self._site, self._store)
        found = {one: self._names.find(one.key) for one in case.save.large if not one.is_open}
        # After a recovery, the names show an earlier save.
        files = (
            now
            for one, now in found.items()
            if now and (now.mtime_ns >= one.began_ns or one.has_made(now))
        )
        staying = {file.key for file in files if not reviewer.is_lost(file)}
        reports = []
        plans: dict[KeptSeries, Restoration | UndoRefusal] = {}
        for series in self.series_of(case.job):
            if series not in plans:
                plans |= await plan_together(
                    self._book, recoverer, list(parts_of(self._book, series))
                )
            plan, safe = plans[series], series.record.store.safe
            if isinstance(plan, UndoRefusal) and not plan.is_harmless:
                return Forecast(Evidence.NONE, plan.reason, is_warning=True)
            if isinstance(plan, Restoration):
                replaced = [file.key for file, _ in plan.restored if self._names.find(file.key)]
                aside = {entry.key.rstrip("/") for entry in plan.aside}.union(replaced)
                staying = {key for key in staying if aside.isdisjoint([key, *paths_above(key)])}
                reports.append(recoverer.describe(series, plan, replaced))
            elif safe is not None:
                reports.append(recoverer.describe(series, Restoration(safe, (), ()), []))
        if not reports:
            reason = "no save is known to be complete in a store"
            return Forecast(Evidence.CERTAIN, reason, is_warning=True)
        is_partial = case.save.is_committed is False or bool(case.missing)
        if case.save.is_committed:
            # Each rank may write a commit of its own.
            is_partial = case.lacks(case.last_file)
        if staying and (is_partial or len(staying) < len(case.save.large)):
            reason = f"a new mount would keep {min(staying)}, and not find the rest of that save"
            return Forecast(Evidence.NONE, reason, is_warning=True)
        report = max(
            reports,
            key=lambda one: (
                not any(map(is_best, one.path.split("/"))),
                bool(one.paths),
                one.saved_ns,
            ),
        )
        reason = "it is the newest complete save in the store"
        return Forecast(Evidence.NONE, reason, is_undone=bool(report.paths), report=report)


class _StoreReviewer(Reviewer):
    """Sees only the copies in the object store."""

    def has_copy(self, file: SavedFile) -> bool:
        return not file.has_bytes or self.is_stored(file)

    def is_lost(self, file: SavedFile) -> bool:
        return not self.has_copy(file)


def _without_plan(decision: Decision, refusal: UndoRefusal | None) -> Forecast:
    if refusal is None or (decision.writes and refusal.is_harmless):
        # The names do not show a file yet that is open on another node.
        return Forecast(decision.evidence, decision.reason, is_undone=True)
    return Forecast(decision.evidence, refusal.reason, is_warning=not refusal.is_harmless)
