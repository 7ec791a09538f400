"""Finds the files that ranks without the mount have written into a directory which the job has renamed.

Invariant: it changes nothing in the store, and looks at no more than MAX_KEYS entries of a directory.
"""

import contextlib
import time
from collections import deque
from typing import TYPE_CHECKING

from fs.errors import CkptfsError
from fs.storage.base import PlainDirectory
from fs.storage.directory.attributes import is_plain
from fs.storage.directory.directories import STAGING
from fs.storage.directory.tree import last_name
from fs.threads import run_in_thread
from mount.node.core import Core
from replicator.writeback.transfer.collisions import SPLIT, Collision, record_collisions

if TYPE_CHECKING:
    from mount.node.cluster.member import ClusterMember

MAX_KEYS, MAX_CHECKS = 2000, 4


class SplitSaves:
    """Compares directories of this node's mount with the covered *store*."""

    def __init__(self, core: Core, store: PlainDirectory, cluster: ClusterMember | None) -> None:
        self._core = core
        self._store = store
        self._cluster = cluster
        self._began_ns = time.time_ns()
        self._checks = 0

    async def check(self, ino: int, old_prefix: str) -> None:
        """Records a conflict if the store has a new file below *old_prefix* that a directory lacks."""
        if self._checks == MAX_CHECKS:
            return
        self._checks += 1
        index = self._core.index
        with contextlib.suppress(CkptfsError, OSError):
            for key in await run_in_thread(self._new_files, old_prefix, abandon_on_cancel=True):
                if self._core.objects.get(key) or await self._has(
                    ino, key.removeprefix(old_prefix)
                ):
                    continue
                if index.names(ino):  # the job has not renamed it in order to delete it
                    with index.transaction():
                        record_collisions(index, [Collision(key, SPLIT)])
                break
        self._checks -= 1

    def _new_files(self, prefix: str) -> list[str]:
        """Returns the files that other programs have written during this mount. Blocks."""
        waiting, files = deque([prefix]), []
        for _ in range(MAX_KEYS):
            if not waiting:
                break
            key = waiting.popleft()
            if key.endswith("/"):
                waiting += (below for below in self._store.keys_in(key) if STAGING not in below)
            elif not last_name(key).startswith(b"."):
                info = self._store.open_object(key).info
                if is_plain(info.etag) and info.modified_ns >= self._began_ns:
                    files.append(key)
        return files

    async def _has(self, ino: int, path: str) -> bool:
        for name in map(last_name, path.split("/")):
            if self._cluster is None:
                attr = self._core.index.child(ino, name)
            else:
                attr = await self._cluster.catalog.lookup(ino, name)
            if attr is None:
                return False
            ino = attr.ino
        return True
