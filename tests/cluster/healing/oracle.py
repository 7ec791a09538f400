"""What must hold in the end of a round. `job` judges each resume when it happens."""

import logging
import secrets
import tempfile
from pathlib import Path

from tests.cluster.healing import probes, training
from tests.cluster.healing.layout import KEPT
from tests.cluster.healing.machines import PLACES
from tests.cluster.healing.training_site import TrainingSite

RETRY_S = 0.5
log = logging.getLogger(__name__)


def await_mounts(site: TrainingSite) -> None:
    def are_live() -> bool:
        if not all(machine.has_mount() for machine in site.machines):
            return False
        calls = [site.call(machine, probes.is_live) for machine in site.machines]
        return all(site.values(calls)) or bool(site.sleep(RETRY_S))

    site.wait(are_live, "a live mount on each machine")


def await_one_filesystem(site: TrainingSite) -> None:
    """Waits until each machine reads a file that each has just written."""
    names = [f"from-{'abcde'[place]}" for place in PLACES]

    def is_one() -> bool:
        text = secrets.token_hex(8)
        calls = [site.call(site.machines[one], probes.greet, names[one], text) for one in PLACES]
        if all(site.values(calls)):
            calls = [site.call(one, probes.read_greetings, names) for one in site.machines]
            if all(texts == [text] * len(names) for texts in site.values(calls)):
                return True
        log.debug("not one filesystem: %s", [call.value or call.error for call in calls])
        site.sleep(RETRY_S)
        return False

    site.wait(is_one, "one filesystem on all machines")


def await_training(site: TrainingSite) -> int:
    """Restarts the job, and waits until a new save is called durable. Returns the step from which it has resumed."""
    job, old_attempt = site.job, site.job.attempt
    job.kill("the round ends with a resume")
    site.wait(lambda: job.attempt > old_attempt and job.saved, "a resume, and a new save")
    resumed, saved = job.resumed, max(job.saved, site.promises.durable_step() + 1)
    site.wait(lambda: site.promises.durable_step() >= saved, f"step {saved} or later is durable")
    return resumed


def check_bucket(site: TrainingSite) -> None:
    """Loads the save that the bucket's pointer names, and the last that was called durable, from the bucket alone."""
    promised, latest = site.promises.durable_step(), site.bucket.latest_step()
    for step in {promised, latest} - {0}:
        with tempfile.TemporaryDirectory(dir=site.scratch) as name:
            site.bucket.download(step, directory := Path(name))
            if site.bucket.latest_step() != step and not _is_kept(site, step):
                continue
            call = site.call(None, training.load_all, directory, step)
            site.wait(call.has_ended, "the load from the bucket")
            files = sorted(path.name for path in directory.iterdir())
        loads = call.value
        assert loads, f"step {step} does not load from the bucket: {files}, {call.error}"
        is_whole = all(load == loads[0] and load["is_right"] for load in loads)
        assert is_whole, f"step {step} in the bucket is not one whole save: {loads}"


def _is_kept(site: TrainingSite, step: int) -> bool:
    """Returns whether the job cannot have pruned a step yet."""
    site.job.tick()
    return site.job.highest < step + KEPT
