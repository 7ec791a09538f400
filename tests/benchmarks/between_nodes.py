"""Measures how eight ranks' files reach another node: as replicas, and by three kinds of loads. Needs root.

Two nodes use TLS and no store. Each load runs on the node without a copy. Sizes and releases take turns.
"""

import contextlib
import os
import time
from collections import defaultdict
from functools import partial

import click

from mount.bench.report import Row
from mount.console.output import json_option
from tests.benchmarks.race.lab import Lab
from tests.benchmarks.rows import print_rows
from tests.benchmarks.serial import (
    MIB,
    RANKS,
    copy_mapped,
    delete,
    in_processes,
    save,
    touch_huge_pages,
)
from tests.benchmarks.thousand_nodes.large_files import process_figure
from tests.support import harness
from tests.upgrade.installing import PREVIOUS, VERSIONS, code_of

SHARES = 1, 6  # the sizes of a rank's two files
UNIT_MIB = RANKS * sum(SHARES)


def read(path, mib, *, piece_bytes):
    buffer, size = bytearray(piece_bytes), 0
    with open(path, "rb", buffering=0) as file:
        while count := file.readinto(buffer):
            size += count
    assert size == mib * MIB


LOADS = {
    "read": ("load by reads of 4 MiB", partial(read, piece_bytes=4 * MIB)),
    "mmap": ("load by mmap", copy_mapped),
    "small": ("load by reads of 4 KiB", partial(read, piece_bytes=4096)),
}


def one_rank(work, directory, rank, mib):
    for share in SHARES:
        work(directory / f"rank{rank}_{'ab'[share > 1]}.dat", share * mib // UNIT_MIB)


def all_ranks(work, directory, mib):
    in_processes(partial(one_rank, work, directory), range(RANKS), mib)


class Variant:
    """Two pairs of nodes of one release, for saves of *mib*. Only the first pair makes replicas."""

    def __init__(self, stack, lab, commit, mib):
        self.label, self._mib, self._saves = f"{VERSIONS[commit]}, {mib:,} MiB", mib, 0

        def node(replicas, name):
            options = (
                "--cluster", f"{lab.etcd.url}/{commit}-{mib}-{replicas}", "--node", name,
                "--tls", str(lab.certificates / name), "--replicas", str(replicas),
            )  # fmt: skip
            prefix = "env", f"PYTHONPATH={code_of(commit)}"
            mount = harness.Mount.start(f"{3 * mib}MiB", extra_args=options, prefix=prefix)
            return stack.enter_context(contextlib.closing(mount))

        self._copying, self._alone = ([node(count, name) for name in "ab"] for count in (1, 0))

    @contextlib.contextmanager
    def _directory(self, pair):
        self._saves += 1
        name = f"round-{'x' * self._saves}"  # numbers would make a series of checkpoints
        (pair[0].path / name).mkdir()
        touch_huge_pages(2 * self._mib + 256)
        yield name
        delete(list((pair[1].path / name).iterdir()), *pair)

    def replicate(self):
        """Returns the seconds for each GiB, from the start of the save."""
        with self._directory(self._copying) as name:
            directory, began_s = self._copying[0].path / name, time.monotonic()
            all_ranks(save, directory, self._mib)
            for path in directory.iterdir():
                while os.getxattr(path, "user.ckptfs.state") != b"replicated":
                    time.sleep(0.02)
            return (time.monotonic() - began_s) * 1024 / self._mib

    def load(self, work):
        """Returns the seconds for each GiB."""
        with self._directory(self._alone) as name:
            all_ranks(save, self._alone[0].path / name, self._mib)
            began_s = time.monotonic()
            all_ranks(work, self._alone[1].path / name, self._mib)
            return (time.monotonic() - began_s) * 1024 / self._mib

    def peak_mib(self):
        pids = [mount.worker_pid for mount in (*self._copying, *self._alone)]
        return max(process_figure(pid, "VmHWM") for pid in pids) / 1024


@click.command(help=__doc__)
@click.option("--mib", default="672", show_default=True, help=f"sizes, multiples of {UNIT_MIB}")
@click.option("--rounds", default=5, show_default=True)
@click.option("--load", "loads", multiple=True, type=click.Choice(list(LOADS)), default=list(LOADS))
@click.option("--previous", is_flag=True, help="Measure the previous release too.")
@json_option
def main(as_json, mib, rounds, loads, previous):
    rows = defaultdict(lambda: defaultdict(list))

    def note(name, variant, seconds):
        click.echo(f"{variant.label}: {name}: {seconds:.2f} s/GiB", err=True)
        rows[name, "s/GiB"][variant.label].append(seconds)

    with contextlib.ExitStack() as stack:
        stack.callback(harness.close_all)
        lab, commits = Lab(stack), [None, PREVIOUS] if previous else [None]
        sizes = [int(size) for size in mib.split(",")]
        variants = [Variant(stack, lab, commit, size) for commit in commits for size in sizes]
        for _ in range(rounds):
            for each in variants:
                note("until it survives the node", each, each.replicate())
            for name, work in map(LOADS.get, loads):
                for each in variants:
                    note(name, each, each.load(work))
            variants.reverse()
        for each in variants:
            rows["most memory of a worker", "MiB"][each.label].append(each.peak_mib())
    print_rows([Row(name, unit, False, dict(each)) for (name, unit), each in rows.items()], as_json)


if __name__ == "__main__":
    main()
