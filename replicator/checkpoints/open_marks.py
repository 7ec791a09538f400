"""Publishes which files this node has open for writing, so that no node takes their checkpoint for complete.

Invariants:
- open(2) does not wait for a mark. To other nodes, a mark that is late looks like an open that is late.
- A node writes one key, at most every POLL_S. A file that is closed sooner costs nothing.
"""

from __future__ import annotations

import trio

from fs.checkpoints.keeping.records import OpenWriter, pack
from fs.policy.keeping.local_site import OwnFiles
from replicator.checkpoints.keys import WRITING, arena_key, value_of
from replicator.etcd import RETRY_S, Etcd, EtcdError, Txn, below
from replicator.membership import Membership

POLL_S = 0.05
MAX_MARKS = 1000


class OpenMarks:
    """The marks of the files in *own*. With a new lease in *membership*, this node's key may be gone."""

    def __init__(self, etcd: Etcd, own: OwnFiles, membership: Membership) -> None:
        self._etcd = etcd
        self._own = own
        self._membership = membership

    async def run(self) -> None:
        key = arena_key(WRITING, self._own.arena)
        published: object = None
        before: set[OpenWriter] = set()
        while True:
            writers = set(self._own.writers())
            marks, before = sorted(writers & before)[:MAX_MARKS], writers
            if (marks, self._membership.lease) != published:
                try:
                    published = marks, self._membership.lease
                    await self._etcd.txn(
                        Txn().put(key, pack(marks)) if marks else Txn().delete(key)
                    )
                except EtcdError:
                    published = None
                    await trio.sleep(RETRY_S)
            await trio.sleep(POLL_S)

    async def read(self) -> list[OpenWriter]:
        """Returns the files that are open for writing on all nodes, also on those that have just died.

        Raises EtcdError.
        """
        kvs, _ = await self._etcd.get_range(*below(WRITING))
        marks = (each for kv in kvs for each in value_of(list[OpenWriter], kv) or ())
        return [*(each for each in marks if each.arena != self._own.arena), *self._own.writers()]
