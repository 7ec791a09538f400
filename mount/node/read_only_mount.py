"""The last stage of a mount that only reads an object store (--read-only).

Invariant: it never claims the store and changes nothing in it. The kernel refuses all changes of files with EROFS.
"""

from __future__ import annotations

import trio

from fs.integrity.verifier import StoredFiles
from fs.metadata.catalog import LocalCatalog
from fs.metadata.following_catalog import FollowingCatalog
from fs.posix.vfs import Vfs
from fs.threads import run_in_thread
from mount.control.handlers.keeper import KeeperCommands
from mount.control.handlers.read_only import ReadOnlyCommands
from mount.node.cache import Cache
from mount.node.core import Core
from mount.node.cycles import Cycles
from mount.node.kind import Opens
from mount.node.store import read_owner


class ReadOnlyMount:
    """A cache of an object store that another mount, or any other program, may write to."""

    def __init__(self, core: Core, cache: Cache, cycles: Cycles) -> None:
        resources = core.resources
        assert resources.store is not None
        self._store = resources.store
        self._fresh = resources.fresh
        self._cache = cache
        self.catalog = FollowingCatalog(
            LocalCatalog(core.index, resources.fault),
            core.objects,
            core.paths,
            self._store,
            cycles.on_name_removed.stand_in(),
            timeout_s=core.settings.read_timeout_s,
        )
        files = StoredFiles(core.index, core.open_files, core.objects, self._store)
        self.commands = ReadOnlyCommands(
            cycles.vfs.stand_in(), cache.manager, cache.scrubber, files
        )
        self.keeping = KeeperCommands(core.own_files, resources.policy, None, 0.0)
        self.states = self.commands

    def recover(self, vfs: Vfs, opens: Opens) -> None:
        self.catalog.begin(remounted=self._fresh)
        vfs.recover(opens, fresh_mount=self._fresh)

    async def start(self, nursery: trio.Nursery) -> None:
        await nursery.start(self._cache.manager.run)
        nursery.start_soon(self.catalog.run)
        nursery.start_soon(self._cache.scrubber.run)
        if not self._fresh:
            nursery.start_soon(
                lambda: run_in_thread(read_owner, self._store, abandon_on_cancel=True)
            )

    async def leave(self) -> None:
        pass
