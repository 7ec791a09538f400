"""The benchmark beside Amazon's connector: its arithmetic, its way into the documents, and a run with little data."""

import json
import subprocess
import sys

import pytest

from mount.bench.report import Row
from tests.benchmarks import page
from tests.benchmarks.like_amazon import cases, traffic
from tests.benchmarks.like_amazon.bucket import STALL_S
from tests.benchmarks.like_amazon.cases import CASES, CONNECTOR, OURS, RATIO
from tests.benchmarks.like_amazon.traffic import Served
from tests.benchmarks.parts import PARTS, Result
from tests.benchmarks.test_page import MACHINE
from tests.support.harness import REPO_ROOT


def test_depth_counts_requests_that_overlap_once():
    periods = (0, 9), (0, 1), (0.5, 2), (1, 3), (3, 4), (5, 6)
    log = [Served("get_object", "a", *period) for period in periods]
    assert [traffic.depth(log, until_s) for until_s in (0, 1, 5, 9)] == [0, 1, 3, 4]


def test_a_save_arrives_with_the_write_of_its_last_key():
    log = [
        Served("put_object", "a", 0, 1, 200),
        Served("upload_part", "b", 0, 2, 200),
        Served("put_object", "b", 2, 3, 412),
    ]
    assert traffic.arrival_s(log, "ab") is None
    log.append(Served("complete_multipart_upload", "b", 3, 4, 200))
    assert traffic.arrival_s(log, "ab") == 4


def test_the_readme_gets_the_ratios_of_the_page():
    ratios = dict(zip(page.AMAZON_ROWS, (1.5, 0.25, 0.125, 2), strict=True))
    ratios[cases.DEPTH.format(CASES["dcp"].row)] = 7
    rows = [Row(name, "s", False, {OURS: [9], RATIO: [ratio]}) for name, ratio in ratios.items()]
    block = "<!-- results: like_amazon -->\n<!-- end -->"
    text = page.fill(block, {"like_amazon": Result(rows, machine=MACHINE)})
    assert list(page.read_table(text, "like_amazon")) == list(page.AMAZON_ROWS)
    readme = " ".join(page.fill_readme(block, text).split())
    for words in ("`dcp.load` takes 1.5 ", "0.25 times if new", "blocks 0.12 ", "needs 2 times"):
        assert words in readme


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.mount
@pytest.mark.services
def test_each_case_runs_with_both_systems():
    part = PARTS["like_amazon"]
    command = [sys.executable, *f"{part.command} {part.tiny} --json".split()[1:]]
    output = subprocess.check_output(command, cwd=REPO_ROOT, timeout=500)
    rows = {row["name"]: row["samples"] for row in json.loads(output)["rows"]}
    assert {*page.AMAZON_ROWS, *(case.row for case in CASES.values())} <= rows.keys()
    for samples in rows.values():
        assert [len(samples[column]) for column in (OURS, CONNECTOR, RATIO)] == [1, 1, 1]
    # The file is one part, and the connector sends a part again only once it knows their usual time.
    assert rows[CASES["stalled"].row][CONNECTOR][0] > STALL_S
