"""The saves, failures and loads of each run, as they are stored. Pure.

Invariants:
- Adding an event twice changes nothing, so histories from several sources can be merged.
- A history has at most MAX_RUNS runs and MAX_EVENTS events. Old saves are summed up first. If that is not enough, a run
  forgets all its events before some time, so that its rate of failures stays true.
"""

import bisect
import itertools
from collections.abc import Iterable
from typing import Annotated

import msgspec

from fs.checkpoints.records import replace
from fs.storage.object_metadata import ALL_READERS
from fs.types import Source

MAX_RUNS, MAX_EVENTS, MAX_RUN_EVENTS = 256, 4096, 1000
MAX_PARTNERS = 4
KEPT_NEAR_FAILURE = 3  # saves before it that are not summed up

_Natural = Annotated[int, msgspec.Meta(ge=0, le=1 << 62)]
Period = tuple[_Natural, _Natural]  # start and end, in ns since the epoch
RunId = tuple[str, int]  # a directory ("" or ending in "/"), and a user


class SaveEvent(msgspec.Struct, frozen=True, array_like=True):
    """A save, or the sum of *count* saves in a row.

    *busy_ns*: its length; None if unknown. *born_ns*: the start of its oldest process. *step*: the number in its name.
    *replicated_ns*, *durable_ns*: when it became the safe checkpoint of a tier; 0 if that was not seen.
    """

    began_ns: _Natural
    ended_ns: _Natural
    busy_ns: _Natural | None
    size: _Natural
    files: _Natural = 1
    born_ns: _Natural = 0
    step: _Natural | None = None
    replicated_ns: _Natural = 0
    durable_ns: _Natural = 0
    count: Annotated[int, msgspec.Meta(ge=1)] = 1
    is_extra: bool = False  # only a best.pt, which comes at times of its own
    is_broken: bool = False  # it is torn, undone, or doubted by the keeper
    is_open_ended: bool = False  # no small file and no rename has followed its weights

    def is_same(self, other: SaveEvent) -> bool:
        """Returns whether two events are about one save. Background saves of different steps can overlap."""
        if self.began_ns > other.ended_ns or other.began_ns > self.ended_ns:
            return False
        return self.step == other.step or None in (self.step, other.step)

    def with_facts_of(self, other: SaveEvent) -> SaveEvent:
        """Adds the fate of this save, as another view of it knows that."""
        return replace(
            self,
            replicated_ns=max(self.replicated_ns, other.replicated_ns),
            durable_ns=max(self.durable_ns, other.durable_ns),
            is_broken=self.count == 1 and (self.is_broken or other.is_broken),
        )

    def with_part(self, later: SaveEvent) -> SaveEvent:
        """Returns the save that consists of two parts."""
        ended_ns = max(self.ended_ns, later.ended_ns)
        return SaveEvent(
            self.began_ns,
            ended_ns,
            None if None in (self.busy_ns, later.busy_ns) else ended_ns - self.began_ns,
            self.size + later.size,
            self.files + later.files,
            min(self.born_ns, later.born_ns),
            later.step if self.step is None else self.step,
            _later(self.replicated_ns, later.replicated_ns),
            _later(self.durable_ns, later.durable_ns),
            is_extra=self.is_extra and later.is_extra,
            is_broken=self.is_broken or later.is_broken,
            is_open_ended=later.is_open_ended,
        )


def _later(first_ns: int, second_ns: int) -> int:
    return max(first_ns, second_ns) if first_ns and second_ns else 0


def _extent(save: SaveEvent) -> tuple[int, int, bool]:
    return save.size, save.ended_ns, save.step is not None


class FailureEvent(msgspec.Struct, frozen=True, array_like=True):
    """The death of a job. *active_ns*: its last write. *is_exact*: False if *at_ns* is only its last sign of life."""

    at_ns: _Natural
    active_ns: _Natural
    born_ns: _Natural
    cause: str
    is_of_node: bool = False
    is_exact: bool = True
    is_cancelled: bool = False  # with Ctrl-C
    is_terminated: bool = False  # with SIGTERM, which lets a job save first
    is_doubtful: bool = False  # its exit status is unknown
    dead_node: str = ""  # one without a process that saves, which died at about that time
    node: str = ""  # where it happened, if that is known


class LoadEvent(msgspec.Struct, frozen=True, array_like=True):
    """A job that started at *born_ns* has read the save with the mtime *saved_ns*, until *ended_ns*."""

    born_ns: _Natural
    ended_ns: _Natural
    saved_ns: _Natural
    step: _Natural | None = None
    source: Source = Source.UNKNOWN  # the farthest one of its files


class JobEnd(msgspec.Struct, frozen=True):
    """The facts that only `ckptfs run` knows. *silent_nodes*: the job ends before the cluster's verdict on them."""

    began_ns: _Natural
    last_upload: Period | None = None
    silent_nodes: frozenset[str] = frozenset()


def union(periods: Iterable[Period]) -> list[Period]:
    """Joins the periods that overlap."""
    joined: list[Period] = []
    for began_ns, ended_ns in sorted(periods):
        if joined and began_ns <= joined[-1][1]:
            joined[-1] = joined[-1][0], max(ended_ns, joined[-1][1])
        else:
            joined.append((began_ns, max(began_ns, ended_ns)))
    return joined


class RunHistory(msgspec.Struct):
    """The events of one user in one directory, each kind in the order of time.

    *alive*: when a job was running. *partners*: other directories in which its processes have saved.
    *since_ns*: earlier events are forgotten. *readers*: the read bits of those who could list it when it was seen last.
    *undone*: for each recovery, the time of the save that it went back to, and its own. *node*: that of its last job,
    if only one has saved. *dropped_ns*: the last sign of life of the other runs that the history has forgotten.
    *last_uploads*: when `ckptfs run` waited for the store after its command.
    """

    directory: str
    uid: Annotated[int, msgspec.Meta(ge=0, lt=1 << 32)]
    saves: list[SaveEvent] = []
    failures: list[FailureEvent] = []
    loads: list[LoadEvent] = []
    alive: list[Period] = []
    partners: list[str] = []
    is_running: bool = False
    since_ns: _Natural = 0
    readers: int = ALL_READERS
    undone: list[Period] = []
    node: str = ""
    dropped_ns: _Natural = 0
    last_uploads: list[Period] = []

    @property
    def id(self) -> RunId:
        return self.directory, self.uid

    @property
    def seen_ns(self) -> int:
        """The last sign of life."""
        return self.alive[-1][1] if self.alive else 0

    def count_events(self) -> int:
        periods = len(self.alive) + len(self.undone) + len(self.last_uploads)
        return len(self.saves) + len(self.failures) + len(self.loads) + periods

    def count_saves(self, after_ns: int = 0, before_ns: int = 1 << 62) -> int:
        saves = self.saves[self.position(after_ns) : self.position(before_ns)]
        return sum(save.count for save in saves)

    def position(self, at_ns: int) -> int:
        """Returns the number of entries in `saves` that began until a time."""
        return bisect.bisect(self.saves, at_ns, key=lambda save: save.began_ns)

    def save_at(self, mtime_ns: int) -> int | None:
        """Returns the position of the save that has written a file with this mtime."""
        at = self.position(mtime_ns) - 1
        return at if at >= 0 and mtime_ns <= self.saves[at].ended_ns else None

    # adding

    def add_save(self, save: SaveEvent) -> None:
        """Adds a save. Of two views of one save, the larger stays."""
        if save.began_ns < self.since_ns:
            return
        at = self.position(save.began_ns)
        for known in self.saves[max(0, at - 1) : max(at + 1, self.position(save.ended_ns))]:
            if not known.is_same(save):
                continue
            is_better = known.busy_ns is None or (
                known.count == 1 and _extent(save) > _extent(known)
            )
            is_better &= save.busy_ns is not None
            save = save.with_facts_of(known) if is_better else known.with_facts_of(save)
            self.saves.remove(known)
        self.saves.insert(self.position(save.began_ns), save)
        self.add_alive((save.began_ns, save.ended_ns))

    def withdraw_save(self, began_ns: int) -> None:
        """Removes the save with this start, unless its fate is known."""
        for save in self.saves[self.position(began_ns - 1) : self.position(began_ns)]:
            if save.count == 1 and not (save.replicated_ns or save.durable_ns or save.is_broken):
                self.saves.remove(save)

    def add_alive(self, *periods: Period) -> None:
        since_ns = self.since_ns
        kept = ((max(began, since_ns), ended) for began, ended in periods if ended >= since_ns)
        self.alive = union((*self.alive, *kept))

    def add_undone(self, *periods: Period) -> None:
        self.undone = sorted({*self.undone, *(one for one in periods if one[1] >= self.since_ns)})

    def add_last_uploads(self, *periods: Period) -> None:
        kept = (period for period in periods if period[1] >= self.since_ns)
        self.last_uploads = union((*self.last_uploads, *kept))

    def add_failure(self, failure: FailureEvent) -> None:
        """Adds a death. Those of the ranks of one job are one failure."""
        if failure.at_ns < self.since_ns:
            return
        for known in self.failures:
            first, second = sorted(
                (known, failure), key=lambda one: (one.is_doubtful, not one.is_exact, one.at_ns)
            )
            ran_together = known.born_ns <= failure.active_ns and failure.born_ns <= known.active_ns
            # the other ranks may still write their parts of one save
            if ran_together and self.count_saves(first.at_ns, second.active_ns) < 2:
                # they exit before the cluster misses the node that has caused it
                culprit = second if second.is_of_node and not first.is_of_node else first
                culprit = culprit if culprit.is_exact else first
                active_ns = max(known.active_ns, failure.active_ns)
                failure = replace(culprit, at_ns=first.at_ns, active_ns=active_ns)
                self.failures.remove(known)
                break
        bisect.insort(self.failures, failure, key=lambda one: one.at_ns)

    def add_load(self, load: LoadEvent) -> None:
        """Adds a load. Those of the ranks of one job last until the slowest has finished."""
        if load.ended_ns < self.since_ns:
            return
        for known in self.loads:
            early_ns, late_ns = sorted((known.born_ns, load.born_ns))
            has_failed = any(early_ns < one.active_ns < late_ns for one in self.failures)
            if not has_failed and not self.count_saves(early_ns, late_ns):
                newest = max(known, load, key=lambda one: one.saved_ns)  # last.pt, not best.pt
                ended_ns = max(known.ended_ns, load.ended_ns)
                source = max(known.source, load.source)
                load = replace(newest, born_ns=early_ns, ended_ns=ended_ns, source=source)
                self.loads.remove(known)
                break
        bisect.insort(self.loads, load, key=lambda one: one.born_ns)

    def add_partners(self, directories: Iterable[str]) -> None:
        others = (one for one in (*self.partners, *directories) if one != self.directory)
        self.partners = list(dict.fromkeys(others))[-MAX_PARTNERS:]

    def merge(self, other: RunHistory) -> None:
        if other.seen_ns > self.seen_ns:
            self.is_running, self.node = other.is_running, other.node
        self.dropped_ns = max(self.dropped_ns, other.dropped_ns)
        self.readers &= other.readers
        for save in other.saves:
            self.add_save(save)
        for failure in other.failures:
            self.add_failure(failure)
        for load in other.loads:
            self.add_load(load)
        self.add_alive(*other.alive)
        self.add_undone(*other.undone)
        self.add_last_uploads(*other.last_uploads)
        self.add_partners(other.partners)

    # limits

    def after(self, since_ns: int) -> RunHistory:
        """Returns a copy without the events before a time."""
        return replace(
            self,
            saves=self.saves[self.position(since_ns - 1) :],
            failures=[failure for failure in self.failures if failure.at_ns >= since_ns],
            loads=[load for load in self.loads if load.ended_ns >= since_ns],
            alive=[(max(start, since_ns), end) for start, end in self.alive if end >= since_ns],
            undone=[period for period in self.undone if period[1] >= since_ns],
            last_uploads=[period for period in self.last_uploads if period[1] >= since_ns],
            since_ns=max(since_ns, self.since_ns),
        )

    def smaller(self) -> RunHistory:
        """Returns a copy with fewer events."""
        saves = self._with_sums()
        if len(saves) < len(self.saves):
            return replace(self, saves=saves)
        periods = self.alive + self.undone + self.last_uploads
        times_ns = [save.ended_ns for save in saves] + [end for _, end in periods]
        times_ns += [one.at_ns for one in self.failures] + [one.ended_ns for one in self.loads]
        return self.after(sorted(times_ns)[len(times_ns) // 4] + 1)

    def _with_sums(self) -> list[SaveEvent]:
        """Sums up pairs among the older saves, the shortest first. No sum reaches across the end of a job."""
        saves = dict(enumerate(self.saves))
        kept = {at for at, save in saves.items() if save.busy_ns is None or save.is_broken}
        for ended_ns in (*(end for _, end in self.alive), *(one.at_ns for one in self.failures)):
            at = self.position(ended_ns)
            kept.update(range(at - KEPT_NEAR_FAILURE, at))
        older = itertools.pairwise(range(len(saves) * 3 // 4))
        pairs = [pair for pair in older if kept.isdisjoint(pair)]
        pairs.sort(key=lambda pair: saves[pair[1]].ended_ns - saves[pair[0]].began_ns)
        for first, second in pairs[: (len(pairs) + 1) // 2]:
            if kept.isdisjoint((first, second)):
                kept.update((first, second))
                saves[first] = _sum(saves[first], saves.pop(second))
        return list(saves.values())


def _sum(first: SaveEvent, second: SaveEvent) -> SaveEvent:
    return SaveEvent(
        first.began_ns,
        second.ended_ns,
        (first.busy_ns or 0) + (second.busy_ns or 0),
        first.size + second.size,
        second.files,
        first.born_ns,
        count=first.count + second.count,
        is_extra=first.is_extra and second.is_extra,
    )


def busiest_run(runs: Iterable[RunHistory], since_ns: int) -> RunHistory | None:
    """Returns the run with the most saves since a time; None if no run was alive since."""
    alive = (run for run in runs if run.seen_ns >= since_ns)
    return max(alive, key=lambda run: run.count_saves(since_ns), default=None)


class MountHistory:
    """The histories of all runs."""

    def __init__(self, runs: Iterable[RunHistory] = ()) -> None:
        self.runs: dict[RunId, RunHistory] = {}
        for run in runs:
            # in a container, two colleagues are one user
            if (known := self.runs.setdefault(run.id, run)) is not run:
                known.merge(run)

    def of(self, run_id: RunId) -> RunHistory:
        """Returns the history of a run, which is new if there is none."""
        if run_id not in self.runs:
            self.runs[run_id] = RunHistory(*run_id)
        return self.runs[run_id]

    def trim(self) -> None:
        """Enforces the limits. Directories that were written once, such as those of a data set, go first."""
        runs = self.runs
        by_worth = sorted(runs.values(), key=lambda run: (len(run.saves) > 1, run.seen_ns))
        if len(runs) > MAX_RUNS:
            # a new run needs time for its second save
            newest = sorted(runs, key=lambda run_id: -runs[run_id].seen_ns)[: MAX_RUNS // 4]
            by_worth.sort(key=lambda run: run.id in newest)
            dropped = [runs.pop(run.id) for run in by_worth[:-MAX_RUNS]]
            dropped_ns = max(max(run.seen_ns, run.dropped_ns) for run in dropped)
            for run in runs.values():
                run.dropped_ns = max(run.dropped_ns, dropped_ns)
        while runs:
            largest = max(runs.values(), key=RunHistory.count_events)
            total = sum(run.count_events() for run in runs.values())
            if largest.count_events() <= MAX_RUN_EVENTS and total <= MAX_EVENTS:
                return
            runs[largest.id] = largest.smaller()
