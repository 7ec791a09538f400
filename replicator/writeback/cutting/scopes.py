"""Joins the units that belong to one run, so that they get the same cuts.

Each top-level directory begins as a unit of its own, so that one job's uploads do not wait for another's.
So does a user's directory below it, once it shares that unit with changes of another user.

Invariants:
- Units are joined if one process that saves weights writes in them, or a directory moves from one to the other.
- Units are joined if processes of one user save into them in step, and pause together: ppo/ and ppo_critic/.
- A unit is also joined with those that have synced files of its user, unless different processes save in both.
- While a directory is renamed, removed or changes its rights, it is joined with the units below it.
- A key changes its unit only while no round has a snapshot of that.
"""

import itertools
from collections import defaultdict
from collections.abc import Callable, Container

import trio

from fs.checkpoints.aside import is_aside
from fs.checkpoints.kinds import LOG, kind_of
from fs.metadata.paths import directory_of, paths_above
from fs.metadata.usage import usage_of
from fs.writers.writes import SECOND_NS, Kind, Write, Writer, WriterId
from replicator.saves.recovery_rules.partners import saving_together
from replicator.saves.site import Site
from replicator.writeback.context import TransferContext
from replicator.writeback.cutting.cuts import Cuts
from replicator.writeback.planning.differences import TOP, Differences

RECENT = 32  # changes of a unit, and of a process
JOINED_S = 3600.0  # after the last save
NESTED_S = 1.0


class Scopes:
    """Changes the units of *differences*. *is_busy*: whether a round has a snapshot of a unit."""

    def __init__(
        self,
        transfer: TransferContext,
        differences: Differences,
        cuts: Cuts,
        site: Site,
        is_busy: Callable[[str], bool],
    ) -> None:
        self._transfer = transfer
        self._differences = differences
        self._cuts = cuts
        self._site = site
        self._is_busy = is_busy
        self._until_s: dict[str, float] = {}

    def widen(self, unit: str) -> bool:
        """Joins a unit with the others of its run. Returns False if it has to wait for the round of one of them."""
        if self._differences.is_one_unit:
            return True
        of_run = self._written_with(unit) | self._synced_with(unit)
        for others, for_s in (
            (of_run, JOINED_S),
            (self._nested_with(unit), NESTED_S),
            (self._moved_with(unit), 0.0),
        ):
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
        differences = self._differences
        for path in [path for path in differences.apart if not differences.count(path)]:
            is_idle = differences.unit_of(path + "/") not in running
            if is_idle and path not in self._until_s and self._transfer.paths.find(path) is None:
                differences.apart.remove(path)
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
            if found.new is not None and not (is_aside(found.key) or kind_of(found.key) is LOG):
                write = writers.last_write(self._transfer.index.node_ids.ino(found.new.attr.ino))
                ids.update([write.writer] if write else ())
        if not ids and (made := differences.at(unit + "/")) and not made.old:
            makers = writers.last_active_below(made.key, made.since_ns - SECOND_NS)
            ids.update(writer.id for writer in makers)
        keys: set[str] = set()
        authors = list(filter(None, map(writers.get, ids)))
        for writer in (*authors, *self._in_step_with(unit, authors)):
            recent = writer.writes[-RECENT:]
            if any(write.is_data for write in recent):
                keys.update(write.key for write in recent if write.kind is not Kind.DELETE)
        return {differences.unit_of(key) for key in keys if kind_of(key) is not LOG}

    def _in_step_with(self, unit: str, authors: list[Writer]) -> list[Writer]:
        """Returns the processes that save into other units together with one of the *authors*."""
        book, unit_of = self._differences.book, self._differences.unit_of
        author = next((one for one in authors if _last_weights(one)), None)
        if author is None:
            return []
        own, others = list[Writer](), list[Writer]()
        for writer in book.writers.of_user(author.uid):
            if (last := _last_weights(writer)) is not None and not writer.ended_ns:
                (own if unit_of(last.key) == unit else others).append(writer)
        return saving_together(author, own, others, book.group_of) if others else []

    def _synced_with(self, unit: str) -> set[str]:
        differences, transfer = self._differences, self._transfer
        newest = itertools.islice(reversed(differences.units.get(unit, {}).values()), RECENT)
        changed = (one.new.attr if one.new else one.old for one in newest if not is_aside(one.key))
        uids = {file.uid for file in changed if file is not None}
        synced = [
            (found.key, found.new.attr)
            for found in filter(None, map(differences.at, differences.synced))
            if found.new is not None and found.unit != unit and found.size
        ]
        for writer in self._site.writers():  # they may sync unseen
            if differences.unit_of(writer.key) != unit:
                attr = transfer.paths.find(writer.key)
                may_be_mapped = attr is not None and transfer.open_files.may_hide_stores(attr.ino)
                if attr is not None and (may_be_mapped or usage_of(transfer.index, attr.ino)):
                    synced.append((writer.key, attr))
        keys = (key for key, attr in synced if attr.uid in uids and not is_aside(key))
        if not (units := set(map(differences.unit_of, keys))):
            return units
        savers = self._savers()
        own = savers[unit]
        return {one for one in units if not (own and savers[one] and own.isdisjoint(savers[one]))}

    def _savers(self) -> defaultdict[str, set[WriterId]]:
        """Returns the processes that have last written weights, by unit."""
        writers, savers = self._differences.book.writers, defaultdict[str, set[WriterId]](set)
        for writer in filter(None, map(writers.get, writers.ids())):
            for write in writer.writes[-RECENT:]:
                if write.is_data and not write.is_open:
                    savers[self._differences.unit_of(write.key)].add(writer.id)
        return savers

    def _nested_with(self, unit: str) -> set[str]:
        differences = self._differences
        above = {path for one in differences.apart for path in paths_above(directory_of(one))}
        changing = (path for path in above if path and differences.is_pending(path + "/"))
        groups = map(differences.units_below, changing)
        return {other for units in groups if unit in units for other in units}

    def _moved_with(self, unit: str) -> set[str]:
        differences, units = self._differences, set()
        for found in itertools.islice(differences.units.get(unit, {}).values(), RECENT):
            if found.key.endswith("/") and not is_aside(found.key):
                for ino in filter(
                    None, (found.old and found.old.ino, found.new and found.new.attr.ino)
                ):
                    units |= {one.unit for one in differences.of(ino) if not is_aside(one.key)}
        return units


def _last_weights(writer: Writer) -> Write | None:
    return next((write for write in reversed(writer.writes[-RECENT:]) if write.is_data), None)
