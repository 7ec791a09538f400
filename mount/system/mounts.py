"""Calls mount(2) and umount2(2), reads the mount table, and finds processes that use a mount. Standard library only."""

import contextlib
import ctypes
import errno
import os
import re
from pathlib import Path
from typing import NamedTuple

from fs.mount_table import FUSE_TYPE as FUSE_TYPE
from fs.mount_table import MountInfo, mount_infos, read_table, unescape
from fs.syscalls import libc

MS_NOSUID, MS_NODEV, MS_NOATIME, MS_REMOUNT = 2, 4, 1024, 32
MNT_DETACH, UMOUNT_NOFOLLOW = 2, 8
MAX_LISTED = 8  # processes in a message
_NOT_LOCAL = ("fuse", "nfs", "cifs", "smb", "lustre", "gpfs", "ceph", "beegfs", "wekafs", "9p")


class MountEntry(NamedTuple):
    """A line of the mount table."""

    source: str
    target: str
    kind: str
    options: str

    @property
    def owner(self) -> int:
        """Returns the uid that created a FUSE mount; -1 for other mounts. Users cannot forge it."""
        found = re.search(r"(?:^|,)user_id=(\d+)(?:,|$)", self.options)
        return int(found[1]) if found else -1


def parse_mounts(text: str) -> list[MountEntry]:
    """Parses /proc/PID/mounts, oldest mount first."""
    entries = []
    for line in text.split("\n"):  # splitlines() also splits at characters that are not escaped
        fields = line.split(" ")
        if len(fields) >= 4:
            source, target, kind, options = (unescape(field) for field in fields[:4])
            entries.append(MountEntry(source, target, kind, options))
    return entries


def mounts() -> list[MountEntry]:
    """Returns all mounts that this process sees."""
    return parse_mounts(read_table("/proc/self/mounts"))


def filesystem_of(path: Path) -> str:
    """Returns the type of the filesystem that a real path is on, or would be."""
    above = [each for each in mounts() if path.is_relative_to(each.target)]
    return max(reversed(above), key=lambda each: len(each.target)).kind if above else ""


def is_local(kind: str) -> bool:
    """Returns whether no other machine can have a filesystem of this type mounted."""
    return kind == "fuseblk" or not kind.startswith(_NOT_LOCAL)


def resolve_parents(path: str) -> str:
    """Like os.path.realpath, but does not touch the last name, which may be a mount that does not answer."""
    parent, name = os.path.split(os.path.abspath(path))
    return os.path.join(os.path.realpath(parent), name)


def mountpoint_above(path: str, links_left: int = 40) -> str:
    """Returns the first ckptfs mountpoint on a path, or "". Looks up no name inside it."""
    targets, above = {entry.target for entry in mounts() if entry.kind == FUSE_TYPE}, "/"
    names = os.path.abspath(path).split("/")
    for count, name in enumerate(names, 1):
        if (above := os.path.join(above, name)) in targets:
            return above
        if os.path.islink(above) and links_left:
            return mountpoint_above(
                os.path.join(above, "..", os.readlink(above), *names[count:]), links_left - 1
            )
    return ""


def mount_at(target: str) -> MountEntry | None:
    """Returns the topmost mount at the real path *target*, or None."""
    found = [entry for entry in mounts() if entry.target == target]
    return found[-1] if found else None


def info_at(target: str) -> MountInfo | None:
    """Like `mount_at`, from mountinfo."""
    return next((info for info in reversed(mount_infos()) if info.target == target), None)


def mount(source: str, target: str, kind: str, flags: int, data: str) -> None:
    """Calls mount(2). Raises OSError."""
    arguments = (os.fsencode(source), os.fsencode(target), kind.encode(), flags, data.encode())
    if libc.mount(*arguments):
        code = ctypes.get_errno()
        raise OSError(code, f"mount of {kind}: {os.strerror(code)}", target)


def umount(target: str, flags: int = 0) -> None:
    """Calls umount2(2). Raises OSError."""
    if libc.umount2(os.fsencode(target), flags | UMOUNT_NOFOLLOW):
        code = ctypes.get_errno()
        raise OSError(code, f"umount: {os.strerror(code)}", target)


def set_read_ahead(target: str, kib: int) -> None:
    """Sets how far the kernel reads ahead on a mount. Raises OSError.

    Uses /sys/class/bdi, because the FUSE protocol (INIT) can only lower the default of 128 KiB.
    """
    if (info := info_at(target)) is None:
        raise OSError(errno.ENOENT, "not mounted", target)
    with open(f"/sys/class/bdi/{info.device}/read_ahead_kb", "w", encoding="ascii") as setting:
        setting.write(str(kib))


def is_dead(path: str) -> bool:
    """Returns whether *path* is on a FUSE mount whose server has died."""
    try:
        os.statvfs(path)  # not stat(), which the kernel may answer from its cache
    except OSError as error:
        return error.errno in (errno.ENOTCONN, errno.ECONNABORTED)
    return False


def find_users(target: str) -> str:
    """Lists other processes that have an open or mapped file or their working directory below *target*."""
    users = []
    for entry in os.listdir("/proc"):
        if entry.isdigit() and int(entry) != os.getpid() and _uses(entry, target):
            users.append(describe_process(entry))
    return ", ".join(users[:MAX_LISTED])


def find_other_namespaces(source: str) -> str:
    """Lists one process for each other mount namespace that still contains this user's mount of *source*."""
    seen = {os.readlink("/proc/self/ns/mnt")}
    found = []
    for entry in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(OSError):
            namespace = os.readlink(f"/proc/{entry}/ns/mnt")
            if namespace in seen:
                continue
            seen.add(namespace)
            mounts = parse_mounts(read_table(f"/proc/{entry}/mounts"))
            if any((each.source, each.owner) == (source, os.getuid()) for each in mounts):
                found.append(describe_process(entry))
    return ", ".join(found[:MAX_LISTED])


def describe_process(pid: str) -> str:
    with contextlib.suppress(OSError):
        return f"{Path(f'/proc/{pid}/comm').read_text(errors='replace').strip()} (pid {pid})"
    return f"pid {pid}"


def _uses(pid: str, target: str) -> bool:
    links = [f"/proc/{pid}/cwd", f"/proc/{pid}/root"]
    with contextlib.suppress(OSError):
        links += [f"/proc/{pid}/fd/{fd}" for fd in os.listdir(f"/proc/{pid}/fd")]
    for link in links:
        with contextlib.suppress(OSError):
            path = os.readlink(link)
            if path == target or path.startswith(target.rstrip("/") + "/"):
                return True
    with contextlib.suppress(OSError):
        return f" {target.rstrip('/')}/" in read_table(f"/proc/{pid}/maps")
    return False
