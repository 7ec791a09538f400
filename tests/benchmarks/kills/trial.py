"""One kill: a job gets a safe checkpoint, saves on, loses a node at a random moment, and starts again."""

from __future__ import annotations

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
WINDOW_S = 1.5  # in which the node dies: about five saves


class Kill(NamedTuple):
    """The result of one kill. The job saves after each step.

    steps_lost: finished saves after the one that was loaded
    resume_s: from the kill to the end of the load, with the start of the new node
    failure: the job's output and the nodes' logs, or "" if the job resumed and saved again
    """

    number: int
    layout: str
    was_elected: bool
    in_save: bool
    steps_lost: int
    resume_s: float
    failure: str


def kill_once(site: Site, number: int, layout: str, rng: random.Random) -> Kill:
    run, elected = f"run{number}", site.elected()
    victim, partner = rng.sample(sorted(site.nodes), 2)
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
        site.destroy(victim, process)
    begun, saved = _last(output, "saving"), max(SAFE_SAVES, _last(output, "saved"))

    runs[rank] = site.replace(victim, run).path / run
    with running(1, "resume") as process:
        resume_s = time.monotonic() - killed_s
        status = process.wait(150)
    loaded, failure = _last(output, "loaded"), ""
    if status or loaded < SAFE_SAVES:
        names = sorted(str(path.relative_to(runs[0])) for path in runs[0].rglob("*"))
        story = (
            f"rank {rank} died on {victim}; save {begun} had begun, {saved} had ended; now: {names}"
        )
        logs = (f"--- {name}\n{mount.log(3000)}" for name, mount in site.nodes.items())
        failure = "\n".join([story, output.read_text(), *logs])
    shutil.rmtree(runs[0], ignore_errors=True)
    return Kill(
        number, layout, victim == elected, begun > saved, max(0, saved - loaded), resume_s, failure
    )


def _last(output: Path, event: str) -> int:
    return max(map(int, re.findall(rf"(?m)^{event} (\d+)$", output.read_text())), default=0)
