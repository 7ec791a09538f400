"""Keeps the history of saves and failures while the keeper runs on this node.

Invariants:
- The history is in the object store, or else in etcd. Changes are written once a minute, and after a job ends.
- In a directory store, its readers are those who may list all its runs.
- It is not written before the stored one was read. No save waits for it, and no error in it ends the worker.
"""

import contextlib
import logging
import math
import socket
from collections.abc import Iterator
from typing import TYPE_CHECKING

import trio

from fs.checkpoints.records import pack, replace
from fs.errors import CkptfsError
from fs.storage.object_metadata import ALL_READERS, readers_of
from fs.threads import run_in_thread
from fs.types import ROOT_INO
from mount.node.core import Core
from mount.node.uploads import Uploads
from replicator.cluster.etcd import Txn
from replicator.cluster.schema import node_key
from replicator.saves.cluster.dead_nodes import read_dead
from replicator.saves.history import archive
from replicator.saves.history.events import JobEnd, MountHistory, RunHistory, busiest_run
from replicator.saves.history.observer import Departure, Observer
from replicator.saves.history.places import directories_up
from replicator.saves.history.safe_times import SafeTimes
from replicator.saves.keeper import Keeper

if TYPE_CHECKING:
    from mount.node.cluster.member import ClusterMember

log = logging.getLogger("ckptfs.history")

ETCD_KEY = b"history"
WRITE_S, MIN_WRITE_S = 60.0, 2.0
# between two updates: they take a bounded share of the time
PAUSE_S, PAUSE_PER_WRITE_S, MAX_PAUSE_S, IDLE_S = 0.2, 0.001, 60.0, 2.0
LOOK_S, LOOK_PER_SERIES_S = 0.01, 100e-6
READ_S = 5.0  # then events are collected without the stored ones
LEAVE_S = 0.4  # the rest of the supervisor's patience is for leaving the cluster
DOUBT_LEASES = 3  # after a restart of etcd, dead nodes have leases again


class _Term:
    """The state while this node is elected."""

    def __init__(self, observer: Observer, safe_times: SafeTimes) -> None:
        self.observer = observer
        self.safe_times = safe_times
        self.departures: dict[int, Departure] = {}
        self.left_behind: dict[int, Departure] = {}  # members without which the job ends
        self.members: set[int] = set()  # when the departures were read
        self.updating, self.writing = trio.Lock(), trio.Lock()
        self.has_tried, self.is_due = trio.Event(), trio.Event()
        self.is_read = False
        self.written, self.written_ns = pack([]), 0
        self.scope = trio.CancelScope()

    def runs(self) -> list[RunHistory]:
        return [run for run in self.observer.history.runs.values() if run.saves or run.failures]


class Historian:
    """Records the jobs that *keeper* sees. `run` must be running. `problem`: why the history is not stored, or ""."""

    def __init__(
        self, core: Core, keeper: Keeper, uploads: Uploads | None, cluster: ClusterMember | None
    ) -> None:
        self.problem = ""
        self._core = core
        self._keeper = keeper
        self._book = keeper.book
        self._uploads = uploads
        self._cluster = cluster
        self._now_ns = core.tree.now_ns
        self._started_ns = self._now_ns()
        self._term: _Term | None = None
        self._has_left = False

    async def run(self) -> None:
        history = MountHistory()  # an outage of etcd ends a term, and must lose no events
        while not self._has_left:
            if not self._book.is_open:
                await self._book.progress.next.wait()
                continue
            now_ns = self._now_ns()
            observer = Observer(self._book, history, self._started_ns)
            self._term = term = _Term(observer, SafeTimes(self._book, now_ns, self._has_replicas))
            with term.scope:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._watch_tiers, term)
                    nursery.start_soon(self._keep_stored, term)
                    await self._follow(term)
                    nursery.cancel_scope.cancel()
            history, self._term = term.observer.history, None

    async def current(self, *, is_stored: bool = False) -> list[RunHistory] | None:
        """Returns the runs with all events so far; None if this node is not elected. *is_stored*: also writes them."""
        if (term := self._term) is None:
            return None
        with trio.move_on_after(READ_S):
            await term.has_tried.wait()
        with trio.move_on_after(READ_S), contextlib.suppress(CkptfsError):
            await self._keeper.site.catch_up_writers()
        await self._update(term)
        if is_stored:
            with trio.move_on_after(READ_S):
                await self._write(term)
        return [run.after(0) for run in term.runs()]

    async def note_job_end(self, end: JobEnd) -> None:
        """Records a job's last upload, and the loss of its silent nodes. Only the history takes these for dead."""
        if (term := self._term) is None:
            return
        for arena, name in self._nodes().items():
            if name in end.silent_nodes:
                term.left_behind.setdefault(arena, Departure(self._now_ns(), name))
        await self._update(term)
        if end.last_upload and (run := busiest_run(term.runs(), end.began_ns)):
            run.add_last_uploads(end.last_upload)
            term.observer.history.trim()

    async def leave(self) -> None:
        """Writes the history for the last time. A job that outlives the last node has not failed."""
        self._has_left = True
        if (term := self._term) is None:
            return
        with trio.move_on_after(LEAVE_S):
            await self._finish(term)

    async def _finish(self, term: _Term) -> None:
        await self._update(term)
        async with term.writing:
            term.scope.cancel()
        if self._cluster is None or not self._cluster.handover.has_staying_nodes():
            for run in term.runs():
                run.is_running = False
        await self._write(term)

    # observing

    async def _watch_tiers(self, term: _Term) -> None:
        while True:
            progress = self._book.progress.next
            with _surviving_errors():
                term.safe_times.look(self._now_ns())
            await trio.sleep(LOOK_S + LOOK_PER_SERIES_S * len(self._book.series))
            await progress.wait()

    def _has_replicas(self, key: str) -> bool:
        if (cluster := self._cluster) is None or not cluster.replicas.rules.replicas_of_path(key):
            return False
        return sum(not one.leaving for one in cluster.names.membership.members.values()) > 1

    async def _follow(self, term: _Term) -> None:
        with trio.move_on_after(READ_S):
            await term.has_tried.wait()
        while self._book.is_open:
            progress = self._book.progress.next
            await self._update(term)
            work = term.observer.examined + len(self._book.writers.ids())
            await trio.sleep(min(PAUSE_S + PAUSE_PER_WRITE_S * work, MAX_PAUSE_S))
            with trio.move_on_after(IDLE_S):
                await progress.wait()

    async def _update(self, term: _Term) -> None:
        async with term.updating:
            with _surviving_errors():
                await self._find_departures(term)
                if self._book.is_open:
                    with trio.CancelScope(shield=True):  # half an update would lose its events
                        await self._add_events(term)

    async def _add_events(self, term: _Term) -> None:
        now_ns, history = self._now_ns(), term.observer.history
        was_running = [run.id for run in history.runs.values() if run.is_running]
        active_since_ns = 0
        if self._cluster is None:
            self._keeper.site.writers()  # reads the newest rows of the journal
        elif (now_ns - self._started_ns) / 1e9 < DOUBT_LEASES * self._core.settings.lease_s:
            active_since_ns = self._started_ns
        changed = await term.observer.update(
            now_ns, term.left_behind | term.departures, active_since_ns, self._nodes()
        )
        term.safe_times.look(self._now_ns())
        directories = term.safe_times.record(history, now_ns - int(WRITE_S * 1e9))
        directories.update(directory for directory, _ in changed)
        if not all(history.runs[key].is_running for key in was_running if key in history.runs):
            term.is_due.set()
        if self._uploads is not None and directories:
            recent = self._uploads.publisher.safe.recent_history
            for directory in recent.keys() - {directory for directory, _ in history.runs}:
                del recent[directory]
            for run in sorted(history.runs.values(), key=lambda run: run.seen_ns):
                if run.directory in directories:
                    self._note_readers(run)
                    recent[run.directory] = archive.recent_events(run, term.written_ns)

    def _nodes(self) -> dict[int, str]:
        if self._cluster is None:
            return {self._core.own_files.arena: socket.gethostname()}
        return self._cluster.names.membership.arenas

    def _note_readers(self, run: RunHistory) -> None:
        """A private run stays so after its deletion, also if another user takes its name."""
        top = self._core.index.attr(ROOT_INO)
        attrs = [self._core.paths.find(key) for key in directories_up(run.directory) if key]
        if attrs and attrs[0] is not None and attrs[0].uid == run.uid:
            run.readers = ALL_READERS
        for attr in filter(None, attrs):
            run.readers &= readers_of(attr.mode, has_group=top is not None and attr.gid == top.gid)

    async def _find_departures(self, term: _Term) -> None:
        """Finds out how the arenas have ended whose loss the keeper has handled. Raises EtcdError."""
        if (cluster := self._cluster) is None:
            return
        members = cluster.names.membership.arenas.keys() | cluster.replicas.site.losses.known.keys()
        gone = term.observer.arenas() - members
        if members != term.members or gone - term.departures.keys():
            dead = await read_dead(cluster.access.etcd, self._now_ns())
            term.members = members
            term.departures = dict.fromkeys(gone, Departure(0, "")) | {
                node.arena: Departure(node.at_ns, node.name)
                for node in dead
                if node.arena not in members
            }

    # storing

    async def _keep_stored(self, term: _Term) -> None:
        self.problem, pause_s = "the history is still being read from the store", MIN_WRITE_S
        while not term.is_read:
            with _surviving_errors():
                await self._read(term)
            term.has_tried.set()
            if not term.is_read:
                await trio.sleep(pause_s := min(2 * pause_s, WRITE_S))
        written_s = -math.inf
        while True:
            with trio.move_on_after(WRITE_S):
                await term.is_due.wait()
            await trio.sleep_until(written_s + MIN_WRITE_S)
            term.is_due, written_s = trio.Event(), trio.current_time()
            await self._write(term)

    async def _read(self, term: _Term) -> None:
        try:
            history = await self._fetch()
        except CkptfsError as error:
            self.problem = f"cannot read the history from the store: {error}"
            return
        async with term.updating:
            self._keeper.site.writers()
            observer = Observer(self._book, history, self._started_ns)
            if observer.note_orphans():
                term.is_due.set()
            for run in term.runs():
                history.of(run.id).merge(run)
            term.observer, term.is_read, self.problem = observer, True, ""

    async def _write(self, term: _Term) -> None:
        async with term.writing:
            with _surviving_errors():
                (data, readers), now_ns = self._packed(term.runs()), self._now_ns()
                if not term.is_read or data == term.written or not self._book.is_open:
                    return
                try:
                    if await self._send(data, readers):
                        term.written, term.written_ns, self.problem = data, now_ns, ""
                except CkptfsError as error:
                    self.problem = f"cannot store the history: {error}"

    def _packed(self, runs: list[RunHistory]) -> tuple[bytes, int]:
        """Returns a history that names only the directories of its runs, and their common readers."""
        directories, readers, stored = {run.directory for run in runs}, ALL_READERS, []
        for run in runs:
            self._note_readers(run)
            readers &= run.readers
            stored.append(
                replace(run, partners=[one for one in run.partners if one in directories])
            )
        return pack(stored), readers

    async def _fetch(self) -> MountHistory:
        if self._uploads is not None:
            store = self._uploads.transfer.store
            return await run_in_thread(archive.read_history, store, abandon_on_cancel=True)
        assert self._cluster is not None  # a keeper needs one of them
        (kvs,) = (await self._cluster.access.etcd.txn(Txn().get(ETCD_KEY))).found
        return MountHistory(run for kv in kvs for run in archive.decode_runs(kv.value or b""))

    async def _send(self, data: bytes, readers: int) -> bool:
        """Returns False if another node may be elected now. Raises CkptfsError."""
        if self._uploads is None:
            assert self._cluster is not None
            txn = Txn().put(ETCD_KEY, data)
            txn.require_lease(node_key(self._cluster.node), self._cluster.names.membership.lease)
            return (await self._cluster.access.etcd.txn(txn)).succeeded
        if not self._uploads.transfer.may_commit():
            return False
        store = self._uploads.transfer.store
        await run_in_thread(archive.write_history, store, data, readers, abandon_on_cancel=True)
        return True


@contextlib.contextmanager
def _surviving_errors() -> Iterator[None]:
    try:
        yield
    except CkptfsError as error:
        log.debug("cannot update the history of saves, will retry: %s", error)
    except Exception:
        log.exception("cannot update the history of saves")
