"""Finds the series that only the store knows: those of an earlier mount, and those that the keeper has forgotten.

Invariants:
- A checkpoint counts as stored only after a listing has shown its files.
- A manifest is read once for each of its versions. Apart from new ones, one look checks at most `RECHECKED`
  checkpoints, in turns.
"""

import contextlib
import math
import posixpath
from collections.abc import Collection
from typing import NamedTuple

import trio

from fs.checkpoints.pointers import is_index
from fs.checkpoints.records import WholeSave
from fs.metadata.paths import directory_of
from fs.storage.base import MANIFESTS, ListedObject, ObjectStore, StoreRefused
from fs.storage.manifests import Manifest, manifest_key, read_record
from fs.threads import for_each, run_in_thread
from fs.types import NO_INODE

AT_ONCE = RECHECKED = 16
VALID_S = 60.0


class IdleSeries(NamedTuple):
    """The checkpoint in the manifest with *etag*; None if the store has none of its files, or it is unreadable."""

    etag: str
    checkpoint: WholeSave | None = None
    is_whole: bool = False


class IdleSeriesTable:
    """The idle series of *store*."""

    def __init__(self, store: ObjectStore) -> None:
        self._series: dict[str, IdleSeries] = {}  # by the keys of their manifests, in turn
        self._store = store
        self._lock = trio.Lock()
        self._looked_s = -math.inf

    def without(self, active: Collection[str]) -> list[IdleSeries]:
        """Forgets the series with some names, and returns the others."""
        for key in self._series.keys() & map(manifest_key, active):
            del self._series[key]
        return list(self._series.values())

    async def look(self, active: Collection[str], *, confirms: bool) -> None:
        """Asks the store about the series that are not *active*. Raises StoreError.

        After a cancellation, the next call goes on.
        """
        skipped, asked_s = set(map(manifest_key, active)), trio.current_time()
        async with self._lock:
            if self._looked_s >= asked_s - (0 if confirms else VALID_S):
                return
            began_s, top = trio.current_time(), f"{MANIFESTS}series/"
            listed = await run_in_thread(_list, self._store, top, abandon_on_cancel=True)
            etags = {one.key: one.etag for one in listed if one.key not in skipped}
            self._series = {
                key: one for key, one in self._series.items() if etags.get(key) == one.etag
            }

            async def check(key: str) -> None:
                known = self._series.get(key, IdleSeries(etags[key]))
                series = await run_in_thread(self._check, key, known, abandon_on_cancel=True)
                self._series.pop(key, None)
                self._series[key] = series

            due = [*sorted(etags.keys() - self._series.keys()), *list(self._series)[:RECHECKED]]
            await for_each(due, check, AT_ONCE)
            self._looked_s = began_s

    def _check(self, key: str, known: IdleSeries) -> IdleSeries:
        """Compares the checkpoint of a manifest with the store. Blocks. Raises StoreError."""
        with contextlib.suppress(StoreRefused):  # the keeper reports it if a job uses that series
            save = known.checkpoint or _checkpoint_of(read_record(self._store, key, Manifest))
            if save is not None:
                sizes = {file.key: file.size for file in save.files}
                homes = list(set(map(directory_of, sizes)))
                top = f"{posixpath.commonpath(homes)}/".lstrip("/")
                listed = _list(self._store, top, min(sizes)[:-1], max(sizes), deep=len(homes) > 1)
                # the object of a second hard link is empty
                if count := sum(
                    one.key in sizes and one.size in (0, sizes[one.key]) for one in listed
                ):
                    return IdleSeries(known.etag, save, count == len(sizes))
        return IdleSeries(known.etag)


def _checkpoint_of(manifest: Manifest | None) -> WholeSave | None:
    """Returns the files with contents that a resume needs."""
    if manifest is None:
        return None
    carried = {key for key in manifest.carried if not is_index(key)}
    needed = (one for one in manifest.files if one.spare and one.path not in carried)
    files = tuple(file.as_file(NO_INODE) for file in needed)
    return (
        WholeSave(manifest.label, manifest.saved_ns, files, doubt=manifest.doubt) if files else None
    )


def _list(
    store: ObjectStore, prefix: str, after: str = "", last: str = "", *, deep: bool = False
) -> list[ListedObject]:
    """Returns the objects in a directory, at least those after a key and up to the *last*. Raises StoreError."""
    page = store.list(prefix, deep=deep, after=after if after > prefix else "")
    listed = list(page.objects)
    while page.next_token is not None and not (last and listed and listed[-1].key >= last):
        page = store.list(prefix, deep=deep, token=page.next_token)
        listed += page.objects
    return listed
