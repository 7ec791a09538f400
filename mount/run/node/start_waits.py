"""Makes the start of a job wait for a part that is slow or silent (mount.config.patience).

Invariants:
- A start that waits prints a line about once a minute.
- A signal ends it, also while a call to the store does not return. The process then exits as if it were killed, which
  loses nothing at any point of a start (mount.run.restart.surviving).
"""

import contextlib
import math
import os
import signal
import threading
import time
from collections.abc import Callable, Iterator

from fs.storage.base import (
    ObjectMissing,
    StoreError,
    StoreFailed,
    StoreRefused,
    TransferDamaged,
    lacks_space,
)
from fs.storage.liveness import Silence
from mount.console.output import say, say_error
from mount.run.node.processes import EXIT_SIGNAL, STOPPING, pause_start

FIRST_NOTICE_S, NOTICE_S = 5.0, 60.0
RETRY_S, FAILED_S = 2.0, 130.0
SIGNAL_LOOKS, SIGNAL_LOOK_S = 10, 0.5  # for the main thread to take a signal
MAX_DAMAGED = 10  # transfers; then the object itself is damaged


class WaitNotice:
    """Says for whom a node waits: after *delay_s*, and then once a minute. `said_s`: the last line of any notice."""

    said_s = -math.inf

    def __init__(self, delay_s: float) -> None:
        self._due_s = time.monotonic() + delay_s

    def update(self, whom: str) -> None:
        if (now_s := time.monotonic()) >= self._due_s:
            WaitNotice.said_s, self._due_s = now_s, now_s + NOTICE_S
            say(f"ckptfs: waiting for {whom}", err=True)


class Stopwatch:
    """Measures for how long a loop has looked at something. A pause between two looks counts as at most GAP_S."""

    def __init__(self) -> None:
        self._silence = Silence()
        self.look()

    def look(self) -> float:
        return self._silence.look(None, time.monotonic())


def is_outage(error: BaseException | None, lasted_s: float = 0.0) -> bool:
    """Returns whether an error is worth waiting for. A refusal is not, nor an error of a filesystem that lasts."""
    if isinstance(error, (NotADirectoryError, IsADirectoryError)):
        return False
    if isinstance(error, OSError):
        from fs.storage.directory.tree import os_error  # slow to import

        error = os_error(error, "")
    if isinstance(error, StoreFailed) and lasted_s > FAILED_S:
        return False
    is_answer = isinstance(error, (StoreRefused, ObjectMissing)) or lacks_space(error)
    return isinstance(error, StoreError) and not is_answer


def patiently[T](call: Callable[[], T], timeout_s: float = math.inf) -> T:
    """Repeats a call while the store does not answer. Raises its other errors, and JobError after a signal."""
    deadline_s, notice, damaged = time.monotonic() + timeout_s, WaitNotice(FIRST_NOTICE_S), 0
    failing = Stopwatch()
    while True:
        try:
            return call()
        except StoreError as error:
            damaged += isinstance(error, TransferDamaged)
            if (
                not is_outage(error, failing.look())
                or damaged > MAX_DAMAGED
                or time.monotonic() > deadline_s
            ):
                raise
            notice.update(f"the store ({error})")
        pause_start(RETRY_S)


@contextlib.contextmanager
def watched_start(store: str) -> Iterator[None]:
    """Speaks and takes signals for a main thread that is blocked. The signals must be blocked already."""
    is_over = threading.Event()
    # two threads, because the job's output may be in the same filesystem
    threads = [
        threading.Thread(target=_break_silence, args=[store, is_over], daemon=True),
        threading.Thread(target=_exit_after_signal, args=[is_over], daemon=True),
    ]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        is_over.set()
        for thread in threads:
            thread.join(SIGNAL_LOOK_S)


def _break_silence(store: str, is_over: threading.Event) -> None:
    whom = f"the store {store}, or for the mount on this node" if store else "the mount"
    notice = WaitNotice(NOTICE_S)
    while not is_over.wait(SIGNAL_LOOK_S):
        # a loop that knows the exact cause speaks first
        if time.monotonic() - WaitNotice.said_s > NOTICE_S + 2 * RETRY_S:
            notice.update(whom)


def _exit_after_signal(is_over: threading.Event) -> None:
    wanted = {number for number in STOPPING if signal.getsignal(number) != signal.SIG_IGN}
    looks = 0
    while not is_over.wait(SIGNAL_LOOK_S):
        pending = wanted & signal.sigpending()
        looks = looks + 1 if pending else 0
        if looks >= SIGNAL_LOOKS:
            line = f"{min(pending).name} before the command has started"
            speaker = threading.Thread(target=say_error, args=[line], daemon=True)
            speaker.start()
            speaker.join(SIGNAL_LOOK_S)
            os._exit(EXIT_SIGNAL + min(pending))
