"""Kills jobs, in turn with and without a node, and counts the jobs that resume by their own logic. Needs root and etcd.

Four clusters of three nodes share the kills: with and without a store (a directory), and with copying between nodes
faster and slower than saving. All other settings are the defaults. A job restarts at once, up to three times.
Exit status 1 if any job did not resume.
"""

import argparse
import contextlib
import json
import multiprocessing
import random
import statistics
import sys
from pathlib import Path

from mount.console.output import print_table
from tests.benchmarks.kills.job import LAYOUTS, MIXTURE
from tests.benchmarks.kills.trial import Kill, kill_once
from tests.cluster.conftest import NodeMaker
from tests.cluster.resume.site import Site
from tests.support import harness
from tests.support.services.etcd import EtcdCluster

CLUSTERS = (
    "store, fast copies",
    "no store, slow copies",
    "store, slow copies",
    "no store, fast copies",
)
SLOW_COPIES = "peer_mib_s = 0.7\n"  # a node saves about 2 MiB/s


def run_cluster(position: int, options: argparse.Namespace) -> list[Kill]:
    """Makes the kills of one cluster. Runs in a process of its own."""
    kind, kills = CLUSTERS[position], []
    with contextlib.ExitStack() as stack:
        stack.callback(harness.close_all)
        etcd = stack.enter_context(contextlib.closing(EtcdCluster(harness.session_base() / "etcd")))
        maker = stack.enter_context(contextlib.closing(NodeMaker(etcd)))
        maker.settings = SLOW_COPIES if "slow" in kind else ""
        store = harness.session_base() / "store"
        store.mkdir()
        site = Site(maker, store if kind.startswith("store") else None)
        layouts = options.layout or list(LAYOUTS)
        for turn, number in enumerate(range(position, options.kills, len(CLUSTERS))):
            layout = layouts[(options.seed + turn // 2 + 2 * position) % len(layouts)]
            rng = random.Random(f"{options.seed} {number}")
            kill = kill_once(site, number, layout, rng, with_node=turn % 2 == 0)
            outcome = (
                f"FAILED: {kill.failure}"
                if kill.failure
                else f"resumed after {kill.resume_s:.1f} s"
            )
            print(
                f"kill {number} of {victim_of(kill)} ({kind}, {layout}): {outcome}",
                file=sys.stderr,
                flush=True,
            )
            kills.append(kill)
    return kills


def victim_of(kill: Kill) -> str:
    return "the node" if kill.with_node else "the job"


def summary(kills: list[Kill]) -> dict[str, float | None]:
    resumed = [kill for kill in kills if not kill.failure]
    figures: dict[str, float | None] = {
        "kills": len(kills),
        "in_save": sum(kill.in_save for kill in kills),
        "elected": sum(kill.was_elected for kill in kills),
        "resumed": len(resumed),
        "failed_starts": sum(kill.failed_starts for kill in kills),
        "mixtures": sum(MIXTURE in kill.failure for kill in kills),
    }
    for field in ("steps_lost", "resume_s"):
        values = [getattr(kill, field) for kill in resumed]
        for name, pick in (("median", statistics.median), ("max", max)):
            figures[f"{name}_{field}"] = round(pick(values), 1) if values else None
    return figures


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.benchmarks.kills", description=__doc__)
    parser.add_argument("--kills", type=int, default=200)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--layout", action="append", choices=LAYOUTS, help="default: all")
    parser.add_argument("--parallel", type=int, default=2, help="clusters that run at once")
    parser.add_argument(
        "--logs",
        type=Path,
        default="build/slowest-resume.log",
        help="file for the logs of the slowest resume",
    )
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    if min(options.kills, options.parallel) < 1:
        parser.error("--kills and --parallel must be at least 1")
    tasks = [(position, options) for position in range(min(options.kills, len(CLUSTERS)))]
    with multiprocessing.get_context("fork").Pool(options.parallel, maxtasksperchild=1) as pool:
        groups = dict(zip(CLUSTERS, pool.starmap(run_cluster, tasks, chunksize=1), strict=False))
    kills = [kill for group in groups.values() for kill in group]
    slowest = max(kills, key=lambda kill: kill.resume_s)
    options.logs.parent.mkdir(parents=True, exist_ok=True)
    options.logs.write_text(f"{slowest._replace(logs='', failure='')}\n{slowest.logs}")
    print(f"the logs of the slowest resume are in {options.logs}", file=sys.stderr)
    for kill in kills:
        groups.setdefault(kill.layout, []).append(kill)
    for kill in kills:
        groups.setdefault(victim_of(kill), []).append(kill)
    rows = {name: summary(group) for name, group in (groups | {"all": kills}).items()}
    if options.json:
        print(json.dumps(rows))
    else:
        print_table(
            ("", *rows["all"]), ([name, *map(str, row.values())] for name, row in rows.items())
        )
    return int(any(kill.failure for kill in kills))


if __name__ == "__main__":
    sys.exit(main())
