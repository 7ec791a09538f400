"""The interface of the last stage of a worker, and its simplest form: a mount with files only in RAM."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable
from typing import Protocol

import trio

from fs.metadata.catalog import Catalog, LocalCatalog
from fs.posix.vfs import Vfs
from fs.posix.xattrs import FileStates
from mount.control.handlers.keeper import KeeperCommands
from mount.control.interfaces import CommandHandlers
from mount.node.core import Core

log = logging.getLogger("ckptfs.keeper")

PROGRESS_S = 2.0

Opens = Iterable[tuple[int, int]]  # file handles that the kernel still has, and how often


class MountKind(Protocol):
    """The parts and tasks that differ between kinds of mounts."""

    @property
    def catalog(self) -> Catalog: ...

    @property
    def commands(self) -> CommandHandlers: ...

    @property
    def keeping(self) -> KeeperCommands: ...

    @property
    def states(self) -> FileStates | None: ...

    def recover(self, vfs: Vfs, opens: Opens) -> None:
        """Takes over the open files of a dead worker. After a new mount, checks all backing files."""

    async def start(self, nursery: trio.Nursery) -> None:
        """Starts background tasks. Raises CkptfsError if the mount cannot serve."""

    async def leave(self) -> None:
        """Leaves the cluster and releases the object store."""


class LocalMount:
    """A mount whose files are only in this node's RAM."""

    def __init__(self, core: Core) -> None:
        self._fresh = core.resources.fresh
        self.catalog = LocalCatalog(core.index, core.resources.fault)
        self.commands = CommandHandlers()
        self.keeping = KeeperCommands(core.own_files, core.resources.policy, None, 0.0)
        self.states = None

    def recover(self, vfs: Vfs, opens: Opens) -> None:
        vfs.recover(opens, fresh_mount=self._fresh)

    async def start(self, nursery: trio.Nursery) -> None:
        pass

    async def leave(self) -> None:
        pass


async def until_recovered(keeping: KeeperCommands, on_progress: Callable[[], None]) -> None:
    """Delays a new mount while a recovery is pending, so that a job that starts next finds a whole checkpoint."""

    async def report_progress() -> None:
        on_progress()
        await trio.sleep(PROGRESS_S)
        log.info(
            "the mount waits for the recovery of checkpoints, so that jobs find whole ones; "
            "if a node is frozen, this takes up to three times lease_s (docs/recovery.md)"
        )
        while True:
            on_progress()
            await trio.sleep(PROGRESS_S)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(report_progress)
        await keeping.until_recovered(grace_s=keeping.grace_s)
        nursery.cancel_scope.cancel()
