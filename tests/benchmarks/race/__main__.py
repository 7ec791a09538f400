"""Measures the way of a checkpoint to safety and back, beside the rivals that are installed. Needs root."""

import contextlib
import random
import select
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import click

from mount.cli.bench.command import run_and_print
from mount.cli.bench.file_io import touch_memory
from mount.cli.bench.report import BenchReport, Row
from mount.cli.bench.targets import describe_machine
from mount.cli.output import json_option
from tests.benchmarks.race.distant_store import BYTES_PER_S, DELAY_S
from tests.benchmarks.race.lab import Lab
from tests.benchmarks.race.measures import (
    DURABLE,
    KILLED,
    LOAD,
    MEASURES,
    MOUNTING,
    RIVALS,
    SAFE,
    SILENT,
    SMALL_DURABLE,
    SMALL_STALL,
    STALL,
)
from tests.benchmarks.race.systems import SYSTEMS
from tests.support import harness
from tests.support.waiting import DEADLINE_S, wait_until

POLL_S = 0.03
DISTANCE = f"{DELAY_S * 1e3:.0f} ms and {BYTES_PER_S / 1e6:.0f} MB/s for each request to the store"


class Race:
    """Runs the trainer on one filesystem after the other."""

    def __init__(self, stack, mib, files):
        self._mib = mib
        command = [sys.executable, Path(__file__).with_name("trainer.py"), str(mib), str(files)]
        self._trainer = stack.enter_context(
            subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        )
        stack.callback(self._trainer.kill)
        self._answer()

    def _answer(self):
        if not select.select([self._trainer.stdout], [], [], DEADLINE_S)[0]:
            raise click.ClickException(f"the trainer has not answered within {DEADLINE_S} s")
        if not (line := self._trainer.stdout.readline()):
            raise click.ClickException("the trainer has failed")
        return line.split()

    def _do(self, action, directory):
        """Returns when the action began, and when it ended."""
        print(action, directory, file=self._trainer.stdin, flush=True)
        return tuple(map(float, self._answer()))

    def _save(self, machine, action, directory, *checks):
        """Returns the times from the start of a save to its end, and until each check is true."""
        touch_memory(5 * self._mib << 20)
        began_s, ended_s = self._do(action, machine.path / directory)
        paths = sorted((machine.path / directory).iterdir(), key=lambda p: (len(p.name), p.name))
        sizes = dict.fromkeys((path.name for path in paths), paths[0].stat().st_size)  # all alike
        times_s = [ended_s - began_s]
        for check in checks:
            wait_until(lambda check=check: check(machine, directory, sizes), "a copy", POLL_S)
            times_s.append(time.monotonic() - began_s)
        return times_s

    def without_failure(self, system):
        writer = system.start()
        large = self._save(writer, "save", "large", system.is_safe, system.is_durable)
        mounting_s = time.monotonic()
        reader = system.add()
        mounting_s = time.monotonic() - mounting_s
        touch_memory(4 * self._mib << 20)
        began_s, ended_s = self._do("load", reader.path / "large")
        values = *large, ended_s - began_s, mounting_s
        results = dict(zip((STALL, SAFE, DURABLE, LOAD, MOUNTING), values, strict=True))
        if system.saves_small_files:
            small = self._save(writer, "save_small", "small", system.is_durable)
            results |= zip((SMALL_STALL, SMALL_DURABLE), small, strict=True)
        return results

    def _recover(self, system, number):
        writer = system.start()
        self._save(writer, "save", "large", system.is_safe)
        began_s = time.monotonic()
        writer.signal(number)
        return self._do("load", system.add().path / "large")[1] - began_s

    def killed(self, system):
        return {KILLED: self._recover(system, signal.SIGKILL)}

    def silent(self, system):
        return {SILENT: self._recover(system, signal.SIGSTOP)}


def measure(names, rounds, mib, files, is_distant, progress):
    samples = {row: {name: [] for name in names} for row in MEASURES}
    with contextlib.ExitStack() as stack:
        stack.callback(harness.close_all)
        lab, race = Lab(stack, is_distant=is_distant), Race(stack, mib, files)
        for scenario in [race.without_failure, race.killed, race.silent] * rounds:
            is_failure = scenario != race.without_failure
            wanted = [name for name in names if SYSTEMS[name].loses_nodes or not is_failure]
            for name in random.sample(wanted, len(wanted)):
                progress(f"{name}: {scenario.__name__}")
                with contextlib.closing(SYSTEMS[name](lab)) as system:
                    for row, value in scenario(system).items():
                        samples[row][name].append(value)
    return [Row(row, "s", False, values) for row, values in samples.items()]


@click.command(help=__doc__)
@click.option("--mib", default=256, show_default=True, help="size of the checkpoint")
@click.option("--files", default=500, show_default=True, help="number of small files, of 16 KiB")
@click.option("--rounds", default=3, show_default=True)
@click.option("--distant", is_flag=True, help=f"simulate {DISTANCE}")
@click.option("--only", multiple=True, type=click.Choice(list(SYSTEMS)))
@json_option
def main(as_json, mib, files, rounds, distant, only):
    wanted = only or SYSTEMS
    names = [name for name in wanted if all(map(shutil.which, SYSTEMS[name].programs))]
    notes = [f"{name} is not installed" for name in wanted if name not in names]
    notes += [f"{name} is {SYSTEMS[name].version()}" for name in names if name in RIVALS]
    notes += [
        f"{name} is left out for small files"
        for name in names
        if not SYSTEMS[name].saves_small_files
    ]
    if distant:
        notes.append(f"the distance is simulated: {DISTANCE}")

    def run(progress):
        rows = measure(names, rounds, mib, files, distant, progress)
        return BenchReport(describe_machine(), {}, rows, notes)

    run_and_print(run, as_json)


if __name__ == "__main__":
    main()
