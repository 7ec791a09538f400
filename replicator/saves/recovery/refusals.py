"""Tells users why the last save of a job has not been undone: in the log, and in the notes that `status` prints.

Invariants:
- A job gets one answer, although each series that it has written decides.
- A warning names a version of a file, and ends with it. Until then `status` does not call that save safe.
"""

import logging
from collections import deque
from collections.abc import Collection, Iterable, Iterator
from weakref import WeakKeyDictionary

from fs.checkpoints.aside import is_aside
from fs.checkpoints.completeness import covers
from fs.checkpoints.kinds import WEIGHTS, kind_of
from fs.checkpoints.records import RefusalReport, SavedFile
from fs.checkpoints.save import Evidence
from fs.metadata.paths import directory_of
from fs.writers.writes import WriterId
from replicator.saves.book import KeptSeries, SeriesBook
from replicator.saves.recovery_rules.last_save import Decision
from replicator.saves.recovery_rules.undo import UndoRefusal
from replicator.saves.site import Names

log = logging.getLogger("ckptfs.keeper")

MAX_REPORTS, MAX_REMEMBERED = 20, 64
SHOWN_NS = 86_400 * 10**9
STAYS = "the last save in %s stays: %s"


class Refusals:
    """Keeps the refusals in the notes of *book*."""

    def __init__(self, book: SeriesBook, names: Names) -> None:
        self._book = book
        self._names = names
        self._pending: dict[WriterId | str, RefusalReport] = {}
        self._delayed = WeakKeyDictionary[KeptSeries, RefusalReport]()  # they wait for a process
        self._undone: deque[WriterId] = deque(maxlen=MAX_REMEMBERED)

    def note(self, decision: Decision, refusal: UndoRefusal | None) -> None:
        """Notes the answer of one series; None: it undoes the save."""
        end, path = decision.job.first_end, _path_of(decision)
        if refusal is None:
            self._undone.append(end.id)
            self._pending = {
                key: one for key, one in self._pending.items() if key != end.id and one.path != path
            }
            self._drop(path)
            return
        reason, is_warning = refusal.reason, not refusal.is_harmless
        if _goes_on(decision) or (end.has_ended_well and not is_warning):
            log.debug(STAYS, path or "./", reason)
        elif not any(one.id in self._undone for one in decision.job.writers) and (
            is_warning or end.id not in self._pending
        ):
            if end.describe_end() not in reason:
                reason = f"{end.describe_end()}, and {reason}"
            harmless = RefusalReport(self._names.now_ns(), path, reason)
            known = self._pending.get(end.id)
            # Only the series that keeps the save before can offer its rollback.
            if not (known and known.is_warning and known.reason.startswith(reason)):
                self._pending[end.id] = self._warning(decision, reason) if is_warning else harmless

    def note_series(self, series: KeptSeries, refusal: UndoRefusal) -> None:
        """Notes the answer for a save that has no record of writers."""
        path = min(series.record.homes, default="")
        if refusal.is_harmless:
            log.debug(STAYS, path or "./", refusal.reason)
        else:
            written = (key for save in series.history.saves[-1:] for key in save.written)
            file = next(filter(None, map(self._find, (refusal.key, *written))), None)
            now_ns = self._names.now_ns()
            self._pending[path] = RefusalReport(now_ns, path, refusal.reason, True, file)

    def note_delay(
        self, series: KeptSeries, answers: Iterable[tuple[Decision, UndoRefusal | None]]
    ) -> None:
        """Notes whether the recovery of a series waits for a process. The next answers replace that."""
        before = self._delayed.pop(series, None)
        for decision, refusal in answers:
            if refusal is None or not (decision.writes and decision.job.awaited):
                continue
            report = self._warning(decision, refusal.reason)
            is_known = before is not None and _is_same(before, report)
            self._delayed[series] = before if before and is_known else report
            if report.file and not is_known and _goes_on(decision):
                log.info(STAYS, report.path or "./", report.reason)
            return

    def _warning(self, decision: Decision, reason: str) -> RefusalReport:
        save = decision.save
        write = save.files.get(decision.key) or (save.large or save.writes)[0]
        file = self._find(write.key)
        # A lost file returns with its node, and `status` shows that by itself.
        if file is None or decision.is_loss or not write.has_begun(file):
            return RefusalReport(self._names.now_ns(), _path_of(decision), reason, True)
        is_torn = decision.evidence is Evidence.CERTAIN
        return RefusalReport(self._names.now_ns(), _path_of(decision), reason, True, file, is_torn)

    def _find(self, key: str) -> SavedFile | None:
        """Returns a file. The mtime of a directory changes too often to name a version."""
        return self._names.find(key) if key and not key.endswith("/") else None

    def publish(self) -> None:
        notes, pending, self._pending = self._book.notes, self._pending, {}
        for report in pending.values():
            if any(_is_same(one, report) for one in notes.refusals):
                continue
            level = logging.WARNING if report.is_warning else logging.INFO
            log.log(level, STAYS, report.path or "./", report.reason)
            self._drop(report.path)
            # Warnings make room last.
            reports = sorted([*notes.refusals, report], key=lambda one: one.is_warning)
            self._book.note_refusals(reports[-MAX_REPORTS:])

    def doubts(self, found: Collection[KeptSeries]) -> Iterator[tuple[str, str]]:
        """Yields the keys of files whose saves may be broken, each with a reason. Only *found* are examined."""
        reports = [*self._pending.values(), *self._book.notes.refusals]
        reports += (self._delayed[one] for one in found if one.deaths and one in self._delayed)
        for report in reports:
            if report.file is not None and self._holds(report):
                yield from ((key, report.reason) for key in self._keys_of(report.file))
        for series in found:
            yield from self._cut_weights(series)

    def _cut_weights(self, series: KeptSeries) -> Iterator[tuple[str, str]]:
        """Yields the weights of the last save that may be cut off, although their format does not show it."""
        history, writers = series.history, self._book.writers
        save = history.saves[-1] if history.saves else None
        if save is None or history.current.get(save.label) is not save:
            # A user has deleted the last save.
            return
        if save.mixture and not save.is_complete:
            yield from ((file.key, save.mixture) for file in save.data())
        before = history.predecessor_of(save)
        least_sizes = {
            history.name_of(old.key): old.size
            for old in sorted(before.data() if before else (), key=lambda old: -old.size)
        }
        is_unconfirmed = not save.is_complete and save.last_ns > series.record.accepted_ns
        for key, file in save.listing.files.items():
            is_whole = file.id in series.verdicts and series.verdicts[file.id].is_whole
            if is_whole or kind_of(key) is not WEIGHTS:
                continue
            is_short = not covers([file.size], [least_sizes.get(history.name_of(key), 0)])
            if (is_short or before is None) and writers.was_closed_by_death(file):
                # A replay.bin that the job keeps open beside its saves is neither.
                yield key, f"{key} was open when its writer died"
            elif is_short and is_unconfirmed and writers.last_write(file.ino) is None:
                # A new mount does not know how its writer has ended.
                yield key, f"{key} is shorter than in the save before"

    def expire(self) -> None:
        """Forgets the answers after which the job has saved again, or its files were rolled back or removed."""
        self._book.note_refusals(filter(self._holds, self._book.notes.refusals))

    def _holds(self, report: RefusalReport) -> bool:
        if report.file is not None and not self._keys_of(report.file):
            return False
        if report.file is not None and report.is_torn:
            # step_5/ replaces a torn step_4/. An export beside a torn optim.pt replaces nothing.
            return not (self._book.group_of(report.file.key) and self._has_saved_since(report))
        is_removed = bool(report.path) and self._names.find(report.path) is None
        is_old = self._names.now_ns() - report.at_ns > SHOWN_NS
        return not (is_removed or is_old or self._has_saved_since(report))

    def _keys_of(self, file: SavedFile) -> list[str]:
        """Returns the names that a version has now."""
        names = (now for now in self._names.names_of(file.ino) if not is_aside(now.key))
        return [now.key for now in names if now.mtime_ns == file.mtime_ns]

    def _has_saved_since(self, report: RefusalReport) -> bool:
        place = self._book.place_of(report.path or "*")
        records = (
            series.record
            for name, series in self._book.series.items()
            if report.path in series.record.homes or (place and place.series == name)
        )
        return any(
            any(one.saved_ns > report.at_ns for one in record.checkpoints())
            or any(one.at_ns > report.at_ns for one in record.reversals)
            for record in records
        )

    def _drop(self, path: str) -> None:
        """Forgets the answers about a directory. A torn file stays torn, whichever job ends beside it."""
        self._book.note_refusals(
            report
            for report in self._book.notes.refusals
            if report.path != path or (report.is_torn and self._holds(report))
        )


def _is_same(one: RefusalReport, other: RefusalReport) -> bool:
    mtimes = [report.file and report.file.mtime_ns for report in (one, other)]
    return (one.path, one.reason, mtimes[0]) == (other.path, other.reason, mtimes[1])


def _goes_on(decision: Decision) -> bool:
    return not decision.job.first_end.ended_ns or decision.job.awaits_parent


def _path_of(decision: Decision) -> str:
    return directory_of((decision.save.large or decision.save.writes)[0].key)
