"""Starts, watches and ends the movers of one kind, and opens channels to them. Threads can share a pool.

Invariants:
- No transfer waits for a mover. Without one that is ready, the caller does the work itself.
- A mover starts only after so many bytes that its start pays off, and another one only while all are busy.
  Bytes at a rate that the worker handles easily do not count.
- A mover ends after IDLE_S without an order, and is killed if it does not answer for HANG_S.
- After a mover has failed, none starts for RETRY_S.
"""

import contextlib
import logging
import math
import os
import select
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from fs.storage.movers.channel import (
    MESSAGE_BYTES,
    OPEN,
    PING,
    PROTOCOL,
    READY,
    MoverCrash,
    MoverLost,
    MoverMessage,
    send_message,
)

log = logging.getLogger("ckptfs.storage.files.movers")

IDLE_S = 15.0
PING_S = 1.0
HANG_S = 10.0
START_S = 60.0
RETRY_S = 10.0
MAX_MOVERS = 32
_PROCESS = Path(__file__).with_name("process.py")


class MoverKind(NamedTuple):
    """*module* has the program, which gets *setup*. *start_bytes*: so much work justifies the start of one mover.

    *easy_bytes_s*: up to this rate, a mover would only add the cost of its start.
    """

    module: str
    setup: bytes
    start_bytes: int
    easy_bytes_s: int = 0


class _Mover:
    """The worker's view of one process."""

    def __init__(self, control: socket.socket) -> None:
        self.control = control
        self.pid = 0
        self.is_ready = False
        # sets, because threads add and remove without a lock
        self.channels: set[MoverChannel] = set()
        self.working: set[MoverChannel] = set()
        self.used_s = time.monotonic()


class MoverChannel:
    """The worker's end of a channel, for one thread at a time. All calls raise MoverLost."""

    def __init__(self, mover: _Mover, channel: socket.socket) -> None:
        self._mover = mover
        self._socket = channel
        mover.channels.add(self)

    @contextlib.contextmanager
    def working(self) -> Iterator[None]:
        """Surrounds an order that keeps the mover busy."""
        self._mover.working.add(self)
        try:
            yield
        finally:
            self._mover.used_s = time.monotonic()
            self._mover.working.discard(self)

    def send(self, order: MoverMessage, fd: int | None = None) -> None:
        try:
            send_message(self._socket, order, fd)
        except OSError as error:
            raise MoverLost(f"cannot reach a mover: {error.strerror}") from None

    def receive(self, decoder: msgspec.msgpack.Decoder[Any]) -> Any:
        """Returns the result of an order. *decoder* must know MoverCrash."""
        data = b""
        with contextlib.suppress(ConnectionError):
            data = self._socket.recv(MESSAGE_BYTES)
        if not data:
            raise MoverLost("a mover has exited")
        result = decoder.decode(data)
        if isinstance(result, MoverCrash):
            log.error("an order has failed in mover %d: %s", self._mover.pid, result.trace)
            raise MoverLost("a mover has failed")
        return result

    def close(self) -> None:
        self._mover.channels.discard(self)
        self._socket.close()


class MoverPool:
    """At most *limit* movers; by default one for every two cores."""

    def __init__(self, kind: MoverKind, limit: int | None = None) -> None:
        self._kind = kind
        self._limit = limit or max(1, min(MAX_MOVERS, len(os.sched_getaffinity(0)) // 2))
        self._lock = threading.Lock()
        self._movers: list[_Mover] = []
        self._recent_bytes = 0  # since the last pause of IDLE_S
        self._counted_s = self._failed_s = -math.inf
        self._last_problem = ""

    def pids(self) -> list[int]:
        """Returns the movers that are ready."""
        return [mover.pid for mover in self._ready()]

    def _ready(self) -> list[_Mover]:
        return [mover for mover in self._movers if mover.is_ready]

    def count(self, size_bytes: int) -> None:
        """Notes a transfer that a mover could do. Starts one in the background if the work justifies it."""
        now_s = time.monotonic()
        with self._lock:
            if now_s > self._counted_s + IDLE_S:
                self._recent_bytes = 0
            else:
                easy_bytes = int((now_s - self._counted_s) * self._kind.easy_bytes_s)
                self._recent_bytes = max(0, self._recent_bytes - easy_bytes)
            self._recent_bytes += size_bytes
            self._counted_s = now_s
            wanted = min(self._limit, self._recent_bytes // self._kind.start_bytes)
            if len(self._movers) >= wanted or now_s < self._failed_s + RETRY_S:
                return
            if all(mover.working for mover in self._movers):
                self._add_mover()

    def open_channel(self) -> MoverChannel | None:
        """Returns a channel to the mover that has the fewest; None if no mover is ready."""
        with self._lock:
            mover = min(self._ready(), key=lambda mover: len(mover.channels), default=None)
            if mover is None:
                return None
            try:
                ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
            except OSError:
                return None
            with theirs:
                try:
                    socket.send_fds(mover.control, [OPEN], [theirs.fileno()])
                except OSError:
                    ours.close()
                    return None
            mover.used_s = time.monotonic()
            return MoverChannel(mover, ours)

    def _add_mover(self) -> None:
        try:
            ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        except OSError as error:
            self._note_failure(str(error))
            return
        mover = _Mover(ours)
        # The kernel kills a mover when the thread that started it ends, so each has its own.
        thread = threading.Thread(target=self._run, args=(mover, theirs), daemon=True)
        try:
            thread.start()
        except RuntimeError as error:
            ours.close()
            theirs.close()
            self._note_failure(str(error))
            return
        self._movers = [*self._movers, mover]

    def _run(self, mover: _Mover, theirs: socket.socket) -> None:
        """Runs one process from its start to its end."""
        process = None
        try:
            with theirs:
                process = self._spawn(theirs)
            mover.pid = process.pid
            self._watch(mover)
        except OSError as error:
            self._note_failure(str(error))
        finally:
            with self._lock:
                self._movers = [other for other in self._movers if other is not mover]
            mover.control.close()
            if process is not None:
                process.kill()
                process.wait()

    def _spawn(self, control: socket.socket) -> subprocess.Popen[bytes]:
        search_path = [str(_PROCESS.parents[3]), *filter(os.path.isabs, sys.path)]
        arguments = [self._kind.module, str(PROTOCOL), str(os.getpid()), *search_path]
        # in the archive of a release, `site` finds the compiled modules
        flags = "-I" if "packed_modules" in sys.modules else "-IS"
        return subprocess.Popen(
            [sys.executable, flags, str(_PROCESS), *arguments],
            stdin=control.fileno(),
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            cwd="/",
        )

    def _watch(self, mover: _Mover) -> None:
        """Returns when a mover is idle. Raises OSError if it fails."""
        control = mover.control
        control.settimeout(START_S)
        control.send(self._kind.setup)
        _require_ready(control)
        # `open_channel` must not block, and a timeout applies to all threads
        control.setblocking(False)
        mover.used_s, mover.is_ready = time.monotonic(), True
        self._last_problem = ""
        while True:
            if _is_readable(control, PING_S):
                raise MoverLost("it has exited")
            with self._lock:
                if not mover.working and time.monotonic() > mover.used_s + IDLE_S:
                    mover.is_ready = False
                    return
            control.send(PING)
            if not _is_readable(control, HANG_S):
                raise MoverLost(f"it has not answered for {HANG_S:.0f} s")
            _require_ready(control)

    def _note_failure(self, problem: str) -> None:
        self._failed_s = time.monotonic()
        if problem != self._last_problem:
            log.warning("a mover has failed: %s; transfers are slower until one runs", problem)
        self._last_problem = problem


def _is_readable(control: socket.socket, timeout_s: float) -> bool:
    poll = select.poll()
    poll.register(control, select.POLLIN)
    return bool(poll.poll(timeout_s * 1000))


def _require_ready(control: socket.socket) -> None:
    try:
        answer = control.recv(MESSAGE_BYTES)
    except ConnectionResetError:  # it has left a message unread; its own may follow
        answer = control.recv(MESSAGE_BYTES)
    if answer != READY:
        raise MoverLost(answer.decode(errors="replace") or "it has exited")
