"""A job of one release runs, and the jobs and login commands of the other release look at its directory."""

import contextlib
import json
import subprocess
import time

import pytest

from fs.safety_times import SILENT_S
from mount.system.exit_status import EXIT_BUSY
from tests.mount.run.claiming.test_other_jobs import finish, has_mount, srun
from tests.mount.run.lib import JobSite
from tests.support.waiting import PROGRAM_S, wait_until
from tests.upgrade.installing import install

pytestmark = [pytest.mark.mount, pytest.mark.long, pytest.mark.usefixtures("_nothing_left")]

TRAIN = "[ $SLURM_PROCID != 0 ] || { save 1; save 2; ckptfs wait .; }; echo ready; await end"


class Release:
    """Runs the commands of a commit on a site."""

    def __init__(self, site, name, commit):
        self.site, self._command = site, install(site.base / name, commit)

    @contextlib.contextmanager
    def starting(self):
        def spawn(arguments, server, **options):
            return subprocess.Popen([*self._command, *arguments[1:]], **options)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("tests.mount.run.lib.Script", spawn)
            yield

    def start(self, job, nodes, script, *options):
        with self.starting():
            return srun(self.site, job, nodes, script, *options)

    def login(self, *words, status=0):
        done = subprocess.run(
            [*self._command, *words], capture_output=True, text=True, timeout=PROGRAM_S
        )
        assert done.returncode == status, done.stderr
        return done.stdout + done.stderr

    def job(self):
        return json.loads(self.login("status", self.site.store, "--json"))["job"]


@pytest.fixture(params=["new owner", "old owner"])
def releases(tmp_path, previous, request):
    commits = (None, previous) if request.param == "new owner" else (previous, None)
    with contextlib.closing(JobSite(tmp_path)) as site:
        yield site, Release(site, "owner", commits[0]), Release(site, "visitor", commits[1])


# The claim of a cluster names no process, so only its signs of life protect it.
@pytest.mark.parametrize("nodes", ["a", pytest.param("ab", marks=pytest.mark.services)])
def test_live_job_is_recognised(releases, nodes):
    site, owner, visitor = releases
    trainer = owner.start(1, nodes, TRAIN)
    trainer[0].until_printed("ready")
    outdated_s = time.monotonic() + SILENT_S  # then its first signs no longer count
    visitor.login("wait", site.store / "step_2")
    assert "is running" in visitor.login("rollback", site.store / "step_1", status=EXIT_BUSY)

    evaluation = visitor.start(2, "c", "cat latest; await end", "--read-only")
    assert has_mount(trainer)
    evaluation[0].until_printed("step_2")
    time.sleep(max(0, outdated_s - time.monotonic()))
    job = visitor.job()
    assert (job["state"], job["name"][:5], job["unsaved"]) == ("running", "job 1", [])
    finish(site, *trainer, *evaluation)
    assert visitor.job()["state"] == "ended"


def test_history_is_continued_and_reported_by_both(releases):
    site, owner, visitor = releases
    for job, release in enumerate((owner, visitor), 1):
        finish(site, *release.start(job, "a", f"head -c 2M /dev/zero > step_{job}.pt"))
        for reader in owner, visitor:
            (run,) = json.loads(reader.login("report", site.store, "--json"))["runs"]
            assert run["saves"]["count"] == job


def test_killed_job_is_followed(releases):
    site, owner, visitor = releases
    (trainer,) = owner.start(1, "a", TRAIN)
    trainer.until_printed("ready")
    wait_until(lambda: visitor.job()["unsaved"] == [], "the report")
    trainer.kill_all()
    assert visitor.job()["state"] == "unfinished"
    (successor,) = visitor.start(2, "b", "cat latest")
    finish(site, successor)
    assert "on-mount\nstep_2" in successor.output and "silent" not in successor.output
