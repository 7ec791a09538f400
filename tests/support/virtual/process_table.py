"""The processes of a virtual node, in place of /proc. A pid is the number of a process in the journal of writers."""

import itertools

from fs.posix.fences import ProcessId
from fs.types import Op


class OpOfProcess(Op):
    """A request that names its caller, as the kernel does."""

    pid = 0

    @classmethod
    def of(cls, op: Op, pid: int) -> OpOfProcess:
        named = cls(*op)
        named.pid = pid
        return named


class ProcessTable:
    """Implements fs.posix.fences.Processes."""

    def __init__(self) -> None:
        self.now = itertools.count(1).__next__
        self.killed_in: set[int] = set()  # requests whose process has ended
        self._running: dict[int, tuple[ProcessId, int]] = {}

    def start(self, pid: int, parent: int) -> None:
        self._running[pid] = ProcessId(pid, self.now()), parent

    def end(self, pid: int) -> None:
        self._running.pop(pid, None)

    def find(self, pid: int) -> ProcessId | None:
        return self._running.get(pid, (None, 0))[0]

    def parent(self, pid: int) -> int:
        return self._running.get(pid, (None, 0))[1]

    def caller(self, op: Op) -> ProcessId | None:
        return self.find(getattr(op, "pid", 0))

    def process_of(self, writer) -> ProcessId | None:
        return self.find(writer.id[1])

    def running(self) -> list[ProcessId]:
        return [process for process, _ in self._running.values()]

    def open_files(self, pid: int, *, only_writable: bool) -> set[int]:
        return set()

    def abandoned(self) -> set[int]:
        return set(self.killed_in)

    def describe(self, pid: int) -> str:
        return f"python (pid {pid})"
