"""The overflow: a private directory in the hidden folder of a covered store, which takes the place of a local disk.

Invariants:
- The store gets no call for it until the first file does not fit into RAM.
- It offers no free space, so that no replica and no cached file is planned for it. Only a write shows whether a quota
  has room.
- A slow answer is no error, because shared filesystems often pause. So the event loop waits for an open or a stat.
- The worker makes all writes. Changes and written bytes are counted, because the times of such a filesystem may be
  whole seconds, and its blocks may be late or compressed.
"""

from __future__ import annotations

import contextlib
import errno
import os
import re
import secrets
import shutil
import threading
from collections.abc import Callable, Collection
from pathlib import Path
from typing import TypeVar

from fs.cache.disk import Disk
from fs.storage.base import HIDDEN
from fs.storage.directory.tree import Tree
from fs.types import BLOCK_BYTES, SpaceUse

T = TypeVar("T")

_NAME = re.compile(r"overflow-[0-9a-f]{16}")  # mount.system.disk_dir knows it too
_EXTRA_FIELDS = [f"st_{kind}time{unit}" for kind in "amc" for unit in ("", "_ns")]


def new_overflow_path(store: str) -> Path:
    """Returns a path for the overflow of one arena."""
    return Path(store, HIDDEN, f"overflow-{secrets.token_hex(8)}")


def is_overflow_path(path: str) -> bool:
    return bool(_NAME.fullmatch(os.path.basename(path)))


class Overflow(Disk):
    """The directory *path*, which may not exist yet. `last_error`: why the store has refused the latest file."""

    def __init__(self, path: str, *, is_used: bool) -> None:
        super().__init__(path, lambda free_bytes: 0)
        self.is_used = is_used
        self.last_error = ""
        self.removed_bytes = 0  # by `remove_others`
        self._creating = threading.Lock()
        self._tree = Tree(bytes(Path(path).parents[1]))

    def remove_others(self, kept: Collection[str]) -> None:
        """Deletes the overflows whose names are not *kept*. Call it as the store's new owner, before nodes join."""
        with contextlib.suppress(OSError), self._tree.directory(f"{HIDDEN}/") as hidden:
            for path in Path(os.fsdecode(hidden)).iterdir():
                if _NAME.fullmatch(path.name) and path.name not in kept:
                    with contextlib.suppress(OSError):  # it may be another user's
                        size_bytes = sum(file.lstat().st_size for file in path.iterdir())
                        shutil.rmtree(path)
                        self.removed_bytes += size_bytes

    @property
    def is_working(self) -> bool:
        return not self.has_failed

    @property
    def takes_files(self) -> bool:
        return False  # uploads and evictions come first

    def space(self) -> SpaceUse:
        return SpaceUse(0, 0, 0)

    @property
    def used_bytes(self) -> int:
        return self._used_bytes

    def note_refusal(self) -> None:
        self.last_error = "it is full, or the quota is used up"
        super().note_refusal()

    def note_error(self, error: OSError) -> None:
        self.last_error = error.strerror or str(error)
        super().note_error(error)

    async def run(self, call: Callable[[], T]) -> T:
        try:
            return await super().run(call)
        except OSError as error:
            if error.errno in (errno.ENOSPC, errno.EDQUOT):  # NFS reports these at a close
                self.note_refusal()
            raise

    def _briefly(self, kind: str, call: Callable[[], object]) -> None:
        call()

    def stat(self, name: str) -> os.stat_result:
        status = super().stat(name)
        written_blocks = -(-min(self.size_of(name), status.st_size) // BLOCK_BYTES)
        fields = {field: getattr(status, field) for field in _EXTRA_FIELDS}
        return os.stat_result(status, fields | {"st_blocks": max(status.st_blocks, written_blocks)})

    def create(self, name: str) -> None:
        with self._creating:  # the user may have deleted the directory since the last file
            with self._tree.directory(f"{HIDDEN}/") as hidden:
                Path(os.fsdecode(hidden), Path(self.path).name).mkdir(mode=0o700, exist_ok=True)
            self._touch()
        super().create(name)
        self.last_error = ""

    def delete(self, name: str) -> None:
        with contextlib.suppress(FileNotFoundError):  # the directory could not be created
            super().delete(name)
