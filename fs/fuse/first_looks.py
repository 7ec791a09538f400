"""Lets a process wait for a pending recovery when it looks into a directory for the first time.

Invariants:
- A job that runs has looked into its directory before, so it never waits here again.
- The ranks of a job share one wait, also if the kernel lets them look only in turns, as for mkdir(2). A process that
  is younger than that wait does not share it: it may have replaced a job that has died since.
"""

from collections.abc import Awaitable, Callable

import trio

from fs.fuse.exits import age_s, process_of
from fs.fuse.pending_calls import PendingCalls
from fs.metadata.paths import ObjectKeys

MAX_REMEMBERED = 16_384
SHARED_S = 0.25  # an answer is shared for as long as it has taken, but no longer than this


class FirstLooks:
    """*wait* returns when no recovery is pending. It gets the key of a directory."""

    def __init__(
        self, calls: PendingCalls, paths: ObjectKeys, wait: Callable[[str], Awaitable[None]]
    ) -> None:
        self._calls = calls
        self._paths = paths
        self._wait = wait
        self._processes: dict[int, int] = {}  # by thread
        self._seen: dict[tuple[int, int], None] = {}  # process and directory
        self._waiting: dict[int, trio.Event] = {}
        # by directory: when its last wait began, and until when it is shared
        self._answered: dict[int, tuple[float, float]] = {}

    async def note(self, directory: int, request: int) -> None:
        """Notes that a request looks up a name in a directory (node id), or lists it."""
        thread = self._calls.pid_of(request)
        process = self._processes.get(thread) or (thread and process_of(thread))
        if not process:
            return  # it is in another PID namespace
        _remember(self._processes, thread, process)
        path = [
            directory
        ]  # with the directories above it in which the kernel may have looked by itself
        while (parent := self._calls.hot.skipped_parent(path[0], trio.current_time())) is not None:
            if parent in path:
                break  # they were moved into each other
            path.insert(0, parent)
        for each in path:
            if (process, each) not in self._seen and not self._shares_answer(process, each):
                await self._until_recovered(each)
            _remember(self._seen, (process, each), None)

    def must_look_again(self, request: int, *, may_be_stale: bool) -> bool:
        """Returns whether an open gets ESTALE. The kernel repeats it only once, so never two in a row do."""
        thread = self._calls.pid_of(request)
        return may_be_stale and thread != 0 and not self._calls.is_repeated(request)

    def _shares_answer(self, process: int, directory: int) -> bool:
        now_s = trio.current_time()
        began_s, until_s = self._answered.get(directory, (now_s, now_s))
        return now_s < until_s and age_s(process) > now_s - began_s

    async def _until_recovered(self, directory: int) -> None:
        while directory in self._waiting:
            before = self._answered.get(directory)
            await self._waiting[directory].wait()
            if self._answered.get(directory) is not before:
                return  # otherwise a signal or an error has ended that wait
        if (key := self._paths.prefix(directory)) is None:
            return
        self._waiting[directory], began_s = trio.Event(), trio.current_time()
        try:
            await self._wait(key)
            now_s = trio.current_time()
            _remember(self._answered, directory, (began_s, now_s + min(now_s - began_s, SHARED_S)))
        finally:
            self._waiting.pop(directory).set()


def _remember[K, V](table: dict[K, V], key: K, value: V) -> None:
    """Sets a value, and forgets the one that was set least recently if there are too many."""
    table.pop(key, None)
    table[key] = value
    if len(table) > MAX_REMEMBERED:
        del table[next(iter(table))]
