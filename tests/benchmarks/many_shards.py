"""Times everyday work on a checkpoint of many shards, beside JuiceFS if that is installed. Needs root.

One of three nodes saves. The other node has never looked into the checkpoint, and is not the elected one.
"""

import contextlib
import os
import shutil
import subprocess
import time
from collections import defaultdict

import click

from mount.bench.report import BenchReport, Row, describe_machine
from mount.console.output import json_option
from tests.benchmarks.race import cpu
from tests.benchmarks.race.lab import Lab
from tests.benchmarks.race.systems import Ckptfs, Juicefs
from tests.benchmarks.rows import run_and_print
from tests.support import harness
from tests.support.waiting import wait_until

SHARD = os.urandom(96 << 10)
RATIO = "ckptfs / JuiceFS"
POLL_S = 0.1


def command(*words):
    subprocess.run(words, check=True, stdout=subprocess.DEVNULL)


def measure(system, other, run, files):
    """Yields rows with one sample, in seconds."""
    sizes = {f"rank_{rank}.bin": len(SHARD) for rank in range(files)}
    here, there = system.writer.path / run, other.path / run

    def save(directory):
        directory.mkdir(parents=True)
        for name in sizes:
            (directory / name).write_bytes(SHARD)

    def load(directory):
        assert all((directory / name).read_bytes() == SHARD for name in sizes)

    def seconds_of(call, *arguments):
        began_s = time.monotonic()
        call(*arguments)
        return time.monotonic() - began_s

    def alone_s(call, *arguments):
        cpu.settle(POLL_S)
        return seconds_of(call, *arguments)

    def until_durable(name):
        wait_until(lambda: system.is_durable(f"{run}/{name}", sizes), "the uploads", POLL_S)

    cpu.settle()
    yield "save", (save_s := seconds_of(save, here / "step_1"))
    yield "until durable", save_s + seconds_of(until_durable, "step_1")
    yield "load on the same node", alone_s(load, here / "step_1")
    yield "`ls -l` on another node", alone_s(command, "ls", "-l", there / "step_1")
    yield "load on another node", alone_s(load, there / "step_1")
    yield "`du` on another node", alone_s(command, "du", "-s", there)
    yield "`cp -r`", alone_s(command, "cp", "-r", here / "step_1", here / "export")
    until_durable("export")
    yield "`mv` of the directory", alone_s(command, "mv", here / "export", here / "final")
    until_durable("final")
    yield "`rm -r`", alone_s(command, "rm", "-r", here / "final")


@click.command(help=__doc__)
@click.option("--files", default=[64, 512], multiple=True, show_default=True, help="of 96 KiB")
@click.option("--rounds", default=5, show_default=True)
@json_option
def main(as_json, files, rounds):
    kinds, notes = {"ckptfs": Ckptfs}, ["JuiceFS is not installed"]
    if all(map(shutil.which, Juicefs.programs)):
        kinds["JuiceFS"], notes = Juicefs, [f"JuiceFS {Juicefs.version()}"]

    def run(progress):
        samples, sites = defaultdict(lambda: {name: [] for name in kinds}), {}
        with contextlib.ExitStack() as stack:
            stack.callback(harness.close_all)
            lab = Lab(stack)
            for name, kind in kinds.items():
                system = stack.enter_context(contextlib.closing(kind(lab)))
                system.start()
                sites[name] = system, system.machines[1] if kind is Ckptfs else system.add()
            for number in range(rounds):
                for size, count in enumerate(files, 1):
                    for name in sorted(sites, reverse=number % 2):
                        # the names must not look like a series
                        rows = dict(measure(*sites[name], "x" * size + "y" * number, count))
                        progress(f"{name}, {count} files: {[round(s, 3) for s in rows.values()]}")
                        for row, seconds in rows.items():
                            samples[f"{count} files: {row}"][name].append(seconds)
        for times in samples.values() if len(kinds) > 1 else ():
            pairs = zip(times["ckptfs"], times["JuiceFS"], strict=True)
            times[RATIO] = [ours / theirs for ours, theirs in pairs]
        rows = [Row(row, "s", False, dict(times)) for row, times in samples.items()]
        return BenchReport(describe_machine(), {}, rows, notes)

    run_and_print(run, as_json)


if __name__ == "__main__":
    main()
