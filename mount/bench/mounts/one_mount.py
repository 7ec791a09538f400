"""Compares a mount with its raw arena, with /dev/shm and with other directories.

Invariants:
- Targets that are compared are measured in the same run, in random order, on memory that was touched before.
- The report contains every sample.
- The benchmark removes everything it creates, also after Ctrl-C and SIGTERM.
"""

import contextlib
import os
import random
import time
from collections.abc import Sequence
from pathlib import Path

import msgspec

from fs.errors import CkptfsError
from mount.bench.mounts import file_io, metadata, worker
from mount.bench.mounts.baseline import mount_baseline
from mount.bench.mounts.goals import Goal, GoalReport, check_goals
from mount.bench.report import (
    ARENA,
    MOUNT,
    READ_1M,
    SHM,
    TORCH_LOAD,
    TORCH_SAVE,
    WRITE_1M,
    BenchReport,
    Progress,
    Row,
)
from mount.bench.targets import SHM_DIRECTORY, Target, describe_machine, temporary_directory
from mount.system import memory, run_dir

SPARE_BYTES = 64 << 20  # stays free on every target
WARM_FACTOR = 3  # the allocator may return other pages than those that were touched
BASELINE = "pyfuse3"
# the kernel moves the data
PASSTHROUGH_GOALS = (
    Goal(WRITE_1M, SHM, True, 2.0),
    Goal(WRITE_1M, ARENA, True, 0.95),
    Goal(READ_1M, SHM, True, 1.4),
    Goal(TORCH_SAVE, SHM, True, 1.2),
    Goal(TORCH_LOAD, SHM, True, 1.0),
)
# the worker moves the data
PLAIN_GOALS = (Goal(WRITE_1M, SHM, True, 0.7),)


class BenchOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The options of `ckptfs bench`."""

    mountpoint: str
    directories: tuple[str, ...] = ()
    size_mib: int
    rounds: int
    operations: int = 500
    entries: int = 10_000
    torch_python: str | None = None
    no_torch: bool = False
    seed: int | None = None
    restarts: int = 0
    memory_files: int = 0
    baseline: bool = False


def run_bench(options: BenchOptions, progress: Progress) -> BenchReport:
    """Runs all measurements. Raises CkptfsError if one is impossible."""
    seed = options.seed if options.seed is not None else random.SystemRandom().randrange(1 << 30)
    rng = random.Random(seed)
    notes: list[str] = []
    started_s = time.monotonic()
    run = run_dir.find_live(options.mountpoint)
    state = run.supervisor()
    lane = state.lane if state is not None else ""
    with contextlib.ExitStack() as stack:
        targets = _open_targets(options, run, stack, notes)
        size_bytes = _limit_size(options, targets, notes)
        baseline = (
            [Target(BASELINE, stack.enter_context(mount_baseline()))] if options.baseline else []
        )
        rows = _measure(options, targets, baseline, size_bytes, rng, notes, progress)
        place = options.mountpoint, targets[0].path
        if options.restarts:
            rows += worker.measure_pauses(*place, options.restarts, rng, progress)
        if options.memory_files:
            rows += worker.measure_memory_per_file(*place, options.memory_files, progress)
    settings = {
        "size": f"{size_bytes >> 20} MiB",
        "rounds": str(options.rounds),
        "lane": lane,
        "seed": str(seed),
        "took": f"{time.monotonic() - started_s:.0f} s",
    }
    goals = (PLAIN_GOALS if lane == "plain" else PASSTHROUGH_GOALS) + worker.GOALS
    return GoalReport(describe_machine(), settings, rows, notes, check_goals(rows, goals))


def _open_targets(
    options: BenchOptions, run: run_dir.RunDir, stack: contextlib.ExitStack, notes: list[str]
) -> list[Target]:
    def target(label: str, parent: Path, *, metadata: bool = True) -> Target:
        return Target(label, stack.enter_context(temporary_directory(parent)), metadata)

    targets = [target(MOUNT, Path(options.mountpoint))]
    if os.getuid() == 0:
        targets.append(target(ARENA, run.arena, metadata=False))
    else:
        notes.append("skipped the tmpfs of the cache: only root can write to it")
    targets.append(target(SHM, SHM_DIRECTORY))
    for name in options.directories:
        if os.stat(name).st_dev == targets[0].path.stat().st_dev:
            notes.append(f"skipped {name}: it is on the mount itself")
        else:
            targets.append(target(name, Path(name)))
    if run.is_of_job():
        notes.append("to see what a job gains, run `ckptfs bench DIR` without `ckptfs run`")
    return targets


def _limit_size(options: BenchOptions, targets: Sequence[Target], notes: list[str]) -> int:
    free_bytes = [memory.available_bytes() // WARM_FACTOR]
    for target in targets:
        status = os.statvfs(target.path)
        free_bytes.append(status.f_bavail * status.f_frsize)
    wanted_bytes = options.size_mib << 20
    size_bytes = min(wanted_bytes, min(free_bytes) - SPARE_BYTES)
    if size_bytes < 1 << 20:
        raise CkptfsError(
            f"not enough free memory: the benchmark needs {(SPARE_BYTES >> 20) + 1} MiB on every target"
        )
    if size_bytes < wanted_bytes:
        notes.append(
            f"test file reduced from {options.size_mib} to {size_bytes >> 20} MiB to fit into free memory"
        )
    return size_bytes


def _measure(
    options: BenchOptions,
    targets: Sequence[Target],
    baseline: list[Target],
    size_bytes: int,
    rng: random.Random,
    notes: list[str],
    progress: Progress,
) -> list[Row]:
    with_metadata = [target for target in targets if target.metadata] + baseline
    rounds = options.rounds
    progress("touching memory")
    file_io.touch_memory(size_bytes * WARM_FACTOR)
    rows = file_io.measure_sequential(targets, size_bytes, rounds, rng, progress)
    if not options.no_torch:
        python = file_io.find_torch_python(options.torch_python)
        if python is None:
            notes.append("skipped torch.save and torch.load: no torch here; pass --torch-python")
        else:
            progress("torch.save and torch.load")
            rows += file_io.measure_torch(python, targets, size_bytes, rounds, rng)
    rows += metadata.measure_operations(with_metadata, options.operations, rounds, rng, progress)
    rows += metadata.measure_listings(with_metadata, options.entries, rounds, rng, progress)
    return [row for row in rows if any(row.samples.values())]
