"""Measures loads and saves beside Amazon's s3torchconnector, on a bucket with the timing of Amazon S3. Needs root.

docs/benchmarks.md has the method. Name cases to measure only these.
"""

import contextlib
from collections import defaultdict
from collections.abc import Iterator
from importlib.metadata import version
from typing import TextIO

import click

from mount.bench.report import BenchReport, Row, describe_machine
from mount.console.output import json_option
from tests.benchmarks.like_amazon import cases, stories, traffic
from tests.benchmarks.like_amazon.cases import CASES, CONNECTOR, OURS, RATIO, SYSTEMS, Case
from tests.benchmarks.like_amazon.site import AmazonSite
from tests.benchmarks.rows import Progress, run_and_print
from tests.support import harness

STORIES = (
    (stories.cold_loads, cases.LOADS),
    (stories.cold_loads, cases.LARGE_LOADS),
    (stories.resumes, cases.RESUMES),
    (stories.saves, cases.SAVES),
)


def figures_of(sample: stories.Sample, case: Case) -> Iterator[tuple[str, str, float]]:
    """Yields the row, the unit and the value of each figure."""
    yield case.row, "s", sample.ended_s - sample.began_s
    yield cases.DEPTH.format(case.row), "requests", traffic.depth(sample.log, sample.ended_s)
    if sample.case not in cases.SAVES:
        fetched = traffic.fetched_bytes(sample.log) / case.model.size_bytes()
        yield cases.FETCHED.format(case.row), "bytes", fetched
    if sample.case == "numbered":
        yield cases.STALL, "s", sample.returned_s - sample.began_s


def with_ratios(name: str, unit: str, samples: dict[str, list[float]]) -> Row:
    ratios = [ours / theirs for ours, theirs in zip(samples[OURS], samples[CONNECTOR], strict=True)]
    return Row(name, unit, False, samples | {RATIO: ratios})


def write_trace(file: TextIO, sample: stories.Sample) -> None:
    took_s, stall_s = (at_s - sample.began_s for at_s in (sample.ended_s, sample.returned_s))
    print(f"== {sample.case}, {sample.system}: {took_s:.3f} s, call {stall_s:.3f} s", file=file)
    for request in sample.log:
        period = (f"{at_s - sample.began_s:7.3f}" for at_s in (request.began_s, request.ended_s))
        facts = request.operation, request.status, request.key, request.size_bytes
        print(*period, *facts, file=file, flush=True)


@click.command(help=__doc__, context_settings={"show_default": True})
@click.argument("names", nargs=-1, type=click.Choice(list(CASES)))
@click.option("--rounds", type=click.IntRange(1), default=5)
@click.option("--width", type=click.IntRange(1), default=1024, help="Of each tensor, in floats.")
@click.option("--slowdown", type=click.FloatRange(0), default=4.0, help="Of the bucket, for loads.")
@click.option("--initialisation-s", type=click.FloatRange(0), default=20.0, help="On new nodes.")
@click.option("--transfers", default=128, help="That setting; 128 is the default of a large node.")
@click.option("--trace", type=click.File("w"), help="Write the requests of each sample here.")
@json_option
def main(
    *,
    names: tuple[str, ...],
    rounds: int,
    width: int,
    slowdown: float,
    initialisation_s: float,
    transfers: int,
    trace: TextIO | None,
    as_json: bool,
) -> None:
    if reason := harness.why_no_fuse():
        raise click.ClickException(reason)
    plan = stories.Plan(rounds, slowdown, initialisation_s)
    chosen = {
        name: CASES[name]._replace(model=CASES[name].model._replace(width=width))
        for name in names or CASES
    }

    def measure(progress: Progress) -> BenchReport:
        samples = defaultdict(lambda: {system: [] for system in SYSTEMS})
        with contextlib.ExitStack() as stack:
            site = AmazonSite(stack, transfers)
            for story, known in STORIES:
                if not (wanted := {name: chosen[name] for name in known if name in chosen}):
                    continue
                for sample in stack.enter_context(contextlib.closing(story(site, wanted, plan))):
                    figures = list(figures_of(sample, chosen[sample.case]))
                    for row, unit, value in figures:
                        samples[row, unit][sample.system].append(value)
                    values = ", ".join(f"{value:.3g} {unit}" for _, unit, value in figures)
                    progress(f"{sample.case}, {sample.system}: {values}")
                    if trace:
                        write_trace(trace, sample)
        rows = [with_ratios(row, unit, values) for (row, unit), values in samples.items()]
        rows.sort(key=lambda row: row.unit, reverse=True)  # times first
        notes = [f"{CONNECTOR} {version(CONNECTOR)}, torch {version('torch')}"]
        return BenchReport(describe_machine(), {}, rows, notes)

    run_and_print(measure, as_json)


if __name__ == "__main__":
    main()
