"""Measures what small files cost on the three nodes of the race. Needs root.

Node c saves them, and node a publishes. All figures are per file. Two requests of node c are on the caller's path:
the lookup and the close. CPU times count until all files are uploaded.
"""

import contextlib
import itertools
import json
import os
import shutil
import subprocess
import time
from collections import defaultdict

import click

from mount.bench.report import Row
from mount.console.output import json_option
from mount.system import isolated
from tests.benchmarks.race.cpu import children_named, cpu_s
from tests.benchmarks.race.lab import Lab
from tests.benchmarks.race.systems import Ckptfs, Juicefs
from tests.benchmarks.rows import print_rows
from tests.support import harness
from tests.support.waiting import wait_until

CONTENTS = os.urandom(16 << 10)
POLL_S = 0.2


def etcd_requests(machine):
    command = isolated.command("mount.cli.main", "status", "--json", str(machine.path))
    env = os.environ | {"CKPTFS_RUN_DIR": f"{machine.base}/run"}
    return json.loads(subprocess.check_output(command, env=env))["cluster"]["etcd_requests"]


def save(directory, files):
    """Returns the stall."""
    began_s = time.monotonic()
    directory.mkdir()
    for number in range(files):
        (directory / f"{number}.dat").write_bytes(CONTENTS)
    return time.monotonic() - began_s


def wait_durable(system, name, files):
    sizes = {f"{number}.dat": len(CONTENTS) for number in range(files)}
    wait_until(lambda: system.is_durable(name, sizes), "uploads", POLL_S)


def measure_rival(system, name, files):
    stall_s = save(system.writer.path / name, files)
    wait_durable(system, name, files)
    return {("stall", "ms"): 1e3 * stall_s}


def measure_ckptfs(system, name, files):
    nodes = dict(zip("abc", system.machines, strict=True))
    processes = {f"node {n}": harness.pids_carrying(f"{m.base}/run") for n, m in nodes.items()}
    processes |= {"etcd": children_named("etcd"), "Ceph": children_named("ceph", "radosgw")}

    def used_ms():
        return {process: 1e3 * cpu_s(pids) for process, pids in processes.items()}

    requests = {node: etcd_requests(machine) for node, machine in nodes.items()}
    before, began_s = used_ms(), time.monotonic()
    stall_s = save(nodes["c"].path / name, files)
    during = used_ms()
    wait_durable(system, name, files)
    durable_s, after = time.monotonic() - began_s, used_ms()
    figures = {("stall", "ms"): 1e3 * stall_s, ("until durable", "ms"): 1e3 * durable_s}
    for node, machine in nodes.items():
        figures[f"etcd requests of node {node}", ""] = etcd_requests(machine) - requests[node]
    for process in processes:
        figures[f"CPU time of {process}", "ms"] = after[process] - before[process]
    figures["CPU time in all", "ms"] = sum(after.values()) - sum(before.values())
    figures["of this, during the stall", "ms"] = sum(during.values()) - sum(before.values())
    return figures


@click.command(help=__doc__)
@click.option("--files", default=300, show_default=True, help="of 16 KiB, in each round")
@click.option("--rounds", default=5, show_default=True)
@json_option
def main(as_json, files, rounds):
    samples = defaultdict(lambda: defaultdict(list))
    kinds = {"ckptfs": (Ckptfs, measure_ckptfs)}
    if all(map(shutil.which, Juicefs.programs)):
        kinds["JuiceFS"] = Juicefs, measure_rival
    with contextlib.ExitStack() as stack:
        stack.callback(harness.close_all)
        lab = Lab(stack)
        systems = {}
        for column, (kind, _) in kinds.items():
            systems[column] = stack.enter_context(contextlib.closing(kind(lab)))
            systems[column].start()
            measure_rival(systems[column], "warm-up", 20)
        # in turns, because the speed of a machine drifts; the names must not look like a series
        for number, (column, (_, measure)) in itertools.product(range(rounds), kinds.items()):
            for row, value in measure(systems[column], "x" * (1 + number), files).items():
                samples[row][column].append(value / files)
    if len(stalls := samples["stall", "ms"]) > 1:
        pairs = zip(*stalls.values(), strict=True)
        samples["stall / that of JuiceFS", "x"]["ckptfs"] = [
            ours / theirs for ours, theirs in pairs
        ]
    print_rows([Row(name, unit, False, dict(of)) for (name, unit), of in samples.items()], as_json)


if __name__ == "__main__":
    main()
