"""A node whose command has failed exits without waiting for the others, and takes nothing from them."""

import random
import signal
import sys

import pytest

from mount.login.job import read_job
from mount.protocol.answers import KeptSave, KeptSaves, UnsavedReport
from mount.run.uploading.last_whole_save import LATE_NS, LONG_REST_S, LastUpload
from replicator.writeback.cutting.cut_order import BEING_WRITTEN
from tests.mount.run.test_alone import HOURLY, SAVE
from tests.mount.run.test_cluster import with_etcd
from tests.support.waiting import wait_until

# HOURLY lets only the first of these saves through
TWO_SAVES = (
    SAVE.format(1) + "await store/step_1/w.pt\n" + SAVE.format(2) + 'touch "$SHARED/saved"\n'
)
READ = 'cat "$CKPTFS_DIR/step_2/w.pt"\n'
SLOW_SAVE = f"""await saved; mkdir "$CKPTFS_DIR/step_3"; {sys.executable} -c '
import os, time
os.chdir(os.environ["SHARED"])
with open(os.environ["CKPTFS_DIR"] + "/step_3/w.pt", "wb", 0) as file:
    file.write(b"3")
    open("hangs", "w")
    while not os.path.exists("continue"):
        time.sleep(0.05)
    file.write(b"3")'
"""
RESTART = "--restart-follows"


@pytest.fixture
def site(site):
    site.config.write_text(HOURLY)
    return site


def has_memory(task):
    return bool(list(task.node.run_dir.glob("job-*/index/index.sqlite")))


def is_stored(site, step):
    return (site.store / f"step_{step}/w.pt").exists()


@pytest.mark.long
@with_etcd
def test_first_node_exits_while_the_other_hangs_in_a_save(site):
    site.config.write_text('[[rules]]\npath = "ram"\npersist = "never"\n' + HOURLY)
    scripts = {
        "a": 'echo only > "$CKPTFS_DIR/ram"\n' + TWO_SAVES + "await hangs; exit 9",
        "b": SLOW_SAVE + 'cat "$CKPTFS_DIR/ram"',
    }
    a, b = site.start_step(scripts, "--replicas", "0")
    assert a.wait() == 9, a.output
    assert is_stored(site, 2) and not site.is_released()
    site.flag("continue")
    assert "only" in b.succeeds().splitlines()
    assert (site.store / "step_3/w.pt").read_text() == "33"
    assert site.is_released() and site.leftovers() == []


@pytest.mark.mount
@pytest.mark.parametrize(
    "others", ["", pytest.param("bc", marks=[pytest.mark.services, pytest.mark.long])]
)
def test_upload_is_left_to_the_restart(site, others):
    scripts = {"a": TWO_SAVES + "exit 9"} | dict.fromkeys(others, "await saved; exit 9")
    tasks = site.start_step(scripts, RESTART)
    assert {task.wait() for task in tasks} == {9}
    assert all(map(has_memory, tasks)) and not is_stored(site, 2) and site.is_released()
    line = tasks[0].last_line
    assert (
        "step_2/w.pt" in line
        and f" -w {','.join('a' + others)} ckptfs run " in line
        and line.endswith(" -- true")
    )
    for task in site.start_step(dict.fromkeys(scripts, "true"), RESTART, step=1):
        task.succeeds()
    assert is_stored(site, 2) and site.is_released() and site.leftovers() == []


@with_etcd
@pytest.mark.long
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_launcher_ends_the_step_after_one_exit(site, number):
    scripts = {"a": TWO_SAVES + "exit 9", "b": "await never", "c": "await never"}
    a, *others = site.start_step(scripts, RESTART)
    assert a.wait() == 9, a.output
    for task in others:
        task.signal_all(number) if number == signal.SIGTERM else task.kill_all()
    assert all(task.wait() for task in others)
    for task in site.start_step(dict.fromkeys("cab", READ), step=1):
        assert "2" in task.succeeds().splitlines()
    assert "newest durable" not in "".join(task.whole_output for task in others)


@with_etcd
@pytest.mark.long
def test_preempted_node_waits_for_the_last_save_of_another(site):
    last_save = f"last() {{ sleep 15; {SAVE.format(3)} exit 1; }}; trap last TERM; "
    scripts = {"a": TWO_SAVES + "await never", "b": last_save + "await saved; echo up; await never"}
    a, b = site.start_step(scripts, RESTART)
    b.until_printed("up")
    for task in (a, b):
        task.signal_all(signal.SIGTERM)
    assert a.wait() == 128 + signal.SIGTERM, a.output
    assert is_stored(site, 3)
    assert b.wait() == 1 and site.is_released() and site.leftovers() == []


@with_etcd
@pytest.mark.long
def test_node_without_a_quorum_leaves_the_upload_to_a_new_job(site):
    """Its etcd cannot start again, so the recovery of the quorum fails."""
    a, b = site.start_step({"a": TWO_SAVES + "await dead; exit 9", "b": "await never"})
    wait_until((site.base / "saved").exists, "the save")
    (log := next(a.node.run_dir.rglob("etcd.log"))).unlink()
    log.mkdir()
    b.kill_all()
    site.flag("dead")
    assert a.wait() == 6
    assert "lost its quorum" in a.output and " -- true" in a.output
    job = read_job(site.store)
    assert (job.state, job.losses) == ("unfinished", ["the last job has lost node b"])
    site.start_step({"a": "true"}, step=1)[0].succeeds()
    assert read_job(site.store).state == "ended" and not list(site.store.glob("*/job-exit"))
    assert is_stored(site, 2)


def test_exit_waits_for_uploads_but_not_for_ranks():
    for seed in range(300):
        rng, upload = random.Random(seed), LastUpload(10)
        endless = [
            UnsavedReport("step_3/b.pt", 1, 9, "writing", ""),
            UnsavedReport("step_3/c.pt", 1, 9, "local", BEING_WRITTEN.reason),
            UnsavedReport("latest", 1, 9, "held", "it names step_3/b.pt"),
            output := UnsavedReport("frames", 1, 9, "uploading", "", is_output=True, stored_ns=8),
            UnsavedReport("step_9/a.pt", 1, 2 * LATE_NS, "local", ""),
        ]
        endless = rng.sample(endless, rng.randrange(6))
        later = KeptSave(rng.choice(["best.pt", "eval/a.pt"]), 2 * LATE_NS)
        other = KeptSaves(later.key, later, later, [], whole_ns=later.saved_ns)
        for now_s in range(end_s := rng.randrange(1, 60)):
            if seed % 2:  # a rank overwrites it, so only the keeper knows of its upload
                owed = []
                series = [KeptSaves("a.pt", KeptSave(), KeptSave("a.pt", 1), [], [], 5, 5)]
            else:  # the keeper does not know its name
                owed, series = (
                    [UnsavedReport("a.x", 1, 5, rng.choice(["local", "uploading"]), "")],
                    [],
                )
            assert not upload.is_done(endless + owed, [other, *series], [], now_s), seed
        series = [other, KeptSaves("a.pt", KeptSave(), KeptSave("a.pt", 5), [], whole_ns=5)]
        has_log = output in endless
        end_s += LONG_REST_S * bool(endless)
        assert upload.is_done(endless, series, [], end_s) != has_log, seed
        assert upload.is_done(endless, series, [], end_s + 999) != has_log, seed
        output.stored_ns = 11
        assert upload.is_done(endless, series, [], end_s + 999), seed
        assert not upload.is_stuck


def test_later_save_stands_only_for_files_that_were_uploaded_since():
    upload, later = LastUpload(10), KeptSave("last.pt", 2 * LATE_NS)
    series = [KeptSaves(later.key, later, later, [], whole_ns=later.saved_ns)]
    owed = [UnsavedReport(key, 1, 5, "local", "") for key in ("last.pt", "other.pt")]
    assert not upload.is_done(owed, series, [], 0)
    assert not upload.is_done(owed, series, ["other.pt"], 60)
    assert upload.is_done(owed, series, [], 61)


def test_overwritten_save_does_not_pass_for_stored():
    upload = LastUpload(10)
    series = [KeptSaves("a.pt", KeptSave(), KeptSave("a.pt", 1), [], whole_ns=5)]
    assert not upload.is_done([], series, [], 0)
    assert upload.is_done([], series, [], LONG_REST_S) and upload.is_stuck
