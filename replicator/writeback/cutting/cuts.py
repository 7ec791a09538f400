"""Chooses the *cuts* that the store gets: the closed files of a unit at one instant between two saves.

Invariants:
- Names, times and the keeper only choose the instant. A wrong guess shows half a save, as the run itself did.
- No unit waits for ever. After a deadline, or if RAM or a user cannot wait, its cut is *forced*.
- Logs, databases and other outputs hold up no cut (replicator.writeback.cutting.open_outputs).
"""

import itertools
import logging
import math
import os
from dataclasses import dataclass, field
from typing import NamedTuple

import trio

from fs.checkpoints.aside import is_aside
from fs.checkpoints.completeness import role_of
from fs.checkpoints.kinds import LOG, OF_SAVE, OUTPUT, WEIGHTS, Suffix, kind_of
from fs.checkpoints.names import is_best
from fs.checkpoints.records import OpenWriter
from fs.checkpoints.rhythm import MAX_ROLES, MIN_PAUSE_S, Rhythm
from fs.checkpoints.save import Save
from fs.checkpoints.saves import PATIENCE_NS
from fs.metadata.sidecars import database_of
from fs.metadata.usage import usage_of
from fs.policy.rules import PersistMode
from fs.policy.series import UploadAction
from fs.storage.base import SPARE
from fs.types import Attr
from replicator.saves.book import KeptSeries
from replicator.saves.recovery_rules.comparison import NOTICED_NS
from replicator.saves.site import Site
from replicator.writeback.context import TransferContext
from replicator.writeback.cutting.save_signs import (
    DEATH_S,
    FIRST_S,
    QUIET_S,
    SHORT_S,
    SaveSigns,
    is_complete,
    time_of,
    use_at,
)
from replicator.writeback.planning.differences import Difference
from replicator.writeback.planning.plan import PathSet
from replicator.writeback.planning.scheduler import Schedule
from replicator.writeback.planning.synced_order import is_plain_log

log = logging.getLogger("ckptfs.upload")

HURRY_S = 2.0  # with `wait` or a drain, a save has this long to go on
RECENT_NS = 30 * 10**9  # older contents were restored or copied, and not saved
LAST_SAVE_S = 15.0  # half of the time that Slurm usually gives a cancelled job
LOOK_S, MIN_WAIT_S = 0.25, 0.001
SAMPLES = 64  # the newest changes of a unit stand for all
MAX_UNITS = 1000
MAX_LOST_CUTS = 2


class CutChoice(NamedTuple):
    """*wait_s*: when to ask again; 0: the cut is now. *is_forced*: a save may be running.

    *is_whole*: no save lacks a file. *running*: the checkpoints that a forced cut leaves out.
    *first_s*: the time of its last weights, if it is the guessed end of a first save.
    """

    wait_s: float = 0.0
    is_forced: bool = False
    is_whole: bool = False
    running: frozenset[str] = frozenset()
    first_s: float = math.inf


@dataclass
class _Unit:
    """*since_s*: when it began to wait for a cut. *whole*: the complete saves that it has shown since."""

    rhythm: Rhythm
    settle_s: float
    output_roles: set[str] = field(default_factory=set)
    small_roles: set[str] = field(default_factory=set)
    since_s: float = math.inf
    whole: dict[KeptSeries, set[Save]] = field(default_factory=dict)
    lost_cuts: int = 0
    is_busy: bool = False  # its last cut was forced
    is_warned: bool = False
    first_save: int = 0
    missed_ns: int = 0  # the mtime of the last weights that had no copy
    missed_s: float = -math.inf

    def forget_weights(self, key: str) -> None:
        """Starts anew if the first versions of an output have passed for saves."""
        if self.rhythm.knows(key) and role_of(key) not in self.output_roles:
            self.output_roles.add(role_of(key))
            self.rhythm = Rhythm(self.rhythm.began_s, self.settle_s)

    def stop_waiting(self) -> None:
        self.since_s, self.whole, self.is_busy = math.inf, {}, False


class Cuts:
    """Watches the differences of *schedule*, and the open files of *site*."""

    def __init__(self, transfer: TransferContext, schedule: Schedule, site: Site) -> None:
        self._transfer = transfer
        self._schedule = schedule
        self._differences = schedule.differences
        self._book = schedule.book
        self._site = site
        self._units: dict[str, _Unit] = {}

    def _unit(self, name: str) -> _Unit:
        unit = self._units.pop(name, None)
        if unit is None:
            began_s = trio.current_time()
            if self._differences.is_one_unit and self._book.opened_ns:
                began_s = time_of(self._book.opened_ns)
            settle_s = self._book.settle_ns / 1e9
            unit = _Unit(Rhythm(began_s, settle_s), settle_s)
        self._units[name] = unit
        if len(self._units) > MAX_UNITS + len(self._differences.units):
            del self._units[next(iter(self._units))]
        return unit

    def is_outside(self, key: str) -> bool:
        is_database = Suffix.DATABASE.fits(key) or database_of(os.fsencode(key)) is not None
        if key.startswith(SPARE) or is_database or kind_of(key) is LOG or is_aside(key):
            return True
        return self._schedule.policy.rule_for(key).persist.mode is PersistMode.NEVER

    # changes

    def note(self, key: str, written: Attr | None) -> None:
        """Notes a change of a name. *written*: its file, if that has new contents."""
        if not self._book.is_open or self.is_outside(key):
            return
        if written is not None and self._transfer.open_files.is_unfinished(written.ino):
            return
        if written and kind_of(key, use=usage_of(self._transfer.index, written.ino)) is OUTPUT:
            self._unit(self._differences.unit_of(key)).forget_weights(key)
            return
        is_new = written and self._transfer.now_ns() - written.mtime_ns < RECENT_NS
        written_bytes = written.size if written and is_new else 0
        unit, now_s = self._unit(self._differences.unit_of(key)), trio.current_time()
        if unit.is_busy and now_s - unit.rhythm.changed_s > SHORT_S:
            unit.stop_waiting()
        is_weights = written_bytes > 0 and kind_of(key, written_bytes) is WEIGHTS
        if is_weights and not is_best(key):
            group = self._book.group_of(key)
            unit.rhythm.note_weights(key, group.name if group else "", now_s)
        else:
            unit.rhythm.note_small(key, now_s)
        if is_weights:
            unit.small_roles.discard(role_of(key))
        elif written_bytes and len(unit.small_roles) < MAX_ROLES:
            unit.small_roles.add(role_of(key))

    def join(self, first: str, names: set[str]) -> None:
        """Lets the unit that is made of several go on like the one that has saved most."""
        units = [self._units.pop(name) for name in sorted(names) if name in self._units]
        if units:
            self._units[first] = main = max(units, key=lambda unit: unit.rhythm.saves)
            for other in units:
                if other is not main:
                    main.rhythm.absorb(other.rhythm)

    def note_published(self, name: str, choice: CutChoice) -> None:
        """After a forced cut, a unit goes on without waiting until its job pauses."""
        unit = self._unit(name)
        unit.is_busy, unit.lost_cuts = choice.is_forced, 0
        if not unit.is_busy:
            unit.stop_waiting()

    def forget_removed(self) -> None:
        """Forgets the units that have long been without a directory."""
        early_s = trio.current_time() - PATIENCE_NS / 1e9
        for name, unit in list(self._units.items()):
            is_idle = unit.rhythm.changed_s < early_s and name not in self._differences.units
            if name and is_idle and self._transfer.paths.find(name) is None:
                del self._units[name]

    def note_lost(self, name: str) -> None:
        """Notes that the job has destroyed contents of a cut before they were sent."""
        self._unit(name).lost_cuts += 1

    def awaits_recovery(self, name: str, weights: Difference) -> bool:
        """Returns whether weights without a copy may still be undone, with the files that have followed them."""
        unit, now_s = self._unit(name), trio.current_time()
        if weights.new is not None and weights.new.attr.mtime_ns > unit.missed_ns:
            unit.missed_ns, unit.missed_s = weights.new.attr.mtime_ns, now_s
        series = self._book.series_of(weights.key)
        patience_s = NOTICED_NS / 1e9 if series is not None and series.deaths else DEATH_S
        return now_s < unit.missed_s + patience_s

    # the choice

    def choose(self, name: str) -> CutChoice:
        """Returns whether the differences of a unit are a cut now. They must be current."""
        if (signs := self._look_at(name)) is None:
            return CutChoice()
        choice = self._choose_by(name, signs)
        if choice.is_forced or self._schedule.has_memory_pressure:
            for series in signs.series:
                series.note_forced_cut()
        return choice

    def _choose_by(self, name: str, signs: SaveSigns) -> CutChoice:
        unit, now_s = self._unit(name), trio.current_time()
        if unit.since_s > now_s:
            unit.since_s, unit.first_save = now_s, unit.rhythm.saves
        if unit.lost_cuts >= MAX_LOST_CUTS:
            return CutChoice(is_forced=True)
        awaited, is_draining = self._awaited(name), self._schedule.draining
        until_s = signs.unfinished_until_s(is_hurried=bool(awaited) or is_draining)
        is_saving = bool(signs.writing) or until_s > now_s
        if not awaited:
            until_s = max(until_s, signs.doubtful_until_s(unit.since_s, is_draining=is_draining))
        elif signs.is_unjudged(unit.rhythm.weights_s):
            until_s = max(until_s, now_s + QUIET_S)
        if self._differences.retention.promises.problem:  # then the cut would lack its deletions
            until_s = max(until_s, time_of(self._book.opened_ns) + MIN_PAUSE_S)
        if not signs.writing and until_s <= now_s:
            is_guess = unit.rhythm.saves == 1 and now_s - unit.since_s < PATIENCE_NS / 1e9
            first_s = unit.rhythm.weights_s if is_guess else math.inf
            return CutChoice(is_whole=not signs.flawed, first_s=first_s)
        deadline_s = unit.since_s + self._patience_s(unit, signs, awaited)
        if not self._must_force(name):
            # The store may have the only whole version of a file that a death has just closed.
            deadline_s = max(deadline_s, signs.torn_s + SHORT_S)
            # Only the keeper knows whether the save lacks a silent rank, so a user waits for it too.
            if not is_draining and signs.is_unjudged(
                min(unit.rhythm.weights_s, now_s - MIN_PAUSE_S)
            ):
                deadline_s = max(deadline_s, unit.since_s + NOTICED_NS / 1e9)
        if now_s < deadline_s:
            next_s = now_s + LOOK_S if signs.writing else until_s
            return CutChoice(max(min(next_s, deadline_s) - now_s, MIN_WAIT_S))
        is_long = deadline_s - unit.since_s > max(LAST_SAVE_S, unit.settle_s)
        if signs.writing and is_long and not unit.is_warned:
            unit.is_warned = True
            log.warning(
                "%s: its writers do not pause together, so the store can show parts of several saves; "
                "give each job %s of its own",
                name or "the top of the mount",
                "a `ckptfs run` and a directory"
                if self._differences.is_one_unit
                else "a top-level directory",
            )
        if not is_saving or self._lacks_memory() or self._is_leaving():
            return CutChoice(is_forced=is_saving)
        wanted = PathSet(awaited)
        running = (group.name for group in signs.running() if not wanted.overlaps(group.entry))
        return CutChoice(is_forced=True, running=frozenset(running))

    def has_saved_since(self, name: str, since_s: float) -> bool:
        return self._unit(name).rhythm.weights_s > since_s

    def was_too_early(self, name: str, choice: CutChoice) -> bool:
        """Returns whether a first save has gone on since its cut."""
        rhythm = self._unit(name).rhythm
        return rhythm.saves == 1 and rhythm.weights_s > choice.first_s and not self.is_urgent(name)

    def _look_at(self, name: str) -> SaveSigns | None:
        changes = self._differences.units.get(name, {})
        inside = (
            found
            for found in reversed(changes.values())
            if not (found.is_output or self.is_outside(found.key))
        )
        if not (pending := list(itertools.islice(inside, SAMPLES))):
            return None
        unit = self._unit(name)
        writing = [one for one in self._site.writers() if self._holds_up(name, unit, one)]
        return SaveSigns(self._transfer, self._differences, name, unit.rhythm, pending, writing)

    def is_urgent(self, name: str) -> bool:
        """Returns whether RAM, a user or fsync(2) waits for a unit."""
        return self._must_force(name) or bool(self._awaited(name)) or self._schedule.draining

    def _must_force(self, name: str) -> bool:
        troubles = self._transfer.caller.troubles  # a refused file would force all later cuts
        refused = {key for key, problem in troubles.items() if problem.permanent}
        wanted = self._differences.forced - refused
        forced = map(self._differences.unit_of, wanted)
        return self._lacks_memory() or name in forced

    def _lacks_memory(self) -> bool:
        return self._schedule.has_memory_pressure and not self._schedule.has_room_left

    def _is_leaving(self) -> bool:
        """Returns whether the mount is about to end. A job is also drained while it saves for the last time."""
        return self._schedule.draining and not self._differences.is_one_unit

    def _holds_up(self, name: str, unit: _Unit, writer: OpenWriter) -> bool:
        """Returns whether an open file may be a part of a running save."""
        key, open_ns = writer.key, self._transfer.now_ns() - writer.since_ns
        if self.is_outside(key) or self._differences.unit_of(key) != name:
            return False
        use = use_at(self._transfer, key)
        if (kind := kind_of(key, use=use, in_save=bool(self._book.group_of(key)))) is OUTPUT:
            return False
        if kind in OF_SAVE:
            return open_ns < PATIENCE_NS
        is_small = role_of(key) in unit.small_roles or kind_of(key, 1 << 40) is not WEIGHTS
        return open_ns < (SHORT_S * 1e9 if is_small else self._book.settle_ns)

    def _awaited(self, name: str) -> list[str]:
        """Returns the paths in a unit for which `ckptfs wait` is running."""
        differences = self._differences
        return [
            path
            for path in self._schedule.awaited
            if differences.count(path) and (not path or name in differences.units_below(path))
        ]

    def _patience_s(self, unit: _Unit, signs: SaveSigns, awaited: list[str]) -> float:
        """Returns for how long a unit may wait for a cut."""
        if self._must_force(signs.unit):
            return 0.0
        # The renames of one rotation can look like several saves.
        has_gone_on = _has_missed_a_pause(unit, signs) and not signs.overwrites_with_torn_file()
        if has_gone_on or signs.are_open_files_apart():
            return MIN_PAUSE_S
        open_files = PathSet(one.key for one in signs.writing)  # `wait` waits for these anyway
        if self._is_leaving() or not all(map(open_files.overlaps, awaited)):
            return HURRY_S
        if any(save.label for save in signs.declared_saves()) and not any(signs.running()):
            return FIRST_S  # step_5/ does not wait for its copy in best/
        has_target = any(one.record.store.target for one in signs.series)
        if has_target and self._schedule.has_memory_pressure:
            return 0.0  # its upload makes room for the running save
        if self._schedule.draining:
            return HURRY_S if has_target or signs.has_deaths else LAST_SAVE_S
        if awaited:
            return LAST_SAVE_S
        changes = self._differences.units.get(signs.unit, {})
        outputs = list(filter(None, map(changes.get, self._differences.outputs)))
        has_outputs = not all(map(is_plain_log, outputs))
        others_wait = has_outputs or signs.has_files_beside() or any(map(self._is_overdue, outputs))
        if signs.writing and others_wait and not signs.replaces_weights():
            return 0.75 * self._book.settle_ns / 1e9  # a forced cut leaves out the running save
        has_target |= has_outputs
        return (2 * self._book.settle_ns if has_target or not signs.series else PATIENCE_NS) / 1e9

    def _is_overdue(self, lines: Difference) -> bool:
        """Returns whether the upload of a log is late. That happens behind a file that may be mapped."""
        now_ns = self._transfer.now_ns()
        waited_ns = now_ns - max(lines.since_ns, lines.old.at_ns if lines.old else 0)
        is_due = self._schedule.decide(lines, now_ns).action is UploadAction.UPLOAD
        return is_due and waited_ns > self._book.settle_ns


def _has_missed_a_pause(unit: _Unit, signs: SaveSigns) -> bool:
    """Returns whether a further save has ended and the next one has begun while a unit waited."""
    for series in signs.series:
        whole = unit.whole.setdefault(series, set())
        whole.update([save for save in series.history.saves if save.is_complete][-1:])
        if len(whole) > 1 + is_complete(series):
            return True
    return unit.rhythm.saves > unit.first_save + 2
