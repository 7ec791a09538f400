"""Crash points: a worker kills itself at the point that the file "fault" in its index names.

The file contains "POINT" (kill once), "always POINT" (every time), "hang POINT" (stop the process instead),
"note POINT" (only delete the file) or "nth N PREFIX..." (the N-th point, from 1, whose name starts with one of
PREFIX...). With "node" in front, the supervisor dies first.
"""

import functools
import itertools
import json
import os
import pkgutil
import signal
import sys
import threading
from pathlib import Path
from typing import Any

import trio

from fs.fuse.copy_threads import CopyThreads
from fs.fuse.takeover import ThreadSlot
from fs.storage.base import ObjectStore
from fs.types import Fault
from mount.daemon import worker
from mount.node import kernel
from mount.node import store as claiming
from tests.support.waiting import NEVER_S

# names like "fs.storage.ownership.RENEW_S" of timers that must not expire in the daemons of a test
STOPPED_TIMERS = "TEST_STOPPED_TIMERS"
_CALLS = frozenset("put start put_part complete abort copy delete head read_into list".split())


def stop_timers() -> None:
    """Sets the timers that the environment names to NEVER_S, in this process and its forks."""
    for timer in os.environ.get(STOPPED_TIMERS, "").split():
        owner, _, name = timer.rpartition(".")
        assert hasattr(pkgutil.resolve_name(owner), name), timer
        never = int(NEVER_S * 1e9) if name.endswith("_NS") else NEVER_S
        setattr(pkgutil.resolve_name(owner), name, never)


def install() -> None:
    """Prepares the worker that this process is about to run, as the environment demands."""
    if "CKPTFS_NO_RESEND" in os.environ:  # as with a kernel that does not send requests again
        kernel.Session = functools.partial(kernel.Session, resend=False)  # type: ignore
    if "CKPTFS_NO_REPORT" in os.environ:  # the worker serves, but the supervisor does not learn it
        worker._report_serving = lambda *args: trio.Event().wait()
    if "CKPTFS_FAULTS" in os.environ:
        fault = _make_fault(json.loads(sys.argv[1]))
        owned = claiming.OwnedStore
        worker.no_fault = fault
        _add_thread_points(fault)
        claiming.OwnedStore = lambda *args: CrashPointStore(owned(*args), fault)  # type: ignore


def _add_thread_points(fault: Fault) -> None:
    """Adds points before and after a thread executes a request. "hang" stops only that thread."""
    execute, mark_answered = CopyThreads._execute, ThreadSlot.mark_answered

    def mark_after_point(slot: ThreadSlot) -> None:
        if threading.current_thread() is not threading.main_thread():
            fault("thread:answered")
        mark_answered(slot)

    CopyThreads._execute = lambda *args: fault("thread:read") or execute(*args)  # type: ignore
    ThreadSlot.mark_answered = mark_after_point  # type: ignore


def _make_fault(arguments: dict[str, Any]) -> Fault:
    file = Path(arguments["run_dir"], "index/fault")
    passed = itertools.count(1)

    def fault(point: str) -> None:
        try:
            words = file.read_text().split()
        except FileNotFoundError:
            return
        node = words[:1] == ["node"]
        words = words[node:]
        if words[:1] == ["nth"]:
            if not point.startswith(tuple(words[2:])) or next(passed) != int(words[1]):
                return
        elif not words or words[-1] != point:
            return
        if words[0] != "always":
            try:
                file.unlink()
            except FileNotFoundError:  # another thread has taken it
                return
        if words[0] == "note":
            return
        if words[0] == "hang":
            signal.pause()
        if node:
            os.kill(arguments["supervisor_pid"], signal.SIGKILL)
        os.kill(os.getpid(), signal.SIGKILL)

    return fault


class CrashPointStore:
    """Wraps *store* and calls `fault("store:CALL:before")` and `fault("store:CALL:after")` around each call."""

    def __init__(self, store: ObjectStore, fault: Fault) -> None:
        self._store = store
        self._fault = fault

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._store, name)
        if name not in _CALLS:
            return found

        def call_with_points(*args: Any, **kwargs: Any) -> Any:
            self._fault(f"store:{name}:before")
            result = found(*args, **kwargs)
            self._fault(f"store:{name}:after")
            return result

        return call_with_points
