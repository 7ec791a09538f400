"""Finds the stored file whose group and ACL an upload must get, if the job has renamed it after a change.

The mount has no ACLs, and without root it knows only one group. So they pass from file to file in a directory store.

Invariant: an object that leaves before its file is stored under another name stays open until then. For the next
worker or elected node it is gone, so the file keeps only the rights that all users had.
"""

import contextlib
import itertools
import os
import stat
from collections import deque
from collections.abc import Callable
from functools import partial

from fs.metadata.object_table import StoredObject
from fs.storage.base import (
    ABSENT,
    EarlierObject,
    ObjectMissing,
    StoreRefused,
    as_directory,
)
from fs.storage.directory.directories import STAGING
from fs.storage.directory.permissions import NO_PREDECESSOR, mode_for_any_group
from fs.storage.directory.tree import is_hidden, parent_of
from fs.storage.nested_stores import prefixes_above
from fs.storage.object_metadata import is_symlink, rights_as_metadata
from fs.types import InodeNumber
from replicator.writeback.context import TransferContext

MAX_OPEN = 256  # further files keep only the rights that all users had
FORGOTTEN_AT_ONCE = 32


class Predecessors:
    """Does nothing for a bucket."""

    def __init__(self, transfer: TransferContext) -> None:
        self._transfer = transfer
        self._directory = as_directory(transfer.store)
        self._left: dict[InodeNumber, EarlierObject] = {}
        # directories that have lost their key; an upload in parts may have begun below them
        self._left_folders: deque[str] = deque(maxlen=MAX_OPEN)
        self._ended: set[InodeNumber] = set()  # their records in etcd go with the next one

    def _rows(self, number: InodeNumber) -> list[StoredObject]:
        node_ids = self._transfer.index.node_ids
        nodes = node_ids.node(number), *node_ids.older(number)
        return [row for node in nodes for row in self._transfer.objects.of(node)]

    def _has_name(self, number: InodeNumber) -> bool:
        attr = self._transfer.index.attr_by_number(number)
        return attr is not None and attr.nlink > 0 and stat.S_ISREG(attr.mode)

    async def before_change(self, key: str, wanted: StoredObject | None) -> None:
        """Call it before the object of a key is deleted, or replaced by *wanted*."""
        objects = self._transfer.objects
        if self._directory is None or (row := objects.get(key)) is None:
            return
        number = self._transfer.index.node_ids.ino(row.ino)
        if wanted and objects.are_of_one_file(row, wanted):
            return
        if key.endswith("/"):
            self._left_folders.append(key)
        if self._has_name(number) and self._rows(number) == [row]:
            left = await self._transfer.caller.attempt(key, "reading", partial(self._open, row))
            self._left[number] = left
            with self._transfer.index.transaction():
                objects.set_former_mode(number, left.widest)
            if (commits := self._transfer.commits) is not None:
                modes = dict.fromkeys(itertools.islice(self._ended, FORGOTTEN_AT_ONCE), 0)
                self._ended -= {*modes, number}
                await commits.record_former_modes(modes | {number: left.widest})

    def _open(self, row: StoredObject) -> EarlierObject:
        assert self._directory is not None
        with contextlib.suppress(ObjectMissing, StoreRefused, OSError):
            file = self._directory.open_object(row.key)
            if not is_symlink(file.info.meta):
                widest = mode_for_any_group(file.fd, os.fstat(file.fd).st_mode) | stat.S_IRWXU
                kept = file if len(self._left) < MAX_OPEN else None
                return _predecessor(row)._replace(key="", file=kept, widest=widest)
        return _predecessor(row)

    def after_change(self, now: StoredObject | None) -> None:
        """Closes the file that *now* has followed, and some of deleted successors. Call it in a transaction."""
        ended = [one for one in itertools.islice(self._left, MAX_OPEN) if not self._has_name(one)]
        if self._directory is not None and now is not None:
            ended.append(self._transfer.index.node_ids.ino(now.ino))
        for number in ended:
            if self._left.pop(number, None) or self._transfer.objects.former_mode(number):
                self._transfer.objects.set_former_mode(number, 0)
                if self._transfer.commits is not None:
                    self._ended.add(number)

    def find(self, key: str, ino: int) -> EarlierObject | None:
        """Returns None for a new name, and for a file that has an object under this key."""
        if self._directory is None:
            return None
        rows = self._rows(number := self._transfer.index.node_ids.ino(ino))
        if any(row.key == key or not stat.S_ISREG(row.mode) for row in rows):
            return None
        if found := self._left.get(number) or next(map(_predecessor, rows), None):
            return found
        if widest := self._transfer.objects.former_mode(number):
            return EarlierObject("", ABSENT, {}, widest=widest)
        if (home := self._home_of(key, ino)) is not None:
            return NO_PREDECESSOR._replace(key="/" + home)
        return NO_PREDECESSOR if self._has_other(key, ino) else None

    def _has_other(self, key: str, ino: int) -> bool:
        """Returns whether the object of a key is known to be of another inode. Old node ids are forgotten."""
        row, node_ids = self._transfer.objects.get(key), self._transfer.index.node_ids
        number = node_ids.ino(ino)
        is_known = row is not None and row.ino != 0 and not node_ids.was_replaced(number)
        return is_known and row is not None and node_ids.ino(row.ino) != number

    def _home_of(self, key: str, ino: int) -> str | None:
        """Returns the stored directory that a new entry inherits from, if it is, or is below, a re-created one."""
        paths, objects = self._transfer.paths, self._transfer.objects
        name = next(iter(paths.keys(ino)), None)
        if name is None or is_hidden(key):
            return None
        home, is_recreated = "", False
        for prefix in prefixes_above(name + "/" if key.endswith("/") else parent_of(name)):
            if (directory := paths.find(prefix)) is None:
                return None
            is_recreated |= prefix in self._left_folders or self._has_other(prefix, directory.ino)
            home = next((row.key for row in objects.of(directory.ino)), home)
        if STAGING in parent_of(key):  # a switch has made these directories, from the top down
            home = parent_of(key)
        return home if is_recreated else None

    def sender(self, key: str, ino: int, send: Callable[[], str]) -> Callable[[], str]:
        """Returns *send*, which stores a version of a file under a key, with the rights of its predecessor."""
        if self._directory is None or (found := self.find(key, ino)) is None:
            return send
        return self._directory.earlier.inheriting(key, found)(send)


def _predecessor(row: StoredObject) -> EarlierObject:
    return EarlierObject(row.key, row.etag, rights_as_metadata(row.mode, row.uid, row.gid))
