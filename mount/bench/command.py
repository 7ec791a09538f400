"""`ckptfs bench`: its options, and the choice of what to measure."""

import os
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from mount.bench.mounts.measure import measure_cluster, measure_mount, measure_store, run_and_print
from mount.bench.trial.verdict import report_lines
from mount.console.output import print_json, say_wrapped
from mount.system import run_dir

FOR_DIRECTORIES = "mountpoint", "size_mib", "rounds", "seed", "as_json"


def _count(option: str, default: int, text: str, least: int = 1) -> Callable[[Any], Any]:
    kind = click.IntRange(min=least)
    return click.option(option, default=default, show_default=True, type=kind, help=text)


class _DirectoryFirst(click.Command):
    """Lists the few options for a plain directory apart from the many others."""

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        for title, is_common in (
            ("Options", True),
            ("Only for a mount, --durable or --cluster", False),
        ):
            records = (
                option.get_help_record(ctx)
                for option in self.get_params(ctx)
                if (option.name in (*FOR_DIRECTORIES, "help")) == is_common
            )
            with formatter.section(title):
                formatter.write_dl(list(filter(None, records)))


@click.command(cls=_DirectoryFirst, short_help="Measure whether ckptfs is worth it here.")
@click.argument("mountpoint", metavar="[DIR]", required=False, type=click.Path(readable=False))
@click.option(
    "--size-mib",
    type=click.IntRange(min=1),
    help="Size of the whole checkpoint (default: 1024 for each node), or of the test file (on a mount 512; with "
    "--durable or --cluster 1024).",
)
@_count("--rounds", 5, "Measured rounds (plus one warm-up round).")
@click.option("--seed", type=int, help="Random seed, to repeat the order of measurements.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON, with every sample.")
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
    help="On a mount: measure this directory too (repeatable).",
)
@_count("--operations", 500, "Metadata operations per round.")
@click.option("--entries", default=10_000, show_default=True, help="Files in the listed directory.")
@_count("--restarts", 0, "Kill and restart the worker this often, and measure the pauses.", 0)
@click.option("--no-restarts", is_flag=True, help="Ignore --restarts.")
@_count("--memory-files", 0, "Restart the worker, and measure the memory of this many files.", 0)
@click.option("--baseline/--no-baseline", help="Also measure a minimal pyfuse3 filesystem.")
@click.option("--torch-python", help="Python interpreter that has torch (default: this one).")
@click.option("--no-torch", is_flag=True, help="Skip torch.save and torch.load.")
@click.pass_context
def bench(context: click.Context, /, as_json: bool, **options: Any) -> None:
    """Save and load a checkpoint in DIR, without and with `ckptfs run --over`, and say whether ckptfs is worth it.

    It needs no root and no torch, and removes its files. Under srun or mpirun, each task saves an equal part.

    If DIR is a mount, compare it with the tmpfs of its cache (column "arena") and with /dev/shm instead. --durable and
    --cluster measure your store or etcd, with temporary mounts on this machine. They use a random prefix or cluster
    name, and delete their data at the end.

    Stop other programs first: they distort the results.

    Example: ckptfs bench /fsx/me --size-mib 20000
    """
    kinds = {"mountpoint": measure_mount, "durable": measure_store, "cluster": measure_cluster}
    chosen = [measure for name, measure in kinds.items() if options[name] is not None]
    if len(chosen) != 1:
        raise click.UsageError("pass exactly one of DIR, --durable and --cluster")
    if (path := options["mountpoint"]) is None or _is_mount(path):
        run_and_print(partial(chosen[0], options), as_json)
        return
    _require_plain_directory(context, path)
    from mount.bench.trial.trial import run_trial  # slow to import

    report = run_trial(
        Path(path).resolve(), options["size_mib"], options["rounds"], options["seed"]
    )
    if report is not None and as_json:
        print_json(report)
    elif report is not None:
        for line in report_lines(report):
            say_wrapped(line)


def _is_mount(path: str) -> bool:
    try:
        run_dir.find(path)
    except run_dir.NoSuchMount:
        return False
    return True


def _require_plain_directory(context: click.Context, path: str) -> None:
    if not os.path.isdir(path):
        raise run_dir.NoSuchMount(
            f"{path}: neither a directory nor a mount; name a directory in which your jobs save"
        )
    for option in context.command.params:
        is_given = context.get_parameter_source(option.name or "") is ParameterSource.COMMANDLINE
        if is_given and option.name not in FOR_DIRECTORIES:
            raise run_dir.NoSuchMount(
                f"{path}: no ckptfs mount; to measure a bare directory, leave out {option.opts[0]}"
            )
    try:
        run, _ = run_dir.find_by_path(os.path.realpath(path))
    except run_dir.NoSuchMount:
        return
    remedy = "leave out `ckptfs run`" if run.is_of_job() else "name the mountpoint"
    raise run_dir.NoSuchMount(
        f"{path}: inside the mount {run.mountpoint()}, which would be compared with itself; {remedy}, "
        "or name a directory outside"
    )
