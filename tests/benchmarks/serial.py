"""Measures the serial seconds of transfers, and how soon a paced save survives its node. Needs root.

*Serial* is the larger of two CPU times of a worker: that of its event loop, and that under its GIL. More cores shorten
neither, so 0.1 s for a GiB limits a node to 10.7 GB/s. What a worker at rest takes in the same time is subtracted.
gil_time.c measures the GIL. Nodes, etcd and the store use TLS. Round 0 warms up.
"""

import contextlib
import mmap
import multiprocessing
import os
import pickle
import random
import shutil
import statistics
import subprocess
import sys
import time
from collections import defaultdict
from functools import partial
from pathlib import Path

import click

from mount.bench.report import BenchReport, Row, describe_machine
from mount.console.output import json_option
from tests.benchmarks.race.lab import Lab, enter_own_network, limit_ports
from tests.benchmarks.rows import run_and_print
from tests.support import harness
from tests.support.services.rgw import free_ports
from tests.support.waiting import wait_until
from tests.upgrade.installing import PREVIOUS, VERSIONS, code_of

MIB, RANKS, REST_S = 1 << 20, 8, 2.0
FILES = 2
WRITER_MB_S, LINK_MB_S = 250, 300
PIECE = random.Random(0).randbytes(4 * MIB)  # the same in each process


def write(file, mib):
    for done in range(0, mib, 4):
        file.write(memoryview(PIECE)[: (mib - done) * MIB])


def save(path, mib):
    with open(path, "wb", buffering=0) as file:
        write(file, mib)


def load(path, mib):
    buffer, size = bytearray(len(PIECE)), 0
    with open(path, "rb", buffering=0) as file:
        while count := file.readinto(buffer):
            size += count
    assert size == mib * MIB


def copy_mapped(path, mib):
    """Maps the file privately and copies it out, as safetensors does."""
    buffer = memoryview(bytearray(MIB))
    with open(path, "rb") as file:
        mapped = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY)
    with mapped, memoryview(mapped) as view:
        for start in range(0, mib * MIB, MIB):
            buffer[:] = view[start : start + MIB]
    assert buffer == PIECE[(mib - 1) % 4 * MIB :][:MIB]


def load_slice(path, mib):
    """Reads an eighth from the middle."""
    with open(path, "rb", buffering=0) as file:
        file.seek(mib // 2 * MIB)
        for _ in range(mib):
            file.read(MIB // 8)


def save_pickles(path, mib):
    with open(path, "wb") as file:
        for _ in range(mib * MIB // 1024):
            pickle.dump(PIECE[:1000], file)


def save_paced(path, mib):
    began_s = time.monotonic()
    with open(path, "wb", buffering=0) as file:
        for done in range(0, mib, 4):
            time.sleep(max(0, began_s + done * MIB * FILES / WRITER_MB_S / 1e6 - time.monotonic()))
            write(file, min(4, mib - done))


def touch_huge_pages(mib):
    """Arenas take these pages next. Their first use is slow in a virtual machine."""
    with mmap.mmap(-1, mib * MIB, mmap.MAP_PRIVATE) as memory:
        memory.madvise(mmap.MADV_HUGEPAGE)
        memory[:: mmap.PAGESIZE] = bytes(mib * MIB // mmap.PAGESIZE)


def in_processes(work, items, mib):
    start = partial(multiprocessing.get_context("fork").Process, target=work, daemon=True)
    processes = [start(args=(item, mib)) for item in items]
    for process in processes:
        process.start()
    for process in processes:
        process.join()
    assert not any(process.exitcode for process in processes)


def used_mib(mount):
    return shutil.disk_usage(mount.run_dir / mount.name / "arena").used // MIB


def wait_for_state(path, state):
    wait_until(lambda: os.getxattr(path, "user.ckptfs.state") == state, state.decode(), 0.05)


def delete(paths, *mounts):
    for path in paths:
        path.unlink()
    wait_until(lambda: not any(map(used_mib, mounts)), "empty arenas")


def count_gil(directory):
    """Returns the variables with which a process writes its time under the GIL into *directory*."""
    directory.mkdir()
    source, library = Path(__file__).with_name("gil_time.c"), directory / "gil.so"
    subprocess.run(["gcc", "-O2", "-shared", "-fPIC", source, "-o", library], check=True)
    return f"LD_PRELOAD={library}", f"GIL_DIR={directory}"


def clocks_of(pid, counters):
    """Returns the seconds of a worker's event loop, and under its GIL. *counters*: as for `count_gil`."""
    loop_ns = int(Path(f"/proc/{pid}/task/{pid}/schedstat").read_text().split()[0])
    counter = counters / str(pid)
    gil_ns = int.from_bytes(counter.read_bytes(), sys.byteorder) if counter.exists() else 0
    return loop_ns / 1e9, gil_ns / 1e9


class Meter:
    """Measures one release with files of *mib*. Each transfer yields after a round, with its samples in `round`."""

    def __init__(self, lab, commit, mib):
        self.label, self.round = VERSIONS[commit] if commit else "ckptfs", {}
        self._lab, self._mib, self._shares_at_rest = lab, mib, {}
        (self.limited_port,) = free_ports(1)
        self._counters = harness.session_base() / f"gil-{self.label}"
        self._prefix = "env", f"PYTHONPATH={code_of(commit)}", *count_gil(self._counters)

    def _node(self, cluster, name, *options, lane="passthrough"):
        lab = self._lab
        options = (
            "--cluster", f"{lab.etcd.url}/{cluster}-{self.label}", "--node", name,
            "--tls", str(lab.certificates / name), *options,
        )  # fmt: skip
        env = lab.env | {"AWS_CA_BUNDLE": str(lab.authority), "CKPTFS_FIRST_SAVE_FITS": "true"}
        return contextlib.closing(harness.Mount.start("8GiB", lane, options, env, self._prefix))

    def _clocks(self, pid):
        return clocks_of(pid, self._counters)

    @contextlib.contextmanager
    def _timing(self, row):
        began_s = time.monotonic()
        yield
        self.round[row, "s"] = time.monotonic() - began_s

    @contextlib.contextmanager
    def _measure(self, row, *mounts, mib=0):
        """Adds up the serial seconds of *mounts*."""
        pids = [mount.first_pids[-1] for mount in mounts]
        before, serial_s = list(map(self._clocks, pids)), 0.0
        with self._timing(f"elapsed: {row}"):
            yield
        elapsed_s = self.round[f"elapsed: {row}", "s"]
        for pid, first in zip(pids, before, strict=True):
            clocks = zip(first, self._clocks(pid), self._shares_at_rest[pid], strict=True)
            serial_s += max(now_s - then_s - share * elapsed_s for then_s, now_s, share in clocks)
        self.round[row, "s/GiB"] = serial_s * 1024 / (mib or FILES * self._mib)

    def _each_round(self, *mounts):
        """Yields the names of new files. Numbers would make them a series of checkpoints."""
        time.sleep(REST_S / 2)
        before = {mount.worker_pid: self._clocks(mount.worker_pid) for mount in mounts}
        time.sleep(REST_S)
        for pid, first in before.items():
            clocks = zip(first, self._clocks(pid), strict=True)
            self._shares_at_rest[pid] = [(now_s - then_s) / REST_S for then_s, now_s in clocks]
        name = "round-"
        while True:
            touch_huge_pages(len(mounts) * FILES * self._mib + 256)
            name += "x"
            yield [f"{name}-{letter}" for letter in "ab"[:FILES]]

    def _until_replicated(self, paths, receiver):
        wait_until(lambda: used_mib(receiver) >= FILES * self._mib, "a replica", 0.02)
        for path in paths:
            wait_for_state(path, b"replicated")

    def plain(self):
        with self._node("plain", "a", lane="plain") as mount:
            for names in self._each_round(mount):
                paths, small_mib = [mount.path / name for name in names], min(32, self._mib)
                for row, work in (("large writes", save), ("reads", load)):
                    with self._measure(f"plain lane: {row}", mount):
                        in_processes(work, paths, self._mib)
                delete(paths, mount)
                with self._measure("plain lane: small buffered writes", mount, mib=small_mib):
                    save_pickles(paths[0], small_mib)
                delete(paths[:1], mount)
                yield

    def replication(self):
        with self._node("copy", "a") as sender, self._node("copy", "b") as receiver:
            for names in self._each_round(sender, receiver):
                paths = [sender.path / name for name in names]
                with self._measure("replicas: sender and receiver together", sender, receiver):
                    with self._timing("elapsed: the stall of a save"):
                        in_processes(save, paths, self._mib)
                    self._until_replicated(paths, receiver)
                delete(paths, sender, receiver)
                yield

    def paced(self):
        limited = "--listen", f"127.0.0.1:{self.limited_port}"
        with self._node("paced", "a", *limited) as sender, self._node("paced", "b") as receiver:
            for names in self._each_round(sender, receiver):
                paths = [sender.path / name for name in names]
                with self._timing("a paced save"):
                    in_processes(save_paced, paths, self._mib)
                with self._timing("from its end until it survives its node"):
                    self._until_replicated(paths, receiver)
                delete(paths, sender, receiver)
                yield

    def remote(self):
        alone = "--replicas", "0"
        with self._node("read", "a", *alone) as sender, self._node("read", "b", *alone) as reader:
            for names in self._each_round(sender, reader):
                for row, work, suffix in (
                    ("whole load from a node", load, "read"),
                    ("the same by mmap", copy_mapped, "mmap"),
                    ("a slice", load_slice, "slice"),
                ):
                    paths = [reader.path / f"{name}.{suffix}" for name in names]
                    in_processes(save, [sender.path / path.name for path in paths], self._mib)
                    with self._measure(row, reader):
                        in_processes(work, paths, self._mib)
                    delete(paths, sender, reader)
                yield

    def store(self):
        lab, bucket = self._lab, self._lab.rgw.new_bucket()
        options = "--durable", f"s3://{bucket}", "--s3-endpoint", lab.endpoint
        with self._node("store", "a", *options) as mount:
            for name, *_ in self._each_round(mount):
                with self._measure("upload to S3", mount, mib=self._mib):
                    save(path := mount.path / name, self._mib)
                    wait_until(lambda key=name: lab.sizes(bucket, key), "an object", 0.1)
                    wait_for_state(path, b"durable")
                mount.cli("evict", str(path))
                with self._measure("whole load from S3", mount, mib=self._mib):
                    load(path, self._mib)
                delete([path], mount)
                lab.free(bucket)
                yield


TRANSFERS = ("replication", "remote", "store", "plain", "paced")


def in_turns(meters, transfer, rounds):
    """Yields each meter after each of its rounds that counts."""
    with contextlib.ExitStack() as stack:
        turns = [(meter, getattr(meter, transfer)()) for meter in meters]
        for _, steps in turns:
            stack.callback(steps.close)
        for number in range(rounds + 1):
            for meter, steps in turns:
                meter.round.clear()
                next(steps)
                if number:
                    yield meter
            turns.reverse()


def as_row(name, unit, samples):
    ours, *others = (statistics.median(samples[label]) for label in sorted(samples, reverse=True))
    derived = {"ratio": [ours / others[0]]} if others else {}
    if unit == "s/GiB" and ours > 0:
        derived["ceiling, GB/s"] = [2**30 / 1e9 / ours]
    return Row(name, unit, False, dict(sorted(samples.items(), reverse=True)) | derived)


@click.command(help=__doc__)
@click.option("--mib", default=528, show_default=True, help=f"size of each of {FILES} files")
@click.option("--rounds", default=5, show_default=True)
@click.option("--only", multiple=True, type=click.Choice(TRANSFERS))
@click.option("--previous", is_flag=True, help="Measure the previous release too, in turns.")
@json_option
def main(as_json, mib, rounds, only, previous):
    def run(progress):
        samples = defaultdict(lambda: defaultdict(list))
        with contextlib.ExitStack() as stack:
            stack.callback(harness.close_all)
            enter_own_network()
            lab, commits = Lab(stack), [None, PREVIOUS] if previous else [None]
            meters = [Meter(lab, commit, mib) for commit in commits]
            for transfer in sorted({*only} or TRANSFERS, key=TRANSFERS.index):
                progress(transfer)
                if transfer == "paced":
                    limit_ports([meter.limited_port for meter in meters], LINK_MB_S)
                for meter in in_turns(meters, transfer, rounds):
                    for row, value in meter.round.items():
                        samples[row][meter.label].append(value)
        rows = [as_row(*row, values) for row, values in samples.items()]
        return BenchReport(describe_machine(), {}, rows, [])

    run_and_print(run, as_json)


if __name__ == "__main__":
    main()
