"""Measures a mount, an object store or a cluster with the options of `ckptfs bench`, and prints the report."""

import signal
import sys
from collections.abc import Callable
from typing import Any

import click
import msgspec
from rich.console import Console

from mount.bench.mounts.one_mount import BenchOptions, run_bench
from mount.bench.report import BenchReport, Progress
from mount.config import loader
from mount.config.settings import Settings


def measure_mount(options: dict[str, Any], progress: Progress) -> BenchReport:
    values = {name: options[name] for name in BenchOptions.__struct_fields__}
    values["size_mib"] = options["size_mib"] or 512
    values["restarts"] = 0 if options["no_restarts"] else options["restarts"]
    return run_bench(BenchOptions(**values), progress)


def measure_store(options: dict[str, Any], progress: Progress) -> BenchReport:
    from mount.bench.mounts.object_store import (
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


def measure_cluster(options: dict[str, Any], progress: Progress) -> BenchReport:
    from mount.bench.mounts.two_nodes import (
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
