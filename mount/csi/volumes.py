"""Publishes volumes: bind mounts of a directory of the mount, or of the directory with the socket for commands.

Invariants:
- A volume that a pod declares itself (inline) lies below the directory of the pod's namespace. Only the author of a
  PersistentVolume can choose any directory.
- The way to a volume's directory follows no symlink, because pods can create them.
- A read-only volume is never writable, in any mount namespace.
- The mount table is the only state, so a new plugin needs nothing from the previous one.
"""

import contextlib
import errno
import os
import stat
import tempfile
import threading
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from fs.errors import CkptfsError
from mount.csi.device_store import DeviceStore
from mount.system import mounts

INLINE_KEY = "csi.storage.k8s.io/ephemeral"
NAMESPACE_KEY = "csi.storage.k8s.io/pod.namespace"
ATTRIBUTES = ("directory", "commands")
MS_BIND = 4096
FLAGS = {"ro": os.ST_RDONLY, "noexec": os.ST_NOEXEC, "nosuid": os.ST_NOSUID, "nodev": os.ST_NODEV}
_DIRECTORY = os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC


class InvalidVolume(CkptfsError):
    """The description of a volume is wrong."""


class VolumeConflict(CkptfsError):
    """The target has another volume."""


class Volume(NamedTuple):
    """A volume. *names*: its path in the mount. *flags*: of mount(2), which has the same bits as statvfs(3)."""

    names: tuple[str, ...]
    flags: int
    is_for_commands: bool


def parse_volume(attributes: Mapping[str, str], options: Sequence[str]) -> Volume:
    """Returns the volume with these volumeAttributes and mountOptions. Raises InvalidVolume."""
    for key in attributes:
        if key not in ATTRIBUTES and "/" not in key:  # Kubernetes adds keys with a prefix
            raise InvalidVolume(f"unknown volume attribute {key!r}: use directory or commands")
    flags = os.ST_NOSUID | os.ST_NODEV
    for option in options:
        if option not in FLAGS:
            raise InvalidVolume(f"unknown mount option {option!r}: use {', '.join(FLAGS)}")
        flags |= FLAGS[option]
    commands, directory = attributes.get("commands", "false"), attributes.get("directory", "")
    if commands not in ("true", "false"):
        raise InvalidVolume(f'commands {commands!r}: write "true" or "false"')
    if commands == "true":
        if directory:
            raise InvalidVolume("a volume for commands has no directory: declare two volumes")
        return Volume((), flags | os.ST_RDONLY, is_for_commands=True)
    if INLINE_KEY not in attributes or not attributes.get(NAMESPACE_KEY):
        raise InvalidVolume("the kubelet did not name the pod: set podInfoOnMount in the CSIDriver")
    names = [name for name in directory.split("/") if name not in ("", ".")]
    if attributes[INLINE_KEY] != "false":
        names.insert(0, attributes[NAMESPACE_KEY])
    if any(name == ".." or "\0" in name for name in names):
        raise InvalidVolume(f"directory {directory!r}: write a path without '..' and NUL")
    return Volume(tuple(names), flags, is_for_commands=False)


class Volumes:
    """The volumes of the mount on *mountpoint*. *commands_dir*: contains the socket for commands."""

    def __init__(self, mountpoint: str, commands_dir: Path, store: DeviceStore) -> None:
        self._mountpoint = mountpoint
        self._commands_dir = commands_dir
        self._store = store
        self._lock = threading.Lock()  # the kubelet repeats a call that has timed out

    def publish(self, volume: Volume, target: str, timeout_s: float) -> None:
        """Mounts *volume* on *target*, as soon as a daemon serves.

        Raises NotServing after *timeout_s*; InvalidVolume, VolumeConflict, OSError.
        """
        target = _real_target(target)
        with self._store.serving(timeout_s), self._open_source(volume) as fd:
            flags = volume.flags | os.fstatvfs(fd).f_flag & (os.ST_RDONLY | os.ST_NOEXEC)
            if mounts.mount_at(target) is not None and not mounts.is_dead(target):
                is_same = os.path.samestat(os.fstat(fd), os.stat(target))
                if not is_same or (os.statvfs(target).f_flag ^ flags) & os.ST_RDONLY:
                    raise VolumeConflict(f"{target}: another volume is mounted there")
                return
            with self._lock:
                _unmount_all(target)  # a volume of an earlier mount
                Path(target).mkdir(mode=0o750, exist_ok=True)
                _bind(f"/proc/self/fd/{fd}", target, flags)

    def unpublish(self, target: str) -> None:
        """Removes the volume on *target*, if there is one. Needs no daemon. Raises InvalidVolume, OSError."""
        target = _real_target(target)
        with self._lock, contextlib.suppress(FileNotFoundError):
            _unmount_all(target)
            os.rmdir(target)

    @contextlib.contextmanager
    def _open_source(self, volume: Volume) -> Iterator[int]:
        """Yields the directory of a volume. Missing directories get the mode and the owner of their parent."""
        if not volume.is_for_commands:
            entry = mounts.mount_at(self._mountpoint)
            if entry is None or entry.kind != mounts.FUSE_TYPE:
                why = "the plugin does not see the mount: check its path and its mountPropagation"
                raise OSError(errno.ENOENT, why, self._mountpoint)
        top = self._commands_dir if volume.is_for_commands else self._mountpoint
        with contextlib.ExitStack() as stack:
            fd = os.open(top, _DIRECTORY)
            stack.callback(os.close, fd)
            for name in volume.names:
                try:
                    fd = _open_directory(name, fd)
                except NotADirectoryError:
                    path = "/".join(volume.names)
                    raise InvalidVolume(
                        f"directory {path!r}: {name!r} is a file or a symlink; choose another directory"
                    ) from None
                stack.callback(os.close, fd)
            yield fd


def _open_directory(name: str, parent_fd: int) -> int:
    with contextlib.suppress(FileNotFoundError):
        return os.open(name, _DIRECTORY, dir_fd=parent_fd)
    parent = os.fstat(parent_fd)
    try:
        os.mkdir(name, stat.S_IMODE(parent.st_mode), dir_fd=parent_fd)  # the umask is 0
    except FileExistsError:  # created on another node
        return os.open(name, _DIRECTORY, dir_fd=parent_fd)
    os.chown(name, parent.st_uid, parent.st_gid, dir_fd=parent_fd, follow_symlinks=False)
    return os.open(name, _DIRECTORY, dir_fd=parent_fd)


def _real_target(target: str) -> str:
    if not target.startswith("/") or "\0" in target:
        raise InvalidVolume(f"target path {target!r}: must be an absolute path")
    return mounts.resolve_parents(target)


def _bind(source: str, target: str, flags: int) -> None:
    """Binds in two steps: a remount does not propagate to other mount namespaces, but a bind mount keeps its flags."""
    staging = tempfile.mkdtemp(prefix="ckptfs-volume-")
    try:
        mounts.mount(source, staging, "bind", MS_BIND, "")
        try:
            mounts.mount("", staging, "bind", MS_BIND | mounts.MS_REMOUNT | flags, "")
            mounts.mount(staging, target, "bind", MS_BIND, "")
        finally:
            mounts.umount(staging, mounts.MNT_DETACH)
    finally:
        os.rmdir(staging)


def _unmount_all(target: str) -> None:
    while mounts.mount_at(target) is not None:
        mounts.umount(target, mounts.MNT_DETACH)
