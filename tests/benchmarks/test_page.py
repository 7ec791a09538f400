"""Writing results into the documents."""

import pytest

from mount.cli.bench.report import MOUNT, SHM, Row
from tests.benchmarks import page
from tests.benchmarks.parts import PARTS, Result
from tests.support.harness import REPO_ROOT

MACHINE = {"cpus": "2 x CPU", "memory": "1 GiB", "kernel": "6.9", "python": "3.11"}
STALL = Result([Row("stall", "s", False, {"ckptfs": [1, 9, 2], "disk": [1234.4]})], machine=MACHINE)


def test_each_part_has_one_place_on_the_page():
    blocks = page.BLOCK.findall((REPO_ROOT / "docs/benchmarks.md").read_text())
    assert sorted(name for _, name, _ in blocks) == sorted([*PARTS, "hardware"])


def test_results_replace_all_old_figures_and_no_prose():
    text = "".join(
        f"prose\n<!-- results: {name} -->\nold\n<!-- end -->\n"
        for name in ("stall", "headlines", "store")
    )
    rows = [Row(name, "s", False, {MOUNT: [2], SHM: [1234.4]}) for _, name, _ in page.HEADLINES]
    results = {"stall": STALL, "passthrough": Result(rows, machine=MACHINE)}
    filled = page.fill(text, results)
    assert "| stall | s | **2** (1 to 9) | 1,234 |" in filled
    assert "reach 2 s, and 1,234 s" in filled
    assert [filled.count(word) for word in ("prose", "old", "Not measured")] == [3, 0, 1]
    assert page.fill(filled, results) == filled


def test_the_readme_names_the_best_rival():
    samples = {"ckptfs": [3], "plain lane": [1], "JuiceFS": [4], "rclone": [2], "s3fs": []}
    race = Result([Row(name, "s", False, samples) for _, name, _ in page.RIVAL_HEADLINES])
    text = page.headlines(dict.fromkeys(("race", "ranks", "zarr"), race))
    assert text.count("| 3.00 s | 2.00 s (rclone) |") == 11


def test_results_of_two_machines_are_refused():
    with pytest.raises(ValueError, match="several machines"):
        page.fill("", {"stall": STALL, "plain": Result([], machine=MACHINE | {"cpus": "other"})})
