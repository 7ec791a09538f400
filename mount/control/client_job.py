"""A command whose client is connected to the control socket."""

import logging
from collections.abc import Awaitable

import trio

from fs.metadata.database import Index
from mount.node.commands.job import Job, outcome_of
from mount.protocol import wire
from mount.protocol.answers import Answer, Notice, PerFileAnswer
from mount.protocol.client import CLIENT_S
from mount.protocol.errors import CommandError
from mount.protocol.permissions import hide_names

log = logging.getLogger("ckptfs.control")

TICK_S = 0.5


class ClientJob(Job):
    """A command from the control socket. Its client gets a progress report every `TICK_S`."""

    def __init__(self, index: Index, stream: trio.SocketStream) -> None:
        super().__init__()
        self._index = index
        self._stream = stream
        self._send_lock = trio.Lock()

    async def send(self, reply: Notice | Answer | CommandError) -> None:
        """Sends a reply without the names that the client may not see. Raises trio.TooSlowError if it does not read."""
        if not isinstance(reply, CommandError) and reply is not self._filtered:
            reply = hide_names(reply, self._index)
        async with self._send_lock:
            with trio.fail_after(CLIENT_S):
                await self._stream.send_all(wire.encode_reply(reply) + b"\n")

    async def run(self, command: Awaitable[Answer]) -> None:
        """Runs the command and sends its answer. If the client disconnects, the next report fails and cancels it."""
        done = trio.Event()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._report_progress, done)
            outcome = await outcome_of(command)
            done.set()  # cancelling could cut off a progress report in the middle of a line
        if isinstance(outcome, PerFileAnswer):
            outcome.results += self._results
        await self.send(outcome)

    async def _report_progress(self, done: trio.Event) -> None:
        while not done.is_set():
            with trio.move_on_after(TICK_S):
                await done.wait()
            if not done.is_set():
                await self.send(self._progress_or_heartbeat())

    def _progress_or_heartbeat(self) -> Notice:
        try:
            return self.progress()
        except Exception:  # a report must not stop the worker
            log.exception("cannot report the progress of a command")
            self.report(Notice)
            return Notice()
