"""Measures a job that keeps three checkpoints in RAM for 1.2 and a local disk, beside enough RAM and JuiceFS.

Needs root. A save that fails, or a load with other values than were saved, ends it with an error.
"""

import collections
import contextlib
import os
import random
import shutil
import signal
import tempfile
import time
from pathlib import Path
from types import SimpleNamespace

import click

from mount.bench.report import BenchReport, Row, describe_machine
from mount.cli.cluster import make_node
from mount.console.output import json_option
from mount.system import isolated
from tests.benchmarks.race.job import Job
from tests.benchmarks.race.lab import Lab
from tests.benchmarks.race.systems import Juicefs, System
from tests.benchmarks.rows import run_and_print
from tests.benchmarks.serial import touch_huge_pages
from tests.support import harness
from tests.support.local_disk import cached_pages
from tests.support.waiting import wait_until

KEPT, RAM_SHARE, ENOUGH_SHARE = 3, 1.2, 12
DISK, ENOUGH, JUICEFS, PLAIN = "RAM for 1.2, and the disk", "enough RAM", "JuiceFS", "plain file"
STALL, HURRIED = "stall of torch.save", "the same without a pause between saves"
READY, CACHED = "until it is safe and the next one fits", "page cache of the files on the disk"
LOAD, RESUME = "torch.load from the disk, cold", "from a kill to the end of the load"
UNITS = {STALL: "s", HURRIED: "s", READY: "s", CACHED: "MiB", LOAD: "s", RESUME: "s"}


class OnDisk(System):
    """Gives each machine a directory below *top*. The job keeps `KEPT` checkpoints of *mib* each."""

    def __init__(self, lab, top, mib):
        super().__init__(lab)
        self.top, self.mib, self.steps = Path(tempfile.mkdtemp(dir=top)), mib, 0

    def _machine(self):
        machine = super()._machine()
        machine.cache = self.top / machine.base.name
        return machine

    def files_on_disk(self):
        return [path for path in self.top.rglob("*") if path.is_file()]

    def has_room(self, *_):
        return True

    def save(self, job, *checks):
        self.steps += 1
        times_s = job.save(self, "file", f"step_{self.steps}", *checks)
        if self.steps > KEPT:
            shutil.rmtree(self.writer.path / f"step_{self.steps - KEPT}")
        return times_s

    def replace_writer(self):
        self.writer.signal(signal.SIGKILL)
        self.writer = self.add()


class JuicefsOnDisk(OnDisk, Juicefs):
    """Nothing limits its RAM."""


class Cluster(OnDisk):
    """Two nodes and no object store, so each keeps all checkpoints. The job's node is not the elected one."""

    share = ENOUGH_SHARE

    def start(self):
        self.add()
        super().start()

    def options(self, machine):
        return ()

    def mount(self, machine):
        lab, name = self.lab, f"n{self.bucket[-8:]}-{self.machines.index(machine):03}"
        machine.mount(
            *isolated.command("mount.cli.main"), "mount", machine.path, "--foreground", "--require-passthrough",
            "--size", f"{max(16, round(self.share * self.mib))}MiB", "--cluster", f"{lab.etcd.url}/{self.bucket}",
            "--node", name, "--tls", make_node(lab.certificates, name, 1), *self.options(machine),
        )  # fmt: skip

    def is_safe(self, directory, sizes):
        paths = (self.writer.path / directory / name for name in sizes)
        return all(os.getxattr(path, "user.ckptfs.state") == b"replicated" for path in paths)


class ClusterWithDisks(Cluster):
    share = RAM_SHARE

    def options(self, machine):
        return "--disk", machine.cache

    def has_room(self, *_):
        """Also waits for the checksums of files that were written on the disk: reading them takes a CPU."""
        arenas = [next(each.base.glob("run/*/arena")) for each in (self.machines[0], self.writer)]
        with contextlib.suppress(FileNotFoundError):  # a file is being deleted
            return all(
                shutil.disk_usage(arena).free > self.mib << 20 and _is_sealed(arena)
                for arena in arenas
            )
        return False


def _is_sealed(arena):
    moved = (name.readlink().name for name in (arena / "data").iterdir() if name.is_symlink())
    return all((arena / "sums" / name).is_symlink() for name in moved)


def cached_mib(paths):
    pages = 0
    for path in paths:
        with contextlib.suppress(FileNotFoundError, ValueError):  # deleted, or empty
            pages += cached_pages(path)
    return pages * os.sysconf("SC_PAGESIZE") / (1 << 20)


def drop_pages(paths):
    """Removes files from the page cache."""
    for path in paths:
        with contextlib.suppress(FileNotFoundError), open(path, "rb") as file:
            os.fdatasync(file.fileno())
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


class Trial:
    """Each method yields the row, the system and the value of samples. The systems take turns in random order."""

    def __init__(self, job, systems, top):
        self._job, self._systems = job, systems
        self._plain = SimpleNamespace(path=Path(tempfile.mkdtemp(dir=top)))
        job.save(SimpleNamespace(writer=self._plain, note_usage=lambda: None), "file", "saved")
        drop_pages([self._plain.path / "saved/model.pt"])

    def _turns(self):
        return random.sample(list(self._systems.items()), len(self._systems))

    def _settle(self, system):
        """Waits until the copies and moves of one system no longer disturb the next."""
        for step in range(system.steps - KEPT + 1, system.steps + 1):
            is_safe = lambda step=step: system.is_safe(f"step_{step}", ["model.pt"])  # noqa: E731
            wait_until(is_safe, "a copy", 0.05)
        wait_until(system.has_room, "room for a save", 0.05)

    def saves(self):
        for name, system in self._turns():
            stall_s, _, ready_s = system.save(self._job, system.is_safe, system.has_room)
            yield STALL, name, stall_s
            yield READY, name, ready_s
            if name != ENOUGH:
                yield CACHED, name, cached_mib(system.files_on_disk())

    def loads(self):
        for name, system in [*self._turns(), (PLAIN, None)]:
            if name == ENOUGH:
                continue
            machine, directory = self._plain, "saved"
            if system is not None:
                machine, directory = system.writer, f"step_{system.steps}"
            files = [
                machine.path / directory / "model.pt",
                *(system.files_on_disk() if system else ()),
            ]
            drop_pages(files)
            yield LOAD, name, self._job.load_s(machine, "file", directory)
            drop_pages(files)

    def hurried_saves(self, count):
        for name, system in self._turns():
            for _ in range(count):
                yield HURRIED, name, system.save(self._job)[0]
            self._settle(system)

    def resumes(self):
        """The new node then saves once, so that the next kill hits the writer of the newest checkpoint."""
        for name, system in self._turns():
            self._job.prepare_load()
            dead, began_s = system.writer, time.monotonic()
            system.replace_writer()
            ended_s = self._job.loaded_at_s(system.writer, "file", f"step_{system.steps}")
            yield RESUME, name, ended_s - began_s
            dead.close()
            shutil.rmtree(dead.cache, ignore_errors=True)
            system.save(self._job)
            self._settle(system)


def measure(directory, mib, rounds, has_rival, progress):
    kinds = {DISK: ClusterWithDisks, ENOUGH: Cluster}
    if has_rival:
        kinds[JUICEFS] = JuicefsOnDisk
    samples = {row: collections.defaultdict(list) for row in UNITS}
    with contextlib.ExitStack() as stack:
        top = stack.enter_context(tempfile.TemporaryDirectory(dir=directory))
        stack.callback(harness.close_all)
        lab = Lab(stack)
        job = Job(stack, mib, 0, ["file"], lambda size_bytes: touch_huge_pages(size_bytes >> 20))
        systems = {
            name: stack.enter_context(contextlib.closing(kind(lab, top, mib)))
            for name, kind in kinds.items()
        }
        for system in systems.values():
            system.start()
        trial = Trial(job, systems, top)
        progress("the first saves")
        for _ in range(KEPT):
            list(trial.saves())
        steps = [each() for _ in range(rounds) for each in (trial.saves, trial.loads)]
        steps += [trial.hurried_saves(rounds), *(trial.resumes() for _ in range(rounds))]
        for step in steps:
            progress(step.__name__.replace("_", " "))
            for row, name, value in step:
                samples[row][name].append(value)
        note = f"all {systems[DISK].steps} saves and {rounds} resumes of each system have succeeded"
    names = [*kinds, PLAIN]
    rows = [
        Row(row, unit, False, {n: samples[row][n] for n in names}) for row, unit in UNITS.items()
    ]
    return rows, note


@click.command(help=__doc__)
@click.option("--directory", default="/var/tmp", show_default=True, help="on the local disk")
@click.option("--mib", default=256, show_default=True, help="size of a checkpoint")
@click.option("--rounds", default=5, show_default=True)
@json_option
def main(as_json, directory, mib, rounds):
    has_rival = all(map(shutil.which, Juicefs.programs))

    def run(progress):
        rows, note = measure(directory, mib, rounds, has_rival, progress)
        rival = f"JuiceFS is {Juicefs.version() if has_rival else 'not installed'}"
        return BenchReport(describe_machine(), {}, rows, [note, rival])

    run_and_print(run, as_json)


if __name__ == "__main__":
    main()
