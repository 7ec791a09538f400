"""Measures a cluster of a thousand nodes that save checkpoints and lose a node. Needs root.

etcd, the store (a directory) and the publishing node are real. That node stores none of the files. The others are
simulated (tests.benchmarks.thousand_nodes.nodes).
"""

import gc
import os
import string
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import NamedTuple

import click
import trio
from trio.to_thread import run_sync

from mount.bench.report import Row
from mount.console.output import json_option
from tests.benchmarks.rows import print_rows
from tests.benchmarks.thousand_nodes.nodes import SimulatedCluster
from tests.benchmarks.thousand_nodes.site import cpu_s, running_cluster
from tests.support.harness import Mount

CONTENTS = bytes(16 << 10)  # of every file
IDLE_S = 5.0
POLL_S = 0.5
PHASE_S = 900


class Counts(NamedTuple):
    """What has been used so far: by the publishing node, and by the simulated nodes."""

    time_s: float
    cpu_s: float
    requests: int
    sent_bytes: int
    others_requests: int
    others_watched_bytes: int

    def since(self, before: Counts) -> Counts:
        return Counts(*(now - then for now, then in zip(self, before, strict=True)))


class Measurement:
    """Measures the publishing node *real* and *cluster*, which share *store*."""

    def __init__(self, real: Mount, cluster: SimulatedCluster, store: Path) -> None:
        self._real = real
        self._pid = real.worker_pid
        self._cluster = cluster
        self._store = store

    async def _counts(self) -> Counts:
        status, cluster = (await run_sync(self._real.status))["cluster"], self._cluster
        return Counts(
            time.monotonic(), cpu_s(self._pid), status["etcd_requests"], status["etcd_sent_bytes"],
            cluster.client.requests, cluster.watched_bytes,
        )  # fmt: skip

    async def _until(self, condition: Callable[[], bool]) -> None:
        with trio.fail_after(PHASE_S):
            while not await run_sync(condition):  # noqa: ASYNC110
                await trio.sleep(POLL_S)

    async def _idle(self) -> Counts:
        before = await self._counts()
        await trio.sleep(IDLE_S)
        return (await self._counts()).since(before)

    async def run(self, run: str, files: int) -> dict[tuple[str, str], float]:
        """Saves a checkpoint in *run*, and loses a node in the next save. Returns the figures by name and unit."""
        cluster, top = self._cluster, self._real.path / run
        await run_sync(os.makedirs, top / "step_1")
        idle, before = await self._idle(), await self._counts()
        copies, uploads = cluster.copies + files, len(cluster.uploaded) + files
        await cluster.save(f"{run}/step_1", files)
        await self._until(lambda: cluster.copies >= copies and len(cluster.uploaded) >= uploads)
        wait = partial(self._real.cli, "wait", "-q", "--timeout", f"{PHASE_S}s", timeout=PHASE_S)
        await run_sync(wait, str(top))
        save = (await self._counts()).since(before)
        stored = [path.read_bytes() for path in (self._store / run / "step_1").glob("rank_*")]
        assert stored == [CONTENTS] * files

        await run_sync((top / "step_2").mkdir)
        before = await self._counts()
        await next(iter(cluster.nodes.values())).die_in_save(f"{run}/step_2/rank_0.pt")
        await self._until(lambda: os.listdir(top) == ["step_1"])
        loss = (await self._counts()).since(before)
        assert await run_sync((top / "step_1/rank_0.pt").read_bytes) == CONTENTS
        return {
            ("until all files are replicated and uploaded", "s"): save.time_s,
            ("etcd requests per file", ""): (save.requests + save.others_requests) / files,
            ("of these, by the publishing node", ""): save.requests / files,
            ("sent to etcd by the publishing node, per file", "B"): save.sent_bytes / files,
            ("received by the other nodes' watches, per file", "B"): save.others_watched_bytes / files,
            ("publishing node: CPU time per file", "ms"): 1000 * save.cpu_s / files,
            ("publishing node: CPU time per second before the save", "ms"): 1000 * idle.cpu_s / idle.time_s,
            ("loss of a node: until its save is set aside", "s"): loss.time_s,
            ("loss of a node: etcd requests", ""): loss.requests + loss.others_requests,
            ("loss of a node: CPU time of the publishing node", "s"): loss.cpu_s,
            ("loss of a node: the same per file", "ms"): 1000 * loss.cpu_s / files,
        }  # fmt: skip


async def measure(
    real: Mount, cluster: SimulatedCluster, store: Path, nodes: int, sizes: tuple[int, ...]
) -> list[Row]:
    rows: dict[tuple[str, str], dict[str, list[float]]] = {}
    async with trio.open_nursery() as nursery:
        await cluster.start(nursery, nodes)
        gc.freeze()  # else collections take most of this process's time
        measurement = Measurement(real, cluster, store)
        for letter, files in zip(string.ascii_lowercase, sizes, strict=False):
            figures = {("watches of the simulated nodes", ""): cluster.watches}
            for name, value in (figures | await measurement.run(f"job-{letter}", files)).items():
                rows.setdefault(name, {})[f"{files:,} files"] = [value]
        nursery.cancel_scope.cancel()
    return [Row(name, unit, False, samples) for (name, unit), samples in rows.items()]


@click.command(help=__doc__)
@click.option("--nodes", default=1000, help="nodes besides the real one", show_default=True)
@click.option("--files", default="800,8000", help="files of each checkpoint", show_default=True)
@json_option
def main(as_json: bool, nodes: int, files: str) -> None:
    """Print the load on etcd and on the publishing node."""
    with running_cluster(nodes) as (real, cluster):
        cluster.file_bytes, sizes = len(CONTENTS), tuple(map(int, files.split(",")))
        rows = trio.run(measure, real, cluster, cluster.directory / "store", nodes, sizes)
    print_rows(rows, as_json)


if __name__ == "__main__":
    main()
