"""Tells a small directory store, which a job can read whole at little cost, from a large one."""

from collections import deque

from fs.storage.base import ObjectStore, PlainDirectory, StoreRefused, as_directory

SMALL_NAMES, SMALL_DIRECTORIES = 200, 32


def topmost_keys(store: PlainDirectory) -> tuple[list[str], bool]:
    """Returns the keys of the upper directories, and whether the store has no others. Blocks. Raises StoreError."""
    keys: list[str] = []
    waiting, is_complete = deque([""]), True
    for _ in range(SMALL_DIRECTORIES):
        try:
            entries = store.readable_keys_in(waiting.popleft(), SMALL_NAMES + 1 - len(keys))
        except StoreRefused:
            entries, is_complete = [], False
        keys += entries
        waiting += (key for key in entries if key.endswith("/"))
        if not waiting or len(keys) > SMALL_NAMES:
            break
    return keys, is_complete and not waiting and len(keys) <= SMALL_NAMES


def is_large_directory(store: ObjectStore) -> bool:
    """Returns whether a store is a directory with many names. Blocks. Raises StoreError."""
    directory = as_directory(store)
    return directory is not None and not topmost_keys(directory)[1]
