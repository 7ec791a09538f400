"""Measures a cold load by many nodes that each read a part of every file, with Amazon's timing, on the virtual clock.

    python -m tests.cluster.simulation.large_loads 16 128

The workers are the real ones. Files, blocks and windows are SCALE times smaller than they count. Hashing takes no time.
A link limits what its node receives.
"""

import argparse
import contextlib
import os
import random
import sys
from collections import Counter
from collections.abc import Iterator
from typing import NamedTuple
from unittest import mock

import trio

from fs.threads import for_each
from mount.node.builder import import_stages
from tests.cluster.simulation.large_saves import until_stored
from tests.support.virtual.cluster import Cluster, run
from tests.support.virtual.network import PEERS
from tests.support.virtual.node import ROOT, Node
from tests.support.virtual.processes import current
from tests.support.virtual.timing import AmazonTiming

SCALE = 1 << 11
READ_BYTES, READER_BYTES_PER_S = (2 << 20) // SCALE, 5e9 / SCALE
# modules whose sizes are all scaled, and the sizes that others share with them
SCALED = "fs.cache.downloads.", "fs.storage.checksums", "replicator.replicas.shared_reads"
SHARED = "MIN_BLOCK_BYTES", "RANGE_BYTES", "MIN_SHARD_BYTES"


class Load(NamedTuple):
    """Each node reads one of the *parts* of each file. Neighbours read different ones."""

    nodes: int
    files: int = 8
    file_mib: int = 640
    parts: int = 10
    gbit: int = 100
    transfers: int = 128


class Measured(NamedTuple):
    """*fetched*: by all nodes, for each byte that they read."""

    took_s: float
    fetched: float


@contextlib.contextmanager
def scaled_down() -> Iterator[None]:
    import_stages({"cluster": True, "durable": ""})
    with contextlib.ExitStack() as stack:
        for name, module in list(sys.modules.items()):
            if not name.startswith(("fs.", "replicator.", "mount.")):
                continue
            for key, value in list(vars(module).items()):
                is_size = key in SHARED or (key.endswith("_BYTES") and name.startswith(SCALED))
                if is_size and value >= 256 << 10:
                    stack.enter_context(mock.patch.object(module, key, value // SCALE))
        stack.enter_context(mock.patch("fs.cache.downloads.streamed_range.new_buffer", bytearray))
        stack.enter_context(
            mock.patch("mount.node.kernel.Kernel.has_passthrough", return_value=True)
        )
        yield


async def read_part(node: Node, path: str, offsets: range, expected: bytes) -> None:
    vfs, fetcher = node.parts.vfs, node.parts.cache.manager.fetcher
    ino = (await node._find(path)).ino
    fh = await vfs.open(ino, os.O_RDONLY, ROOT)
    for offset in offsets[::READ_BYTES]:
        count = min(READ_BYTES, offsets.stop - offset)
        if found := await fetcher.fetch_range(ino, offset, count):
            data = os.pread(found.fd, count, offset)
        else:
            data = vfs.arena.read(ino, offset + count)[offset:]
        assert data == expected[offset : offset + count]
        await node._clock.sleep(count / READER_BYTES_PER_S)
    await vfs.release(fh)


def measure(load: Load, seed: int = 0) -> Measured:
    size, rng = (load.file_mib << 20) // SCALE, random.Random(seed)
    files = {f"run/step_1/__{rank}_0.distcp": rng.randbytes(size) for rank in range(load.files)}
    part_bytes, fetched = size // load.parts, Counter[Node]()

    async def load_on(node: Node) -> None:
        start = node_numbers[node] % load.parts * part_bytes
        for path, data in files.items():
            await node._call(lambda: read_part(node, path, range(start, start + part_bytes), data))  # noqa: B023
        fetched[node] = node.parts.cache.manager.fetcher.fetched_bytes

    async def story(cluster: Cluster) -> Measured:
        store, network = cluster.store, cluster.network
        store.limits = store.limits._replace(reads_per_block=4)
        writer = await cluster.add()
        for path, data in files.items():
            await writer.write(path, data)
        await until_stored(cluster, files)
        await cluster.sleep(60)
        for path in files:
            await writer.ask("evict", path)
        for number in range(load.nodes):
            node_numbers[await cluster.add()] = number
        await cluster.sleep(10)
        timing = network.timing = AmazonTiming(
            store, cluster.clock, seed, load.gbit * 1e9 / 8, SCALE
        )
        travel = network.transfer

        async def transfer(link: str, size_bytes: int) -> None:
            if link == PEERS and size_bytes:
                await timing.carry(current.get().host.name, size_bytes * SCALE)
            else:
                await travel(link, size_bytes)

        cluster.nursery.start_soon(cluster.keep_timers_exact)
        network.transfer, began_s = transfer, trio.current_time()
        await for_each(node_numbers, load_on, load.nodes)
        needed_bytes = load.nodes * load.files * part_bytes
        return Measured(trio.current_time() - began_s, fetched.total() / needed_bytes)

    node_numbers: dict[Node, int] = {}
    with scaled_down():
        return run(
            story, seed=seed, has_store=True, is_traced=False, transfers=load.transfers, lease_s=60, replicas=0
        )  # fmt: skip


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("nodes", type=int, nargs="+")
    for name, default in Load._field_defaults.items():
        parser.add_argument(f"--{name.replace('_', '-')}", type=int, default=default)
    options = vars(parser.parse_args())
    for nodes in options.pop("nodes"):
        took_s, fetched = measure(Load(nodes, **options))
        print(f"{nodes} nodes: {took_s:.2f} s, {fetched:.2f} bytes for each one read", flush=True)


if __name__ == "__main__":
    main()
