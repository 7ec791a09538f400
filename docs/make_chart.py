"""Draws the pictures of the tables of docs/benchmarks.md: `python -m docs.make_chart`."""

from __future__ import annotations

from pathlib import Path

from tests.benchmarks.job_costs import measures
from tests.benchmarks.page import read_table

DOCS = Path(__file__).parent
SYSTEMS = ("ckptfs", "JuiceFS", "rclone")
# rows of the table, and the titles of their panels
PANELS = {
    "training waits": "Training waits\nfor the save",
    "until it survives the node": "Until the save\nsurvives its node",
    "until durable": "Until it is\nin the store",
    "load on a node without a copy": "A node without\na copy loads it",
}
OURS, THEIRS = "#0072b2", "#b0b0b0"
# the rows in the README's picture: gains, and then costs
JOB_ROWS = (
    *(measures.STALL, measures.ASYNC_STALL, measures.LOAD, measures.S3_LOAD),
    *(measures.DURABLE, measures.START, measures.FAILED_END),
)


def read_panels(page: str) -> dict[str, dict[str, list[float]]]:
    """Returns the median, and the smallest and largest sample if they differ, by row and system."""
    table = read_table(page, "ranks_limited")
    return {
        row: {each: table[row][each] for each in SYSTEMS if each in table[row]} for row in PANELS
    }


def draw(docs: Path) -> None:
    """Draws the pictures for the page of benchmarks in the directory *docs*."""
    page = (docs / "benchmarks.md").read_text()
    _draw_race(read_panels(page), docs)
    if table := read_table(page, "job_costs"):
        _draw_job(table, docs)


def _draw_race(panels: dict[str, dict[str, list[float]]], docs: Path) -> None:
    from matplotlib.figure import Figure

    figure = Figure(figsize=(10, 2.8), layout="constrained")
    all_axes = figure.subplots(1, len(PANELS), sharex=True, sharey=True)
    for axes, (row, title) in zip(all_axes, PANELS.items(), strict=True):
        for system, seconds in panels[row].items():
            axes.barh(system, seconds[0], color=OURS if system == "ckptfs" else THEIRS)
            axes.plot([min(seconds), max(seconds)], [system, system], color="black", linewidth=1)
            axes.text(max(seconds), system, f"  {seconds[0]:g} s", va="center")
        axes.set_title(title, fontsize=10)
        axes.margins(x=0.35)
        axes.spines[["top", "right"]].set_visible(False)
    all_axes[0].invert_yaxis()
    figure.suptitle("8 ranks save 672 MiB; the S3 store has a simulated limit of 100 MB/s")
    figure.supxlabel("seconds; shorter is better. Bar: median. Line: all samples.", fontsize=10)
    figure.savefig(docs / "race.png", dpi=100)


def _draw_job(table: dict[str, dict[str, list[float]]], docs: Path) -> None:
    from matplotlib.figure import Figure

    figure = Figure(figsize=(9, 4.2), layout="constrained")
    axes = figure.subplots()
    for side, shift, colour in ((measures.BARE, -0.2, THEIRS), (measures.OURS, 0.2, OURS)):
        cells = {place + shift: table[row][side] for place, row in enumerate(JOB_ROWS)}
        medians = [seconds[0] for seconds in cells.values()]
        axes.barh(list(cells), medians, height=0.38, color=colour, label=side)
        for place, seconds in cells.items():
            axes.plot([min(seconds), max(seconds)], [place, place], color="black", linewidth=1)
            axes.text(max(seconds), place, f"  {seconds[0]:g} s", va="center", fontsize=9)
    axes.set_yticks(range(len(JOB_ROWS)), [row.replace("`", "") for row in JOB_ROWS])
    axes.set_xlabel("seconds; shorter is better. Bar: median. Line: all samples.")
    axes.set_title(
        "3 simulated nodes; the store is slowed to 8 s for a save of 96 MiB", fontsize=10
    )
    axes.invert_yaxis()
    axes.margins(x=0.12, y=0.02)
    axes.spines[["top", "right"]].set_visible(False)
    figure.legend(loc="outside upper right", ncols=2, frameon=False)
    figure.savefig(docs / "job_costs.png", dpi=100)


if __name__ == "__main__":
    draw(DOCS)
