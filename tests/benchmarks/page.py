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
    ("passthrough", PAUSE_KILL, "On that mount, a crash of the worker pauses a job for {mount}."),
)
RIVAL_HEADLINES = (
    (
        measures.STALL,
        "On three nodes with a replica and S3, `torch.save` of 256 MiB stops training for",
    ),
    (
        measures.KILLED,
        "If the node dies when that file is safe, so that no save is broken, a new node has loaded it after",
    ),
    (measures.SMALL_STALL, "Small files are slow: on that cluster, saving 500 of them takes"),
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


def beside_rivals(result):
    """Yields sentences that compare ckptfs with the best rival of the race."""
    for name, sentence in RIVAL_HEADLINES:
        (row,) = (row for row in result.rows if row.name == name)
        if rivals := [each for each in measures.RIVALS if row.samples.get(each)]:
            best = min(rivals, key=row.median)
            ours, theirs = (number(row.median(each)) for each in ("ckptfs", best))
            yield f"- {sentence} {ours} s. The fastest rival, {best}, takes {theirs} s."


def headlines(results):
    lines = list(beside_rivals(results["race"])) if "race" in results else []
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
