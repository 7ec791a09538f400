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
DIRECTLY = "running on the bare directory"


def srun(
    site: JobSite, job: int, nodes: str, script: str, *, step: int = 0, allocated: int = 0
) -> list[Task]:
    allocated = allocated or len(nodes)
    return [
        site.start(
            f"{TOOLS}{WHERE}; {script}",
            *("--mountpoint", str(site.store), *("--listen", "127.0.0.1") * (allocated > 1)),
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


def start_notes(site: JobSite) -> str:
    return "".join(note.read_text() for note in site.store.glob("*/start.*[0-9a-f]"))


def finish(site: JobSite, *tasks: Task) -> None:
    site.flag("end")
    for task in tasks:
        task.succeeds()
    assert not [*site.store.glob(".ckptfs-tier/start.*"), *site.store.glob(".ckptfs-tier/bare.*")]


@pytest.mark.parametrize("nodes", ["a a b", pytest.param("ab ba cd", marks=[long, with_etcd])])
def test_one_job_of_an_array_mounts_and_all_run(site, nodes):
    script = "mkdir $SLURM_JOB_ID-$SLURM_PROCID; cd $SLURM_JOB_ID-$SLURM_PROCID; save 1; await end"
    jobs = [srun(site, job, names, script) for job, names in enumerate(nodes.split(), 1)]
    assert sorted(map(has_mount, jobs)) == [False, False, True]
    finish(site, *site.tasks)
    assert "".join(task.output for task in site.tasks).count(DIRECTLY) == 2
    assert len(list(site.store.glob("*/step_1/model.data"))) == len(site.tasks)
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


@long
def test_evaluation_starts_when_its_checkpoint_is_stored(site):
    site.config.write_text(HOURLY)
    script = "save 1; ckptfs persist .; ckptfs wait .; save 2; exec 5> open.log; echo ready"
    (trainer,) = srun(site, 1, "a", f"{script}; await go; ckptfs persist .; await end")
    trainer.until_printed("ready")
    (evaluation,) = srun(site, 2, "b", "cat latest")
    wait_until(lambda: "changes left" in evaluation.whole_output, "the progress")
    site.flag("go")
    assert evaluation.succeeds().endswith("the speed\non-bare\nstep_2")
    finish(site, trainer)


def test_suspended_job_goes_on(site):
    (task,) = srun(site, 1, "a", "sleep 0.3; echo ready; await end")
    task.until_printed("ready")
    os.kill(task.process.pid, signal.SIGSTOP)
    time.sleep(1.2 * WATCH_S)
    os.kill(task.process.pid, signal.SIGCONT)
    finish(site, task)


@long
def test_job_stays_bare_while_one_of_its_steps_is(site):
    owner = srun(site, 1, "a", "await go")
    assert has_mount(owner)
    first = srun(site, 2, "b", "await end")
    assert not has_mount(first)
    site.flag("go")
    owner[0].succeeds()
    (second,) = srun(site, 2, "c", "exit 3", step=1)
    assert (has_mount([second]), second.wait()) == (False, 3)
    finish(site, *first)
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
def test_owner_undoes_nothing_of_a_bare_job(site, run):
    """The owner's writer dies inside a save, and then its node. The bare job is inside a save all the time."""
    torn = "mkdir step_3; sh -c 'exec > step_3/model.data; yes | head -c 999; kill -9 $$' || true"
    seen = f"until [ -e {run}/step_13/model.data ]; do sleep 0.2; done; look > /dev/null"
    script = f"save 1; save 2; ckptfs wait .; echo ready; {seen}; {torn}; sleep 5; ckptfs wait ."
    (owner,) = srun(site, 1, "a", f"{script}; echo done; await never")
    owner.until_printed("ready")
    script = (
        f"mkdir -p {run}; cd {run}; save 11; save 12; mkdir step_13; cp step_12/model.data step_13"
    )
    (other,) = srun(site, 2, "b", f"{script}; echo ready; await end")
    other.until_printed("ready")
    look = f"cd {run}; cksum step_1?/*; cat latest"
    expected = bare(site.store, look)
    owner.until_printed("done\n")
    assert bare(site.store, look) == expected
    owner.kill_all()
    for job, node in enumerate("ac", 3):
        assert expected in srun(site, job, node, look)[0].succeeds()
        assert bare(site.store, look) == expected
    finish(site, other)


def test_batch_script_of_several_nodes_gets_no_mount(site):
    task = site.start(WHERE, "--mountpoint", str(site.store), SLURM_JOB_ID=1, SLURM_JOB_NUM_NODES=3)
    assert task.succeeds().endswith("only this node uses the directory\non-bare\n")


@pytest.mark.parametrize("nodes", ["a", pytest.param("ab", marks=[long, with_etcd])])
def test_job_is_told_of_a_rank_outside_the_mount(site, nodes):
    script = f"""[ $SLURMD_NODENAME = {nodes[-1]} ] || exit 0
        mkdir -p whole tmp/model; echo 0 | tee whole/rank_0.pt > tmp/model/rank_0.pt; mv whole step_1
        echo ready; await end; mv tmp step_2"""
    tasks = srun(site, 1, nodes, script)
    tasks[-1].until_printed("ready")
    bare(site.store, "mkdir -p tmp/model; echo 1 > tmp/model/rank_1.pt")
    finish(site, *tasks)
    assert tasks[-1].output.count("conflict: ") == 1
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
