"""A user without root tries ckptfs: `ckptfs bench` on a plain directory, `ckptfs doctor` and the demonstration."""

import contextlib
import json
import os
import subprocess

import pytest

from mount.bench.report import MOUNT
from mount.bench.trial.verdict import BARE, COLD_LOAD, SAVE, START, STORED, SYNCED_SAVE
from tests.mount.run.node.test_containers import MAPPED_ROOT, RUN, UID, account
from tests.support.slow_directory import SlowDirectory

__all__ = ["account"]
pytestmark = pytest.mark.mount
long = pytest.mark.long

BENCH = "env STARTED_FOR=$PWD ckptfs bench . --size-mib 12"
PIDS = "$(grep -lszxF STARTED_FOR=$PWD /proc/[0-9]*/environ | cut -d/ -f3)"  # all that BENCH starts
# prints all that is left, once the processes have ended
LEFT = f'while [ -n "{PIDS}" ]; do sleep .1; done; ls -A; find /dev/shm -type f'
PTY = "SLURM_JOB_ID=7 SLURM_STEP_ID=0 SLURM_NTASKS=2 SLURM_PROCID=0 SLURM_PTY_PORT=1"
AWAIT = 'await() { until grep -qs "$1" ../mnt/err; do sleep .05; done; }\n'


def srun(*tasks_by_node: int, command: str) -> str:
    """Returns lines that start tasks in the background, as $p0, $p1 and so on. Each node has its own memory."""
    nodes = [node for node, count in enumerate(tasks_by_node) for _ in range(count)]
    step = f"SLURM_JOB_ID=7 SLURM_STEP_ID=0 SLURM_STEP_NUM_NODES={len(tasks_by_node)} SLURM_NTASKS={len(nodes)}"
    step += f" SLURM_STEP_TASKS_PER_NODE={','.join(map(str, tasks_by_node))} HOME=$PWD/../mnt"
    step += " CKPTFS_LISTEN=127.0.0.1" * (len(tasks_by_node) > 1)
    return "".join(
        f"env --default-signal=INT {step} SLURM_PROCID={rank} SLURM_NODEID={node} SLURMD_NODENAME=n{node} "
        f"CKPTFS_RUN_DIR=/dev/shm/n{node} {command} >> ../mnt/out 2>> ../mnt/err & p{rank}=$!\n"
        for rank, node in enumerate(nodes)
    )


def statuses(tasks: int) -> str:
    return "set +e; " + "".join(f"wait $p{rank}; echo $?; " for rank in range(tasks))


def samples_of(report):
    return {row["name"]: row["samples"] for row in report["rows"]}


@pytest.mark.parametrize(
    "tasks", [(1,), pytest.param((3,), marks=long), pytest.param((2, 1), marks=long)], ids=str
)
def test_tasks_give_one_report_and_leave_nothing(account, tasks):
    start = srun(*tasks, command=f"{BENCH} --rounds 1 --json")
    output = account.run(f"echo mine > notes; {start}{statuses(sum(tasks))}{LEFT}")
    progress = (account.base / "mnt/err").read_text()
    assert output == "0\n" * sum(tasks) + "notes\n", progress
    assert progress.count("round 1 of 1") == 2
    report = json.loads((account.base / "mnt/out").read_text())
    facts = [report["settings"][key] for key in ("tasks", "nodes", "lane")]
    assert facts == [str(sum(tasks)), str(len(tasks)), "direct"]
    samples = samples_of(report)
    assert list(samples.pop(START)) == [MOUNT]
    assert [(len(row[BARE]), len(row[MOUNT])) for row in samples.values()] == [(1, 1)] * 5
    assert samples[SAVE][MOUNT] < samples[SYNCED_SAVE][MOUNT] < samples[STORED][MOUNT]
    kept_bytes = (12 << 20) * max(tasks) / sum(tasks) * 2 * len(tasks)
    assert kept_bytes < report["memory"]["needed_bytes"] < 1.1 * kept_bytes


@long
def test_stored_saves_and_cold_loads_pass_the_filesystem(account):
    with contextlib.closing(SlowDirectory(account.base / "slow", UID)) as slow:
        slow.limit(8)
        line = f"cd ../slow; {BENCH} --rounds 1 --json 2> /dev/null; {LEFT}"
        samples = samples_of(json.loads(account.run(line)))
    for name in (STORED, COLD_LOAD):  # no machine is faster than the limit
        assert min(samples[name][BARE] + samples[name][MOUNT]) > 1, name


@pytest.mark.parametrize(
    ("tasks", "moment", "kill", "expected"),
    [
        ((1,), "up: with ckptfs", "-INT $p0", "130"),
        pytest.param((1,), "starting", "-HUP $p0", "130", marks=long),
        pytest.param((1,), "2 of", "-KILL $(cat /proc/$p0/task/$p0/children)", "1", marks=long),
        pytest.param((1, 1), "2 of 999: with ", "-TERM $p1", "1 130", marks=long),
        pytest.param((2, 1), "2 of 999: with ", f"-TERM {PIDS}", "130 130 130", marks=long),
    ],
    ids=["ctrl-c", "at the start", "run is killed", "one task", "all processes"],
)
def test_signal_leaves_nothing(account, tasks, moment, kill, expected):
    start = srun(*tasks, command=f"{BENCH} --rounds 999")
    output = account.run(
        f"{AWAIT}{start}await '{moment}'; kill {kill}; {statuses(sum(tasks))}{LEFT}"
    )
    assert output.split() == expected.split(), (account.base / "mnt/err").read_text()


@long
def test_next_benchmark_removes_what_a_killed_one_has_left(account):
    script = f"""{AWAIT}{BENCH} --rounds 999 2> ../mnt/err & await '2 of'; pids={PIDS}
        kill -STOP $pids || true; kill -KILL $pids || true; wait
        find .ckptfs* -exec touch -d yesterday {{}} +; {BENCH} --rounds 1 2> /dev/null; {LEFT}"""
    assert account.run(script).splitlines()[-1].startswith("verdict: ")


@long
@pytest.mark.parametrize("moment", ["", "2 of 999: with ", "2 of 999: without"])
def test_full_filesystem_is_explained(account, moment):
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=40m", "none", account.store], check=True)
    start = srun(2, command=f"{BENCH} --rounds 999")
    fill = "cat /dev/zero >> full 2> /dev/null || true"
    script = f"{fill}; {start}"
    if moment:
        script = (
            f"{start}await '{moment}'; while kill -0 $p0 2> /dev/null; do {fill}; sleep .1; done; "
        )
    try:
        assert account.run(f"{AWAIT}{script}{statuses(2)}{LEFT}") == "1\n1\nfull\n"
    finally:
        subprocess.run(["umount", "--lazy", account.store], check=True)
    assert "needs room for two checkpoints" in (account.base / "mnt/err").read_text()


@long
def test_jobs_in_the_directory_do_not_notice_it(account):
    """One job runs before the benchmark starts, and the next one starts during it."""
    job = f"{AWAIT}echo runs >> ../mnt/err; await '2 of'; echo 1 >> w.pt; stat -fc %T .; ls -A"
    script = f"""{AWAIT}{RUN} --over . -- $JOB & job=$!; await runs
        {BENCH} --rounds 999 2>> ../mnt/err & wait $job; {RUN} --over . -- $JOB; kill $!; wait; {LEFT}"""
    output = account.run(script, job).replace("fuseblk", "fuse")
    assert output == "fuse\nw.pt\n" * 2 + ".ckptfs-tier\nw.pt\n"


@long
def test_node_that_cannot_mount_gets_the_cause(account):
    job = f"mount --bind /dev/null /dev/fuse; {BENCH} --rounds 1"
    output = account.run("unshare -Urm $JOB", job, status=1)
    assert "without a mount" in output and "because" in output
    assert "verdict" not in output and os.listdir(account.store) == []


@long
def test_save_that_exceeds_the_ram_is_not_worth_it(account):
    line = f"CKPTFS_SIZE=64MiB {MAPPED_ROOT} ckptfs bench . --size-mib 80 --rounds 1; {LEFT}"
    output = account.run(line)
    assert "not worth it here: a save does not fit" in output.splitlines()[-1]
    assert "warm-up" not in output and "median" not in output


@long
@pytest.mark.parametrize(("shell", "tasks"), [("sh -m", 1), ("sh", 2)], ids=["typed", "launched"])
def test_command_typed_into_an_interactive_step_runs_alone(account, shell, tasks):
    other = f"SLURM_PROCID=1 {BENCH} --rounds 1 &" * (tasks - 1)
    line = f"export {PTY}; {other} script -qec 'exec {shell} ../job' /dev/null < /dev/null; wait"
    report = "../mnt/out"
    account.run(line, f"{BENCH} --rounds 1 --json > {report}; true")
    assert json.loads((account.store / report).read_text())["settings"]["tasks"] == str(tasks)


@long
def test_mount_of_a_job_is_not_compared_with_itself(account):
    job = f"""mkdir below; ckptfs bench below || echo status $?
        {BENCH} --rounds 1 || echo status $?
        ckptfs bench ../mnt --size-mib 1 --rounds 1"""
    output = account.run(f"{RUN} --over . -- $JOB", job)
    assert output.count("leave out `ckptfs run`, or name a directory outside\nstatus 3") == 2
    assert output.count("verdict: ") == 1


def test_doctor_in_a_job_warns_of_nothing_that_needs_root(account):
    line = f"HOME=$PWD {RUN} --over=~/run -- sh -c 'ckptfs doctor run > run/said'"
    account.run(line)
    lines = (account.store / "run/said").read_text().splitlines()
    warned = {line.split()[1] for line in lines if line.startswith("warn")}
    assert warned <= {"swap", "etcd", "logout"}  # these depend on the machine
    assert "container" not in str(lines)
    assert lines[-1].startswith("verdict: ckptfs works here")


@long
@pytest.mark.parametrize(
    ("variable", "directory", "status"),
    [("", "new", 0), ("", "a/b", 1), ("CKPTFS_SIZE=lots", ".", 1), ("CKPTFS_RUN_DIR=/a/b", ".", 1)],
)
def test_doctor_fails_exactly_if_the_job_would(account, variable, directory, status):
    assert "verdict: " in account.run(f"{variable} ckptfs doctor {directory}", status=status)
    account.run(
        f"{variable} ckptfs run --over {directory} -- grep -q fuse.ckptfs /proc/mounts || exit 1",
        status=status,
    )


@long
def test_doctor_says_how_to_free_the_ram_of_a_killed_job(account):
    job = "head -c 1M /dev/zero > w.pt; echo saved > ../mnt/err; sleep 600"
    script = f"""{AWAIT}STARTED_FOR=$PWD {RUN} --over . -- $JOB & await saved; pids={PIDS}
        kill -STOP $pids || true; kill -KILL $pids || true
        until ckptfs doctor | grep -A1 '^warn *leftovers'; do :; done
        {RUN} --over . -- true; ckptfs doctor | grep '^ok *leftovers'"""
    output = account.run(script, job)
    assert "still use 1.0 MiB of RAM" in output and "repeat that job's `ckptfs run`" in output
    assert (account.store / "w.pt").stat().st_size == 1 << 20


@long
def test_demonstration_resumes_only_with_the_prefix(account):
    line = f"{PTY} CKPTFS_CONFIG=of_my_job.toml ../source/examples/deploy/demo.sh ."
    without, with_prefix = account.run(line).split("2. With")
    assert "cannot load" in without and "resumed from step 200" in with_prefix
    assert os.listdir(account.store) == []
