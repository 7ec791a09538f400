"""Asks the judge about the new saves of a series, for the keeper's reviews.

Invariant: the record of writers decides. The names answer only where it is silent, as on a new mount.
"""

from collections.abc import Container

from fs.checkpoints.completeness import is_final_marker
from fs.checkpoints.names import is_best
from fs.checkpoints.records import SavedFile
from fs.checkpoints.save import SAME_WRITE_NS, Evidence, Save, SaveVerdict, Wholeness
from fs.policy.rules import is_commit
from fs.writers.bursts import Burst, EndedBy
from replicator.saves.book import KeptSeries, SeriesBook
from replicator.saves.evidence.commit_files import CommitFiles
from replicator.saves.evidence.deaths import Deaths
from replicator.saves.evidence.undoing import LastSaves
from replicator.saves.site import Names, Site


class DeclaredSaves:
    """Finds the verdicts on the saves of the series of *book*. Raises CkptfsError, FsError."""

    def __init__(
        self, book: SeriesBook, names: Names, site: Site, deaths: Deaths, last_saves: LastSaves
    ) -> None:
        self._book = book
        self._names = names
        self._site = site
        self._deaths = deaths
        self._last_saves = last_saves
        self._commits = CommitFiles(book, names)

    async def verdicts(
        self, series: KeptSeries, judged: Container[Save], *, is_listed_anew: bool
    ) -> dict[Save, SaveVerdict]:
        """Returns the new verdicts on the saves that have names, except those that are *judged* already."""
        verdicts, is_current = {}, not is_listed_anew
        for save in list(series.history.current.values()):
            if save in judged or (save.is_complete and (save.is_committed or not is_listed_anew)):
                continue
            weights = [file for file in save.data() if not is_best(file.key)]
            commit = self._book.grouping.policy.commit_for(file.key for file in weights)
            verdict = SaveVerdict()
            is_undecided = bool(weights) and not (save.is_complete or save.listing.writing)
            if is_undecided and (commit or _may_have_marker(series, save)):
                if not is_current:  # the record arrives apart from the names, and may lag
                    await self._site.catch_up_writers()
                    is_current = True
                verdict = await self._by_record(series, save, weights)
            if commit and verdict.state is Wholeness.UNSURE:
                verdict = await self._commits.judge_by_names(series, save, commit)
            # A save from a manifest, or one that has returned, is complete without a verdict.
            if not save.is_complete or verdict.state is Wholeness.WHOLE:
                verdicts[save] = verdict
        return verdicts

    def is_end(self, key: str) -> bool:
        """Returns whether a `commit` or a framework makes a file the end of its save."""
        commit = self._book.grouping.policy.commit_for([key])
        return is_commit(commit, key) or is_final_marker(key.rpartition("/")[2])

    async def _by_record(
        self, series: KeptSeries, save: Save, weights: list[SavedFile]
    ) -> SaveVerdict:
        newest = max(weights, key=lambda file: file.mtime_ns)
        for job in await self._deaths.jobs_of(self._book.writers.authors([newest]), {}):
            if (found := await self._last_saves.judge(series, job, newest)) is None:
                continue
            record, verdict = found
            if verdict.evidence is not Evidence.DECLARED:
                break  # the keeper reads the files, and has the habits of all jobs of the series
            is_whole = verdict.state is Wholeness.WHOLE
            if is_whole and (key := self._open(record) or self._unlisted(series, save, record)):
                return SaveVerdict(Wholeness.RUNNING, key=key, is_of_rank=True)
            if verdict.lacks_end and record.ended_by is not EndedBy.COMMIT:
                # A process without a record may have written the marker that the names show.
                is_sure = record.ended_by is EndedBy.MARKER and not _has_marker(save)
                return verdict if is_sure else SaveVerdict()
            return verdict
        return SaveVerdict()

    def _open(self, record: Burst) -> str:
        """Returns a file of the record that is being written in any series, or "". A leaked descriptor is none."""
        if not (files := [write for write in record.own if write.is_open]):
            return ""
        writing = {writer.key for writer in self._site.writers()}
        since_ns = self._names.now_ns() - SAME_WRITE_NS  # the mark of another node comes later
        return next((one.key for one in files if one.key in writing or one.began_ns > since_ns), "")

    def _unlisted(self, series: KeptSeries, save: Save, record: Burst) -> str:
        """Returns a file of the record that is newer than the keeper's listing, or "". Another review follows."""
        for key, write in record.files.items():
            listed = save.listing.files.get(key)
            if (write.is_data or key in record.ends) and not (listed and write.has_made(listed)):
                now = self._names.find(key)
                if now is not None and self._commits.is_unlisted(series, save, now):
                    return key
        return ""


def _has_marker(save: Save) -> bool:
    return bool(save.pointers or save.markers())


def _may_have_marker(series: KeptSeries, save: Save) -> bool:
    """Returns whether any name may declare the end of a save."""
    if save.pointers or any(is_final_marker(key.rpartition("/")[2]) for key in save.listing.files):
        return True
    # `latest` names actor/, and ends critic/ too.
    before = series.history.predecessor_of(save)
    return bool(series.trackers) and not (before and _has_marker(before))
