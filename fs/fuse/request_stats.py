"""Counts failed requests and passes requests to the access log.

Invariant: while no client follows the access log, a reply costs only one extra comparison.
"""

import contextlib
import errno
import time
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any

from fs.errors import FAILURES
from fs.fuse import protocol

_NAMES = {protocol.READ: "read", protocol.WRITE: "write", protocol.LSEEK: "lseek"}


# called after each request with the operation, its arguments, the seconds that it took and the errno (0: success)
Listener = Callable[[str, tuple[Any, ...], float, int], None]


class RequestStats:
    """Counts failed requests of one connection by errno name.

    *listeners*: of the clients that follow the access log.
    """

    def __init__(self) -> None:
        self.failures: Counter[str] = Counter()
        self.listeners: list[Listener] = []
        self._started: dict[int, tuple[str, int, float]] = {}

    @contextlib.contextmanager
    def follow(self, listener: Listener) -> Iterator[None]:
        """Calls *listener* after each request until the block ends."""
        self.listeners.append(listener)
        try:
            yield
        finally:
            self.listeners.remove(listener)

    def report(self, operation: str, arguments: tuple[Any, ...], began_s: float, code: int) -> None:
        """Calls the listeners for a finished request that began at *began_s*."""
        took_s = time.perf_counter() - began_s
        for listener in self.listeners:
            listener(operation, arguments, took_s, code)

    def started(self, opcode: int, unique: int, request: protocol.Buffer) -> None:
        """Notes the start of a request that libfuse does not see, if the access log is followed."""
        if self.listeners and opcode in _NAMES:
            self._started[unique] = _NAMES[opcode], protocol.fh_of(request), time.perf_counter()

    def failed(self, code: int) -> None:
        if code in FAILURES:
            self.failures[errno.errorcode[code]] += 1

    def finished(self, reply: protocol.Buffer) -> None:
        """Reports a request to the access log when its reply is sent. Ignores replies to other requests."""
        if not self._started:
            return
        _, error, unique = protocol.REPLY_HEADER.unpack_from(reply)
        found = self._started.pop(unique, None)
        if not self.listeners:
            self._started.clear()
        elif found is not None:
            name, fh, began_s = found
            self.report(name, (fh,), began_s, -error)
