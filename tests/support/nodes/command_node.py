"""A node with an object store and a control socket for `ckptfs` commands, without a mount."""

import socket
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import trio

from fs.policy.series import UploadAction, UploadDecision
from fs.storage.base import ObjectStore
from mount.control.server import ControlServer
from mount.protocol import client
from mount.protocol.answers import Answer, Notice
from replicator.writeback.planning.differences import Difference
from replicator.writeback.planning.scheduler import Schedule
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


class CommandNode(DurableNode):
    """A node that executes commands from `socket_path` inside of `serving`."""

    make_schedule = Holding
    schedule: Holding

    def __init__(self, directory: Path, store: ObjectStore, *, verifier: object = None) -> None:
        super().__init__(directory, store)
        if verifier is not None:
            self.parts.verifier = verifier
        self.control = ControlServer(self.parts)
        self.socket_path = directory / "s"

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
