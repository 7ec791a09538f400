"""Turns the recent changes in one run into its saves. Pure.

Invariant: a window holds the changes of the last three saves, so the cost of a save does not grow with the history.
"""

from __future__ import annotations

import bisect
from collections import defaultdict
from collections.abc import Container, Iterable, Sequence
from typing import NamedTuple

from fs.checkpoints.bursts import Burst, saves_of
from fs.checkpoints.records import replace
from fs.checkpoints.writes import SECOND_NS, GroupOf, Kind, Write, Writer, WriterId
from fs.history.events import RunHistory, SaveEvent, union
from fs.history.places import is_best_copy, step_of

MAX_WINDOW = 100_000
KEPT_SAVES, MAX_PARTS = 3, 16
PAUSE_NS = 10 * SECOND_NS  # a longer one between two files of a save is other work


class _Birth(NamedTuple):
    at_ns: int
    parent: WriterId | None


_Changes = dict[tuple[WriterId, Kind, str, int], tuple[Write, _Birth]]


class SaveWindow:
    """The last changes in a run, each with the start of its process."""

    def __init__(self) -> None:
        self._recorded: dict[WriterId, _Changes] = {}  # as the record of writers has them
        self._of_saves: _Changes = {}  # it may forget these before their save has ended
        self._since_ns = 0
        self._last_ns = 0  # the start of the last recorded save, which further files can change
        self._unfinished_ns: set[int] = set()  # the starts of saves with open weights

    def __len__(self) -> int:
        return len(self._of_saves) + sum(map(len, self._recorded.values()))

    def set(self, writer: Writer, writes: Iterable[Write]) -> None:
        """Replaces the changes of a process."""
        birth = _Birth(writer.born_ns, writer.parent)
        self._recorded[writer.id] = {
            (write.writer, write.kind, write.key, write.began_ns): (write, birth)
            for write in writes
            if write.began_ns >= self._since_ns
        }

    def keep_writers(self, ids: Container[WriterId]) -> None:
        self._recorded = {key: changes for key, changes in self._recorded.items() if key in ids}

    def measure(self, deaths_ns: Sequence[int], group_of: GroupOf) -> list[SaveEvent]:
        """Returns the saves without open weights. No save has files of jobs before and after a death."""
        jobs, born_ns = defaultdict(list), {}
        changes = {name: one for own in self._recorded.values() for name, one in own.items()}
        changes |= {name: one for name, one in self._of_saves.items() if name not in changes}
        recent = [change for change in changes.values() if change[0].began_ns >= self._since_ns]
        savers: dict[WriterId | None, _Birth] = {
            write.writer: birth for write, birth in recent if write.is_data
        }
        for write, birth in recent:
            # A trainer that has outlived one of its forks saves on with the next ones.
            start_ns = savers.get(birth.parent, birth).at_ns
            jobs[bisect.bisect_left(deaths_ns, start_ns)].append(write)
            born_ns[write.writer] = birth.at_ns
        bursts = [one for writes in jobs.values() for one in saves_of(writes, group_of)]
        bursts = [part for one in bursts for part in _apart_from_best(one, group_of)]
        bursts = sorted((one for one in bursts if one.large), key=lambda one: one.began_ns)
        self._remember(changes, bursts)
        self._unfinished_ns = {
            min(write.began_ns for write in burst.files.values())
            for burst in bursts
            if any(one.is_open and not is_best_copy(one.key, group_of) for one in burst.large)
        }
        return [
            _event_of(burst, born_ns, group_of)
            for burst in bursts
            if not any(write.is_open for write in burst.large)
            and any(write.is_data for write in burst.large)
        ]

    def _remember(self, changes: _Changes, bursts: list[Burst]) -> None:
        # Only whole saves before it show that a late optim.pt belongs to model.pt, and is no export.
        last = bursts[-MAX_PARTS:]
        alike = [at for at, save in enumerate(last) if save.kind & last[-1].kind]
        last = last[alike[-KEPT_SAVES] :] if len(alike) >= KEPT_SAVES else last
        if len(bursts) > len(last):
            self._since_ns = since_ns = last[0].began_ns
            recent = {
                key: {name: one for name, one in recorded.items() if one[0].began_ns >= since_ns}
                for key, recorded in self._recorded.items()
            }
            self._recorded = {key: recorded for key, recorded in recent.items() if recorded}
        self._of_saves = {
            name: (write, birth)
            for name, (write, birth) in changes.items()
            if not write.is_open
            and any(save.began_ns <= write.began_ns <= save.ended_ns for save in last)
        }
        if len(self._of_saves) > MAX_WINDOW:
            self._of_saves, self._since_ns = {}, last[-1].ended_ns + 1

    def record(self, run: RunHistory, saves: list[SaveEvent]) -> None:
        """Adds the result of `measure` to a run."""
        for began_ns in self._unfinished_ns:
            # model.pt has looked like a whole save until optim.pt was opened.
            run.withdraw_save(began_ns)
        at = run.save_at(self._last_ns)
        if at is not None and run.saves[at].count == 1:
            known = run.saves[at]
            now = next((save for save in saves if save.began_ns == known.began_ns), None)
            if now is not None and now.ended_ns < known.ended_ns:
                # its last files have turned out to begin the next save
                run.saves[at] = replace(known, ended_ns=now.ended_ns, size=now.size)
        for save in saves:
            run.add_save(save)
            self._last_ns = save.began_ns


def _apart_from_best(burst: Burst, group_of: GroupOf) -> list[Burst]:
    """Splits off a best.pt that follows a save after other work, such as a validation."""
    best = [write for write in burst.writes if is_best_copy(write.key, group_of)]
    own = [write for write in burst.large if not is_best_copy(write.key, group_of)]
    if not best or not own or best[0].began_ns <= max(one.ended_ns for one in own) + SECOND_NS:
        return [burst]
    rest = [write for write in burst.writes if not is_best_copy(write.key, group_of)]
    return [Burst(rest, burst.large_roles), Burst(best, burst.large_roles)]


def _event_of(burst: Burst, born_ns: dict[WriterId, int], group_of: GroupOf) -> SaveEvent:
    files = burst.files.values()
    periods = union(((write.began_ns, write.ended_ns) for write in files), PAUSE_NS)
    steps = (step_of(write.key, group_of) for write in burst.large)
    return SaveEvent(
        began_ns=periods[0][0],
        ended_ns=periods[-1][1],
        busy_ns=sum(ended_ns - began_ns for began_ns, ended_ns in periods),
        size=sum(write.size for write in files),
        files=len(files),
        born_ns=min(born_ns[write.writer] for write in burst.large),
        step=next((step for step in steps if step is not None), None),
        is_extra=all(is_best_copy(write.key, group_of) for write in burst.large),
    )
