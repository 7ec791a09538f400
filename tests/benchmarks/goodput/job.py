"""One job, with its own nodes and store, that suffers failure after failure. Each restart begins the next sample."""

import contextlib
import math
import os
import signal
import statistics
import threading
import time
from pathlib import Path
from typing import NamedTuple

from tests.benchmarks.goodput.model import RANKS, STEP_S, Sample, Scale, best_interval_s
from tests.benchmarks.goodput.nodes import Node, Step
from tests.cluster.network.net import Net
from tests.deploy.platforms.slurm import USER
from tests.support.slow_directory import SlowDirectory
from tests.support.waiting import NEVER_S, wait_until

TRIAL_SAVES, TRIAL_PAUSE_S = 3, 1.5
LOAD_TURN_S = 1.5  # a load from RAM needs the CPUs; a longer one waits for the store


class Turns:
    """Lets one job start at a time, because a start takes all CPUs."""

    def __init__(self):
        self._lock, self._spans = threading.RLock(), []

    @contextlib.contextmanager
    def take(self):
        with self._lock:
            self._spans.append(span := [time.monotonic(), math.inf])
            try:
                yield
            finally:
                span[1] = time.monotonic()

    def have_disturbed(self, event):
        began_s, ended_s = event["at_s"] - event["took_s"], event["at_s"]
        return any(began_s < end_s and start_s < ended_s for start_s, end_s in self._spans)


class Site(NamedTuple):
    """The things that all jobs share. *prefixes* and *task*: parts of command lines."""

    base: Path
    net: Net
    scale: Scale
    prefixes: dict[str, list[str]]
    task: list[str]
    import_s: float
    turns: Turns


class Job:
    """The last of the nodes in *names* is a spare."""

    def __init__(self, site, case, names, output, stack):
        self._site, self._case, self._output = site, case, output
        self._home = site.base / f"job-{names[0]}"
        self._home.mkdir()
        os.chown(self._home, USER, USER)
        self._starts = 0
        with site.turns.take():
            self._store = SlowDirectory(self._home / "fsx", USER)
            stack.callback(self._store.close)
            self._nodes = [
                stack.enter_context(contextlib.closing(Node(site.net, name, site.base / "hosts")))
                for name in names
            ]
        stack.callback(self._keep_logs)
        (self._store.path / "run").mkdir()

    def suffer(self, failures):
        """Yields a sample for each phase and rank in *failures*."""
        scale = self._site.scale
        step, stall_s, interval_s = self._calibrate()
        every = math.ceil(interval_s / STEP_S)
        # Before a failure, the job runs for one usual interval, so that its uploads lag as they do in a long run.
        lead_steps = math.ceil(scale.interval_s / STEP_S)
        for phase, victim in failures:
            trials = len(step.events("saving"))
            step.schedule(every, max(0, every - lead_steps))
            began_s = step.wait_for("saving", trials + math.ceil(lead_steps / every))[-1]["at_s"]
            time.sleep(max(0, began_s + phase * (every * STEP_S + stall_s) - time.monotonic()))
            assert step.is_running(), "the job has ended by itself"
            reached, read_bytes = step.events("step")[-1]["step"], self._store.read_bytes
            stalls_s, disturbed_s = [], []
            for event in step.events("continues")[trials:]:
                is_disturbed = self._site.turns.have_disturbed(event)
                (disturbed_s if is_disturbed else stalls_s).append(event["took_s"])
            if not stalls_s + disturbed_s:  # the failure interrupts the only save
                stalls_s.append(stall_s)
            end_s = self._fail(step, victim)
            ended_s = time.monotonic()
            step = self._start()
            loads = step.wait_for("loaded", RANKS, None)
            steps = {load["step"] for load in loads}
            assert len(steps) == 1 and 0 not in steps, f"the ranks have loaded the steps {steps}"
            started_s = step.events("started", None)[-1]["at_s"]
            yield Sample(
                case=self._case,
                scale=scale,
                interval_s=every * STEP_S,
                phase=phase,
                stalls_s=stalls_s,
                disturbed_stalls_s=disturbed_s,
                lost_s=(reached - steps.pop()) * STEP_S,
                end_s=end_s,
                queued_s=step.began_s - ended_s,
                start_s=started_s - step.began_s,
                import_s=self._site.import_s,
                load_s=loads[-1]["at_s"] - started_s,
                read_bytes=self._store.read_bytes - read_bytes,
            )

    def _calibrate(self):
        """Starts the job, and times its first saves. Returns the step, the stall and the interval."""
        scale = self._site.scale
        mib_s = RANKS * scale.rank_mib / scale.transfer_s
        count = TRIAL_SAVES if self._case.prefix else 1
        self._store.limit(math.inf if self._case.prefix else mib_s)
        with self._site.turns.take():
            step = self._start(count)
            if (
                self._case.interval == "best" and self._case.way != "save"
            ):  # the CPUs decide its stall
                step.wait_for("continues", count)
        stall_s, save_s = (
            statistics.median(event["took_s"] for event in step.wait_for(name, count))
            for name in ("continues", "saved")
        )
        marker = self._store.on_server / f"run/step_{count}/.metadata"
        wait_until(marker.exists, "the first upload", 0.1)
        self._store.limit(mib_s)
        if self._case.interval == "best":
            return step, stall_s, best_interval_s(scale, stall_s, save_s)
        return step, stall_s, scale.interval_s

    def _start(self, trial_saves=0):
        site, case, out = self._site, self._case, str(self._store.path / "run")
        options = "--over", out, "--size", "1GiB", "--listen", "eth0", "--kill-on-bad-exit", "--"
        command = [*site.prefixes[case.prefix], *options, *site.task] if case.prefix else site.task
        plan = {
            "out": out,
            "ranks": RANKS,
            "mib": site.scale.rank_mib,
            "step_s": STEP_S,
            "is_async": case.is_async,
            "saves_on_term": case.failure == "preemption",
            "trial_saves": trial_saves,
            "trial_pause_s": TRIAL_PAUSE_S,
        }
        env = {
            "PATH": "/usr/local/bin:/usr/bin:/usr/sbin",
            "HOME": str(self._home),
            "SLURM_JOB_ID": "7",
            "SLURM_STEP_NUM_NODES": str(RANKS),
            "SLURM_STEP_ID": str(self._starts if case.failure == "rank" else 0),
            "SLURM_RESTART_COUNT": str(0 if case.failure == "rank" else self._starts),
        }
        self._starts += 1
        print(f"== start {self._starts}", file=self._output, flush=True)
        records = self._home / f"start-{self._starts}"
        with site.turns.take():
            step = Step(self._nodes[:RANKS], command, plan, env, records, self._output)
            step.wait_for("started", RANKS, None)
            time.sleep(LOAD_TURN_S if case.prefix else 0)
        return step

    def _fail(self, step, victim):
        """Returns the seconds from the failure to the end of the step."""
        failure, began_s = self._case.failure, time.monotonic()
        loses_node = failure in ("node", "cleared")
        if loses_node:
            self._nodes[victim].cut_power()
        if failure == "rank":
            os.kill(step.events("started", victim)[0]["pid"], signal.SIGKILL)
        if failure == "rank" and self._case.prefix:
            step.end_within(NEVER_S)  # --kill-on-bad-exit is an option of ckptfs, not of srun
        else:
            step.terminate()
            step.end_within(self._site.scale.kill_wait_s)
        end_s = time.monotonic() - began_s
        self._keep_logs()
        if loses_node:
            self._nodes.append(self._nodes.pop(victim))
            for node in self._nodes if failure == "cleared" else self._nodes[-1:]:
                node.reboot()
        return end_s

    def _keep_logs(self):
        for node in self._nodes:
            print(f"== log of {node.name}\n{node.logs()}", file=self._output, flush=True)
