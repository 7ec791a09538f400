"""Checks and claims the object store of a new mount."""

import contextlib
import logging
import time
from collections.abc import Callable

from fs.safety_times import LOOK_S
from fs.storage.base import (
    OWNER_BYTES,
    OWNER_KEY,
    ObjectStore,
    StoreError,
    StoreRefused,
)
from fs.storage.intents import finish_intents, read_intents
from fs.storage.owner import OwnerUnknown, require_known_format
from fs.storage.ownership import OwnedStore, Ownership
from fs.storage.retry import until_answered
from mount.node.resources import Resources, StoreClaim

log = logging.getLogger("ckptfs.tier")


def check_for_uploads(resources: Resources, store: ObjectStore) -> bool:
    """Returns whether the store is reachable. Raises StoreRefused, as for wrong credentials."""
    try:
        resources.ask_store(store.check)
    except StoreRefused:
        raise
    except StoreError as error:
        log.warning("cannot reach the store; trying again in the background: %s", error)
        return False
    return True


def check_for_reading(resources: Resources, store: ObjectStore) -> None:
    """Raises CkptfsError if the store refuses requests, or has an unknown format."""
    try:
        until_answered(store.check, 0, resources.on_progress)
        require_known_format(store, read_owner(store))
    except StoreRefused:
        raise
    except StoreError as error:
        log.warning("cannot reach the store; trying again when it is used: %s", error)


def read_owner(store: ObjectStore) -> bytes:
    """Returns the owner record, if it can be read. An S3 store learns from it how to correct its listings."""
    with contextlib.suppress(StoreError):
        return bytes(store.read(OWNER_KEY, OWNER_BYTES)[0])
    return b""


def claim_store(
    resources: Resources, store: ObjectStore, ownership: Ownership, *, is_reachable: bool
) -> StoreClaim:
    """Becomes the owner of the object store, and waits for a silent one. Raises Owned if another one lives."""
    reason = ""
    while is_reachable:  # otherwise claimed later, before the first upload
        try:
            with contextlib.suppress(StoreError):
                resources.ask_store(ownership.claim)
            break
        except OwnerUnknown as error:
            if str(error) != reason:
                log.warning("%s", reason := str(error))
        resources.on_progress()
        time.sleep(LOOK_S / 2)
    return StoreClaim(ownership, OwnedStore(store, ownership), is_reachable)


def repeat_as_owner(resources: Resources, ownership: Ownership, work: Callable[[], None]) -> None:
    """Implements fs.storage.intents.Repeat. A claim runs out during a pause, and no task renews it yet."""

    def claim_and_work() -> None:
        try:
            ownership.require()
        except StoreError:
            if resources.is_job:
                ownership.claim()
        work()

    resources.ask_store(claim_and_work)


def finish_late(claim: StoreClaim) -> None:
    """Finishes the last owner's upload in a store that has not answered at the start. Blocks. Raises StoreError."""
    if not read_intents(claim.store):
        return
    try:
        claim.ownership.require()
    except StoreRefused as error:  # its owner finishes it, and the caller asks again
        raise StoreError(str(error)) from None
    claim.ownership.inherited += finish_intents(claim.store, lambda: None)
