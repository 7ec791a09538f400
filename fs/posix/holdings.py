"""Finds in /proc the files to which processes can write. No request reaches the mount for that."""

import contextlib
import os
import re
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from fs.syscalls import cached_fstat

UNKNOWN = 0  # in place of a process
_FUSE_MOUNT = re.compile(rb"^(\d+) \d+ (\d+):(\d+) .* - fuse", re.MULTILINE)
_DESCRIPTOR = re.compile(rb"flags:\s+(\d+)\nmnt_id:\s+(\d+)(?:\nino:\s+(\d+))?")
_SHARED_MAPPING = re.compile(rb" rw.s \w+ (\w+):(\w+) (\d+)")


class Holdings(NamedTuple):
    """The inode numbers on FUSE mounts to which a process can write."""

    opened: set[int]
    mapped: set[int]


def holdings_by_process(pids: Iterable[int]) -> dict[int, Holdings]:
    """Examines processes. The result lacks those that do not allow it."""
    holdings = {}
    for pid in set(pids) - {UNKNOWN}:
        try:
            holdings[pid] = Holdings(
                _opened_by(pid, os.listdir(f"/proc/{pid}/fdinfo")), _mapped_by(pid)
            )
        except OSError, ValueError:
            if not os.path.exists(f"/proc/{pid}"):
                holdings[pid] = Holdings(set(), set())
    return holdings


def _fuse_mounts(pid: int) -> dict[bytes, tuple[int, int]]:
    """Returns the device numbers of a process's FUSE mounts, by the id of the mount."""
    rows = _FUSE_MOUNT.findall(Path(f"/proc/{pid}/mountinfo").read_bytes())
    return {mount: (int(major), int(minor)) for mount, major, minor in rows}


def descriptors_of(pid: int, *, only_writable: bool) -> set[int]:
    """Returns the inode numbers that a process has open on FUSE mounts; none if it does not allow that."""
    try:
        return _opened_by(pid, os.listdir(f"/proc/{pid}/fdinfo"), only_writable=only_writable)
    except OSError, ValueError:
        return set()


def _opened_by(pid: int, descriptors: Iterable[str], *, only_writable: bool = True) -> set[int]:
    rows = []
    for descriptor in descriptors:
        with contextlib.suppress(FileNotFoundError):
            fields = _DESCRIPTOR.search(Path(f"/proc/{pid}/fdinfo/{descriptor}").read_bytes())
            if fields is None:
                raise ValueError("fdinfo has an unknown format")
            if int(fields[1], 8) & os.O_ACCMODE or not only_writable:
                rows.append((descriptor, fields[2], fields[3]))
    mounts = _fuse_mounts(pid) if rows else {}
    inos = set()
    for descriptor, mount, ino in rows:
        if mount in mounts:
            with contextlib.suppress(FileNotFoundError):
                inos.add(int(ino) if ino else _inode_behind(f"/proc/{pid}/fd/{descriptor}"))
    return inos


def _inode_behind(link: str) -> int:
    """Returns the inode number of a descriptor, which fdinfo lacks before Linux 5.14."""
    fd = os.open(link, os.O_PATH)
    try:
        return cached_fstat(fd).st_ino
    finally:
        os.close(fd)


def _mapped_by(pid: int) -> set[int]:
    rows = _SHARED_MAPPING.findall(Path(f"/proc/{pid}/maps").read_bytes())
    devices = set(_fuse_mounts(pid).values()) if rows else set()
    return {int(ino) for major, minor, ino in rows if (int(major, 16), int(minor, 16)) in devices}


def holdings_of_all(with_mappings: bool) -> Holdings:
    """Returns the files that any process has as its standard output or error, or has mapped."""
    holdings = Holdings(set(), set())
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
        with contextlib.suppress(OSError, ValueError):
            holdings.opened.update(_opened_by(pid, ("1", "2")))
            holdings.mapped.update(_mapped_by(pid) if with_mappings else ())
    return holdings
