"""Versions of logs: files that stay open for days and only grow.

Invariants:
- Each version of a growing log is a prefix of its backing file. It can therefore be copied and uploaded while the
  application appends, and needs no memory of its own.
- With passthrough, writes are not visible here. A file counts as growing because of its name and the way it was
  opened. If it is overwritten nevertheless, the checksums of its next version show that.
"""

from collections import OrderedDict

from fs.types import Attr

MAX_LOGS = 4096
MAX_VERSIONS = 128  # of one log; those that were used last
SMALL_LOG_BYTES = 8 << 20
UPLOAD_BYTES_PER_S = 2 << 20
MAX_UPLOAD_INTERVAL_NS = 480 * 10**9  # leaves two of ten minutes for the upload


def upload_interval_ns(size_bytes: int, rule_interval_ns: int = 0) -> int:
    """Returns the time between two uploads of a log. Objects cannot be appended to, so each upload sends all of it."""
    paced_ns = 0 if size_bytes <= SMALL_LOG_BYTES else size_bytes * 10**9 // UPLOAD_BYTES_PER_S
    return min(MAX_UPLOAD_INTERVAL_NS, max(paced_ns, rule_interval_ns))


class GrowingLogs:
    """The logs to which this node has only appended, with the sizes of their recent versions."""

    def __init__(self) -> None:
        self._sizes: OrderedDict[int, OrderedDict[int, int]] = OrderedDict()

    def __contains__(self, ino: int) -> bool:
        return ino in self._sizes

    def add(self, ino: int) -> None:
        """Notes that the writers of a file only append."""
        self._sizes.setdefault(ino, OrderedDict())
        self._sizes.move_to_end(ino)
        if len(self._sizes) > MAX_LOGS:
            self._sizes.popitem(last=False)

    def discard(self, ino: int) -> None:
        """Notes that a file may be overwritten."""
        self._sizes.pop(ino, None)

    def forget_versions(self, ino: int) -> None:
        """Notes that a file was truncated or replaced. It may grow again."""
        if ino in self._sizes:
            self._sizes[ino].clear()

    def note_version(self, attr: Attr) -> None:
        """Remembers the size of a version that is about to get a successor."""
        sizes = self._sizes.get(attr.ino)
        if sizes is not None and attr.version:
            sizes[attr.version] = attr.size
            if len(sizes) > MAX_VERSIONS:
                sizes.popitem(last=False)

    def size_of(self, current: Attr | None, version: int) -> int | None:
        """Returns the size of a version that is a prefix of the backing file, else None. *current*: from the index."""
        if current is None or not current.cached or current.ino not in self._sizes:
            return None
        if version == current.version:
            return current.size
        sizes = self._sizes[current.ino]
        if version in sizes:
            sizes.move_to_end(version)
        return sizes.get(version)
