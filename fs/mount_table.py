"""Reads the kernel's table of mounts, and names their systemd units. Standard library only."""

import os
import re
from typing import NamedTuple

FUSE_TYPE = "fuse.ckptfs"


class MountInfo(NamedTuple):
    """A line of mountinfo. *device*: the same for all mounts of a filesystem. *root*: the directory that it shows."""

    device: str
    root: str
    target: str
    kind: str
    source: str


def unescape(field: str) -> str:
    """Decodes a field of /proc/PID/mounts or mountinfo."""
    raw = re.sub(rb"\\([0-3][0-7]{2})", lambda m: bytes([int(m[1], 8)]), os.fsencode(field))
    return os.fsdecode(raw)


def read_table(path: str) -> str:
    with open(path, encoding="utf-8", errors="surrogateescape", newline="\n") as table:
        return table.read()


def mount_infos(pid: int | None = None) -> list[MountInfo]:
    """Returns all mounts that a process sees, by default this one, oldest first. Raises OSError."""
    infos = []
    for line in read_table(f"/proc/{pid or 'self'}/mountinfo").split("\n"):
        if line:
            fields = line.split(" ")
            # the kernel marks a directory whose cached entry was dropped, even if it still exists
            root = unescape(fields[3]).removesuffix("//deleted")
            kind, source = fields[fields.index("-", 6) + 1 :][:2]
            infos.append(MountInfo(fields[2], root, unescape(fields[4]), kind, unescape(source)))
    return infos


def mount_unit(path: str) -> str:
    """Returns the name of the unit of a mountpoint, as `systemd-escape --path --suffix=mount` does."""
    name = re.sub(
        rb"^\.|[^A-Za-z0-9:_./]",
        lambda found: b"\\x%02x" % found[0][0],
        os.fsencode(path.strip("/")),
    )
    return f"{name.decode().replace('/', '-') or '-'}.mount"
