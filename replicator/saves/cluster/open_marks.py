"""Publishes which files this node has open for writing, so that no node takes their checkpoint for complete, and how
its writers have ended.

Invariants:
- open(2) does not wait for a mark. To other nodes, a mark that is late looks like an open that is late.
- A node sends one request, at most every POLL_S. A file that is closed sooner costs nothing.
- An ending follows the files of its writers. The keeper would otherwise recover a save without its torn file.
"""

from collections.abc import Callable, Sequence

import trio

from fs.checkpoints.records import Editor, OpenWriter, pack
from replicator.cluster.etcd import RETRY_S, Etcd, EtcdError, Txn, below
from replicator.cluster.membership import Membership
from replicator.cluster.names.requests.journal_rows import MAX_OPERATIONS, rows_head, send_with_rows
from replicator.saves.cluster.keys import EDITING, ENDED, WRITING, arena_key, value_of
from replicator.saves.local_site import OwnFiles

POLL_S = 0.05
MAX_MARKS, CHEAP_MARKS = 1000, 200
MAX_BACKLOG = 1000  # rows of the journal that wait for a transaction


class OpenMarks:
    """The marks of the files in *own*. With a new lease in *membership*, this node's keys may be gone.

    *is_settled*: whether etcd has what this node has changed alone, and what an earlier mount has left.
    """

    def __init__(
        self, etcd: Etcd, own: OwnFiles, membership: Membership, is_settled: Callable[[], bool]
    ) -> None:
        self._is_settled = is_settled
        self._etcd = etcd
        self._own = own
        self._membership = membership
        self._published: dict[bytes, tuple[Sequence[object], int]] = {}
        self._journal_lease = 0
        self._publishing = trio.Lock()

    @property
    def withholds_endings(self) -> bool:
        """Whether new endings wait until this node has settled. All marks wait with them."""
        published, _ = self._published.get(ENDED, ((), 0))
        return not self._is_settled() and self._own.endings != published

    async def run(self) -> None:
        before: set[OpenWriter] = set()
        while True:
            writers = set(self._own.writers())
            marks, before = sorted(writers & before)[:MAX_MARKS], writers
            try:
                if not self.withholds_endings:
                    await self._publish(marks)
            except EtcdError:
                await trio.sleep(RETRY_S)
            await trio.sleep(POLL_S * (1 + len(marks) // CHEAP_MARKS))

    async def leave(self) -> None:
        """Tells the keeper that the end of this node's lease is no death of its writers. Raises EtcdError."""
        self._own.note_leaving()
        await self.publish()

    async def publish(self) -> None:
        """Publishes the marks and endings now. Raises EtcdError."""
        await self._publish(self._own.writers()[:MAX_MARKS])

    async def _publish(self, marks: list[OpenWriter]) -> None:
        async with self._publishing:
            values: dict[bytes, Sequence[object]] = {WRITING: marks, ENDED: self._own.endings}
            values[EDITING] = self._own.editors()[:MAX_MARKS] if marks else []
            txn, lease = Txn(), self._membership.lease
            changed = {
                kind: (value, lease)
                for kind, value in values.items()
                if (value, lease) != self._published.get(kind)
            }
            for kind, (value, _) in changed.items():
                key = arena_key(kind, self._own.arena)
                txn = (
                    txn.put(key, pack(value), lease if kind == EDITING else 0)
                    if value
                    else txn.delete(key)
                )
                self._published.pop(kind, None)
            journal = self._own.journal
            if changed or journal.is_misleading or journal.backlog > MAX_BACKLOG:
                await self._send_backlog(lease)
                await send_with_rows(self._etcd.txn, txn, journal, MAX_OPERATIONS)
                self._published |= changed

    async def _send_backlog(self, lease: int) -> None:
        """Sends the rows of the journal that do not fit into one transaction. They must arrive before an ending."""
        journal, head = self._own.journal, rows_head(self._own.arena)
        if journal.has_gaps:
            kvs, _ = await self._etcd.get_range(*below(head))
            journal.remove_strays(kv.key.removeprefix(head).decode(errors="replace") for kv in kvs)
        if lease != self._journal_lease:
            self._journal_lease = lease
            journal.send_again()
        while journal.backlog > MAX_OPERATIONS:
            await send_with_rows(self._etcd.txn, Txn(), journal, MAX_OPERATIONS)

    async def read_editors(self) -> list[Editor]:
        """Returns the editors of other live nodes. Raises EtcdError."""
        kvs, _ = await self._etcd.get_range(*below(EDITING))
        editors = (editor for kv in kvs for editor in value_of(list[Editor], kv) or ())
        return [editor for editor in editors if editor.arena != self._own.arena]

    async def read(self) -> list[OpenWriter]:
        """Returns the files that are open for writing on all nodes, also on those that have just died.

        Raises EtcdError.
        """
        kvs, _ = await self._etcd.get_range(*below(WRITING))
        marks = (each for kv in kvs for each in value_of(list[OpenWriter], kv) or ())
        return [*(each for each in marks if each.arena != self._own.arena), *self._own.writers()]
