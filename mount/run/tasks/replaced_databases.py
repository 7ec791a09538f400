"""Notices that another job's upload has replaced a database which a command without a mount has open.

No lock shows an idle connection to that job. Afterwards SQLite refuses to write, and NFS gives ESTALE. Elsewhere the
command would go on writing to a file without a name.

Invariant: a file is kept open here only after it has lost its name. NFS could not remove its directory otherwise.
"""

import contextlib
import errno
import os
import shutil
import stat
import threading
from collections.abc import Iterator
from pathlib import Path

from fs.storage.base import StoreError
from fs.storage.directory.attributes import is_plain
from fs.storage.directory.store import DirectoryStore
from fs.storage.object_metadata import key_part
from mount.console.output import say_error
from mount.system.descriptors import written_files
from mount.system.exit_status import EXIT_NOT_DURABLE

POLL_S = 0.5
MAX_FILES = 64


class ReplacedFiles:
    """Watches the descendants of this process in a thread, so a store that hangs delays no signal."""

    def __init__(self, directory: str) -> None:
        self._directory = directory
        self._replaced: dict[str, int | None] = {}  # key -> a descriptor, unless it is stale
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._watch, daemon=True)
        self._thread.start()

    def finish(self, status: int) -> int:
        """Keeps and reports the changes that have no name. Returns the job's exit status, given that of its command."""
        self._stop.set()
        self._thread.join(POLL_S)
        has_failed = bool(status)
        for key, fd in list(self._replaced.items()):
            from replicator.writeback.transfer.collisions import SHARING_REMEDY  # slow to import

            fate = ""
            try:
                if fd is not None and _was_written_since(fd):
                    fate = f"; this job's version is {self._keep(key, fd)}"
            except OSError as error:
                fate = f"; cannot keep this job's version: {error.strerror}"
            if fate or has_failed:
                cause = "was replaced by the job that has the mount, while this job had it open"
                say_error(f"conflict: {key} {cause}{fate}; {SHARING_REMEDY}")
                status = status or EXIT_NOT_DURABLE
        return status

    def _keep(self, key: str, fd: int) -> str:
        from mount.run.restart.store_changes import conflict_name  # slow to import

        folder = os.path.dirname(os.readlink(f"/proc/self/fd/{fd}"))
        name, mode = os.fsdecode(conflict_name(key)), os.fstat(fd).st_mode & 0o666
        kept = os.open(Path(folder, name), os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
        with open(fd, "rb") as source, open(kept, "wb") as target:
            shutil.copyfileobj(source, target)
            target.flush()
            os.fsync(kept)
        return name

    def _watch(self) -> None:
        while not self._stop.wait(POLL_S) and len(self._replaced) < MAX_FILES:
            for file in written_files(_descendants(str(os.getpid())), self._directory):
                if file.flags & (os.O_ACCMODE | os.O_APPEND) == os.O_RDWR:
                    with contextlib.suppress(OSError, StoreError):
                        self._examine(file.link, file.path[len(self._directory) + 1 :])

    def _examine(self, link: str, path: str) -> None:
        key = "/".join(map(key_part, os.fsencode(path).split(b"/")))
        is_stale = False
        try:
            if (status := os.stat(link)).st_nlink or not stat.S_ISREG(status.st_mode):
                return
        except OSError as error:
            if not (is_stale := error.errno == errno.ESTALE):
                raise
        if not (key in self._replaced or is_plain(DirectoryStore(self._directory).head(key).etag)):
            self._replaced[key] = None if is_stale else os.open(link, os.O_RDONLY)


def _was_written_since(fd: int) -> bool:
    """The loss of a name sets only the ctime, and a later write sets both times."""
    status = os.fstat(fd)
    return status.st_size > 0 and status.st_mtime_ns >= status.st_ctime_ns


def _descendants(pid: str) -> Iterator[str]:
    with contextlib.suppress(OSError):
        for thread in os.listdir(f"/proc/{pid}/task"):
            for child in Path(f"/proc/{pid}/task/{thread}/children").read_text().split():
                yield child
                yield from _descendants(child)
