"""Calls a function on a machine, in a fork of a server that has imported the slow modules once."""

import multiprocessing
import os
import signal
import sys
import time
import traceback
from collections.abc import Callable
from multiprocessing.connection import Connection
from pathlib import Path
from types import ModuleType
from typing import Any

from tests.cluster.healing.machine import Machine

_context = multiprocessing.get_context("forkserver")


def preload(*modules: ModuleType) -> None:
    """Names the modules that the server imports. It has no effect after the first call."""
    _context.set_forkserver_preload([__name__, *(module.__name__ for module in modules)])


class Call:
    """A running call. Nothing here waits, because a mount can hang. Without a machine, it runs beside the store.

    *value*: the result, or None. *error*: why there is none.
    """

    def __init__(
        self, machine: Machine | None, log: Path, function: Callable[..., Any], *arguments: Any
    ) -> None:
        self.value, self.error = None, "no answer"
        self.began_s = time.monotonic()
        self._answers, sender = _context.Pipe(duplex=False)
        self._process = _context.Process(
            target=_enter, args=(machine and machine.pid, log, sender, function, arguments)
        )
        with sender:
            self._process.start()

    def has_ended(self) -> bool:
        if self._process.is_alive():
            return False
        if not self._answers.closed:
            with self._answers:
                try:
                    self.value, self.error = self._answers.recv()
                except EOFError:
                    self.error = "killed"
        return True

    def kill(self) -> None:
        self._process.terminate()


def _enter(
    pid: int | None, log: Path, sender: Connection, function: Callable[..., Any], arguments: tuple
) -> None:
    """Only a child gets the PID namespace. This process must reap it, or the machine could never end."""
    output = os.open(log, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
    for stream in (sys.stdout, sys.stderr):
        os.dup2(output, stream.fileno())
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    for kind in ("net", "uts", "pid", "mnt") if pid else ():
        with open(f"/proc/{pid}/ns/{kind}") as namespace:
            os.setns(namespace)
    if child := os.fork():
        signal.signal(signal.SIGTERM, lambda *_: os.kill(child, signal.SIGKILL))
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
        os.waitid(os.P_PID, child, os.WEXITED | os.WNOWAIT)
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        os.waitpid(child, 0)
        os._exit(0)
    try:
        sender.send((function(*arguments), ""))
    except BaseException as error:  # torch's CheckpointException is no Exception
        print(time.strftime("%H:%M:%S"), os.uname().nodename, traceback.format_exc(), flush=True)
        sender.send((None, f"{type(error).__name__}: {error}"[-500:]))
    finally:
        os._exit(0)
