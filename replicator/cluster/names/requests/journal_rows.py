"""Adds the rows of a node's journal of writers (fs.writers.journal) to transactions that it sends anyway."""

from collections.abc import Awaitable, Callable

from fs.writers.journal import Journal
from replicator.cluster.etcd import Txn, TxnResult

WRITERS = b"journal/"  # the election follows all keys that begin with "writer"
MAX_OPERATIONS = 120  # etcd accepts 128 in a transaction


def rows_head(arena: int) -> bytes:
    return WRITERS + b"%05x/" % arena


async def send_with_rows(
    send: Callable[[Txn], Awaitable[TxnResult]], txn: Txn, journal: Journal, limit: int
) -> TxnResult:
    """Executes a transaction together with up to *limit* unsent rows. Raises EtcdError."""
    rows, head = journal.unsent(max(0, limit)), rows_head(journal.arena)
    for name, value in rows.values.items():
        if value is None:
            txn.delete(head + name.encode())
        else:
            txn.put(head + name.encode(), value)
    result = None
    try:
        return (result := await send(txn))
    finally:
        journal.settle(rows, has_arrived=result is not None and result.succeeded)
