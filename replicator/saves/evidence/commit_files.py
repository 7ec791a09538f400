"""Finds the files that end saves under a rule with `commit`.

Invariant: the names count as well as the record of writers, because any process may write such a file.
"""

import glob
from collections.abc import Iterable

from fs.checkpoints.names import is_best
from fs.checkpoints.records import SavedFile
from fs.checkpoints.save import Save, SaveVerdict, Wholeness
from fs.checkpoints.saves import MIN_BREAK_NS
from fs.metadata.paths import directory_of, paths_above
from fs.policy.rules import is_commit
from fs.threads import run_in_thread
from fs.writers.declared import MAX_UNCOMMITTED, Commit, ends_a_save
from fs.writers.writes import role_in_job
from replicator.saves.book import KeptSeries, SeriesBook
from replicator.saves.evidence.listing import is_pointer
from replicator.saves.recovery_rules.jobs import WritingJob, with_saves
from replicator.saves.site import Names


class CommitFiles:
    """Applies `commit` to the jobs and the series of *book*. Raises FsError."""

    def __init__(self, book: SeriesBook, names: Names) -> None:
        self._book = book
        self._names = names
        self._policy = book.grouping.policy

    def name_for(self, job: WritingJob) -> str:
        """Returns the `commit` of a job, or ""."""
        return self._policy.commit_for(one.key for save in job.saves[-2:] for one in save.writes)

    async def apply(self, series: KeptSeries, job: WritingJob) -> WritingJob:
        """Returns a job whose saves also end at the commits that its record lacks."""
        if not (name := self.name_for(job)):
            return job
        keys = {write.key for save in job.saves for write in save.large} | job.loaded
        own, authors = {one.id for one in (*job.writers, *job.helpers)}, self._book.writers.authors
        # A symlink has no size in the record.
        found = [
            Commit(file.key, file.mtime_ns, file.size if file.text is None else 0)
            for file in await self._find(name, keys) + _kept(name, series)
            if own.isdisjoint(author.id for author in authors([file]))
        ]
        if not found:
            return job
        return await run_in_thread(with_saves, job, self._book.grouping_for_threads(), name, found)

    async def judge_by_names(self, series: KeptSeries, save: Save, name: str) -> SaveVerdict:
        """Returns the verdict on a save about which the record of writers is silent. *name*: its `commit`."""
        weights = save.data()
        keys = [file.key for file in weights if not is_best(file.key)]
        # A new mount has not listed the directories above a series yet.
        is_found = not self._book.writers.authors(weights[:1])
        files, kept = await self._find(name, keys, lists=is_found), _kept(name, series)
        files = [file for file in files if not self.is_unlisted(series, save, file)]
        if roles := {role_in_job(file.key) for file in kept}:
            files = [file for file in files if role_in_job(file.key) in roles]
        if any(file.size for file in kept):
            files = [file for file in files if file.size]  # an exception has left it empty
        since_ns = min(file.mtime_ns for file in weights)
        if is_found and series.history.is_out_of_order(save):
            # meta.json of step 4 does not commit model.pt of step 5.
            since_ns = save.last_ns - MIN_BREAK_NS
        if any(file.mtime_ns >= since_ns for file in files):
            return SaveVerdict(Wholeness.WHOLE)
        if self._must_commit(series, save, files + kept):
            return SaveVerdict(Wholeness.BROKEN if is_found else Wholeness.RUNNING, key=name)
        return SaveVerdict()

    def is_unlisted(self, series: KeptSeries, save: Save, file: SavedFile) -> bool:
        """Returns whether a file of a save is newer than its listing, which may then lack others too."""
        place, listing = self._book.locate(file.key), save.listing
        if place is None or (place.series, place.label) != (series.record.name, save.label):
            return False
        if is_pointer(file) or file.key in listing.outputs or file.key in listing.left_out:
            return False
        return file.key not in listing.files or listing.files[file.key].mtime_ns < file.mtime_ns

    def _must_commit(self, series: KeptSeries, save: Save, commits: list[SavedFile]) -> bool:
        """Returns whether a save directly follows a committed one, and is no final save, edit or export."""
        history, weights = series.history, save.data()
        before = history.predecessor_of(save)
        if before is None or not any(one.mtime_ns >= before.saved_ns for one in commits):
            return False
        if not any(history.name_of(file.key) in before.names for file in weights):
            return False
        writes = filter(None, (self._book.writers.last_write(file.ino) for file in weights))
        if any(write.is_sparse for write in writes):
            return True  # each slice gives the file a new version, and its creator may have ended
        authors = self._book.writers.authors(weights)
        if authors and all(writer.has_ended_well for writer in authors):
            return False
        # A job that no longer commits must not stay without a safe checkpoint.
        return history.saves.index(save) - history.saves.index(before) <= MAX_UNCOMMITTED

    async def _find(
        self, name: str, keys: Iterable[str], *, lists: bool = False
    ) -> list[SavedFile]:
        """Returns the closed files with a name in the directories of some keys, and above."""
        files: list[SavedFile] = []
        for path in {path for home in set(map(directory_of, keys)) for path in paths_above(home)}:
            directory = f"{path}/".lstrip("/")
            if lists or glob.has_magic(name):
                entries = await self._names.entries(directory)
                files += [entry for entry in entries if ends_a_save(name, entry.key)]
            elif (file := self._names.find(directory + name)) is not None:
                files.append(file)
        return [file for file in await self._names.complete(files) if not self._is_open(file)]

    def _is_open(self, file: SavedFile) -> bool:
        write = self._book.writers.last_write(file.ino)
        return write is not None and write.is_open and write.has_made(file)


def _kept(name: str, series: KeptSeries) -> list[SavedFile]:
    """Returns the commits of the kept checkpoints. The job may have deleted them."""
    return [file for file in series.record.files() if is_commit(name, file.key)]
