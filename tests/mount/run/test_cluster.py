"""`ckptfs run` on several nodes, with the variables of Slurm. tests/deploy/platforms/slurm.py runs Slurm itself."""

import json
import os
import random
import signal
import stat
import sys

import pytest

from mount.config.settings import ConfigError
from mount.run.scheduler.step import JobStep, find_step, find_tasks
from tests.mount.run.test_alone import HOURLY, SAVE
from tests.support.waiting import wait_until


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
