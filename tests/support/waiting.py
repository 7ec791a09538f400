"""The one deadline of the tests. It only ends a test that would hang, so no result depends on it.

To show that something happens before a timer of ckptfs expires, set that timer to NEVER_S.
"""

import time
from collections.abc import Callable
from typing import Any

DEADLINE_S = 120.0
DEADLINE = f"{DEADLINE_S:.0f}s"  # for options of commands
PROGRAM_S = 2 * DEADLINE_S  # for a program, which may itself wait until the deadline
NEVER_S = 600.0


def wait_until(
    condition: Callable[[], Any],
    what: str,
    interval_s: float = 0.0,
    *,
    limit_s: float = DEADLINE_S,
) -> Any:
    """Waits until `condition()` is true and returns its value. Raises AssertionError with *what* at the deadline.

    *interval_s*: between two calls. By default it grows, so that a long wait costs little CPU time.
    *limit_s*: only for a program, or a timer that no setting changes, such as those of Kubernetes and Slurm.
    """
    began_s = time.monotonic()
    while not (value := condition()):
        waited_s = time.monotonic() - began_s
        if waited_s > limit_s:
            raise AssertionError(f"not within {limit_s:.0f} s: {what}")
        time.sleep(interval_s or min(0.01 + waited_s / 10, 0.25))
    return value
