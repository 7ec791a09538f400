"""Finds the saves whose writers never close them, as DeepSpeed's does not.

Invariant: a file counts as finished only if it rests, and its format or a later marker shows that it is whole. If its
writer has closed it, and has written nothing through the new descriptor, the size of another save shows that too. A
further change makes it an open file again (fs.posix.writing).
"""

import os

import trio

from fs.cache.open_files import OpenFiles, Stamp
from fs.checkpoints.completeness import is_final_marker
from fs.checkpoints.formats import has_format
from fs.checkpoints.kinds import POINTER, WEIGHTS, Suffix, kind_of
from fs.checkpoints.names import recognise
from fs.metadata.catalog import Catalog
from fs.metadata.database import Index
from fs.metadata.usage import FileUse, usage_of
from fs.posix.outputs import REST_S, SLOW_SAVE_S, Shape, repeats_save
from fs.posix.written_files import WrittenFiles
from fs.types import Attr

MAX_ENTRIES = 4096  # of a directory
MAX_UNUSED = 1024


class LeakedSaves:
    def __init__(
        self, index: Index, open_files: OpenFiles, catalog: Catalog, written: WrittenFiles
    ) -> None:
        self._index = index
        self._open_files = open_files
        self._catalog = catalog
        self._written = written
        self._unused: dict[int, tuple[str, Stamp]] = {}  # by inode: key and stamp

    async def is_whole(self, attr: Attr) -> bool:
        """Returns whether an open file is a finished part of a save. Raises OSError."""
        ino, open_files, now_s = attr.ino, self._open_files, trio.current_time()
        file, is_unused = self._written.look_at(attr), self._written.is_unused(attr)
        since_s = file.opened_s if is_unused else file.changed_s
        if now_s < since_s + REST_S or not (is_unused or file.stamp.size > file.kept_bytes):
            return False  # an edit in place looks whole all the time
        if ino in open_files.logs or open_files.may_be_mapped(ino) or open_files.has_holes(ino):
            return False
        if (shape := await self._written.shape_of(attr)) is Shape.SEALED:
            return True
        key = self._written.key_of(ino)
        # DeepSpeed's parallel writers cut one archive into states.pt-0.2 and states.pt-1.2.
        is_slice = Suffix.DCP_SHARD.fits(key) or (is_unused and not has_format(key))
        if shape is Shape.UNSEALED and not is_slice:
            return False
        if is_unused:
            self._unused[ino] = key, file.stamp
            if len(self._unused) > MAX_UNUSED:
                del self._unused[next(iter(self._unused))]
        if now_s < max(since_s, file.searched_s) + SLOW_SAVE_S:
            return False
        file.searched_s = now_s
        if FileUse.OUTPUT in usage_of(self._index, ino):
            return False
        if is_unused and self._repeats_other_save(ino, key, file.stamp.size):
            return True
        is_saved = kind_of(key) is WEIGHTS or recognise(key) is not None
        return is_saved and await self._has_later_marker(ino, file.stamp.mtime_ns)

    def _repeats_other_save(self, ino: int, key: str, size: int) -> bool:
        # A file that has grown since then had only stalled, and one that is closed may be left from a crash.
        open_files = self._open_files
        return any(
            repeats_save(key, size, other_key, stamp.size) and open_files.stamp(other) == stamp
            for other, (other_key, stamp) in self._unused.items()
            if other != ino and open_files.count_writers(other)
        )

    async def _has_later_marker(self, ino: int, written_ns: int) -> bool:
        for number, _ in self._index.names(ino)[:1]:
            beside = self._index.node_ids.node(number)
            for directory in {beside, self._index.parent(beside)}:
                for entry in await self._catalog.entries(directory, 0, MAX_ENTRIES):
                    name = os.fsdecode(entry.name)
                    is_marker = directory == beside and is_final_marker(name)
                    is_later = entry.attr.ino != ino and entry.attr.mtime_ns >= written_ns
                    if is_later and (is_marker or kind_of(name, may_point=True) is POINTER):
                        return True
        return False
