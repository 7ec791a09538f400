"""Measures what saves and restarts cost a job on three nodes, in turns without and with ckptfs.

Needs root and micromamba. docs/benchmarks.md has the method. Each round is kept at once, below --results. The tables
also have the earlier samples of the stories that this run leaves out.
"""

import contextlib
import os
import subprocess
import sys
import time
from pathlib import Path

import click

from mount.console.output import json_option
from tests.benchmarks import page
from tests.benchmarks.job_costs import samples, sites
from tests.benchmarks.job_costs.job import RANKS, Scale, SimulatedSite
from tests.benchmarks.job_costs.measures import SIDES
from tests.benchmarks.job_costs.stories import STORIES
from tests.benchmarks.rows import print_rows
from tests.deploy.platforms import building, downloads, slurm


def measure(site: SimulatedSite, story: str, file: Path, count: int, resume: bool) -> None:
    rounds = samples.read_rounds(file) if resume else []
    if len(rounds) >= count:
        return
    sample = STORIES[story](site)
    for number in range(len(rounds), count):
        figures = {}
        for side in reversed(SIDES) if number % 2 else SIDES:
            began_s = time.monotonic()
            site.limit_directory(True)
            figures[side] = sample(side, number)
            took_s = time.monotonic() - began_s
            click.echo(f"{story}, round {number + 1}, {side}: took {took_s:.0f} s", err=True)
        rounds.append(figures)
        samples.write_rounds(file, rounds)


def run_isolated(archive: Path | None) -> int:
    """Gets the programs, and runs this command again in namespaces that have no way out to a network."""
    with contextlib.redirect_stdout(sys.stderr):
        downloads.python_with_torch()
    if not archive:
        build = f"import {building.__name__} as building; building.release()"
        subprocess.run([sys.executable, "-c", build], stdout=sys.stderr, check=True)
        (archive,) = building.release().glob("*.tar.gz")
    again = sys.executable, "-m", __package__, "--isolated", f"--archive={archive}", *sys.argv[1:]
    namespaces = "setpriv", "--pdeathsig=KILL", *slurm.NAMESPACES
    return subprocess.call([*namespaces, "sh", "-c", slurm.ISOLATION, "-", *again])


@click.command(help=__doc__, context_settings={"show_default": True})
@click.argument("stories", nargs=-1, type=click.Choice(list(STORIES)))
@click.option("--rounds", type=click.IntRange(1), default=5)
@click.option("--rank-mib", type=click.IntRange(1), default=32, help="A third of a save.")
@click.option(
    "--transfer-s", type=click.IntRange(1, 30), default=8, help="The store's time for a save."
)
@click.option(
    "--archive",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="Of ckptfs; by default that of this checkout.",
)
@click.option(
    "--results", type=click.Path(file_okay=False, path_type=Path), default="build/job_costs"
)
@click.option("--resume", is_flag=True, help="Measure only the rounds that are missing.")
@click.option("--isolated", is_flag=True, hidden=True)
@json_option
def main(
    *,
    stories: tuple[str, ...],
    rounds: int,
    rank_mib: int,
    transfer_s: int,
    archive: Path | None,
    results: Path,
    resume: bool,
    isolated: bool,
    as_json: bool,
) -> None:
    if os.geteuid():
        raise click.ClickException("the nodes are namespaces: run this as root")
    if not isolated:
        sys.exit(run_isolated(archive))
    results /= f"{RANKS * rank_mib}MiB-{transfer_s}s"
    results.mkdir(parents=True, exist_ok=True)
    with open(results / "log", "a") as log:
        site = SimulatedSite(archive, Scale(rank_mib, transfer_s), log)
        try:
            for story in stories or STORIES:
                measure(site, story, results / f"{story}.json", rounds, resume)
        except AssertionError as error:
            raise click.ClickException(f"{story}: {error}; see {log.name}") from error
        finally:
            for node in site.nodes[:RANKS]:
                site.keep_log(node)
    rows = samples.read_rows(results)
    if as_json:
        print_rows(rows, as_json)
    else:
        click.echo("\n\n".join(map(page.markdown, filter(None, (rows, sites.derive(rows))))))


if __name__ == "__main__":
    main()
