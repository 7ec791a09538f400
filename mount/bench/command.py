"""`ckptfs bench`: compares a mount with its raw arena, with /dev/shm and with other directories.

Invariants:
- Targets that are compared are measured in the same run, in random order, on memory that was touched before.
- The report contains every sample.
- The benchmark removes everything it creates, also after Ctrl-C and SIGTERM.
"""

from __future__ import annotations

import contextlib
import os
import random
import signal
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import click
import msgspec
from rich.console import Console

from fs.errors import CkptfsError
from mount.bench import file_io, metadata
from mount.bench.report import ARENA, MOUNT, SHM, BenchReport, Progress, Row
from mount.bench.targets import SHM_DIRECTORY, Target, describe_machine, temporary_directory
from mount.cli.output import mountpoint_argument
from mount.system import memory, run_dir

SPARE_BYTES = 64 << 20  # stays free on every target
WARM_FACTOR = 3  # the allocator may return other pages than those that were touched


class BenchOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The options of `ckptfs bench`."""

    mountpoint: str
    directories: tuple[str, ...] = ()
    size_mib: int
    rounds: int
    operations: int = 500
    entries: int = 10_000
    torch_python: str | None = None
    no_torch: bool = False
    seed: int | None = None


def run_bench(options: BenchOptions, progress: Progress) -> BenchReport:
    """Runs all measurements. Raises CkptfsError if one is impossible."""
    seed = options.seed if options.seed is not None else random.SystemRandom().randrange(1 << 30)
    rng = random.Random(seed)
    notes: list[str] = []
    started_s = time.monotonic()
    run = run_dir.find_live(options.mountpoint)
    state = run.supervisor()
    lane = state.lane if state is not None else ""
    with contextlib.ExitStack() as stack:
        targets = _open_targets(options, run, stack, notes)
        size_bytes = _limit_size(options, targets, notes)
        rows = _measure(options, targets, size_bytes, rng, notes, progress)
    settings = {
        "size": f"{size_bytes >> 20} MiB",
        "rounds": str(options.rounds),
        "lane": lane,
        "seed": str(seed),
        "took": f"{time.monotonic() - started_s:.0f} s",
    }
    return BenchReport(describe_machine(), settings, rows, notes)


def _open_targets(
    options: BenchOptions, run: run_dir.RunDir, stack: contextlib.ExitStack, notes: list[str]
) -> list[Target]:
    def target(label: str, parent: Path, *, metadata: bool = True) -> Target:
        return Target(label, stack.enter_context(temporary_directory(parent)), metadata)

    targets = [target(MOUNT, Path(options.mountpoint))]
    if os.getuid() == 0:
        targets.append(target(ARENA, run.arena, metadata=False))
    else:
        notes.append("skipped the raw arena: only root can write to it")
    targets.append(target(SHM, SHM_DIRECTORY))
    return targets + [target(name, Path(name)) for name in options.directories]


def _limit_size(options: BenchOptions, targets: Sequence[Target], notes: list[str]) -> int:
    free_bytes = [memory.available_bytes() // WARM_FACTOR]
    for target in targets:
        status = os.statvfs(target.path)
        free_bytes.append(status.f_bavail * status.f_frsize)
    wanted_bytes = options.size_mib << 20
    size_bytes = min(wanted_bytes, min(free_bytes) - SPARE_BYTES)
    if size_bytes < 1 << 20:
        raise CkptfsError(
            f"not enough free memory: the benchmark needs {(SPARE_BYTES >> 20) + 1} MiB on every target"
        )
    if size_bytes < wanted_bytes:
        notes.append(
            f"test file reduced from {options.size_mib} to {size_bytes >> 20} MiB to fit into free memory"
        )
    return size_bytes


def _measure(
    options: BenchOptions,
    targets: Sequence[Target],
    size_bytes: int,
    rng: random.Random,
    notes: list[str],
    progress: Progress,
) -> list[Row]:
    with_metadata = [target for target in targets if target.metadata]
    rounds = options.rounds
    progress("touching memory")
    file_io.touch_memory(size_bytes * WARM_FACTOR)
    rows = file_io.measure_sequential(targets, size_bytes, rounds, rng, progress)
    if not options.no_torch:
        python = file_io.find_torch_python(options.torch_python)
        if python is None:
            notes.append("skipped torch.save and torch.load: no torch here; pass --torch-python")
        else:
            progress("torch.save and torch.load")
            rows += file_io.measure_torch(python, targets, size_bytes, rounds, rng)
    rows += metadata.measure_operations(with_metadata, options.operations, rounds, rng, progress)
    rows += metadata.measure_listings(with_metadata, options.entries, rounds, rng, progress)
    return [row for row in rows if any(row.samples.values())]


def _count(option: str, default: int, text: str) -> Callable[[Any], Any]:
    kind = click.IntRange(min=1)
    return click.option(option, default=default, show_default=True, type=kind, help=text)


@click.command(short_help="Compare a mount with raw memory and /dev/shm.")
@mountpoint_argument
@click.option(
    "--dir",
    "directories",
    multiple=True,
    type=click.Path(exists=True, file_okay=False),
    help="Measure this directory too (repeatable).",
)
@_count("--size-mib", 512, "Size of the test file.")
@_count("--rounds", 5, "Measured rounds (plus one warm-up round).")
@_count("--operations", 500, "Metadata operations per round.")
@click.option("--entries", default=10_000, show_default=True, help="Files in the listed directory.")
@click.option("--torch-python", help="Python interpreter that has torch (default: this one).")
@click.option("--no-torch", is_flag=True, help="Skip torch.save and torch.load.")
@click.option("--seed", type=int, help="Random seed, to repeat the order of measurements.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON, with every sample.")
def bench(as_json: bool, **options: Any) -> None:
    """Compare MOUNTPOINT with its raw arena and with /dev/shm.

    Stop other programs first: they distort the results.

    Example: ckptfs bench /ckpt --torch-python /path/to/venv/bin/python
    """
    run_and_print(lambda progress: run_bench(BenchOptions(**options), progress), as_json)


def run_and_print(measure: Callable[[Progress], BenchReport], as_json: bool) -> None:
    """Runs a benchmark and prints its report. SIGTERM ends it like Ctrl-C, so that it cleans up."""
    previous = signal.signal(signal.SIGTERM, _interrupt)
    try:
        report = measure(lambda text: click.echo(f"{text} ...", err=True))
    finally:
        signal.signal(signal.SIGTERM, previous)
    if as_json:
        click.echo(msgspec.json.format(msgspec.json.encode(report), indent=2))
    else:
        _print(report)


def _interrupt(*_: object) -> None:
    raise KeyboardInterrupt


def _print(report: BenchReport) -> None:
    console = Console(width=None if sys.stdout.isatty() else 200)
    for facts in (report.machine, report.settings):
        click.echo(", ".join(f"{key}: {value}" for key, value in facts.items() if value))
    for table in report.tables():
        console.print(table)
    for note in report.notes:
        click.echo(f"note: {note}")
