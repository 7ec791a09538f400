"""Adds the job's lines to a log to which another program appends too, as Slurm does to its output.

The file is then *mixed*: it has all lines of the job's version, but not the same bytes.

Invariants:
- The file keeps its inode, and no byte is overwritten. So the other program's descriptor stays valid.
- No file has the ETag of a mixed log. So it is never read as the job's version, and the mount follows it.
- A repeated call adds no line twice, unless another process repeats it.
"""

import contextlib
import os
import threading
from collections import OrderedDict

import xxhash

from fs.storage.base import CannotAppend, NewLines
from fs.storage.directory.attributes import AttributeTable
from fs.storage.directory.tree import descriptor

COMPARED_BYTES = 1 << 20  # before the new lines; they tell an append from a rewrite
MAX_LOGS = 4096
_MIXED = "-mixed"


def mixed_etag(size: int, end: bytes) -> str:
    """Returns the ETag to record for the job's version of a mixed log. *end*: its last bytes."""
    return f"{size:x}.{xxhash.xxh3_128_hexdigest(end[-COMPARED_BYTES:])}{_MIXED}"


def is_mixed(etag: str) -> bool:
    return etag.endswith(_MIXED)


class SharedLogs:
    """The mixed logs of one store."""

    def __init__(self, attributes: AttributeTable) -> None:
        self._attributes = attributes
        self._lock = threading.Lock()  # a caller that has timed out asks again
        self._added: OrderedDict[str, tuple[str, int]] = OrderedDict()  # bytes since an ETag

    def add(self, path: bytes, key: str, lines: NewLines, etag: str) -> None:
        """Appends lines to the log that was recorded with *etag*. Raises CannotAppend, OSError."""
        with self._lock, contextlib.ExitStack() as stack:
            try:
                fd = stack.enter_context(descriptor(path, os.O_RDWR | os.O_APPEND))
            except OSError as error:
                raise CannotAppend(error.strerror or "cannot open the file") from error
            if not self._continues(fd, key, lines, etag):
                raise CannotAppend("one side has rewritten the file")
            last_etag, done = self._added.get(key, ("", 0))
            done = done if last_etag == etag else 0
            while done < len(lines.tail):
                done += os.write(fd, lines.tail[done:])
                self._added[key] = etag, done
                self._added.move_to_end(key)
            if len(self._added) > MAX_LOGS:
                self._added.popitem(last=False)
            os.fsync(fd)

    def _continues(self, fd: int, key: str, lines: NewLines, etag: str) -> bool:
        status = os.fstat(fd)
        if status.st_nlink != 1 or self._attributes.load(fd, key, status) is not None:
            return False
        if is_mixed(etag):
            return etag == mixed_etag(lines.offset, lines.before)
        stored = os.pread(fd, len(lines.before), lines.offset - len(lines.before))
        return status.st_size > lines.offset and stored == lines.before
