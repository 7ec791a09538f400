"""Remembers the last closed version of small files that are rewritten, for a cut at which they are open again.

Only those of this node: the truncations of other nodes do not show before their close.
"""

import contextlib
import itertools
import stat
from collections.abc import Callable

from fs.checkpoints.kinds import LOG, SMALL_BYTES, kind_of
from replicator.writeback.context import TransferContext
from replicator.writeback.planning.differences import RECORDED, Difference

MAX_FILES = 64


class ClosedVersions:
    def __init__(self, transfer: TransferContext) -> None:
        self._transfer = transfer
        self._by_ino: dict[int, Difference] = {}

    def note(self, found: Difference) -> None:
        """Takes a new difference."""
        new, open_files = found.new, self._transfer.open_files
        if (
            new is None
            or found.checkpoint
            or not 0 < found.size <= SMALL_BYTES
            or kind_of(found.key) is LOG
        ):
            return
        attr = new.attr
        if attr.cached and stat.S_ISREG(attr.mode) and not open_files.is_unfinished(attr.ino):
            self._by_ino.pop(attr.ino, None)
            if open_files.has_writers(attr.ino) or open_files.arena.is_on_disk(attr.ino):
                return
            with contextlib.suppress(OSError):
                if len(text := open_files.arena.read(attr.ino, attr.size)) == attr.size:
                    self._by_ino[attr.ino] = found._replace(new=new._replace(text=text))
            if len(self._by_ino) > MAX_FILES:
                del self._by_ino[next(iter(self._by_ino))]

    def forget(self, is_pending: Callable[[str], bool]) -> None:
        self._by_ino = {ino: one for ino, one in self._by_ino.items() if is_pending(one.key)}

    def add_to(self, changes: dict[str, Difference], *, has_save: bool) -> None:
        """Replaces the versions in a snapshot that are being written.

        Without a new save, a version needs a later file in the snapshot: state.json may have begun the next save.
        """
        is_unfinished = self._transfer.open_files.is_unfinished
        newest = itertools.islice(reversed(changes.values()), MAX_FILES)
        files = (
            one.new.attr for one in newest if one.new and one.size and kind_of(one.key) is not LOG
        )
        cut_ns = max((one.mtime_ns for one in files if not is_unfinished(one.ino)), default=0)
        for ino, closed in self._by_ino.items():
            found = changes.get(closed.key)
            if found is None or found.new is None or found.new.attr.ino != ino:
                continue
            assert closed.new is not None
            is_newer = found.old is None or found.old.mtime_ns < closed.new.attr.mtime_ns
            has_same_mode = closed.new.attr.mode == found.new.attr.mode
            is_in_cut = has_save or closed.new.attr.mtime_ns < cut_ns
            if is_newer and has_same_mode and is_in_cut and is_unfinished(ino):
                changes[closed.key] = found._replace(new=closed.new, number=RECORDED)
