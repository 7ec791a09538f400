"""Boards: places in which the nodes of a job leave small notes for each other.

    STORE/.ckptfs-tier/jobs-UID/      in a directory store
    STORE/.ckptfs-tier/jobs/          in S3
    ~/.local/state/ckptfs/jobs/KEY/   for nodes without a common store

Invariants:
- A note appears as a whole.
- A directory is used only if no other user can enter it. Each call checks that on an open descriptor, and follows no
  link, because other users may write in a store.
- One that its owner has opened is closed again. A note that another user could have written is never read.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import stat
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Protocol

from fs.errors import CkptfsError
from fs.storage.base import HIDDEN, PROBES, ObjectStore, StoreRefused

NOTE_BYTES = 16 << 20
ERRORS = (OSError, CkptfsError)
_DIRECTORY = os.O_DIRECTORY | os.O_NOFOLLOW


class NotPrivate(CkptfsError):
    """Other users could read or forge the notes in a directory."""

    def __init__(self, path: str) -> None:
        super().__init__(
            f"{path}: not a directory that only you can enter, so the nodes cannot meet there; remove it"
        )


class Board(Protocol):
    """All methods but `close` raise one of ERRORS. *is_private*: no other user can read it."""

    place: str
    is_private: bool

    def names(self) -> set[str]: ...

    def read(self, name: str) -> str: ...

    def write(self, name: str, text: str = "") -> None: ...

    def remove(self, name: str) -> None: ...

    def close(self) -> None:
        """Removes the board if it is empty."""


def board_in_store(store: ObjectStore, directory: str, name: str = "jobs") -> Board:
    """*directory*: of the store; "" for S3. *name*: of the board."""
    if not directory:
        return BucketBoard(store, name)
    path = Path(directory, HIDDEN, f"{name}-{os.getuid()}")
    return DirectoryBoard(path, partial(make_hidden, store))


def make_hidden(store: ObjectStore) -> None:
    """Creates the hidden folder of a directory store, which chooses its mode. Raises StoreError."""
    store.check()
    store.put(key := PROBES + secrets.token_hex(8), b"", {})
    store.delete(key)


def board_in_home(key: str) -> Board:
    jobs = Path(os.path.expanduser("~/.local/state/ckptfs/jobs"))

    def make_jobs() -> None:
        if not jobs.is_absolute():
            raise CkptfsError("this user has no home directory; set HOME, or pass --durable")
        jobs.mkdir(mode=0o700, parents=True, exist_ok=True)

    return DirectoryBoard(jobs / key, make_jobs)


class DirectoryBoard:
    """Notes as files in *path*, which is created when it is needed."""

    is_private = True

    def __init__(self, path: Path, make_parent: Callable[[], None]) -> None:
        self.place = str(path)
        self._path = path
        self._make_parent = make_parent
        self._uid = os.getuid()

    @contextlib.contextmanager
    def _opened(self, *, create: bool = False) -> Iterator[int]:
        if create and not os.path.lexists(self._path.parent):
            self._make_parent()
        with contextlib.ExitStack() as stack:
            try:
                stack.callback(
                    os.close, parent := os.open(self._path.parent, os.O_PATH | _DIRECTORY)
                )
                if create:
                    with contextlib.suppress(FileExistsError):
                        os.mkdir(self._path.name, 0o700, dir_fd=parent)
                stack.callback(os.close, fd := os.open(self._path.name, _DIRECTORY, dir_fd=parent))
            except NotADirectoryError:
                raise NotPrivate(self.place) from None
            except PermissionError:
                raise StoreRefused(
                    f"{self.place}: permission denied, so the nodes cannot meet there; ask its owner for access"
                ) from None
            self._require_private(fd)
            yield fd

    def _require_private(self, fd: int) -> None:
        status = os.fstat(fd)
        if status.st_uid != self._uid:  # NFS may give this user another number, as with root_squash
            name = f".{secrets.token_hex(8)}"
            with open(name, "xb", opener=partial(_open_at, fd)) as probe:
                self._uid = os.fstat(probe.fileno()).st_uid
            os.unlink(name, dir_fd=fd)
        if status.st_uid != self._uid or status.st_mode & stat.S_IWOTH:
            raise NotPrivate(self.place)
        if status.st_mode & 0o077:  # the user has shared the run with `chmod -R`
            with contextlib.suppress(PermissionError):
                os.fchmod(fd, 0o700)
            if os.fstat(fd).st_mode & 0o077 or self._has_foreign_note(fd):
                with contextlib.suppress(PermissionError):  # so that later calls refuse it too
                    os.fchmod(fd, stat.S_IMODE(status.st_mode))
                raise NotPrivate(self.place)

    def _has_foreign_note(self, fd: int) -> bool:
        for name in os.listdir(fd):
            with contextlib.suppress(FileNotFoundError):
                if os.lstat(name, dir_fd=fd).st_uid != self._uid:
                    return True
        return False

    def names(self) -> set[str]:
        with self._opened(create=True) as fd:
            return {name for name in os.listdir(fd) if not name.startswith(".")}

    def read(self, name: str) -> str:
        with self._opened() as fd, open(name, "rb", opener=partial(_open_at, fd)) as file:
            status = os.fstat(file.fileno())
            if status.st_uid != self._uid or status.st_mode & 0o022:
                raise NotPrivate(self.place)
            return file.read(NOTE_BYTES).decode(errors="replace")

    def age_s(self, name: str) -> float:
        """Returns 0 if it is unknown."""
        with contextlib.suppress(OSError):
            return time.time() - (self._path / name).lstat().st_mtime
        return 0.0

    def write(self, name: str, text: str = "") -> None:
        with self._opened(create=True) as fd:
            try:
                with open(f".{name}" if text else name, "wb", opener=partial(_open_at, fd)) as file:
                    file.write(text.encode())
                if text:
                    os.replace(f".{name}", name, src_dir_fd=fd, dst_dir_fd=fd)
            except OSError:
                with contextlib.suppress(OSError):
                    os.unlink(f".{name}", dir_fd=fd)
                raise

    def remove(self, name: str) -> None:
        with contextlib.suppress(FileNotFoundError), self._opened() as fd:
            os.unlink(name, dir_fd=fd)

    def close(self) -> None:
        with contextlib.suppress(*ERRORS), self._opened():
            self._path.rmdir()


def _open_at(directory_fd: int, name: str, flags: int) -> int:
    return os.open(name, flags | os.O_NOFOLLOW, 0o600, dir_fd=directory_fd)


class BucketBoard:
    """Notes as objects."""

    is_private = False

    def __init__(self, store: ObjectStore, name: str) -> None:
        self._store = store
        self._prefix = f"{HIDDEN}/{name}/"
        self.place = store.url(self._prefix).rstrip("/")

    def names(self) -> set[str]:
        names: set[str] = set()
        token = None
        while True:
            page = self._store.list(self._prefix, token=token)
            names |= {note.key.removeprefix(self._prefix) for note in page.objects}
            if (token := page.next_token) is None:
                return names

    def read(self, name: str) -> str:
        return bytes(self._store.read(self._prefix + name, NOTE_BYTES)[0]).decode(errors="replace")

    def write(self, name: str, text: str = "") -> None:
        self._store.put(self._prefix + name, text.encode(), {})

    def remove(self, name: str) -> None:
        self._store.delete(self._prefix + name)

    def close(self) -> None:
        pass  # a prefix ends with its last object
