"""Opens and describes the arena of a mount that has ended."""

import contextlib
import os
import shutil
import sqlite3
import tempfile
from collections.abc import Collection, Iterator
from pathlib import Path

from fs import presence
from fs.errors import CkptfsError
from fs.metadata.database import Index
from fs.metadata.store_identity import arena_id, recorded_store
from fs.storage.base import ObjectStore
from fs.storage.options import S3Options, open_store
from mount.config import active
from mount.console.output import count_text
from mount.lifecycle import MountBusy
from mount.system.run_dir import RunDir
from replicator.cluster.cluster_state import ClusterState, belongs_to_cluster
from replicator.writeback.leftover_files import LeftVersion

ERRORS = (CkptfsError, OSError, sqlite3.Error)


@contextlib.contextmanager
def opened(run: RunDir, *, as_copy: bool = False, locks: bool = True) -> Iterator[Index]:
    """*as_copy*: for a reader. SQLite opens no file on a full filesystem. *locks*: False for the supervisor's child."""
    with contextlib.ExitStack() as stack:
        if locks:
            if (lock_fd := run.lock()) is None:
                raise MountBusy(f"{run.name}: in use")
            stack.callback(os.close, lock_fd)
        path = run.index / "index.sqlite"
        if as_copy and presence.exists(path):
            with contextlib.suppress(OSError):
                elsewhere = stack.enter_context(tempfile.TemporaryDirectory(prefix="ckptfs-"))
                for file in run.index.glob(f"{path.name}*"):
                    shutil.copy(file, elsewhere)
                path = Path(elsewhere, path.name)
        yield stack.enter_context(contextlib.closing(Index(path, check=False)))


def store_of(run: RunDir, index: Index) -> ObjectStore | None:
    settings = active.read(run).settings
    with contextlib.suppress(CkptfsError):
        store = open_store(settings.durable, S3Options(**settings.s3))
        if store.describe() == recorded_store(index):  # a variable may name another endpoint now
            return store
    return None


def first_owner(index: Index) -> str:
    identity = ClusterState(index).identity() if belongs_to_cluster(index) else None
    return arena_id(index) if identity is None else identity.cluster_id


def describe(left: Collection[LeftVersion]) -> str:
    largest = max(left, key=lambda contents: (bool(contents.keys), contents.size))
    example = f", such as {largest.keys[0]}" if largest.keys else ""
    mib = sum(contents.size for contents in left) / (1 << 20)
    return f"{count_text(len(left), 'file')} that may not be uploaded ({mib:.1f} MiB on {os.uname().nodename}{example})"


def how_to_free(run: RunDir) -> str:
    return f"\n  to erase them: ckptfs umount {run.name} --discard --force"
