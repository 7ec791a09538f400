"""`ckptfs run` keeps and awaits a file for how it was written, whatever its name."""

import pytest

from tests.mount.run.claiming.test_other_jobs import finish, srun
from tests.mount.run.leftovers.test_leftovers import STORE, in_ram
from tests.mount.run.test_alone import HOURLY
from tests.mount.run.test_directory_is_truth import bare, killed, over
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.mount, pytest.mark.long]

SYNCED = "dd status=none oflag=append conv=notrunc,fsync of={}".format


def test_no_warm_start_goes_on_without_synced_lines(site):
    site.config.write_text(HOURLY)
    first = f"echo 1 > batches.log; save 1; {STORE}; save 2; {STORE}"
    killed(
        site,
        "a",
        f"{first}; save 3; exec 5>> batches.log; echo 2 | {SYNCED('batches.log')}",
        then=f"echo 3 | {SYNCED('batches.log')}; echo 4 >&5",
    )
    bare(site.store, "echo user >> batches.log")
    (task := over(site, "true")).succeeds()
    assert "batches.log has changed in the directory" in task.whole_output


def test_monitor_with_a_large_output_fails_no_job(site):
    monitor = "(exec 5>> samples; seq 400000 >&5; while sleep 0.2; do echo 1 >&5; done) &"
    (task,) = srun(site, 1, "a", f"{monitor} echo ready; await stored")
    wait_until(lambda: bare(site.store, "tail -n1 samples || true") == "1\n", "the upload")
    site.flag("stored")
    assert "samples: killing a background process" in task.succeeds()


def test_later_save_frees_no_file_that_was_continued(site):
    site.config.write_text(HOURLY)
    frames = "frames() { yes frames $1 | head -c 99998 > step_$1/frames.data; echo >> step_$1/frames.data; }"
    saves = "; ".join(f"save {step}; frames {step}; {STORE}" for step in (1, 2))
    killed(site, "a", f"{frames}; {saves}; save 3 shard; frames 3")
    later = "; ".join(f"save {step}; frames {step}; {STORE}" for step in (4, 5))
    srun(site, 9, "b", f"{frames}; {later}")[0].succeeds()
    task = over(site, "await end")
    wait_until(lambda: "shard" not in in_ram(site), "the end of the older save")
    finish(site, task)
    assert in_ram(site) == {"3"}
