"""Measures etcd and one real mount while many simulated nodes save again and again. Needs root.

A cluster of three real nodes, with an etcd of its own, is measured in turns. Both share the cores with the simulation.
"""

import contextlib
import gc
import itertools
import multiprocessing
import os
import statistics
import time
from collections import defaultdict
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path
from typing import NamedTuple

import click
import trio
from trio.to_thread import run_sync

from fs.threads import for_each
from mount.bench.report import Row
from mount.console.output import json_option
from tests.benchmarks.rows import print_rows
from tests.benchmarks.thousand_nodes.etcd_nodes import SavingNode
from tests.benchmarks.thousand_nodes.large_files import LIMIT_S, process_figure
from tests.benchmarks.thousand_nodes.nodes import AT_ONCE, SimulatedCluster
from tests.benchmarks.thousand_nodes.site import cpu_s, running_cluster
from tests.benchmarks.thousand_nodes.store import CountingStore
from tests.support.harness import Mount
from tests.support.services.etcd import Member

FILE_BYTES = 2 << 20
RULES = '[[rules]]\npath = "probe/**"\npersist = "never"\n'
PROBED_FILES, PROBES_BETWEEN = 5, 5
Samples = defaultdict[tuple[str, str], list[float]]


class Usage(NamedTuple):
    """What etcd has used and done so far. *requests*: about keys."""

    time_s: float
    cpu_s: float
    requests: float
    changes: float

    @classmethod
    def of(cls, etcd: Member) -> Usage:
        changes = etcd.metric("etcd_mvcc_put_total") + etcd.metric("etcd_mvcc_delete_total")
        requests = etcd.metric("grpc_server_started_total", "etcdserverpb.KV")
        return cls(time.monotonic(), cpu_s(etcd.pid), requests, changes)

    def since(self, before: Usage) -> Usage:
        return Usage(*(now - then for now, then in zip(self, before, strict=True)))


def probe_ms(directory: Path) -> tuple[float, float]:
    """Returns the medians of the times to create a file, and to close it."""
    directory.mkdir(exist_ok=True)
    creates, closes = [], []
    for number in range(PROBED_FILES):
        began_s = time.perf_counter()
        with open(directory / f"{number}", "wb", buffering=0) as file:
            creates.append(time.perf_counter() - began_s)
            file.write(b"x")
            began_s = time.perf_counter()
        closes.append(time.perf_counter() - began_s)
        time.sleep(0.02)
    for path in list(directory.iterdir()):
        path.unlink()
    return 1000 * statistics.median(creates), 1000 * statistics.median(closes)


async def save(elected: Mount, cluster: SimulatedCluster, step: int, each: int) -> None:
    """Saves a checkpoint on all nodes, deletes the one before, and waits for the store."""
    nodes, new, old = cluster.nodes.values(), f"run/step_{step}", f"run/step_{step - 1}"
    await run_sync(os.makedirs, elected.path / new)
    await for_each(nodes, lambda node: node.save_files(new, each), AT_ONCE)
    if step > 1:
        await for_each(nodes, lambda node: node.delete_files(old, each), AT_ONCE)
        await run_sync(os.rmdir, elected.path / old)
    wait = partial(elected.cli, "wait", "-q", "--timeout", f"{LIMIT_S}s", timeout=LIMIT_S)
    await run_sync(wait, str(elected.path / "run"))
    objects = cluster.store.objects.copy()
    sizes = [objects[key].size for key in objects if key.startswith(f"{new}/rank")]
    assert sizes == [FILE_BYTES] * each * len(nodes)


class Measurement:
    """Lets *cluster* save. A process of *job* creates files on its node *probed*, and on *reference*."""

    def __init__(
        self,
        job: ProcessPoolExecutor,
        reference: Mount,
        elected: Mount,
        probed: Mount,
        cluster: SimulatedCluster,
    ) -> None:
        self._job = job
        self._mounts = probed, reference
        self._elected = elected
        self._cluster = cluster
        self._samples: Samples = defaultdict(list)

    async def _probe(self, phase: str, pause_s: float) -> None:
        await trio.sleep(pause_s)
        ours, theirs = [
            await run_sync(self._job.submit(probe_ms, mount.path / "probe").result)
            for mount in self._mounts
        ]
        for call, took_ms, usual_ms in zip(("create", "close"), ours, theirs, strict=True):
            self._samples[f"{call} {phase}", "ms"].append(took_ms)
            self._samples[f"{call} {phase}, divided by three nodes", ""].append(took_ms / usual_ms)

    async def _cycle(self, step: int, each: int, pause_s: float) -> None:
        samples, etcd, nodes = self._samples, self._cluster.server, len(self._cluster.nodes)
        began = await run_sync(Usage.of, etcd)
        async with trio.open_nursery() as saving:
            saving.start_soon(save, self._elected, self._cluster, step, each)
            while saving.child_tasks:
                await self._probe("during a save", pause_s / PROBES_BETWEEN)
        saved = await run_sync(Usage.of, etcd)
        for _ in range(PROBES_BETWEEN):
            await self._probe("between saves", pause_s / PROBES_BETWEEN)
        busy, idle = saved.since(began), (await run_sync(Usage.of, etcd)).since(saved)
        samples["etcd: CPU between saves", "% of a core"].append(100 * idle.cpu_s / idle.time_s)
        if step > 1:  # the first save deletes nothing
            samples["a save, until it is durable", "s"].append(busy.time_s)
            samples["etcd: CPU time in a save, per node", "ms"].append(1000 * busy.cpu_s / nodes)
            extra_s = busy.cpu_s - busy.time_s * idle.cpu_s / idle.time_s
            samples["etcd: extra CPU time of a save, per node", "ms"].append(1000 * extra_s / nodes)
            samples["etcd: requests per file", ""].append(busy.requests / nodes / each)
            samples["etcd: changes per file", ""].append(busy.changes / nodes / each)

    async def run(self, nodes: int, each: int, length_s: float, pause_s: float) -> Samples:
        samples, etcd = self._samples, self._cluster.server
        async with trio.open_nursery() as nursery:
            await self._cluster.start(nursery, nodes, SavingNode)
            gc.freeze()  # else collections take most of this process's time
            end_s = trio.current_time() + length_s
            for step in itertools.count(1):
                await self._cycle(step, each, pause_s)
                if step > 1 and trio.current_time() >= end_s:
                    break
            size_bytes = etcd.metric("etcd_mvcc_db_total_size_in_bytes")
            samples["saves", ""].append(step)
            samples["etcd: size of its database at the end", "MiB"].append(size_bytes / (1 << 20))
            samples["etcd: most memory", "MiB"].append(process_figure(etcd.pid, "VmHWM") / 1024)
            nursery.cancel_scope.cancel()
        return samples


def simulate(nodes: int, each: int, length_s: float, pause_s: float) -> Samples:
    with contextlib.ExitStack() as stack:
        job = stack.enter_context(ProcessPoolExecutor(1, multiprocessing.get_context("spawn")))
        store = stack.enter_context(CountingStore())
        stack.callback(store.shutdown)
        _, reference, _, _ = stack.enter_context(running_cluster(0, None, "abc", RULES))
        elected, probed, cluster = stack.enter_context(running_cluster(nodes, store, "ab", RULES))
        cluster.file_bytes = FILE_BYTES
        measurement = Measurement(job, reference, elected, probed, cluster)
        return trio.run(measurement.run, nodes, each, length_s, pause_s)


@click.command(help=__doc__)
@click.option("--nodes", default="128,1000", help="nodes of each cluster", show_default=True)
@click.option("--each", default=16, help="files of each node", show_default=True)
@click.option("--minutes", default=10.0, help="of at least two saves", show_default=True)
@click.option("--pause-s", default=20.0, help="between saves", show_default=True)
@json_option
def main(as_json: bool, nodes: str, each: int, minutes: float, pause_s: float) -> None:
    rows: dict[tuple[str, str], dict[str, list[float]]] = {}
    for count in map(int, nodes.split(",")):
        for name, samples in simulate(count, each, 60 * minutes, pause_s).items():
            rows.setdefault(name, {})[f"{count:,} nodes"] = samples
    print_rows([Row(name, unit, False, samples) for (name, unit), samples in rows.items()], as_json)


if __name__ == "__main__":
    main()
