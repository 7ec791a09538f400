"""Finds the owner records of other mounts on prefixes below a store.

Invariant: the search is bounded, because a bucket may have millions of directories. It says whether it saw them all.
"""

import time
from collections import deque
from typing import NamedTuple

from fs.storage.base import HIDDEN, OWNER_KEY, ObjectStore, StoreRefused, as_directory
from fs.storage.store_size import topmost_keys

MAX_LISTINGS = 200
SEARCH_S = 1.0


class NestedPrefixes(NamedTuple):
    """Prefixes (ending in "/") that a mount has used as its store."""

    prefixes: set[str]
    is_complete: bool


def find_nested(store: ObjectStore) -> NestedPrefixes:
    """Searches a store, the upper directories first. Blocks. Raises StoreError."""
    prefixes: set[str] = set()
    if (directory := as_directory(store)) is not None and directory.is_covered:
        topmost, is_complete = topmost_keys(directory)  # each start of a job waits for this
        hidden = (key for key in topmost if key.endswith(f"/{HIDDEN}/"))
        return NestedPrefixes({key.removesuffix(f"{HIDDEN}/") for key in hidden}, is_complete)
    if not store.limits.cheap_heads:
        page = store.list("", deep=True)
        keys = (listed.key for listed in page.objects)
        prefixes = {key.removesuffix(OWNER_KEY) for key in keys if key.endswith("/" + OWNER_KEY)}
        if page.next_token is None:
            return NestedPrefixes(prefixes, True)
    queue: deque[tuple[str, str | None]] = deque([("", None)])
    end_s = time.monotonic() + SEARCH_S
    for _ in range(MAX_LISTINGS):
        if not queue or time.monotonic() > end_s:
            break
        prefix, token = queue.popleft()
        try:
            page = store.list(prefix, token=token)
        except StoreRefused:
            continue  # the mount cannot use this directory either
        if f"{prefix}{HIDDEN}/" in page.prefixes:
            prefixes.add(prefix)
        queue.extend((below, None) for below in page.prefixes if below != f"{prefix}{HIDDEN}/")
        if page.next_token is not None:
            queue.append((prefix, page.next_token))
    return NestedPrefixes(prefixes, not queue)


def prefixes_above(key: str) -> list[str]:
    """Returns the directories that contain a key, each ending in "/", from the top."""
    return [key[: position + 1] for position, character in enumerate(key) if character == "/"]
