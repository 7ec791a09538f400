"""Lets the thread of a transfer end soon after its task is cancelled."""

import contextlib
import sys
from contextvars import ContextVar

STEP_BYTES = 256 << 10  # the kernel reads about one more step ahead
# A task sets it for its threads. Other reads stay whole, so that a filesystem gets large requests.
reads_in_steps = ContextVar("reads_in_steps", default=False)


def next_step(rest: memoryview) -> memoryview:
    """Returns the part of a buffer that the next call should fill. Raises trio.Cancelled, if `reads_in_steps`."""
    if not reads_in_steps.get():
        return rest
    stop_if_cancelled()
    return rest[:STEP_BYTES]


def stop_if_cancelled() -> None:
    """Raises trio.Cancelled in a transfer that is no longer wanted. Its rest would take bandwidth from others."""
    if trio := sys.modules.get("trio"):  # slow to import, and a process without it has no tasks
        with contextlib.suppress(RuntimeError):  # no task waits for this thread
            trio.from_thread.check_cancelled()
