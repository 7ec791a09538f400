"""A running command: its progress, its results and its errors."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from typing import TypeVar

import trio

from fs.errors import CkptfsError, FsError
from fs.metadata.database import Index
from mount.protocol import wire
from mount.protocol.answers import Answer, FileResult, Notice, PerFileAnswer, ResultBatch
from mount.protocol.client import CLIENT_S
from mount.protocol.errors import CommandError
from mount.protocol.permissions import hide_names
from mount.protocol.requests import AnswerT

log = logging.getLogger("ckptfs.control")

TICK_S = 0.5
BATCH = 100  # results in one notice
DISCONNECTED = (trio.TooSlowError, trio.BrokenResourceError, trio.ClosedResourceError)

_Result = TypeVar("_Result")


class Job:
    """A running command without a client on this node, such as one that another node has forwarded."""

    def __init__(self) -> None:
        self._progress: Callable[[], Notice] = Notice
        self._results: list[FileResult] = []
        self._filtered: Answer | None = None

    def report(self, progress: Callable[[], Notice]) -> None:
        """Sends the client the results of *progress* from now on."""
        self._progress = progress

    def progress(self) -> Notice:
        """Returns the command's progress."""
        return self._progress()

    def pass_on(self, answer: AnswerT) -> AnswerT:
        """Marks an answer whose names are hidden already. This node may not know the directories that it names."""
        self._filtered = answer
        return answer

    async def send(self, reply: Notice) -> None:
        """Sends a notice to the client, if there is one."""

    async def add(self, result: FileResult) -> None:
        """Reports the result for one file. Results are sent in batches."""
        self._results.append(result)
        if len(self._results) >= BATCH:
            results, self._results = self._results, []
            await self.send(ResultBatch(results))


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


def text_of(error: FsError | CkptfsError) -> str:
    """Returns the message of an error, without the number of an errno."""
    return str(getattr(error, "strerror", None) or error)


async def outcome_of(command: Awaitable[_Result]) -> _Result | CommandError:
    """Runs a command, and returns its result or its error."""
    try:
        return await command
    except DISCONNECTED:
        raise
    except CommandError as error:
        return error
    except (FsError, CkptfsError) as error:
        return CommandError(text_of(error))
    except Exception as error:
        if isinstance(error, ExceptionGroup) and error.split(DISCONNECTED)[1] is None:
            raise
        log.exception("control command failed")
        return CommandError(f"bug in ckptfs: {type(error).__name__}: {error}; see the mount's log")
