"""Ends the right of a node to a log (names.rights.log_rights), for a call that needs the log's last lines.

Invariants:
- The mark in the log's record decides whether a node has the right. The keys of the directories above only lead to it.
- Only the holder removes the mark, unless its lease has ended. Time alone ends no right.
- Everything passes through etcd, so the two nodes need not reach each other.
"""

import errno
import logging
import math
import os
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import NamedTuple

import msgspec
import trio

from fs.errors import FsError
from fs.threads import for_each
from fs.types import ROOT_NUMBER, InodeNumber
from replicator.cluster.etcd import Kv, Txn, TxnResult, below
from replicator.cluster.membership import Membership
from replicator.cluster.names.model.records import (
    Record,
    decode,
    encode,
    name_key,
    number_of,
    place_of,
    replace,
    right_key,
    where_key,
)
from replicator.cluster.names.model.version_origins import RIGHT_BIT
from replicator.cluster.schema import recall_key

log = logging.getLogger("ckptfs.cluster")

POLL_S, MAX_POLL_S = 0.005, 0.2
ASK_AGAIN_S = 1.0
LOGS_AT_ONCE = 16


class Marked(NamedTuple):
    """A log whose record has the mark of a right: its key in etcd, the record, and the revision of that."""

    key: bytes
    record: Record
    revision: int


class HolderIsSilent(FsError):
    """A node that has its lease has not given up a right in time."""


class Recalls:
    """Sends its requests with *send*. *may_wait* gets the seconds that a call has waited, and says whether it goes on.

    The methods raise EtcdError, and HolderIsSilent after such a wait. *since_s*: when the call began.
    A holder takes no new right for twice the time since then, so that the call gets its turn.
    """

    def __init__(
        self,
        send: Callable[[Txn], Awaitable[TxnResult]],
        membership: Membership,
        may_wait: Callable[[float], bool],
    ) -> None:
        self._send = send
        self._membership = membership
        self._may_wait = may_wait

    async def recall(self, logs: Iterable[InodeNumber], since_s: float = math.inf) -> None:
        """Returns when etcd has all lines that were closed before, and each log has been without a right."""
        await for_each(logs, partial(self._recall, since_s=since_s), LOGS_AT_ONCE)

    async def recall_below(self, directory: InodeNumber, since_s: float = math.inf) -> None:
        """Recalls the rights to all logs at any depth below a directory."""

        async def recall(kv: Kv) -> None:
            await self._recall(InodeNumber(number_of(kv.key)), since_s)
            # a key can outlive its mark
            await self._send(Txn().require_revision(kv.key, kv.revision).delete(kv.key))

        await for_each(await self._get(*below(right_key(directory))), recall, LOGS_AT_ONCE)

    async def _recall(self, ino: InodeNumber, since_s: float) -> None:
        began_s = due_s = trio.current_time()
        while (marked := await self.find_mark(ino)) is not None:
            name = os.fsdecode(place_of(marked.key)[1])
            if (holder := await self._live_node(marked.record.right_holder)) is None:
                if await self.remove_mark(marked):
                    log.warning("%s may lack the last second before its node was lost", name)
                    await self.remove_keys(ino)
                continue
            if (now_s := trio.current_time()) >= due_s:
                if not self._may_wait(now_s - began_s):
                    log.error("node %s does not publish the last lines of %s: EIO", holder, name)
                    raise HolderIsSilent(errno.EIO)
                rest_s = 2 * (now_s - min(since_s, began_s))
                await self._send(Txn().put(recall_key(holder), encode((ino, rest_s))))
                due_s = now_s + ASK_AGAIN_S
            await trio.sleep(min(MAX_POLL_S, POLL_S + (now_s - began_s) / 4))

    async def _live_node(self, arena: int) -> str | None:
        if arena not in self._membership.arenas:
            await self._membership.read()  # it may have joined a moment ago
        return self._membership.arenas.get(arena)

    async def _get(self, key: bytes, end: bytes | None = None) -> list[Kv]:
        return (await self._send(Txn().get(key, end))).found[0]

    async def find_mark(self, ino: InodeNumber) -> Marked | None:
        """Reads the record of a log from etcd. None: it has no mark. A marked log keeps its only name."""
        for where in await self._get(where_key(ino)):
            place = decode(where.key, where.value or b"")[0]
            for key, value, revision in await self._get(name_key(place)):
                record = decode(key, value or b"")
                if record.ino == ino and record.right_holder:
                    return Marked(key, record, revision)
        return None

    async def remove_mark(self, marked: Marked, directories: Iterable[InodeNumber] = ()) -> bool:
        """Removes a mark, and its keys in *directories*. Returns False if the record has changed since it was read."""
        key, record, revision = marked
        txn = Txn().require_revision(key, revision)
        txn.put(key, encode(replace(record, rdev=record.rdev & ~RIGHT_BIT)))
        for directory in directories:
            txn.delete(right_key(directory, record.ino))
        return (await self._send(txn)).succeeded

    async def remove_keys(self, ino: InodeNumber) -> None:
        """Removes the keys that a mark has left behind. The root's key lists their directories."""
        for key, value, revision in await self._get(right_key(ROOT_NUMBER, ino)):
            if await self.find_mark(ino) is None:
                txn = Txn().require_revision(key, revision)
                for directory in msgspec.msgpack.decode(value or b""):
                    txn.delete(right_key(directory, ino))
                await self._send(txn)
