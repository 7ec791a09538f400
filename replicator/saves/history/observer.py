"""Fills a history from the keeper's record of writers. It changes nothing of the keeper.

Invariants:
- A process belongs to a run if it has written weights, or has loaded them while the run awaited its restart. So an
  evaluator that crashes beside a job, or after its end, is no failure.
- The record has the last saves of each process, so a new keeper finds the events that its predecessor did not store.
- Time counts only while a job is known to run. If no node has seen a death, its time is the last sign of life.
"""

import signal
from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from fs.checkpoints.kinds import WEIGHTS, kind_of
from fs.checkpoints.learning import is_named_like_state
from fs.checkpoints.records import replace
from fs.threads import in_slices, run_in_thread
from fs.writers.writes import NODE_LOST, SECOND_NS, Kind, Write, Writer, WriterId, role_in_job
from replicator.saves.book import SeriesBook
from replicator.saves.history.broken import BrokenSaves
from replicator.saves.history.events import (
    MAX_PARTNERS,
    FailureEvent,
    LoadEvent,
    MountHistory,
    Period,
    RunHistory,
    RunId,
)
from replicator.saves.history.measuring import SaveWindow
from replicator.saves.history.places import by_home, directories_up, home_of, step_of
from replicator.saves.recovery_rules.jobs import HELPER_NS

THREAD_WRITES = 200
SWEEP_NS = (
    10 * SECOND_NS
)  # a process that turns to another directory after this long has left the first
IDLE_NS = 600 * SECOND_NS  # then a window is dropped; the record of writers can fill it again
_CTRL_C = signal.SIGINT, (128 + signal.SIGINT) << 8
_TERMINATED = signal.SIGTERM, (128 + signal.SIGTERM) << 8
# how long after the death of a node the cluster notices it, and the ranks on other nodes give up
NOTICE_NS, HANG_NS = 60 * SECOND_NS, 1900 * SECOND_NS
MOUNT_LOST = "the job was lost with its mount"


class Departure(NamedTuple):
    """The end of an arena. *dead_node*: "" if its node has left in order."""

    at_ns: int
    dead_node: str


class _Member(NamedTuple):
    """A process, and the runs in which it has saved last, each with the start of its work there."""

    writer: Writer
    runs: dict[RunId, int]
    active_ns: int


class Observer:
    """Follows the writers in *book*. *started_ns*: since when this node would have seen the death of another."""

    def __init__(self, book: SeriesBook, history: MountHistory, started_ns: int) -> None:
        self.history = history
        self.examined = 0  # changes, in the last update
        self._book = book
        self._nodes: dict[int, str] = {}  # by arena
        self._broken = BrokenSaves(book)
        self._started_ns = started_ns
        self._members: dict[WriterId, _Member] = {}
        self._running: set[WriterId] = set()
        self._windows: dict[RunId, tuple[SaveWindow, int]] = {}  # and their last changes

    def arenas(self) -> set[int]:
        """Returns the arenas whose departures `update` needs."""
        return {arena for arena, _ in self._running} | self._book.writers.arenas()

    async def update(
        self,
        now_ns: int,
        departures: Mapping[int, Departure],
        active_since_ns: int,
        nodes: Mapping[int, str],
    ) -> set[RunId]:
        """Adds the new events, and returns their runs.

        *active_since_ns*: a process without a later change may have been dead for long.
        *nodes*: the live ones, by arena.
        """
        self._nodes = {one: nodes.get(one) or self._nodes.get(one, "") for one in self.arenas()}
        self.examined = 0
        recorded = dict.fromkeys(self._book.writers.ids())
        news = []
        async for writer_id in in_slices(recorded):
            writer, known = self._book.writers.get(writer_id), self._members.get(writer_id)
            if writer is not None and (known is None or known.writer is not writer):
                news.append((writer, by_home(writer.writes, self._book.group_of)))
                self._note_member(*news[-1], now_ns)
        changed = await self._note_ends(departures, recorded)
        self._members = {key: one for key, one in self._members.items() if key in recorded}
        changed |= await self._note_saves(news, now_ns)
        async for writer, _ in in_slices(sorted(news, key=lambda pair: pair[0].born_ns)):
            changed |= self._note_loads(self._members[writer.id])
        changed |= self._note_dead_nodes(departures, now_ns)
        changed |= self._broken.mark(
            self.history, {key: one for key, (one, _) in self._windows.items()}
        )
        if news:
            changed |= await self._note_helpers()
        changed |= await self._note_running(now_ns, active_since_ns)
        if changed:
            self.history.trim()
        self._windows = {
            run_id: (window, changed_ns)
            for run_id, (window, changed_ns) in self._windows.items()
            if now_ns - changed_ns < IDLE_NS and run_id in self.history.runs
        }
        return changed & self.history.runs.keys()

    # saves and loads

    def _is_weights(self, write: Write) -> bool:
        """Returns False for small files, and for those of a data set: shard-0001.tar."""
        if not write.is_data:
            return False
        if (
            kind_of(write.key) is WEIGHTS
            or is_named_like_state(write.key)
            or self._book.group_of(write.key)
        ):
            return True
        place = self._book.locate(write.key)  # None for a temporary name
        return place is None or place.series in self._book.series

    def _note_member(self, writer: Writer, homes: dict[str, list[Write]], now_ns: int) -> None:
        self.examined += len(writer.writes)
        periods: dict[str, Period] = {}
        for home, writes in homes.items():
            if any(map(self._is_weights, writes)):
                files = [write for write in writes if write.kind is Kind.FILE]
                periods[home] = files[0].began_ns, max(write.ended_ns for write in files)
        known, runs = self._members.get(writer.id), {}
        ends_ns = [ended_ns for _, ended_ns in periods.values()]
        # a job that has loaded it300/a.pt continues that run with it400/a.pt
        roles = {write.role for write in writer.writes} if writer.reads else ()
        resumed = [read.key for read in writer.reads if role_in_job(read.key) in roles]
        partners = [*(home_of(key, self._book.group_of) for key in resumed), *periods]
        for home, (began_ns, ended_ns) in periods.items():
            run = self.history.of((home, writer.uid))
            has_forgotten = writer.loaded and not writer.reads
            if has_forgotten and writer.born_ns < self._started_ns and not run.alive:
                # the job is older than the history, and the record has only its last saves
                run.since_ns = began_ns
            # a sweep trains its runs one after the other
            start_ns = max([writer.born_ns, *(ns for ns in ends_ns if ns < began_ns - SWEEP_NS)])
            start_ns = known.runs.get(run.id, start_ns) if known else start_ns
            run.add_alive((start_ns, ended_ns))
            run.add_partners(partners[-MAX_PARTNERS:])
            self._windows.setdefault(run.id, (SaveWindow(), now_ns))
            if ended_ns >= min(max(ends_ns) - SWEEP_NS, max(periods.values())[0]):
                runs[run.id] = start_ns
        if known is not None and not periods:
            runs = known.runs  # other files have pushed its weights out of the record
        self._members[writer.id] = _Member(writer, runs, writer.active_ns)
        if runs:
            self._running.add(writer.id)

    async def _note_saves(
        self, news: list[tuple[Writer, dict[str, list[Write]]]], now_ns: int
    ) -> set[RunId]:
        windows = {}
        async for writer, homes in in_slices(news):
            for home, writes in homes.items():
                if (run_id := (home, writer.uid)) in self._windows:
                    windows[run_id] = self._windows[run_id][0]
                    windows[run_id].set(writer, writes)
        async for run_id, window in in_slices(windows.items()):
            self._windows[run_id] = window, now_ns
            window.keep_writers(self._members)
            self.examined += len(window)
            run = self.history.of(run_id)
            deaths_ns = sorted(failure.active_ns for failure in run.failures)
            commit = self._book.grouping.policy.commit_for([run_id[0]])
            if len(window) < THREAD_WRITES:
                saves = window.measure(deaths_ns, self._book.group_of, commit)
            else:
                group_of = self._book.grouping_for_threads()
                saves = await run_in_thread(window.measure, deaths_ns, group_of, commit)
            window.record(run, saves)
        return set(windows)

    def _note_loads(self, member: _Member) -> set[RunId]:
        writer, changed = member.writer, set()
        for run, load in self._loads_of(writer):
            if not member.runs:
                if not (_is_failed_restart(writer, run) or self._has_died_in_save(writer)):
                    continue
                run.add_alive((writer.born_ns, writer.ended_ns))
                run.add_failure(_failure_of(writer, writer.ended_ns, self._node_of(writer)))
            run.add_load(load)
            changed.add(run.id)
        return changed

    def _has_died_in_save(self, writer: Writer) -> bool:
        """Returns whether a process has loaded step_4/, has made step_5/, and has died before its weights."""
        group_of = self._book.group_of
        loaded = list(filter(None, (group_of(read.key) for read in writer.reads)))
        made = (group_of(write.key) for write in writer.writes if write.kind is Kind.DIRECTORY)
        return writer.status > 0 and any(
            new.series == old.series and new.numbers > old.numbers
            for new in filter(None, made)
            for old in loaded
        )

    def _loads_of(self, writer: Writer) -> Iterator[tuple[RunHistory, LoadEvent]]:
        """Yields each load with the run that it reads. The job may save elsewhere: version_1/ after version_0/."""
        group_of, roles = self._book.group_of, {write.role for write in writer.writes}
        # beside these, train.bin is a data set
        states = [
            read
            for read in writer.reads
            if group_of(read.key) or is_named_like_state(read.key) or role_in_job(read.key) in roles
        ]
        for read in states or writer.reads:
            home = home_of(read.key, group_of)
            for directory in directories_up(home):
                run = self.history.runs.get((directory, writer.uid))
                is_home = states and directory == home
                if run and (is_home or run.save_at(read.mtime_ns) is not None):
                    saved_ns = max(0, min(read.mtime_ns, read.ended_ns))  # users can set an mtime
                    step = step_of(read.key, group_of)
                    yield run, LoadEvent(writer.born_ns, read.ended_ns, saved_ns, step, read.source)
                    break

    # the life of jobs

    def _node_of(self, writer: Writer) -> str:
        return self._nodes.get(writer.id[0], "")

    async def _note_ends(
        self, departures: Mapping[int, Departure], recorded: Mapping[WriterId, None]
    ) -> set[RunId]:
        changed: set[RunId] = set()
        async for writer_id in in_slices(sorted(self._running)):
            member, departure = self._members[writer_id], departures.get(writer_id[0])
            if member.writer.ended_ns or departure is not None or writer_id not in recorded:
                self._running.remove(writer_id)
                for run_id in member.runs:
                    self._note_end(self.history.of(run_id), member, departure)
                changed.update(member.runs)
        return changed

    def _with_forks(self, member: _Member, run: RunHistory) -> _Member:
        """Returns a process as active for as long as its children have saved for it."""
        family = self._book.writers.with_children(member.writer)
        children = (self._members.get(one.id) for one in family if one.id != member.writer.id)
        times_ns = (
            max(child.active_ns, child.writer.born_ns)  # a birth is rounded up
            for child in children
            if child and run.id in child.runs and not self._is_job(child, run)
        )
        return member._replace(active_ns=max([member.active_ns, *times_ns]))

    def _note_end(self, run: RunHistory, member: _Member, departure: Departure | None) -> None:
        member = self._with_forks(member, run)
        writer, start_ns = member.writer, member.runs[run.id]
        times_ns = member.active_ns, min(writer.born_ns, member.active_ns)  # a birth is rounded up
        if writer.status == NODE_LOST:
            # also a process that has outlived `ckptfs umount`, but then its run was not running
            if run.is_running and member.active_ns >= run.alive[-1][0]:
                run.add_failure(
                    FailureEvent(run.seen_ns, *times_ns, MOUNT_LOST, is_exact=False, node=run.node)
                )
        elif writer.ended_ns:
            run.add_alive((start_ns, writer.ended_ns))
            if writer.has_died or (writer.is_status_unknown and self._is_job(member, run)):
                run.add_failure(_failure_of(writer, member.active_ns, self._node_of(writer)))
        elif departure is not None and departure.dead_node:
            seen_ns = next((end for _, end in run.alive if end >= member.active_ns), 0)
            is_exact = self._started_ns <= seen_ns
            at_ns = max(member.active_ns, departure.at_ns if is_exact else seen_ns)
            run.add_alive((start_ns, at_ns))
            cause = f"node {departure.dead_node} died"
            run.add_failure(
                FailureEvent(at_ns, *times_ns, cause, True, is_exact, node=departure.dead_node)
            )

    def _note_dead_nodes(self, departures: Mapping[int, Departure], now_ns: int) -> set[RunId]:
        """Names the node that may have caused a recent failure. Often only rank 0 saves, on another node."""
        changed = set()
        for run in self.history.runs.values():
            if not run.failures or now_ns - (failure := run.failures[-1]).at_ns > IDLE_NS:
                continue
            since_ns = max(failure.active_ns, failure.at_ns - HANG_NS)
            near = [
                one
                for one in departures.values()
                if since_ns < one.at_ns < failure.at_ns + NOTICE_NS
            ]
            if near and not (failure.dead_node or failure.is_of_node):
                run.failures[-1] = replace(failure, dead_node=min(near).dead_node)
                changed.add(run.id)
        return changed

    def _is_job(self, member: _Member, run: RunHistory) -> bool:
        """Returns False for a process that may exist for one save only: `cp`, or the fork of a trainer."""
        writer = member.writer
        if writer.loaded or run.count_saves(writer.born_ns - 1, member.active_ns) > 1:
            return True
        return not writer.writes or writer.writes[0].began_ns - writer.born_ns > HELPER_NS

    async def _note_helpers(self) -> set[RunId]:
        """Takes a process for the job if its children have made several saves for it."""
        families = defaultdict(list)
        async for member in in_slices(self._members.values()):
            writer = member.writer
            for run_id in member.runs.keys() & self.history.runs.keys():
                has_ended_well = writer.ended_ns and not writer.has_died
                if has_ended_well and not self._is_job(member, self.history.of(run_id)):
                    families[writer.parent, run_id].append(writer)
        changed = set()
        for (parent_id, run_id), helpers in families.items():
            run, parent = self.history.of(run_id), self._book.writers.get(parent_id)
            began_ns = min(helper.born_ns for helper in helpers)
            ended_ns = max(helper.ended_ns for helper in helpers)
            if parent is None or (saves := run.count_saves(began_ns - 1, ended_ns)) < 2:
                continue
            for loaded, load in self._loads_of(parent):
                loaded.add_load(load)
            # a login shell starts long before the loop that it runs, and ends long after it
            margin_ns = 2 * (ended_ns - began_ns) // (saves - 1)
            if parent.reads or began_ns - parent.born_ns < margin_ns:
                began_ns = parent.born_ns
            run.add_alive((began_ns, ended_ns))
            if 0 < parent.ended_ns < ended_ns + margin_ns:
                self._note_end(run, _Member(parent, {run_id: began_ns}, ended_ns), None)
                changed.add(run_id)
        return changed

    async def _note_running(self, now_ns: int, active_since_ns: int) -> set[RunId]:
        running, alive, runs = set(), set(), self.history.runs
        nodes = defaultdict(set)
        async for writer_id in in_slices(self._running):
            member = self._members[writer_id]
            for run_id, start_ns in member.runs.items():
                nodes[run_id].add(self._node_of(member.writer))
                if run_id in runs and run_id not in alive and self._is_job(member, runs[run_id]):
                    running.add(run_id)
                    if member.active_ns >= active_since_ns:
                        alive.add(run_id)
                        runs[run_id].add_alive((start_ns, now_ns))
        for run_id in running:
            runs[run_id].node = min(nodes[run_id]) if len(nodes[run_id]) == 1 else ""
        changed = {run.id for run in runs.values() if run.is_running != (run.id in running)}
        for run_id in changed:
            runs[run_id].is_running = run_id in running
        return changed

    def note_orphans(self) -> bool:
        """Ends the jobs of a stored history that the record of writers lacks. Returns whether there were any."""
        writers = list(filter(None, map(self._book.writers.get, self._book.writers.ids())))
        orphans = [
            run
            for run in self.history.runs.values()
            if run.is_running and not any(_has_written(writer, run) for writer in writers)
        ]
        for run in orphans:
            _note_lost_mount(run)
        return bool(orphans)


def _failure_of(writer: Writer, active_ns: int, node: str) -> FailureEvent:
    return FailureEvent(
        writer.ended_ns,
        active_ns,
        min(writer.born_ns, active_ns),
        writer.describe_end(),
        is_cancelled=writer.status in _CTRL_C,
        is_terminated=writer.status in _TERMINATED,
        is_doubtful=writer.is_status_unknown,
        node=node,
    )


def _is_failed_restart(reader: Writer, run: RunHistory) -> bool:
    """Returns whether a process has started after a failure of a run, and has died before its next save."""
    before = [failure for failure in run.failures if failure.active_ns < reader.born_ns]
    if reader.status <= 0 or not before or before[-1].is_cancelled or before[-1].is_doubtful:
        return False
    return not run.count_saves(before[-1].active_ns, reader.ended_ns)


def _has_written(writer: Writer, run: RunHistory) -> bool:
    if writer.uid != run.uid or writer.born_ns > run.seen_ns:
        return False
    return any(write.key.startswith(run.directory) for write in writer.writes)


def _note_lost_mount(run: RunHistory) -> None:
    """Ends a job that was running when all its nodes were lost."""
    run.is_running = False
    if run.saves:
        last = run.saves[-1]
        run.add_failure(
            FailureEvent(
                run.seen_ns, last.ended_ns, last.born_ns, MOUNT_LOST, is_exact=False, node=run.node
            )
        )
