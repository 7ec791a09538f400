"""Measures eight nodes that read one file at the same time: `python -m tests.benchmarks.shared_reads`, as root.

Each node has its own network namespace, and its link is limited in both directions. One more node has the file. The
nodes run the product's cache and transport without mounts (tests.support.nodes.reading_node).
"""

import tempfile
from pathlib import Path

import click

from fs.storage.checksums import block_bytes_for
from mount.console.output import json_option
from tests.benchmarks.rows import print_rows, row
from tests.cluster.network.net import Net
from tests.cluster.network.reading_nodes import ReadingNodes

HOLDER, READERS = "h", "abcdefgi"
MEASURES = (
    ("one reader", "s"),
    ("eight readers", "s"),
    ("eight readers / one reader", "x"),
    ("sent by the source to eight readers", "files"),
)


@click.command(help=__doc__)
@click.option("--mib", default=512, help="size of the file", show_default=True)
@click.option("--blocks", default=0, help="number of blocks (default: as the product divides it)")
@click.option("--mbit-s", default=200, help="speed of each link", show_default=True)
@click.option("--rounds", default=3, show_default=True)
@click.option("--alone", is_flag=True, help="all readers read from the holder")
@json_option
def main(as_json: bool, mib: int, blocks: int, mbit_s: int, rounds: int, alone: bool) -> None:
    results = []
    size = mib << 20
    net = Net(HOLDER + READERS)
    try:
        with tempfile.TemporaryDirectory(prefix="cfs-", dir="/dev/shm") as directory:
            nodes = ReadingNodes(
                Path(directory),
                net,
                HOLDER + READERS,
                size=size,
                block_bytes=size // blocks if blocks else block_bytes_for(size),
                mbit_s=mbit_s,
                holder=HOLDER,
                shares=not alone,
            )
            try:
                for _ in range(rounds):
                    one_s = nodes.read(READERS[0], nodes.new_file())
                    before = nodes.sent_files(HOLDER)
                    all_s = nodes.read(READERS, nodes.new_file())
                    sent = nodes.sent_files(HOLDER) - before
                    results.append((one_s, all_s, all_s / one_s, sent))
            finally:
                nodes.close()
    finally:
        net.close()
    columns = zip(MEASURES, zip(*results, strict=True), strict=True)
    print_rows([row(*measure, *values) for measure, values in columns], as_json)


if __name__ == "__main__":
    main()
