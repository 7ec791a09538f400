"""The signs that a job is still inside a save, for writeback.cutting.cuts. Each sign counts only for a limited time."""

import itertools
import math
import stat
import time
from collections.abc import Iterator

import trio

from fs.checkpoints.completeness import role_of
from fs.checkpoints.judge import FileVerdict
from fs.checkpoints.kinds import BESIDE_SAVES, SMALL_BYTES, kind_of
from fs.checkpoints.names import Group, is_best, is_staged
from fs.checkpoints.records import OpenWriter
from fs.checkpoints.rhythm import MIN_PAUSE_S, Rhythm
from fs.checkpoints.save import Save
from fs.metadata.paths import directory_of
from fs.metadata.usage import FileUse, usage_of
from fs.policy.rules import is_commit
from fs.writers.writes import Writer, role_in_job
from replicator.saves.book import KeptSeries
from replicator.saves.recovery_rules.partners import lag_of_follower_ns
from replicator.writeback.context import TransferContext
from replicator.writeback.planning.differences import Difference, Differences
from replicator.writeback.planning.scheduler import REMOVAL_NS

QUIET_S = 0.15  # the mark of a file that another node has opened is this late
SHORT_S = 2.0  # a small file is closed by then
DEATH_S = 5.0  # for a recovery to begin
FIRST_S = 5.0  # a first save that goes on during its upload gets another cut
SCRIPT_S = 15.0  # for a script to start its next command
ONE_SAVE_NS = 60 * 10**9


class SaveSigns:
    """One look at a *unit*. *pending*: some of its differences, the newest first. *writing*: its open files."""

    def __init__(
        self,
        transfer: TransferContext,
        differences: Differences,
        unit: str,
        rhythm: Rhythm,
        pending: list[Difference],
        writing: list[OpenWriter],
    ) -> None:
        self.unit = unit
        self._transfer = transfer
        self._differences = differences
        self._book = book = differences.book
        self._settle_s = book.settle_ns / 1e9
        self._rhythm = rhythm
        self._pending = pending
        self.series = set(filter(None, (book.series_of(found.key) for found in pending)))
        self.flawed = list(filter(_has_flaw, self.series))
        nodes = (found.new.attr.ino for found in pending if found.new and found.has_new_contents)
        last = filter(None, map(book.writers.last_write, map(transfer.index.node_ids.ino, nodes)))
        writes = [write for write in last if write.size or not write.is_open]
        self._authors = list(filter(None, map(book.writers.get, {one.writer for one in writes})))
        closed_ns = (one.since_ns for one in pending if one.size)
        began_ns = min([*(one.began_ns for one in writes), *closed_ns], default=0)
        self.writing = [one for one in writing if self._may_be_of_save(one, began_ns)]
        self._is_running = any(not writer.ended_ns for writer in self._authors)
        # When a death has closed a file. The news of that death can come later than the file.
        dead = filter(None, (book.writers.get(one.writer) for one in writes if one.is_open))
        times_s = (time_of(one.ended_ns) if one.ended_ns else rhythm.weights_s for one in dead)
        self.torn_s = max(times_s, default=-math.inf)
        self.has_deaths = any(one.is_open for one in writes) or any(
            one.deaths for one in self.series
        )

    def _may_be_of_save(self, file: OpenWriter, began_ns: int) -> bool:
        """Returns False for features.h5, which stays open beside the saves."""
        if self._book.group_of(file.key) or self._rhythm.knows(file.key):
            return True
        if time.time_ns() - file.since_ns < FIRST_S * 1e9:
            return True
        if self._rhythm.saves > 1 and not is_staged(file.key):
            return False
        return file.since_ns > began_ns - FIRST_S * 1e9

    def running(self) -> Iterator[Group]:
        """Yields the numbered checkpoints that are being written."""
        keys = [one.key for one in self.writing]
        for series in self.flawed:
            keys += itertools.islice(series.history.saves[-1].listing.files, 1)
        return filter(None, map(self._book.group_of, keys))

    def has_files_beside(self) -> bool:
        """Returns whether files wait that are neither pointers nor in a numbered checkpoint."""
        changes = self._differences.units.get(self.unit, {})
        return any(
            one.new and not (one.checkpoint or one.new_names)
            for one in (*self._pending, *filter(None, map(changes.get, self._differences.synced)))
            if not one.key.endswith("/")
        )

    def replaces_weights(self) -> bool:
        """Returns whether a cut could mix the weights of two saves under fixed names."""
        return any(
            found.old and found.old.size > SMALL_BYTES and not found.checkpoint
            for found in self._pending
        )

    def overwrites_with_torn_file(self) -> bool:
        """Returns whether a file that its format proves to be cut off would replace an object."""
        replacing = {found.key for found in self._pending if found.old and found.new}
        return any(
            key in replacing and series.verdicts.get(file.id, FileVerdict()).is_proof
            for series in self.series
            for save in series.history.saves[-1:]
            for key, file in save.written.items()
        )

    def are_open_files_apart(self) -> bool:
        """Returns whether only open files wait, and checkpoints that were begun after theirs."""
        keys = {one.key for one in self.writing}
        names = {group.name if (group := self._book.group_of(key)) else "" for key in keys}
        closed = [found for found in self._pending if found.key not in keys]
        if len(closed) < len(self._pending) and all(found.key.endswith("/") for found in closed):
            return not any(map(self._rhythm.knows, keys))  # it was synced, and is like no save
        if not keys or "" in names:
            return False
        others = [found for found in closed if found.checkpoint not in names]
        opened_ns = max(one.since_ns for one in self.writing)
        is_later = all(found.since_ns > opened_ns for found in others)
        return is_later and any(found.checkpoint and found.new for found in others)

    def unfinished_until_s(self, *, is_hurried: bool) -> float:
        """Returns until when a sign counts that the last save lacks files."""
        changed_s = self._rhythm.changed_s
        if self._awaits_rank():
            return trio.current_time() + SHORT_S
        if any(one.recovered_s > changed_s - MIN_PAUSE_S for one in self.series):
            return -math.inf
        until_s = -math.inf if self._is_committed() else max(self._lacks(), default=-math.inf)
        if self._is_running and not is_hurried and (lag_ns := self._lag_of_partner_ns()):
            until_s = max(until_s, self._rhythm.weights_s + 2 * lag_ns / 1e9 + MIN_PAUSE_S)
        if self._authors and not self._is_running:
            until_s = -math.inf if is_hurried else min(until_s, changed_s + SCRIPT_S)
        return max(until_s, changed_s + DEATH_S) if self.has_deaths else until_s

    def _lag_of_partner_ns(self) -> int:
        """Returns how late a critic has begun after the save before, if it has not followed this one yet; else 0."""
        if self._is_committed():
            return 0
        author = max(self._authors, key=lambda one: one.active_ns)
        unit_of = self._differences.unit_of
        others = (
            one
            for one in self._book.writers.of_user(author.uid)
            if one.writes and not one.ended_ns and one not in self._authors
        )
        beside = [one for one in others if unit_of(one.writes[-1].key) == self.unit]
        return lag_of_follower_ns(author, beside, self._book.group_of) if beside else 0

    def _awaits_rank(self) -> bool:
        """Returns whether a declared save lacks a rank, while its job runs or a recovery may still undo it."""
        if not any(one.history.saves[-1].verdict.is_of_rank for one in self.flawed):
            return False
        ended_ns = max((writer.ended_ns for writer in self._authors), default=0)
        is_undecided = time.time_ns() - ended_ns < DEATH_S * 1e9
        return self._is_running or is_undecided or any(one.deaths for one in self.flawed)

    def _lacks(self) -> Iterator[float]:
        rhythm, authors = self._rhythm, self._authors
        has_resumed = bool(authors) and all(
            one.reads and time_of(one.born_ns) > rhythm.previous_s - QUIET_S for one in authors
        )
        is_first = has_resumed and any(write.is_data for one in authors for write in one.writes)
        is_declared = bool(self.declared_saves())
        if not (is_first or self._has_started_over()):  # else it may differ from the job before
            yield rhythm.unfinished_until_s(is_whole=is_declared)
        for one in self.flawed:
            if one.history.changed_ns > one.record.accepted_ns:
                # A guess about a copy in last/ does not hold up the declared save before it.
                may_wait = not is_declared or one.history.saves[-1].verdict.is_unfinished
                is_long = may_wait and _lacks_much(one, may_have_fewer=is_first)
                wait_s = self._settle_s if is_long else SHORT_S
                yield time_of(one.history.changed_ns) + wait_s
        # A job that fine-tunes base/model.pt saves into a directory from which it has loaded nothing.
        units = (self._differences.unit_of(read.key) for one in authors for read in one.reads)
        has_resumed = has_resumed and self.unit in units
        if has_resumed and not is_declared and _has_loaded_more(authors, self._transfer):
            if is_first:
                yield rhythm.weights_s + self._settle_s
            elif replaced := [one.since_ns for one in self._pending if one.old and one.new]:
                yield time_of(max(replaced)) + self._settle_s

    def declared_saves(self) -> list[Save]:
        """Returns the saves whose files wait, and that the keeper knows to be whole by their declaration."""
        saves = (
            save for one in self.series for save in one.history.saves[-1:] if save.is_committed
        )
        keys = {found.key for found in self._pending if found.has_new_contents}
        return [save for save in saves if not keys.isdisjoint(save.written)]

    def _has_started_over(self) -> bool:
        """Returns whether a user has removed the run, and this is the first save of a new one."""
        return any(one.removed and not one.record.checkpoints() for one in self.series)

    def _is_committed(self) -> bool:
        """Returns whether the last new file is a `commit` above all checkpoints of the unit, whatever their names."""
        added = (one for one in self._pending if one.new and not is_best(one.key))
        last, unit_of = next(added, self._pending[0]), self._differences.unit_of
        commit = self._book.grouping.policy.commit_for([last.key])
        if not (commit and last.has_new_contents and is_commit(commit, last.key)):
            return False
        homes = (home for one in self._book.series.values() for home in one.record.homes)
        above = directory_of(last.key)
        return all(home.startswith(above) for home in homes if unit_of(home) == self.unit)

    def is_unjudged(self, changed_s: float) -> bool:
        """Returns whether the keeper of a cluster lags. It may wait for a silent node, whose rank the save lacks."""
        busy = (one for one in self.series if one.needs_review or one.lock.locked())
        return any(one.record.ram.safe and time_of(one.judged_ns) < changed_s for one in busy)

    def doubtful_until_s(self, since_s: float, *, is_draining: bool) -> float:
        """Returns until when a save may go on although nothing shows that. *since_s*: the beginning of the wait."""
        rhythm, pending = self._rhythm, self._pending
        if is_draining and not self._is_running:
            return -math.inf
        is_reviewed = not any(one.needs_review or one.lock.locked() for one in self.series)
        # status.json may change all the time
        changed_s = min(rhythm.changed_s, max(since_s, rhythm.weights_s) + MIN_PAUSE_S)
        times_s = [changed_s + (QUIET_S if is_reviewed else MIN_PAUSE_S)]
        if self.is_unjudged(changed_s):
            times_s.append(changed_s + SCRIPT_S)
        for checkpoint in {found.checkpoint for found in pending}:
            if removed_ns := self._differences.removed_at_ns.get(checkpoint):
                times_s.append(time_of(removed_ns) + REMOVAL_NS / 1e9)
        looks_complete = self.series and all(map(is_complete, self.series))
        looks_complete = looks_complete or bool(self.declared_saves()) or self._is_committed()
        if self._is_running and not (is_draining or looks_complete):
            only_adds = not any(found.old for found in pending)
            times_s.append(
                min(rhythm.first_until_s(), rhythm.weights_s + FIRST_S if only_adds else math.inf)
            )
        elif self._authors:
            times_s.append(min(rhythm.first_until_s(), rhythm.weights_s + MIN_PAUSE_S))
        first = pending if self._is_running else pending[:1]
        if not rhythm.saves and any(map(_may_begin_save, first)):
            # a unit that begins with step_1/ does not know for how long its job has trained
            least_s = FIRST_S if pending[0].new and _may_begin_save(pending[0]) else 0.0
            wait_s = max(least_s, (changed_s - rhythm.began_s) / 2)
            times_s.append(changed_s + min(wait_s, self._settle_s))
        return max(times_s)


def use_at(transfer: TransferContext, key: str) -> FileUse:
    attr = transfer.paths.find(key)
    return FileUse.NONE if attr is None else usage_of(transfer.index, attr.ino)


def time_of(at_ns: int) -> float:
    """Converts a past time since the epoch to the clock of trio."""
    return trio.current_time() - max(0, time.time_ns() - at_ns) / 1e9


def is_complete(series: KeptSeries) -> bool:
    return all(save.is_complete and not save.listing.writing for save in series.history.saves[-1:])


def _has_flaw(series: KeptSeries) -> bool:
    """Returns whether the newest save of a series is less than its predecessor."""
    history = series.history
    for save in history.saves[-1:]:
        if not save.is_complete and history.current.get(save.label) is save:
            return bool(
                history.predecessor_of(save) and (save.problem or history.missing_names(save))
            )
    return False


def _lacks_much(series: KeptSeries, *, may_have_fewer: bool) -> bool:
    """Returns whether the flaw of a series is more than a missing small file."""
    history, save = series.history, series.history.saves[-1]
    before = history.predecessor_of(save)
    if before is None or save.problem or before.markers():
        return True
    if may_have_fewer:
        return not {*map(role_of, save.written)} >= {role_of(file.key) for file in before.data()}
    return history.is_fixed or len(save.data()) < len(before.data())


def _has_loaded_more(ranks: list[Writer], transfer: TransferContext) -> bool:
    """Returns whether a job that has resumed has not yet saved all that it has loaded."""
    written = {write.role for rank in ranks for write in rank.writes}
    reads = [read for rank in ranks if not rank.ended_ns for read in rank.reads]
    # a frozen base.pt is older than the checkpoint
    saved_ns = max((read.mtime_ns for read in reads), default=0) - ONE_SAVE_NS
    recent = (read.key for read in reads if read.mtime_ns > saved_ns)
    unsaved = (key for key in recent if role_in_job(key) not in written)
    return any(kind_of(key, use=use_at(transfer, key)) not in BESIDE_SAVES for key in unsaved)


def _may_begin_save(found: Difference) -> bool:
    """Returns whether a change makes a numbered directory, or deletes weights."""
    if found.new is None:
        return found.old is not None and found.old.is_data
    return stat.S_ISDIR(found.new.attr.mode) and not found.old and "#" in role_of(found.key)
