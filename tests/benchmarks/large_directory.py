"""Measures what the unused files of a directory cost `ckptfs run --over`, beside an empty directory. Needs root.

The jobs run in turns, on an imitated shared filesystem. A warm start follows a kill with a pending save. The idle jobs
run at the same time, after each has listed 300 directories; their calls are counted once.
"""

import contextlib
import itertools
import os
import shutil
import signal
import tempfile
import time
from collections import defaultdict
from pathlib import Path

import click

from mount.bench.report import MOUNT, Row
from tests.benchmarks.rows import print_rows
from tests.mount.run.lib import JobSite
from tests.mount.run.test_alone import HOURLY
from tests.support.slow_directory import SlowDirectory

EMPTY = "empty directory"
NODES = {"one node": "a", "two nodes": "ab"}
FILES_IN_STEP, STEPS_IN_RUN, IDLE_DIRECTORIES = 100, 20, 300
SETTLE_S = 12  # the first pass of the watch lists the top directory
STAMP = 'cd "$CKPTFS_DIR"; test ! -e STOP; date +started=%s.%N\n'
SAVE = """if [ $SLURM_PROCID = 0 ]; then mkdir -p own/step_1; head -c 1M /dev/zero > own/step_1/model.pt; fi
echo ready; exec sleep inf"""


def fill(top, files, files_in_step):
    top.mkdir()
    for number in range(files):
        step, sample = divmod(number, files_in_step)
        folder = top / f"exp_{step // STEPS_IN_RUN}/step_{step % STEPS_IN_RUN}"
        if not sample:
            folder.mkdir(parents=True)
        os.close(os.open(f"{folder}/sample_{sample}.png", os.O_CREAT, 0o644))


@contextlib.contextmanager
def site_in(base):
    site = JobSite(Path(tempfile.mkdtemp(dir=base)))
    site.config.write_text(HOURLY)
    try:
        yield site
    finally:
        for task in site.tasks:
            if task.process.poll() is None:
                task.kill_all()
        with contextlib.redirect_stdout(None):
            site.close()


def start(site, directory, nodes, script, restarts=0):
    """Returns the tasks, and when the last of them had looked into the directory."""
    options = "--durable", str(directory), "--mountpoint", str(directory)
    tasks = site.start_step(dict.fromkeys(nodes, STAMP + script), *options, restarts=restarts)
    for task in tasks:
        task.until_printed("ready")
    return tasks, max(float(task.output.split("started=")[1].split()[0]) for task in tasks)


def time_job(site, directory, nodes):
    """Yields the name and the seconds of each measure."""
    began_s = time.time()
    tasks, started_s = start(site, directory, nodes, SAVE)
    yield "cold start", started_s - began_s
    for task in tasks:
        task.signal_all(signal.SIGSTOP)
    for task in tasks:
        task.kill_all()
    began_s = time.time()
    tasks, started_s = start(site, directory, nodes, "echo ready", restarts=1)
    yield "warm start", started_s - began_s
    for task in tasks:
        task.succeeds()
    yield "end", time.time() - started_s
    output = "".join(task.whole_output for task in tasks)
    assert "warm start:" in output, output
    for name in ("own", ".ckptfs-tier"):
        shutil.rmtree(directory / name)


def time_jobs(base, files, samples):
    times_s = defaultdict(lambda: {MOUNT: [], EMPTY: []})
    with contextlib.closing(SlowDirectory(base / "fsx", 0)) as store:
        fill(store.on_server / MOUNT, files, FILES_IN_STEP)
        fill(store.on_server / EMPTY, 0, FILES_IN_STEP)
        with site_in(base) as site:  # the first job loads the modules of all later ones
            list(time_job(site, store.path / EMPTY, "a"))
        for _, size, column in itertools.product(range(samples), NODES, (MOUNT, EMPTY)):
            with site_in(base) as site:
                for name, took_s in time_job(site, store.path / column, NODES[size]):
                    click.echo(f"{name}, {size}, {column}: {took_s:.2f} s", err=True)
                    times_s[f"{name}, {size}"][column].append(took_s)
    return [Row(name, "s", False, columns) for name, columns in times_s.items()]


def count_idle_calls(base, idle_s):
    with contextlib.ExitStack() as stack:
        stores = {}
        for size, nodes in NODES.items():
            store = stack.enter_context(contextlib.closing(SlowDirectory(base / nodes, 0)))
            fill(store.on_server / "run", IDLE_DIRECTORIES, 1)
            site = stack.enter_context(site_in(base))
            start(site, store.path / "run", nodes, "ls -R > /dev/null; echo ready; exec sleep inf")
            stores[size] = store
        time.sleep(SETTLE_S)
        before = {size: store.calls for size, store in stores.items()}
        time.sleep(idle_s)
        rates = {size: (store.calls - before[size]) * 60 / idle_s for size, store in stores.items()}
    return [Row(f"idle job, {size}", "calls/min", False, {MOUNT: [rates[size]]}) for size in rates]


@click.command(help=__doc__)
@click.option("--samples", type=click.IntRange(1), default=5)
@click.option("--files", type=click.IntRange(1), default=100_000)
@click.option("--idle-s", type=click.IntRange(0), default=30, help="0: count no calls.")
@click.option("--json", "as_json", is_flag=True)
def main(samples, files, idle_s, as_json):
    if os.geteuid():
        raise click.ClickException("the shared filesystem is a mount: run this as root")
    with tempfile.TemporaryDirectory(dir="/dev/shm") as base:
        rows = time_jobs(Path(base), files, samples)
        rows += count_idle_calls(Path(base), idle_s) if idle_s else []
    print_rows(rows, as_json)


if __name__ == "__main__":
    main()
