"""Finds in /proc the files that processes have open. No request reaches the mount for that."""

import contextlib
import itertools
import os
import re
import stat
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from fs.syscalls import cached_fstat

UNKNOWN = 0  # in place of a process
NEARBY_DESCRIPTORS = 16
_OWN_MOUNT = re.compile(rb"^\d+ \d+ (\d+):(\d+) .* - fuse\.ckptfs ", re.MULTILINE)
_FUSE_MOUNT = re.compile(rb"^(\d+) \d+ (\d+):(\d+) .* - fuse", re.MULTILINE)
_DESCRIPTOR = re.compile(rb"flags:\s+(\d+)\nmnt_id:\s+(\d+)(?:\nino:\s+(\d+))?")
_WRITE_LOCK = re.compile(rb"^lock:.* WRITE ", re.MULTILINE)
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
                link = f"/proc/{pid}/fd/{descriptor}"  # fdinfo has no inode before Linux 5.14
                inos.add(int(ino) if ino else _status_behind(link).st_ino)
    return inos


def has_lock_outside(thread: int) -> bool:
    """Returns whether a thread has an exclusive lock of flock or fcntl on a file that is on no FUSE mount."""
    mounts = set()
    with contextlib.suppress(OSError):
        for descriptor in os.listdir(top := f"/proc/{thread}/fdinfo"):
            with contextlib.suppress(FileNotFoundError):
                text = Path(top, descriptor).read_bytes()
                if _WRITE_LOCK.search(text) and (fields := _DESCRIPTOR.search(text)):
                    mounts.add(fields[2])
        return bool(mounts and mounts - _fuse_mounts(thread).keys())
    return False


def _status_behind(link: str) -> os.stat_result:
    fd = os.open(link, os.O_PATH)
    try:
        return cached_fstat(fd)
    finally:
        os.close(fd)


def inputs_of_closing(thread: int) -> list[str]:
    """Returns the links in /proc to the files that a thread had opened for reading just before the one it closes.

    A new descriptor gets the lowest free number, and the one that is being closed is free already.
    """
    top, links = f"/proc/{thread}/fd/", []
    with contextlib.suppress(OSError):
        used = set(os.listdir(top))
        closed = next(number for number in itertools.count(3) if str(number) not in used)
        for number in range(max(3, closed - NEARBY_DESCRIPTORS), closed):
            with contextlib.suppress(FileNotFoundError):
                is_read_only = not os.lstat(link := f"{top}{number}").st_mode & stat.S_IWUSR
                path = os.readlink(link) if is_read_only else ""
                if path.startswith("/") and path not in ("/dev/null", "/dev/urandom"):
                    links.append(link)
    return links


def original_among(thread: int, links: list[str], size: int) -> os.stat_result | None:
    """Returns a regular file of a size that lies outside of ckptfs. *links*: from `inputs_of_closing`."""
    for link in reversed(links):
        with contextlib.suppress(OSError):
            status = _status_behind(link)
            if stat.S_ISREG(status.st_mode) and status.st_size == size:
                own = _OWN_MOUNT.findall(Path(f"/proc/{thread}/mountinfo").read_bytes())
                if all(os.makedev(int(major), int(minor)) != status.st_dev for major, minor in own):
                    return status
    return None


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
