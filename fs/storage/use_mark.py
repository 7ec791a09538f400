"""The signs by which a store shows that a cluster has used it, apart from its owner record.

Invariants:
- Only the elected node writes the mark, and it stays when the cluster unmounts.
- A directory also has an extended attribute until the claim is released, which outlasts the deletion of all its files.
"""

import contextlib
import itertools
import os

import msgspec

from fs.storage.base import (
    HIDDEN,
    OWNER_BYTES,
    OWNER_KEY,
    ObjectArchived,
    ObjectMissing,
    ObjectStore,
    StoreRefused,
    as_directory,
)
from fs.storage.object_metadata import MAX_VERSION, parse_metadata
from fs.storage.owner import UNDECODABLE
from fs.storage.store_size import SMALL_NAMES, topmost_keys

MARK_KEY = f"{OWNER_KEY}-mark"
CLAIMED = "user.ckptfs.claimed"
SAMPLED_OBJECTS = 3
STAMP_NS = 50 * 10**6  # the kernel stamps a new entry and its directory one after the other


class UseMark(msgspec.Struct, frozen=True):
    """The cluster that has last changed a store. *position*: an index in the log of that *generation* of its etcd.

    A member's database whose log ends before the position lacks changes of the store.
    """

    cluster_id: str
    generation: int
    position: int


def read_mark(store: ObjectStore) -> UseMark | None:
    """Raises StoreError."""
    with contextlib.suppress(ObjectMissing, ObjectArchived, *UNDECODABLE):
        return msgspec.json.decode(store.read(MARK_KEY, OWNER_BYTES)[0], type=UseMark)
    return None


def write_mark(store: ObjectStore, mark: UseMark) -> None:
    """Raises StoreError."""
    store.put(MARK_KEY, msgspec.json.encode(mark), {})
    if root := _root_of(store):
        with contextlib.suppress(OSError):  # it is set, or the filesystem has no such attributes
            os.setxattr(root, CLAIMED, b"", os.XATTR_CREATE)


def note_release(store: ObjectStore) -> None:
    if root := _root_of(store):
        with contextlib.suppress(OSError):
            os.removexattr(root, CLAIMED)


def shows_cluster(store: ObjectStore, *, for_job: bool = False) -> bool:
    """Returns whether a cluster has marked the store, or has written its objects. Raises StoreError.

    *for_job*: the files in a directory do not count, because each job of several nodes leaves such files.
    """
    if read_mark(store) is not None:
        return True
    if (directory := as_directory(store)) is None:
        listed = sorted(store.list("", deep=True).objects, key=lambda one: one.modified_ns)
        keys = [one.key for one in listed]
    else:
        with contextlib.suppress(OSError):
            return os.getxattr(_root_of(store), CLAIMED) is not None
        keys = [] if for_job else topmost_keys(directory)[0]
    nested = tuple(key.partition(HIDDEN)[0] for key in keys if f"/{HIDDEN}/" in key)
    files = [key for key in keys if not (key.endswith("/") or key.startswith(nested))]
    for key in files[-SAMPLED_OBJECTS:]:
        with contextlib.suppress(ObjectMissing, StoreRefused):  # it may be another user's
            info = store.head(key)
            if (parse_metadata(info.meta, info.size).version or 0) >= MAX_VERSION:
                return True
    return False


def may_be_cleaned(store: ObjectStore) -> bool:
    """Returns whether the last change in the root of a directory store may be the deletion of its hidden folder."""
    with contextlib.suppress(OSError, ValueError), os.scandir(root := _root_of(store)) as entries:
        sample = itertools.islice(entries, SMALL_NAMES)
        newest_ns = max(entry.stat(follow_symlinks=False).st_ctime_ns for entry in sample)
        root_ns = os.stat(root).st_mtime_ns
        is_coarse = root_ns % 10**9 == 0  # Lustre has whole seconds
        return root_ns >= newest_ns if is_coarse else root_ns > newest_ns + STAMP_NS
    return False


def _root_of(store: ObjectStore) -> str:
    """Returns the path of a directory store; "" for a bucket."""
    return store.describe().removeprefix("file://") if as_directory(store) else ""
