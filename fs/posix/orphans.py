"""Frees inodes without links, after their last close.

Invariants:
- The contents of a file without links and opens are freed at once. Only the last few small files keep theirs until
  the next sweep: a request that already found the path may still arrive. After ESTALE the kernel looks up a path
  once more, not twice, so a small file that is replaced again and again must not disappear at every replacement.
- Index rows are deleted later, many in one transaction, at the second sweep after the deletion. Until then, fstat
  of an O_PATH descriptor or of a deleted working directory still finds the attributes.
- A new worker finds everything that a dead worker left. It keeps inodes that an executed but unanswered request has
  created or freed, because the answer needs them.
"""

import logging
from collections import deque

from fs.cache.open_files import OpenFiles
from fs.errors import FsError
from fs.metadata.database import Index
from fs.types import Fault

log = logging.getLogger(__name__)

ROWS_KEPT = 256
LINGERING_KEPT = 16
LINGERING_BYTES = 64 << 10  # of one file; all together are negligible


class Orphans:
    """Frees the inodes that have neither links nor opens."""

    def __init__(self, index: Index, open_files: OpenFiles, fault: Fault) -> None:
        self._index = index
        self._open_files = open_files
        self._arena = open_files.arena
        self._fault = fault
        self._rows: list[int] = []
        self._swept_once: list[int] = []  # already in the list at the last sweep
        self._lingering: deque[int] = deque()

    def recover(self) -> None:
        """Frees all unlinked inodes that are not open and not part of an unanswered request."""
        unlinked = set(self._index.unlinked_inodes()) - self._open_files.open_inodes()
        self._rows = sorted(unlinked & self._index.recent_inodes())
        self._purge(sorted(unlinked.difference(self._rows)))

    def has_bytes(self, ino: int) -> bool:
        """Returns whether an inode without links still has its contents."""
        return self._open_files.is_open(ino) or ino in self._lingering

    def add(self, ino: int) -> None:
        """Frees the contents of an inode now, and its index row later."""
        if ino in self._rows or ino in self._swept_once:
            return
        self._fault("free:before")
        self._free_bytes(ino)
        self._rows.append(ino)
        if len(self._rows) > ROWS_KEPT:
            self.sweep()

    def _free_bytes(self, ino: int) -> None:
        try:
            small = self._arena.used_bytes(ino) <= LINGERING_BYTES
        except FileNotFoundError:
            return
        if not small:
            self._arena.remove(ino)
            return
        self._lingering.append(ino)
        if len(self._lingering) > LINGERING_KEPT:
            oldest = self._lingering.popleft()
            if not self._is_in_use(oldest):
                self._arena.remove(oldest)

    def sweep(self) -> None:
        """Deletes the index rows, and any remaining contents, of inodes that were freed before the last sweep."""
        rows, self._swept_once, self._rows = self._swept_once, self._rows, []
        removed = set(rows)
        self._lingering = deque(ino for ino in self._lingering if ino not in removed)
        try:
            self._purge([ino for ino in rows if not self._is_in_use(ino)])
        except FsError as error:  # the index is full; unlink must succeed nevertheless
            log.warning(
                "cannot delete the index rows of %d deleted files: %s; retrying at the next sweep",
                len(rows),
                error,
            )
            self._swept_once += rows

    def _is_in_use(self, ino: int) -> bool:
        """Returns whether the inode is open or linked again."""
        attr = self._index.attr(ino)
        return self._open_files.is_open(ino) or (attr is not None and attr.nlink > 0)

    def _purge(self, inos: list[int]) -> None:
        if not inos:
            return
        for ino in inos:
            self._arena.remove(ino)
        with self._index.transaction():
            self._index.delete_inodes(inos)
