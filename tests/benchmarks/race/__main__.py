"""Measures the way of a checkpoint to safety and back, beside the rivals that are installed. Needs root."""

import contextlib
import functools
import random
import shutil
import signal
import time
from concurrent.futures import ThreadPoolExecutor

import click

from mount.bench.report import BenchReport, Row, describe_machine
from mount.console.output import json_option
from tests.benchmarks.race import cpu, measures
from tests.benchmarks.race.job import Job, touch_memory
from tests.benchmarks.race.lab import Lab, admit_user
from tests.benchmarks.race.systems import IN_CLUSTER, ON_ONE_NODE, SYSTEMS, UserJob
from tests.benchmarks.rows import run_and_print
from tests.support import harness


def one_file(job, start):
    """Yields rows with one sample. *start* ends its last filesystem, and returns a new one."""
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


def one_kill(job, start):
    """Like `one_file`, with only the rows of the README."""
    system = start()
    yield measures.SMALL_STALL, job.save(system, "small", "small", system.is_durable)[0]
    job.save(system, "file", "large", system.is_safe)
    yield measures.MOUNTED, _lose_writer_s(job, system, measures.MOUNTED)


def _failures(job, start, system):
    """A rival has nothing left to do when its file is safe, so its first save serves for all failures."""
    for row in (measures.SILENT, measures.KILLED, measures.MOUNTED):
        if system.has_replicas:
            system = start()
            job.save(system, "file", "large", system.is_safe)
        else:
            job.prepare_load()
        yield row, _lose_writer_s(job, system, row)


def _lose_writer_s(job, system, row):
    spare = system.spare() if row == measures.MOUNTED else None
    began_s = time.monotonic()
    system.writer.signal(signal.SIGSTOP if row == measures.SILENT else signal.SIGKILL)
    return job.loaded_at_s(spare or system.add(), "file", "large") - began_s


ONE_FILE = {"file": one_file, "kill": one_kill}


def save_and_load(job, system, form, directory):
    """Yields the rows of one checkpoint, and deletes it."""
    cpu.settle()
    with cpu.counting(system, job) as saving:
        times_s = job.save(system, form, directory, system.is_safe, system.is_durable)
    reader = system.spare()
    cpu.settle(0.1)
    with cpu.counting(system, job) as loading:
        times_s.append(job.load_s(reader, form, directory))
    system.dismiss(reader)
    job.remove(system.writer, directory)
    yield from zip(measures.SERIES, times_s, strict=True)
    for step, used_s in (("until durable", saving), ("of the load", loading)):
        yield from ((f"CPU time {step}: {party}", seconds) for party, seconds in used_s.items())


def on_one_node(job, system, directory):
    """Yields the rows of one node, and deletes its files."""
    rows = {"ranks": measures.RANKS, "safetensors": measures.SAFETENSORS, "mapped": measures.MAPPED}
    for form, row in rows.items():
        name = f"{form}_{directory}"
        cpu.settle(0.1)
        (took_s,) = job.save(system, form, name)
        yield row, job.load_s(system.writer, form, name) if form == "mapped" else took_s
        job.remove(system.writer, name)


def _start(stack, kind, lab, job):
    stack.close()
    system = stack.enter_context(contextlib.closing(kind(lab)))
    system.start()
    with ThreadPoolExecutor() as threads:
        list(threads.map(job.warm_up, [each.trainer for each in system.machines if each.trainer]))
    return system


def measure(lab, job, names, workload, rounds, progress):
    """The systems take turns. For a series they stay mounted, and round 0 warms them up."""
    samples, is_series = {}, workload not in ONE_FILE
    with contextlib.ExitStack() as mounts:
        stacks = {name: mounts.enter_context(contextlib.ExitStack()) for name in names}
        starts = {
            name: functools.partial(_start, stacks[name], SYSTEMS[name], lab, job) for name in names
        }
        systems = {name: starts[name]() for name in names if is_series}
        for number in range(0 if is_series else 1, rounds + 1):
            for name in random.sample(names, len(names)):
                directory = f"global_step{number + 1}"
                if workload == "node":
                    rows = list(on_one_node(job, systems[name], directory))
                elif is_series:
                    rows = list(save_and_load(job, systems[name], workload, directory))
                else:
                    with stacks[name]:
                        rows = list(ONE_FILE[workload](job, starts[name]))
                progress(f"{name}, round {number}: {[round(value, 4) for _, value in rows[:4]]}")
                for row, value in rows if number else ():
                    samples.setdefault(row, {each: [] for each in names})[name].append(value)
    order = samples if is_series else filter(samples.__contains__, measures.ONE_FILE)
    return [Row(row, "s", False, samples[row]) for row in order]


@click.command(help=__doc__)
@click.option(
    "--workload",
    default="file",
    show_default=True,
    type=click.Choice([*ONE_FILE, "ranks", "zarr", "node"]),
)
@click.option("--mib", default=256, show_default=True, help="size of a checkpoint")
@click.option("--files", default=500, show_default=True, help="number of small files, of 16 KiB")
@click.option("--rounds", default=5, show_default=True)
@click.option("--store-mb-s", default=0, help="limit all traffic of the store together")
@click.option("--only", multiple=True, type=click.Choice(list(SYSTEMS)))
@click.option("--also", multiple=True, type=click.Choice(list(SYSTEMS)))
@json_option
def main(as_json, workload, mib, files, rounds, store_mb_s, only, also):
    formats = ("file", "small") if workload in ONE_FILE else (workload,)
    possible, wanted = IN_CLUSTER, only or ("ckptfs", *also, "JuiceFS", "rclone")
    if workload == "node":
        formats = mib = {"ranks": mib, "safetensors": mib * 2 // 7, "mapped": mib * 2 // 7}
        possible, wanted = ON_ONE_NODE, only or ON_ONE_NODE
    if others := sorted({*wanted, *also} - possible.keys()):
        raise click.UsageError(f"{others[0]!r} cannot run {workload}; choose from {[*possible]}")
    names = [name for name in wanted if all(map(shutil.which, SYSTEMS[name].programs))]
    notes = [f"{name} is not installed" for name in wanted if name not in names]
    if rivals := [f"{name} {SYSTEMS[name].version()}" for name in names if name in measures.RIVALS]:
        notes.append(", ".join(rivals))
    if store_mb_s:
        notes.append(f"the store's limit of {store_mb_s} MB/s is simulated")

    def run(progress):
        with contextlib.ExitStack() as stack:
            stack.callback(harness.close_all)
            if any(issubclass(SYSTEMS[name], UserJob) for name in names):
                admit_user()
            lab = None if workload == "node" else Lab(stack, store_mb_s)
            # one node needs no memory for copies
            touch = touch_memory if lab else lambda size_bytes: touch_memory(size_bytes // 3)
            job = Job(stack, mib, files, formats, touch)
            rows = measure(lab, job, names, workload, rounds, progress)
        return BenchReport(describe_machine(), {}, rows, notes)

    run_and_print(run, as_json)


if __name__ == "__main__":
    main()
