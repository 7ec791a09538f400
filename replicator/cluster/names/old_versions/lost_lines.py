"""Reports files that have lost lines or other changes, in the mount's log and in `ckptfs status`."""

import logging
import time
from collections import OrderedDict
from collections.abc import Callable
from typing import NamedTuple

from fs.metadata.database import Index
from fs.metadata.paths import ObjectKeys, paths_above
from fs.metadata.sidecars import JOURNAL, SHARED_MEMORY
from fs.types import InodeNumber
from replicator.cluster.names.model.content_versions import age_s
from replicator.cluster.names.model.records import Record

log = logging.getLogger("ckptfs.logs")

TWO_WRITERS = (
    "two nodes wrote to it in mode 'w' or during a restore of etcd, and the later version replaced the other; "
    "use mode 'a', or give each node its own log"
)
TWO_EDITORS = (
    "two nodes changed it, and the later version won the conflict; "
    "look for the other below .ckptfs-aside, and lock the file or open it on one node at a time"
)
REFUSED_EDIT = (
    "another node changed it while it was open here, "
    "and won the conflict (close and fsync give ESTALE, munmap cannot); "
    "look for this version below .ckptfs-aside, and lock the file or open it on one node at a time"
)
MAX_REPORTED = 20
SHOWN_S = 86400.0
RISK_SHOWN_S = 60.0
MAX_SEARCHED_BYTES = 16 << 30  # in RISK_SHOWN_S: their hashing takes seconds
REPEAT_S = 600.0  # between two log lines about one file


class _Loss(NamedTuple):
    at_s: float
    path: str
    reason: str
    is_log: bool

    def text(self, *, with_name: bool) -> str:
        parts, unnamed = ("lines", "a log") if self.is_log else ("changes", "a file")
        return f"{parts} of {self.path if with_name else unnamed} were lost: {self.reason}"


class _Risk(NamedTuple):
    at_s: float
    path: str
    cause: str

    def text(self, *, with_name: bool) -> str:
        name = self.path if with_name else "a file"
        return f"synced bytes of {name} would be lost with this node: {self.cause}"


class _Slowdown(NamedTuple):
    at_s: float
    path: str

    def text(self, *, with_name: bool) -> str:
        return (
            f"calls wait while {self.path if with_name else 'a file'} is searched for changes that passthrough hides; "
            "create it first, and then open it in mode 'a' or 'r+' before its readers"
        )


class LostLines:
    """The latest losses that this worker has seen."""

    def __init__(self, index: Index) -> None:
        self._index = index
        self._losses: OrderedDict[InodeNumber, _Loss] = OrderedDict()
        self._risk: _Risk | None = None
        self._slowdown: _Slowdown | None = None
        self._searched_since_s, self._searched_bytes = 0.0, 0

    def note_search(self, number: InodeNumber, size_bytes: int) -> None:
        """Notes that a call waits while a whole file is hashed again. Warns once if that adds up."""
        if (now_s := time.monotonic()) > self._searched_since_s + RISK_SHOWN_S:
            self._searched_since_s, self._searched_bytes = now_s, 0
        self._searched_bytes += size_bytes
        is_shown = self._slowdown is not None and now_s < self._slowdown.at_s + SHOWN_S
        if self._searched_bytes > MAX_SEARCHED_BYTES and not is_shown:
            self._slowdown = _Slowdown(now_s, self._path(number))
            log.warning("%s", self._slowdown.text(with_name=True))

    def report_risk(self, number: InodeNumber, cause: str) -> None:
        """Reports that an fsync has returned without a copy on another node. *cause* includes the remedy."""
        if self._risk is None or time.monotonic() >= self._risk.at_s + RISK_SHOWN_S:
            self._risk = _Risk(time.monotonic(), self._path(number), cause)
            log.warning("%s", self._risk.text(with_name=True))

    def _path(self, number: InodeNumber) -> str:
        keys = ObjectKeys(self._index).keys(self._index.node_ids.node(number))
        return keys[0] if keys else f"inode {number}"

    def report(self, number: InodeNumber, reason: str = TWO_WRITERS) -> None:
        """Reports that the log with an inode number has lost lines."""
        self._add(number, reason, is_log=True)

    def report_changes(self, number: InodeNumber, reason: str) -> None:
        """Reports that another file than a log has lost changes."""
        self._add(number, reason, is_log=False)

    def report_fallback(self, name: bytes, record: Record) -> None:
        """Reports a file that has older contents again, each time that this node reads its record."""
        is_scratch = not record.size and name.endswith((JOURNAL, SHARED_MEMORY))
        if is_scratch or age_s(record.version) > SHOWN_S:
            return
        written = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(record.mtime_ns // 10**9))
        result = f"it went back to its contents of {written}" if record.size else "it was emptied"
        self.report_changes(record.ino, f"its node has died; {result}")

    def _add(self, number: InodeNumber, reason: str, *, is_log: bool) -> None:
        last, now_s = self._losses.get(number), time.monotonic()
        path = self._path(number)
        if last and (last.path, last.reason) == (path, reason) and now_s < last.at_s + REPEAT_S:
            return
        loss = self._losses[number] = _Loss(now_s, path, reason, is_log)
        log.warning("%s", loss.text(with_name=True))
        self._losses.move_to_end(number)
        if len(self._losses) > MAX_REPORTED:
            self._losses.popitem(last=False)

    def warnings(self, may_see: Callable[[str], bool], run: str = "") -> list[str]:
        """Returns the losses at or below the key *run*. They name only the files that the user *may_see*."""
        now_s = time.monotonic()
        lasting: list[_Loss | _Risk | _Slowdown | None] = [*self._losses.values(), self._slowdown]
        shown = [one for one in lasting if one and now_s < one.at_s + SHOWN_S]
        if self._risk is not None and now_s < self._risk.at_s + RISK_SHOWN_S:
            shown.append(self._risk)
        return [
            loss.text(with_name=may_see(loss.path))
            for loss in shown
            if run in paths_above(loss.path)
        ]
