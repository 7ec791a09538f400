"""Draws the picture of the first table of docs/benchmarks.md: `python -m docs.make_chart`."""

from pathlib import Path

from tests.benchmarks.job_costs import measures
from tests.benchmarks.page import read_table

DOCS = Path(__file__).parent
OURS, THEIRS = "#0072b2", "#b0b0b0"
# the rows in the README's picture: gains, and then costs
JOB_ROWS = (
    *(measures.STALL, measures.ASYNC_STALL, measures.LOAD, measures.S3_LOAD),
    *(measures.DURABLE, measures.START, measures.FAILED_END),
)


def draw(docs: Path) -> None:
    """Draws the picture for the page of benchmarks in the directory *docs*."""
    page = (docs / "benchmarks.md").read_text()
    if table := read_table(page, "job_costs"):
        _draw_job(table, docs)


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
