"""Writes results into the documents, between `<!-- results: NAME -->` and `<!-- end -->`. Other text stays."""

import re
import statistics

from mount.bench.mounts import two_nodes
from mount.bench.report import MOUNT
from mount.upgrade import aliases

BLOCK = re.compile(r"(<!-- results: (\w+) -->\n).*?(<!-- end -->)", re.DOTALL)
LABELS = {MOUNT: "ckptfs", two_nodes.TLS: "ckptfs with TLS", two_nodes.COPY: "plain copy"}
_NO_CPU = "(?!CPU time)"
# the parts that docs/benchmarks.md shows, each with a pattern for the start of its rows
SHOWN = {
    "goodput": "",
    "node": "",
    "ranks": _NO_CPU,
    "ranks_limited": _NO_CPU,
    "large_uploads": "size|until it is|the same|elected node: (CPU time per|most memory)",
    "etcd_load": "(create|close) during[^,]*$|create between saves,|etcd: (CPU b|extra|size|most)",
}
HIDDEN_COLUMNS = "arena", "pyfuse3", "0.4.0", "ratio"
HEADLINE_COLUMNS = {
    "without root": "ckptfs",
    "/dev/shm": "`/dev/shm`",
    "bare directory": "a local disk",
}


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


def read_table(text, part):
    """Returns the table of a part on the page, by row and column: the median, and the extremes if they differ."""
    block = text.partition(f"<!-- results: {part} -->")[2].partition("<!-- end -->")[0]
    head, _, *lines = (
        [cell.strip() for cell in line.split("|")[1:-1]]
        for line in block.splitlines()
        if line.startswith("|")
    )
    return {
        name: {
            column: [float(figure) for figure in re.findall(r"[\d.]+", cell.replace(",", ""))]
            for column, cell in zip(head[2:], cells, strict=True)
            if cell
        }
        for name, _, *cells in lines
    }


def _replace(text, blocks):
    return BLOCK.sub(
        lambda at: f"{at[1]}\n{blocks[at[2]]}\n\n{at[3]}" if at[2] in blocks else at[0], text
    )


def fill(text, results):
    """Returns the page with *results* (by part). The blocks of other parts stay, with their own date and machine."""
    return _replace(
        text, {name: table(each, SHOWN.get(name, "")) for name, each in results.items()}
    )


def fill_readme(readme, text):
    """Returns the README with the medians of the page *text*, so that the two cannot differ."""
    lines = [["", *HEADLINE_COLUMNS.values()], ["---"] * (len(HEADLINE_COLUMNS) + 1)]
    for name, cells in read_table(text, "node").items():
        lines.append([name, *(f"{number(cells[column][0])} s" for column in HEADLINE_COLUMNS)])
    return _replace(readme, {"headlines": "\n".join(f"| {' | '.join(line)} |" for line in lines)})
