"""Writing results into the documents."""

from mount.cli.bench.report import Row
from tests.benchmarks import page
from tests.benchmarks.parts import PARTS, Result
from tests.support.harness import REPO_ROOT

MACHINE = {"cpus": "2 x CPU", "memory": "1 GiB", "kernel": "6.9", "python": "3.11"}
STALL = Result([Row("stall", "s", False, {"ckptfs": [1, 9, 2], "disk": [1234.4]})], machine=MACHINE)


def test_each_shown_part_has_one_place_on_the_page():
    blocks = page.BLOCK.findall((REPO_ROOT / "docs/benchmarks.md").read_text())
    assert sorted(name for _, name, _ in blocks) == sorted(page.SHOWN)
    assert page.SHOWN.keys() <= PARTS.keys()


def test_a_table_has_only_the_chosen_rows_and_columns():
    samples = {"ckptfs": [1], "arena": [2]}
    rows = [Row(name, "s", False, samples) for name in ("until durable", "CPU time")]
    text = "<!-- results: zarr -->\n<!-- end -->"
    filled = page.fill(text, {"zarr": Result(rows, machine=MACHINE)})
    assert [row.name in filled for row in rows] == [True, False]
    assert "arena" not in filled


def test_results_replace_their_own_figures_and_no_prose():
    text = "".join(
        f"prose\n<!-- results: {name} -->\nold\n<!-- end -->\n"
        for name in ("stall", "rivals", "store")
    )
    filled = page.fill(text, {"stall": STALL})
    assert "| stall | s | **2** (1 to 9) | 1,234 |" in filled
    assert [filled.count(word) for word in ("prose", "old", "2 cores of CPU")] == [3, 2, 1]
    assert page.fill(filled, {"stall": STALL}) == filled


def test_the_readme_names_the_best_rival_for_each_store():
    def result(ours_s):
        samples = {"ckptfs": [ours_s], "JuiceFS": [4], "rclone": [2], "s3fs": []}
        return Result([Row(name, "s", False, samples) for _, name, _ in page.RIVAL_HEADLINES])

    text = page.beside_rivals(
        {
            "kill": result(3),
            "ranks": result(3),
            "kill_limited": result(1),
            "ranks_limited": result(1),
        }
    )
    cells = "| 3.00 s | **2.00 s** (rclone) | **1.00 s** | 2.00 s (rclone) |"
    assert text.count(cells) == 6
