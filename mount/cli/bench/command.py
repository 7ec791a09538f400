"""`ckptfs bench`: measures a mount, an object store or a cluster."""

from __future__ import annotations

import signal
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click
import msgspec
from rich.console import Console

from mount.cli.bench.one_mount import BenchOptions, run_bench
from mount.cli.bench.report import BenchReport, Progress
from mount.cli.output import optional_mountpoint
from mount.config import loader
from mount.config.settings import Settings
from mount.upgrade import aliases


def _count(option: str, default: int, text: str, least: int = 1) -> Callable[[Any], Any]:
    kind = click.IntRange(min=least)
    return click.option(option, default=default, show_default=True, type=kind, help=text)


@click.command(short_help="Measure a mount, an object store or a cluster.")
@optional_mountpoint
@click.option("--durable", help="Compare a temporary mount on s3://BUCKET/PREFIX with boto3.")
@click.option("--cluster", help="Measure two temporary nodes that use etcd://HOST:PORT.")
@click.option(
    "--config",
    type=click.Path(path_type=Path),
    help="With --durable: take part_size, transfers and [s3] from this file.",
)
@click.option("--s3-endpoint", help="With --durable: http(s)://HOST[:PORT] of the store.")
@click.option("--s3-region", help="With --durable: the bucket's region.")
@click.option("--s3-profile", help="With --durable: a profile of ~/.aws/config.")
@_count("--large-mib", 4096, "With --durable: size of a file that shows peak memory (0: skip).", 0)
@_count("--undurable-files", 50_000, "With --durable: pending uploads at a mount (0: skip).", 0)
@click.option(
    "--dir",
    "directories",
    multiple=True,
    type=click.Path(exists=True, file_okay=False),
    help="Measure this directory too (repeatable).",
)
@click.option(
    "--size-mib",
    type=click.IntRange(min=1),
    help="Size of the test file (default: 512; with --durable or --cluster 1024).",
)
@_count("--rounds", 5, "Measured rounds (plus one warm-up round).")
@_count("--operations", 500, "Metadata operations per round.")
@click.option("--entries", default=10_000, show_default=True, help="Files in the listed directory.")
@_count("--restarts", 0, "Kill and restart the worker this often, and measure the pauses.", 0)
@click.option("--no-restarts", is_flag=True, help="Ignore --restarts.")
@_count("--memory-files", 0, "Restart the worker, and measure the memory of this many files.", 0)
@click.option("--baseline/--no-baseline", help="Also measure a minimal pyfuse3 filesystem.")
@click.option("--torch-python", help="Python interpreter that has torch (default: this one).")
@click.option("--no-torch", is_flag=True, help="Skip torch.save and torch.load.")
@click.option("--seed", type=int, help="Random seed, to repeat the order of measurements.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON, with every sample.")
def bench(as_json: bool, **options: Any) -> None:
    """Compare MOUNTPOINT with its raw arena and with /dev/shm.

    --durable and --cluster measure your object store or etcd instead, with temporary mounts on this machine. They use a
    random prefix or cluster name, and delete their data at the end.

    Stop other programs first: they distort the results.

    Example: ckptfs bench /ckpt --torch-python /path/to/venv/bin/python
    """
    kinds = {"mountpoint": _measure_mount, "durable": _measure_store, "cluster": _measure_cluster}
    chosen = [measure for name, measure in kinds.items() if options[name] is not None]
    if len(chosen) != 1:
        raise click.UsageError("pass exactly one of MOUNTPOINT, --durable and --cluster")
    run_and_print(lambda progress: chosen[0](options, progress), as_json)


def _measure_mount(options: dict[str, Any], progress: Progress) -> BenchReport:
    values = {name: options[name] for name in BenchOptions.__struct_fields__}
    values["size_mib"] = options["size_mib"] or 512
    values["restarts"] = 0 if options["no_restarts"] else options["restarts"]
    return run_bench(BenchOptions(**values), progress)


def _measure_store(options: dict[str, Any], progress: Progress) -> BenchReport:
    from mount.cli.bench.object_store import (
        StoreBenchOptions,
        run_store_bench,
    )  # slow to import

    s3 = {
        "endpoint_url": options["s3_endpoint"],
        "region": options["s3_region"],
        "profile": options["s3_profile"],
    }
    given = loader.load(options["config"], {"durable": options["durable"]}, s3)
    # no other settings: the temporary mounts must not join the cluster in that file
    settings = Settings(
        durable=given.durable, part_size=given.part_size, transfers=given.transfers, s3=given.s3
    )
    settings.check_complete()
    chosen = StoreBenchOptions(
        settings=settings,
        large_bytes=options["large_mib"] << 20,
        pending_files=options["undurable_files"],
        **_site_options(options),
    )
    return run_store_bench(chosen, progress)


def _measure_cluster(options: dict[str, Any], progress: Progress) -> BenchReport:
    from mount.cli.bench.two_nodes import (
        ClusterBenchOptions,
        run_cluster_bench,
    )  # slow to import

    chosen = ClusterBenchOptions(cluster=options["cluster"], **_site_options(options))
    return run_cluster_bench(chosen, progress)


def _site_options(options: dict[str, Any]) -> dict[str, Any]:
    values = {name: options[name] for name in ("rounds", "torch_python", "seed")}
    return values | {
        "size_bytes": (options["size_mib"] or 1024) << 20,
        "torch": not options["no_torch"],
    }


def run_and_print(measure: Callable[[Progress], BenchReport], as_json: bool) -> None:
    """Runs a benchmark and prints its report. SIGTERM ends it like Ctrl-C, so that it cleans up."""
    previous = signal.signal(signal.SIGTERM, _interrupt)
    try:
        report = measure(lambda text: click.echo(f"{text} ...", err=True))
    finally:
        signal.signal(signal.SIGTERM, previous)
    if as_json:
        old = aliases.renamed(aliases.ROWS)
        report.rows += [
            msgspec.structs.replace(row, name=old[row.name])
            for row in report.rows
            if row.name in old
        ]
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
