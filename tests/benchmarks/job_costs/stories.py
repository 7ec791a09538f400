"""The jobs that are measured. A story prepares its store, and returns a function that takes one sample of one side."""

import statistics
import time
from collections.abc import Callable

from tests.benchmarks.job_costs import measures
from tests.benchmarks.job_costs.job import RANKS, SimulatedSite, TrainingRun
from tests.benchmarks.job_costs.measures import OURS, SIDES
from tests.benchmarks.job_costs.nodes import Step
from tests.support.waiting import wait_until

Figures = dict[str, float]
Sampler = Callable[[str, int], Figures]  # gets the side, and the number of the round

KILL_WAIT_S = 30  # Slurm's default
SETTLE_S = 2  # for the deletions that follow an upload
PHASES = 0.5, 0.1, 0.9, 0.3, 0.7  # of each round's failure, as shares of a transfer


def dcp(site: SimulatedSite) -> Sampler:
    """A job starts on new nodes, loads, calls `dcp.save`, and ends."""
    runs = {side: _with_a_save(site, TrainingRun(site, side)) for side in SIDES}

    def sample(side: str, number: int) -> Figures:
        run = runs[side]
        last = run.stored_step()
        step = run.start_on_new_nodes("save")
        load_s = _load_s(step)
        assert step.wait_for("loaded")["step"] == last, "the job has loaded an old save"
        stored_s = _next_arrival_s(run, last)
        ended_s = step.wait_for_success()
        return {
            measures.START: step.start_s(),
            measures.LOAD: load_s,
            measures.STALL: _stall_s(step),
            measures.DURABLE: stored_s - step.wait_for("saving")["at_s"],
            measures.END: max(0, ended_s - stored_s),
        }

    return sample


def s3(site: SimulatedSite) -> Sampler:
    """A job starts on new nodes, and loads from S3. Both sides read the same objects."""
    bucket = site.s3.new_bucket()
    runs = {side: TrainingRun(site, side, bucket=bucket) for side in SIDES}
    _with_a_save(site, runs[OURS])

    def sample(side: str, number: int) -> Figures:
        step = runs[side].start_on_new_nodes("exit")
        step.wait_for_success()
        return {measures.S3_LOAD: _load_s(step)}

    return sample


def failures(site: SimulatedSite) -> Sampler:
    """A job calls `dcp.async_save` often, and loses a node. It resumes with a new one, and loses another."""

    def sample(side: str, number: int) -> Figures:
        run, victim = TrainingRun(site, side), number % RANKS
        step = run.start_on_new_nodes("save often")
        step.wait_for("saving")
        # The first save finds the store idle, so the second is the first that lags as in a long run.
        stored = 0
        for _ in range(2):
            from_s = _next_arrival_s(run, stored)
            time.sleep(site.scale.transfer_s / 4)  # saves that arrive together count as one
            stored = run.stored_step()
        until_s = _next_arrival_s(run, stored)
        time.sleep(PHASES[number % len(PHASES)] * site.scale.transfer_s)
        assert step.is_running(), "the job has ended by itself"
        site.nodes[victim].cut_power()
        step.end_within(0)
        trained_s = {event["step"]: event["at_s"] for event in step.events("step")}

        site.replace_node(victim)
        restart = run.start("idle")
        restart.wait_for("checked")
        loaded = restart.wait_for("loaded")["step"]
        site.limit_directory(False)
        _next_arrival_s(run, loaded - 1)
        time.sleep(SETTLE_S if side == OURS else 0)
        assert restart.is_running(), "the job has ended by itself"
        site.nodes[(victim + 1) % RANKS].cut_power()
        signalled_s = time.monotonic()
        restart.terminate()
        return {
            measures.FAILED_END: restart.end_within(KILL_WAIT_S) - signalled_s,
            measures.WARM_START: restart.start_s(),
            measures.WARM_LOAD: _load_s(restart),
            measures.ASYNC_STALL: _stall_s(step),
            measures.AGE: (from_s + until_s) / 2 - trained_s[stored],
            measures.LOST: max(trained_s.values()) - trained_s[loaded],
        }

    return sample


def trainer(site: SimulatedSite) -> Sampler:
    """The Trainer starts on new nodes, resumes, and saves."""
    runs = {side: _with_a_save(site, TrainingRun(site, side, "trainer_rank")) for side in SIDES}

    def sample(side: str, number: int) -> Figures:
        step = runs[side].start_on_new_nodes("save")
        step.wait_for("continues")
        site.limit_directory(False)
        step.wait_for_success()
        return {measures.TRAINER_LOAD: _load_s(step), measures.TRAINER_STALL: _stall_s(step)}

    return sample


STORIES = {story.__name__: story for story in (dcp, s3, failures, trainer)}


def _with_a_save(site: SimulatedSite, run: TrainingRun) -> TrainingRun:
    site.limit_directory(False)
    run.start_on_new_nodes("save").wait_for_success()
    return run


def _next_arrival_s(run: TrainingRun, last: int) -> float:
    """Waits until the store has a save after the step *last*, and returns the time."""
    wait_until(lambda: run.stored_step() > last, f"a save after step {last} in the store", 0.02)
    return time.monotonic()


def _load_s(step: Step) -> float:
    loaded = step.wait_for("loaded")
    assert loaded["step"], "the job has found no checkpoint"
    return loaded["at_s"] - step.wait_for("loading")["at_s"]


def _stall_s(step: Step) -> float:
    saves = zip(step.events("saving"), step.events("continues"), strict=False)
    return statistics.mean(ended["at_s"] - began["at_s"] for began, ended in saves)
