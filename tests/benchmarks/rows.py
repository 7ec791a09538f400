"""Prints measurements as a table, or in the JSON of `ckptfs bench`."""

import signal
import sys
from collections.abc import Callable, Sequence

import click
import msgspec
from rich.console import Console
from rich.table import Table

from mount.bench.report import MOUNT, BenchReport, Row, describe_machine

Progress = Callable[[str], None]  # gets the name of each step as it starts


def row(name, unit, *samples):
    return Row(name, unit, False, {MOUNT: list(samples)})


def print_rows(rows, as_json):
    run_and_print(lambda progress: BenchReport(describe_machine(), {}, rows, []), as_json)


def run_and_print(measure: Callable[[Progress], BenchReport], as_json: bool) -> None:
    """Runs a benchmark and prints its report. SIGTERM ends it like Ctrl-C, so that it cleans up."""
    previous = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        report = measure(lambda text: click.echo(f"{text} ...", err=True))
    finally:
        signal.signal(signal.SIGTERM, previous)
    if as_json:
        click.echo(msgspec.json.format(msgspec.json.encode(report), indent=2))
        return
    for facts in (report.machine, report.settings):
        click.echo(", ".join(f"{key}: {value}" for key, value in facts.items() if value))
    Console(width=None if sys.stdout.isatty() else 200).print(measures_table(report.rows))
    for note in report.notes:
        click.echo(f"note: {note}")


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
