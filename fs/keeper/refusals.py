"""Tells users why the last save of a job has not been undone: in the log, and in the notes that `status` prints.

Invariants:
- A job gets one answer, although each series that it has written decides.
- `status` calls no save safe that has a warning, or whose recovery waits.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Iterable

from fs.checkpoints.last_save import Decision
from fs.checkpoints.records import RefusalReport
from fs.checkpoints.save import SAME_WRITE_NS, Save
from fs.checkpoints.undo import UndoRefusal
from fs.checkpoints.writes import WriterId
from fs.keeper.book import KeptSeries, SeriesBook, directory_of
from fs.keeper.site import Names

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
            # A lost file returns with its node, and `status` shows that by itself.
            key = _key_of(decision) if is_warning and not decision.is_loss else ""
            now_ns = self._names.now_ns()
            self._pending[end.id] = RefusalReport(now_ns, path, reason, is_warning, key)

    def note_series(self, series: KeptSeries, refusal: UndoRefusal) -> None:
        """Notes the answer for a save that has no record of writers."""
        path = min(series.record.homes, default="")
        if refusal.is_harmless:
            log.debug(STAYS, path or "./", refusal.reason)
        else:
            keys = (key for save in series.history.saves[-1:] for key in save.written)
            now_ns, key = self._names.now_ns(), min(keys, default="")
            self._pending[path] = RefusalReport(now_ns, path, refusal.reason, True, key)

    def note_delay(
        self, series: KeptSeries, answers: Iterable[tuple[Decision, UndoRefusal | None]]
    ) -> None:
        """Notes whether the recovery of a series waits for a process. The next answers replace that."""
        before, series.delayed_undo = series.delayed_undo, ""
        for decision, refusal in answers:
            if refusal is not None and decision.writes and decision.job.awaited:
                series.delayed_undo = refusal.reason
                if refusal.reason != before and _goes_on(decision):
                    log.info(STAYS, _path_of(decision) or "./", refusal.reason)
                return

    def objection_to(self, series: KeptSeries, save: Save) -> str:
        """Returns why the last save of a series may be broken although it has stayed; "" if it is not."""
        if series.deaths and series.delayed_undo:
            return series.delayed_undo
        files, usual = save.listing.files, set(series.history.habit.names)
        own = (file for key, file in files.items() if key in save.written or key in usual)
        changed_ns = max((file.mtime_ns for file in own), default=0)
        for report in (*self._pending.values(), *self._book.notes.refusals):
            # A user who corrects state.json has answered the warning.
            if report.key in files and changed_ns <= report.at_ns + SAME_WRITE_NS:
                return report.reason
        return ""

    def publish(self) -> None:
        notes, pending, self._pending = self._book.notes, self._pending, {}
        for report in pending.values():
            if any(
                (one.path, one.reason) == (report.path, report.reason) for one in notes.refusals
            ):
                continue
            level = logging.WARNING if report.is_warning else logging.INFO
            log.log(level, STAYS, report.path or "./", report.reason)
            self._drop(report.path)
            # Warnings make room last.
            reports = sorted([*notes.refusals, report], key=lambda one: one.is_warning)
            notes.refusals = reports[-MAX_REPORTS:]

    def expire(self) -> None:
        """Forgets the answers after which the job has saved again, or its files were rolled back or removed."""
        for report in self._book.notes.refusals:
            is_removed = bool(report.path) and self._names.find(report.path) is None
            is_old = self._names.now_ns() - report.at_ns > SHOWN_NS
            if is_removed or is_old or self._has_saved_since(report):
                self._drop(report.path)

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
        notes = self._book.notes
        notes.refusals = [report for report in notes.refusals if report.path != path]


def _goes_on(decision: Decision) -> bool:
    return not decision.job.first_end.ended_ns or decision.job.awaits_parent


def _key_of(decision: Decision) -> str:
    save = decision.save
    return decision.key if decision.key in save.files else (save.large or save.writes)[0].key


def _path_of(decision: Decision) -> str:
    return directory_of((decision.save.large or decision.save.writes)[0].key)
