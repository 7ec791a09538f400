"""Runs the benchmarks, and rewrites the figures in docs/ and README.md, and the chart. Needs root.

Results stay in build/benchmarks. Name parts to repeat only these, and to keep the results of the others.
"""

import sys
import time

import click
import msgspec

from docs import make_chart
from tests.benchmarks import page
from tests.benchmarks.parts import CLEAN_UP_S, PARTS, Result, measure
from tests.support import harness

SERVICES_S = 10  # to stop a server, and to write the documents


def run_parts(names, directory, end_s, tiny):
    for name in names:
        began_s = time.monotonic()
        if began_s > end_s - SERVICES_S:
            click.echo(f"== {name}: no time left")
            continue
        deadline_s = min(end_s, began_s + PARTS[name].limit_s)
        try:
            result = measure(PARTS[name], directory, deadline_s, tiny=tiny)
        except Exception as error:
            click.echo(f"== {name}: failed: {error}")
        else:
            (directory / f"{name}.json").write_bytes(msgspec.json.encode(result))
            click.echo(f"== {name}: {time.monotonic() - began_s:.0f} s")


def write_documents(directory, root):
    """Writes the documents below *root* from the results in *directory*. Returns the parts without a result."""
    files = [directory / f"{name}.json" for name in PARTS]
    results = {
        file.stem: msgspec.json.decode(file.read_bytes(), type=Result)
        for file in files
        if file.exists()
    }
    texts = {
        name: page.fill((harness.REPO_ROOT / name).read_text(), results) for name in page.PAGES
    }
    readme = (harness.REPO_ROOT / "README.md").read_text()
    texts["README.md"] = page.fill_readme(readme, texts["docs/benchmarks.md"])
    for name, contents in texts.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(contents)
        click.echo(f"wrote {root / name}")
    make_chart.draw(root / "docs")
    return [name for name in PARTS if name not in results]


@click.command(help=__doc__)
@click.argument("parts", nargs=-1, type=click.Choice(list(PARTS)))
@click.option("--minutes", default=60.0, show_default=True, help="Time limit of the whole run.")
@click.option("--tiny", is_flag=True, help="Try it with little data; write only below build/.")
@click.option("--write-only", is_flag=True, help="Measure nothing; use the results that exist.")
def main(parts, minutes, tiny, write_only):
    directory = harness.REPO_ROOT / "build" / ("benchmarks-tiny" if tiny else "benchmarks")
    directory.mkdir(parents=True, exist_ok=True)
    if not write_only:
        if reason := harness.why_no_passthrough():
            raise click.ClickException(reason)
        for name in parts or PARTS:
            (directory / f"{name}.json").unlink(missing_ok=True)
        try:
            run_parts(
                parts or PARTS,
                directory,
                time.monotonic() + 60 * minutes - CLEAN_UP_S - SERVICES_S,
                tiny,
            )
        finally:
            harness.close_all()
    missing = write_documents(directory, directory if tiny else harness.REPO_ROOT)
    if missing := [name for name in missing if name in (parts or PARTS)]:
        sys.exit(
            f"some parts have no result; run: python -m tests.benchmarks {'--tiny ' * tiny}{' '.join(missing)}"
        )


if __name__ == "__main__":
    main()
