"""Checks and claims the object store of a new mount."""

from __future__ import annotations

import contextlib
import logging

from fs.storage.base import OWNER_BYTES, OWNER_KEY, ObjectStore, StoreError, StoreRefused
from fs.storage.ownership import OwnedStore, Ownership, require_known_format
from mount.node.resources import StoreClaim

log = logging.getLogger("ckptfs.tier")


def check_for_uploads(store: ObjectStore) -> bool:
    """Returns whether the store is reachable. Raises StoreRefused, as for wrong credentials."""
    try:
        store.check()
    except StoreRefused:
        raise
    except StoreError as error:
        log.warning("cannot reach the object store; trying again in the background: %s", error)
        return False
    return True


def check_for_reading(store: ObjectStore) -> None:
    """Raises CkptfsError if the store refuses requests, or has an unknown format."""
    try:
        store.check()
        require_known_format(store, read_owner(store))
    except StoreRefused:
        raise
    except StoreError as error:
        log.warning("cannot reach the object store; trying again when it is used: %s", error)


def read_owner(store: ObjectStore) -> bytes:
    """Returns the owner record, if it can be read. An S3 store learns from it how to correct its listings."""
    with contextlib.suppress(StoreError):
        return bytes(store.read(OWNER_KEY, OWNER_BYTES)[0])
    return b""


def claim_store(store: ObjectStore, ownership: Ownership, *, is_reachable: bool) -> StoreClaim:
    """Becomes the owner of the object store. Raises Owned if another mount or cluster owns it."""
    if is_reachable:  # otherwise claimed later, before the first upload
        with contextlib.suppress(StoreError):
            ownership.claim()
    return StoreClaim(ownership, OwnedStore(store, ownership), is_reachable)
