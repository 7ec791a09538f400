"""Writing results into the documents."""

from mount.bench.report import Row
from tests.benchmarks import page
from tests.benchmarks.parts import PARTS, Result
from tests.support.harness import REPO_ROOT

MACHINE = {"cpus": "2 x CPU", "memory": "1 GiB", "kernel": "6.9", "python": "3.11"}
STALL = Result([Row("stall", "s", False, {"ckptfs": [1, 9, 2], "disk": [1234.4]})], machine=MACHINE)


def test_each_table_of_the_page_comes_from_a_part():
    blocks = page.BLOCK.findall("".join((REPO_ROOT / name).read_text() for name in page.PAGES))
    names = [name for _, name, _ in blocks]
    assert names and sorted(names) == sorted({*page.SHOWN, "waste"}.intersection(names))
    assert page.SHOWN.keys() <= PARTS.keys()


def test_a_table_has_only_the_chosen_rows_and_columns():
    samples = {"ckptfs": [1], "arena": [2]}
    rows = [Row(name, "s", False, samples) for name in ("until durable", "CPU time")]
    text = "<!-- results: ranks_limited -->\n<!-- end -->"
    filled = page.fill(text, {"ranks_limited": Result(rows, machine=MACHINE)})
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


def test_the_readme_has_the_medians_of_the_page():
    readme, text = ((REPO_ROOT / name).read_text() for name in ("README.md", "docs/benchmarks.md"))
    assert page.fill_readme(readme, text) == readme, "run: python -m tests.benchmarks --write-only"
