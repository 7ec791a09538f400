"""Asks a bucket whether it shows an object.

Status 200 is no proof of an object. Amazon S3 orders the writes to a key by their start, and also answers 200 to a
write that another one has overtaken.
"""

from collections.abc import Iterable
from functools import partial

from fs.metadata.object_table import StoredObject
from fs.storage.base import ObjectStore, StoreError
from replicator.writeback.context import TransferContext
from replicator.writeback.transfer.proof import KnownObject, head_or_none

HEADS_PER_LISTING = 8  # HEAD requests that cost about as much as one listing
NOT_SHOWN = (
    "the store has accepted the object, but does not show it: "
    "check whether another program changes this key"
)


async def require_shown(transfer: TransferContext, key: str, known: KnownObject) -> None:
    """Sends a HEAD request for an object of the file *key*. Raises KeyRefused if the store does not show it."""
    head = partial(head_or_none, transfer.store, known.record.key)
    info = await transfer.caller.attempt(key, "asking for", head)
    if info is None or not known.matches(info):
        raise transfer.caller.postpone(key, "uploading", NOT_SHOWN)


def not_confirmed_by_listing(
    store: ObjectStore, objects: Iterable[StoredObject]
) -> list[StoredObject]:
    """Returns the objects that listings do not confirm. Makes no listings where HEAD requests are cheaper."""
    left = sorted(objects)
    unconfirmed: list[StoredObject] = []
    while len(left) >= HEADS_PER_LISTING and not store.limits.cheap_heads:
        try:
            page = store.list("", deep=True, after=left[0].key[:-1])
        except StoreError:
            break  # the HEAD requests will return the error
        listed = {each.key: each.etag for each in page.objects}
        last = max(listed, default="")
        after_page = [found for found in left if found.key > last]
        on_page = left[: len(left) - len(after_page)]
        wrong = [found for found in on_page if listed.get(found.key) != found.etag]
        unconfirmed += wrong
        left = after_page
        if len(on_page) - len(wrong) < HEADS_PER_LISTING:
            break  # too few of the objects are on one page
    return unconfirmed + left
