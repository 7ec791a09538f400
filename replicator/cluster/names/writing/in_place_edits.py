"""Follows the files that this node changes in place, and notices if another node has changed them meanwhile.

Invariants:
- Versions decide whether an edit is outdated, and the generation whether it has changed anything (fs.posix.changes).
- After a refusal, a node id publishes nothing, also under the next worker. It has no name, so that ends with its last
  close.
"""

import contextlib
import os
from collections.abc import AsyncIterator

import trio

from fs.posix.outputs import TEXT_BYTES
from fs.posix.slices import is_equal
from fs.storage.checksums import hash_file
from fs.threads import run_in_thread
from fs.types import Attr, InodeNumber
from replicator.cluster.names.cache.inodes import Inodes
from replicator.cluster.names.model.closes import Close
from replicator.cluster.names.model.content_versions import age_s, arena_of
from replicator.cluster.names.model.records import Place, Record, name_key, place_of
from replicator.cluster.names.model.version_origins import Origin

REFUSED = "refused_edit/"  # notes in the index, by node id
# A job that has rewritten a file may open it again: to patch its header, or later to sync it.
PATCH_S, SYNC_S = 1.0, 60.0
TICK_S = 0.0003  # the time in a version is rounded down


class Edits:
    """The edits of the files in *inodes*, by node id."""

    def __init__(self, inodes: Inodes) -> None:
        self._inodes = inodes
        self._index = inodes.index
        self._open_files = inodes.open_files
        self._changes = inodes.changes
        self._bases: dict[int, Attr] = {}  # of files whose truncation has changed the index
        self._publishing: dict[InodeNumber, dict[trio.Event, int]] = {}  # with their node ids
        self._forget_refusals()

    def note_truncation(self, before: Attr) -> None:
        """Remembers a published version, before the index gets the attributes of the truncated file."""
        ahead = self._inodes.ahead()
        self._bases = {node: base for node, base in self._bases.items() if node in ahead}
        if before.ino not in ahead or self._stands_in_for(before):
            self._bases.setdefault(before.ino, before)

    def note_published(self, node: int) -> None:
        if node in self._bases and node not in self._inodes.ahead():
            del self._bases[node]

    def _stands_in_for(self, attr: Attr) -> bool:
        record = self._inodes.cache.published(self._inodes.ino(attr.ino))
        return record is not None and record.stands_in_for(attr.version)

    def base_of(self, recorded: Attr) -> Attr:
        """Returns the published version that the writers of a file have changed."""
        node = recorded.ino
        if (published := self._inodes.ahead().get(node)) is None:
            return recorded
        # without a base, the file was taken for lost, or an earlier worker has seen its truncation
        return self._bases.get(node) or recorded._replace(version=min(published, recorded.version))

    def is_in_place(self, recorded: Attr) -> bool:
        """Returns whether the writers of a file have opened it to keep its contents, and it is no log."""
        node = recorded.ino
        if node in self._open_files.logs or self._open_files.writer_flags(node) & os.O_TRUNC:
            return False
        return bool(recorded.size) or node in self._bases or node not in self._inodes.ahead()

    def adds_lines(self, node: int) -> bool:
        """Returns whether the bytes of a log after its recorded size belong at the end of any version."""
        if node not in self._open_files.logs or self._changes.is_emptied(node):
            return False
        flags = self._open_files.writer_flags(node)  # none: a union, or from an earlier worker
        return bool(flags & os.O_APPEND or not flags) and node not in self._inodes.ahead()

    def is_changed(self, recorded: Attr, now: Attr) -> bool:
        """Returns whether the writers of a file have changed it. A mapping may have, too: see `has_stores`."""
        base = self.base_of(recorded) if self.is_in_place(recorded) else recorded
        return self._changes.is_changed(now.ino) or not _has_same_stamp(base, now)

    def describe(self, recorded: Attr, now: Attr, rival: Record | None) -> Close:
        """Returns the facts about the writers of a file that has the contents *now*."""
        node, changes = recorded.ino, self._changes
        if rival is None:
            return Close(None)
        # the index shows the truncations that an earlier worker has seen
        if self._inodes.is_unpublished(node):
            was_emptied = not changes.has_editors(node)
        else:
            was_emptied = not recorded.size and node in self._inodes.ahead()
        has_truncated = bool(self._open_files.writer_flags(node) & os.O_TRUNC)
        arena = self._open_files.arena
        is_in_ram = not arena.is_on_disk(node) and self._open_files.stamp(node) is not None
        is_short = is_in_ram and max(now.size, rival.size) <= TEXT_BYTES
        return Close(
            rival,
            is_log=node in self._open_files.logs,
            adds_lines=self.adds_lines(node),
            is_emptied=was_emptied or changes.is_emptied(node),
            is_rewrite=has_truncated and not changes.has_editors(node),
            is_resized=now.size != self.base_of(recorded).size,
            has_gaps=changes.has_gaps(now),
            is_short_text=is_short and b"\0" not in arena.read(node, now.size),
            is_seen=changes.sees_writes(node),
            is_syncing=self._open_files.is_syncing(node),
        )

    def _is_own(self, node: int, published: Record) -> bool:
        """Returns whether a version is from the backing file of a node id."""
        is_current = self._inodes.node(published.ino) == node
        return is_current and arena_of(published.version) == self._inodes.me.arena

    def is_rival(self, new: int, published: Record) -> bool:
        """Returns whether a name has another file than the node id *new*, or by now another writer's version of it."""
        if published.ino != InodeNumber(new):
            return published.is_file
        return published.size > 0 and not self._is_own(new, published)

    def is_outdated(self, base: Attr, published: Record) -> bool:
        """Returns whether an edit of *base* would discard the changes of other writers."""
        if published.version == base.version or published.stands_in_for(base.version):
            return False
        if self._is_own(base.ino, published):
            return False  # another descriptor of the same backing file was first
        return bool(published.size or base.size)

    @contextlib.asynccontextmanager
    async def publishing(self, node: int) -> AsyncIterator[None]:
        """Lets the node ids of a file publish in turns, so that none takes another's version for its own."""
        number = self._inodes.ino(node)
        while (running := self._publishing.get(number)) and node not in running.values():
            await next(iter(running)).wait()
        running = self._publishing.setdefault(number, {})
        running[done := trio.Event()] = node
        try:
            yield
        finally:
            del running[done]
            if not running:
                del self._publishing[number]
            done.set()

    def is_foreign(self, recorded: Attr) -> bool:
        """Returns whether a file has the newest version, and another node has written that."""
        published = self._inodes.cache.published(self._inodes.ino(recorded.ino))
        if published is None or published.version != recorded.version:
            return False
        # O_EXCL publishes a name without a version, which its first close must give it
        writer = arena_of(recorded.version) if recorded.version else published.writer
        return writer != self._inodes.me.arena

    async def has_stores(self, recorded: Attr) -> bool | None:
        """Returns whether a mapping has changed a file that has the size and mtime of its version. None: unknown."""
        node = recorded.ino
        if self._changes.sees_writes(node):
            return False
        with self._changes.base(node) as base_fd:
            if base_fd is not None:
                with self._open_files.arena.opened(node, os.O_RDONLY) as fd:
                    return not await run_in_thread(is_equal, base_fd, fd)
        is_own = recorded.nlink and not self.is_foreign(recorded)
        may_differ = self._open_files.may_hide_stores(node) or self._open_files.was_cut(node)
        if not recorded.size or (is_own and not may_differ):
            return None
        known = await self._inodes.bases.of(recorded) if recorded.cached else []
        if not known:
            return None
        try:
            with self._open_files.arena.opened(node, os.O_RDONLY) as fd:
                digests, _ = await run_in_thread(hash_file, fd, recorded.size)
        except OSError, EOFError:
            return None
        return digests.blocks != known[0].blocks

    def touch(self, attr: Attr) -> Attr:
        """Moves the mtime of a file whose bytes have changed without it."""
        now = self._open_files.observe(attr)
        # the stamp differs if the program has written since, or has set this mtime itself
        if self._open_files.stamp(attr.ino) == (attr.size, attr.mtime_ns):
            self._open_files.arena.set_times(attr.ino, now.atime_ns, now.mtime_ns + 1)
        return self._open_files.observe(attr)

    def origin_of(self, old: Record, before: Attr, now: Attr, *, is_edit: bool) -> Origin:
        """Returns the origin of the contents *now*, which replace *old*. *before*: as the index has them."""
        is_same = _has_same_stamp(now, old) and not self._changes.is_changed(now.ino)
        if old.is_fallback and not self._open_files.has_writers(before.ino):
            return old.origin  # the lost version returns
        is_edit &= not self._open_files.writer_flags(before.ino) & os.O_EXCL
        if old.size and not before.size:
            return Origin.REPLACED
        if not old.size or (is_same and not is_edit):
            return old.origin
        if not is_edit:
            open_s = self._open_files.writing_for_s(before.ino) or 0.0
            is_own = old.writer == self._inodes.me.arena and age_s(old.version) <= open_s + TICK_S
            return old.origin & Origin.REPLACED | Origin.CONTINUED if is_own else Origin.REPLACED
        if Origin.REPLACED in old.origin and is_same and age_s(old.version) < SYNC_S:
            return old.origin
        if old.origin == Origin.REPLACED and age_s(old.version) < PATCH_S:
            return Origin.REPLACED | Origin.CONTINUED
        return Origin.EDITED

    def refuse(self, node: int, place: Place) -> None:
        self._forget_refusals()
        with self._index.transaction():
            self._index.set_note(f"{REFUSED}{node}", name_key(place))

    def refused_at(self, recorded: Attr) -> Place | None:
        """Returns the name that a file had when its edit was refused; None: it was not."""
        note = None if recorded.nlink else self._index.note(f"{REFUSED}{recorded.ino}")
        return None if note is None else place_of(note)

    def _forget_refusals(self) -> None:
        self._index.db.execute(
            "DELETE FROM note WHERE key GLOB ? AND NOT EXISTS"
            " (SELECT 1 FROM inode WHERE ino=CAST(substr(key,?) AS INTEGER) AND NOT nlink)",
            (REFUSED + "*", len(REFUSED) + 1),
        )


def _has_same_stamp(one: Attr, other: Attr | Record) -> bool:
    return (one.size, one.mtime_ns) == (other.size, other.mtime_ns)
