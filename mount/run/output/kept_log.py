"""Keeps the end of a node's log in the store, because the log in RAM ends with the job.

Invariants:
- A store has at most MAX_LOGS logs of a user, of at most MAX_BYTES each. In a directory, only that user can read them.
- A store that hangs delays the end of the job by at most PATIENCE_S.
"""

import contextlib
import os
import re
import threading
import time
from collections import deque
from collections.abc import Iterable
from pathlib import Path

from fs.storage.boards import ERRORS, Board
from mount.monitoring.log_format import one_line

MAX_LOGS, MAX_BYTES, MAX_PRINTED = 16, 256 << 10, 50
PATIENCE_S = 5.0
_NAME = re.compile(r"\d{8}T\d{6}Z-.*\.log")


class KeptLog:
    """The copy of the file *log* of a *node*. *board*: None if the job writes to no store."""

    def __init__(self, log: Path, board: Board | None, node: str) -> None:
        self._log = log
        self._board = board
        self._name = f"{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}-{node}.log"
        self._printed: deque[str] = deque(maxlen=MAX_PRINTED)
        self._writing = threading.Lock()
        self._place = ""

    def begin(self, printed: Iterable[str] = ()) -> threading.Thread:
        """Copies the log in the background, and ends it with the warnings that were *printed*."""
        now = time.strftime("%Y-%m-%d %H:%M:%S")
        self._printed.extend(f"{now} WARNING ckptfs.run: {one_line(line)}\n" for line in printed)
        thread = threading.Thread(target=self._copy, args=["".join(self._printed)], daemon=True)
        thread.start()
        return thread

    def keep(self) -> str:
        """Copies the log. Returns the place of the copy; "" if the store has not taken any."""
        self.begin().join(PATIENCE_S)
        return self._place

    def _copy(self, printed: str) -> None:
        if (board := self._board) is None or not self._writing.acquire(timeout=PATIENCE_S):
            return
        try:
            data = _tail(self._log.with_suffix(".old")) + _tail(self._log) + printed.encode()
            if len(data) >= MAX_BYTES:
                data = data[-MAX_BYTES:].partition(b"\n")[2]
            with contextlib.suppress(*ERRORS):
                board.write(self._name, data.decode(errors="ignore"))
                self._place = f"{board.place}/{self._name}"
                others = sorted(filter(_NAME.fullmatch, board.names() - {self._name}))
                for name in others[: 1 - MAX_LOGS]:
                    board.remove(name)
        finally:
            self._writing.release()


def _tail(path: Path) -> bytes:
    with contextlib.suppress(OSError), open(path, "rb") as file:
        file.seek(max(0, os.fstat(file.fileno()).st_size - MAX_BYTES))
        return file.read(MAX_BYTES)
    return b""
