"""Tells root at a new mount that users cannot continue the runs that other programs have put into the bucket.

Invariant: the cost does not depend on the size of the bucket. One listing and a few HEAD requests examine its top.
"""

import contextlib
import logging
import os
from collections.abc import Iterator

import trio

from fs.errors import CkptfsError
from fs.metadata.bucket_entries import has_recorded_owner, parse_page
from fs.storage.base import HIDDEN, ObjectStore, as_directory
from fs.threads import run_in_thread
from fs.types import ROOT_INO
from mount.node.node import Node
from replicator.writeback.transfer.proof import head_or_none

log = logging.getLogger("ckptfs.discovery")

EXAMINED_NAMES = 16
ANSWER_S = 5.0  # the mount is ready, and a slow store must not hide that


async def unowned_warnings(node: Node) -> list[str]:
    """Returns a warning if a name at the top belongs to root only because its object has no owner."""
    uploads, resources = node.uploads, node.core.resources
    if uploads is None or os.getuid() or resources.is_job or resources.settings.join:
        return []
    store = uploads.transfer.store
    if as_directory(store) is not None or not uploads.claim.was_reachable:
        return []
    names = _unowned_names(store)
    with trio.move_on_after(ANSWER_S), contextlib.suppress(CkptfsError):
        while name := await run_in_thread(next, names, b"", abandon_on_cancel=True):
            attr = await node.vfs.lookup(ROOT_INO, name)
            if attr is not None and attr.uid == 0:
                text = (
                    f"files that other programs have put into the bucket, such as {os.fsdecode(name)!r}, belong to "
                    "root, so no user can replace or delete them: run `chown -R USER` on each run, which copies "
                    "no data, or pass --owner USER to a new mount"
                )
                return [text]
    return []


async def log_unowned(node: Node) -> None:
    """Logs that warning, for a mount in the foreground."""
    for text in await unowned_warnings(node):
        log.warning("%s", text)


def _unowned_names(store: ObjectStore) -> Iterator[bytes]:
    """Yields those of the first names that have no recorded owner. Blocks. Raises StoreError."""
    entries, _ = parse_page("", store.list(""))
    for name, listed in entries[:EXAMINED_NAMES]:
        if name != HIDDEN.encode():
            info = head_or_none(store, listed.key)
            if info is None or not has_recorded_owner(info):
                yield name
