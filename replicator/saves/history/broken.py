"""Marks the saves of a history that the keeper has undone, or takes for incomplete."""

from collections.abc import Iterator, Mapping

from fs.checkpoints.records import RecoveryReport, SavedFile, replace
from fs.checkpoints.vocabulary import is_result
from replicator.saves.book import SeriesBook
from replicator.saves.history.events import MountHistory, RunHistory, RunId
from replicator.saves.history.measuring import SaveWindow
from replicator.saves.history.places import home_of, is_best_copy


class BrokenSaves:
    """Follows the notes of *book*."""

    def __init__(self, book: SeriesBook) -> None:
        self._book = book
        self._homes: dict[RecoveryReport, set[str]] = {}

    def mark(self, history: MountHistory, windows: Mapping[RunId, SaveWindow]) -> set[RunId]:
        """Returns the runs that it has changed."""
        changed, group_of = set(), self._book.group_of
        reports = (report for report in self._book.notes.reports if report.saved_ns > 0)
        self._homes = {one: self._homes.get(one) or self._homes_of(one) for one in reports}
        for report, homes in self._homes.items():
            for run in history.runs.values():
                if run.directory in homes and _note_recovery(run, report, windows.get(run.id)):
                    changed.add(run.id)
        for file in self._doubted_files(history):
            own = history.runs.get((home_of(file.key, group_of), file.uid))
            if own is None or is_best_copy(file.key, group_of) or is_result(file.key):
                continue
            if (at := own.save_at(file.mtime_ns)) is not None and _mark(own, at):
                changed.add(own.id)
        return changed

    def _homes_of(self, report: RecoveryReport) -> set[str]:
        # A path does not say whether it is a directory.
        keys = (path + end for path in report.paths or [report.path] for end in ("", "/"))
        return {home_of(key, self._book.group_of) for key in keys}

    def _doubted_files(self, history: MountHistory) -> Iterator[SavedFile]:
        yield from filter(None, (refusal.file for refusal in self._book.notes.refusals))
        # A first save gets no warning, because the job has nothing to go back to.
        runs = history.runs.values()
        homes = {run.directory for run in runs if run.failures and len(run.saves) == 1}
        for series in self._book.series.values() if homes else ():
            if series.history.saves and not homes.isdisjoint(series.record.homes):
                for file in series.history.saves[-1].data():
                    if file.id in series.verdicts and series.verdicts[file.id].is_proof:
                        yield file


def _note_recovery(run: RunHistory, report: RecoveryReport, window: SaveWindow | None) -> bool:
    """Returns whether a recovery is news to a run."""
    period = saved_ns, at_ns = report.saved_ns, report.at_ns
    if period in run.undone or run.seen_ns < saved_ns or at_ns < run.since_ns:
        return False
    run.add_undone(period)
    others = [] if window is None else window.untouched(report.paths)
    other_jobs = {save.born_ns for save in others if saved_ns < save.began_ns < at_ns}
    for at in range(run.position(saved_ns), run.position(at_ns)):
        if run.saves[at].born_ns not in other_jobs:
            _mark(run, at)
    return True


def _mark(run: RunHistory, at: int) -> bool:
    """Returns whether that has changed the save at a position."""
    save = run.saves[at]
    run.saves[at] = replace(save, is_broken=save.count == 1)
    return run.saves[at] != save
