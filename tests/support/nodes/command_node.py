"""A node with an object store and a control socket for `ckptfs` commands, without a mount."""

from __future__ import annotations

import socket
from collections.abc import AsyncIterator, Callable, Collection, Iterable
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace

import trio

from fs.cache.manager import CacheManager
from fs.cache.options import CacheOptions, CacheOwner
from fs.fuse.request_stats import RequestStats
from fs.integrity.object_check import CheckResult
from fs.metadata.object_table import StoredObject
from fs.policy.keeping.local_site import OwnFiles
from fs.policy.rules import Policy
from fs.policy.series import UploadAction, UploadDecision
from fs.storage.base import ObjectStore
from fs.upload.differences import Difference
from fs.upload.scheduler import Schedule
from mount.control.handlers.keeper import KeeperCommands
from mount.control.handlers.uploads import UploadCommands
from mount.control.interfaces import CommandHandlers
from mount.control.protocol import client
from mount.control.protocol.answers import Answer, Notice
from mount.control.server import ControlServer
from mount.monitoring.access_log import AccessLog
from tests.mount.control.lib import request_of
from tests.support.nodes.durable_node import DurableNode


class Holding(Schedule):
    """Rules controlled by the test: held files are not uploaded until a drain or a request for them."""

    holds: Callable[[Difference], bool] = staticmethod(lambda found: False)

    def decide(self, found: Difference, now_ns: int) -> UploadDecision:
        decision = super().decide(found, now_ns)
        is_free = found.forced or self.draining or decision.action is not UploadAction.UPLOAD
        if is_free or not self.holds(found):
            return decision
        return UploadDecision(UploadAction.HOLD, "the test holds it")


class TrustingCheck:
    """Replaces the object check and the ownership. It finds no missing objects and has no warnings."""

    async def check(self, objects: Collection[StoredObject]) -> CheckResult:
        return CheckResult(set(), {})

    def lost(self, keys: Iterable[str]) -> list[str]:
        return []

    def warnings(self, *, with_name: bool = False) -> list[str]:
        return []


class CommandNode(DurableNode, CacheOwner):
    """A node that executes commands from `socket_path` inside of `serving`."""

    make_schedule = Holding
    schedule: Holding

    def __init__(self, directory: Path, store: ObjectStore, *, verifier: object = None) -> None:
        super().__init__(directory, store)
        self.cache = CacheManager(
            self.index,
            self.transfer.open_files,
            self.objects,
            self.paths,
            store,
            self,
            CacheOptions(),
        )
        self.vfs._cache = self.cache
        self.commands = UploadCommands(
            vfs=self.vfs,
            cache=self.cache,
            scrubber=SimpleNamespace(status=dict),
            durability=self.durable,
            object_check=TrustingCheck(),
            ownership=TrustingCheck(),
            verifier=verifier,
            drain_s=60.0,
            restore=None,
        )
        self.control = self.server_of(self.commands)
        self.socket_path = directory / "s"

    def server_of(self, handlers: CommandHandlers) -> ControlServer:
        own = OwnFiles(self.index, self.vfs.open_files, self.paths, 0)
        keeping = KeeperCommands(own, Policy([]), None, 0.0)
        access_log = AccessLog(self.vfs, RequestStats())
        return ControlServer(self.vfs, handlers, keeping=keeping, access_log=access_log)

    def is_clean(self, ino: int) -> bool:
        return self.differences.is_clean(ino)

    @asynccontextmanager
    async def serving(self) -> AsyncIterator[None]:
        """Runs uploads, downloads and the control socket until the block ends."""
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as listener:
            listener.bind(str(self.socket_path))
            listener.listen(16)
            listener.setblocking(False)
            async with trio.open_nursery() as nursery:
                await nursery.start(self.cache.run)
                nursery.start_soon(self.publisher.run)
                nursery.start_soon(self.control.serve, listener)
                yield
                nursery.cancel_scope.cancel()
        self.socket_path.unlink()
        self.close()

    async def ask(
        self,
        command: str,
        path: str = "",
        on_notice: Callable[[Notice], None] | None = None,
        **fields: object,
    ) -> Answer:
        """Sends a command, and returns its answer."""
        request = request_of(command, path.encode(), **fields)
        return await trio.to_thread.run_sync(
            lambda: client.ask(self.socket_path, request, on_notice=on_notice),
            abandon_on_cancel=True,
        )
