"""Finishes files that their openers have closed, while forked children keep the descriptor.

The kernel sends a flush for each close(2), and the release only after the last one. If no release follows, /proc shows
whether an opener still has the file, through dup(2) or a mapping.

Invariants:
- In doubt a file is still being written: if an opener is unknown or cannot be examined, if it has left the file empty
  or with holes for its children to fill, and if they have written to it, mapped it, or have it as their output.
- No request reaches the mount while /proc is read.
"""

from __future__ import annotations

import contextlib
import logging
import math
import os
import re
import sqlite3
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

import msgspec
import trio

from fs.cache.open_files import Stamp
from fs.fuse.exits import process_of
from fs.posix.vfs import Vfs
from fs.threads import run_in_thread
from fs.types import FH_INO_MASK, FH_WRITABLE

log = logging.getLogger("ckptfs.files")

NOTE = "openers"
POLL_S, MAPPED_POLL_S = 0.1, 5.0
MAX_OPENERS = 256  # of one file
UNKNOWN = 0  # in place of a process
_FUSE_MOUNT = re.compile(rb"^(\d+) \d+ (\d+):(\d+) .* - fuse", re.MULTILINE)
_DESCRIPTOR = re.compile(rb"flags:\s+(\d+)\nmnt_id:\s+(\d+)\nino:\s+(\d+)")
_SHARED_MAPPING = re.compile(rb" rw.s \w+ (\w+):(\w+) (\d+)")


class _Openers(msgspec.Struct):
    """A file that is open for writing. *closed_as*: at the last close by an opener. *due_s*: the next look at it."""

    openers: set[int]
    writers: int = 0
    closed_as: Stamp | None = None
    due_s: float = math.inf


class _Holdings(NamedTuple):
    """The inode numbers on FUSE mounts to which a process can write."""

    opened: set[int]
    mapped: set[int]


class InheritedFiles:
    """Follows the processes that open and close the files of *vfs* for writing."""

    def __init__(self, vfs: Vfs) -> None:
        self._vfs = vfs
        self._open_files = vfs.open_files
        self._opened = trio.Event()
        self._saved = vfs.index.note(NOTE) or msgspec.msgpack.encode({})
        known = msgspec.msgpack.decode(self._saved, type=dict[int, _Openers])
        self._files: dict[int, _Openers] = {}
        for ino in self._open_files.writing_inodes():
            is_known = ino in known and known[ino].writers == self._open_files.count_writers(ino)
            self._files[ino] = known[ino] if is_known else _Openers({UNKNOWN})
            self._files[ino].due_s = -math.inf

    def note_open(self, thread: int, ino: int) -> None:
        """Notes that a thread (0: unknown) has opened a file for writing."""
        openers = self._files[ino].openers if ino in self._files else set()
        openers.add(process_of(thread) if len(openers) < MAX_OPENERS else UNKNOWN)
        self._files[ino] = _Openers(openers)
        self._open_files.end_inheritance(ino)
        self._opened.set()

    def note_flush(self, thread: int, fh: int) -> None:
        ino = fh & FH_INO_MASK
        file = self._files.get(ino) if fh & FH_WRITABLE else None
        if file is not None and (thread in file.openers or process_of(thread) in file.openers):
            due_s = trio.current_time() + POLL_S
            self._files[ino] = _Openers(file.openers, 0, self._open_files.stamp(ino), due_s)

    async def run(self) -> None:
        while True:
            if not self._files:
                self._opened = trio.Event()
                await self._opened.wait()
            await trio.sleep(POLL_S)
            for ino, file in list(self._files.items()):
                self._open_files.notice_heirs(ino)
                file.writers = self._open_files.count_writers(ino)
                if not file.writers:
                    del self._files[ino]
            self._save()
            now_s = trio.current_time()
            if due := {ino: file for ino, file in self._files.items() if file.due_s <= now_s}:
                try:
                    await self._examine(due)
                except OSError as error:  # no descriptor is left
                    log.debug("cannot find out who has files open: %s", error)

    def _save(self) -> None:
        if (note := msgspec.msgpack.encode(self._files)) != self._saved:
            with contextlib.suppress(sqlite3.OperationalError):  # the index is full
                self._vfs.index.set_note(NOTE, note)
                self._saved = note

    async def _examine(self, files: dict[int, _Openers]) -> None:
        openers = {pid for file in files.values() for pid in file.openers}
        holdings = await run_in_thread(_holdings_by_process, openers, abandon_on_cancel=True)
        of_heirs: dict[bool, _Holdings] = {}
        for ino, file in files.items():
            file.due_s = math.inf
            if not file.openers <= holdings.keys():
                continue
            number = int(self._vfs.index.node_ids.ino(ino))
            is_open = any(number in holdings[pid].opened for pid in file.openers)
            is_mapped = any(number in holdings[pid].mapped for pid in file.openers)
            if not is_open and not is_mapped:
                may_map = self._open_files.may_be_mapped(ino)
                if may_map not in of_heirs:
                    of_heirs[may_map] = await run_in_thread(
                        _holdings_of_all, may_map, abandon_on_cancel=True
                    )
                is_open, is_mapped = (number in numbers for numbers in of_heirs[may_map])
            if is_mapped:
                self._open_files.note_mapping(ino)
            if is_open or not self._is_as_closed(ino, file):
                continue
            if is_mapped:
                file.due_s = trio.current_time() + MAPPED_POLL_S
            else:
                await self._finish(ino, file)

    def _is_as_closed(self, ino: int, file: _Openers) -> bool:
        """Returns whether a file has contents, and nothing has happened to it since an opener closed it."""
        open_files = self._open_files
        if self._files.get(ino) is not file or not open_files.has_writers(ino):
            return False
        if ino in open_files.logs or ino in open_files.mapped or open_files.has_holes(ino):
            return False
        now = open_files.stamp(ino)
        return now is not None and now.size > 0 and now == file.closed_as

    async def _finish(self, ino: int, file: _Openers) -> None:
        try:
            await self._vfs.finish_writing(ino)
        except OSError as error:
            log.debug("cannot finish inode %d; its release will: %s", ino, error)
            return
        recorded = self._vfs.index.attr(ino)
        if self._files.get(ino) is file and recorded is not None:
            self._open_files.leave_to_heirs(recorded)


def _holdings_by_process(pids: Iterable[int]) -> dict[int, _Holdings]:
    """Examines processes. The result lacks those that do not allow it."""
    holdings = {}
    for pid in set(pids) - {UNKNOWN}:
        try:
            holdings[pid] = _Holdings(
                _opened_by(pid, os.listdir(f"/proc/{pid}/fdinfo")), _mapped_by(pid)
            )
        except (OSError, ValueError):
            if not os.path.exists(f"/proc/{pid}"):
                holdings[pid] = _Holdings(set(), set())
    return holdings


def _fuse_mounts(pid: int) -> dict[bytes, tuple[int, int]]:
    """Returns the device numbers of a process's FUSE mounts, by the id of the mount."""
    rows = _FUSE_MOUNT.findall(Path(f"/proc/{pid}/mountinfo").read_bytes())
    return {mount: (int(major), int(minor)) for mount, major, minor in rows}


def _opened_by(pid: int, descriptors: Iterable[str]) -> set[int]:
    rows = []
    for descriptor in descriptors:
        with contextlib.suppress(FileNotFoundError):
            fields = _DESCRIPTOR.search(Path(f"/proc/{pid}/fdinfo/{descriptor}").read_bytes())
            if fields is None:
                raise ValueError("fdinfo has no inode number before Linux 5.14")
            if int(fields[1], 8) & os.O_ACCMODE:
                rows.append(fields)
    mounts = _fuse_mounts(pid) if rows else {}
    return {int(fields[3]) for fields in rows if fields[2] in mounts}


def _mapped_by(pid: int) -> set[int]:
    rows = _SHARED_MAPPING.findall(Path(f"/proc/{pid}/maps").read_bytes())
    devices = set(_fuse_mounts(pid).values()) if rows else set()
    return {int(ino) for major, minor, ino in rows if (int(major, 16), int(minor, 16)) in devices}


def _holdings_of_all(with_mappings: bool) -> _Holdings:
    """Returns the files that any process has as its standard output or error, or has mapped."""
    holdings = _Holdings(set(), set())
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
        with contextlib.suppress(OSError, ValueError):
            holdings.opened.update(_opened_by(pid, ("1", "2")))
            holdings.mapped.update(_mapped_by(pid) if with_mappings else ())
    return holdings
