"""A node dies with its memory during a save, and the unchanged job resumes on a new node.

The oracle is the framework's own resume code: the job must end with the weights of an undisturbed run.
CKPTFS_RESUME_SEEDS=N runs N kills for each framework, with and without a store, on the elected node and on another.
"""

import functools
import itertools
import json
import os
import random
import tempfile
import time
from pathlib import Path

import pytest

from tests.cluster.resume.site import LOG, Site, start_logged
from tests.frameworks import lib
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.frameworks

SAVE_STEPS = {"torchrun_dcp": 2, "trainer": 2, "lightning_fit": 5}
SAFE_SAVES, ALL_SAVES = 2, 12
SEEDS = range(int(os.environ.get("CKPTFS_RESUME_SEEDS", "0")))
KILLS = list(itertools.product(SAVE_STEPS, ("store", "ram"), ("elected", "other"), SEEDS)) or [
    ("torchrun_dcp", "store", "elected", 0),
    ("torchrun_dcp", "ram", "other", 1),
    ("trainer", "store", "other", 2),
    ("trainer", "ram", "elected", 3),
    ("lightning_fit", "store", "elected", 4),
    ("lightning_fit", "ram", "other", 5),
]


def start(job, runs, saves, *resume, **env):
    """Starts a job. *runs*: its directory on two nodes, of which only torchrun uses the second."""
    places = os.pathsep.join(map(str, runs)) if job == "torchrun_dcp" else runs[0]
    steps = str(saves * SAVE_STEPS[job])
    return start_logged(runs[0], lib.JOBS / f"{job}.py", places, steps, *resume, **env)


def train(job, runs, saves, *resume):
    """Runs a job to its end, and returns the report that it has appended to its log."""
    process = start(job, runs, saves, *resume)
    try:
        status = process.wait(DEADLINE_S)
    finally:
        lib.kill_session(process)
    log = (runs[0] / LOG).read_text()
    assert status == 0, f"{log[-5000:]}\n{sorted(map(str, runs[0].rglob('*')))}"
    return json.loads(log[log.rindex('{"weights"') :].splitlines()[0])


@functools.cache
def undisturbed(job):
    with tempfile.TemporaryDirectory() as directory:
        return train(job, [Path(directory)] * 2, ALL_SAVES)["weights"]


def wait_for_saves(run, process, count):
    """Returns as soon as the job has created *count* checkpoint directories."""

    def entries():
        return set(os.listdir(run))

    seen = entries()
    for _ in range(count):
        wait_until(lambda: entries() - seen or process.poll() is not None, "a save", 0.001)
        seen.update(entries())
    assert not process.poll(), (run / LOG).read_text()[-5000:]


@pytest.mark.parametrize(("job", "tier", "role", "seed"), KILLS)
@pytest.mark.timed
@pytest.mark.long
def test_the_job_resumes_after_its_node_died(nodes, store, job, tier, role, seed):
    for module in ("torch", "transformers", "lightning"):
        lib.need_installed(module)
    rng, site = random.Random(seed), Site(nodes, store if tier == "store" else None)
    elected = site.elected()
    other, survivor = (name for name in site.nodes if name != elected)
    victim = elected if role == "elected" else other
    runs = [site.nodes[name].path / "run" for name in (victim, survivor)]
    train(job, runs, SAFE_SAVES)
    site.wait_safe(victim, "run")

    saves = rng.randint(1, 3)
    process = start(job, runs, ALL_SAVES - 1, "resume", STOP_IN_SAVE=str(saves))
    try:
        if job == "lightning_fit":
            wait_until(lambda: "frozen\n" in (runs[0] / LOG).read_text(), "a half-written save")
        else:
            wait_for_saves(runs[0], process, saves)
        time.sleep(rng.uniform(0, 0.2) ** 2)
    finally:
        site.destroy(victim, process)

    runs[0] = site.replace(victim, "run").path / "run"
    resumed = train(job, runs, ALL_SAVES, "resume")
    assert resumed["started_at"] >= SAFE_SAVES * SAVE_STEPS[job]
    assert resumed["weights"] == undisturbed(job)
