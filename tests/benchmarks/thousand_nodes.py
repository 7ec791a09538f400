"""Measures a cluster of a thousand nodes that save a checkpoint: `python -m tests.benchmarks.thousand_nodes`, as root.

etcd and one node are real. The other nodes run the product's metadata code in this process and share a connection to
etcd. They send real requests, but have no mounts, no file contents and no watches. The real node stores none of the
files.
"""

from __future__ import annotations

import os
import random
import tempfile
import time
from pathlib import Path

import click
import trio

from mount.cli.output import json_option
from replicator.etcd import Etcd, Txn
from replicator.metadata.records import copy_key, encode
from replicator.schema import NodeRecord, node_key, prefix_of
from replicator.schema import encode as encode_record
from tests.benchmarks.rows import print_rows, row
from tests.cluster.conftest import NodeMaker
from tests.support.nodes.etcd_model import EtcdModel
from tests.support.nodes.offline_nodes import Node
from tests.support.services.etcd import EtcdCluster

AT_ONCE = 40
IDLE_S = 10.0
DIRECTORY = "run/step-1"


class SavingNode(Node):
    """A node without a mount that uses the real etcd."""

    client: Etcd

    @property
    def etcd(self) -> Etcd:
        return self.client


def cpu_s(pid: int) -> float:
    """Returns the CPU time that a process has used."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


async def announce(client: Etcd, count: int) -> None:
    """Makes the simulated nodes members of the cluster."""
    for number in range(count):
        record = NodeRecord("127.0.0.1:1", "simulated", arena_bytes=1 << 40, arena=1000 + number)
        await client.txn(Txn().put(node_key(f"n{number:04}"), encode_record(record)))


async def save(directory: Path, client: Etcd, number: int, files: int) -> None:
    """Saves the files of one node, and lets another node report that it has copied them."""
    node = SavingNode(directory / f"{number}", EtcdModel(), f"s{number:04}", [], number)
    node.client = client
    await node.begin()
    async with trio.open_nursery() as nursery:
        await nursery.start(node.run)
        for rank in range(files):
            holder = 1000 + random.randrange(1000)
            node.holders = node.number, holder
            await node.write_file(f"{DIRECTORY}/{number}-{rank}", b"shard")
            copy = copy_key(node.wrote.ino, holder)
            await client.txn(Txn().put(copy, encode(node.wrote.version)))
        nursery.cancel_scope.cancel()
    node.close()


async def save_all(directory: Path, client: Etcd, nodes: int, files: int) -> None:
    """Lets all nodes save, AT_ONCE of them in parallel."""
    limiter = trio.CapacityLimiter(AT_ONCE)

    async def save_one(number: int) -> None:
        async with limiter:
            await save(directory, client, number, files)

    async with trio.open_nursery() as nursery:
        for number in range(nodes):
            nursery.start_soon(save_one, number)


@click.command(help=__doc__)
@click.option("--nodes", default=999, help="nodes besides the real one", show_default=True)
@click.option("--files", default=8, help="files that each of them saves", show_default=True)
@json_option
def main(as_json: bool, nodes: int, files: int) -> None:
    """Print the load on etcd and on the real node."""
    with tempfile.TemporaryDirectory(prefix="cfs-", dir="/dev/shm") as scratch:
        cluster = EtcdCluster(Path(scratch) / "etcd")
        maker = NodeMaker(cluster)
        try:
            real = maker.add("z")
            (real.path / DIRECTORY).mkdir(parents=True)
            prefix = prefix_of(maker.url.rpartition("/")[2])
            client = Etcd(cluster.endpoints, prefix)
            trio.run(announce, client, nodes)
            time.sleep(3)  # until the real node has received the records
            idle_s = cpu_s(real.worker_pid)
            time.sleep(IDLE_S)
            idle_s = (cpu_s(real.worker_pid) - idle_s) / IDLE_S
            client = Etcd(cluster.endpoints, prefix)
            before, used_s = real.status()["cluster"], cpu_s(real.worker_pid)
            start_s = time.monotonic()
            trio.run(save_all, Path(scratch), client, nodes, files)
            took_s = time.monotonic() - start_s
            after = real.status()["cluster"]
            used_s = cpu_s(real.worker_pid) - used_s
            count = nodes * files
            received_bytes = after["etcd_watched_bytes"] - before["etcd_watched_bytes"]
            rows = [
                row(f"{nodes} nodes save {count:,} files", "s", took_s),
                row("etcd requests per file, joining included", "", client.requests / count),
                row("etcd transactions per file", "", client.transactions / count),
                row("sent to etcd per file", "B", client.sent_bytes / count),
                row("the real node: received from watches, in total", "B", received_bytes),
                row("the real node: CPU time", "s", used_s),
                row("the real node: CPU time if idle for as long", "s", idle_s * took_s),
            ]
            start_s, requests = time.monotonic(), real.status()["cluster"]["etcd_requests"]
            found = sum(entry.stat().st_size for entry in os.scandir(real.path / DIRECTORY))
            rows.append(row("the real node: listing all files", "s", time.monotonic() - start_s))
            assert found == count * len(b"shard")
            requests = real.status()["cluster"]["etcd_requests"] - requests
            print_rows([*rows, row("etcd requests of this listing", "", requests)], as_json)
        finally:
            for mount in maker.mounts:
                mount.kill_supervisor()
                mount.close()
            cluster.close()


if __name__ == "__main__":
    main()
