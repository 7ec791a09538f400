"""Measures small calls and a logging Trainer on a node of three, beside the rivals that are installed. Needs root."""

import contextlib
import importlib.util
import random
import shutil
import subprocess
import sys
import time
from collections import defaultdict

import click

from mount.bench.report import BenchReport, Row, describe_machine
from mount.console.output import json_option
from tests.benchmarks.race import cpu, measures
from tests.benchmarks.race.job import PIPES, Trainer
from tests.benchmarks.race.lab import Lab
from tests.benchmarks.race.systems import SYSTEMS
from tests.benchmarks.rows import run_and_print
from tests.support import harness
from tests.support.waiting import wait_until

BARE = "bare directory"
APPEND, CREATE = "append to a reopened log", "write a new file"
DURABLE, STEP = "the same, until durable", "a step with TensorBoard"
ROWS = APPEND, CREATE, DURABLE, STEP
LINE, CONTENTS = bytes(50), bytes(200)
TRAINER = sys.executable, harness.REPO_ROOT / "tests/benchmarks/logging_trainer.py"


def measure(system, name, count, trainer, *, is_stored):
    """Yields rows with one sample, in milliseconds."""
    directory = system.writer.path / name
    directory.mkdir()
    began_s = time.monotonic()
    for _ in range(count):
        with open(directory / "events.out.tfevents.1.node", "ab") as log:
            log.write(LINE)
    yield APPEND, 1e3 * (time.monotonic() - began_s) / count

    cpu.settle()
    sizes = {f"metric-{number}": len(CONTENTS) for number in range(count)}
    began_s = time.monotonic()
    for file in sizes:
        (directory / file).write_bytes(CONTENTS)
    yield CREATE, 1e3 * (time.monotonic() - began_s) / count
    if is_stored:
        wait_until(lambda: system.is_durable(name, sizes), "the uploads", 0.1)
        yield DURABLE, 1e3 * (time.monotonic() - began_s) / count

    if trainer is not None:
        cpu.settle()
        yield STEP, 1e3 * trainer.call(directory / "out", count // 8 + 2)


@click.command(help=__doc__)
@click.option("--files", default=200, show_default=True, help="calls in each round")
@click.option("--rounds", default=5, show_default=True)
@click.option("--also", multiple=True, type=click.Choice(list(SYSTEMS)))
@json_option
def main(as_json, files, rounds, also):
    wanted = "ckptfs", *also, "JuiceFS", "rclone", BARE
    names = [name for name in wanted if all(map(shutil.which, SYSTEMS[name].programs))]
    notes = [f"{name} is not installed" for name in wanted if name not in names]
    if rivals := [f"{name} {SYSTEMS[name].version()}" for name in names if name in measures.RIVALS]:
        notes.append(", ".join(rivals))
    if not (has_tensorboard := importlib.util.find_spec("tensorboard")):
        notes.append("TensorBoard is not installed")

    def run(progress):
        samples = defaultdict(lambda: {name: [] for name in names})
        with contextlib.ExitStack() as stack:
            stack.callback(harness.close_all)
            lab, systems, trainer = Lab(stack), {}, None
            if has_tensorboard:
                process = stack.enter_context(subprocess.Popen(TRAINER, **PIPES))
                stack.callback(process.kill)
                trainer = Trainer(process)
            for name in names:
                systems[name] = stack.enter_context(contextlib.closing(SYSTEMS[name](lab)))
                systems[name].start()
            # round 0 warms them up; the names must not look like a series
            for number in range(rounds + 1):
                for name in random.sample(names, len(names)):
                    cpu.settle()
                    count = files if number else files // 8 + 1
                    directory, is_stored = "x" * (1 + number), name != BARE
                    rows = dict(
                        measure(systems[name], directory, count, trainer, is_stored=is_stored)
                    )
                    progress(f"{name}, round {number}: {[round(ms, 2) for ms in rows.values()]}")
                    for row, value in rows.items():
                        samples[row][name] += [value] if number else []
        rows = [Row(row, "ms", False, samples[row]) for row in ROWS if row in samples]
        return BenchReport(describe_machine(), {}, rows, notes)

    run_and_print(run, as_json)


if __name__ == "__main__":
    main()
