"""Measures a first load from another node, by a user under `ckptfs run`. Needs root, to become that user.

Two nodes make no replicas and upload nothing. Serial seconds (tests.benchmarks.serial) are those of the reader's
worker. Lanes and releases take turns. Round 0 warms up.
"""

import contextlib
import json
import os
import subprocess
import sys
import time
from collections import defaultdict
from pathlib import Path

import click

from mount.bench.report import Row
from mount.console.output import json_option
from tests.benchmarks import serial
from tests.benchmarks.race.lab import AS_USER, Machine, admit_user
from tests.benchmarks.rows import print_rows
from tests.deploy.platforms.slurm import USER
from tests.support import harness
from tests.support.waiting import wait_until
from tests.upgrade.installing import PREVIOUS, VERSIONS, code_of

LOADS = {"read": serial.load, "mmap": serial.copy_mapped}
STEPS = LOADS | {"save": serial.save, "delete": lambda path, mib: os.unlink(path)}
JOB = sys.executable, "-c", "from tests.benchmarks.first_load import serve; serve()"


def serve():
    """Is the command of a job. Each line names a step, a size, and a file for each process."""
    print("done", flush=True)
    for line in sys.stdin:
        step, mib, *names = line.split()
        paths = [Path(os.environ["CKPTFS_DIR"], name) for name in names]
        serial.in_processes(STEPS[step], paths, int(mib))
        print("done", flush=True)


class Node(Machine):
    def start_job(self, code, options):
        harness.mount_tmpfs(self.base / "run", "size=8g,mode=700")  # no huge pages, like /dev/shm
        counting = serial.count_gil(self.base / "gil")
        for name in ("", "run", "gil", "mnt"):
            os.chown(self.base / name, USER, USER)
        (rules := self.base / "rules.toml").write_text(
            '[[rules]]\npath = "**"\npersist = "never"\n'
        )
        self._job = self.start(
            *AS_USER, "env", *counting, sys.executable, "-I", code / "mount/system/isolated.py",
            "mount.cli.main", "run", "--size", "6GiB", "--nodes", 2, "--listen", "127.0.0.1",
            "--replicas", 0, "--config", rules, *options, "--", *JOB,
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
        )  # fmt: skip

    def wait(self):
        assert self._job.stdout.readline() == "done\n", self.log()

    def call(self, *words):
        print(*words, file=self._job.stdin, flush=True)
        self.wait()

    def worker_pid(self):
        (state,) = self.base.glob("run/*/state.json")
        return json.loads(state.read_text())["worker_pid"]

    def is_empty(self):
        return not any(self.base.glob("run/*/arena/data/*"))


class Pair:
    """The two nodes of a job with the packages in *code*."""

    def __init__(self, stack, label, code, *options):
        self.label, self._name = label, "round-"
        self._nodes = [stack.enter_context(contextlib.closing(Node())) for _ in range(2)]
        for rank, node in enumerate(self._nodes):
            node.start_job(code, ("--over", self._nodes[0].path, "--node-rank", rank, *options))
        for node in self._nodes:
            node.wait()
        self._pid = self._nodes[1].worker_pid()
        time.sleep(serial.REST_S / 2)
        rest_s, spent = self._measure(time.sleep, serial.REST_S)
        self._shares_at_rest = [spent_s / rest_s for spent_s in spent]

    def _measure(self, work, *arguments):
        """Returns the elapsed seconds, and those of the reader's event loop and under its GIL."""
        counters = self._nodes[1].base / "gil"
        before, began_s = serial.clocks_of(self._pid, counters), time.monotonic()
        work(*arguments)
        clocks = zip(before, serial.clocks_of(self._pid, counters), strict=True)
        return time.monotonic() - began_s, [now_s - then_s for then_s, now_s in clocks]

    def load(self, step, files, mib):
        """Returns the serial and the elapsed seconds."""
        self._name += "x"  # numbers would make a series of checkpoints
        names = [f"{self._name}-{'a' * number}.dat" for number in range(files)]
        writer, reader = self._nodes
        writer.call("save", mib, *names)
        serial.touch_huge_pages(2 * files * mib)  # for the arena, and the page cache
        elapsed_s, spent = self._measure(reader.call, step, mib, *names)
        reader.call("delete", mib, *names)
        wait_until(lambda: writer.is_empty() and reader.is_empty(), "empty arenas")
        clocks = zip(spent, self._shares_at_rest, strict=True)
        serial_s = max(spent_s - share * elapsed_s for spent_s, share in clocks)
        return {"serial": serial_s, "elapsed": elapsed_s}


@click.command(help=__doc__)
@click.option("--mib", default=528, show_default=True, help="size of each file")
@click.option("--files", default=serial.FILES, show_default=True, help="each has its own process")
@click.option("--rounds", default=5, show_default=True)
@click.option("--previous", is_flag=True, help="Measure the previous release too.")
@json_option
def main(as_json, mib, files, rounds, previous):
    rows = defaultdict(lambda: defaultdict(list))
    with contextlib.ExitStack() as stack:
        stack.callback(harness.close_all)
        admit_user()
        pairs = [
            Pair(stack, "ckptfs", code_of(None)),
            Pair(stack, "plain lane", code_of(None), "--no-preload"),
        ]
        if previous:
            pairs.append(Pair(stack, VERSIONS[PREVIOUS], code_of(PREVIOUS)))
        for number in range(rounds + 1):
            for step in LOADS:
                for pair in pairs if number % 2 else reversed(pairs):
                    for kind, time_s in pair.load(step, files, mib).items():
                        if number:
                            samples = rows[f"first load by {step}: {kind}"][pair.label]
                            samples.append(time_s * 1024 / (files * mib))
    print_rows([Row(name, "s/GiB", False, dict(each)) for name, each in rows.items()], as_json)


if __name__ == "__main__":
    main()
