"""Writes results into the documents, between `<!-- results: NAME -->` and `<!-- end -->`. Other text stays."""

import re
import statistics

from mount.cli.bench import two_nodes
from mount.cli.bench.report import MOUNT
from mount.upgrade import aliases
from tests.benchmarks.race import measures

BLOCK = re.compile(r"(<!-- results: (\w+) -->\n).*?(<!-- end -->)", re.DOTALL)
LABELS = {MOUNT: "ckptfs", two_nodes.TLS: "ckptfs with TLS", two_nodes.COPY: "plain copy"}
_NO_CPU = "(?!CPU time)"
# the parts that docs/benchmarks.md shows, each with a pattern for the start of its rows
SHOWN = {
    "node": "",
    "ranks": _NO_CPU,
    "ranks_limited": _NO_CPU,
    "zarr": _NO_CPU,
    "race": "",
    "serial_nodes": "(?!elapsed|a slice)",
    "serial_others": "(?!elapsed)",
    "passthrough": r"write (4 K|1 M)|read 1 M|torch|create\+close|pause, kill|memory per file$",
    "plain": "write (4 K|1 M)|read 1 M|torch",
    "large_uploads": "size|until it is|the same|elected node: (CPU|most)",
    "etcd_load": "(create|close)[^,]*$|create between|etcd: (CPU b|extra|size|most)",
}
HIDDEN_COLUMNS = "arena", "pyfuse3", "0.4.0", "ratio"
# the name in the README, the row, and the parts with a fast store and with a limited one
_STORES = "ranks", "ranks_limited"
_KILLS = "kill", "kill_limited"
RIVAL_HEADLINES = (
    ("8 ranks save 672 MiB with fsync: training waits", measures.SERIES[0], _STORES),
    ("until that save survives its node", measures.SERIES[1], _STORES),
    ("until it is in S3", measures.SERIES[2], _STORES),
    ("a node without a copy loads it", measures.SERIES[3], _STORES),
    ("a node is killed, and another one loads its 256 MiB", measures.MOUNTED, _KILLS),
    ("300 small files: training waits", measures.SMALL_STALL, _KILLS),
)


def number(value):
    return f"{value:,.0f}" if abs(value) >= 100 else f"{value:.3g}"


def cell(samples):
    if not samples:
        return ""
    median, least, most = (number(pick(samples)) for pick in (statistics.median, min, max))
    return median if least == most else f"**{median}** ({least} to {most})"


def table(result, shown=""):
    old_names = aliases.renamed(aliases.ROWS).values()
    rows = [row for row in result.rows if row.name not in old_names and re.match(shown, row.name)]
    targets = list(dict.fromkeys(target for row in rows for target in row.samples))
    targets = [target for target in targets if target not in HIDDEN_COLUMNS]
    targets.sort(key=lambda target: target != MOUNT)
    lines = [
        ["", "unit", *(LABELS.get(target, target) for target in targets)],
        ["---"] * (len(targets) + 2),
    ]
    lines += [
        [row.name, row.unit, *(cell(row.samples.get(target)) for target in targets)] for row in rows
    ]
    text = "\n".join(f"| {' | '.join(line)} |" for line in lines)
    machine = "{cpus}, Python {python}".format(**result.machine)
    machine = machine.replace(" x ", " cores of ", 1)  # "2 x" reads as two sockets
    notes = "; ".join([f"Measured on {result.date} with {machine}", *result.notes])
    return f"`{result.command}`\n\n{text}\n\n{notes}."


def _duel(result, name):
    """Returns the cells of ckptfs, and of the fastest rival. The winner is bold."""
    (row,) = (row for row in result.rows if row.name == name)
    rivals = sorted((each for each in measures.RIVALS if row.samples.get(each)), key=row.median)
    systems = ["ckptfs", *rivals[:1]]
    cells = ["", ""]
    for column, system in enumerate(systems):
        mark = "**" if system == min(systems, key=row.median) else ""
        cells[column] = f"{mark}{row.median(system):.2f} s{mark}" + f" ({system})" * (
            system in rivals
        )
    return cells


def beside_rivals(results):
    """Returns a table that compares ckptfs with the best rival of the race; "" if a part is missing."""
    if not {*_STORES, *_KILLS} <= results.keys():
        return ""
    lines = [
        ["", "store in RAM: ckptfs", "fastest rival", "store of 100 MB/s: ckptfs", "fastest rival"],
        ["---"] * 5,
    ]
    for label, name, parts in RIVAL_HEADLINES:
        fast, limited = (_duel(results[part], name) for part in parts)
        lines.append([label, *fast, *limited])
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def fill(text, results):
    """Returns a document with *results* (by part). The blocks of other parts stay, with their own date and machine."""
    blocks = {name: table(result, SHOWN.get(name, "")) for name, result in results.items()}
    blocks["rivals"] = beside_rivals(results)
    return BLOCK.sub(
        lambda at: f"{at[1]}\n{blocks[at[2]]}\n\n{at[3]}" if blocks.get(at[2]) else at[0], text
    )
