"""Shows other nodes the bytes of a tiny new file that stays open, such as a lock file with its holder's name.

A waiter takes an empty lock file for the remains of a crash, and breaks the lock. So such a file gets a *preview*: a
version that is marked as not closed (fs.metadata.usage).

Invariants:
- With a preview, a file is being written on all nodes, and the store does not get it as a new object. A close, an
  fsync or a rename replaces the preview by a real version. If its node is lost, it counts as closed.
- A file that is closed or grows large within `POLL_S` causes no request. Nor do weights or their header.
- Passthrough hides writes. So sizes and times tell what has happened, in every lane.
"""

import logging
import os
from typing import Protocol

import trio

from fs.cache.open_files import OpenFiles, Stamp
from fs.checkpoints.kinds import POINTER, UNSURE, kind_of
from fs.metadata.database import Index
from fs.metadata.paths import ObjectKeys
from fs.metadata.sidecars import database_of
from fs.metadata.usage import is_unclosed
from fs.posix.outputs import TEXT_BYTES
from fs.posix.unclosed import FILES_PER_POLL
from fs.threads import in_slices

log = logging.getLogger("ckptfs.files")

POLL_S = 0.2
NUMBER_BYTES = 16  # a longer file that is no text may be the header of a large one


class PreviewPublisher(Protocol):
    """The operation of the vfs that publishes a preview."""

    async def publish_preview(self, ino: int) -> None: ...


class Previews:
    """Watches the new files in *open_files*, until they are closed, synced or large."""

    def __init__(self, index: Index, open_files: OpenFiles, publisher: PreviewPublisher) -> None:
        self._index = index
        self._open_files = open_files
        self._publisher = publisher
        self._new: dict[int, Stamp | None] = {}  # with the contents that were examined last
        self._changed: set[int] = set()  # at the last poll
        self._publishing: set[int] = set()
        self._has_files = trio.Event()

    def watch(self, ino: int) -> None:
        """Notes a new file that is open for writing."""
        self._new.setdefault(ino, None)
        self._has_files.set()

    def forget(self, ino: int) -> None:
        """Notes that a file has got real contents. A preview must not take their place, however soon it is emptied."""
        self._new.pop(ino, None)

    async def run(self) -> None:
        """Publishes previews until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                if not self._new:
                    self._has_files = trio.Event()
                    await self._has_files.wait()
                await trio.sleep(POLL_S * (1 + len(self._new) // FILES_PER_POLL))
                before, self._changed = self._changed, set()
                async for ino in in_slices(sorted(self._new.keys() - self._publishing)):
                    if (stamp := self._stamp_if_tiny(ino)) is None:
                        self.forget(ino)
                    elif not stamp.size or stamp == self._new[ino]:
                        continue
                    elif ino not in before:  # its close may follow at once
                        self._changed.add(ino)
                    else:
                        self._new[ino] = stamp
                        self._publishing.add(ino)
                        nursery.start_soon(self._publish, ino)

    def _stamp_if_tiny(self, ino: int) -> Stamp | None:
        """Returns None if a file needs no preview any more."""
        attr = self._index.attr(ino)
        if attr is None or not attr.nlink or not self._open_files.has_writers(ino):
            return None
        if ino not in self._new:
            return None
        # An empty version is from ftruncate(2), or from the close of a copy of the descriptor.
        if attr.size and not is_unclosed(self._index, attr):
            return None
        try:
            stamp = self._open_files.stamp(ino)
        except OSError:
            return None
        return stamp if stamp is not None and stamp.size <= TEXT_BYTES else None

    def _may_be_shown(self, ino: int) -> bool:
        """Returns False for weights, an index, a tracker, a database and a log. Raises OSError."""
        for key in ObjectKeys(self._index).keys(ino):
            kind = kind_of(key)
            is_lock = kind is POINTER and key.endswith((".lock", ".pid"))  # last.ckpt.lock
            if not (kind is UNSURE or is_lock) or database_of(os.fsencode(key)):
                return False
        contents = self._open_files.arena.read(ino, TEXT_BYTES + 1)
        return len(contents) <= (NUMBER_BYTES if b"\0" in contents else TEXT_BYTES)

    async def _publish(self, ino: int) -> None:
        try:
            if self._stamp_if_tiny(ino) is not None and self._may_be_shown(ino):
                await self._publisher.publish_preview(ino)
        except OSError as error:
            log.warning("other nodes see inode %d only after its close: %s", ino, error)
        except Exception:
            log.exception("cannot show inode %d to other nodes", ino)
        finally:
            self._publishing.discard(ino)
