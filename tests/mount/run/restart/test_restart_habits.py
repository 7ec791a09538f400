"""Ordinary stories around a restart. A rule delays uploads, in place of a slow store."""

import re
import signal
import subprocess
import sys
import time

import pytest

from tests.mount.run.leftovers.test_leftovers import (
    AT_RISK,
    STORE,
    in_ram,
    other_job,
    printed,
    run_printed,
)
from tests.mount.run.test_alone import HOURLY
from tests.mount.run.test_directory_is_truth import TOOLS, bare, killed, over, start_all
from tests.support import harness
from tests.support.faults import STOPPED_TIMERS

pytestmark = [pytest.mark.mount, pytest.mark.services, pytest.mark.long]
CD = f'{TOOLS}cd "$CKPTFS_DIR"; '
LATEST = "echo resumed $(cat latest)"


@pytest.fixture(autouse=True)
def _slow_store(site):
    site.config.write_text(HOURLY)


def kill_when_ready(task):
    task.until_printed("ready")
    task.kill_all()


def test_upload_job_on_the_wrong_node_costs_no_save(site):
    (task,) = site.start_step({"a": f"{CD}{AT_RISK}; exit 1"}, "--restart-follows")
    assert task.wait() == 1
    (wrong,) = site.start_step({"b": "true"}, step=1)
    wrong.succeeds()
    (again,) = site.start_step({"a": CD + LATEST}, step=2)
    assert "resumed step_3" in again.succeeds()


@pytest.mark.parametrize(("work", "step"), [("cat latest", 3), ("echo 1 > notes", 2)])
def test_only_a_job_that_writes_outdates_the_ram_of_a_cluster(site, work, step):
    options = "--listen", "127.0.0.1", "--restart-follows"
    assert site.start_step({"a": f"{CD}{AT_RISK}; exit 1"}, *options)[0].wait() == 1
    for task in site.start_step({"b": "true", "c": CD + work}, step=1):
        task.succeeds()
    assert f"resumed step_{step}" in site.start_step({"a": CD + LATEST}, step=2)[0].succeeds()


@pytest.mark.parametrize("options", [(), ("--listen", "127.0.0.1")])
@pytest.mark.parametrize("deleted", ["step_1 step_2", "step_1"])
def test_batch_script_chooses_the_checkpoint(site, deleted, options):
    script = f"{AT_RISK}; rm -r {deleted}; exit 1"
    assert over(site, script, "--restart-follows", *options).wait() == 1
    newest = bare(site.store, "cat latest")  # srun ... --resume "$DIR/$(cat $DIR/latest)"
    (task := over(site, f"cksum {site.store}/{newest}/model.data", *options)).succeeds()
    assert ("the command names step_2" if newest in deleted else "warm start") in task.whole_output


def test_cancelled_job_leaves_neither_claim_nor_ram(site):
    task = over(site, f"{AT_RISK}; echo ready; await never", "--restart-follows")
    task.until_printed("ready")
    harness.kill_pid(task.process.pid, signal.SIGTERM)
    task.wait()
    assert bare(site.store, "cat latest") == "step_3"
    assert (site.is_released(), in_ram(site)) == (True, set())


@pytest.mark.parametrize("name", ["samples/250.png", "crash_report.json"])
def test_removing_a_result_costs_no_save(site, name):
    first = f"mkdir samples; save 1; {STORE}; save 2; {STORE}; sleep 3"
    killed(site, "a", f"{first}; echo x > {name}; {STORE}; sleep 3; save 3")
    (site.store / name).unlink()
    assert "resumed step_3" in over(site, LATEST).succeeds()


def test_new_experiment_keeps_the_only_copy_of_the_archived_one(site):
    killed(site, "a", AT_RISK)
    bare(site.base, "mv store archived; mkdir store")
    task = over(site, f"save 1 new; {STORE}; save 2 new; {STORE}; sleep 15")
    words = printed(task)
    task.succeeds()
    assert (subprocess.call(words), "3" in in_ram(site)) == (0, True)


AT_ONCE = "exec 5> last.pt; echo torn >&5"


@pytest.mark.parametrize(
    "torn",
    [
        "(echo torn; await never) | dd bs=5 of=last.pt & until grep -q torn last.pt; do sleep 0.1; done",
        f"{AT_ONCE}; sleep 2",
        AT_ONCE,
    ],
)
def test_rescued_file_is_the_whole_save(site, torn, monkeypatch):
    if torn == AT_ONCE:
        monkeypatch.setenv(STOPPED_TIMERS, "fs.posix.writing.HEIR_POLL_S")
    save = "yes {} | head -c 2000000 > last.pt; ".format
    script = f"{save(1)}{STORE}; {save(2)}{STORE}; {save(3)}sleep 6; "
    kill_when_ready(over(site, f"{script}{torn}; echo ready; await never"))
    site.start('echo 1 > "$CKPTFS_DIR/eval.json"', node="b").succeeds()
    (task := over(site, "true")).succeeds()
    subprocess.check_call(printed(task))
    assert {path.stat().st_size for path in site.store.rglob("last.pt")} == {2000000}


@pytest.mark.parametrize(
    "torn", ["exec 5> last.bin; echo torn >&5;", "{ echo torn; await never; } | cat > last.bin &"]
)
def test_redirected_save_is_undone_after_a_kill(site, torn):
    save = "yes {} | head -c 2000000 > last.bin; ".format
    script = f"{save(1)}{STORE}; {save(2)}{STORE}; sleep 3; {torn} sleep 2"
    kill_when_ready(over(site, f"{script}; echo ready; await never"))
    assert "resumed 2\n" in over(site, "echo resumed $(head -1 last.bin)").succeeds()


def test_printed_upload_keeps_the_commit_rule(site):
    whole = f"mkdir step_1; echo 1 > step_1/w.pt; echo 1 > step_1/meta.json; {STORE}; "
    script = f"{whole}mkdir step_2; echo 2 > step_2/w.pt; rm -r step_1; echo ready; await never"
    kill_when_ready(over(site, script, "--commit", "meta.json"))
    words = printed(other := other_job(site, "a"))
    site.flag("done")
    other.succeeds()
    run_printed(site, words, "a")
    assert (bare(site.store, "ls step_*/*").split(), "--commit" in words) == (
        ["step_1/meta.json", "step_1/w.pt"],
        True,
    )


def test_store_under_another_spelling_is_warm(site):
    (link := site.base / "scratch").symlink_to(site.store)
    assert (
        site.start(f"{CD}{AT_RISK}; exit 1", "--durable", str(link), "--restart-follows").wait()
        == 1
    )
    assert "resumed step_3" in over(site, LATEST).succeeds()


def test_name_with_the_job_id_is_warm(site):
    kill_when_ready(over(site, f"{AT_RISK}; echo ready; await never", "--name", "train-7"))
    assert "resumed step_3" in over(site, LATEST, "--name", "train-8").succeeds()


def test_cluster_is_freed_by_the_printed_command(site):
    def mib():
        return sum(path.lstat().st_blocks for path in node.run_dir.rglob("*")) >> 11

    kill_when_ready(
        over(site, f"save 1; {STORE}; echo ready; await never", "--listen", "127.0.0.1")
    )
    node = site.nodes["a"]
    site.flag("done")
    output = other_job(site, "a").succeeds()
    before = mib()
    if found := re.search(r"ckptfs (umount .* --force)", output):
        subprocess.check_call([f"{sys.prefix}/bin/ckptfs", *found[1].split()], env=node.env)
    after = mib()
    assert max(before, after) < 16, (before, after)


def test_cluster_waits_for_the_elastic_pod_with_the_save(site):
    def pod(node, script):
        options = "--listen", "127.0.0.1", "--restart-follows", "--mountpoint", str(site.store)
        return site.start(CD + script, *options, node=node, PET_NNODES="1:2", PET_RDZV_ID="x")

    assert pod("a", f"{AT_RISK}; exit 1").wait() == 1
    new = pod("b", "await done")
    time.sleep(12)  # the kubelet restarts a failed container after 10 s
    old = pod("a", LATEST)
    old.until_printed("resumed")
    site.flag("done")
    new.succeeds()
    assert "resumed step_3" in old.succeeds()


def test_cluster_brings_back_no_file_of_a_node_that_left(site):
    rest = f"await left; rm -r step_1 step_3; save 4; {STORE}; save 5; exit 1"
    a, b = start_all(
        site,
        {"a": f"{AT_RISK}; exit 1", "b": rest},
        "--mountpoint",
        str(site.store),
        "--restart-follows",
    )
    assert a.wait() == 1
    site.flag("left")
    assert b.wait() == 1
    for task in start_all(site, dict.fromkeys("ab", "echo found * $(cat latest)")):
        assert "found latest step_2 step_4 step_5 step_5" in task.succeeds(), task.whole_output
