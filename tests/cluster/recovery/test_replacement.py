"""A node that replaces a dead one fetches its part of the newest checkpoint, and no other node does."""

import re

import pytest

from tests.cluster.recovery.jobs import (
    DECLARED,
    JOBS,
    SIZE,
    resume_all,
    save_all,
    wait,
    weights,
    write,
)
from tests.support.scrape import Scrape
from tests.support.waiting import wait_until

REPORT = re.compile(r"replacing node (\w+): fetched (\d+) of its (\d+) ")


def reports(mount):
    return [(node, int(got), int(of)) for node, got, of in REPORT.findall(mount.log(100_000))]


def wait_for_report(mount):
    return wait_until(lambda: reports(mount), "the end of the fetch")


def fetched_bytes(mount):
    return Scrape.of(mount).value("ckptfs_fetched_bytes_total")


@pytest.mark.timed
@pytest.mark.long
def test_the_replacement_fetches_the_part_that_came_back(nodes):
    nodes.settings += DECLARED
    first, second, third = map(nodes.add, "abc")
    for step in (1, 2):
        save_all([third, second], step)
        wait(first, "replicated")
    save_all([third, second], 3, finishes=False)
    third.kill_supervisor()
    new = nodes.add("d")
    assert wait_for_report(new) == [("c", len(JOBS), len(JOBS))]
    joined = nodes.add("e")
    assert resume_all([new, second]) == {2}

    # a whole checkpoint does not delay the mount, so this node usually learns of the loss later
    save_all([new, second], 4)
    wait(first, "replicated")
    second.kill_supervisor()
    assert wait_for_report(nodes.add("f")) == [("b", len(JOBS), len(JOBS))]
    assert reports(first) == reports(joined) == []


@pytest.mark.timed
def test_the_replacement_fetches_only_its_part_and_what_fits(nodes, store):
    nodes.options = ("--durable", f"file://{store}", "--replicas", "0")
    first, second = map(nodes.add, "ab")
    sizes = {"small_1.pt": SIZE, "large_1.pt": 62 << 20}  # it would take the reserve
    for step in (1, 2):
        write(first.path / f"run/step_{step}/small_0.pt", weights(step, 0))
        for name, size in sizes.items():
            write(second.path / f"run/step_{step}/{name}", weights(step, 1, size))
        wait(first)
    second.kill_supervisor()
    new = nodes.add("b", "--metrics", "127.0.0.1:0", size="64MiB")
    assert wait_for_report(new) == [("b", 1, 2)]
    assert fetched_bytes(new) == SIZE
    assert (new.path / "run/step_2/small_1.pt").read_bytes() == weights(2, 1)
    assert fetched_bytes(new) == SIZE
