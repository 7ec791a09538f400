"""Habits of batch scripts that work in a bare directory must also work under `--over`."""

import itertools
import time

import click
import pytest

from mount.run.mounting.covering import require_directory
from tests.mount.run.claiming.test_other_jobs import srun
from tests.mount.run.test_directory_is_truth import bare, start_all, start_on
from tests.support import harness
from tests.support.waiting import PROGRAM_S, wait_until

pytestmark = pytest.mark.mount
long = pytest.mark.long

LOGGERS = {
    "reopens": "for n in $(seq 30); do echo NODE $n >> train.log; sleep 0.1; done",
    "stays open": "exec 5>> train.log; for n in $(seq 30); do echo NODE $n >&5; sleep 0.1; done",
}


@pytest.mark.parametrize(
    ("nodes", "logger", "old_lines"),
    [
        pytest.param(*case, marks=() if case == ("a", "reopens", 1) else long)
        for case in [*itertools.product(["a", "abc"], LOGGERS, [1]), ("a", "stays open", 40_000)]
    ],
)
def test_log_of_slurm_and_of_the_job_keeps_every_line(site, nodes, logger, old_lines):
    log, old, count = site.store / "train.log", ["x" * 999] * old_lines, 0
    log.write_text("\n".join(old) + "\n")
    script = LOGGERS[logger] + "; chmod 640 train.log"
    with open(log, "ab", 0) as output:
        tasks = start_all(site, {node: script.replace("NODE", node) for node in nodes})
        deadline_s = time.monotonic() + PROGRAM_S
        while any(task.process.poll() is None for task in tasks):
            assert time.monotonic() < deadline_s
            output.write(b"slurm %d\n" % (count := count + 1))
            time.sleep(0.005)
    for task in tasks:
        assert "train.log" not in task.succeeds()
    counts = dict.fromkeys(nodes, 30) | {"slurm": count}
    expected = [f"{writer} {n + 1}" for writer in counts for n in range(counts[writer])]
    assert sorted(log.read_text().splitlines(), key=lambda line: line[0]) == expected + old
    assert bare(site.store, "ls -A | grep log; stat -c %a train.log") == "train.log\n640\n"


@long
def test_rewritten_log_is_not_mixed_with_other_lines(site):
    script = "exec 5>> a.log; echo 1 >&5; echo ready; await grown; echo 2 >&5; await mixed"
    (task,) = start_on(site, "a", f"{script}; echo rewritten > a.log")
    log = site.store / "a.log"
    wait_until(lambda: log.exists() and log.read_text(), "the upload")
    bare(site.store, "echo other >> a.log")
    site.flag("grown")
    wait_until(lambda: log.read_text() == "1\nother\n2\n", "the lines of both")
    site.flag("mixed")
    assert "conflict: a.log" in task.succeeds()
    assert bare(site.store, "cat a.log .a.log.conflict-*") == "rewritten\n1\nother\n2\n"


@long
@pytest.mark.parametrize(("nodes", "is_srun"), [("a", True), ("ab", True), ("a", False)])
def test_killed_monitor_fails_a_job_unless_slurm_would_kill_it(site, nodes, is_srun):
    script = """while :; do echo 97%; sleep 0.2; done > gpu_usage.txt 2>&1 &
        tail -f /dev/null > idle.log &
        sleep 600 > /dev/null 2>&1 & echo $! > "$SHARED/other"
        save 1; save 2; echo ready; { sleep 1; echo late; } > late.txt &"""
    script = f"[ $SLURMD_NODENAME = {nodes[-1]} ] || exit 0; {script}" if is_srun else script
    tasks = srun(site, 1, nodes, script) if is_srun else start_on(site, nodes, script)
    assert [task.wait() for task in tasks] == [0 if is_srun else 6] * len(nodes)
    other = int((site.base / "other").read_text())
    assert harness.pid_alive(other)
    harness.kill_pid(other)
    assert "gpu_usage.txt: killing a background process" in tasks[-1].output
    stored = bare(site.store, "head -qn1 gpu_usage.txt late.txt step_2/model.data latest")
    assert stored == "97%\nlate\nmodel 2\nstep_2"


@long
def test_writer_of_weights_in_the_background_is_not_killed(site):
    script = "echo ready; { echo half; sleep 13; echo whole; } > model.pt &"
    (task,) = start_on(site, "a", script)
    assert "killing" not in task.succeeds()
    assert (site.store / "model.pt").read_text() == "half\nwhole\n"


def test_only_the_last_directory_is_created(tmp_path):
    for _ in range(2):
        require_directory(f"{tmp_path}/run/", may_create=True)
    for name, may_create in (("typo/run", True), ("read", False)):
        with pytest.raises(click.UsageError, match="not a directory"):
            require_directory(str(tmp_path / name), may_create=may_create)
    assert [path.name for path in tmp_path.iterdir()] == ["run"]


@long
def test_archive_in_the_background_is_not_cut_off(site):
    script = "echo ready; { head -c 99999 /dev/zero; sleep 13; echo; } > final.tar.gz &"
    (task,) = start_on(site, "a", script)
    assert "killing" not in task.succeeds()
    assert (site.store / "final.tar.gz").stat().st_size == 100_000
