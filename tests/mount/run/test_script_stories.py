"""Batch scripts with several steps or jobs, which work without `ckptfs run`."""

import os
import time
from functools import partial

import pytest

from tests.mount.run.claiming.test_other_jobs import (
    WHERE,
    finish,
    has_mount,
    srun,
    with_etcd,
)
from tests.mount.run.restart.test_warm_start import kill
from tests.mount.run.tasks.test_tasks import start_all
from tests.mount.run.test_alone import HOURLY
from tests.mount.run.test_directory_is_truth import TOOLS
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.mount, pytest.mark.long]


def known(reason):
    return pytest.mark.xfail(strict=True, raises=AssertionError, reason=reason)


@with_etcd
@pytest.mark.parametrize(("before", "after"), [(3, 1), (1, 3)])
def test_step_resumes_from_ram_in_a_job_of_another_size(site, before, after):
    site.config.write_text(HOURLY)
    script = "save 1; ckptfs persist .; ckptfs wait .; save 2; echo ready; await never"
    srun(site, 1, "a", script, allocated=before)[0].until_printed("ready")
    kill(site.tasks)
    (task,) = srun(site, 2, "a", "cat latest", allocated=after)
    assert "on-mount\nstep_2" in task.succeeds(), task.whole_output


@with_etcd
def test_step_with_a_monitor_ends_before_the_others(site):
    monitor = "{ echo 97%; exec sleep 600; } > gpu.txt &"
    trainer = srun(site, 1, "a", "save 1; await end", allocated=2)
    assert has_mount(trainer)
    script = f"{monitor} mkdir eval; echo 1 > eval/scores.json; echo 1 > eval/scores.csv"
    srun(site, 1, "b", script, step=1, allocated=2)[0].succeeds()
    assert len(list(site.store.glob("eval/scores.*"))) == 2
    finish(site, *trainer)
    assert (site.store / "gpu.txt").read_text() == "97%\n"


def in_batch_script(site, script):
    options = "--mountpoint", str(site.store)
    return site.start(f"{TOOLS}{WHERE}; {script}", *options, SLURM_JOB_ID=1, SLURM_JOB_NUM_NODES=3)


def test_first_job_without_a_mount_can_ask_for_its_checkpoints(site):
    task = in_batch_script(site, "ckptfs latest . || echo none: $?; save 1; ckptfs wait step_1")
    assert "none: 1" in task.succeeds()


def test_job_without_a_mount_can_call_persist(site):
    in_batch_script(site, "save 1; ckptfs persist step_1").succeeds()


def test_login_node_waits_for_the_file_of_a_job_without_a_mount(site):
    srun(site, 2, "a", "echo 1 > stored")[0].succeeds()
    script = """exec 5> weights; echo half >&5; unset CKPTFS_DIR; ckptfs status "$PWD"
        ckptfs wait stored --timeout 0 && echo confirmed; ckptfs wait weights --timeout 0 || echo pending"""
    output = in_batch_script(site, script).succeeds()
    assert {"confirmed", "pending"} <= {*output.splitlines()} and "is running without" in output


def test_wait_sees_the_open_file_of_a_job_without_a_mount(site):
    srun(site, 2, "a", "true")[0].succeeds()
    script = "exec 5> weights; echo half >&5; ckptfs wait weights --timeout 0 || echo pending"
    assert "pending" in in_batch_script(site, script).succeeds()


def test_task_that_waits_for_the_others_says_so(site):
    first, _ = start_all(site, "aa", ["true", "await end"])
    wait_until(lambda: "waiting for the other tasks" in first.whole_output, "the notice")
    finish(site, *site.tasks)


@known("the tasks of a node end each `ckptfs run` together")
def test_first_task_prepares_with_a_run_of_its_own(site):
    _, other = start_all(site, "aa", ["echo prepared", "echo ready; await end"])
    other.until_printed("ready")
    site.tasks[0].until_printed("prepared")
    time.sleep(10)
    has_exited = site.tasks[0].process.poll() is not None
    finish(site, *site.tasks)
    assert has_exited


@known("steps share a mount only as different nodes of a cluster")
@pytest.mark.parametrize("node", "ab")
def test_two_steps_run_together_without_etcd(site, node):
    (etcd := site.home / "etcd").write_text("#!/bin/sh\nexit 1\n")
    etcd.chmod(0o755)
    job = {"SLURM_JOB_ID": 1, "SLURM_JOB_CPUS_PER_NODE": "4(x2)"}
    job["PATH"] = f"{site.home}:{os.environ['PATH']}"
    start = partial(site.start, "echo ready; await end", "--mountpoint", str(site.store), **job)
    start(SLURM_STEP_ID=0).until_printed("ready")
    second = start(SLURM_STEP_ID=1, node=node)
    wait_until(lambda: second.output, "the first line")
    output = second.output
    site.flag("end")
    for task in site.tasks:
        task.wait()
    assert output == "ready\n"
