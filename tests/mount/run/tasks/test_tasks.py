"""The tasks that a launcher starts on a node share one mount. tests/deploy/platforms/slurm.py has real launchers."""

import itertools
import os
import random
import signal
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from mount.run.meeting import meeting
from mount.run.scheduler.step import find_step, find_tasks
from tests.mount.run.leaving.test_failed_node import READ, RESTART, SLOW_SAVE, TWO_SAVES, is_stored
from tests.mount.run.leaving.test_failed_node import site as site
from tests.mount.run.meeting.test_launchers import LOOPBACK, board_of
from tests.mount.run.node.test_containers import CONTAINER, MAPPED_ROOT, RUN, UID
from tests.mount.run.node.test_containers import account as account
from tests.mount.run.test_alone import SAVE
from tests.support.harness import Mount
from tests.support.waiting import wait_until

LONG = pytest.mark.long
# a layout has the node of each rank
CLUSTER = pytest.param("aab", marks=[pytest.mark.services, LONG])


def srun(layout, rank):
    nodes = sorted(set(layout))
    runs = [(count, len(list(run))) for count, run in itertools.groupby(map(layout.count, nodes))]
    variables = {
        "JOB_ID": 7,
        "STEP_ID": 0,
        "STEP_NUM_NODES": len(nodes),
        "STEP_NUM_TASKS": len(layout),
        "STEP_TASKS_PER_NODE": ",".join(f"{n}(x{times})".replace("(x1)", "") for n, times in runs),
        "NODEID": nodes.index(layout[rank]),
        "PROCID": rank,
    }
    named = {f"SLURM_{name}": value for name, value in variables.items()}
    return named | {"SLURMD_NODENAME": layout[rank], "PMI_SIZE": len(layout), "PMI_RANK": rank}


def open_mpi(layout, rank):
    variables = {"SIZE": len(layout), "RANK": rank, "LOCAL_SIZE": layout.count(layout[rank])}
    return {f"OMPI_COMM_WORLD_{name}": value for name, value in variables.items()}


def mpich(layout, rank):
    return {
        "PMI_SIZE": len(layout),
        "PMI_RANK": rank,
        "MPI_LOCALNRANKS": layout.count(layout[rank]),
    }


def cray(layout, rank):
    node = sorted(set(layout)).index(layout[rank])
    pals = {"APID": "7a", "RANKID": rank, "NODEID": node, "LOCAL_SIZE": layout.count(layout[rank])}
    named = {f"PALS_{name}": value for name, value in pals.items()}
    return named | {"PBS_JOBID": "7.pbs", "PMI_SIZE": len(layout), "PMI_RANK": rank}


def start(site, layout, rank, script, *options, step=0):
    node = layout[rank]
    if node not in site.nodes:
        site.nodes[node] = Mount.prepare()
    options += ("--mountpoint", str(site.nodes[node].path), *LOOPBACK * (len(set(layout)) > 1))
    return site.start(script, *options, node=node, **srun(layout, rank) | {"SLURM_STEP_ID": step})


def start_all(site, layout, scripts, *options, step=0):
    return [
        start(site, layout, rank, scripts[rank], *options, step=step) for rank in range(len(layout))
    ]


def await_clean_end(site):
    wait_until(lambda: not site.leftovers(), "the end of the node processes")
    assert site.is_released()


@pytest.mark.parametrize("launcher", [srun, open_mpi, mpich, cray])
def test_nodes_meet_in_any_distribution_of_tasks(tmp_path, launcher):
    rng = random.Random(1)
    for layout in ["aaaa", "abb", *(rng.choices("abcd", k=rng.randint(2, 9)) for _ in range(4))]:
        steps = {}
        for rank in rng.sample(range(len(layout)), len(layout)):  # any task may be the first
            environ = {name: str(value) for name, value in launcher(layout, rank).items()}
            assert find_tasks(environ)[:2] == (layout.count(layout[rank]), rank)
            steps.setdefault(layout[rank], find_step(environ, layout[rank]))
        if len(steps) == 1:
            assert all(step.nodes == 1 for step in steps.values())
            continue
        with ThreadPoolExecutor(len(steps)) as pool:
            boards = [[board_of(tmp_path)] for _ in steps]
            nodes = list(pool.map(meeting.gather, steps.values(), boards))
        assert [len(node.nodes) for node in nodes] == [len(steps)] * len(steps), layout
        assert sum(node.is_first for node in nodes) == 1, layout


@pytest.mark.mount
def test_mount_outlives_the_task_that_has_started_it(site):
    first = start(site, "aaa", 0, TWO_SAVES + "await never")
    wait_until(lambda: list(first.node.run_dir.glob(".jobs/*.tasks")), "the first task")
    script = f"trap 'echo warned' USR1; await saved; echo ready; await killed; {READ}"
    second = start(site, "aaa", 1, script + SAVE.format(3) + "exit 6")
    third = start(site, "aaa", 2, script)
    for task in (second, third):
        task.until_printed("ready")
    os.kill(third.process.pid, signal.SIGUSR1)
    third.until_printed("warned")
    os.kill(first.process.pid, signal.SIGKILL)
    first.wait()
    site.flag("killed")
    assert (second.wait(), third.succeeds()) == (6, "ready\nwarned\n2\n")
    assert second.output == "ready\n2\n" and is_stored(site, 3)
    await_clean_end(site)


@pytest.mark.mount
@pytest.mark.parametrize("layout", [pytest.param("aa", marks=LONG), CLUSTER])
def test_failed_task_exits_while_another_hangs_in_a_save(site, layout):
    failed, *others = start_all(site, layout, [TWO_SAVES + "await hangs; exit 9", SLOW_SAVE, ":"])
    assert failed.wait() == 9, failed.output
    assert is_stored(site, 2) and not site.is_released()
    site.flag("continue")
    for task in others:
        task.succeeds()
    assert (site.store / "step_3/w.pt").read_text() == "33"
    await_clean_end(site)


@pytest.mark.mount
def test_failed_task_exits_when_its_save_is_stored(site):
    failed, other = start_all(site, "aa", [TWO_SAVES + "exit 9", "await end; " + READ])
    assert failed.wait() == 9, failed.output
    assert is_stored(site, 2)
    site.flag("end")
    assert other.succeeds() == "2\n"


@LONG
@pytest.mark.mount
@pytest.mark.parametrize("layout", ["aa", CLUSTER])
def test_no_task_exits_before_the_last_save_of_a_preemption(site, layout):
    scripts = [TWO_SAVES + "await never", "trap '' TERM; echo ready; await store/step_3/w.pt"]
    saver = f"trap 'sleep 12; {SAVE.format(3)} exit' TERM; await saved; echo ready; await never"
    tasks = start_all(site, layout, [*scripts[: len(layout) - 1], saver], RESTART)
    for task in tasks[1:]:
        task.until_printed("ready")
    for task in tasks:
        os.kill(task.process.pid, signal.SIGTERM)
    assert tasks[0].wait() == 128 + signal.SIGTERM and is_stored(site, 3)
    for task in tasks[1:]:
        task.succeeds()
    await_clean_end(site)


@LONG
@pytest.mark.mount
@pytest.mark.parametrize("layout", ["aa", CLUSTER])
@pytest.mark.parametrize("ending", ["KILL", "TERM", "--kill-on-bad-exit"])
def test_tasks_resume_from_ram_after_one_has_failed(site, layout, ending):
    """The launcher answers the exit with a signal, unless ckptfs stops the other commands itself."""
    options = [RESTART, *[ending] * ending.startswith("-")]
    failed, *others = start_all(site, layout, [TWO_SAVES + "exit 9", *["await no"] * 2], *options)
    assert failed.wait() == 9, failed.output
    for task in others:
        if ending == "KILL":
            task.kill_all()
        elif ending == "TERM":
            os.kill(task.process.pid, signal.SIGTERM)
    assert all(task.wait() for task in others) and not is_stored(site, 2)
    tasks = start_all(site, layout, [READ] * 3, step=1)
    assert all("2" in task.succeeds().splitlines() for task in tasks)
    assert "warm start" in "".join(task.whole_output for task in tasks)
    await_clean_end(site)


@LONG
@pytest.mark.mount
def test_mount_waits_for_a_late_task(site):
    site.config.write_text('[[rules]]\npath = "**"\npersist = "never"\n')
    first = start(site, "aa", 1, SAVE.format(2) + "echo done")
    first.until_printed("done")
    assert start(site, "aa", 0, READ).succeeds().startswith("2\n")
    first.succeeds()


@LONG
@pytest.mark.mount
@pytest.mark.parametrize("victim", ["tasks", "node process"])
def test_files_are_uploaded_after_sigkill(site, victim):
    tasks = start_all(site, "aa", [TWO_SAVES + "await never", "await saved; echo ready; await no"])
    tasks[1].until_printed("ready")
    pids = [task.process.pid for task in tasks]
    if victim != "tasks":
        pids = [pid for pid in tasks[0].node.pids() if is_node_process(pid)]
    for pid in pids:
        os.kill(pid, signal.SIGKILL)
    assert all(task.wait() for task in tasks)
    wait_until(lambda: is_stored(site, 2) and not tasks[0].node.pids(), "the upload")


def is_node_process(pid):
    try:
        return Path(f"/proc/{pid}/cmdline").read_bytes().startswith(b"ckptfs-node")
    except OSError:
        return False


@LONG
@pytest.mark.mount
def test_failures_of_ckptfs_reach_all_tasks(site):
    site.nodes["a"] = Mount.prepare()
    (obstacle := site.nodes["a"].path / "file").touch()
    tasks = start_all(site, "aa", ["echo started"] * 2)
    assert [task.wait() for task in tasks] == [1, 1]
    assert "not empty" in tasks[0].output and not tasks[1].output
    obstacle.unlink()
    scripts = ['mv "$SHARED/store" "$SHARED/away"; ' + SAVE.format(1), ":"]
    tasks = [
        site.start(script, CKPTFS_UMOUNT_DRAIN_S=0.5, **srun("aa", rank))
        for rank, script in enumerate(scripts)
    ]
    assert [task.wait() for task in tasks] == [6, 6]


@LONG
@pytest.mark.mount
def test_tasks_all_follow_a_job_without_a_mount(account):
    second = f"""for rank in 0 1; do
        SLURM_JOB_ID=8 SLURM_STEP_ID=0 SLURM_NTASKS=2 SLURM_PROCID=$rank {RUN} --over . -- $JOB & done"""
    first = "sh -c 'touch ../mnt/runs; until [ -e ../mnt/end ]; do sleep 0.1; done'"
    line = f"""SLURM_JOB_ID=7 SLURM_JOB_NUM_NODES=2 {RUN} --over . -- {first} &
        until [ -e ../mnt/runs ]; do sleep 0.1; done; ({second}; wait); touch ../mnt/end; wait"""
    output = account.run(line, "echo device $(stat -c %d .)")
    assert output.splitlines().count(f"device {account.store.stat().st_dev}") == 2, output


FACTS = """cd "$CKPTFS_DIR"; echo $PMI_RANK > rank_$PMI_RANK.pt
until [ -s rank_0.pt -a -s rank_1.pt ]; do sleep 0.05; done
cores() { python3 -c "import os; print(*sorted(os.sched_getaffinity($1)), sep=',')"; }
worker=$(grep -Po 'worker_pid": *\\K[0-9]+' /dev/shm/ckptfs-*/job-*/state.json)
echo $(id -u) $(stat -fc %t .) $(cores 0) $(cores $worker) $(grep CapPrm /proc/self/status) \\
    $(readlink /proc/self/ns/user) >&7
"""


@pytest.mark.mount
@pytest.mark.parametrize(
    ("around_all", "around_each", "option"),
    [
        pytest.param(CONTAINER, "", "--over", id="one container"),
        pytest.param("", "", "--over", id="host", marks=LONG),
        pytest.param("", "", "--mountpoint ../mnt --durable", id="fusermount", marks=LONG),
        pytest.param(MAPPED_ROOT, "", "--over", id="mapped root", marks=LONG),
        pytest.param("", CONTAINER, "--over", id="a container each", marks=LONG),
        pytest.param(
            "", MAPPED_ROOT, "--mountpoint ../mnt --durable", id="a root each", marks=LONG
        ),
    ],
)
def test_each_task_keeps_its_cores_and_descriptors(account, around_all, around_each, option):
    cores = min(os.sched_getaffinity(0)), max(os.sched_getaffinity(0))
    os.chown(account.base / "other", UID, UID)
    run = f'{around_each} {RUN} --config /dev/stdin {option} "$PWD" -- $JOB'
    tasks = "".join(
        f": | PMI_RANK={rank} taskset -c {core} {run} 7> ../other/{rank} & "
        for rank, core in enumerate(cores)
    )
    line = (
        f"PMI_SIZE=2 MPI_LOCALNRANKS=2 {around_all} sh -c '{tasks} wait'; find /dev/shm ! -type d"
    )
    output = account.run(line, FACTS)
    assert "a container of its own" in output if around_each else not output, output
    facts = [(account.base / f"other/{rank}").read_text().split() for rank in (0, 1)]
    uid, fuse = 0 if MAPPED_ROOT in (around_all, around_each) else UID, "65735546"
    for words, core in zip(facts, cores, strict=True):
        assert words[:3] == [str(uid), fuse, str(core)]
        assert set(map(int, words[3].split(","))) >= set(cores), "cores of the worker"
        assert not (uid and int(words[5], 16)), "capabilities"
    assert (facts[0][6] == facts[1][6]) == (not around_each), "user namespaces"
    assert sorted(path.name for path in account.store.glob("*.pt")) == ["rank_0.pt", "rank_1.pt"]
