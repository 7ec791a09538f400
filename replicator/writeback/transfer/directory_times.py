"""Gives the directories of a directory store the modification times that they have in the mount.

Jobs find their newest checkpoint with `ls -t`, and uploads are neither as early as the saves nor in their order.
"""

import logging

from fs.storage.base import StoreError, as_directory
from fs.storage.nested_stores import prefixes_above
from fs.threads import run_in_thread
from replicator.writeback.context import TransferContext

log = logging.getLogger("ckptfs.upload")


async def copy_times(transfer: TransferContext, key: str) -> None:
    """Sets the times of the directories at and above a key. A failure delays no upload."""
    store = as_directory(transfer.store)
    if store is None:
        return
    times_ns = {}
    for prefix in prefixes_above(key):
        attr = transfer.paths.find(prefix)
        if attr is not None and not attr.is_provisional:
            times_ns[prefix] = attr.mtime_ns
    try:
        if times_ns:
            await run_in_thread(store.set_times, key, times_ns, abandon_on_cancel=True)
    except StoreError as error:
        log.warning("%s", error)
