"""Keeps the RAM that ended jobs have left on this node from starving the next one.

Invariants:
- Only run directories of `ckptfs run` are touched, and only while no job and no mount uses them.
- Each store is asked by a process of its own, beside the job. A store that hangs costs the job at most WAIT_S, and that
  only if the job is shorter, or if leftovers fill most of the memory.
"""

import contextlib
import itertools
import subprocess
import threading
import time
from collections.abc import Iterator
from functools import partial

from mount.lifecycle import MountBusy
from mount.run.node import opening, places, unmounting
from mount.run.node.processes import POLL_S, pause_start
from mount.system import isolated
from mount.system.quota import user_space
from mount.system.run_dir import ASIDE, RunDir, is_valid_name

WAIT_S = 15.0
FIRST_PAUSE_S, MAX_PAUSE_S = 10.0, 300.0


def retire(run: RunDir, reason: str = "") -> None:
    """Frees the name of an unmounted job whose RAM does not count. Only copies stay. Raises CkptfsError, OSError."""
    if unmounting.erase_if_uploaded(run):
        return
    from mount.run.leftovers.freeing import free_aside, set_aside, warn  # slow to import

    # First the new name: no later start may use what is left after an interruption.
    opening.hold(partial(warn, free_aside(set_aside(run), reason)))


def free_now(own: RunDir) -> None:
    """Frees the leftovers of other jobs than *own*, for at most WAIT_S. Starts no thread."""
    children, deadline_s = (
        _start_freeing(_ended_jobs(own), subprocess.DEVNULL),
        time.monotonic() + WAIT_S,
    )
    try:
        while time.monotonic() < deadline_s and any(child.poll() is None for child in children):
            time.sleep(POLL_S)
    finally:
        _stop(children)


@contextlib.contextmanager
def freed_beside(own: RunDir) -> Iterator[None]:
    """Frees the leftovers of other jobs while the job with the reserved name *own* runs. Raises JobError."""
    runs, deadline_s, has_ended = _ended_jobs(own), time.monotonic() + WAIT_S, threading.Event()
    children = _start_freeing(runs, None)
    repeating = threading.Thread(target=_free_superseded, args=(own, has_ended), daemon=True)
    repeating.start()

    def is_worth_waiting() -> bool:
        return time.monotonic() < deadline_s and any(child.poll() is None for child in children)

    try:
        while is_worth_waiting() and _is_crowded(own):
            pause_start(POLL_S)
        yield
        while is_worth_waiting():
            time.sleep(POLL_S)
    finally:
        has_ended.set()
        repeating.join()
        _stop(children)


def _free_superseded(own: RunDir, has_ended: threading.Event) -> None:
    """Looks again at the only copies of earlier starts, because this job's saves may supersede them."""
    pause_s, children = FIRST_PAUSE_S, list[subprocess.Popen[bytes]]()
    while not has_ended.wait(pause_s):
        pause_s = min(MAX_PAUSE_S, 1.5 * pause_s)
        if all(child.poll() is not None for child in children):
            children = _start_freeing(_ended_jobs(own, own.name + ASIDE), subprocess.DEVNULL)
    _stop(children)


def _ended_jobs(own: RunDir, prefix: str = "") -> list[RunDir]:
    runs = []
    for path in sorted(own.path.parent.glob(prefix + "*")):
        if path.name != own.name and is_valid_name(path.name):
            run = RunDir(path.name, path.parent)
            with contextlib.suppress(MountBusy, OSError):
                if run.is_own() and run.is_of_job() and run.has_data():
                    with places.unless_reserved(run):
                        runs.append(run)
    return runs


def _is_crowded(own: RunDir) -> bool:
    total_bytes, free_bytes = user_space(own.path.parent)
    return 2 * free_bytes < total_bytes


def _start_freeing(runs: list[RunDir], stderr: int | None) -> list[subprocess.Popen[bytes]]:
    children = []
    for _, family in itertools.groupby(runs, lambda run: run.name.partition(ASIDE)[0]):
        command = isolated.command("mount.run.leftovers.freeing", *(run.name for run in family))
        with contextlib.suppress(OSError):
            children.append(
                subprocess.Popen(
                    command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=stderr
                )
            )
    return children


def _stop(children: list[subprocess.Popen[bytes]]) -> None:
    for child in children:
        child.kill()
        with contextlib.suppress(subprocess.TimeoutExpired):  # a hung filesystem may hold it
            child.wait(0.5)
