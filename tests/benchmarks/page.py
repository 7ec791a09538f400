"""Writes results into the documents, between `<!-- results: NAME -->` and `<!-- end -->`. Other text stays."""

import re
import statistics

from mount.bench.report import MOUNT
from tests.benchmarks.job_costs import sites
from tests.benchmarks.like_amazon import cases

BLOCK = re.compile(r"(<!-- results: (\w+) -->\n).*?(<!-- end -->)", re.DOTALL)
LABELS = {MOUNT: "ckptfs"}
_NO_CPU = "(?!CPU time)"
PAGES = "docs/benchmarks.md", "docs/internals/measurements.md"
# the parts that these pages show, each with a pattern for the start of its rows
SHOWN = {
    "commands": "",
    "job_costs": "",
    "like_amazon": "(?!depth|bytes)|bytes.*quarter",
    "many_shards": "",
    "node": "",
    "ranks_limited": _NO_CPU,
    "small_calls": "",
    "zarr": "training waits|until durable",
}
HIDDEN_COLUMNS = "arena", "0.4.0", "0.6.0", "ratio", "no huge pages"
STALL_HEADLINE = """\
With a store that is [slowed to 8 s for a checkpoint](docs/benchmarks.md#a-job-on-three-nodes), PyTorch's `dcp.save` \
blocks training for {:.2g} s in place of {:.2g} s."""
HEADLINE = """\
![Bars of a job's waits, without and with ckptfs. docs/benchmarks.md has them as a table.](docs/job_costs.png)

In this benchmark, real PyTorch saves and loads on three nodes that share two cores. **The nodes, Slurm, the training
between saves and a store that needs 8 s for a checkpoint are [simulated](docs/benchmarks.md#a-job-on-three-nodes).**
A restarted job initialises for 8 s, during which ckptfs downloads its checkpoint.
For [an assumed site](docs/benchmarks.md#wasted-time-at-three-sites) of 64 nodes, a formula turns
these figures into the share of time that is wasted. It goes from {:.1f}% to {:.1f}% with blocking saves, and from
{:.1f}% to {:.1f}% with asynchronous ones."""
AMAZON_HEADLINE = """\
On a bucket that [simulates Amazon's timing](docs/benchmarks.md#beside-amazons-connector), a cold `dcp.load` takes
{:.2g} times as long as with Amazon's s3torchconnector, or {:.2g} times if new nodes could prefetch. A save blocks
{:.2g} times as long, and needs {:.2g} times as long to reach the bucket."""
AMAZON_ROWS = (
    cases.CASES["dcp"].row,
    cases.CASES["new-nodes"].row,
    cases.STALL,
    cases.CASES["numbered"].row,
)


def number(value):
    return f"{value:,.0f}" if abs(value) >= 100 else f"{value:.3g}"


def cell(samples):
    if not samples:
        return ""
    median, least, most = (number(pick(samples)) for pick in (statistics.median, min, max))
    return median if least == most else f"**{median}** ({least} to {most})"


def markdown(rows):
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
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def table(result, shown=""):
    rows = [row for row in result.rows if re.match(shown, row.name)]
    machine = "{cpus}, Python {python}".format(**result.machine)
    machine = machine.replace(" x ", " cores of ", 1)  # "2 x" reads as two sockets
    notes = "; ".join([f"Measured on {result.date} with {machine}", *result.notes])
    return f"`{result.command}`\n\n{markdown(rows)}\n\n{notes}."


def read_table(text, part):
    """Returns the table of a part on the page, by row and column: the median, and the extremes if they differ."""
    block = text.partition(f"<!-- results: {part} -->")[2].partition("<!-- end -->")[0]
    if not block.strip():
        return {}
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
    blocks = {name: table(each, SHOWN.get(name, "")) for name, each in results.items()}
    if "job_costs" in results:
        blocks["waste"] = markdown(sites.derive(results["job_costs"].rows))
    return _replace(text, blocks)


def fill_readme(readme, text):
    """Returns the README with the medians of the page *text*, so that the two cannot differ."""
    blocks = {}
    if costs := read_table(text, "job_costs"):
        without, ours = (costs[cases.STALL][side][0] for side in sites.SIDES)
        blocks["stall"] = STALL_HEADLINE.format(ours, without)
    if waste := read_table(text, "waste"):
        rows = (cells for name, cells in waste.items() if name.startswith("64 nodes"))
        percents = (cells[side][0] for cells in rows for side in sites.SIDES)
        blocks["job_costs"] = HEADLINE.format(*percents)
    if amazon := read_table(text, "like_amazon"):
        ratios = (amazon[row][cases.RATIO][0] for row in AMAZON_ROWS)
        blocks["like_amazon"] = AMAZON_HEADLINE.format(*ratios)
    return _replace(readme, blocks)
