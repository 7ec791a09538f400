"""Several jobs and steps use one covered directory."""

import json
import os
import signal
import time

import pytest

from mount.run.running import WATCH_S
from tests.mount.run.lib import JobSite, Task
from tests.mount.run.restart.test_warm_start import kill
from tests.mount.run.test_alone import HOURLY
from tests.mount.run.test_directory_is_truth import TOOLS, bare
from tests.support.waiting import wait_until

pytestmark = pytest.mark.mount
long, with_etcd = pytest.mark.long, pytest.mark.services

WHERE = 'cd "$CKPTFS_DIR"; if mountpoint -q .; then echo on-mount; else echo on-bare; fi'
DIRECTLY, QUEUED = "running on the bare directory", "would share no locks"
CLAIM = """for task in 1 2 3; do
    if mkdir $task 2> /dev/null; then echo won mkdir $task; fi
    if (set -C; : > $task.claim) 2> /dev/null; then echo won create $task; fi; done"""


def srun(
    site: JobSite,
    job: int,
    nodes: str,
    script: str,
    *options: str,
    step: int = 0,
    allocated: int = 0,
) -> list[Task]:
    allocated = allocated or len(nodes)
    return [
        site.start(
            f"{TOOLS}{WHERE}; {script}",
            *("--mountpoint", str(site.store), *("--listen", "127.0.0.1") * (allocated > 1)),
            *options,
            node=node,
            SLURM_JOB_ID=job,
            SLURM_JOB_NUM_NODES=allocated,
            SLURM_JOB_CPUS_PER_NODE=f"4(x{allocated})",
            SLURM_STEP_ID=step,
            SLURM_STEP_NUM_NODES=len(nodes),
            SLURM_PROCID=rank,
            SLURMD_NODENAME=node,
        )
        for rank, node in enumerate(nodes)
    ]


def has_mount(tasks: list[Task]) -> bool:
    """Waits for the commands, which must all see the same."""
    for task in tasks:
        task.until_printed("on-")
    (answer,) = {"on-mount" in task.output for task in tasks}
    return answer


def until_queued(*jobs: list[Task], count: int = 1) -> None:
    wait_until(lambda: sum(QUEUED in job[0].whole_output for job in jobs) == count, "the notice")


def without_mount(site: JobSite, job: int, script: str) -> Task:
    """Starts the batch script of a job with several nodes."""
    script = f"{TOOLS}{WHERE}; {script}"
    return site.start(
        script, "--mountpoint", str(site.store), SLURM_JOB_ID=job, SLURM_JOB_NUM_NODES=3
    )


def start_notes(site: JobSite) -> str:
    return "".join(note.read_text() for note in site.store.glob("*/start.*[0-9a-f]"))


def finish(site: JobSite, *tasks: Task) -> None:
    site.flag("end")
    for task in tasks:
        task.succeeds()
    assert not [*site.store.glob(".ckptfs-tier/start.*"), *site.store.glob(".ckptfs-tier/bare.*")]


@pytest.mark.parametrize("nodes", ["a a b", pytest.param("ab ba cd", marks=[long, with_etcd])])
def test_jobs_of_an_array_take_turns_and_claim_once(site, nodes):
    script = f"{CLAIM}; await end"
    jobs = [srun(site, job, names, script) for job, names in enumerate(nodes.split(), 1)]
    until_queued(*jobs, count=2)
    assert sum("on-" in job[0].output for job in jobs) <= 1
    finish(site, *site.tasks)
    assert all(map(has_mount, jobs))
    wins = [line for task in site.tasks for line in task.output.splitlines() if "won " in line]
    assert len(wins) == len(set(wins)) == 6
    assert site.leftovers() == []


@long
@pytest.mark.parametrize("node", "ab")
def test_chained_job_waits_for_the_last_save(site, node):
    script = "trap 'await go; save 2; exit' USR1; save 1; echo ready; await never"
    (first,) = srun(site, 1, "a", script)
    first.until_printed("ready")
    os.kill(first.process.pid, signal.SIGUSR1)
    (second,) = srun(site, 2, node, "cat latest")
    wait_until(lambda: "after its signal" in second.whole_output, "the notice")
    site.flag("go")
    finish(site, first, second)
    assert "on-mount\nstep_2" in second.output


@pytest.mark.parametrize("node", ["a", pytest.param("b", marks=long)])
def test_evaluation_that_only_reads_runs_beside_the_job(site, node):
    (trainer,) = srun(site, 1, "a", "save 1; ckptfs wait .; echo ready; await end; save 2")
    trainer.until_printed("ready")
    (evaluation,) = srun(site, 2, node, "cat latest; echo; mkdir claim || true", "--read-only")
    assert "on-mount\nstep_1\n" in evaluation.succeeds() and "Read-only" in evaluation.output
    finish(site, trainer)
    assert bare(site.store, "ls").split() == ["latest", "step_1", "step_2"]


@long
def test_signal_ends_the_wait_for_another_job(site):
    owner = srun(site, 1, "a", "await end")
    assert has_mount(owner)
    until_queued(second := srun(site, 2, "b", "true"))
    os.kill(second[0].process.pid, signal.SIGTERM)
    assert second[0].wait() == 128 + signal.SIGTERM and "on-" not in second[0].output
    finish(site, *owner)


def test_suspended_job_goes_on(site):
    (task,) = srun(site, 1, "a", "sleep 0.3; echo ready; await end")
    task.until_printed("ready")
    os.kill(task.process.pid, signal.SIGSTOP)
    time.sleep(1.2 * WATCH_S)
    os.kill(task.process.pid, signal.SIGCONT)
    finish(site, task)


@long
def test_job_that_wants_no_mount_waits_for_one(site):
    owner = srun(site, 1, "a", "save 1; await end")
    assert has_mount(owner)
    until_queued([second := without_mount(site, 2, "cat latest")])
    finish(site, *owner, second)
    assert second.output.endswith("on-bare\nstep_1")


@long
def test_jobs_and_steps_follow_one_without_a_mount(site):
    first = without_mount(site, 1, "exec 5> lock; flock 5; echo ready; await end")
    first.until_printed("ready")
    for job in (1, 2):
        (other,) = srun(site, job, "b", "flock -n -E 3 lock true", step=1)
        assert (has_mount([other]), other.wait(), other.output.count(DIRECTLY)) == (False, 3, 1)
    uncovered = site.start("true", node="c", SLURM_JOB_ID=3)
    assert uncovered.wait() == 1 and QUEUED in uncovered.output
    finish(site, first)
    site.start("true", node="c", SLURM_JOB_ID=3).succeeds()
    assert "on-mount" in srun(site, 2, "b", "true", step=2)[0].succeeds()


@long
@with_etcd
def test_steps_of_a_job_share_a_cluster_and_end_alone(site):
    trainer = srun(site, 1, "a", "save 1; echo ready; await end; save 2", allocated=3)
    trainer[0].until_printed("ready")
    for step, nodes in enumerate(["b", "bc"], 1):
        script = "cp latest seen-$SLURM_STEP_ID-$SLURM_PROCID"
        for task in srun(site, 1, nodes, script, step=step, allocated=3):
            assert "on-mount" in task.succeeds()
    assert bare(site.store, "cat seen-*") == "step_1" * 3
    last = srun(site, 1, "c", "await last; cat latest; save 3", step=3, allocated=3)
    assert has_mount(last)
    site.flag("end")
    trainer[0].succeeds()
    site.flag("last")
    finish(site, *last)
    assert "on-mount\nstep_2" in last[0].output
    assert (site.store / "latest").read_text() == "step_3"
    assert site.is_released() and site.leftovers() == []


@long
@with_etcd
@pytest.mark.timed
@pytest.mark.parametrize("is_unseen", [True, False])
def test_killed_step_does_not_stop_the_other(site, is_unseen):
    trainer = srun(site, 1, "a", "await end; save 1", allocated=2)
    assert has_mount(trainer)
    other = srun(site, 1, "b", "await never", step=1, allocated=2)
    if is_unseen:
        wait_until(lambda: list(site.board.glob("admitted.*")), "the admission")
        os.kill(trainer[0].process.pid, signal.SIGSTOP)
    assert has_mount(other)
    (agent,) = trainer[0].node.run_dir.glob("job-*/agent.json")
    wait_until(lambda: len(json.loads(agent.read_text())["members"]) == 2, "two members")
    other[0].kill_all()
    os.kill(trainer[0].process.pid, signal.SIGCONT)
    wait_until(lambda: len(json.loads(agent.read_text())["members"]) == 1, "the new quorum")
    site.flag("end")
    trainer[0].succeeds()
    assert (site.store / "latest").read_text() == "step_1"


@long
@pytest.mark.parametrize("run", ["other", "."])
def test_owner_undoes_nothing_of_a_job_without_ckptfs(site, run):
    """The owner's writer dies inside a save, and then its node. The other job is inside a save all the time."""
    torn = "mkdir step_3; sh -c 'exec > step_3/model.data; yes | head -c 999; kill -9 $$' || true"
    seen = f"until [ -e {run}/step_13/model.data ]; do sleep 0.2; done; look > /dev/null"
    script = f"save 1; save 2; ckptfs wait .; echo ready; {seen}; {torn}; sleep 5; ckptfs wait ."
    (owner,) = srun(site, 1, "a", f"{script}; echo done; await never")
    owner.until_printed("ready")
    script = (
        f"mkdir -p {run}; cd {run}; save 11; save 12; mkdir step_13; cp step_12/model.data step_13"
    )
    bare(site.store, script)
    look = f"cd {run}; cksum step_1?/*; cat latest"
    expected = bare(site.store, look)
    owner.until_printed("done\n")
    assert bare(site.store, look) == expected
    owner.kill_all()
    for job, node in enumerate("ac", 3):
        assert expected in srun(site, job, node, look)[0].succeeds()
        assert bare(site.store, look) == expected
    finish(site)


def test_job_below_a_job_without_a_mount_is_refused(site):
    (below := site.store / "sweep").mkdir()
    (first := without_mount(site, 1, "echo ready; await end")).until_printed("ready")
    wait_until(lambda: [*site.store.glob(".ckptfs-tier/bare.*")], "the note")
    options = "--durable", str(below), "--mountpoint", str(below)
    second = site.start("echo started", *options, node="b", SLURM_JOB_ID=2)
    assert second.wait() == 1 and QUEUED in second.output and "started" not in second.output
    finish(site, first)
    site.start("true", *options, node="b", SLURM_JOB_ID=2).succeeds()


@pytest.mark.parametrize(
    ("first", "second"), [("bare below", "mount"), ("mount below", "bare"), ("mount", "bare below")]
)
def test_nested_jobs_never_have_two_views(site, first, second):
    (below := site.store / "sweep").mkdir()

    def start(how, script, job):
        top = str(below if "below" in how else site.store)
        options, nodes = ("--durable", top, "--mountpoint", top), 3 if "bare" in how else 1
        environment = {"SLURM_JOB_ID": job, "SLURM_JOB_NUM_NODES": nodes}
        return site.start(f"{TOOLS}{script}", *options, node="ab"[job - 1], **environment)

    (running := start(first, "echo ready; await end", 1)).until_printed("ready")
    if "bare" in first:
        wait_until(lambda: [*below.glob(".ckptfs-tier/bare.*")], "the note")
    refused = start(second, "echo started", 2)
    assert refused.wait() and "started" not in refused.output
    assert ("would share no locks" if "bare" in first else "overlaps") in refused.output
    finish(site, running)
    start(second, "true", 2).succeeds()


@pytest.mark.parametrize("nodes", ["a", pytest.param("ab", marks=[long, with_etcd])])
def test_update_under_a_lock_outside_the_mount_waits_for_the_store(site, nodes):
    """The next holder of the lock reads the store."""
    bare(site.store, "echo 1 | tee overwritten > replaced")
    script = f"""[ $SLURMD_NODENAME = {nodes[-1]} ] || exit 0
        exec 9> "$SHARED/lock"; flock 9
        n=$(cat overwritten); echo $((n + 1)) > overwritten; echo first; await second
        n=$(cat replaced); echo $((n + 1)) > new; mv new replaced; echo second; await end"""
    tasks = srun(site, 1, nodes, script)
    tasks[-1].until_printed("first")
    assert (site.store / "overwritten").read_text() == "2\n"
    site.flag("second")
    tasks[-1].until_printed("second")
    assert (site.store / "replaced").read_text() == "2\n"
    finish(site, *tasks)


def test_batch_script_of_several_nodes_gets_no_mount(site):
    task = without_mount(site, 1, "true")
    assert task.succeeds().endswith("only this node uses the directory\non-bare\n")
    refused = site.start("echo started", SLURM_JOB_ID=2, SLURM_JOB_NUM_NODES=3)  # without --over
    assert refused.wait() == 1 and "--nodes 1" in refused.output and "started" not in refused.output


@pytest.mark.parametrize("nodes", ["a", pytest.param("ab", marks=[long, with_etcd])])
def test_job_fails_for_a_rank_outside_the_mount(site, nodes):
    script = f"""[ $SLURMD_NODENAME = {nodes[-1]} ] || exit 0
        mkdir -p whole tmp/model; echo 0 | tee whole/rank_0.pt > tmp/model/rank_0.pt; mv whole step_1
        echo ready; await end; mv tmp step_2"""
    tasks = srun(site, 1, nodes, script)
    tasks[-1].until_printed("ready")
    bare(site.store, "mkdir -p tmp/model; echo 1 > tmp/model/rank_1.pt")
    site.flag("end")
    assert [task.wait() for task in tasks][-1] == 6
    assert "whole/" not in tasks[-1].output
    assert "tmp/model/rank_1.pt was written outside the mount" in tasks[-1].output


@long
@with_etcd
@pytest.mark.parametrize("nodes", ["a", "ab"])
def test_steps_for_single_nodes_resume_from_ram(site, nodes):
    site.config.write_text(HOURLY)
    script = "await go; save 1; ckptfs persist .; ckptfs wait .; save 2"
    script += "; ckptfs wait . --until replicated" * (len(nodes) > 1)
    for step, (node, work) in enumerate(zip(nodes, [script, "true"], strict=False)):
        work += "; echo ready; await never"
        assert has_mount(srun(site, 1, node, work, step=step, allocated=3))
    site.flag("go")
    site.tasks[0].until_printed("ready")
    kill(site.tasks)
    assert (site.store / "latest").read_text() == "step_1"
    again = [
        srun(site, 1, node, "cat latest; await end", step=step, allocated=3)[0]
        for step, node in enumerate(nodes, 2)
    ]
    assert has_mount(again)
    finish(site, *again)
    assert all("on-mount\nstep_2" in task.output for task in again)
