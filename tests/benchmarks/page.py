"""Writes results into the documents, between `<!-- results: NAME -->` and `<!-- end -->`. Other text stays."""

import re
import statistics

from mount.cli.bench import two_nodes
from mount.cli.bench.report import MOUNT, SHM, WRITE_1M
from mount.cli.bench.worker import PAUSE_KILL
from mount.upgrade import aliases
from tests.benchmarks.race import measures

BLOCK = re.compile(r"(<!-- results: (\w+) -->\n).*?(<!-- end -->)", re.DOTALL)
LABELS = {MOUNT: "ckptfs", two_nodes.TLS: "ckptfs with TLS", two_nodes.COPY: "plain copy"}
# part, row, and a sentence with the medians by target
HEADLINES = (
    (
        "passthrough",
        WRITE_1M,
        f"On one mount without a cluster or a store, large writes reach {{mount}}, and {{{SHM}}} on /dev/shm.",
    ),
    ("store", PAUSE_KILL, "On one mount with S3, a crash of the worker pauses a job for {mount}."),
)
# part, row, and its name in the README
RIVAL_HEADLINES = (
    ("ranks", measures.RANKS[0], "8 ranks save 112 MiB with fsync: training waits"),
    ("ranks", measures.RANKS[1], "until that save survives its node"),
    ("ranks", measures.RANKS[2], "until it is in S3"),
    ("ranks", measures.RANKS[3], "a new node loads it"),
    ("zarr", measures.ZARR[0], "zarr saves 64 MiB in 49 files: training waits"),
    ("race", measures.STALL, "`torch.save` of 256 MiB: training waits"),
    ("race", measures.SAFE, "until that file survives its node"),
    ("race", measures.DURABLE, "until it is in S3"),
    ("race", measures.MOUNTED, "its node is killed, and another one loads it"),
    ("race", measures.KILLED, "the same if that node must mount first"),
    ("race", measures.SMALL_STALL, "300 small files: training waits"),
)


def number(value):
    return f"{value:,.0f}" if abs(value) >= 100 else f"{value:.3g}"


def cell(samples):
    if not samples:
        return ""
    median, least, most = (number(pick(samples)) for pick in (statistics.median, min, max))
    return median if least == most else f"**{median}** ({least} to {most})"


def table(result):
    old_names = aliases.renamed(aliases.ROWS).values()
    rows = [row for row in result.rows if row.name not in old_names]
    targets = list(dict.fromkeys(target for row in rows for target in row.samples))
    targets.sort(key=lambda target: target != MOUNT)
    lines = [
        ["", "unit", *(LABELS.get(target, target) for target in targets)],
        ["---"] * (len(targets) + 2),
    ]
    lines += [
        [row.name, row.unit, *(cell(row.samples.get(target)) for target in targets)] for row in rows
    ]
    text = "\n".join(f"| {' | '.join(line)} |" for line in lines)
    return "\n\n".join([f"`{result.command}`", text, *(f"Note: {note}." for note in result.notes)])


def hardware(results):
    """Raises ValueError if the results are of several machines."""
    machines = {
        "{cpus}, {memory} of RAM, Linux {kernel}, Python {python}".format(**result.machine)
        for result in results.values()
    }
    if len(machines) > 1:
        raise ValueError(
            f"the results are of several machines ({'; '.join(machines)}): run all parts again"
        )
    dates = " and ".join(sorted({result.date for result in results.values()}))
    return "".join(f"Measured on {dates} with {machine}." for machine in machines)


def beside_rivals(results):
    """Yields the rows of a table that compares ckptfs with the best rival of the race."""
    for part, name, label in RIVAL_HEADLINES:
        if part in results:
            (row,) = (row for row in results[part].rows if row.name == name)
            if rivals := [each for each in measures.RIVALS if row.samples.get(each)]:
                best = min(rivals, key=row.median)
                ours, theirs = (f"{row.median(each):.2f} s" for each in ("ckptfs", best))
                yield f"| {label} | {ours} | {theirs} ({best}) |"


def headlines(results):
    lines = list(beside_rivals(results))
    if lines:
        head = "| on three nodes, with a replica and S3 | ckptfs | the fastest rival |"
        lines = [head, "| --- | --- | --- |", *lines, ""]
    for part, name, sentence in HEADLINES:
        if part in results:
            (row,) = (row for row in results[part].rows if row.name == name)
            medians = {
                target: f"{number(row.median(target))} {row.unit}"
                for target in row.samples
                if row.samples[target]
            }
            lines.append(f"- {sentence.format(**medians)}")
    return "\n".join(lines)


def fill(text, results):
    """Returns a document with *results* (by part). No figure of an earlier run stays."""
    blocks = {name: table(result) for name, result in results.items()}
    blocks |= {"hardware": hardware(results), "headlines": headlines(results)}
    return BLOCK.sub(lambda at: f"{at[1]}\n{blocks.get(at[2]) or 'Not measured.'}\n\n{at[3]}", text)
