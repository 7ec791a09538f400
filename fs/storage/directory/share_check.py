"""Tells a directory store from the local directory that shows while its filesystem, the *share*, is not mounted.

Invariants:
- A share is missing if fstab, a systemd unit or this machine's note of the store's last use names a mountpoint above
  the store, and the store would lie on the filesystem underneath. Files in the local directory prove nothing.
- Device numbers and server addresses may change, so a note has neither. A note that cannot be written is no error.
"""

import contextlib
import ctypes
import glob
import hashlib
import json
import os
import shlex
import socket
from pathlib import Path
from typing import NamedTuple

import msgspec

from fs import presence
from fs.mount_table import FUSE_TYPE, MountInfo, mount_infos, mount_unit, unescape
from fs.storage.base import HIDDEN, StoreRefused
from fs.syscalls import libc

FSTAB, SYSTEM_STATE = "/etc/fstab", "/var/lib"
# The unit of a package counts only if it is enabled. Generated units only repeat fstab.
UNIT_FOLDERS = "/etc/systemd/system", "/run/systemd/system", "/etc/systemd/system/*.target.*"
MAX_NOTES = 100
_MISSING = "store {}: its filesystem is not mounted on {}; mount it, or {}".format

libc.setmntent.restype = ctypes.c_void_p
libc.getmntent_r.restype = ctypes.POINTER(ctypes.c_char_p)  # struct mntent begins with its strings


class ShareMissing(StoreRefused):
    """The filesystem of a directory store is not mounted."""


class StoreLocation(NamedTuple):
    """The filesystem of a directory, its path from the root of that filesystem, and its inode (0: unknown)."""

    mountpoint: str
    kind: str
    inner_path: str
    ino: int


def require_share(store: str, node_folder: Path | None = None) -> StoreLocation:
    """Returns the location of the directory *store*. Raises ShareMissing, OSError."""
    ino = 0
    with contextlib.suppress(OSError):
        ino = os.stat(f"{store}/").st_ino  # the slash starts an automount
    path, table = Path(os.path.realpath(store)), mount_infos()
    above = [info for info in reversed(table) if path.is_relative_to(info.target)]
    # the table of a chroot lacks its root
    holder = max(above, key=lambda info: len(info.target), default=MountInfo("", "/", "/", "", ""))
    if holder.kind == "autofs":
        raise ShareMissing(_MISSING(store, holder.target, "repair its automount"))
    inner = Path(holder.root, path.relative_to(holder.target))

    # A bind mount can show the empty mountpoint too, so follow each path to the directory up to its mount.
    views = {info.target: info.root for info in [*table, holder] if info.device == holder.device}
    mounted = {info.target for info in table}  # not resolved: one of them may hang
    listed = {name if name in mounted else os.path.realpath(name) for name in fstab_mountpoints()}
    folders = [folder for pattern in UNIT_FOLDERS for folder in glob.glob(pattern)]
    for target in (target for target, root in views.items() if inner.is_relative_to(root)):
        alias = Path(target, inner.relative_to(views[target]))
        for point in map(str, (alias, *alias.parents)):
            if point in views:
                break
            # a masked unit is no regular file
            units = filter(os.path.isfile, (f"{folder}/{mount_unit(point)}" for folder in folders))
            if source := FSTAB if point in listed else next(units, ""):
                raise ShareMissing(_MISSING(store, point, f"remove its entry in {source}"))

    now, notes = (
        StoreLocation(holder.target, holder.kind, str(inner), ino),
        _notes(store, node_folder),
    )
    for before in filter(None, map(_read_note, notes)):
        # a container and its host reach the same directory through different mountpoints
        is_same = (before.kind, before.inner_path) == (now.kind, now.inner_path)
        if len(now.mountpoint) < len(before.mountpoint) and not is_same:
            raise ShareMissing(_MISSING(store, before.mountpoint, _how_to_forget(notes)))
    return now


def accept_store(store: str, node_folder: Path | None = None, *, is_job: bool = False) -> None:
    """Checks a store for a new mount, and notes its location. Raises ShareMissing, StoreRefused, OSError.

    *node_folder*: lasts as long as this node belongs to its cluster, and gets a note too.
    """
    now, notes = require_share(store, node_folder), _notes(store, node_folder)
    if not now.ino or now.kind == FUSE_TYPE:
        return  # the mount reports a missing directory, and a job may have covered this one
    for note in notes:
        before = _read_note(note) or now
        if note.parent == node_folder:  # a cluster needs the very same directory
            is_other = (before.kind, before.ino) != (now.kind, now.ino)
        else:  # a container can get the host's empty mountpoint as its volume
            is_other = before.kind != now.kind and now.mountpoint == os.path.realpath(store)
        is_in_place = before.mountpoint == now.mountpoint
        if is_other and is_in_place and not presence.exists(Path(store, HIDDEN)):
            raise StoreRefused(
                f"store {store}: not the directory that this machine has used before; mount its filesystem, "
                f"or {_how_to_forget(notes)}"
            )
    of_mounts, of_jobs, *of_node = notes
    of_machine = [] if now.mountpoint == "/" else [of_jobs if is_job else of_mounts]
    for note in of_machine + of_node:
        with contextlib.suppress(OSError):
            note.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            note.write_text(json.dumps(now))
            for old in sorted(note.parent.glob("store-*"), key=os.path.getmtime)[:-MAX_NOTES]:
                old.unlink()


def _notes(store: str, node_folder: Path | None) -> list[Path]:
    """Returns the paths of the notes of a store: those of mounts, of jobs, and of the node.

    Many jobs in directories of their own would otherwise displace the note of a permanent mount.
    """
    name = f"store-{hashlib.sha256(os.fsencode(os.path.realpath(store))).hexdigest()[:16]}"
    base = Path(os.path.expanduser("~/.local/state/ckptfs"), socket.gethostname())
    if os.access(SYSTEM_STATE, os.W_OK) or not base.is_absolute():
        base = Path(SYSTEM_STATE, "ckptfs")
    # the state directories of mounts are there too, and no mount has a "+" in its name
    return [
        folder / name for folder in (base / "+stores", base / "+stores/jobs", node_folder) if folder
    ]


def _read_note(note: Path) -> StoreLocation | None:
    with contextlib.suppress(OSError, ValueError, msgspec.ValidationError):
        return msgspec.convert(json.loads(note.read_bytes()), StoreLocation)
    return None


def _how_to_forget(notes: list[Path]) -> str:
    paths = shlex.join(str(note) for note in notes if os.path.exists(note))
    return f"if you have replaced the store on purpose: rm -f {paths}"


def fstab_mountpoints() -> list[str]:
    """Returns the absolute mountpoints in fstab, also those with `noauto`: a script may mount them later."""
    names, entry, line = [], (ctypes.c_void_p * 6)(), ctypes.create_string_buffer(1 << 16)
    if stream := ctypes.c_void_p(libc.setmntent(os.fsencode(FSTAB), b"re")):
        while fields := libc.getmntent_r(stream, entry, line, len(line)):
            names.append(unescape(os.fsdecode(fields[1])))  # libc decodes only four of the escapes
        libc.endmntent(stream)
    return [name.rstrip("/") for name in names if name.startswith("/")]
