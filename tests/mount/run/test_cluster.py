"""`ckptfs run` on several nodes, with the variables of Slurm. tests/deploy/platforms/slurm.py runs Slurm itself."""

import json
import os
import random
import signal
import stat
import sys
import time

import pytest

from fs.safety_times import LEASE_S
from mount.config.settings import ConfigError
from mount.run.scheduler.step import JobStep, find_step, find_tasks
from tests.mount.run.test_alone import HOURLY, SAVE
from tests.support.tiers import mostly_long
from tests.support.waiting import wait_until

VICTIMS = ["one run", "both runs", "one node", "both nodes"]


def with_etcd(test):
    return pytest.mark.mount(pytest.mark.services(test))


@pytest.mark.long
@with_etcd
def test_node_that_ends_early_serves_the_others(site):
    site.config.write_text(HOURLY)
    late = """await ended; cat "$CKPTFS_DIR/step_2/w.pt"; ln -s step_2 "$CKPTFS_DIR/newest" """
    scripts = {"a": SAVE.format(1) + SAVE.format(2), "b": late, "c": "true"}
    a, b, c = site.start_step(scripts, "--replicas", "0")
    wait_until(lambda: len(list(site.board.glob("ended.*"))) == 2, "the end of two commands")
    assert stat.S_IMODE(site.board.stat().st_mode) == 0o700
    assert not list(site.board.glob("invitation.*"))
    site.flag("ended")
    assert (a.wait(), b.succeeds(), c.succeeds()) == (0, "2\n", "")
    assert (site.store / "step_2/w.pt").exists()
    assert os.path.lexists(site.store / "newest")
    assert site.leftovers() == []
    assert json.loads(next(site.store.glob(".ckptfs-tier/owner*")).read_bytes())["released"]


@with_etcd
@pytest.mark.long
def test_requeued_cluster_resumes_after_sigkill(site):
    unfinished = 'exec 3> "$CKPTFS_DIR/open.bin"; echo x >&3; echo ready\n'
    # a shell closes copies of its descriptors, which publishes the file
    code = 'import signal; f = open("torn.pt", "wb", 0); f.write(b" " * 2_000_000); print("torn"); signal.pause()'
    torn = f"""cd "$CKPTFS_DIR"; {sys.executable} -uc '{code}' """
    scripts = {"a": unfinished + torn, "b": SAVE.format(1) + "await never"}
    tasks = site.start_step(scripts)
    tasks[0].until_printed("torn")
    wait_until((site.store / "step_1/w.pt").exists, "the upload")
    for task in tasks:
        task.kill_all()
    read = 'cat "$CKPTFS_DIR/step_1/w.pt"\n'
    scripts = {"b": read + "echo ready > $SHARED/read; await never", "a": "await read; exit 5"}
    b, a = site.start_step(scripts, "--kill-on-bad-exit", restarts=1)
    assert (b.wait(), a.wait()) == (128 + signal.SIGTERM, 5), b.output + a.output
    assert "1" in b.output.splitlines()
    assert "waiting up to" not in b.output
    assert "warm start" in a.whole_output + b.whole_output
    assert (site.store / "torn.pt").read_text() == " " * 2_000_000  # as without ckptfs
    assert site.leftovers() == []
    assert not site.board.exists()


@with_etcd
@pytest.mark.parametrize("next_nodes", mostly_long(["ab", "cd"], "ab"))
@pytest.mark.parametrize("victims", mostly_long(VICTIMS, "one run"))
def test_next_start_follows_a_killed_run_within_two_minutes(site, victims, next_nodes):
    script = SAVE.format(1) + 'ckptfs wait "$CKPTFS_DIR"; echo ready; await never'
    scripts = {"a": script, "b": "echo ready; await never"}
    tasks = site.start_step(scripts, "--kill-on-bad-exit")
    for task in tasks:
        task.until_printed("ready")
    began_s = time.monotonic()
    for task in tasks[: 1 if "one" in victims else 2]:
        if "node" in victims:
            task.kill_all()
        else:
            os.kill(task.process.pid, signal.SIGKILL)
    for task in tasks:
        task.wait()
    read = 'cat "$CKPTFS_DIR/step_1/w.pt"; echo resumed'
    tasks = site.start_step(dict.fromkeys(next_nodes, read), step=1)
    for task in tasks:
        task.until_printed("1\nresumed")
    print(f"the next start took {time.monotonic() - began_s:.0f} s")
    assert time.monotonic() - began_s < 120
    for task in tasks:
        task.succeeds()


@with_etcd
@pytest.mark.long
@pytest.mark.parametrize("trouble", ["worker's crash", "pause"])
def test_node_that_lives_on_stops_no_command(site, trouble):
    script = "echo ready; await end"
    tasks = site.start_step({"a": script, "b": script, "c": script}, "--kill-on-bad-exit")
    for task in tasks:
        task.until_printed("ready")
    if trouble == "pause":
        tasks[1].signal_all(signal.SIGSTOP)
    else:
        (run,) = tasks[1].node.run_dir.glob("job-*")
        tasks[1].node.name = run.name
        tasks[1].node.kill_worker()
    time.sleep(2.5 * LEASE_S)
    tasks[1].signal_all(signal.SIGCONT)
    site.flag("end")
    for task in tasks:
        assert "stopping it here" not in task.succeeds()


@with_etcd
def test_no_command_starts_if_one_node_cannot_mount(site):
    site.board.mkdir(0o700, parents=True)
    key = JobStep("slurm-7", "0", 0, 2, 0, "a").key
    hellos = f"hello.{key}.0.0.a", f"hello.{key}.1.0.b"
    for name in (f"welcome.{key}", "invitation.0", *hellos, "mounted.0.a", "mounted.0.b"):
        (site.board / name).write_text(" ".join(hellos))
    site.start("true", "--help", node="b").succeeds()
    (site.nodes["b"].path / "file").touch()
    a, b = site.start_step({"a": "echo started", "b": "echo started"})
    assert (a.wait(), b.wait()) == (1, 1)
    assert "node b could not start" in a.output
    assert "not empty" in b.output
    assert "started" not in a.output + b.output


@with_etcd
def test_options_of_a_cluster_work_on_one_node(site):
    (task,) = site.start_step({"a": SAVE.format(1)}, "--replicas", "2", "--listen", "127.0.0.1")
    task.succeeds()
    assert (site.store / "step_1/w.pt").exists()
    assert site.leftovers() == []


def test_variables_of_slurm_give_a_step_or_one_error():
    names = """JOB_ID STEP_ID RESTART_COUNT STEP_NUM_NODES STEP_NUM_TASKS NNODES PROCID CLUSTER_NAME""".split()
    values = ["", "0", "1", "2", "2", "2", "-1", "../x", "²", "9" * 5000]
    rng, clusters = random.Random(1), 0
    for _ in range(3000):
        environ = {f"SLURM_{name}": rng.choice(values) for name in rng.sample(names, 6)}
        try:
            step = find_step(environ, "host")
        except ConfigError:
            continue
        assert 0 <= step.rank < step.nodes, environ
        assert "/" not in step.job + step.step + step.node, environ
        clusters += step.nodes > 1
    assert clusters


def test_batch_script_is_alone():
    batch = {"SLURM_JOB_ID": "7", "SLURM_NNODES": "4", "SLURM_NTASKS": "32", "SLURM_PROCID": "0"}
    assert find_step(batch, "h") == JobStep("slurm-7", "batch", 0, 1, 0, "h", idle_nodes=3)
    for special in ("-4", "-5", "-6", "4294967290", "4294967291"):
        assert find_step(batch | {"SLURM_STEP_ID": special}, "h") == find_step(batch, "h")
    assert find_tasks(batch).size == 1
