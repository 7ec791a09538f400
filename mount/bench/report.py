"""The report of a benchmark: samples, medians and the table that shows them."""

import statistics
from collections.abc import Callable, Sequence

import msgspec
from rich.table import Table

MOUNT, ARENA, SHM = "mount", "arena", "/dev/shm"

WRITE_1M, READ_1M = "write 1 MiB", "read 1 MiB"
TORCH_SAVE, TORCH_LOAD = "torch.save", "torch.load"
CYCLE = "create+write 4 KiB+close+rename+stat+unlink"
LS_COLD, LS_AGAIN = "ls -l, nothing cached", "ls -l again"

Progress = Callable[[str], None]  # gets the name of each step as it starts


class Row(msgspec.Struct):
    """One measurement: its samples by target."""

    name: str
    unit: str
    more_is_better: bool
    samples: dict[str, list[float]]

    def median(self, target: str) -> float | None:
        """Returns the median of a target's samples; None without samples."""
        samples = self.samples.get(target)
        return statistics.median(samples) if samples else None


class BenchReport(msgspec.Struct):
    """The result of one run."""

    machine: dict[str, str]
    settings: dict[str, str]
    rows: list[Row]
    notes: list[str]

    def tables(self) -> list[Table]:
        """Returns the tables to print."""
        return [measures_table(self.rows)]


def _number(value: float | None) -> str:
    if value is None:
        return ""
    return f"{value:.0f}" if value >= 100 else f"{value:.3g}"


def measures_table(rows: Sequence[Row]) -> Table:
    """Makes a table of the medians by target, and of the mount's ratio to each."""
    labels = list(dict.fromkeys(label for row in rows for label in row.samples))
    others = [label for label in labels if label != MOUNT]
    table = Table("median of", "unit", title="measures", box=None, pad_edge=False)
    for label in labels:
        table.add_column(label, justify="right")
    if MOUNT in labels:
        for label in others:
            table.add_column(f"mount / {label}", justify="right")
    for row in rows:
        values = {label: row.median(label) for label in labels}
        ours = values.get(MOUNT)
        ratios = [
            f"{ours / other:.2f}" if ours is not None and (other := values[label]) else ""
            for label in others
        ]
        cells = [_number(values[label]) for label in labels]
        table.add_row(row.name, row.unit, *cells, *(ratios if MOUNT in labels else []))
    return table
