"""Joins the units that belong to one run, so that they get the same cuts.

Each top-level directory begins as a unit of its own, so that one job's uploads do not wait for another's.

Invariants:
- Units are joined if one process that saves weights writes in them, or a directory moves from one to the other.
- A key changes its unit only while no round has a snapshot of that.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Container

import trio

from fs.checkpoints.aside import is_aside
from fs.checkpoints.names import is_log
from fs.checkpoints.writes import SECOND_NS, Kind, WriterId
from fs.upload.context import TransferContext
from fs.upload.cuts import Cuts
from fs.upload.differences import TOP, Differences

RECENT = 32  # changes of a unit, and of a process
JOINED_S = 3600.0  # after the last save


class Scopes:
    """Changes the units of *differences*. *is_busy*: whether a round has a snapshot of a unit."""

    def __init__(
        self,
        transfer: TransferContext,
        differences: Differences,
        cuts: Cuts,
        is_busy: Callable[[str], bool],
    ) -> None:
        self._transfer = transfer
        self._differences = differences
        self._cuts = cuts
        self._is_busy = is_busy
        self._until_s: dict[str, float] = {}

    def widen(self, unit: str) -> bool:
        """Joins a unit with the others of its run. Returns False if it has to wait for the round of one of them."""
        if self._differences.is_one_unit:
            return True
        for others, for_s in (self._written_with(unit), JOINED_S), (self._moved_with(unit), 0.0):
            units = {unit, *others}
            first = min(units, key=lambda one: (one != TOP, not self._is_busy(one), one))
            if len(units) > 1 and not any(map(self._is_busy, units - {first})):
                times_s = [self._until_s.pop(one, 0.0) for one in units]
                unit = first
                self._until_s[unit] = max(trio.current_time() + for_s, *times_s)
                self._differences.join(unit, units)
                self._cuts.join(unit, units)
            elif len(units) > 1 and for_s:
                return bool(self._transfer.caller.troubles) or self._cuts.is_urgent(unit)
        return True

    def divide_idle(self, running: Container[str]) -> None:
        """Ends the joins whose time is over. *running*: the units with a round."""
        for unit, until_s in list(self._until_s.items()):
            is_idle = unit not in running and unit not in self._differences.units
            is_removed = bool(unit) and self._transfer.paths.find(unit) is None
            if is_idle and (is_removed or until_s <= trio.current_time()):
                del self._until_s[unit]
                self._differences.divide(unit)

    def _written_with(self, unit: str) -> set[str]:
        differences, writers = self._differences, self._differences.book.writers
        ids: set[WriterId] = set()
        for found in itertools.islice(reversed(differences.units.get(unit, {}).values()), RECENT):
            if found.new is not None and not (is_aside(found.key) or is_log(found.key)):
                write = writers.last_write(self._transfer.index.node_ids.ino(found.new.attr.ino))
                ids.update([write.writer] if write else ())
        if not ids and (made := differences.at(unit + "/")) and not made.old:
            makers = writers.last_active_below(made.key, made.since_ns - SECOND_NS)
            ids.update(writer.id for writer in makers)
        keys: set[str] = set()
        for writer in filter(None, map(writers.get, ids)):
            recent = writer.writes[-RECENT:]
            if any(write.is_data for write in recent):
                keys.update(write.key for write in recent if write.kind is not Kind.DELETE)
        return {differences.unit_of(key) for key in keys if not is_log(key)}

    def _moved_with(self, unit: str) -> set[str]:
        differences, units = self._differences, set()
        for found in itertools.islice(differences.units.get(unit, {}).values(), RECENT):
            if found.key.endswith("/") and not is_aside(found.key):
                for ino in filter(
                    None, (found.old and found.old.ino, found.new and found.new.attr.ino)
                ):
                    units |= {one.unit for one in differences.of(ino) if not is_aside(one.key)}
        return units
