"""Draws docs/race.png and docs/goodput.png from tables of docs/benchmarks.md: `python -m docs.make_chart`."""

from __future__ import annotations

from pathlib import Path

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
# the columns of the table of goodput, after the name of the call; their labels and colours
WAYS = {
    "": ("straight to the shared filesystem", THEIRS),
    ", ckptfs": ("with ckptfs", OURS),
    ", ckptfs, cleared": ("with ckptfs, if the site clears /dev/shm", "#7fb8d8"),
}


def read_panels(page: str) -> dict[str, dict[str, list[float]]]:
    """Returns the median, and the smallest and largest sample if they differ, by row and system."""
    table = read_table(page, "ranks_limited")
    return {
        row: {each: table[row][each] for each in SYSTEMS if each in table[row]} for row in PANELS
    }


def draw(docs: Path) -> None:
    """Draws the race for the page of benchmarks in the directory *docs*."""
    from matplotlib.figure import Figure

    panels = read_panels((docs / "benchmarks.md").read_text())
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


def draw_goodput(docs: Path) -> None:
    """Draws the README's picture in the directory *docs*."""
    from matplotlib.figure import Figure

    percents = read_table((docs / "benchmarks.md").read_text(), "goodput")["goodput"]
    figure = Figure(figsize=(8, 3.3), layout="constrained")
    for axes, call in zip(figure.subplots(2, sharex=True), ("save", "async_save"), strict=True):
        for way, (label, colour) in WAYS.items():
            bars = axes.barh(label, percents[call + way], color=colour)
            axes.bar_label(bars, fmt="{:.1f}%", padding=3)
        axes.set_title(f"dcp.{call}", fontsize=10, fontweight="bold", loc="left")
        axes.set_xlim(0, 100)
        axes.invert_yaxis()
        axes.spines[["top", "right"]].set_visible(False)
    figure.suptitle("Goodput: the share of a job's time that advances its training")
    figure.supxlabel(
        "Imitated scheduler and filesystem. Derived from five lost nodes for each bar.", fontsize=9
    )
    figure.savefig(docs / "goodput.png", dpi=100)


if __name__ == "__main__":
    draw(DOCS)
    draw_goodput(DOCS)
