"""Tells each series which of its jobs have ended.

Invariants:
- An end waits in the series that its process has written, until no process of its job can finish the save.
- Saves under unknown numbered names belong to no series. A series without files, "run/?", takes their place.
"""

import posixpath
from collections import defaultdict
from collections.abc import Collection, Iterable

from fs.checkpoints.names import has_temporary, is_staged
from fs.checkpoints.records import EVERY_ARENA, NO_TIME, Ending, SeriesRecord, replace
from fs.checkpoints.save import Save
from fs.metadata.paths import directory_of
from fs.threads import in_slices, run_in_thread
from fs.writers.writes import NODE_LOST, SECOND_NS, GroupOf, Kind, Writer, WriterId, role_in_job
from replicator.saves.book import UNKNOWN_NAMES, KeptSeries, SeriesBook
from replicator.saves.recovery_rules.comparison import NOTICED_NS
from replicator.saves.recovery_rules.jobs import WritingJob, is_fork, job_of
from replicator.saves.site import Site

MAX_WAITING, MAX_HOMES = 256, 4
THREAD_WRITES = 500


class Deaths:
    """The ends that concern the series of *book*."""

    def __init__(self, book: SeriesBook, site: Site) -> None:
        self._book = book
        self._writers = book.writers
        self._site = site
        self._launcher: list[Writer] = []  # the last parent without saves, and its children

    def note(self, ending: Ending) -> None:
        """Notes that a process has ended, and wakes the series that it may have written, or that wait for it."""
        for series in self._written_by(ending):
            if len(series.deaths) < MAX_WAITING and ending.at_ns > series.record.outlived_ns:
                series.note_death(ending)
        for series in self._book.series.values():
            if series.deaths:
                series.wake(has_changed=True)

    def note_losses(self, losses: Iterable[Ending]) -> None:
        """Adds the series for the unknown names that lost arenas have written."""
        for loss in filter(self.is_loss, losses):
            for writer in self._writers.of_arena(loss.arena):
                self._series_of(writer)

    async def saving_under_unknown_names(self, directory: str, now_ns: int) -> list[Writer]:
        """Returns some processes that may be inside a save under unknown numbered names in a directory."""
        writers = self._writers.last_active_below(directory, now_ns - NOTICED_NS)[:MAX_WAITING]
        # The record of a lost node never shows the ends of its processes.
        recent = [one for one in writers if one.ended_ns or self.is_running(one)]
        return [
            one
            async for one in in_slices(recent)
            if directory in unknown_homes([one], self._book.group_of)
        ]

    def _written_by(self, ending: Ending) -> set[KeptSeries]:
        writer = self._writers.get((ending.arena, ending.writer))
        if writer is None:  # it ran under an earlier release
            inos = ending.inos if ending.has_died and ending.inos else frozenset()
            return {one for one in self._book.series.values() if not inos.isdisjoint(one.inos)}
        return self._series_of(writer)

    def _series_of(self, writer: Writer) -> set[KeptSeries]:
        book, family = self._book, self._writers.with_children(writer)
        writes = [write for member in family for write in (*member.writes, *member.edits)]
        places = filter(
            None,
            map(book.place_of, {key for one in writes for key in (one.key, one.source) if key}),
        )
        names = {place.series for place in places}
        # the last files may be too new for the book
        found = {
            book.series_of(write.key)
            for one in family
            for write in one.writes[-2:]
            if write.is_data
        }
        found |= {book.series.get(name) for name in names}
        if any(has_temporary(write.key) for write in writes):  # another rank renames them
            inos = {write.ino for write in writes}
            found |= {series for series in book.series.values() if not inos.isdisjoint(series.inos)}
        for home in unknown_homes(family, book.group_of):
            found.add(book.add(SeriesRecord(home + UNKNOWN_NAMES, is_fixed=True, homes=(home,))))
        return set(filter(None, found))

    def is_loss(self, ending: Ending) -> bool:
        """Returns whether an ending is that of one arena, which has not left in order."""
        earlier = self._site.endings(ending.arena)
        has_left = any(each.inos is None and each.at_ns != NO_TIME for each in earlier)
        return ending.inos is None and ending.arena > 0 and not has_left

    def dead_editors(self, endings: Collection[Ending]) -> list[Writer]:
        """Returns the processes that have died with *endings* while they changed weights in place."""
        editors = []
        for ending in endings:
            lost_ns = {ending.arena: ending.at_ns} if self.is_loss(ending) else {}
            for writer in self._writers.of_arena(ending.arena):
                is_meant = ending.writer == writer.id[1] or (lost_ns and not writer.ended_ns)
                if writer.edits and is_meant and ending.has_died:
                    editors.append(self.as_ended(writer, lost_ns))
        return editors

    # jobs

    async def jobs(self, series: KeptSeries, endings: Collection[Ending]) -> list[WritingJob]:
        """Returns the jobs of a series that have lost a process with *endings*, the last active one first."""
        lost_ns = {loss.arena: _time_of(loss, series) for loss in filter(self.is_loss, endings)}
        seeds: dict[WriterId, Writer] = {}
        for ending in endings:
            for writer in self._writers.of_arena(ending.arena):
                is_lost = ending.arena in lost_ns or (
                    not ending.writer and writer.status == NODE_LOST
                )
                if ending.writer == writer.id[1] or (is_lost and self._has_written(writer, series)):
                    seeds[writer.id] = writer
        jobs = await self.jobs_of(seeds.values(), lost_ns)
        for ending in endings:
            seed = seeds.get((ending.arena, ending.writer))
            if seed is not None and seed.status == NODE_LOST:
                # A new mount has found it. It may have trained for an hour after its last file.
                jobs = [_lost_at(job, ending.arena, _time_of(ending, series)) for job in jobs]
        return jobs

    def _has_written(self, writer: Writer, series: KeptSeries) -> bool:
        homes = tuple(map(directory_of, series.record.homes))
        return any(
            one.key.startswith(homes) for one in writer.writes
        ) and series in self._series_of(writer)

    async def jobs_of(self, seeds: Iterable[Writer], lost_ns: dict[int, int]) -> list[WritingJob]:
        """Returns the jobs of some processes. *lost_ns*: when arenas were lost."""
        jobs: list[WritingJob] = []
        seen: set[WriterId] = set()
        for seed in sorted(seeds, key=lambda writer: -writer.active_ns):
            for first in self._with_parent(seed, lost_ns):
                if first.id not in seen and seed.id not in seen:
                    family = [] if first is seed else self._family_of(first, lost_ns)
                    if family and family == self._launcher:
                        seen.add(first.id)
                        continue  # each series of each of its children would examine them all again
                    jobs.append(job := await self._job_of(first, lost_ns))
                    if family and not (job.saves or job.helpers):
                        self._launcher = family
                    # a child that has resumed may be a job of its own, whatever its parent has run before
                    helpers = (one for one in job.helpers if not (one.loaded and one.has_died))
                    seen |= {writer.id for writer in (*job.writers, *helpers)}
        return [job for job in jobs if job.saves]

    def _with_parent(self, child: Writer, lost_ns: dict[int, int]) -> list[Writer]:
        """Returns a process, after its parent if it may have written a file for that one's save."""
        parent = self._writers.get(child.parent)
        if parent is None:
            return [child]
        has_died = self.as_ended(parent, lost_ns).has_died
        may_help = has_died or is_fork(child, parent, self._book.group_of)
        return [parent, child] if may_help else [child]

    def _family_of(self, parent: Writer, lost_ns: dict[int, int]) -> list[Writer]:
        return [self.as_ended(one, lost_ns) for one in self._writers.with_children(parent)]

    async def _job_of(self, first: Writer, lost_ns: dict[int, int]) -> WritingJob:
        family = [first] if first.writes else self._writers.with_children(first)
        keys = (write.key for one in family for write in one.writes)
        commit = self._book.grouping.policy.commit_for(keys)
        near = self._writers.near(first, with_siblings=bool(commit))
        writers = {one.id: self.as_ended(one, lost_ns) for one in (first, *near)}
        if sum(len(writer.writes) for writer in writers.values()) < THREAD_WRITES:
            return job_of(writers[first.id], writers, self._book.group_of, commit)
        group_of = self._book.grouping_for_threads()
        return await run_in_thread(job_of, writers[first.id], writers, group_of, commit)

    def is_running(self, writer: Writer) -> bool:
        return not self.as_ended(writer, {}).ended_ns

    def as_ended(self, writer: Writer, lost_ns: dict[int, int]) -> Writer:
        """Ends a process whose arena is lost, or has left."""
        arena = writer.id[0]
        if writer.ended_ns:
            return writer
        if arena in lost_ns:
            return replace(writer, ended_ns=max(writer.active_ns, lost_ns[arena]), status=NODE_LOST)
        ending = next((one for one in self._site.endings(arena) if one.inos is None), None)
        if ending is not None:
            return replace(
                writer, ended_ns=writer.active_ns, status=NODE_LOST * (ending.at_ns == NO_TIME)
            )
        return writer

    def has_ended_unrecorded(
        self, series: KeptSeries, save: Save, endings: Collection[Ending]
    ) -> bool:
        """Returns whether a save without a record has lost a writer: in an earlier mount, or of an earlier release."""
        if any(other.listing.writing for other in series.history.current.values()):
            return False
        saves = series.history.since_complete()
        files = [file for other in saves for file in other.written.values()]
        unrecorded = [
            file
            for file in files
            if self._writers.last_write(file.ino) is None and not self._site.is_edited(file)
        ]
        arenas = set(map(self._site.writer_of, unrecorded))
        arenas -= {writer.id[0] for writer in self._writers.authors(files)}
        for ending in endings:
            if save.first_ns > ending.at_ns + SECOND_NS or ending.writer:
                continue
            if ending.arena == EVERY_ARENA or (self.is_loss(ending) and ending.arena in arenas):
                return True
            if ending.inos and any(map(ending.has_written, unrecorded)):
                return True
        return False


def _time_of(loss: Ending, series: KeptSeries) -> int:
    """Returns the earliest time at which a node may have died. The keeper probes the writers of a doubtful save."""
    doubted = series.history.doubted()
    if not doubted:
        return loss.at_ns - NOTICED_NS
    return (
        loss.at_ns if all(save.touched_ns <= series.record.outlived_ns for save in doubted) else 0
    )


def _lost_at(job: WritingJob, arena: int, at_ns: int) -> WritingJob:
    """Returns a job whose processes have lost their mount in an arena no earlier than a time."""
    writers = [
        replace(one, ended_ns=max(one.ended_ns, at_ns))
        if one.id[0] == arena and one.status == NODE_LOST
        else one
        for one in job.writers
    ]
    return job._replace(writers=writers)


def unknown_homes(family: list[Writer], group_of: GroupOf) -> set[str]:
    """Returns the directories in which processes have made weights under unknown numbered names."""
    keys, rewritten = defaultdict(set), set()
    for write in (write for member in family for write in member.writes):
        if write.replaced_ns is not None:
            rewritten.add(write.key)
        elif write.is_data or write.is_open or write.kind is Kind.MOVE:
            keys[write.role].add(write.key)
    for key in family[0].loaded:
        keys.get(role_in_job(key), set()).add(key)
    homes = set()
    for role, alike in keys.items():
        key = max(alike)
        if "#" in role and alike - rewritten and not (group_of(key) or is_staged(key)):
            depth = role.rpartition("#")[0].count("/")
            start = posixpath.commonprefix(list(alike)) if len(alike) > 1 else key
            homes.add(directory_of("/".join(start.split("/")[: depth + 1]) + "#"))
    return set(sorted(homes, key=len)[:MAX_HOMES])
