"""A running command: its progress, its results and its errors."""

import logging
from collections.abc import Awaitable, Callable, Sequence

import trio

from fs.errors import CkptfsError, FsError
from fs.threads import for_each
from mount.protocol.answers import Answer, FileResult, Notice, ResultBatch
from mount.protocol.errors import CommandError

log = logging.getLogger("ckptfs.control")

BATCH = 100  # results in one notice
PARALLEL_FILES, PARALLEL_SMALL_FILES, SMALL_BYTES = 4, 32, 1 << 20
DISCONNECTED = (trio.TooSlowError, trio.BrokenResourceError, trio.ClosedResourceError)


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

    def pass_on[AnswerT: Answer](self, answer: AnswerT) -> AnswerT:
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


async def in_parallel[File](
    files: Sequence[File], work: Callable[[File], Awaitable[None]], size_of: Callable[[File], int]
) -> None:
    """Calls *work* for each file. The time of a small one is that of its round trips, so more of them run at once."""
    for is_small, at_once in ((True, PARALLEL_SMALL_FILES), (False, PARALLEL_FILES)):
        chosen = (file for file in files if (size_of(file) <= SMALL_BYTES) == is_small)
        await for_each(chosen, work, at_once)


def text_of(error: FsError | CkptfsError) -> str:
    """Returns the message of an error, without the number of an errno."""
    return str(getattr(error, "strerror", None) or error)


async def outcome_of[Result](command: Awaitable[Result]) -> Result | CommandError:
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
