"""Brings one series up to date: judges its saves, chooses its targets, records them, and holds their files.

Invariants:
- One rule frees a version: it is not part of a safe checkpoint, a target or a milestone.
- RAM holds no version that the store has.
- A record is saved before anything that only its predecessor needed is freed.
- A series without files or writers is released after PATIENCE_NS, or when a user waits for it.
"""

import itertools
import math
from collections.abc import Awaitable, Callable
from functools import partial
from weakref import WeakKeyDictionary

from fs.checkpoints.completeness import covers
from fs.checkpoints.records import (
    Reversal,
    SavedFile,
    TierRecord,
    VersionId,
    WholeSave,
    pack,
    replace,
    series_id,
)
from fs.checkpoints.save import Save, SaveListing, SaveVerdict, Wholeness
from fs.checkpoints.saves import PATIENCE_NS, Circumstances
from fs.checkpoints.tiers import choose_target
from fs.threads import run_in_thread
from fs.writers.bursts import saves_of
from fs.writers.journal import MAX_WRITES
from fs.writers.writes import role_in_job
from replicator.saves.batches import in_batches, is_true_of_all, keep_if
from replicator.saves.book import KeptSeries, SeriesBook
from replicator.saves.evidence.begun_saves import note_begun_save, note_divided_save
from replicator.saves.evidence.companions import Companions
from replicator.saves.evidence.damaged_saves import without_damaged
from replicator.saves.evidence.deaths import Deaths
from replicator.saves.evidence.declared_saves import DeclaredSaves
from replicator.saves.evidence.habits import Habits
from replicator.saves.evidence.late_parts import late_part, may_have_more_ranks
from replicator.saves.evidence.listing import SeriesReader
from replicator.saves.evidence.partial_copies import mixed_saves
from replicator.saves.evidence.parts import learn_parts, older_part
from replicator.saves.evidence.removals import (
    pruned_saves,
    released_locks,
    was_rejected,
    was_removed,
)
from replicator.saves.evidence.silent_ranks import SilentRanks
from replicator.saves.evidence.undoing import LastSaves
from replicator.saves.evidence.unfilled import UnfilledFiles
from replicator.saves.letting_go import let_go
from replicator.saves.proofs import Proofs
from replicator.saves.recovery_rules.comparison import (
    DUE_NS,
    DUE_SAVES,
    ComparedSave,
    Facts,
)
from replicator.saves.recovery_rules.jobs import WritingJob
from replicator.saves.resetting import start_again
from replicator.saves.site import Names, Site, StoreSide
from replicator.saves.synced import has_new_syncs

THREAD_FILES = 2000  # a series with more is judged and packed in a thread


class Reviewer:
    """Reviews the series of *book*. Call its coroutines with the lock of the series."""

    def __init__(self, book: SeriesBook, names: Names, site: Site, store: StoreSide | None) -> None:
        self.habits = Habits(book, names)
        self.deaths = Deaths(book, site)
        # the only node holds the target of the replicas
        self.is_held_alone = WeakKeyDictionary[KeptSeries, bool]()
        self._book = book
        self._names = names
        self._site = site
        self._store = store
        self._reader = SeriesReader(book, names, site, store)
        self._companions = Companions(book, names)
        self.last_saves = LastSaves(
            book, names, site, store, self._reader, self.is_lost, self.deaths
        )
        self._declared = DeclaredSaves(book, names, site, self.deaths, self.last_saves)
        self._silent_ranks = SilentRanks(book, names, site)
        self.proofs = Proofs(book, names, store, self.deaths)
        self.unfilled = UnfilledFiles(self.deaths, self._reader)
        self.abandon_reads = self._reader.abandon_reads

    async def review(self, series: KeptSeries) -> None:
        """Reviews a series. Raises CkptfsError, FsError."""
        changed_ns = series.changed_ns
        await self.judge(series)
        if series.early_parts and series.history.candidates() and series.changed_ns != changed_ns:
            series.wake_early_parts()
        await self._note_outlived(series)
        if not await has_new_syncs(self._book, self._names, series):  # or a new mount undoes it
            note_begun_save(self._book, series)
            note_divided_save(series, self.is_stored, self._site.writers())
        await self._release_if_unused(series)
        await self._choose_targets(series)
        if self._store is not None:
            await self._keep_milestones(series, self._store)
            await let_go(series, self._book, self._names, self._store)
        tier = series.record.ram if self._site.has_replicas else series.record.store
        await self._companions.update(series, list(filter(None, (tier.safe, tier.target))))
        await self.commit(series)

    async def judge(self, series: KeptSeries, *, is_recovery: bool = False) -> None:
        """Reads a series if it has changed, and decides which saves are complete."""
        history, now_ns = series.history, self._names.now_ns()
        while series.foreign_plans:
            plan = series.take_foreign_plan()
            start_again(series, plan, self._names, has_replicas=self._site.has_replicas)
        has_unread = any(tracker.text is None for tracker in series.trackers.values())
        if is_outdated := series.needs_listing or has_unread or is_recovery:
            series.begin_listing(now_ns)
            listings = await self._reader.listings(series, is_recovery=is_recovery)
            self._forget_learned(series, listings)
            history.observe(listings, now_ns, self._book.has_gone_before)
            await self.habits.learn_from_series(series)
            series.withdraw_early_acceptance()
        history.forget_locks(released_locks(history.removed_small_files(), self._book, now_ns))
        accepted_ns = series.record.accepted_ns
        if is_recovery:
            files = [
                each for save in history.current.values() for each in save.listing.files.values()
            ]
            await self._site.look_up([*files, *series.trackers.values()])
        elif series.changed_ns <= accepted_ns or now_ns - series.changed_ns >= PATIENCE_NS:
            history.forget_pointers(series.trackers)
        unexamined = await self._reader.examine(series, is_recovery=is_recovery)
        is_silent = is_recovery or bool(await self._site.find_silent(self._awaited(series, now_ns)))
        finished = self._arrived_save(series) or _with_fewer_ranks(series)
        if finished is None and not is_recovery:
            finished = await self._repeated_save(series)
        lacking = await self._silent_ranks.find(series)
        declared = await self._declared.verdicts(series, lacking, is_listed_anew=is_outdated)
        for save, rank in lacking.items():
            declared[save] = SaveVerdict(Wholeness.RUNNING, key=rank.key, is_of_rank=True)
        facts = Circumstances(
            now_ns,
            series.verdicts,
            unexamined,
            is_silent,
            accepted_ns,
            finished,
            declared,
            pruned_saves(series, self._book, now_ns),
            self._warned_of(series) | mixed_saves(series, self._book),
            {file.key for file in history.removed_small_files() if self._declared.is_end(file.key)},
        )
        if len(series.inos) > THREAD_FILES:
            await run_in_thread(history.judge, facts)
        else:
            history.judge(facts)
        series.note_judged(self._silent_ranks.of_newest(series, lacking), now_ns)
        self.proofs.review(series)

    def _warned_of(self, series: KeptSeries) -> dict[Save, str]:
        """Returns the newest save if a warning offers its rollback. Its predecessor stays for as long."""
        files = [one.file for one in self._book.notes.refusals if one.file and not one.is_torn]
        return {
            save: "its job has failed, and may not have finished it"
            for save in series.history.saves[-1:]
            if any(save.written.get(file.key) == file for file in files)
            and series.history.missing_names(save)
        }

    def _forget_learned(self, series: KeptSeries, listings: dict[str, SaveListing]) -> None:
        """Takes adapter_1.pt and adapter_2.pt out of the saves of fixed names, once they are a series."""
        if "" in listings and "" in series.history.current:
            keys = {key for save in series.history.saves for key in save.written}
            if learned := set(filter(self._book.group_of, keys - listings[""].files.keys())):
                series.history.forget_files(learned)

    def _arrived_save(self, series: KeptSeries) -> Save | None:
        """Returns the first save of a series if it was written elsewhere, and then renamed, linked or copied."""
        saves = series.history.saves
        if len(saves) != 1 or saves[0].is_complete or not (weights := saves[0].data()):
            return None
        if self._store is not None and not series.is_loaded:
            return None  # its manifest may show that these files are half a save
        return saves[0] if all(map(self._has_arrived, weights)) else None

    def _has_arrived(self, file: SavedFile) -> bool:
        authors = self._book.writers.authors([file])
        if authors and all(writer.has_ended_well for writer in authors):
            return True  # cp -r old new
        if self._book.is_from_before(file, self._names.now_ns()):
            return True  # it was in the store, or its job has ended long ago
        return self._book.is_kept(file.id)  # mv old new

    async def _repeated_save(self, series: KeptSeries) -> Save | None:
        """Returns the first save of a series if its job has saved the same before: it200/ was no series yet."""
        if len(series.history.saves) != 1:
            return None
        (save,) = series.history.saves
        if save.is_complete or save.listing.writing or len(save.written) > MAX_WRITES:
            return None
        authors = self._book.writers.authors(save.data())
        keys = [
            write.key for one in authors[:1] for write in one.writes if write.key in save.written
        ]
        if not authors or (not save.label and len(set(keys)) == len(keys)):
            return None  # 4/model.pt was written only once
        if len(saves_of(authors[0].writes, self._book.group_of)) < 2:
            return None
        jobs = await self.deaths.jobs_of(authors, {})
        if len(jobs) != 1 or len(jobs[0].saves) < 2:
            return None
        old, new = (burst.files for burst in jobs[0].saves[-2:])
        if not save.label and old.keys() != new.keys():
            return None  # the next directory of a data set
        is_listed = all(key in save.written and new[key].has_made(save.written[key]) for key in new)
        is_as_large = covers((one.size for one in new.values()), (one.size for one in old.values()))
        is_alike = {one.role for one in old.values()} == {one.role for one in new.values()}
        return save if is_listed and is_as_large and is_alike else None

    async def _note_outlived(self, series: KeptSeries) -> None:
        """Records that a save which looks unfinished would stay if its nodes were lost now."""
        history, now_ns = series.history, self._names.now_ns()
        doubted, saves = history.doubted(), history.since_complete()
        until_ns = max((save.touched_ns for save in doubted), default=0)
        if until_ns <= series.record.outlived_ns or any(save.listing.writing for save in doubted):
            return
        quiet_ns, arenas = now_ns - history.changed_ns, self.writers(saves)
        if (
            series.deaths
            or quiet_ns < DUE_NS
            or any(save.verdict.is_unfinished for save in doubted)
        ):
            return
        authors = self._book.writers.authors(
            file for save in saves for file in save.written.values()
        )
        if not authors and quiet_ns < DUE_SAVES * history.habit.length_ns:
            return
        running = [writer for writer in authors if not writer.ended_ns]
        decisions = []
        for job in await self.deaths.jobs_of(running, dict.fromkeys(arenas, now_ns)):
            decisions.append(
                await self.last_saves.decide_by(*await self.last_saves.gather(series, job))
            )
        if any(decision.writes for decision in decisions):
            return
        if not await self._site.find_silent(arenas) and not series.deaths:
            is_finished = bool(decisions) and all(decision.is_complete for decision in decisions)
            series.note_outlived(until_ns, is_finished=is_finished)

    async def is_inside_save(self, series: KeptSeries) -> bool:
        """Returns whether a running process owes a file to the last save of a series. It needs no lock."""
        authors, is_running = self._book.writers.authors, self.deaths.is_running
        if (part := series.late_part or older_part(self._book, series)) is not None:
            # rank_0/ is new, and the writer of rank_1/ has not begun.
            saves = *part.history.saves[-1:], *series.history.saves[-1:]
            return any(map(is_running, authors(file for save in saves for file in save.data())))
        for save in series.history.saves[-1:]:
            if save.is_complete or not save.data():
                return False
            for job in await self.deaths.jobs_of(authors(save.data()[-1:]), {}):
                job, facts = await self.last_saves.gather(series, job)
                if await run_in_thread(_awaits_rank, job, facts):
                    return True
        return False

    def writers(self, saves: list[Save]) -> set[int]:
        """Returns the arenas that have written saves, or are writing them."""
        files = (
            each for save in saves for each in (*save.written.values(), *save.pointers.values())
        )
        writing = (writer.arena for save in saves for writer in save.listing.writing)
        return {*map(self._site.writer_of, files), *writing}

    def _awaited(self, series: KeptSeries, now_ns: int) -> set[int]:
        """Returns the writers that must be alive before the end of a save counts as evidence."""
        saves = series.history.since_complete()
        has_ended = any(
            not save.is_complete
            and (save is not saves[-1] or now_ns - save.changed_ns >= self._book.settle_ns)
            for save in saves
        )
        return self.writers(saves) if has_ended else set()

    async def _release_if_unused(self, series: KeptSeries) -> None:
        for save in series.record.checkpoints():
            if was_rejected(save, series, self._book, self._names):
                self._book.note_rejected(series, save)
        record, idle_ns = series.record, self._names.now_ns() - series.used_ns
        is_over = idle_ns >= PATIENCE_NS or series.used_ns <= record.accepted_ns
        is_removed = was_removed(series, self._book, self._names, is_used=series.is_used())
        is_released = not series.is_used() and (is_over or is_removed or series.is_released)
        is_released = is_released and not any(map(self._has_only_save, record.reversals))
        if is_removed and not is_released:  # a new run has its name
            old_inos = {ino for ino, _ in series.kept}
            if self._store is not None:
                old_inos |= await self._store.deleted_below(record.homes)
            series.note_new_run(old_inos)
        series.note_use(is_released=is_released, is_removed=is_removed)

    def _has_only_save(self, done: Reversal) -> bool:
        """Returns whether a recovery has set a first save aside. Its node may return after days."""
        return not done.restored and self._names.find(done.folder + done.back.key) is not None

    # targets

    def is_stored(self, file: SavedFile) -> bool:
        return self._store is not None and self._store.has(file)

    def is_lost(self, file: SavedFile) -> bool:
        """Returns whether reading a file by its name fails."""
        has_bytes = replace(file, text=None).has_bytes
        return has_bytes and not self.is_stored(file) and not self._site.is_readable(file)

    def has_copy(self, file: SavedFile) -> bool:
        return not file.has_bytes or self.is_stored(file) or self._site.has_copy(file)

    def can_copy(self, checkpoint: WholeSave) -> bool:
        return all(map(self.has_copy, checkpoint.files))

    def available(self, checkpoint: WholeSave) -> WholeSave:
        """Returns fixed names without outputs, and without lost files that are no part of the save."""
        if checkpoint.label:
            return checkpoint
        carried = set(checkpoint.carried)
        files = (
            each for each in checkpoint.files if each.key not in carried or self.has_copy(each)
        )
        place = self._book.locate(checkpoint.files[0].key) if checkpoint.files else None
        series = self._book.series.get(place.series) if place else None
        save = series.history.current.get("") if series else None
        present = tuple(files)
        own = tuple(each for each in present if not save or each.key not in save.listing.outputs)
        return replace(checkpoint, files=own or present)

    async def _choose_targets(self, series: KeptSeries) -> None:
        history, store, record = series.history, self._store, series.record
        candidates = list(map(self.available, history.candidates()))
        candidates = without_damaged(self._book, self._names, series, candidates, self.is_stored)
        is_new = bool(candidates) and candidates[0] not in (record.ram.safe, record.store.safe)
        series.wait_for_part(None)
        if is_new and record.parts:
            await self._site.catch_up_writers()  # only they show that another part is due
        if is_new and store is not None:
            learn_parts(self._book, series)
        awaits_part = is_new and self._awaits_part(series)
        if is_new:
            is_closed = await is_true_of_all(partial(self._was_closed, series), candidates[0].files)
            is_closed = is_closed and not (self._awaits_exception(series) or awaits_part)
            candidates = candidates if is_closed else candidates[1:]
        ram, stored = record.ram, record.store

        def prepared(
            tier: TierRecord, complete: list[WholeSave]
        ) -> Callable[..., Awaitable[TierRecord]]:
            has_newer = tier.safe is not None and any(
                label == tier.safe.label or save.saved_ns > tier.safe.saved_ns
                for label, save in history.current.items()
            )
            tier = TierRecord(tier.safe, tier.target and self.available(tier.target))
            return partial(choose_target, tier, complete, has_newer=has_newer)

        if self._site.has_replicas:
            # A lone node may die before the others return. They must then still have a checkpoint.
            older = ram.safe if ram.safe and self._site.is_held_by_absent(ram.safe.files) else None
            if older and ram.target and await is_true_of_all(self._is_safe, ram.target.files):
                ram = TierRecord(ram.target)
            ram = await prepared(ram, candidates)(
                can_copy=lambda each: is_true_of_all(self.has_copy, each.files),
                is_due=_always,
            )
            if ram.target is not None and await is_true_of_all(self._is_safe, ram.target.files):
                ram = TierRecord(ram.target)
                series.wake()  # a newer one may wait
            self.is_held_alone[series] = older is not None and ram.target is None
            if older and ram.safe != older:
                ram = TierRecord(older, ram.target or ram.safe)
        is_current = stored.target is None and candidates[:1] == [stored.safe]
        if store is not None and series.is_loaded and not is_current:
            selected = [await store.select(each) for each in candidates]
            if stored.target and selected and await self._overtakes(store, selected[0], stored):
                stored = TierRecord(stored.safe)
            if stored.target is None:
                stored = TierRecord(
                    stored.safe, await self._carried_along(store, selected, stored.safe)
                )
            stored = await prepared(stored, selected)(
                can_copy=partial(self._can_upload, store),
                is_due=lambda each: store.is_due(each, record.store.safe),
            )
        if series.record.store is not record.store:  # a manifest was written meanwhile
            stored = series.record.store
        series.note_targets(ram, stored)

    async def _keep_milestones(self, series: KeptSeries, store: StoreSide) -> None:
        saves = {save.label: save for save in series.record.milestones}
        for save in filter(store.is_milestone, reversed(series.history.candidates())):
            saves[save.label] = await store.select(replace(save, pointers=()))
        # A user who goes back to an earlier save does not want the later ones.
        newest_ns = max((one.saved_ns for one in series.history.current.values()), default=math.inf)
        wanted = [save for save in saves.values() if save.saved_ns <= newest_ns]
        lacking = [save for save in wanted if not await store.is_uploaded(save)]
        series.note_milestones([save for save in lacking if await self._can_upload(store, save)])

    async def _carried_along(
        self, store: StoreSide, candidates: list[WholeSave], safe: WholeSave | None
    ) -> WholeSave | None:
        """Returns a later save that the cut of the safe one has uploaded too. It is durable, so it must be kept."""
        for save in candidates:
            if safe is None or not save.label or save.saved_ns <= safe.saved_ns:
                return None
            is_whole = save.files and (
                save.pointers or not safe.pointers
            )  # rules can exclude files
            if is_whole and await store.is_uploaded(save):
                return save
        return None

    async def _overtakes(self, store: StoreSide, newest: WholeSave, tier: TierRecord) -> bool:
        """Returns whether a later save takes the place of the store's target."""
        if tier.target is None or newest.saved_ns <= tier.target.saved_ns:
            return False
        if not await store.is_replaceable(tier.target):
            return False
        return await store.is_due(newest, tier.safe) and await self._can_upload(store, newest)

    def _was_closed(self, series: KeptSeries, file: SavedFile) -> bool:
        """Returns False for a file that a death has closed, until the keeper has decided about its save."""
        if not self._book.writers.was_closed_by_death(file):
            return True
        return not series.deaths and self._names.now_ns() - series.changed_ns > DUE_NS

    def _awaits_part(self, series: KeptSeries) -> bool:
        """Returns whether the last save may go on in another directory, or with more ranks."""
        old = max(series.record.checkpoints(), key=lambda one: one.saved_ns, default=None)
        if old is None or not series.record.is_fixed:
            return False
        if series.record.parts and not self._book.has_followed:
            return True  # the store may lack the rest
        if may_have_more_ranks(self._book, series, self._names.now_ns()):
            return True
        series.wait_for_part(late_part(self._book, series, old, self._names.now_ns()))
        return series.late_part is not None

    def _awaits_exception(self, series: KeptSeries) -> bool:
        """Returns whether the last save has just shrunk a file like step.json, so that its job may be about to fail."""
        save = series.history.saves[-1]
        before = series.history.predecessor_of(save)
        if not (before and before.checkpoint) or save.last_ns <= series.record.accepted_ns:
            return False
        if self._names.now_ns() - save.changed_ns >= DUE_NS:
            return False
        usual = set(before.habit.names)
        files = [old for old in before.checkpoint.files if old.key in usual]
        files += series.record.companions.get(before.checkpoint.saved_ns, ())
        small = (old for old in files if old.has_bytes and not old.is_data)
        return any((self._names.find(old.key) or old).size < 0.9 * old.size for old in small)

    def _is_safe(self, file: SavedFile) -> bool:
        return not file.has_bytes or self.is_stored(file) or self._site.is_replicated(file)

    async def _can_upload(self, store: StoreSide, checkpoint: WholeSave) -> bool:
        has_copies = await is_true_of_all(
            lambda file: self.has_copy(file) or store.is_in_doubt(file), checkpoint.files
        )
        return has_copies and await store.can_upload(checkpoint)

    async def commit(self, series: KeptSeries) -> None:
        """Saves the record of a series, holds the files that it names, and frees all others."""
        record, before = series.record, series.kept
        files: dict[VersionId, SavedFile] = {}
        kept: set[VersionId] = set()
        for checkpoint in (*record.checkpoints(), *record.milestones):
            async for batch in in_batches(checkpoint.files):
                files |= {each.id: each for each in batch}
            kept |= {each.id for each in checkpoint.directories}
        returning = (file for file, _ in record.restoration.restored) if record.restoration else ()
        files |= {file.id: file for file in itertools.chain(returning, *record.companions.values())}
        kept.update(files)
        if record.restoration is not None:
            kept |= {(ino, file.version) for file, ino in record.restoration.restored}
        self._book.keep(series, kept | before)
        has_changed = record != series.stored
        if has_changed:
            data = None
            if not series.is_released or series.is_used():
                is_large = len(kept) > THREAD_FILES
                data = await run_in_thread(pack, record) if is_large else pack(record)
            await self._site.save(series_id(record.name), data)
            series.note_record_saved(record)
        held = await keep_if(
            lambda file: file.has_bytes and not self.is_stored(file), list(files.values())
        )
        await self._site.hold(record, held)
        self._book.keep(series, kept)
        if self._store is not None and (has_changed or (series.is_released and series.spared)):
            inos = series.take_spared() | {ino for ino, _ in before - kept}
            await self._store.on_change(series, inos)


def _awaits_rank(job: WritingJob, facts: Facts) -> bool:
    case = ComparedSave(job, job.saves[-1], facts)
    if case.earlier or case.has_end:
        # rank_0.pt is new, and rank_1.pt is not.
        return case.late_rank is not None and not case.late_rank.process.ended_ns
    # In the first save after a resume, a rank is known only by what it has loaded.
    roles = case.present.keys() & map(role_in_job, case.unindexed_lacks)
    idle = (one for one in job.neighbours if not (one.ended_ns or one.writes))
    return any(role_in_job(key) in roles for process in idle for key in process.loaded)


async def _always(checkpoint: WholeSave) -> bool:
    return True


def _with_fewer_ranks(series: KeptSeries) -> Save | None:
    """Returns the newest save if it has fewer files than its predecessor, and yet all that its job writes."""
    if not series.history.saves:
        return None
    save = series.history.saves[-1]
    before = series.history.predecessor_of(save)
    has_fewer = before is not None and len(save.written) < len(before.written)
    return save if has_fewer and save.touched_ns == series.finished_ns else None
