"""`ckptfs verify` on a store without a mount: the restore drill of a worker, in this process."""

import posixpath
from collections.abc import Callable

import trio

from fs.errors import CkptfsError, FsError
from mount.control.handlers.restore_drill import RestoreDrillJob
from mount.login.store import UnmountedStore
from mount.node.commands.job import Job, text_of
from mount.protocol.answers import FileResult, Notice, ProcessedFiles


class _LocalJob(Job):
    def __init__(self, on_notice: Callable[[Notice], None]) -> None:
        super().__init__()
        self._on_notice = on_notice
        self.results: list[FileResult] = []

    async def add(self, result: FileResult) -> None:
        self.results.append(result)
        self._on_notice(self.progress())


def follow(store: UnmountedStore, path: str) -> str:
    """Returns a path relative to the store, or the target if it is a symlink. Raises CkptfsError, OSError."""
    if (kind := store.kind_at(relative := store.relative(path))) == "symlink":
        target = store.read_link(relative)
        relative = posixpath.normpath(posixpath.join(posixpath.dirname(relative), target))
        if relative.startswith(("/", "../")) or store.kind_at(relative) in ("", "symlink"):
            raise CkptfsError(f"{path}: a symlink to {target}; name that checkpoint in the store")
    if not kind:
        raise CkptfsError(f"{path}: no such file")
    return relative


def verify_store(
    store: UnmountedStore, key: str, on_notice: Callable[[Notice], None]
) -> ProcessedFiles:
    """Reads all files at or below a key; "." is the top. Raises CkptfsError."""
    job = _LocalJob(on_notice)
    try:
        drill = RestoreDrillJob(job).read_store
        answer = trio.run(drill, store.open_objects(), "" if key == "." else key, [])
    except FsError as error:
        raise CkptfsError(text_of(error)) from error
    answer.results = job.results
    return answer
