"""Rotates checkpoints on the virtual clock while a log stays open, and reports all that has grown.

python -m tests.cluster.simulation.growth 100000 [--one-mount] [LAYOUT...]
"""

import contextlib
import gc
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import NamedTuple
from unittest import mock

from tests.support.virtual.census import take_census
from tests.support.virtual.cluster import Cluster, run
from tests.support.virtual.node import LARGE_BYTES, Node
from tests.support.virtual.writer import Process

DATA = bytes(LARGE_BYTES + 1)
KEPT = 2
SLACK = 12  # a census also counts the work in progress, and caches that are emptied when full
HISTORY_SAVES = 200  # the models of etcd and of the store forget older changes
BURST = 20  # of a long run: a save with a pause costs twice the CPU time
GC_THRESHOLDS = 20_000, 10, 10
REST_S = 190.0  # a listing finds a deleted name, and two periods of trimming forget it
# Caches with a limit. They get a small one, so that a short run fills them.
LIMITS = (
    dict.fromkeys(
        (
            "fs.cache.file_sizes.SHAPES_KEPT",
            "fs.cache.open_files.USED_KEPT",
            "fs.cache.sources.FILES_KEPT",
            "replicator.saves.history.events.MAX_RUNS",
            "replicator.saves.history.events.MAX_RUN_EVENTS",
            "replicator.saves.history.safe_times.MAX_WAITING",
            "fs.metadata.logs.MAX_LOGS",
            "fs.metadata.logs.MAX_VERSIONS",
            "replicator.writeback.planning.differences.PAGE_ENTRIES",
            "replicator.saves.local_site.MAX_ENDINGS",
            "fs.writers.journal.MAX_ENDED",
            "fs.policy.series.MAX_REMEMBERED",
            "replicator.cluster.names.cache.record_cache._MAX_REMOVED",
            "replicator.cluster.names.cache.trimming.MAX_DELETED",
            "replicator.cluster.names.old_versions.kept_versions.MAX_KEPT",
            "replicator.replicas.locations.MAX_AVOIDED",
            "replicator.replicas.peer_server.MAX_COUNTED",
            "replicator.cluster.names.old_versions.kept_versions.MAX_OLD_DIGESTS",
            "fs.policy.grouping.MAX_CACHED",
            "fs.metadata.paths.MAX_CACHED",
            "replicator.saves.book.MAX_ORDERED",
            "replicator.saves.evidence.habits.MAX_REMEMBERED",
            "replicator.cluster.names.cache.record_cache._MAX_DESCRIBED",
            "replicator.cluster.names.lookup.name_reader.MAX_REMEMBERED",
            "replicator.cluster.names.lookup.listed_files.MAX_REMEMBERED",
            "replicator.replicas.placement.MAX_CACHED",
            "fs.cache.space.bulk_writes.MAX_REMEMBERED",
            "fs.fuse.hot_directories.MAX_DIRECTORIES",
            "replicator.cluster.names.rights.directory_rights.MAX_SERIES",
            "replicator.writeback.planning.deleted_files.MAX_REMEMBERED",
        ),
        4,
    )
    | {
        "replicator.cluster.transport.part_upload.MAX_CACHED": 1,  # a census counts several items for each
    }
)


async def _write(node: Node, path: str, data: bytes) -> None:
    process = Process(node)
    await process.write(path, data)
    await process.exit()


async def _files(nodes: list[Node], step: int) -> None:
    """Saves one file under a temporary name, and renames it."""
    node = nodes[-1]
    await _write(node, f"run/step_{step}.pt.tmp", DATA)
    await node.rename(f"run/step_{step}.pt.tmp", f"run/step_{step}.pt")
    await node.remove(f"run/step_{step - KEPT}.pt")


async def _shards(nodes: list[Node], step: int) -> None:
    """Saves a directory with a file from each node, and a pointer to it."""
    for rank, node in enumerate(nodes):
        await _write(node, f"run/global_step{step}/rank_{rank}.pt", DATA)
    await _write(nodes[-1], "run/latest", f"global_step{step}".encode())
    await nodes[-1].remove(f"run/global_step{step - KEPT}")


async def _top_level(nodes: list[Node], step: int) -> None:
    """Saves a directory at the top of the mount."""
    await _write(nodes[0], f"checkpoint-{step}/model.pt", DATA)
    await nodes[0].remove(f"checkpoint-{step - KEPT}")


async def _one_name(nodes: list[Node], step: int) -> None:
    """Replaces one file, which another node reads."""
    await _write(nodes[-1], f"run/.tmp{step:x}", DATA)
    await nodes[-1].rename(f"run/.tmp{step:x}", "run/last.pt")
    await nodes[len(nodes) // 2].read("run/last.pt")


LAYOUTS: dict[str, Callable[[list[Node], int], Awaitable[None]]] = {
    "files": _files,
    "shards": _shards,
    "top_level": _top_level,
    "one_name": _one_name,
}


class Growth(NamedTuple):
    """*grown*: the sizes after the first and after all saves. *alarms*: logged errors. *save_s*: CPU time."""

    grown: dict[str, tuple[int, int]]
    alarms: list[str]
    save_s: float


def measure(
    layout: str, first: int, saves: int, *, pause_s: float = 1.0, burst: int = 1, **options: object
) -> Growth:
    """Compares the cluster after *first* saves and after all *saves*.

    The job pauses after each *burst* of saves. *options*: of `run`.
    """

    async def story(cluster: Cluster) -> Growth:
        nodes = [await cluster.add(name) for name in ("abc" if options.get("cluster", 1) else "a")]
        log = await Process(nodes[-1]).open("run/train.log")
        sizes: list[Counter[str]] = []
        cpu_s, model, revision = 0.0, cluster.etcd.model, 0
        for step in range(1, saves + 1):
            began_s = time.process_time()
            nodes[-1].append(log, b".")
            await LAYOUTS[layout](nodes, step)
            await cluster.sleep(0 if step % burst else pause_s)
            cpu_s += time.process_time() - began_s
            cluster.log.clear()
            if not step % HISTORY_SAVES:
                cluster.store.history.clear()
                model.forget_history(revision)
                revision = model.revision
            if step in (first, saves):
                await cluster.sleep(REST_S)
                sizes.append(take_census(cluster))
        early, late = sizes
        grown = {
            name: (early[name], size) for name, size in late.items() if size > early[name] + SLACK
        }
        return Growth(grown, cluster.alarms, cpu_s / saves)

    with contextlib.ExitStack() as stack:
        for name, limit in LIMITS.items():
            stack.enter_context(mock.patch(name, limit))
        stack.callback(gc.set_threshold, *gc.get_threshold())
        gc.set_threshold(*GC_THRESHOLDS)
        return run(story, **{"has_store": True, "is_traced": False} | options)


def main() -> int:
    saves, has_grown = int(sys.argv[1]), False
    options = {"cluster": ""} if "--one-mount" in sys.argv else {}
    for layout in [word for word in sys.argv[2:] if word != "--one-mount"] or LAYOUTS:
        growth = measure(layout, min(1000, saves // 3), saves, burst=BURST, **options)
        print(f"{layout}: {growth.save_s * 1000:.0f} ms of CPU for each save")
        for name, (early, late) in sorted(growth.grown.items()):
            print(f"  {name} has grown from {early} to {late}")
        for alarm in growth.alarms[:10]:
            print(f"  ERROR {alarm}")
        has_grown |= bool(growth.grown or growth.alarms)
    return int(has_grown)


if __name__ == "__main__":
    sys.exit(main())
