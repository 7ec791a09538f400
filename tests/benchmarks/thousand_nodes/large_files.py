"""Measures the elected node while many nodes upload a checkpoint of real size. Needs root.

etcd and the elected node, with its S3 client, are real. The other nodes and the store only account for the bytes.
"""

import gc
import os
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import click
import trio
from trio.to_thread import run_sync

from mount.bench.report import Row
from mount.console.output import json_option
from tests.benchmarks.rows import print_rows
from tests.benchmarks.thousand_nodes.links import LINK_BYTES_S
from tests.benchmarks.thousand_nodes.nodes import SimulatedCluster
from tests.benchmarks.thousand_nodes.site import cpu_s, running_cluster
from tests.benchmarks.thousand_nodes.store import CountingStore
from tests.support.harness import Mount

FILE_MIB = 8382
POLL_S = 0.2
LIMIT_S = 900
CPU_PER_FILE = "elected node: CPU time per file", "ms"
MEMORY = "elected node: most memory", "MiB"
Figures = dict[tuple[str, str], float]


def process_figure(pid: int, name: str) -> int:
    return int(Path(f"/proc/{pid}/status").read_text().partition(f"\n{name}:")[2].split()[0])


async def sample(figure: Callable[[], int], samples: list[int]) -> None:
    while True:
        samples.append(figure())
        await trio.sleep(POLL_S)


async def measure(real: Mount, cluster: SimulatedCluster, nodes: int, each: int) -> Figures:
    """Saves *each* files on every node, and waits until they are durable."""
    pid, store, files, threads = real.worker_pid, cluster.store, nodes * each, []
    async with trio.open_nursery() as nursery:
        await cluster.start(nursery, nodes)
        gc.freeze()  # else collections take most of this process's time
        await run_sync(os.makedirs, real.path / "run/step_1")
        nursery.start_soon(sample, partial(process_figure, pid, "Threads"), threads)
        began_s, began_cpu_s, requests = time.monotonic(), cpu_s(pid), store.requests
        await cluster.save("run/step_1", files)
        saved_s = time.monotonic() - began_s
        wait = partial(real.cli, "wait", "-q", "--timeout", f"{LIMIT_S}s", timeout=LIMIT_S)
        await run_sync(wait, str(real.path))
        durable_s, used_s = time.monotonic() - began_s, cpu_s(pid) - began_cpu_s
        nursery.cancel_scope.cancel()
    sizes = [store.objects[f"run/step_1/rank_{rank}.pt"].size for rank in range(files)]
    assert sizes == [cluster.file_bytes] * files
    link_s = each * cluster.file_bytes / LINK_BYTES_S
    return {
        ("size of the checkpoint", "GB"): sum(sizes) / 1e9,
        ("until the simulation has closed the last file", "s"): saved_s,
        ("until it is durable", "s"): durable_s,
        ("the same, divided by the time that the links need", ""): durable_s / link_s,
        ("elected node: CPU time", "s"): used_s,
        CPU_PER_FILE: 1000 * used_s / files,
        ("elected node: requests to the store per file", ""): (store.requests - requests) / files,
        ("elected node: contents read per file", "B"): cluster.served_bytes / files,
        ("elected node: most threads", ""): max(threads),
        MEMORY: process_figure(pid, "VmHWM") / 1024,
    }


def simulate(nodes: int, each: int, mib: int) -> Figures:
    with CountingStore() as store, running_cluster(nodes, store) as (real, cluster):
        cluster.file_bytes = mib << 20
        try:
            return trio.run(measure, real, cluster, nodes, each)
        finally:
            store.shutdown()


@click.command(help=__doc__)
@click.option("--nodes", default="128,1000", help="nodes of each cluster", show_default=True)
@click.option("--each", default=16, help="files of each node", show_default=True)
@click.option("--mib", default=FILE_MIB, help="size of each file", show_default=True)
@json_option
def main(as_json: bool, nodes: str, each: int, mib: int) -> None:
    rows: dict[tuple[str, str], dict[str, list[float]]] = {}
    for count in map(int, nodes.split(",")):
        for name, value in simulate(count, each, mib).items():
            rows.setdefault(name, {})[f"{count:,} nodes"] = [value]
    print_rows([Row(name, unit, False, samples) for (name, unit), samples in rows.items()], as_json)


if __name__ == "__main__":
    main()
