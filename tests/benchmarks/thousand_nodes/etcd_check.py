"""Compares the requests to etcd of three simulated nodes with those of three real ones. Needs root.

A fourth node is elected in both clusters. Locks and slices, which no simulated node uses, are counted too.
"""

import contextlib
import fcntl
import os
import time
from concurrent.futures import ThreadPoolExecutor

import click
import trio

from mount.bench.report import Row
from mount.console.output import json_option
from tests.benchmarks.rows import print_rows
from tests.benchmarks.thousand_nodes.etcd_load import FILE_BYTES, Usage, save
from tests.benchmarks.thousand_nodes.etcd_nodes import SavingNode, file_path
from tests.benchmarks.thousand_nodes.large_files import Figures
from tests.benchmarks.thousand_nodes.nodes import SimulatedCluster
from tests.benchmarks.thousand_nodes.site import running_cluster
from tests.benchmarks.thousand_nodes.store import CountingStore
from tests.support.harness import Mount
from tests.support.services.etcd import Member

NODES, OPEN_S, SLICE_BYTES = 3, 0.3, 1 << 16


def counts(etcd: Member, before: Usage, subject: str, number: int) -> Figures:
    used = Usage.of(etcd).since(before)
    return {
        (f"requests per {subject}", ""): used.requests / number,
        (f"changes per {subject}", ""): used.changes / number,
        ("watches of all four nodes", ""): etcd.metric("etcd_debugging_mvcc_watcher_total"),
    }


def save_really(elected: Mount, writers: list[Mount], step: int, each: int) -> None:
    """Does on real nodes what `save` does on simulated ones."""

    def paths(step: int, node: int) -> list[str]:
        return [file_path(f"{writers[node].path}/run/step_{step}", node, n) for n in range(each)]

    def write(node: int) -> None:
        with contextlib.ExitStack() as stack:
            for path in paths(step, node):
                stack.enter_context(open(path, "wb")).write(bytes(FILE_BYTES))
            time.sleep(OPEN_S)

    os.makedirs(elected.path / f"run/step_{step}")
    with ThreadPoolExecutor(NODES) as pool:
        list(pool.map(write, range(NODES)))
        if step > 1:
            list(pool.map(lambda node: list(map(os.unlink, paths(step - 1, node))), range(NODES)))
            os.rmdir(elected.path / f"run/step_{step - 1}")
    elected.cli("wait", "-q", str(elected.path / "run"))


def share_files(etcd: Member, writers: list[Mount], rounds: int) -> Figures:
    with open(writers[0].path / "shared", "wb") as file:
        file.truncate(rounds * NODES * SLICE_BYTES)
    before = Usage.of(etcd)
    for turn in range(rounds):
        with contextlib.ExitStack() as stack:
            for number, mount in enumerate(writers, turn * NODES):
                file = stack.enter_context(open(mount.path / "shared", "r+b"))
                os.pwrite(file.fileno(), b"x" * SLICE_BYTES, number * SLICE_BYTES)
            time.sleep(OPEN_S)
    figures, before = counts(etcd, before, "slice of a shared file", rounds * NODES), Usage.of(etcd)
    for mount in writers * rounds:
        with open(mount.path / "lock", "ab") as file:
            fcntl.lockf(file, fcntl.LOCK_EX)
    return figures | counts(etcd, before, "fcntl lock that changes nodes", rounds * NODES)


def measure_real(each: int, saves: int) -> Figures:
    with running_cluster(0, None, "abcd") as (elected, *writers, cluster):
        save_really(elected, writers, 1, each)
        before = Usage.of(cluster.server)
        for step in range(2, 2 + saves):
            save_really(elected, writers, step, each)
        figures = counts(cluster.server, before, "file", saves * NODES * each)
        return figures | share_files(cluster.server, writers, saves)


async def measure_simulated(
    elected: Mount, cluster: SimulatedCluster, each: int, saves: int
) -> Figures:
    cluster.file_bytes = FILE_BYTES
    async with trio.open_nursery() as nursery:
        await cluster.start(nursery, NODES, SavingNode)
        await save(elected, cluster, 1, each)
        before = Usage.of(cluster.server)
        for step in range(2, 2 + saves):
            await save(elected, cluster, step, each)
        figures = counts(cluster.server, before, "file", saves * NODES * each)
        nursery.cancel_scope.cancel()
    return figures


@click.command(help=__doc__)
@click.option("--each", default=16, help="files of each node", show_default=True)
@click.option("--saves", default=5, help="after the first one", show_default=True)
@json_option
def main(as_json: bool, each: int, saves: int) -> None:
    with CountingStore() as store, running_cluster(NODES, store) as (elected, cluster):
        simulated = trio.run(measure_simulated, elected, cluster, each, saves)
        store.shutdown()
    rows = {
        name: Row(*name, False, {"real": [value]})
        for name, value in measure_real(each, saves).items()
    }
    for name, value in simulated.items():
        rows[name].samples["simulated"] = [value]
    print_rows(list(rows.values()), as_json)


if __name__ == "__main__":
    main()
