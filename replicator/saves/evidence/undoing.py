"""Gathers the facts about a job's files for saves.recovery_rules.last_save and replicator.saves.recovery_rules.undo."""

import posixpath
from collections.abc import Callable, Iterable
from functools import partial

from fs.checkpoints.frameworks import FINAL_MARKERS
from fs.checkpoints.judge import FileVerdict
from fs.checkpoints.kinds import WEIGHTS, kind_of
from fs.checkpoints.names import is_staged, without_ranks
from fs.checkpoints.records import Restoration, SavedFile, WholeSave
from fs.checkpoints.save import SaveVerdict
from fs.checkpoints.vocabulary import is_tracker
from fs.metadata.paths import directory_of
from fs.metadata.usage import FileUse
from fs.threads import for_each, in_slices, run_in_thread
from fs.writers.bursts import Burst, saves_of, under_final_names
from fs.writers.writes import NODE_LOST, SECOND_NS, Kind, Write, role_in_job
from replicator.saves.book import KeptSeries, SeriesBook
from replicator.saves.evidence.commit_files import CommitFiles
from replicator.saves.evidence.companions import unproven_files
from replicator.saves.evidence.deaths import Deaths
from replicator.saves.evidence.listing import READS_AT_ONCE, SeriesReader
from replicator.saves.evidence.outputs import is_output
from replicator.saves.recovery_rules.comparison import (
    DUE_NS,
    ComparedSave,
    Facts,
    LateRank,
    Precedent,
)
from replicator.saves.recovery_rules.jobs import WritingJob
from replicator.saves.recovery_rules.last_save import Decision, decide, running_saves, without_rank
from replicator.saves.recovery_rules.partners import with_partners
from replicator.saves.recovery_rules.undo import Kept, Scene, UndoRefusal, directories_of, plan_undo
from replicator.saves.recovery_rules.verdicts import judge_save
from replicator.saves.site import Names, Site, StoreSide, files_below

THREAD_FILES = 500


class LastSaves:
    """Examines the last saves of jobs. *is_lost*: whether reading a file fails. Raises CkptfsError, FsError."""

    def __init__(
        self,
        book: SeriesBook,
        names: Names,
        site: Site,
        store: StoreSide | None,
        reader: SeriesReader,
        is_lost: Callable[[SavedFile], bool],
        deaths: Deaths,
    ) -> None:
        self._book = book
        self._names = names
        self._site = site
        self._store = store
        self._reader = reader
        self._is_lost = is_lost
        self._deaths = deaths
        self._commits = CommitFiles(book, names)

    async def decide(self, series: KeptSeries, job: WritingJob) -> Decision:
        """Decides about the last save of a job. Needs the lock of a series that it has written."""
        job, facts = await self.gather(series, job)
        decision = await self.decide_by(job, await self._with_contents(series, job, facts))
        wider = await self._without_silent_rank(series, job, facts)
        # The ranks may hang in their only such save, so the usual decision does not wait for them.
        if wider and (not decision.writes or len(wider.job.saves) > 1):
            return wider
        if not decision.writes:
            return decision
        lost_ns = {one.id[0]: one.ended_ns for one in job.writers if one.status == NODE_LOST}
        known = self._book.writers.of_user(job.first_end.uid)
        others = [self._deaths.as_ended(one, lost_ns) for one in known]
        extend = partial(with_partners, is_wanted=series.is_wanted)
        return await run_in_thread(extend, decision, others, facts.group_of, self._names.now_ns())

    async def _without_silent_rank(
        self, series: KeptSeries, job: WritingJob, facts: Facts
    ) -> Decision | None:
        """Decides about a job that has saved without a silent rank. Nothing moves while it may still save."""
        silent = series.silent_rank
        if silent is None or {one.id for one in silent.savers}.isdisjoint(
            one.id for one in job.writers
        ):
            return None
        ended = {one.id for one in job.writers if one.ended_ns}
        ranks = (*silent.savers, *(() if silent.was_away else [silent.process]))
        awaited = [one for one in ranks if one.id not in ended and self._deaths.is_running(one)]
        rank = LateRank(silent.process, silent.key)
        job = job._replace(awaited=awaited)
        return await run_in_thread(without_rank, job, facts, silent.since_ns, rank)

    async def decide_by(self, job: WritingJob, facts: Facts) -> Decision:
        if len(job.saves[-1].files) + len(facts.unrecorded) > THREAD_FILES:
            return await run_in_thread(decide, job, facts)
        return decide(job, facts)

    async def gather(self, series: KeptSeries, job: WritingJob) -> tuple[WritingJob, Facts]:
        """Returns a job with its commits, and the facts for which no file must be read."""
        job = await self._commits.apply(series, job)
        return job, await self._facts(series, job)

    async def judge(
        self, series: KeptSeries, job: WritingJob, weights: SavedFile
    ) -> tuple[Burst, SaveVerdict] | None:
        """Returns the save of a job that has made some weights, and the verdict on it."""
        job = await self._commits.apply(series, job)
        for at, save in enumerate(job.saves):
            if any(write.has_begun(weights) for write in save.large):
                facts = await self._facts(series, job._replace(saves=job.saves[: at + 1]))
                if len(save.files) > THREAD_FILES:
                    return save, await run_in_thread(_verdict, job, save, facts)
                return save, _verdict(job, save, facts)
        return None

    async def _facts(self, series: KeptSeries, job: WritingJob) -> Facts:
        record, loaded = series.record, self._loaded(series, job)
        unrecorded = await self._unrecorded(series, job) + self._new_markers(job, loaded)
        idle = (one for one in record.absences if one.seen_ns < job.saves[-1].began_ns - SECOND_NS)
        earlier = _checkpoint_before(series, job)
        keys = [file.key for file in earlier.files if file.is_data] if earlier else []
        return Facts(
            loaded=loaded,
            unrecorded={file.key: file.size for file in unrecorded if not self._is_cut_off(file)},
            group_of=self._book.grouping_for_threads(),
            accepted_ns=record.accepted_ns,
            saved_keys=series.history.habit.names or keys if record.is_fixed else (),
            numbered_keys=() if record.is_fixed else keys,
            node_lost_ns=max((one.loss.at_ns for one in idle), default=0),
            commit=self._commits.name_for(job),
        )

    def _is_cut_off(self, file: SavedFile) -> bool:
        """Returns whether its writer has left a file open and empty. Such a file completes no save."""
        write = self._book.writers.last_write(file.ino)
        return write is not None and write.is_open and not file.size

    def _new_markers(self, job: WritingJob, loaded: Precedent | None) -> list[SavedFile]:
        """Returns the usual trackers and markers that any process has set since the last save began."""
        keys = {key for save in job.saves[-2:-1] for key in save.files}
        keys.update(loaded.sizes if loaded else ())
        markers = (
            key
            for key in keys
            if is_tracker(key) or FINAL_MARKERS.fullmatch(posixpath.basename(key))
        )
        files = filter(None, map(self._names.find, markers))
        new = (file for file in files if file.size and file.mtime_ns > job.saves[-1].began_ns)
        # last.pt holds weights, and step_4/.metadata can come after step_5/ has begun.
        return [
            one
            for one in new
            if not (kind_of(one.key) is WEIGHTS and one.is_data)
            and not self._book.group_of(one.key)
        ]

    async def _with_contents(self, series: KeptSeries, job: WritingJob, facts: Facts) -> Facts:
        """Adds which files are lost, and what the formats of the others show."""
        writes = [write for save in running_saves(job) for write in save.files.values()]
        files = await self._files_of(writes)
        await self._site.look_up(files.values())
        lost = {write for write, file in files.items() if self._is_lost(file)}
        # The entry of a node's last call can arrive without the change.
        last_ns = {writer.active_ns for writer in job.writers if writer.status == NODE_LOST}
        lost |= {one for one in writes if one.ended_ns in last_ns and self._has_not_happened(one)}
        # A lost node has never published its open file, so no contents can change the decision.
        is_certain = _has_cut_overlap(job) or any(
            write in lost or (write.is_open and write.is_data and write not in files)
            for write in job.saves[-1].files.values()
        )
        has_earlier = len(job.saves) > 1 or job.loaded or facts.saved_keys or facts.numbered_keys
        if is_certain or not has_earlier:
            return facts._replace(lost=lost)
        left_open = (one for writer in job.writers for one in writer.writes[-1:] if one.is_open)
        files |= await self._files_of(write for write in left_open if write.is_data)
        # A job may sync its weights, and never close them. Their format can then show that they are whole.
        closed = {
            write: file
            for write, file in files.items()
            if write.size or not write.is_open or FileUse.SYNCED in self._names.usage_of(file)
        }
        return facts._replace(lost=lost, verdicts=await self._verdicts(series, job, closed))

    def _has_not_happened(self, write: Write) -> bool:
        now = self._names.find(write.key)
        return not write.is_open and now is not None and now.mtime_ns == write.replaced_ns

    async def _files_of(self, writes: Iterable[Write]) -> dict[Write, SavedFile]:
        """Returns the results of changes, as far as they still have their names."""
        files = {write: self._names.find(write.key) async for write in in_slices(list(writes))}
        return {write: file for write, file in files.items() if file and write.has_made(file)}

    async def _verdicts(
        self, series: KeptSeries, job: WritingJob, files: dict[Write, SavedFile]
    ) -> dict[Write, FileVerdict]:
        """Checks the formats of the last save, and of the precedents of those files that fail."""
        verdicts: dict[Write, FileVerdict] = {}

        async def check(found: tuple[Write, SavedFile]) -> None:
            write, file = found
            if write.kind is Kind.FILE and (verdict := await self._reader.verdict_of(series, file)):
                verdicts[write] = verdict

        await for_each(list(files.items()), check, READS_AT_ONCE)
        roles = {write.role for write, verdict in verdicts.items() if verdict.problem}
        models = {
            one.role: one
            for save in job.saves[:-1]
            for one in save.files.values()
            if one.role in roles and one not in files
        }
        earlier = await self._files_of(models.values())
        for write in models.values():
            versions = filter(None, (save.written.get(write.key) for save in series.history.saves))
            if (overwritten := next(filter(write.has_made, versions), None)) is not None:
                earlier[write] = overwritten
        await for_each(list(earlier.items()), check, READS_AT_ONCE)
        return verdicts

    def _loaded(self, series: KeptSeries, job: WritingJob) -> Precedent | None:
        """Returns the last whole save of a series, if the job has read one of the series."""
        if series not in self._loaded_series(job):
            return self._loaded_by_record(job) if series.has_unknown_names else None
        checkpoint = _checkpoint_before(series, job)
        if checkpoint is None:
            return None
        habit, roles = checkpoint.habit, set(map(role_in_job, job.loaded))
        usual, name_of = set(habit.names), series.history.name_of
        files = [
            file
            for file in checkpoint.files
            if name_of(file.key) in usual
            or (not usual and (checkpoint.label or role_in_job(file.key) in roles))
        ]
        if not checkpoint.label or any(
            one.key.count("/") == series.record.homes[0].count("/") for one in files
        ):
            # other jobs may save in the same directory
            files = [file for file in files if not file.is_data or role_in_job(file.key) in roles]
        files += checkpoint.pointers
        for file in self._saved_with(checkpoint, series, job):
            # the record has no reads of small files
            if role_in_job(file.key) in roles or (file.has_bytes and not file.is_data):
                files.append(file)
        return Precedent(
            {file.key: file.size for file in files},
            habit.length_ns,
            habit.deletes_first,
            _last_of(files),
        )

    def _loaded_series(self, job: WritingJob) -> set[KeptSeries]:
        places = filter(None, map(self._book.locate, job.loaded))
        return set(filter(None, (self._book.series.get(place.series) for place in places)))

    def _saved_with(
        self, checkpoint: WholeSave, series: KeptSeries, job: WritingJob
    ) -> list[SavedFile]:
        """Returns the companions of a checkpoint. Once epoch_5/ is safe, only the series of state.pt knows epoch_4/."""
        files = list(series.record.companions.get(checkpoint.saved_ns, ()))
        weights = {(file.key, file.mtime_ns) for file in checkpoint.files if file.is_data}
        for other in self._loaded_series(job) - {series}:
            for part in other.record.checkpoints():
                companions = other.record.companions.get(part.saved_ns, ())
                if any((file.key, file.mtime_ns) in weights for file in companions):
                    carried = set(part.carried)
                    files += [
                        file for file in part.files if file.is_data and file.key not in carried
                    ]
                    files += companions
        return files

    def _loaded_by_record(self, job: WritingJob) -> Precedent | None:
        """Returns the save of an earlier process from which the job has read weights like its own."""
        roles = {write.role for write in job.saves[-1].large}
        keys = sorted(key for key in job.loaded if role_in_job(key) in roles)[-1:]
        for author in self._book.writers.authors(filter(None, map(self._names.find, keys))):
            for save in saves_of(author.writes, self._book.group_of):
                if keys[0] in save.files and len(job.writers) == 1:
                    return Precedent.of(save)
        return None

    async def _unrecorded(self, series: KeptSeries, job: WritingJob) -> list[SavedFile]:
        """Returns the files that belong to a job's last save by their names, although its record lacks them."""
        last, book = job.saves[-1], self._book
        written = (write.key for write in last.writes if write.kind in (Kind.FILE, Kind.DIRECTORY))
        places = (place for place in map(book.locate, written) if place)
        labels = {place.label for place in places if place.series == series.record.name}
        ranks, roles = set(map(without_ranks, last.files)), {write.role for write in last.large}
        born_ns = min(writer.born_ns for writer in job.writers)
        since_ns = job.saves[-2].ended_ns if len(job.saves) > 1 else born_ns
        files = []
        for save in filter(None, map(series.history.current.get, labels)):
            is_directory = any(entry.key.endswith("/") for entry in save.listing.entries)
            least_ns = born_ns if save.label else max(since_ns, last.began_ns - SECOND_NS)
            async for file in in_slices(list(save.listing.files.values())):
                if file.key in last.files or file.mtime_ns <= least_ns:
                    continue
                if any(one.uid != job.writers[0].uid for one in book.writers.authors([file])):
                    continue
                is_alike = role_in_job(file.key) in roles and not book.writers.last_write(file.ino)
                if is_directory or is_alike or without_ranks(file.key) in ranks:
                    files.append(file)
        return files

    def series_of(self, writes: Iterable[Write]) -> set[KeptSeries]:
        """Returns the series whose checkpoints some changes add to, replace or remove."""
        found = set()
        for write in writes:
            is_new = write.replaced_ns is None and write.kind not in (Kind.DELETE, Kind.MOVE)
            place = self._book.place_of(write.source if write.kind is Kind.MOVE else write.key)
            if place is not None and (place.group or not is_new):
                found.add(self._book.series.get(place.series))
        return set(filter(None, found))

    async def plan(
        self,
        series: KeptSeries,
        decision: Decision,
        kept_of: Callable[[KeptSeries], list[Kept]],
        has_copy: Callable[[SavedFile], bool],
    ) -> Restoration | UndoRefusal:
        """Returns the changes that a decision needs. *kept_of*: the checkpoints of a series that can return."""
        book, job = self._book, decision.job
        writes = [write for save in job.saves for write in save.writes]
        own = [kept for kept in kept_of(series) if book.is_of_series(kept.checkpoint, series)]
        # it200/ was kept under fixed names, until the third save made a series of it#/
        deleted = {directory_of(one.key) + "*" for one in writes if one.kind is Kind.DELETE}
        related = self.series_of(writes) | self._loaded_series(job)
        related.update(filter(None, map(book.series.get, deleted)))
        others = [kept for other in related - {series} for kept in kept_of(other)]
        unproven = [file for one in {series, *related} for file in unproven_files(one.record)]
        directories = directories_of(writes, book.group_of)
        keys = {*directories, *job.loaded, *(write.key for write in (*writes, *decision.writes))}
        keys |= {file.key for kept in own for file in kept.files()}
        keys |= {lock.key for lock in job.locks}
        keys |= {w.key for one in job.writers for w in one.writes if w.is_open and is_staged(w.key)}
        changes = under_final_names({write for one in job.writers for write in one.writes})
        changes += (write for _, writes in decision.unproven for write in writes)
        keys |= {write.key for write in changes}
        keys |= {
            key
            for kept in others
            if not kept.checkpoint.label
            for key in kept.checkpoint.habit.names
        }
        below = {key: await files_below(self._names, key, with_empty=True) for key in directories}
        is_last = not set(job.saves[-1].writes).isdisjoint(decision.writes)
        unrecorded = await self._unrecorded(series, job) if is_last else []
        found = {key: self._names.find(key) async for key in in_slices(list(keys))}
        now = {key: file for key, file in found.items() if file and file.key == key}
        files = {*now.values(), *(file for files in below.values() for file in files)}
        await self._site.look_up([file for file in files if file.has_bytes])
        lost, last_writes, outputs = set(), {}, []
        async for file in in_slices(list(files)):
            last_writes[file] = book.writers.last_write(file.ino)
            lost |= {file} if self._is_lost(file) else set()
            outputs += [file.key] if is_output(book, self._names, file) else []
        overwritten = {write.key for write in changes if write.replaced_ns is not None}
        scene = Scene(
            now,
            below,
            own,
            others,
            unrecorded,
            lost.__contains__,
            last_writes.get,
            book.grouping_for_threads(),
            unproven if all(map(has_copy, unproven)) else [],
            outputs,
            list(filter(None, map(self._store.stored_version, overwritten))) if self._store else [],
        )
        if len(files) + len(keys) > THREAD_FILES:
            return await run_in_thread(plan_undo, decision, scene)
        return plan_undo(decision, scene)


def _verdict(job: WritingJob, save: Burst, facts: Facts) -> SaveVerdict:
    return judge_save(ComparedSave(job, save, facts))


def _checkpoint_before(series: KeptSeries, job: WritingJob) -> WholeSave | None:
    """Returns the newest checkpoint of a series that is older than the last save of a job."""
    known = (*(save.checkpoint for save in series.history.saves), *series.record.checkpoints())
    earlier = (one for one in known if one and one.saved_ns < job.saves[-1].began_ns)
    return max(earlier, key=lambda one: one.saved_ns, default=None)


def _last_of(files: list[SavedFile]) -> str:
    """Returns the file that has ended a save. A user may have set a much later `latest`, so that is none."""
    if len(files) < 2:
        return ""
    *_, before, last = sorted(
        files, key=lambda file: (file.mtime_ns, not file.is_data, is_tracker(file.key))
    )
    return last.key if last.mtime_ns - before.mtime_ns < DUE_NS else ""


def _has_cut_overlap(job: WritingJob) -> bool:
    """Returns whether two saves were running, and the first has an open file that is shorter than all like it."""
    closed = [file for save in job.saves for file in save.large if not file.is_open]
    least_sizes = {file.role: file.size for file in sorted(closed, key=lambda file: -file.size)}
    files = (file for save in running_saves(job)[:-1] for file in save.large)
    return any(file.is_open and file.size < least_sizes.get(file.role, 0) for file in files)
