"""Measures the start and the end of `ckptfs run` on three nodes, beside the previous release. Needs root.

The jobs run without root, from the archives, in turns. A warm start follows a step that was killed during its upload;
it is compared with the cold start of the previous release. For the count of calls, the first node has the archive on
an imitated shared filesystem, with empty caches.
"""

import contextlib
import math
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from pathlib import Path

import click

from mount.bench.report import MOUNT, Row
from tests.benchmarks.job_costs.nodes import Node
from tests.benchmarks.rows import print_rows
from tests.cluster.network.net import Net
from tests.deploy.platforms import building, slurm
from tests.support.slow_directory import SlowDirectory
from tests.support.waiting import NEVER_S, wait_until
from tests.upgrade.installing import PREVIOUS, VERSIONS

NODES, OLD = "abc", VERSIONS[PREVIOUS]
WARM, REPLACED = "warm start", "warm start, one node replaced"
SLOW_MIB_S = 0.05  # no upload ends
STAMP = "date +started=%s.%N\n"
SAVE = """cd "$CKPTFS_DIR"; mkdir -p step_1; head -c 8M /dev/zero > step_1/rank_$SLURM_PROCID.pt
until [ "$(cat step_1/* | wc -c)" = $((24 << 20)) ]; do sleep 0.1; done
ckptfs wait --until replicated step_1; echo ready; exec sleep inf
"""
LOAD = """cd "$CKPTFS_DIR"; [ "$(cat step_1/* | wc -c)" = $((24 << 20)) ]; echo ready; exec sleep inf"""
ARCHIVE = click.Path(exists=True, dir_okay=False, resolve_path=True)


class Job:
    """Has a new directory in *store*. *trees*: the unpacked archive for each node."""

    def __init__(self, nodes, store, trees):
        self._nodes, self._trees, self._tasks, self._starts = nodes, trees, [], 0
        self._directory = tempfile.mkdtemp(dir=store.path)
        self._output = store.path.with_name("output")
        for node in nodes:
            node.reboot()

    def start(self, script):
        """Returns the seconds until the command runs on all nodes."""
        options = "--over", self._directory, "--size", "512MiB", "--listen", "eth0"
        self._output.write_text("")
        began_s, self._tasks = time.time(), []
        for rank, (node, tree) in enumerate(zip(self._nodes, self._trees, strict=True)):
            env = {
                "PATH": "/usr/bin:/usr/sbin",
                "HOME": "/tmp",
                "SLURM_JOB_ID": "7",
                "SLURM_STEP_ID": str(self._starts),
                "SLURM_STEP_NUM_NODES": str(len(NODES)),
                "SLURM_PROCID": str(rank),
                "SLURMD_NODENAME": node.name,
            }
            command = tree / "bin/ckptfs", "run", *options, "--", "sh", "-ec", STAMP + script
            with open(self._output, "a") as output:
                self._tasks.append(node.start(command, env, output))
        self._starts += 1
        return self._started_s() - began_s

    def _started_s(self):
        return max(map(float, self._await_lines("started=")))

    def _await_lines(self, head):
        def lines():
            text = self._output.read_text()
            assert not any(task.poll() for task in self._tasks), text
            return [line.removeprefix(head) for line in text.splitlines() if line.startswith(head)]

        wait_until(lambda: len(lines()) == len(NODES), f"the lines {head!r}", 0.05, limit_s=NEVER_S)
        return lines()

    def end(self):
        """Returns the seconds from the last command, which does nothing, to the last exit."""
        assert not any(task.wait(NEVER_S) for task in self._tasks), self._output.read_text()
        return time.time() - self._started_s()

    def kill(self):
        self._await_lines("ready")
        for node in self._nodes:
            node.signal(signal.SIGSTOP)
        for node, task in zip(self._nodes, self._tasks, strict=True):
            node.kill()
            task.wait()


def time_turn(nodes, store, trees, victim):
    """Yields the name, the release and the seconds of each measure."""
    for release, tree in trees.items():
        job = Job(nodes, store, [tree] * len(nodes))
        start_s, end_s = job.start(""), job.end()
        yield "cold start", release, start_s
        yield "end", release, end_s
        yield "cold start and end", release, start_s + end_s
        if release == OLD:
            yield WARM, OLD, start_s
            yield REPLACED, OLD, start_s
    store.limit(SLOW_MIB_S)
    job = Job(nodes, store, [trees[MOUNT]] * len(nodes))
    job.start(SAVE)
    job.kill()
    yield WARM, MOUNT, job.start(LOAD)
    job.kill()
    victim.reboot()
    yield REPLACED, MOUNT, job.start(LOAD)
    job.kill()
    assert not store.read_bytes, "a warm start has read its checkpoint from the store"
    store.limit(math.inf)


def count_calls(nodes, store, tree):
    with contextlib.closing(SlowDirectory(tree.with_name("shared"), slurm.USER)) as shared:
        subprocess.run(["cp", "-al", tree, shared.on_server], check=True)
        job = Job(nodes, store, [shared.path / tree.name, tree, tree])
        job.start("")
        job.end()
        return shared.calls


def measure(archives, samples):
    """Returns the rows. Its processes and mounts end with the namespaces of this process."""
    base, net, trees = Path(tempfile.mkdtemp()), Net(NODES), {}
    base.chmod(0o755)
    slurm.add_user(base, base)
    slurm.write_hosts(base / "hosts", net)
    for release, archive in archives.items():
        (base / release).mkdir()
        subprocess.run(["tar", "-C", base / release, "-xf", archive], check=True)
        trees[release] = base / release / "ckptfs"
    nodes = [Node(net, name, base / "hosts") for name in NODES]
    times_s = defaultdict(lambda: {release: [] for release in trees})
    with contextlib.closing(SlowDirectory(base / "fsx", slurm.USER)) as store:
        for turn in range(samples):
            for name, release, took_s in time_turn(nodes, store, trees, nodes[turn % len(nodes)]):
                click.echo(f"{name}, {release}: {took_s:.2f} s", err=True)
                times_s[name][release].append(took_s)
        calls = {release: [count_calls(nodes, store, tree)] for release, tree in trees.items()}
    rows = [Row(name, "s", False, by_release) for name, by_release in times_s.items()]
    return [*rows, Row("calls of a node to the archive", "calls", False, calls)]


def build(commit):
    code = f"import {building.__name__} as building; building.release({commit!r})"
    subprocess.run([sys.executable, "-c", code], stdout=sys.stderr, check=True)
    return next(building.release(commit).glob("*.tar.gz"))


@click.command(help=__doc__)
@click.option("--samples", type=click.IntRange(1), default=5)
@click.option("--archive", type=ARCHIVE, help="Default: build that of this checkout.")
@click.option("--previous", type=ARCHIVE, help=f"Default: build that of {OLD}.")
@click.option("--json", "as_json", is_flag=True)
@click.option("--isolated", is_flag=True, hidden=True)
def main(samples, archive, previous, as_json, isolated):
    if isolated:
        print_rows(measure({MOUNT: archive, OLD: previous}, samples), as_json)
        return
    if os.geteuid():
        raise click.ClickException("the nodes are namespaces: run this as root")
    archives = "--archive", archive or build(None), "--previous", previous or build(PREVIOUS)
    again = sys.executable, "-m", __spec__.name, "--isolated", *sys.argv[1:], *archives
    namespaces = "setpriv", "--pdeathsig=KILL", *slurm.NAMESPACES
    sys.exit(subprocess.call([*namespaces, "sh", "-c", slurm.ISOLATION, "-", *again]))


if __name__ == "__main__":
    main()
