"""Checks and claims the object store of a new mount."""

import contextlib
import logging
import math
import stat
import time
from collections.abc import Callable

import trio

from fs.safety_times import LOOK_S
from fs.storage.base import (
    OWNER_BYTES,
    OWNER_KEY,
    ObjectStore,
    StoreError,
    StoreRefused,
    as_directory,
)
from fs.storage.local_ids import is_real_root, local_gid
from fs.storage.owner import OwnerUnknown, require_known_format
from fs.storage.ownership import OwnedStore, Ownership
from fs.storage.retry import until_answered
from fs.threads import run_in_thread
from fs.types import Attr
from mount.node.resources import Resources, StoreClaim

log = logging.getLogger("ckptfs.tier")

STATUS_TIMEOUT_S = 10.0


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


async def root_like_store(
    store: ObjectStore | None, root: Attr, configured: dict[str, int]
) -> dict[str, int]:
    """Returns the attributes for the mount's *root*, so that new files get the group that the store would give them."""
    directory, top = None if store is None else as_directory(store), None
    if directory is not None and "gid" not in configured:
        # without an answer, all files of a job would get another group than in the bare directory
        timeout_s = math.inf if directory.is_covered else STATUS_TIMEOUT_S
        with contextlib.suppress(StoreError), trio.move_on_after(timeout_s):
            top = await run_in_thread(directory.status, "", abandon_on_cancel=True)
    if top is None or (is_real_root() and not top.st_mode & stat.S_ISGID):
        return configured
    # who may write in root's mount is for its own settings to say
    mode = stat.S_IMODE(root.mode if is_real_root() else top.st_mode | stat.S_IRWXU)
    mode = configured.get("mode", mode) | top.st_mode & stat.S_ISGID
    return configured | {"mode": mode, "gid": local_gid(top.st_gid)}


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
