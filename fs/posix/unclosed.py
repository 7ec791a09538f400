"""Gives versions to files that are still being written.

- A log or another output (fs.posix.outputs) stays open for days. It gets a version `LOG_INTERVAL_S` after a change. No
  other open file does: it may be half of a checkpoint.
- But another node may wait for a version that writers without a lock have changed in place, while they wait for that
  node at a barrier. Their file gets a version when they pause.
"""

import contextlib
import logging
import math
import os
from typing import Protocol

import trio

from fs.cache.open_files import OpenFiles, Stamp
from fs.checkpoints.kinds import LOG, kind_of
from fs.metadata.database import Index
from fs.metadata.object_table import ObjectTable
from fs.metadata.paths import ObjectKeys
from fs.posix.outputs import FLUSH_S
from fs.posix.shared_memory import may_be_database
from fs.posix.written_files import WrittenFiles
from fs.threads import in_slices
from fs.types import Attr

log = logging.getLogger("ckptfs.files")

POLL_S, FILES_PER_POLL = 1.0, 500
LOG_INTERVAL_S = FLUSH_S


def poll_s(open_files: OpenFiles) -> float:
    """Returns the time between two looks at all files that are being written."""
    return POLL_S * (1 + len(open_files.writing_inodes()) // FILES_PER_POLL)


class FileHandles(Protocol):
    """The operations of the vfs that close a file."""

    locked_by_writer: set[int]
    half_copied: dict[int, bool]

    async def flush_open(self, ino: int) -> None: ...

    async def wait_finished(self, ino: int) -> None: ...


class UnclosedFiles:
    """Watches the files in *open_files*.

    *has_copies*: whether files are replicated or uploaded. If not, logs need no versions.
    """

    def __init__(
        self,
        index: Index,
        open_files: OpenFiles,
        written: WrittenFiles,
        handles: FileHandles,
        *,
        has_copies: bool,
    ) -> None:
        self._index = index
        self._open_files = open_files
        self._written = written
        self._handles = handles
        self._has_copies = has_copies
        self._paths = ObjectKeys(index)
        self._due_s: dict[tuple[int, int], float] = {}  # changed logs, by inode and version
        self._missed_as: dict[int, Stamp | None] = {}  # at the last poll

    async def run(self) -> None:
        """Completes versions until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                await trio.sleep(poll_s(self._open_files))
                try:
                    await self.flush_logs(after_s=LOG_INTERVAL_S)
                    self._flush_missed(nursery)
                except Exception:
                    log.exception("cannot record the changes of open files; retrying")

    def _flush_missed(self, nursery: trio.Nursery) -> None:
        missed, before = self._open_files.missed, self._missed_as
        self._missed_as = {ino: self._open_files.stamp(ino) for ino in missed}
        for ino, stamp in self._missed_as.items():
            if stamp is None or not self._is_missed_edit(ino, stamp):
                del missed[ino]
            elif stamp == before.get(ino):
                del missed[ino]
                nursery.start_soon(self._try_flush, ino)

    def _is_missed_edit(self, ino: int, now: Stamp) -> bool:
        open_files, attr = self._open_files, self._index.attr(ino)
        if attr is None or not open_files.has_writers(ino) or ino in self._handles.locked_by_writer:
            return False
        is_rewritten = open_files.writer_flags(ino) & os.O_TRUNC and now.size != attr.size
        if is_rewritten or open_files.is_unfinished(ino):
            return False
        return self._index.version_id(ino, open_files.missed[ino]) in open_files.pins.held.read

    async def _try_flush(self, ino: int) -> None:
        try:
            if self._open_files.has_writers(ino) and ino not in self._handles.locked_by_writer:
                await self._handles.flush_open(ino)
        except OSError as error:
            log.warning("cannot publish inode %d for another node: %s", ino, error)

    # logs

    def is_log(self, ino: int) -> bool:
        """Returns whether all names of a file are those of logs."""
        if not self._has_copies:
            return False
        keys = self._paths.current_keys(ino)
        return bool(keys) and all(kind_of(key) is LOG for key in keys)

    def note_writer(self, attr: Attr, flags: int) -> None:
        """Decides whether a file that is about to be opened for writing with *flags* is a growing log."""
        logs = self._open_files.logs
        is_new = not attr.size and not may_be_database(b"", flags)
        appends = flags & (os.O_APPEND | os.O_TRUNC) or is_new
        others_append = attr.ino in logs or not self._open_files.has_writers(attr.ino)
        if appends and others_append and self.is_log(attr.ino):
            logs.add(attr.ino)
        else:
            logs.discard(attr.ino)

    async def flush_logs(self, after_s: float = 0.0) -> None:
        """Gives a new version to each open log or output that has differed from its last version for *after_s*."""
        self._paths.invalidate()
        now_s, logs = trio.current_time(), self._open_files.logs
        changed, outputs = [], set[int]()
        async for ino in in_slices(self._open_files.writing_inodes() if self._has_copies else ()):
            if (attr := self._index.attr(ino)) is None or not self._open_files.has_writers(ino):
                continue
            if ino in logs and attr.nlink and not self.is_log(ino):
                logs.discard(ino)  # it was renamed
            if ino in logs:
                logs.add(ino)  # closed logs are forgotten first
            elif attr.nlink and attr.cached:
                with contextlib.suppress(OSError):
                    outputs.update([ino] if await self._written.review(attr) else ())
            if self._open_files.has_unsaved_bytes(attr):
                changed.append(self._last_version(attr))
        self._due_s = {key: self._due_s.get(key, now_s + after_s) for key in changed}
        for (ino, version), due_s in list(self._due_s.items()):
            current = self._index.attr(ino)
            if current is None or (after_s and now_s < due_s):
                continue
            if not self._open_files.has_writers(ino) or self._last_version(current) != (
                ino,
                version,
            ):
                continue
            is_output = self.is_log(ino) if ino in logs else ino in outputs and current.nlink > 0
            if is_output:
                self._due_s.pop((ino, version), None)
                try:
                    await self._handles.flush_open(ino)
                except OSError as error:
                    log.warning("cannot record new bytes of inode %d, will retry: %s", ino, error)

    def _last_version(self, attr: Attr) -> tuple[int, int]:
        """The empty versions of a file that is rewound for each step save nothing, so they count as one."""
        return attr.ino, 0 if self._written.of(attr).rewound_s < math.inf else attr.version

    def unstored_bytes(self, objects: ObjectTable) -> int:
        """Returns how many bytes of open files the store may lack. A file that is edited in place counts in full."""
        open_files, total_bytes = self._open_files, 0
        for attr in filter(None, map(self._index.attr, open_files.writing_inodes())):
            file, stored = self._written.look_at(attr), objects.of(attr.ino)
            is_stored = any(found.has_contents_of(attr) for found in stored)
            may_differ = open_files.has_unsaved_bytes(attr) or open_files.was_mapped(attr.ino)
            if not attr.nlink or (is_stored and not may_differ):
                continue
            new_bytes = file.stamp.size - max((found.size for found in stored), default=0)
            is_appended = new_bytes > 0 and not (file.is_edited or file.is_emptied)
            total_bytes += new_bytes if is_appended else file.stamp.size
        return total_bytes

    def recover(self) -> None:
        """Finds the open logs of a dead worker."""
        for ino in filter(self.is_log, self._open_files.writing_inodes()):
            self._open_files.logs.add(ino)
