"""Measures the way of a checkpoint to safety and back, beside the rivals that are installed. Needs root."""

import contextlib
import functools
import random
import shutil
import signal
import time

import click

from mount.cli.bench.command import run_and_print
from mount.cli.bench.report import BenchReport, Row
from mount.cli.bench.targets import describe_machine
from mount.cli.output import json_option
from tests.benchmarks.race import measures
from tests.benchmarks.race.distant_store import BYTES_PER_S, DELAY_S
from tests.benchmarks.race.job import Job
from tests.benchmarks.race.lab import Lab
from tests.benchmarks.race.systems import SYSTEMS
from tests.support import harness

DISTANCE = f"{DELAY_S * 1e3:.0f} ms and {BYTES_PER_S / 1e6:.0f} MB/s for each request to the store"

# Each scenario yields rows with one sample. `start` ends its last filesystem, and returns a new one.


def one_file(job, start):
    system = start()
    times_s = job.save(system, "file", "large", system.is_safe, system.is_durable)
    yield from zip((measures.STALL, measures.SAFE, measures.DURABLE), times_s, strict=True)
    if system.loads:
        began_s = time.monotonic()
        reader = system.add()
        yield measures.MOUNTING, time.monotonic() - began_s
        yield measures.LOAD, job.load_s(reader, "file", "large")
    if system.saves_small_files:
        times_s = job.save(system, "small", "small", system.is_durable)
        yield from zip((measures.SMALL_STALL, measures.SMALL_DURABLE), times_s, strict=True)
    if system.loses_nodes:
        yield from _failures(job, start, system)


def _failures(job, start, system):
    """A rival has nothing left to do when its file is safe, so its first save serves for all failures."""
    for row in (measures.SILENT, measures.KILLED, measures.MOUNTED):
        if system.has_replicas:
            system = start()
            job.save(system, "file", "large", system.is_safe)
        else:
            job.prepare_load()
        spare = system.spare() if row == measures.MOUNTED else None
        began_s = time.monotonic()
        system.writer.signal(signal.SIGSTOP if row == measures.SILENT else signal.SIGKILL)
        yield row, job.loaded_at_s(spare or system.add(), "file", "large") - began_s


def _series(job, system, name, rows, saves):
    """Each save begins when the one before is durable, as after minutes of training. A new node then loads all."""
    directories = [f"global_epoch1_step{step + 1}" for step in range(saves)]
    for directory in directories:
        times_s = job.save(system, name, directory, system.is_safe, system.is_durable)
        yield from zip(rows[:-1], times_s, strict=True)
    reader = system.add()
    for directory in directories:
        yield rows[-1], job.load_s(reader, name, directory)


def ranks(job, start):
    yield from _series(job, start(), "ranks", measures.RANKS, 10)


def zarr(job, start):
    yield from _series(job, start(), "zarr", measures.ZARR, 5)


# the formats of the trainer, and the scenario
WORKLOADS = {
    "file": (("file", "small"), one_file),
    "ranks": (("ranks",), ranks),
    "zarr": (("zarr",), zarr),
}


def _start(stack, kind, lab):
    stack.close()
    system = stack.enter_context(contextlib.closing(kind(lab)))
    system.start()
    return system


def measure(lab, job, names, scenario, rounds, progress):
    samples = {}
    for number in range(rounds):
        for name in random.sample(names, len(names)):
            progress(f"{name}, round {number + 1}")
            with contextlib.ExitStack() as stack:
                start = functools.partial(_start, stack, SYSTEMS[name], lab)
                for row, value in scenario(job, start):
                    samples.setdefault(row, {each: [] for each in names})[name].append(value)
    return [Row(row, "s", False, samples[row]) for row in measures.MEASURES if row in samples]


@click.command(help=__doc__)
@click.option("--workload", default="file", show_default=True, type=click.Choice(list(WORKLOADS)))
@click.option("--mib", default=256, show_default=True, help="size of a checkpoint")
@click.option("--files", default=500, show_default=True, help="number of small files, of 16 KiB")
@click.option("--rounds", default=5, show_default=True)
@click.option("--distant", is_flag=True, help=f"simulate {DISTANCE}")
@click.option("--only", multiple=True, type=click.Choice(list(SYSTEMS)))
@json_option
def main(as_json, workload, mib, files, rounds, distant, only):
    formats, scenario = WORKLOADS[workload]
    wanted = only or [name for name in SYSTEMS if SYSTEMS[name].loads or workload == "file"]
    names = [name for name in wanted if all(map(shutil.which, SYSTEMS[name].programs))]
    notes = [f"{name} is not installed" for name in wanted if name not in names]
    notes += [f"{name} is {SYSTEMS[name].version()}" for name in names if name in measures.RIVALS]
    if distant:
        notes.append(f"the distance is simulated: {DISTANCE}")

    def run(progress):
        with contextlib.ExitStack() as stack:
            stack.callback(harness.close_all)
            lab, job = Lab(stack, is_distant=distant), Job(stack, mib, files, formats)
            rows = measure(lab, job, names, scenario, rounds, progress)
        return BenchReport(describe_machine(), {}, rows, notes)

    run_and_print(run, as_json)


if __name__ == "__main__":
    main()
