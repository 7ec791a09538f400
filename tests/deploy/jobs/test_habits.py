"""Habits of batch scripts that work in a bare directory must also work under `--over`."""

from __future__ import annotations

import itertools
import time

import pytest

from tests.deploy.jobs.test_directory_is_truth import bare, start_all, start_on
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
