"""Keeps the piece tables in the object store in step with their objects (fs.storage.piece_tables).

Invariants:
- A table changes after its object, while the key is still marked as unsure. After a crash, settling the key repeats it.
- The node that sends a file to a free key stores its table beforehand. The table is deleted if that upload is aborted.
- A table only makes short reads cheaper. If the store refuses it, the object still counts as uploaded.
"""

import logging

from fs.metadata.object_table import StoredObject
from fs.storage.base import StoreRefused
from fs.storage.checksums import Digests, table_bytes_for
from fs.storage.piece_tables import read_table, table_key
from replicator.writeback.context import TransferContext

log = logging.getLogger("ckptfs.upload")


async def update_table(
    transfer: TransferContext, key: str, found: StoredObject | None, digests: Digests | None
) -> None:
    """Writes or deletes the table of *key*, which now has the object *found*. Call it before *found* is recorded.

    A table that this node does not know is taken from another object with the same contents.
    """
    objects, store = transfer.objects, transfer.store
    before = objects.get(key)
    had_table = before is not None and table_bytes_for(before.size) > 0
    if found is None or digests is None or not table_bytes_for(found.size):
        if not had_table:
            return
        known, sources = b"", []
    else:
        sources = [each.key for each in objects.of(found.ino) if each.version == found.version]
        known = objects.piece_table(digests)

    def update() -> None:
        table = known
        for source in sources:
            assert digests is not None
            table = table or read_table(store, source, digests)
        try:
            if table:
                store.put(table_key(key), table, {})
            elif had_table:
                store.delete(table_key(key))
        except StoreRefused as error:
            log.warning("cannot update the piece table of %s: %s", key, error)

    await transfer.caller.call(key, "updating the piece table of", update)
