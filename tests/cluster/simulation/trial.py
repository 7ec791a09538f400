"""One trial: a job saves, suffers a fault, resumes, saves on, and is removed with `rm -r`."""

import random
from typing import NamedTuple
from unittest import mock

import trio

from fs.checkpoints.saves import PATIENCE_NS
from fs.threads import Signal
from replicator.tree import FileTree
from tests.cluster.simulation import views
from tests.cluster.simulation.faults import FAULTS
from tests.cluster.simulation.jobs import CHECKPOINT_BYTES, LAYOUTS, PACES, RANKS, Job
from tests.support.virtual.cluster import LEASE_S, run

LIMIT_S = 100_000  # of virtual time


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


class Trial:
    """The parts of a trial, and the steps of which faults consist. *is_protected*: the job must be able to resume."""

    def __init__(self, case, cluster):
        self.case, self.cluster, self.sleep = case, cluster, cluster.sleep
        self.wrong, self.unprotected, self.peak = set(), set(), 0
        self.is_protected = self.checks_bucket = False
        self.rng, self.restoring = random.Random(str(case)), Signal()
        self.lag = SPEEDS[case.speed].lag
        self.lag *= 2 if LAYOUTS[case.layout].how in ("overlap", "best") else 1
        self.jobs = []
        self._is_measuring, self._store_changes = True, 0
        cluster.on_store_request = self._check_bucket

    async def _start(self):
        """The first node is elected. It has a rank only if the fault says so."""
        case, cluster = self.case, self.cluster
        layout, self.bystander = LAYOUTS[case.layout], await cluster.add()
        await cluster.elected()
        for root in layout.roots:
            nodes = [self.bystander] if case.fault == "elected writer" and not self.jobs else []
            nodes += [await cluster.add() for _ in range(RANKS - len(nodes))]
            rng = random.Random(f"{case}{root}")
            self.jobs.append(
                Job(cluster, nodes, layout, PACES[case.pace], root, rng, self._measure)
            )
        self.job = self.jobs[0]
        for job in self.jobs:
            job.start(0)

    # checks

    def view(self):
        return views.of_cluster(self.cluster)

    def _note(self, outcome, *, is_promised=True):
        self.cluster.trace("WRONG" if is_promised else "unprotected", outcome)
        (self.wrong if is_promised else self.unprotected).add(outcome)

    def _judge_resume(self, job, view):
        serials = job.resume(view)
        if len(serials) != 1:
            return MIXTURE if serials else FAILED
        return STALE if sum(each > min(serials) for each in job.finished) > self.lag else None

    def _check_bucket(self):
        store = self.cluster.store
        if self.checks_bucket and self._store_changes < len(store.history):
            self._store_changes = len(store.history)
            if self._judge_resume(self.job, views.of_store(store)) in (MIXTURE, FAILED):
                self._note(BUCKET)

    async def watch_restore(self, plan, restore):
        keys = [file.key for file in (*plan.aside, *(file for file, _ in plan.restored))]
        stopped = tuple(job.root for job in self.jobs if not job.is_running)
        if not all(key.startswith(stopped) for key in keys):
            self._note(NEIGHBOUR)
        before = self.job.whole_saves(self.view())
        self.restoring.send()
        await restore()
        if before.keys() - self.job.whole_saves(self.view()).keys():
            self._note(MOVED)

    def _measure(self):
        if self._is_measuring:
            used = views.used_bytes(self.cluster) + sum(job.open_bytes for job in self.jobs)
            self.peak = max(self.peak, used / CHECKPOINT_BYTES / len(self.jobs))

    # steps

    async def warm_up(self):
        """Waits until the job has shown its habits, and a save has had the time to be copied."""
        is_unknown = self.job.layout.names.startswith(("snap", "checkpoint_"))
        await self.job.until_saved(self.lag + (4 if is_unknown else 1))
        self.is_protected, self.checks_bucket = True, bool(SPEEDS[self.case.speed].nth)
        self._is_measuring = False

    def end_protection(self):
        self.is_protected = self.checks_bucket = self._is_measuring = False

    def any_writer(self):
        return self.job.nodes[self.rng.choice(list(self.job.data_files(0).values()))]

    def lose(self, nodes, *, keeps_memory=False):
        """Takes nodes off the network, and ends their jobs."""
        for node in nodes:
            self.cluster.trace("lose", node.name)
            node.cut() if keeps_memory else node.power_off()
        for job in self.jobs:
            if {*job.nodes} & {*nodes}:
                job.kill()

    async def resume(self, after_s=3 * LEASE_S):
        """Starts the jobs again."""
        await self.sleep(after_s)
        for job in self.jobs:
            if not job.is_running:
                await self._replace_nodes(job)
                if outcome := self._judge_resume(job, await job.look()):
                    self._note(outcome, is_promised=self.is_protected)
                self.restart(job)

    async def _replace_nodes(self, job):
        job.nodes = [node if node.is_reachable else await self.cluster.add() for node in job.nodes]

    def restart(self, job):
        """Starts a job after the save that it resumes from, or else after its last one."""
        view = self.view()
        steps, serials = job.finished | job.whole_saves(view), job.resume(view)
        serial = min(serials) if len(serials) == 1 else max(steps, default=0)
        job.finished = {each: step for each, step in job.finished.items() if each <= serial}
        job.start(steps.get(serial, 0))

    async def run(self):
        await self._start()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._watch_jobs, nursery.cancel_scope)
            await FAULTS[self.case.fault](self)
            await self.job.until_saved(1)
            await self.job.until_any_moment()
            nursery.cancel_scope.cancel()
        self.end_protection()
        for job in self.jobs:
            job.kill()
        await self.sleep(1)
        for job in self.jobs:
            await self.cluster.reachable()[0].remove(job.root.partition("/")[0])
        await self.sleep(PATIENCE_NS / 1e9 + 120)
        if left := views.leftovers(self.cluster):
            self.cluster.trace("left", left)
            self._note(LEAK)

    async def _watch_jobs(self, story):
        """Ends the story if a system call of a job fails, or if the story never ends."""
        with trio.move_on_after(LIMIT_S):
            while not any(job.errors for job in self.jobs):  # noqa: ASYNC110
                await trio.sleep(LEASE_S)
        self._note(ERROR)
        story.cancel()


def run_trial(case, *, is_traced=False):
    layout, speed, trials = LAYOUTS[case.layout], SPEEDS[case.speed], []
    restore = FileTree.restore

    async def watched(tree, plan, create):
        await trials[0].watch_restore(plan, lambda: restore(tree, plan, create))

    async def story(cluster):
        trials.append(trial := Trial(case, cluster))
        await trial.run()
        wrong = trial.wrong | ({ERROR} if cluster.errors else set())
        cluster.errors.clear()
        return Result(wrong, trial.unprotected, trial.peak)

    copy_s = speed.ticks * PACES[case.pace].tick_s
    with mock.patch.object(FileTree, "restore", watched):
        return run(
            story,
            seed=case,
            has_store=bool(speed.nth),
            bytes_per_s=CHECKPOINT_BYTES * len(layout.roots) / copy_s,
            is_traced=is_traced,
            has_weather=True,
            rules=[{"path": "**", "persist": _persist(case)}] if speed.nth > 1 else [],
            read_timeout_s=60 + 3 * copy_s,  # a whole file is one block here
            trash_s=60.0,  # so that it is empty before the search for leftovers
        )


def _persist(case):
    """Returns the rule that uploads every nth save. Fixed names are chosen by time."""
    nth, pace = SPEEDS[case.speed].nth, PACES[case.pace]
    if LAYOUTS[case.layout].resume == "fixed":
        return f"every {int((nth - 1) * (pace.pause_ticks + 6) * pace.tick_s)}s"
    return f"every {nth}th"
