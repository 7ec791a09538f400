"""Measures how long applications wait while a worker is replaced, and ckptfs's memory per file.

Invariants:
- A pause is the longest time between two results in a thread that does metadata operations without a break.
- The worker is only killed while a standby is ready, as the goal assumes.
- An error in that thread ends the measurement: no restart may cause one.
"""

import os
import random
import shutil
import signal
import threading
import time
from collections.abc import Callable
from pathlib import Path

from fs.errors import CkptfsError
from mount import lifecycle
from mount.bench.mounts.goals import Goal
from mount.bench.mounts.metadata import create_files
from mount.bench.report import (
    MOUNT,
    Progress,
    Row,
)
from mount.system import run_dir

PAUSE_KILL, PAUSE_RESTART = "pause, kill -9 of the worker", "pause, ckptfs restart"
MEMORY = "memory per file"
GOALS = (
    Goal(PAUSE_KILL, "", False, 300.0, "p99"),
    Goal(PAUSE_RESTART, "", False, 300.0, "p99"),
    Goal(MEMORY, "", False, 1024.0),
)
READY_TIMEOUT_S = 60.0
POLL_S = 0.01


class MetadataLoad:
    """A thread that creates, renames and deletes files, and records the longest pause."""

    def __init__(self, directory: Path) -> None:
        self.error: OSError | None = None
        self.longest_s = 0.0
        self.operations = 0
        self._directory = directory
        self._stop = False
        self._thread = threading.Thread(target=self._run, name="bench-load", daemon=True)

    def __enter__(self) -> MetadataLoad:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop = True
        self._thread.join(READY_TIMEOUT_S)

    def _run(self) -> None:
        path, other = f"{self._directory}/load", f"{self._directory}/load.new"
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL
        cycle: tuple[Callable[[], None], ...] = (
            lambda: os.close(os.open(path, flags, 0o600)),
            lambda: os.rename(path, other),
            lambda: os.unlink(other),
        )
        last_s = time.perf_counter()
        try:
            while not self._stop:
                for operation in cycle:
                    operation()
                    now_s = time.perf_counter()
                    self.longest_s = max(self.longest_s, now_s - last_s)
                    self.operations += 1
                    last_s = now_s
        except OSError as error:
            self.error = error

    def wait_operations(self, count: int) -> None:
        """Waits for *count* more operations. Raises CkptfsError if one fails, or on a timeout."""
        wanted, deadline_s = self.operations + count, time.monotonic() + READY_TIMEOUT_S
        while self.operations < wanted:
            if self.error is not None:
                raise CkptfsError(
                    f"a restart of the worker caused an error in an application: {self.error}"
                )
            if time.monotonic() > deadline_s:
                raise CkptfsError(
                    f"no answer within {READY_TIMEOUT_S:.0f} s after a restart of the worker"
                )
            time.sleep(POLL_S)


def _wait_standby(run: run_dir.RunDir, old_pid: int | None = None) -> run_dir.SupervisorState:
    """Waits for a standby, and for a worker other than *old_pid*."""
    deadline_s = time.monotonic() + READY_TIMEOUT_S
    while time.monotonic() < deadline_s:
        state = run.supervisor()
        if (
            state is not None
            and state.worker_pid not in (None, old_pid)
            and state.standby_pid is not None
        ):
            return state
        time.sleep(POLL_S)
    raise CkptfsError(
        f"{run.mountpoint()}: no standby worker within {READY_TIMEOUT_S:.0f} s; see {run.log}"
    )


def measure_pauses(
    mountpoint: str, directory: Path, kills: int, rng: random.Random, progress: Progress
) -> list[Row]:
    """Measures the pause of each kill -9 and of each `ckptfs restart`, in ms."""
    run = run_dir.find(mountpoint)
    killed: list[float] = []
    planned: list[float] = []

    def kill(pid: int) -> None:
        os.kill(pid, signal.SIGKILL)

    def restart(pid: int) -> None:
        lifecycle.restart(mountpoint, timeout_s=READY_TIMEOUT_S)

    with MetadataLoad(directory) as load:
        load.wait_operations(100)
        for number in range(kills):
            progress(f"worker restarts, {number + 1} of {kills}")
            killed.append(_measure_pause_ms(run, load, rng, kill))
            planned.append(_measure_pause_ms(run, load, rng, restart))
    return [
        Row(PAUSE_KILL, "ms", False, {MOUNT: killed}),
        Row(PAUSE_RESTART, "ms", False, {MOUNT: planned}),
    ]


def _measure_pause_ms(
    run: run_dir.RunDir, load: MetadataLoad, rng: random.Random, restart: Callable[[int], object]
) -> float:
    pid = _wait_standby(run).worker_pid
    assert pid is not None
    time.sleep(rng.uniform(0.05, 0.15))
    load.wait_operations(10)
    load.longest_s = 0.0
    restart(pid)
    _wait_standby(run, old_pid=pid)
    load.wait_operations(100)
    return load.longest_s * 1e3


def _anonymous_bytes(pid: int | None) -> int:
    for line in Path(f"/proc/{pid}/status").read_text().splitlines():
        if line.startswith("RssAnon:"):
            return int(line.split()[1]) << 10
    raise CkptfsError(f"/proc/{pid}/status has no RssAnon: cannot measure memory")


def _index_bytes(run: run_dir.RunDir) -> int:
    return sum(path.stat().st_blocks * 512 for path in run.index.iterdir())


def measure_memory_per_file(
    mountpoint: str, directory: Path, files: int, progress: Progress
) -> list[Row]:
    """Measures the bytes per file, without its contents, in worker, supervisor and index.

    Restarts the worker first: an old one would reuse memory that it freed earlier.
    """
    run = run_dir.find(mountpoint)
    _wait_standby(run)
    lifecycle.restart(mountpoint, timeout_s=READY_TIMEOUT_S)
    state = _wait_standby(run)
    progress(f"memory of {files} files")
    processes = (state.worker_pid, state.supervisor_pid)
    create_files(directory / "first", 200)  # lets the worker make its one-time allocations
    before = [*map(_anonymous_bytes, processes), _index_bytes(run)]
    create_files(directory / "files", files)
    after = [*map(_anonymous_bytes, processes), _index_bytes(run)]
    for name in ("first", "files"):
        shutil.rmtree(directory / name)
    grown = [(now - then) / files for then, now in zip(before, after, strict=True)]
    names = (MEMORY, f"{MEMORY}, worker", f"{MEMORY}, supervisor", f"{MEMORY}, index")
    return [
        Row(name, "bytes", False, {MOUNT: [value]})
        for name, value in zip(names, [sum(grown), *grown], strict=True)
    ]
