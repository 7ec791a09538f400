"""`ckptfs bench`: its options, and the directories that it refuses."""

import os
from pathlib import Path

import click

from mount.bench.trial.verdict import report_lines
from mount.console.output import print_json, say_wrapped
from mount.system import run_dir


@click.command(short_help="Measure whether ckptfs is worth it here.")
@click.argument("directory", metavar="DIR", type=click.Path(readable=False))
@click.option(
    "--size-mib",
    type=click.IntRange(min=1),
    help="Size of the whole checkpoint (default: 1024 for each node).",
)
@click.option(
    "--rounds",
    default=5,
    show_default=True,
    type=click.IntRange(min=1),
    help="Measured rounds (plus one warm-up round).",
)
@click.option("--seed", type=int, help="Random seed, to repeat the order of measurements.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON, with every sample.")
def bench(
    directory: str, size_mib: int | None, rounds: int, seed: int | None, as_json: bool
) -> None:
    """Save and load a checkpoint in DIR, without and with `ckptfs run --over`, and say whether ckptfs is worth it.

    It needs no root and no torch, and removes its files. Under srun or mpirun, each task saves an equal part.

    Stop other programs first: they distort the results.

    Example: ckptfs bench /fsx/me --size-mib 20000
    """
    _require_bare_directory(directory)
    from mount.bench.trial.trial import run_trial  # slow to import

    report = run_trial(Path(directory).resolve(), size_mib, rounds, seed)
    if report is not None and as_json:
        print_json(report)
    elif report is not None:
        for line in report_lines(report):
            say_wrapped(line)


def _require_bare_directory(path: str) -> None:
    if not os.path.isdir(path):
        raise run_dir.NoSuchMount(f"{path}: not a directory; name one in which your jobs save")
    try:
        run, _ = run_dir.find_by_path(os.path.realpath(path))
    except run_dir.NoSuchMount:
        return
    remedy = "leave out `ckptfs run`, or name" if run.is_of_job() else "name"
    raise run_dir.NoSuchMount(
        f"{path}: inside the mount {run.mountpoint()}, which would be compared with itself; {remedy} "
        "a directory outside"
    )
