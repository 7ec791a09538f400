"""Decides which processes may go on when this node has a new lease (fs.posix.fences)."""

import time
from collections.abc import Callable

from fs.posix.fences import Fence, ProcessId
from fs.posix.locks import FileLocks
from fs.safety_times import CLOCK_SKEW_S
from fs.types import InodeNumber
from fs.writers.journal import Journal
from fs.writers.known import KnownWriters
from fs.writers.rivals import find_takeover
from fs.writers.writes import Writer
from mount.node.cluster.names import ClusterNames
from mount.node.kernel import Kernel
from replicator.saves.cluster.writer_records import WriterRecords


class Fencing:
    """Finds the lost *locks*, and the processes in *journal* whose job has a successor."""

    def __init__(
        self, names: ClusterNames, journal: Journal, kernel: Kernel, locks: Callable[[], FileLocks]
    ) -> None:
        self._fences = names.fences
        self._membership = names.membership
        self._etcd = names.metadata.etcd
        self._journal = journal
        self._kernel = kernel
        self._locks = locks

    def stop_writers(self, number: InodeNumber) -> None:
        self._locks().contents.fence(number)

    async def judge(self, seen_ns: int | None) -> None:
        """*seen_ns*: the last sign of life under an earlier lease; None in a new worker. Raises EtcdError, FsError."""
        await self._locks().check()
        if seen_ns is not None:
            self._fences.refuse_abandoned()
            if time.time_ns() - seen_ns < self._membership.lease_s * 1e9:
                return  # etcd has revoked the lease by mistake, perhaps those of all nodes
        await self._fence_replaced(seen_ns or time.time_ns(), seen_ns or 0)

    async def _fence_replaced(self, seen_ns: int, away_ns: int) -> None:
        if not any(self._process_of(writer, seen_ns) for writer in self._journal.writers()):
            return
        known = KnownWriters()
        await WriterRecords(self._etcd, known).load()
        arenas = known.arenas() - {self._journal.arena}
        others = [writer for arena in sorted(arenas) for writer in known.of_arena(arena)]
        # a job that has started and resumed while this node was there has not replaced it
        since_ns = away_ns - CLOCK_SKEW_S * 1e9
        others = [
            one
            for one in others
            if max([one.born_ns, *(read.ended_ns for read in one.reads)]) > since_ns
        ]
        local = self._journal.writers()
        for writer in local:
            process = self._process_of(writer, seen_ns)
            if process and (found := find_takeover(writer, local, others, seen_ns)):
                node = self._membership.arenas.get(found.rival.id[0], "that has left")
                reason = (
                    f"process {found.rival.pid} on node {node} has taken over its saves "
                    f"({found.key}); end the old job"
                )
                fence = Fence({process}, writer.uid, reason, names=found.names, seen_ns=seen_ns)
                self._fences.add(fence)

    def _process_of(self, writer: Writer, seen_ns: int) -> ProcessId | None:
        """Returns a process that can still change something, and is not fenced yet."""
        process = self._kernel.process_of(writer)
        if process is None and writer.ended_ns > seen_ns:
            return ProcessId(writer.pid)  # the closes of its files are waiting
        return None if process is None or self._fences.has(process) else process
