"""Measures when a large save of many nodes is in a bucket with Amazon's timing, on the virtual clock.

    python -m tests.cluster.simulation.large_saves 16 128

The workers are the real ones. Files and parts are SCALE times smaller than they count, so their numbers are true.
Hashing and replicas take no time, and such small files have no piece tables.
"""

import argparse
import io
import random
import statistics
import zipfile
from typing import NamedTuple
from unittest import mock

import trio

from fs.storage.s3.options import COPY_PART_BYTES
from fs.threads import for_each
from mount.config import loader
from mount.config.settings import Settings
from mount.node.uploads import transfer_sizes
from replicator.writeback.cluster import file_orders
from replicator.writeback.context import TransferSizes
from replicator.writeback.transfer import running_uploads
from tests.support.virtual.cluster import PATIENCE_S, Cluster, run
from tests.support.virtual.timing import WRITES_PER_S, AmazonTiming
from tests.support.virtual.writer import Process

SCALE = 1 << 16
RANKS, NODE_BYTES, CORES = 8, 53 * 10**9, 128  # of each node
LAYOUTS = "numbered", "fixed", "rotated"
_REAL = transfer_sizes(Settings().part_bytes(), is_directory=False)
SIZES = TransferSizes(
    part_bytes=_REAL.part_bytes // SCALE,
    single_put_bytes=_REAL.single_put_bytes // SCALE,
    grown_part_bytes=_REAL.grown_part_bytes // SCALE,
)


class Measured(NamedTuple):
    """*stored_s*: from the start of a save until the bucket has all files. The others: what links and prefix allow."""

    stored_s: float
    links_s: float
    prefix_s: float
    timing: AmazonTiming

    @property
    def ratio(self) -> float:
        return self.stored_s / max(self.links_s, self.prefix_s)


def shard(tag: str, size_bytes: int) -> bytes:
    archive = io.BytesIO()
    with zipfile.ZipFile(archive, "w") as entries:
        entries.writestr(
            zipfile.ZipInfo("archive/data/0"), random.Random(tag).randbytes(size_bytes)
        )
    return archive.getvalue()


async def save(ranks: list[Process], layout: str, step: int, size_bytes: int) -> dict[str, bytes]:
    """Writes a shard for each rank, and then a marker. Returns the files."""
    directory = f"run/step_{step}" if layout == "numbered" else "run/last"
    if layout == "rotated" and step > 1:
        await ranks[0].remove("run/prev")
        await ranks[0].rename("run/last", "run/prev")
    await ranks[0].makedirs(directory)
    files = {
        f"{directory}/rank_{rank}.pt": shard(f"{step}/{rank}", size_bytes)
        for rank in range(len(ranks))
    }
    writes = zip(ranks, files.items(), strict=True)
    await for_each(writes, lambda write: write[0].write(*write[1]), len(ranks))
    marker = f"{directory}/trainer_state.json", b'{"step": %d}' % step
    await ranks[0].write(*marker)
    return files | dict([marker])


async def until_stored(cluster: Cluster, files: dict[str, bytes]) -> None:
    objects = cluster.store._objects
    with trio.fail_after(PATIENCE_S):
        for key, data in files.items():
            while key not in objects or objects[key].data != data:
                await cluster.sleep(0.02)


def measure(nodes: int, layout: str, link_bytes_per_s: float, seed: int) -> Measured:
    """Measures the third save of a job."""

    async def story(cluster: Cluster) -> Measured:
        store = cluster.store
        store.limits = store.limits._replace(min_part_bytes=1)
        for _ in range(nodes):
            await cluster.add()
        await cluster.elected()
        ranks = [Process(node) for node in cluster.nodes for _ in range(RANKS)]
        size_bytes = NODE_BYTES // RANKS // SCALE
        for step in (1, 2):
            await until_stored(cluster, await save(ranks, layout, step, size_bytes))
            await cluster.sleep(120)
        store.limits = store.limits._replace(max_copy_bytes=COPY_PART_BYTES // SCALE)
        for node in cluster.nodes:
            node.parts.uploads.transfer.sizes = SIZES
        timing = AmazonTiming(store, cluster.clock, seed, link_bytes_per_s, SCALE)
        cluster.network.timing, began_s = timing, trio.current_time()
        await until_stored(cluster, await save(ranks, layout, 3, size_bytes))
        prefix_s = timing.count("put_part") / WRITES_PER_S
        return Measured(
            trio.current_time() - began_s, NODE_BYTES / link_bytes_per_s, prefix_s, timing
        )

    with mock.patch.multiple(
        loader,
        usable_cores=lambda: CORES,
        memory_limit_bytes=lambda: 1 << 40,
        fastest_link_gbit=lambda: link_bytes_per_s * 8e-9,
    ):
        transfers = loader._default_transfers(has_bucket=True)
    with (
        mock.patch.object(file_orders, "NODE_BYTES_S", file_orders.NODE_BYTES_S / SCALE),
        mock.patch.object(running_uploads, "SHORT_BYTES", running_uploads.SHORT_BYTES // SCALE),
    ):
        return run(
            story, seed=seed, has_store=True, is_traced=False, transfers=transfers, lease_s=60
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("nodes", type=int, nargs="+")
    parser.add_argument("--layouts", nargs="+", choices=LAYOUTS, default=LAYOUTS[:2])
    parser.add_argument(
        "--gbit", type=int, nargs="+", default=[25, 100], help="of each node's link"
    )
    parser.add_argument("--seeds", type=int, default=3, help="the median is printed")
    options = parser.parse_args()
    print("| nodes | Gbit/s | names | stored | links | prefix | ratio | SlowDown |")
    print("| --- " * 8 + "|")
    for nodes in options.nodes:
        for gbit in options.gbit:
            for layout in options.layouts:
                runs = [
                    measure(nodes, layout, gbit * 1e9 / 8, seed) for seed in range(options.seeds)
                ]
                median_s = statistics.median_high(one.stored_s for one in runs)
                one = next(one for one in runs if one.stored_s == median_s)
                times = (f"{time_s:.1f} s" for time_s in one[:3])
                cells = (
                    nodes,
                    gbit,
                    layout,
                    *times,
                    f"{one.ratio:.2f}",
                    one.timing.count("SlowDown"),
                )
                print("|", " | ".join(map(str, cells)), "|", flush=True)


if __name__ == "__main__":
    main()
