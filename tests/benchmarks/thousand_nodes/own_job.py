"""Compares the saves of a job on the elected node and on another real node, while the others upload. Needs root.

The job's files get no replicas and no uploads, because the simulated nodes and store could not take them.
"""

import multiprocessing
import os
import shutil
import time
from collections import defaultdict
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from pathlib import Path

import click
import trio
from trio.to_thread import run_sync

from mount.bench.report import Row
from mount.console.output import json_option
from tests.benchmarks.rows import print_rows
from tests.benchmarks.thousand_nodes.large_files import FILE_MIB
from tests.benchmarks.thousand_nodes.nodes import SimulatedCluster
from tests.benchmarks.thousand_nodes.site import running_cluster
from tests.benchmarks.thousand_nodes.store import CountingStore
from tests.support.harness import Mount

RULE = '[[rules]]\npath = "job/**"\npersist = "never"\nreplicas = 0\n'
RANKS, SHARD = 8, bytes(32 << 20)
IDLE_SAVES, PAUSE_S = 5, 0.5
IDLE = "a save of 256 MiB by 8 ranks, in an idle cluster"
SAVING = "while the other nodes save"
UPLOADING = "while they upload"


def save_ms(directory: Path) -> float:
    directory.mkdir(parents=True)
    began_s = time.monotonic()
    with ThreadPoolExecutor(RANKS) as ranks:
        list(ranks.map(lambda rank: (directory / f"rank_{rank}").write_bytes(SHARD), range(RANKS)))
    took_s = time.monotonic() - began_s
    shutil.rmtree(directory)
    return 1000 * took_s


async def measure(
    job: ProcessPoolExecutor, mounts: list[Mount], cluster: SimulatedCluster, nodes: int, each: int
) -> list[Row]:
    samples: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))

    async def save_on_both(phase: str) -> None:
        for name, mount in zip(("elected", "other"), mounts, strict=True):
            saving = job.submit(save_ms, mount.path / "job" / name)
            samples[phase][f"{name} node"].append(await run_sync(saving.result))
        await trio.sleep(PAUSE_S)

    async with trio.open_nursery() as nursery:
        await cluster.start(nursery, nodes)
        await run_sync(os.makedirs, mounts[0].path / "run/step_1")
        for _ in range(IDLE_SAVES):
            await save_on_both(IDLE)
        async with trio.open_nursery() as others:
            others.start_soon(cluster.save, "run/step_1", nodes * each)
            while others.child_tasks:
                await save_on_both(SAVING)
        while len(cluster.uploaded) < nodes * each or UPLOADING not in samples:
            await save_on_both(UPLOADING)
        nursery.cancel_scope.cancel()
    return [Row(phase, "ms", False, dict(by_node)) for phase, by_node in samples.items()]


@click.command(help=__doc__)
@click.option("--nodes", default=128, help="simulated nodes", show_default=True)
@click.option("--each", default=6, help="files of each of them", show_default=True)
@click.option("--mib", default=FILE_MIB, help="size of each file", show_default=True)
@json_option
def main(as_json: bool, nodes: int, each: int, mib: int) -> None:
    with (
        # in this process, the job would share the GIL with the simulation
        ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as job,
        CountingStore() as store,
        running_cluster(nodes, store, "ab", RULE) as (*mounts, cluster),
    ):
        cluster.file_bytes = mib << 20
        try:
            rows = trio.run(measure, job, mounts, cluster, nodes, each)
        finally:
            store.shutdown()
    print_rows(rows, as_json)


if __name__ == "__main__":
    main()
