"""Marks symlinks in the bucket, because a listing lacks the metadata that distinguish them from files.

Invariants:
- Each symlink has a marker: an empty object below `.ckptfs-tier/symlinks/`, named after a hash of the symlink's key. It
  is created before the symlink and deleted after it.
- A marker without a symlink is harmless: it only causes one more request for metadata.
- Only the owner of the store changes objects, so it lists the markers once. A reader lists them again when it sees a
  small object that may be newer than its last listing.
"""

import contextlib
import hashlib
import threading
import time
from collections.abc import Mapping
from typing import Any

from fs.storage.base import HIDDEN, ListedObject, ObjectMissing
from fs.storage.s3.boto3_client import S3Client
from fs.storage.s3.listing import S3Listing
from fs.types import SYMLINK_MAX_BYTES

FOLDER = f"{HIDDEN}/symlinks/"
CLOCK_SKEW_NS = 60 * 10**9


class SymlinkMarkers:
    """The markers in the store of *client*. *extra*: parameters of requests that create objects."""

    def __init__(self, client: S3Client, extra: Mapping[str, Any]) -> None:
        self._client = client
        self._extra = extra
        self._lock = threading.Lock()
        self._names: set[str] | None = None  # None: not listed yet
        self._covered_ns = 0  # the listed markers include those of all objects up to this time

    def add(self, key: str) -> None:
        """Creates the marker of a symlink."""
        if key.startswith(HIDDEN + "/"):
            return  # a copy in the trash, which no listing of a mount shows
        name = _name(key)
        self._client.call("put_object", FOLDER + name, Body=b"", **self._extra)
        with self._lock:
            if self._names is not None:
                self._names.add(name)

    def discard(self, key: str) -> None:
        """Deletes the marker of a key, if there is one."""
        name = _name(key)
        if name in self._known():
            with contextlib.suppress(ObjectMissing):
                self._client.call("delete_object", FOLDER + name)
            self._known().discard(name)

    def refresh(self, objects: list[ListedObject]) -> None:
        """Forgets the markers if a writer may have added one for any of *objects*."""
        small = (found.modified_ns for found in objects if 0 < found.size <= SYMLINK_MAX_BYTES)
        with self._lock:
            if max(small, default=0) > self._covered_ns:
                self._names, self._covered_ns = None, time.time_ns() - CLOCK_SKEW_NS

    def mark(self, objects: list[ListedObject]) -> list[ListedObject]:
        """Sets `maybe_symlink` of the objects that have a marker."""
        if all(found.size > SYMLINK_MAX_BYTES for found in objects) or not self._known():
            return objects
        known = self._known()
        return [
            found._replace(
                maybe_symlink=found.size <= SYMLINK_MAX_BYTES and _name(found.key) in known
            )
            for found in objects
        ]

    def _known(self) -> set[str]:
        with self._lock:
            names: set[str] = set()
            token: str | None = None
            while self._names is None:
                page = S3Listing(self._client, FOLDER).page("", deep=True, token=token)
                names.update(found.key for found in page.objects)
                token = page.next_token
                if token is None:
                    self._names = names
            return self._names


def _name(key: str) -> str:
    return hashlib.sha256(key.encode(errors="surrogatepass")).hexdigest()[:32]
