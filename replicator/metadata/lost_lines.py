"""Reports logs that have lost lines, in the mount's log and in `ckptfs status`."""

from __future__ import annotations

import logging
import time
from collections import OrderedDict
from typing import NamedTuple

from fs.metadata.database import Index
from fs.metadata.paths import ObjectKeys
from fs.types import InodeNumber

log = logging.getLogger("ckptfs.logs")

TWO_WRITERS = (
    "two nodes wrote to it, and the later version replaced the other; give each node its own log"
)
MAX_REPORTED = 20
SHOWN_S = 86400.0
REPEAT_S = 600.0  # between two log lines about one file


class _Loss(NamedTuple):
    at_s: float
    path: str
    reason: str


class LostLines:
    """The latest losses that this worker has seen."""

    def __init__(self, index: Index) -> None:
        self._index = index
        self._losses: OrderedDict[InodeNumber, _Loss] = OrderedDict()

    def report(self, number: InodeNumber, reason: str = TWO_WRITERS) -> None:
        """Reports that the log with an inode number has lost lines."""
        last, now_s = self._losses.get(number), time.monotonic()
        if last is not None and last.reason == reason and now_s < last.at_s + REPEAT_S:
            return
        keys = ObjectKeys(self._index).keys(self._index.node_ids.node(number))
        path = keys[0] if keys else f"inode {number}"
        log.warning("lines of %s were lost: %s", path, reason)
        self._losses[number] = _Loss(now_s, path, reason)
        self._losses.move_to_end(number)
        if len(self._losses) > MAX_REPORTED:
            self._losses.popitem(last=False)

    def warnings(self, *, with_names: bool) -> list[str]:
        return [
            f"lines of {loss.path if with_names else 'a log'} were lost: {loss.reason}"
            for loss in self._losses.values()
            if time.monotonic() < loss.at_s + SHOWN_S
        ]
