"""Measures the longest delay of all requests while many files are uploaded: `python -m tests.benchmarks.event_loop`.

The store is in memory, and everything runs in this process. A delay is a step of one task: the time until it waits for
something. If a step takes much longer than its CPU time, other processes used the CPU.
"""

import gc
import operator
import tempfile
import time
from collections import defaultdict
from pathlib import Path
from typing import NamedTuple

import click
import trio

from mount.bench.report import Row
from mount.console.output import json_option
from mount.daemon.worker import GC_THRESHOLDS
from tests.benchmarks.rows import print_rows
from tests.support.nodes.durable_node import DurableNode
from tests.support.nodes.memory_store import MemoryStore

DIRECTORIES = 100


class Step(NamedTuple):
    """How long a task ran without a pause. *collecting_s*: the part of *cpu_s* for garbage collection."""

    cpu_s: float
    wall_s: float
    collecting_s: float


class Steps(trio.abc.Instrument):
    """The steps of all tasks that take more than a millisecond, and the first one, by phase."""

    def __init__(self) -> None:
        self.phase = ""
        self.found: dict[str, list[Step]] = defaultdict(list)
        self._collecting_s = self._collection_s = 0.0
        self._began, self._step_phase = self._now(), ""
        gc.callbacks.append(self._note_collection)

    def _now(self) -> Step:
        return Step(time.thread_time(), time.perf_counter(), self._collecting_s)

    def _note_collection(self, event: str, info: object) -> None:
        now_s = time.thread_time()
        if event == "start":
            self._collection_s = now_s
        else:
            self._collecting_s += now_s - self._collection_s

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        """Called by trio."""
        self._began, self._step_phase = self._now(), self.phase

    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        """Called by trio."""
        step = Step(*map(operator.sub, self._now(), self._began, strict=False))
        if self._step_phase == self.phase and (step.wall_s > 0.001 or not self.found[self.phase]):
            self.found[self.phase].append(step)


async def measure(directory: Path, files: int, upload_s: float, steps: Steps) -> None:
    """Writes *files* files, then uploads them for *upload_s* seconds, renames their directory, and lists them."""
    node = DurableNode(directory, MemoryStore())
    try:
        await node.mkdir("run")
        for number in range(DIRECTORIES):
            await node.mkdir(f"run/{number}")
        for number in range(files):
            await node.write(f"run/{number % DIRECTORIES}/{number}", b"data")
        async with node.running():
            steps.phase = "uploading"
            await trio.sleep(upload_s)
            steps.phase = "after the rename of their directory to a longer name"
            await trio.lowlevel.checkpoint()
            await node.rename("run", "renamed")
            await trio.sleep(upload_s)
            steps.phase = "ckptfs unsaved"
            await trio.lowlevel.checkpoint()
            await node.durable.unsaved_page("", 0, 256)
            await trio.lowlevel.checkpoint()
            steps.phase = "ckptfs persist"
            await trio.lowlevel.checkpoint()
            await node.durable.persist("")
            steps.phase = ""
    finally:
        node.close()


@click.command()
@click.option("--files", default=50_000, show_default=True)
@click.option(
    "--seconds", default=5.0, show_default=True, help="Duration of each of the two uploads."
)
@json_option
def main(as_json: bool, files: int, seconds: float) -> None:
    """Print the longest delays while changed files are uploaded."""
    gc.freeze()
    gc.set_threshold(*GC_THRESHOLDS)
    steps = Steps()
    with tempfile.TemporaryDirectory(dir="/dev/shm") as directory:
        trio.run(measure, Path(directory), files, seconds, steps, instruments=[steps])
    rows = []
    for phase, found in steps.found.items():
        if phase:
            longest = {
                "longest step": max(step.wall_s for step in found),
                "most CPU time": max(found).cpu_s,
                "of this, garbage collection": max(found).collecting_s,
            }
            rows.append(
                Row(phase, "ms", False, {name: [1000 * time_s] for name, time_s in longest.items()})
            )
    print_rows(rows, as_json)


if __name__ == "__main__":
    main()
