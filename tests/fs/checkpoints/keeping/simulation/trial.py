"""One trial: a job saves, suffers a fault, resumes, saves on, and is removed with `rm -r`."""

import contextlib
import logging
import math
import random
import zlib
from typing import NamedTuple
from unittest import mock

import trio
import trio.testing

from fs.checkpoints.keeping.aside import is_aside
from fs.checkpoints.keeping.saves import PATIENCE_NS
from fs.policy.grouping import Grouping
from fs.policy.keeping.book import KeptSeries, SeriesBook, Signal
from fs.policy.keeping.keeper import Keeper
from fs.policy.rules import Policy
from tests.fs.checkpoints.keeping.simulation.bucket import Bucket
from tests.fs.checkpoints.keeping.simulation.faults import FAULTS
from tests.fs.checkpoints.keeping.simulation.jobs import CHECKPOINT_BYTES, LAYOUTS, PACES, Job
from tests.fs.checkpoints.keeping.simulation.nodes import LEASE_S, Cluster
from tests.fs.checkpoints.keeping.simulation.world import World


class Speed(NamedTuple):
    """*ticks*: to copy a checkpoint. The store gets every *nth* (0: no store). *lag*: saves that may be lost."""

    ticks: int
    nth: int
    lag: int


SPEEDS = {
    "fast": Speed(3, 1, 2),
    "slow": Speed(40, 1, 7),
    "every 5th": Speed(3, 5, 6),
    "no store": Speed(3, 0, 2),
    "slow, no store": Speed(40, 0, 7),
}
MIXTURE, FAILED, STALE = "mixture", "failed resume", "stale resume"
MOVED, NEIGHBOUR, BUCKET, LEAK, ERROR = "moved aside", "neighbour", "bucket", "leak", "error"
OUTCOMES = MIXTURE, FAILED, STALE, MOVED, NEIGHBOUR, BUCKET, LEAK, ERROR


class Case(NamedTuple):
    layout: str
    speed: str
    pace: str
    fault: str
    seed: int

    def __str__(self):
        return "/".join(map(str, self))


class Result(NamedTuple):
    """*unprotected*: outcomes at a time without a promise. *peak*: RAM before the fault, in checkpoints for a job."""

    wrong: set
    unprotected: set
    peak: float
    has_lost_newcomer: bool  # a job lost a node that had not opened a file yet


class Trial:
    """The parts of a trial, and the steps of which faults consist. *is_protected*: the job must be able to resume."""

    def __init__(self, case, nursery, trace):
        layout, speed, pace = LAYOUTS[case.layout], SPEEDS[case.speed], PACES[case.pace]
        self.wrong, self.unprotected, self.peak = set(), set(), 0
        self.is_protected = self.checks_bucket = self.has_lost_newcomer = False
        self.rng, self.restoring = random.Random(str(case)), Signal()
        self.world = world = World(self._watch_restore, trace)
        tops = {root.partition("/")[0] for root in layout.roots}
        bytes_per_s = CHECKPOINT_BYTES / speed.ticks / pace.tick_s * len(layout.roots) / len(tops)
        self.cluster = Cluster(world, bytes_per_s, self.rng.uniform(0.005, 0.05))
        self.bucket = Bucket(world, self.cluster, bytes_per_s, speed.nth, self._check_bucket)
        self.jobs = [
            Job(world, self.cluster, layout, pace, root, random.Random(f"{case}{root}"))
            for root in layout.roots
        ]
        self.job, self.bystander = self.jobs[0], self.cluster.join()
        self.lag = speed.lag * (2 if layout.how in ("overlap", "best") else 1)
        self._store = self.bucket if speed.nth else None
        self._nursery, self._term, self._is_measuring = nursery, trio.CancelScope(), True

    # checks

    def view(self):
        def contents(file):
            is_readable = file.version and (self.bucket.has(file) or self.cluster.serves(file))
            return self.world.contents[file.version] if is_readable else None

        return {key: contents(file) for key, file in self.world.files.items()}

    def _note(self, outcome, *, is_promised=True):
        self.world.trace("WRONG" if is_promised else "unprotected", outcome)
        (self.wrong if is_promised else self.unprotected).add(outcome)

    def _judge_resume(self, job, view):
        serials = job.resume(view)
        if len(serials) != 1:
            return MIXTURE if serials else FAILED
        return STALE if sum(each > min(serials) for each in job.finished) > self.lag else None

    def _check_bucket(self):
        if self.checks_bucket:
            outcome = self._judge_resume(self.job, self.bucket.view())
            if outcome in (MIXTURE, FAILED):
                self._note(BUCKET)

    @contextlib.contextmanager
    def _watch_restore(self, plan):
        keys = [file.key for file in (*plan.aside, *(file for file, _ in plan.restored))]
        stopped = tuple(job.root for job in self.jobs if not job.is_running)
        if not all(key.startswith(stopped) for key in keys):
            self._note(NEIGHBOUR)
        before = self.job.whole_saves(self.view())
        self.restoring.send()
        yield
        if before.keys() - self.job.whole_saves(self.view()).keys():
            self._note(MOVED)

    def _after_events(self):
        self.cluster.advance()
        if self._store is not None:
            self.bucket.advance()
        if self._is_measuring:
            unclosed = sum(not key.endswith(".log") for key in self.cluster.open_files)
            used = self.cluster.used_bytes() / CHECKPOINT_BYTES
            used += unclosed / len(self.job.data_files(0))
            self.peak = max(self.peak, used / len(self.jobs))

    # steps

    def elect(self, after_s=LEASE_S):
        """Ends the keeper. Its successor has only the records."""

        async def keep(term):
            with term:
                await trio.sleep(after_s)
                self.world.trace("new keeper")
                self.world.book = SeriesBook(Grouping(self.bucket.objects, self.world, Policy()))
                self.world.clock.after(0.001, self.world.clock.wake)
                await Keeper(self.world.book, self.world, self.cluster, self._store).run()

        self._term.cancel()
        self._term, self.world.book = trio.CancelScope(), None
        self._nursery.start_soon(keep, self._term)

    async def warm_up(self):
        """Waits until the job has shown its habits, and a save has had the time to be copied."""
        is_unknown = self.job.layout.names.startswith(("snap", "checkpoint_"))
        await self.job.until_saved(self.lag + (4 if is_unknown else 1))
        self.is_protected = self.checks_bucket = True
        self._is_measuring = False

    def end_protection(self):
        self.is_protected = self.checks_bucket = self._is_measuring = False

    def any_writer(self):
        return self.job.arenas[self.rng.choice(list(self.job.data_files(0).values()))]

    def lose(self, arenas):
        for arena in arenas:
            self.cluster.disconnect(arena)
        for job in self.jobs:
            if {*job.arenas} & {*arenas}:
                is_new = not any(map(self.cluster.has_written, arenas))
                self.has_lost_newcomer |= is_new and self.is_protected
                job.kill()

    async def resume(self):
        """Starts the jobs again, three leases after a loss."""
        await trio.sleep(3 * LEASE_S)
        for job in self.jobs:
            if not job.is_running:
                if outcome := self._judge_resume(job, self.view()):
                    self._note(outcome, is_promised=self.is_protected)
                self.restart(job)

    def restart(self, job):
        """Starts a job after the save that it resumes from, or else after its last one."""
        nodes, view = self.cluster.reachable(), self.view()
        job.arenas = [arena if arena in nodes else self.cluster.join() for arena in job.arenas]
        steps, serials = job.finished | job.whole_saves(view), job.resume(view)
        serial = min(serials) if len(serials) == 1 else max(steps, default=0)
        job.finished = {each: step for each, step in job.finished.items() if each <= serial}
        job.start(steps.get(serial, 0))

    async def run(self, fault):
        self._nursery.start_soon(self.world.clock.run, self._after_events)
        self.elect(after_s=0)
        for job in self.jobs:
            job.start(0)
        await fault(self)
        await self.job.until_saved(1)
        await self.job.until_any_moment()
        self.end_protection()
        for job in self.jobs:
            job.kill()
        for key in list(self.world.files):
            if not is_aside(key):
                self.world.remove(key)
        self.world.clock.wake()
        with mock.patch("fs.policy.keeping.keeper.REVIEW_S", 60):
            await trio.sleep(PATIENCE_NS / 1e9 + 120)
        aside = {version for _, version in self.world.named()}
        objects = self.bucket.objects.keys() - self.world.files.keys()
        records = self.cluster.records.keys() - {"notes", "followed"}
        if self.cluster.used_bytes(without=aside) or objects or self.bucket.manifests or records:
            self.world.trace("left", objects, list(self.bucket.manifests), records)
            self._note(LEAK)


@contextlib.contextmanager
def _without_chance(pace, on_log):
    """Removes threads and all other chance."""

    async def call(function, *args, **options):
        return function(*args)

    replacements = {
        "fs.policy.keeping.listing.run_in_thread": call,
        "fs.policy.keeping.keeper.REVIEW_S": pace.review_s,
        "fs.policy.keeping.keeper.TIDY_S": 300,
        "fs.threads.SLICE_S": math.inf,
        "trio._core._run._ALLOW_DETERMINISTIC_SCHEDULING": True,
        "trio._core._run._r": random.Random(0),
    }
    with (
        contextlib.ExitStack() as stack,
        mock.patch.object(KeptSeries, "__hash__", lambda own: zlib.crc32(own.record.name.encode())),
        mock.patch.object(logging.getLogger("ckptfs.keeper"), "handle", on_log),
    ):
        for name, value in replacements.items():
            stack.enter_context(mock.patch(name, value))
        yield


def run_trial(case, *, is_traced=False):
    errors = set()

    def trace(*words):
        if is_traced:
            print(f"{trio.current_time():9.3f}", *words)

    def on_log(record):
        trace(logging.Formatter().format(record))
        if record.exc_info:
            errors.add(ERROR)

    async def main():
        async with trio.open_nursery() as nursery:
            trial = Trial(case, nursery, trace)
            await trial.run(FAULTS[case.fault])
            nursery.cancel_scope.cancel()
        return Result(trial.wrong | errors, trial.unprotected, trial.peak, trial.has_lost_newcomer)

    with _without_chance(PACES[case.pace], on_log):
        return trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
