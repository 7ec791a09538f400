"""Boards: places in which processes on different machines leave small notes for each other.

    STORE/.ckptfs-tier/               for other jobs and the login node, also those of other users
    STORE/.ckptfs-tier/jobs-UID/      private, for the nodes of a job; in S3: jobs/
    ~/.local/state/ckptfs/jobs/KEY/   the same for nodes without a common store

Invariants:
- A note appears as a whole. In a directory, its modification time can serve as a sign of life.
- No note is opened through a link, because other users may write in a store.
- A private board is used only if no other user can enter it. Each call checks that on an open descriptor. One that its
  owner has opened is closed again. A note there that another user could have written is never read.
"""

import contextlib
import os
import secrets
import stat
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Protocol

import msgspec

from fs.errors import CkptfsError
from fs.storage.base import HIDDEN, PROBES, ObjectStore, StoreRefused
from fs.storage.owner import UNDECODABLE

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
    return PrivateBoard(path, partial(make_hidden, store))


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

    return PrivateBoard(jobs / key, make_jobs)


class DirectoryBoard:
    """Notes as files in the existing directory *path*. Its methods raise OSError, except `peek` and `age_s`."""

    def __init__(self, path: Path) -> None:
        self.path, self.place = path, str(path)

    @contextlib.contextmanager
    def _opened(self, *, create: bool = False) -> Iterator[int]:
        """*create*: the caller lists or adds notes. Other callers need no right to list."""
        fd = os.open(self.path, _DIRECTORY if create else os.O_PATH | _DIRECTORY)
        try:
            yield fd
        finally:
            os.close(fd)

    def _draft_of(self, name: str, data: bytes) -> str:
        return f".{name}-{secrets.token_hex(8)}"  # no other user can have prepared this name

    def names(self, *, with_drafts: bool = False) -> set[str]:
        with self._opened(create=True) as fd:
            return {name for name in os.listdir(fd) if with_drafts or not name.startswith(".")}

    def look(self, name: str) -> tuple[bytes, os.stat_result]:
        # unlike stat(2), open(2) bypasses the attribute cache of NFS
        with self._opened() as fd, open(name, "rb", opener=partial(_open_at, fd)) as file:
            status = os.fstat(file.fileno())
            return file.read(NOTE_BYTES) or b"", status

    def peek[T](self, name: str, kind: type[T]) -> tuple[T | None, int]:
        """Returns a note in JSON and its time in ns; (None, 0) if it is missing, (None, -1) if private or damaged."""
        try:
            data, status = self.look(name)
            return msgspec.json.decode(data, type=kind), status.st_mtime_ns
        except FileNotFoundError:
            return None, 0
        except (OSError, *UNDECODABLE):
            return None, -1

    def age_s(self, name: str) -> float:
        """Returns 0 if it is unknown."""
        with contextlib.suppress(OSError):
            return time.time() - (self.path / name).lstat().st_mtime
        return 0.0

    @contextlib.contextmanager
    def writing(self, name: str, data: bytes, mode: int = 0o600) -> Iterator[int]:
        """Yields the descriptor of a written note, which appears afterwards."""
        draft = self._draft_of(name, data)
        with self._opened(create=True) as fd:
            try:
                with open(draft, "wb", opener=partial(_open_at, fd, mode=mode)) as file:
                    with open(os.dup(file.fileno()), "wb") as duplicate:
                        duplicate.write(data)  # NFS sends it at a close, and sets the time then
                    yield file.fileno()
                if draft != name:
                    os.replace(draft, name, src_dir_fd=fd, dst_dir_fd=fd)
            except OSError:
                if draft != name:
                    with contextlib.suppress(OSError):
                        os.unlink(draft, dir_fd=fd)
                raise

    def write(self, name: str, text: str = "", *, is_public: bool = False) -> None:
        """*is_public*: all users can read it, whatever the umask is."""
        with self.writing(name, text.encode()) as fd, contextlib.suppress(PermissionError):
            if is_public:
                os.fchmod(fd, 0o644)

    def remove(self, name: str) -> None:
        with contextlib.suppress(FileNotFoundError), self._opened() as fd:
            os.unlink(name, dir_fd=fd)


class PrivateBoard(DirectoryBoard):
    """One that only this user can enter. It is created when it is needed."""

    is_private = True

    def __init__(self, path: Path, make_parent: Callable[[], None]) -> None:
        super().__init__(path)
        self._make_parent = make_parent
        self._uid = os.getuid()

    @contextlib.contextmanager
    def _opened(self, *, create: bool = False) -> Iterator[int]:
        if create and not os.path.lexists(self.path.parent):
            self._make_parent()
        with contextlib.ExitStack() as stack:
            try:
                stack.callback(
                    os.close, parent := os.open(self.path.parent, os.O_PATH | _DIRECTORY)
                )
                if create:
                    with contextlib.suppress(FileExistsError):
                        os.mkdir(self.path.name, 0o700, dir_fd=parent)
                stack.callback(os.close, fd := os.open(self.path.name, _DIRECTORY, dir_fd=parent))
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

    def _draft_of(self, name: str, data: bytes) -> str:
        return f".{name}" if data else name  # most notes are only a name

    def read(self, name: str) -> str:
        data, status = self.look(name)
        if status.st_uid != self._uid or status.st_mode & 0o022:
            raise NotPrivate(self.place)
        return data.decode(errors="replace")

    def close(self) -> None:
        with contextlib.suppress(*ERRORS), self._opened():
            self.path.rmdir()


def _open_at(directory_fd: int, name: str, flags: int, mode: int = 0o600) -> int:
    return os.open(name, flags | os.O_NOFOLLOW | os.O_NONBLOCK, mode, dir_fd=directory_fd)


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
