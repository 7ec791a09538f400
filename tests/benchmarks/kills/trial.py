"""One kill: a job gets a safe checkpoint, saves on, dies with or without a node, and restarts at once."""

import contextlib
import random
import re
import shutil
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from tests.benchmarks.kills import job
from tests.cluster.resume.site import Site
from tests.frameworks import lib
from tests.support import harness
from tests.support.waiting import wait_until

SAFE_SAVES = 2
WINDOW_S = 1.5  # in which the job dies: about five saves
MAX_RESTARTS = 3
LOG_BYTES = 20_000


class Kill(NamedTuple):
    """The result of one kill. The job saves after each step.

    steps_lost: finished saves after the one that was loaded
    resume_s: from the kill to the end of the load
    failed_starts: restarts that could not load
    failure: the job's output and the nodes' logs, or "" if the job resumed and saved again
    logs: of the nodes that have survived
    """

    number: int
    layout: str
    with_node: bool
    was_elected: bool
    in_save: bool
    steps_lost: int
    resume_s: float
    failed_starts: int
    failure: str
    logs: str


def kill_once(site: Site, number: int, layout: str, rng: random.Random, *, with_node: bool) -> Kill:
    run, elected = f"run{number}", site.elected()
    victim, partner, spare = rng.sample(sorted(site.nodes), 3)
    rank = rng.randrange(len(job.LAYOUTS[layout].files(0)))
    runs = [site.nodes[partner].path / run] * 2
    runs[rank] = site.nodes[victim].path / run
    output = harness.session_base() / f"{run}.out"

    @contextlib.contextmanager
    def running(saves: int, *resume: str) -> Iterator[lib.Process]:
        """Runs the job. The block begins when it has loaded its checkpoint, or failed."""
        with open(output, "wb") as file:
            process = lib.start(
                [sys.executable, job.__file__, layout, *runs, str(saves), *resume], file
            )
        try:
            wait_until(output.read_text, "the job's first line")
            yield process
        finally:
            lib.kill_session(process)

    with running(SAFE_SAVES) as process:
        assert process.wait(60) == 0, output.read_text()
    site.wait_safe(victim, run)
    with running(10**6, "resume") as process:
        time.sleep(job.STEP_S + rng.uniform(0, WINDOW_S))
        assert process.poll() is None, output.read_text()
        killed_s = time.monotonic()
        if with_node:
            site.destroy(victim, process)
    begun, saved = _last(output, "saving"), max(SAFE_SAVES, _last(output, "saved"))

    if with_node:
        runs[rank] = site.nodes[spare].path / run
    failed_starts = 0
    while True:
        with running(1, "resume") as process:
            resume_s = time.monotonic() - killed_s
            status = process.wait(150)
        is_final = _last(output, "loaded") or job.MIXTURE in output.read_text()
        if not status or is_final or failed_starts == MAX_RESTARTS - 1:
            break
        failed_starts += 1
        lines = (
            line for mount in site.nodes.values() for line in mount.log(LOG_BYTES).splitlines()
        )
        about_run = [line for line in lines if f"{run}/" in line]
        print(
            f"kill {number}: a start failed:",
            output.read_text(),
            *about_run,
            sep="\n",
            file=sys.stderr,
        )
    loaded, failure = _last(output, "loaded"), ""
    logs = "\n".join(f"--- {name}\n{mount.log(LOG_BYTES)}" for name, mount in site.nodes.items())
    if status or loaded < SAFE_SAVES:
        names = sorted(str(path.relative_to(runs[0])) for path in runs[0].rglob("*"))
        story = (
            f"rank {rank} died on {victim}; save {begun} had begun, {saved} had ended; now: {names}"
        )
        failure = "\n".join([story, output.read_text(), logs])
    shutil.rmtree(runs[0], ignore_errors=True)
    if with_node:
        site.refill()
    return Kill(
        number, layout, with_node, with_node and victim == elected, begun > saved,
        max(0, saved - loaded), resume_s, failed_starts, failure, logs,
    )  # fmt: skip


def _last(output: Path, event: str) -> int:
    return max(map(int, re.findall(rf"(?m)^{event} (\d+)$", output.read_text())), default=0)
