"""Saves and loads a checkpoint in a plain directory, in turns without and with `ckptfs run --over`.

Invariants:
- A time is that of the slowest task. All tasks begin together.
- One side has stored all its data before the other begins.
- A signal takes effect only between two steps, so it cannot interrupt the clean-up.
"""

import contextlib
import errno
import os
import random
import shutil
import signal
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from fs.errors import CkptfsError
from mount.bench.report import MOUNT, Row, describe_machine
from mount.bench.trial.crew import Crew, find_place, joined
from mount.bench.trial.job import BenchJob
from mount.bench.trial.shard import BenchShard, drop_page_cache
from mount.bench.trial.verdict import (
    BARE,
    COLD_LOAD,
    SAVE,
    START,
    STORED,
    SYNCED_SAVE,
    WARM_LOAD,
    TrialReport,
    judge,
    memory_for,
    start_cost_s,
)
from mount.console.output import say, size_text
from mount.run.node import processes
from mount.run.scheduler import allocation

NODE_BYTES = 1 << 30  # the default size of a checkpoint, for each node
UPLOAD_S, SLOWEST_BYTES_S = 300.0, 1 << 20  # together, the deadline of an upload
SPACE_REMEDY = "the benchmark needs room for two checkpoints: free space, or lower --size-mib"


def run_trial(
    directory: Path, size_mib: int | None, rounds: int, seed: int | None
) -> TrialReport | None:
    """Returns the report in the first task only. Raises CkptfsError, KeyboardInterrupt."""
    refusal = CkptfsError(f"{directory}: you may not write there; choose a directory of your own")
    if not os.access(directory, os.R_OK | os.W_OK | os.X_OK):
        raise refusal
    _leave_interactive_step()
    place = find_place(allocation.own_variables(os.environ))
    try:
        with _deferred_signals() as check, joined(directory, place, check) as crew:
            report = Trial(crew, size_mib, seed).run(rounds)
    except (CkptfsError, OSError) as error:
        if isinstance(error, PermissionError) and Path(error.filename or "/").parent == directory:
            raise refusal from error  # a file server can refuse what the modes allow
        for cause in map(os.strerror, (errno.ENOSPC, errno.EDQUOT)):
            if cause in str(error) and (isinstance(error, OSError) or "upload" in str(error)):
                raise CkptfsError(f"{directory}: {cause}; {SPACE_REMEDY}") from error
        raise
    return report if place.rank == 0 else None


def _leave_interactive_step() -> None:
    """Forgets the other tasks of `srun -n 8 --pty bash`: they do not run a command that is typed into that shell."""
    # a shell with job control gives each command its own process group
    if "SLURM_PTY_PORT" in os.environ and os.isatty(0) and os.getpgrp() != os.getsid(0):
        for name in ("SLURM_STEP_ID", "PMI_RANK"):
            os.environ.pop(name, None)


@contextlib.contextmanager
def _deferred_signals() -> Iterator[Callable[[], None]]:
    """Yields a function that raises KeyboardInterrupt once a signal has come."""
    received: list[int] = []

    def check() -> None:
        if received:
            raise KeyboardInterrupt

    with contextlib.ExitStack() as stack:
        stack.callback(check)  # a signal to all processes also causes other errors
        for number in processes.STOPPING | processes.WARNING:
            if signal.getsignal(number) != signal.SIG_IGN:  # nohup
                before = signal.signal(number, lambda number, _: received.append(number))
                stack.callback(signal.signal, number, before)
        yield check


class Trial:
    """One task's part of the measurements. Its methods wait for the other tasks."""

    def __init__(self, crew: Crew, size_mib: int | None, seed: int | None) -> None:
        self._crew = crew
        self._is_first = crew.place.rank == 0
        self._bare, self._store = crew.path / "bare", crew.path / "store"
        if self._is_first:
            self._bare.mkdir()
            self._store.mkdir()
        self._neighbours = crew.gather(crew.place.neighbours)
        self._nodes = round(sum(1 / count for count in self._neighbours))
        self._size_bytes = size_mib << 20 if size_mib else self._nodes * NODE_BYTES
        self._shard_bytes = self._size_bytes // len(self._neighbours)
        self._seed = min(crew.gather(random.randrange(1 << 30) if seed is None else seed))
        self._shard = BenchShard(self._bare, crew.place.rank, self._shard_bytes, crew.check)
        names = SAVE, SYNCED_SAVE, STORED, WARM_LOAD, COLD_LOAD, START
        self._rows = {name: Row(name, "s", False, {}) for name in names}

    def run(self, rounds: int) -> TrialReport:
        crew, began_s = self._crew, time.monotonic()
        space = shutil.disk_usage(crew.path)
        # a full filesystem would also fail the saves of the user's jobs
        if space.total and space.free < 2 * self._size_bytes:
            raise CkptfsError(
                f"{crew.path.parent}: only {size_text(space.free)} are free; {SPACE_REMEDY}"
            )
        self._say("starting `ckptfs run`")
        job = BenchJob(crew, self._store, self._shard_bytes)
        try:
            mounts = crew.gather(job.ask("describe"))
            start_s = time.monotonic() - began_s
            memory = memory_for(
                self._shard_bytes * max(self._neighbours),
                replicas=min(mounts[0]["replicas"], self._nodes - 1),
                room_bytes=min(mount["room_bytes"] for mount in mounts),
            )
            # otherwise no time could change the verdict, and the overflow would need more quota
            if memory.holds_a_save:
                self._measure(job, rounds)
            notes = sorted({line for lines in crew.gather(job.warnings()) for line in lines})
        except BaseException:
            crew.stop()
            self._say("cleaning up")
            job.close(is_hurried=True)
            raise
        self._say("cleaning up")
        ending_s = time.monotonic()
        job.close(is_hurried=False)
        self._rows[START].samples[MOUNT] = [start_s + time.monotonic() - ending_s]
        settings = {
            "directory": str(crew.path.parent),
            "size": f"{self._size_bytes >> 20} MiB",
            "tasks": str(len(self._neighbours)),
            "nodes": str(self._nodes),
            "rounds": str(rounds),
            "lane": " and ".join(sorted({mount["lane"] for mount in mounts})),
            "seed": str(self._seed),
            "took": f"{time.monotonic() - began_s:.0f} s",
        }
        verdict = judge(
            self._rows[SAVE],
            self._rows[SYNCED_SAVE],
            memory,
            size_mib=self._size_bytes >> 20,
            start_s=start_cost_s(self._rows[START], self._rows[COLD_LOAD]),
            stored_s=self._rows[STORED].median(MOUNT) or 0,
        )
        rows = list(self._rows.values())
        return TrialReport(describe_machine(), settings, rows, notes, memory, verdict)

    def _measure(self, job: BenchJob, rounds: int) -> None:
        order = random.Random(self._seed)
        for step in range(rounds + 1):
            title = f"round {step} of {rounds}" if step else "warm-up"
            for side in order.sample([BARE, MOUNT], 2):
                self._say(f"{title}: {'without' if side == BARE else 'with'} ckptfs")
                times = self._without_ckptfs(step) if side == BARE else self._with_ckptfs(job, step)
                if step:
                    for name, seconds in times.items():
                        self._rows[name].samples.setdefault(side, []).append(seconds)

    def _without_ckptfs(self, step: int) -> dict[str, float]:
        shard = self._shard
        self._line_up()
        times = {SAVE: self._slowest(shard.save(step))}
        times[SYNCED_SAVE] = times[STORED] = times[SAVE] + self._slowest(shard.sync(step))
        self._line_up()
        times[WARM_LOAD] = self._slowest(shard.load(step))
        drop_page_cache(shard.path(step))
        self._line_up()
        times[COLD_LOAD] = self._slowest(shard.load(step))
        shard.path(step).unlink()
        return times

    def _with_ckptfs(self, job: BenchJob, step: int) -> dict[str, float]:
        self._line_up()
        began_s = time.monotonic()
        times = {SAVE: self._slowest(job.ask("save", step))}
        times[SYNCED_SAVE] = times[SAVE] + self._slowest(job.ask("sync", step))
        if self._is_first:
            job.ask("commit", step)
        self._await_upload(job, "is_stored", step)
        times[STORED] = time.monotonic() - began_s
        if self._is_first and step:
            job.ask("delete", step - 1)
        self._await_upload(job, "is_idle", step)
        self._line_up()
        times[WARM_LOAD] = self._slowest(job.ask("load", step))
        drop_page_cache(self._store / self._shard.path(step).relative_to(self._bare))
        # a pinned file stays in RAM, and must not count as loaded from the directory
        if all(self._crew.gather(job.ask("evict", step))):
            times[COLD_LOAD] = self._slowest(job.ask("load", step))
        return times

    def _await_upload(self, job: BenchJob, order: str, step: int) -> None:
        began_s, limit_s = time.monotonic(), UPLOAD_S + self._size_bytes / SLOWEST_BYTES_S
        while self._is_first and not job.ask(order, step):
            if time.monotonic() - began_s > limit_s:
                raise CkptfsError(
                    f"{self._crew.path.parent}: no upload has ended within {limit_s:.0f} s; check that filesystem"
                )

    def _line_up(self) -> None:
        for _ in range(2):  # after a long wait, tasks poll too slowly to begin together
            self._crew.gather()

    def _slowest(self, seconds: float) -> float:
        return float(max(self._crew.gather(seconds)))

    def _say(self, text: str) -> None:
        if self._is_first:
            with contextlib.suppress(OSError):  # a full quota, or a closed terminal
                say(f"{text} ...", err=True)
