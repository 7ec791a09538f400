"""Simulated nodes that make all requests of real ones to etcd. Only their watches have connections of their own.

The product's code makes those for names, the record of writers, open files and the witness. The loops that wait for
the time are imitated, because one process cannot run those of all nodes.
"""

import itertools
import os
import random

import msgspec
import trio

from fs.safety_times import RENEWALS_PER_LEASE
from fs.types import FH_INO_MASK
from fs.writers.recording import RecordingVfs
from mount.config.settings import Settings
from replicator.cluster.etcd import Txn
from replicator.cluster.etcd_space import CHECK_INTERVAL_S
from replicator.cluster.membership import has_turn
from replicator.cluster.schema import encode, node_key
from tests.benchmarks.thousand_nodes.nodes import SimulatedCluster, SimulatedNode
from tests.support.nodes.offline_nodes import OP

RENEWAL_S = Settings().lease_s / RENEWALS_PER_LEASE


class SavingNode(SimulatedNode):
    """A node with one process that saves."""

    directory_cache_s = Settings().directory_cache_s

    def __init__(self, cluster: SimulatedCluster, number: int) -> None:
        super().__init__(cluster, number)
        self._writer = self._used_bytes = 0

    async def _stay_alive(self) -> None:
        await trio.sleep(random.uniform(0, CHECK_INTERVAL_S))
        before_s = trio.current_time()
        for renewal in itertools.count():
            now_s = trio.current_time()
            assert await self._cluster.leases.keep_alive(self._lease), f"{self.name} has no lease"
            is_turn = has_turn(self.name, len(self._cluster.nodes), before_s, now_s)
            if is_turn and self.record.used_bytes != self._used_bytes:
                self.record = msgspec.structs.replace(self.record, used_bytes=self._used_bytes)
                await self.etcd.txn(
                    Txn().put(node_key(self.name), encode(self.record), self._lease)
                )
            if renewal % round(CHECK_INTERVAL_S / RENEWAL_S) == 0:
                await self._cluster.leases.status()
            await self.parts.cluster.restorer.renew_witness()
            before_s = now_s
            await trio.sleep_until(now_s + RENEWAL_S)

    @property
    def _process(self) -> RecordingVfs:
        core, journal = self.parts.core, self.parts.core.own_files.journal
        self._writer = self._writer or journal.begin(4711, "python", journal.now_ns(), 0, 0)
        entries = core.own_files.entries
        return RecordingVfs(self.vfs, self.vfs.open, core.paths, entries, lambda op: self._writer)

    async def save_files(self, directory: str, count: int) -> None:
        """Opens all files, and then writes and closes them."""
        self._place_replica()
        marks, handles = self.parts.cluster.replicas.marks, []
        for number in range(count):
            place = await self.place(file_path(directory, self.number, number))
            assert await self.vfs.lookup(*place) is None
            flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC
            handles.append((await self._process.create(*place, 0o644, flags, OP))[0])
        await marks.publish()
        for fh in handles:
            with self.arena.opened(fh & FH_INO_MASK, os.O_WRONLY) as fd:
                os.ftruncate(fd, self._cluster.file_bytes)
            self.parts.core.own_files.entries.note_close(fh & FH_INO_MASK, is_by_death=False)
            await self.close_file(fh)
        await marks.publish()
        self._used_bytes += count * self._cluster.file_bytes

    async def delete_files(self, directory: str, count: int) -> None:
        for number in range(count):
            place = await self.place(file_path(directory, self.number, number))
            assert await self.vfs.lookup(*place) is not None
            await self._process.unlink(*place, OP)


def file_path(directory: str, node: int, number: int) -> str:
    return f"{directory}/rank_{node}_{number}.pt"
