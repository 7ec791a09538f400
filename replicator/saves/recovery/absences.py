"""Gives a series one history when a node returns that was taken for lost, and finds the recoveries that can be undone.

Invariants:
- If no other node has saved since, the recovery after the loss is undone. It stays only if the job has died all the
  same, and has left nothing that the recovery has not seen.
- If another node has saved since, its save stays the newest (replicator.saves.recovery_rules.rivals).
- The versions that a node has closed while it was away are known by its own clock, so later ones are never affected.
"""

import math
from collections.abc import Collection, Container, Iterable, Mapping

from fs.checkpoints.aside import ROLLBACK, is_aside, original_key
from fs.checkpoints.records import (
    Absence,
    Ending,
    Restoration,
    Reversal,
    SavedFile,
    WholeSave,
    replace,
)
from fs.errors import CkptfsError
from fs.types import NO_INODE
from fs.writers.writes import Writer, role_in_job
from replicator.saves.book import JOB_DIED, KeptSeries, SeriesBook
from replicator.saves.recovery.expiry import ASIDE_NS
from replicator.saves.recovery.recovering import Recoverer
from replicator.saves.recovery_rules.rivals import plan_against_rival
from replicator.saves.review import Reviewer
from replicator.saves.site import Comeback, Names, Site

NODE_RETURNED = "the return of a lost node"


class Absences:
    """The lost writers of the series of *book*. Call its coroutines with the lock of the series."""

    def __init__(
        self, book: SeriesBook, reviewer: Reviewer, recoverer: Recoverer, names: Names, site: Site
    ) -> None:
        self._book = book
        self._reviewer = reviewer
        self._recoverer = recoverer
        self._names = names
        self._site = site

    def note(
        self, series: KeptSeries, endings: Collection[Ending], writers: Iterable[Writer] = ()
    ) -> tuple[int, ...]:
        """Records those of *endings* that are the loss of one of its writers, or of *writers*. Returns their arenas."""
        site, saves = self._site, series.history.saves
        losses = {each.arena: each for each in filter(self._reviewer.deaths.is_loss, endings)}
        if not losses:
            return ()
        files = (each for save in saves for each in save.listing.files.values())
        traces = [
            *((writer.id[0], writer.active_ns) for writer in writers),
            *((site.writer_of(file), site.closed_ns(file)) for file in files),
            *((site.writer_of(file), site.closed_ns(file)) for file in series.trackers.values()),
            *((each.arena, each.since_ns) for save in saves for each in save.listing.writing),
            *((each.loss.arena, each.seen_ns) for each in series.record.absences),
        ]
        seen_ns = dict(sorted(traces))
        absences = {each.loss.arena: each for each in series.record.absences}
        absences |= {
            arena: Absence(loss, seen_ns[arena])
            for arena, loss in losses.items()
            if arena in seen_ns
        }
        series.note_absences(absences.values())
        return tuple(losses.keys() & seen_ns.keys())

    async def follow(self, series: KeptSeries) -> bool:
        """Acts on the changes of lost writers, before a review takes them for the newest save.

        Returns False while some are still arriving: the save may then only look broken.
        """
        await self._forget_old(series)
        absent = {each.loss.arena: each for each in series.record.absences}
        returned = await self._site.find_returned(absent.keys()) if absent else {}
        if not absent or not (returned or series.needs_listing):
            return True
        if returned:
            series.note_return()
        known = [*series.record.checkpoints(), *series.history.candidates()]
        await self._reviewer.judge(series)
        changes = _Changes(self._site, absent, returned)
        since_ns = max((each.saved_ns for each in series.record.checkpoints()), default=0)
        for arena in (each for each in returned if returned[each].settled_ns):
            await self._take_back(series, arena, changes, since_ns)
        whole = (
            each
            for each in map(self._reviewer.available, known)
            if not any(map(changes.is_stale, each.files))
        )
        back = max(whole, key=lambda each: each.saved_ns, default=None)
        if back is not None and not series.needs_listing and self._reviewer.can_copy(back):
            saves, trackers = series.history.current.values(), series.trackers
            plan = plan_against_rival(saves, trackers, back, changes.is_stale, changes.is_of_others)
            if plan is not None and self._recoverer.is_allowed(plan):
                await self._recoverer.begin(series, plan, NODE_RETURNED)
        if not series.needs_listing:
            left = (each for arena, each in absent.items() if not changes.has_settled(arena))
            series.note_absences(left)
        return all(map(changes.has_settled, returned))

    async def _forget_old(self, series: KeptSeries) -> None:
        """Forgets arenas that are long gone, and recoveries after which the job has saved or its run was removed."""
        record, since_ns = series.record, self._names.now_ns() - ASIDE_NS
        if not (record.absences or record.reversals):
            return
        absent = {each.loss.arena for each in record.absences}
        data = (file for file in record.files() if file.is_data)
        saved_ns = [file.mtime_ns for file in data if self._site.writer_of(file) not in absent]
        until_ns = math.inf if series.is_released else max(saved_ns, default=0)
        if series.has_unknown_names:
            until_ns = await self._last_save_ns(series, absent)
        series.forget_old_losses(since_ns, until_ns)

    async def _last_save_ns(self, series: KeptSeries, absent: Container[int]) -> float:
        """Returns when an entry like those that are aside was written last; infinite if the run was removed."""
        home = series.record.homes[0]
        roles = {role_in_job(key) for done in series.record.reversals for key in done.aside}
        if home and self._names.find(home) is None:
            return math.inf
        alike = (
            entry for entry in await self._names.entries(home) if role_in_job(entry.key) in roles
        )
        return max(
            (one.mtime_ns for one in alike if self._site.writer_of(one) not in absent), default=0
        )

    async def plan_undo(self, series: KeptSeries, done: Reversal) -> Restoration:
        """Describes the undoing of a recovery, for a check of its owners. Raises CkptfsError if it is too late."""
        if not self._can_undo(series, done, ()):
            raise CkptfsError(
                f"{done.back.key}: its job has saved or was rolled back since the recovery, so an undo would mix "
                f"two histories; take the files that you need from {done.folder}"
            )
        files = [
            *await self._files_aside(done),
            *filter(None, map(self._names.find, done.restored)),
        ]
        keys = {*done.aside, *done.restored}
        moved = tuple((file, NO_INODE) for file in files if file.key in keys)
        return Restoration(WholeSave("", 0, (done.back, *files)), moved, ())

    def _can_undo(self, series: KeptSeries, done: Reversal, absent: Container[int]) -> bool:
        """Returns whether nobody has saved or rolled back since a recovery, except in arenas that were *absent*."""
        places = filter(None, map(self._book.locate, (*done.aside, *done.restored)))
        changed = {series, *(self._book.series.get(place.series, series) for place in places)}
        saves = [save for one in changed for save in one.history.current.values()]
        writer_of = self._site.writer_of
        begun = [
            *((writer_of(file), file.mtime_ns) for save in saves for file in save.data()),
            *((each.arena, each.since_ns) for save in saves for each in save.listing.writing),
        ]
        is_rolled_back = any(
            is_aside(file.key) and file.key.split("/")[1].endswith(ROLLBACK)
            for file in self._names.names_of(done.back.ino)
        )
        return not is_rolled_back and all(ns <= done.at_ns or each in absent for each, ns in begun)

    async def _files_aside(self, done: Reversal) -> list[SavedFile]:
        """Returns the files and directories that a recovery has set aside, under the keys that they had."""
        keys = (done.folder + key for key in (*done.aside, *done.restored))
        found = list(filter(None, map(self._names.find, keys)))
        for entry in found:
            found += await self._names.entries(entry.key) if entry.key.endswith("/") else ()
        return [replace(each, key=original_key(each.key)) for each in found]

    async def _take_back(
        self, series: KeptSeries, arena: int, changes: _Changes, since_ns: int
    ) -> None:
        """Replaces the loss of an arena by what has really happened to its job after *since_ns*."""
        if not changes.is_mounted_again(arena):
            series.dismiss_endings([changes.absent[arena].loss])
        reversals = (each for each in reversed(series.record.reversals) if arena in each.arenas)
        done = next(reversals, None)
        aside = [] if done is None else await self._files_aside(done)
        files = [file for file in aside if self._is_part(series, file.key)]
        files += [
            file for save in series.history.current.values() for file in save.written.values()
        ]
        deaths = self._deaths(series, arena, files, since_ns) + changes.death_by_mount(arena, files)
        stale = {file.key for file in files if changes.is_stale(file)}
        has_gone_on = not deaths or stale - {key for each in deaths for key in each.open_keys}
        if (
            done
            and (has_gone_on or done.is_only_lost)
            and self._can_undo(series, done, changes.absent)
        ):
            await self._recoverer.undo(series, done, NODE_RETURNED)
            for other in (changes.absent.keys() & done.arenas) - changes.returned.keys():
                series.note_endings([changes.absent[other].loss], "the loss of a node")
        elif not stale:
            return
        series.note_endings(deaths, JOB_DIED)

    def _is_part(self, series: KeptSeries, key: str) -> bool:
        if series.has_unknown_names:
            return original_key(key).startswith(series.record.homes)
        place = self._book.locate(original_key(key))
        return place is not None and place.series == series.record.name

    def _deaths(
        self, series: KeptSeries, returned: int, files: list[SavedFile], since_ns: int
    ) -> list[Ending]:
        """Returns the deaths of processes that have written *files*, or had a file of the series open."""
        inos = {file.ino for file in files}
        return [
            replace(ending, open_keys=tuple(map(original_key, ending.open_keys)))
            for arena in {returned, *map(self._site.writer_of, files)}
            for ending in self._site.endings(arena)
            if ending.has_died
            and ending.at_ns > since_ns
            and (
                not inos.isdisjoint(ending.inos or ())
                or any(self._is_part(series, key) for key in ending.open_keys)
            )
        ]


class _Changes:
    """Tells the changes of the arenas that are *absent* from those of others. Some of them have *returned*."""

    def __init__(
        self, site: Site, absent: Mapping[int, Absence], returned: Mapping[int, Comeback]
    ) -> None:
        self.absent = absent
        self.returned = returned
        self._site = site

    def is_stale(self, file: SavedFile) -> bool:
        """Returns whether a version was closed while its arena was away."""
        arena = self._site.writer_of(file)
        if arena not in self.absent:
            return False
        until_ns: float = math.inf
        if self.has_settled(arena):
            until_ns = self.returned[arena].settled_ns
        return self.absent[arena].seen_ns < self._site.closed_ns(file) <= until_ns

    def is_of_others(self, file: SavedFile) -> bool:
        """Returns whether another arena has written a version after the last change of the absent ones."""
        since_ns = min(each.seen_ns for each in self.absent.values())
        return self._site.writer_of(file) not in self.absent and file.mtime_ns > since_ns

    def has_settled(self, arena: int) -> bool:
        comeback = self.returned.get(arena)
        return comeback is not None and bool(comeback.settled_ns or not comeback.mounted_ns)

    def is_mounted_again(self, arena: int) -> bool:
        return self.returned[arena].mounted_ns > self.absent[arena].seen_ns

    def death_by_mount(self, arena: int, files: list[SavedFile]) -> list[Ending]:
        """Returns the death of the writers of *files* if their mount has ended. A new one closes the open files."""
        if not self.is_mounted_again(arena):
            return []
        mounted_ns, closed_ns = self.returned[arena].mounted_ns, self._site.closed_ns
        own = [file for file in files if self._site.writer_of(file) == arena]
        torn = tuple(file.key for file in own if file.mtime_ns < mounted_ns < closed_ns(file))
        return [Ending(arena, mounted_ns, True, frozenset(file.ino for file in own), torn)]
