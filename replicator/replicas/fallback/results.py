"""Remembers the *results* of this node: large files that were synced once, and are not named like a save.

A result may still be a shard of a save, so its fsync waits for no copy. The later changes of its node wait instead.

Invariants:
- Results do not wait for each other while they are written.
- A job that writes the same name again is saving. The keeper can undo that save, so it does not wait.
"""

import os
import stat
from collections import OrderedDict
from collections.abc import Callable

from fs.checkpoints.names import is_staged
from fs.metadata.paths import ObjectKeys
from fs.metadata.usage import FileUse, usage_of
from replicator.cluster.names.inodes import Inodes
from replicator.cluster.names.origins import Origin

QUICK_COPY_BYTES = 1 << 20  # the copy of such a file takes about as long as its close
MAX_RESULTS = 256


class SyncedResults:
    """Files are given by node id. *is_save_name* judges a key. *has_waited*: whether an fsync of a file has."""

    def __init__(
        self, inodes: Inodes, is_save_name: Callable[[str], bool], has_waited: Callable[[int], bool]
    ) -> None:
        self._inodes = inodes
        self._index = inodes.index
        self._open_files = inodes.open_files
        self._paths = ObjectKeys(inodes.index)
        self._is_save_name = is_save_name
        self._has_waited = has_waited
        self._results: OrderedDict[int, str] = OrderedDict()  # with the key at the fsync
        self._earlier_keys: OrderedDict[str, None] = OrderedDict()

    def note_fsync(self, ino: int) -> None:
        """Notes an fsync that has not waited."""
        if not self._is_save_name(key := self._key(ino)):
            self._results[ino] = key
            if len(self._results) > MAX_RESULTS:
                self._results.popitem(last=False)

    def note_copied(self, ino: int, new_key: str) -> None:
        self._results.pop(ino, None)
        self._earlier_keys[new_key or self._key(ino)] = None
        if len(self._earlier_keys) > MAX_RESULTS:
            self._earlier_keys.popitem(last=False)

    def due(self, changed: int, new_key: str) -> list[int]:
        """Returns the results for which a change waits. *new_key*: the destination, if it is a rename."""
        if not self._results:
            return []
        if changed in self._results:  # part.tmp becomes part.parquet
            is_new = new_key and not self._is_save_name(new_key) and not self._paths.find(new_key)
            return [changed] if is_new and not self._may_be_of_save(changed, new_key) else []
        is_final = self._is_final(changed)
        if not is_final and self._is_shard_or_log(changed):
            return []
        due = []
        for ino in list(self._results):
            if not (key := self._key(ino)) or self._is_save_name(key):
                del self._results[ino]
            elif is_final or not self._may_be_of_save(ino, key):
                due.append(ino)
        return due

    def _key(self, ino: int) -> str:
        return next(iter(self._paths.current_keys(ino)), "")

    def _may_be_of_save(self, ino: int, key: str) -> bool:
        record = self._inodes.cache.published(self._inodes.ino(ino))
        if key in self._earlier_keys or (record and Origin.REPLACED in record.origin):
            return True
        # Orbax syncs its files in a temporary directory.
        return is_staged(key) or is_staged(self._results[ino].rpartition("/")[0] + "/")

    def _is_final(self, changed: int) -> bool:
        """Returns whether no recovery would undo a change: an input is removed, or a synced note goes on."""
        attr = self._index.attr(changed)
        if attr is None or not stat.S_ISREG(attr.mode):
            return False
        if self._is_save_name(key := self._key(changed)):
            return False
        if not (flags := self._open_files.writer_flags(changed)):
            return True
        is_synced = FileUse.SYNCED in usage_of(self._index, changed)
        goes_on = flags & os.O_APPEND or (
            self._has_waited(changed) and key not in self._earlier_keys
        )
        return is_synced and bool(goes_on)

    def _is_shard_or_log(self, changed: int) -> bool:
        open_files = self._open_files
        if not open_files.has_writers(changed) or (stamp := open_files.stamp(changed)) is None:
            return False
        is_output = FileUse.OUTPUT in usage_of(self._index, changed)
        return changed in open_files.logs or (stamp.size > QUICK_COPY_BYTES and not is_output)
