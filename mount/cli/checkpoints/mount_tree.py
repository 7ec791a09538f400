"""Changes names on a mount for a command that may run as root in the directories of other users.

Invariants: no symlink is followed, and no path leaves the mount. New entries get the owner and mode of their model.
If a user cannot give them its group, they get a stricter mode.
"""

import contextlib
import errno
import os
import secrets
import shutil
import stat
from collections.abc import Iterator
from typing import BinaryIO

PERSIST = "user.ckptfs.persist"
_DIRECTORY = os.O_DIRECTORY | os.O_NOFOLLOW


class MountTree:
    """The files below the mountpoint *root*. Paths are relative to it. Methods raise OSError."""

    def __init__(self, root: str) -> None:
        self.root = root

    def absolute(self, path: str) -> str:
        return os.path.normpath(os.path.join(self.root, path))

    @contextlib.contextmanager
    def _directory(self, path: str) -> Iterator[int]:
        with self._place(os.path.join(path, ".")) as (entered, name):
            fd = os.open(name, os.O_RDONLY | _DIRECTORY, dir_fd=entered)
        try:
            yield fd
        finally:
            os.close(fd)

    @contextlib.contextmanager
    def _enter(self, path: str) -> Iterator[int]:
        """Yields a descriptor for looking up names in a directory. This needs only search permission."""
        fd = os.open(self.root, os.O_PATH | _DIRECTORY)
        try:
            for name in filter(None, path.split("/")):
                if name == "..":
                    raise OSError(errno.EINVAL, "not a path on the mount", path)
                above, fd = fd, os.open(name, os.O_PATH | _DIRECTORY, dir_fd=fd)
                os.close(above)
            yield fd
        finally:
            os.close(fd)

    @contextlib.contextmanager
    def _place(self, path: str) -> Iterator[tuple[int, str]]:
        parent, name = os.path.split(path)
        try:
            with self._enter(parent) as fd:
                yield fd, name
        except OSError as error:
            raise OSError(error.errno, error.strerror, self.absolute(path)) from None

    def _open(self, path: str, flags: int) -> int:
        with self._place(path) as (fd, name):
            return os.open(name, flags | os.O_NOFOLLOW | os.O_NONBLOCK, 0o600, dir_fd=fd)

    def status(self, path: str) -> os.stat_result:
        with self._place(path) as (fd, name):
            return os.lstat(name, dir_fd=fd)

    def exists(self, path: str) -> bool:
        try:
            self.status(path)
        except FileNotFoundError:
            return False
        return True

    def entries(self, directory: str) -> list[str]:
        """Returns the sorted paths in a directory."""
        with self._directory(directory) as fd:
            return [os.path.join(directory, name) for name in sorted(os.listdir(fd))]

    def read(self, path: str, limit_bytes: int) -> str:
        """Returns the start of a file, or the target of a symlink."""
        if stat.S_ISLNK(self.status(path).st_mode):
            with self._place(path) as (fd, name):
                return os.readlink(name, dir_fd=fd)
        with open(self._open(path, os.O_RDONLY), "rb") as file:
            return os.fsdecode(file.read(limit_bytes))

    def write(self, path: str, text: str) -> None:
        """Atomically replaces the contents of a file or the target of a symlink, or creates a private file."""
        model = self.status(path) if self.exists(path) else None
        with self.temporary(path) as temporary:
            if model is not None and stat.S_ISLNK(model.st_mode):
                self._symlink(temporary, text, model)
            else:
                with self._create(temporary, model) as file:
                    file.write(os.fsencode(text))
            self.rename(temporary, path)

    @contextlib.contextmanager
    def temporary(self, beside: str) -> Iterator[str]:
        """Yields an unused path, and removes its entry afterwards."""
        path = os.path.join(os.path.dirname(beside), f".rollback-{secrets.token_hex(4)}.tmp")
        try:
            yield path
        finally:
            with contextlib.suppress(OSError):
                self.remove(path)

    def _symlink(self, path: str, target: str, model: os.stat_result) -> None:
        with self._place(path) as (fd, name):
            os.symlink(target, name, dir_fd=fd)
            with contextlib.suppress(PermissionError):  # a user outside of the model's group
                os.chown(name, model.st_uid, model.st_gid, dir_fd=fd, follow_symlinks=False)

    @contextlib.contextmanager
    def _create(self, path: str, model: os.stat_result | None) -> Iterator[BinaryIO]:
        with open(self._open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL), "wb") as file:
            yield file
            if model is not None:
                _set_access(file.fileno(), model.st_uid, model.st_gid, model.st_mode)

    def make_directory(self, path: str, uid: int, gid: int, mode: int) -> None:
        """Creates a directory if it is missing, and sets its owner and mode."""
        with contextlib.suppress(FileExistsError), self._place(path) as (fd, name):
            os.mkdir(name, 0o700, dir_fd=fd)
        with self._directory(path) as fd:
            _set_access(fd, uid, gid, mode)

    def mirror_directory(self, model: str, path: str) -> None:
        """Creates a directory that the same users can read as *model*, and that is uploaded as it is."""
        with self._enter(model) as entered:
            status = os.fstat(entered)
        self.make_directory(path, status.st_uid, status.st_gid, status.st_mode)
        with contextlib.suppress(PermissionError), self._directory(model) as model_fd:
            if PERSIST in os.listxattr(model_fd):
                with self._directory(path) as fd:
                    os.setxattr(fd, PERSIST, os.getxattr(model_fd, PERSIST))

    def copy(self, source: str, path: str) -> None:
        """Copies a file or a directory, with its times."""
        status = self.status(source)
        if stat.S_ISDIR(status.st_mode):
            self.mirror_directory(source, path)
            for below in self.entries(source):
                self.copy(below, os.path.join(path, os.path.basename(below)))
        elif stat.S_ISLNK(status.st_mode):
            self._symlink(path, self.read(source, 0), status)
        else:
            with (
                open(self._open(source, os.O_RDONLY), "rb") as old,
                self._create(path, os.fstat(old.fileno())) as new,
            ):
                shutil.copyfileobj(old, new, 1 << 22)
        with self._place(path) as (fd, name):
            os.utime(
                name, ns=(status.st_atime_ns, status.st_mtime_ns), dir_fd=fd, follow_symlinks=False
            )

    def saved_ns(self, path: str) -> int:
        """Returns the latest modification time of the files at or below a path."""
        status = self.status(path)
        if stat.S_ISDIR(status.st_mode):
            return max(map(self.saved_ns, self.entries(path)), default=0)
        return status.st_mtime_ns

    def first_foreign(self, path: str, uid: int) -> str | None:
        """Returns an entry at or below a path that does not belong to a user."""
        status = self.status(path)
        if status.st_uid != uid:
            return path
        below = self.entries(path) if stat.S_ISDIR(status.st_mode) else []
        return next(filter(None, (self.first_foreign(entry, uid) for entry in below)), None)

    def rename(self, old: str, new: str) -> None:
        with self._place(old) as (old_fd, old_name), self._place(new) as (new_fd, new_name):
            os.rename(old_name, new_name, src_dir_fd=old_fd, dst_dir_fd=new_fd)

    def remove(self, path: str) -> None:
        with self._place(path) as (fd, name):
            try:
                os.unlink(name, dir_fd=fd)
            except IsADirectoryError:
                shutil.rmtree(name, dir_fd=fd)

    def remove_empty(self, directory: str) -> None:
        """Removes the directories at or below a path that hold no files."""
        with contextlib.suppress(OSError):
            for below in self.entries(directory):
                self.remove_empty(below)
            with self._place(directory) as (fd, name):
                os.rmdir(name, dir_fd=fd)


def _set_access(fd: int, uid: int, gid: int, mode: int) -> None:
    if os.geteuid() not in (0, uid):  # a user's mirror of a shared directory
        uid, mode = -1, mode & 0o755 | 0o700
    try:
        os.fchown(fd, uid, gid)
    except PermissionError:
        common = mode >> 3 & mode & 0o7  # of the group and of others
        mode = mode & 0o700 | common << 3 | common
    os.fchmod(fd, stat.S_IMODE(mode))
