"""Finds the renames that take a directory store to a cut, so that it shows only states that the job has shown too.

    the job                                             the store
    mkdir step_5; write step_5/*                        hidden -> step_5
    write tmp/*; mv ckpt old; mv tmp ckpt; rm -r old    hidden -> tmp; ckpt -> old; tmp -> ckpt; old -> hidden
    rm -r prev; mv last prev; mv tmp last               prev -> hidden; last -> prev; hidden -> tmp; tmp -> last
    mv last.pt prev.pt; write last.pt                   last.pt -> prev.pt, and then an upload

A cut has neither `tmp` nor `old`, but a job looks for them if `ckpt` is missing. The record of writers has these names.

Invariants:
- A directory moves only if none of its objects has to stay.
- It is discarded, by a rename to a hidden name, only if the store has exactly its recorded objects.
- Two names get one inode only if the job has linked them. Otherwise it would overwrite `prev.pt` with `last.pt`.
"""

import stat
from bisect import bisect
from collections.abc import Iterable
from itertools import groupby
from typing import NamedTuple, Protocol

from fs.checkpoints.kinds import SMALL_BYTES
from fs.metadata.object_table import SEPARATOR, StoredObject
from fs.metadata.paths import paths_above
from fs.metadata.usage import FileUse
from fs.storage.base import ABSENT, SPARE, Move
from fs.storage.directory.tree import last_name, parent_of
from fs.storage.nested_stores import prefixes_above
from fs.threads import in_slices
from fs.types import InodeNumber
from fs.writers.known import KnownWriters
from fs.writers.writes import Kind, Write
from replicator.writeback.context import TransferContext
from replicator.writeback.planning.differences import Difference, Version
from replicator.writeback.planning.plan import PathSet
from replicator.writeback.planning.synced_order import is_plain_log

TICK_NS = 10**7  # of the clock that stamps files
MAX_DIRECTORIES = 1024  # of one cut; further ones change file by file


class JobRenames:
    """The last recorded rename from and to each key, and the keys whose file has come by link(2).

    *deleted_with*: for each deleted file, all that its process has deleted in a row.
    """

    def __init__(self) -> None:
        self.out_of: dict[str, Write] = {}
        self.into: dict[str, Write] = {}
        self.linked: set[str] = set()
        self.deleted_with: dict[str, list[str]] = {}
        self.rank: dict[str, int] = {}  # of the renames in `out_of`; their times can be equal

    async def read(self, writers: KnownWriters) -> None:
        writes: list[Write] = []
        async for writer in in_slices(filter(None, map(writers.get, writers.ids()))):
            writes += (one for one in writer.writes if one.kind in (Kind.MOVE, Kind.LINK))
            for kind, row in groupby(writer.writes, lambda one: one.kind):
                if kind is Kind.DELETE:
                    keys = [one.key for one in row if not one.key.endswith("/")]
                    self.deleted_with.update(dict.fromkeys(keys, keys))
        async for rank, write in in_slices(enumerate(sorted(writes, key=lambda one: one.began_ns))):
            is_link = write.kind is Kind.LINK or write.source in self.linked
            (self.linked.add if is_link else self.linked.discard)(write.key)
            if write.kind is Kind.MOVE:
                self.out_of[write.source] = self.into[write.key] = write
                self.rank[write.source] = rank

    def is_replaced(self, key: str) -> bool:
        """Returns whether the job has renamed something over a name, which was therefore never missing."""
        return key in self.into and self.into[key].replaced_ns is not None

    def is_exchanged(self, directory: str) -> bool:
        writes = self.into.get(directory), self.out_of.get(directory)
        return any(write and write.replaced_ns is not None for write in writes)


class MoveGroup(NamedTuple):
    """Renames that the job has made at one time. *vacated*: a file that is deleted instead, before it is written."""

    at_ns: int
    moves: list[Move]
    vacated: Difference | None = None


class StoreFacts(Protocol):
    """replicator.writeback.switching.switch describes the methods."""

    def hidden_name(self, key: str, purpose: str) -> str: ...

    def is_obsolete(self, row: StoredObject) -> bool: ...

    def is_staying(self, key: str) -> bool: ...

    def may_move(self, key: str) -> bool: ...

    async def ino_of(self, key: str) -> int: ...

    async def has_exactly(self, key: str, rows: list[StoredObject]) -> bool: ...


class MovePlanner:
    """Plans for the *changes* of a cut, and updates them to those that remain after the renames.

    - `fills`: by its final key, the hidden name and the contents of each directory to make.
    - `lost`: the objects that the renames remove.
    - `backups`: uploads that must precede the renames of files. `copies`: uploads that must not become links.
    """

    def __init__(
        self,
        transfer: TransferContext,
        changes: dict[str, Difference],
        job: JobRenames,
        store: StoreFacts,
    ) -> None:
        self.changes = changes
        self.groups: list[MoveGroup] = []
        self.fills: dict[str, tuple[str, list[Difference]]] = {}
        self.lost: list[StoredObject] = []
        self.backups: set[str] = set()
        self.copies: list[str] = []
        self._transfer = transfer
        self._objects = transfer.objects
        self._number_of = transfer.index.node_ids.ino
        self._job = job
        self._store = store
        self._arrivals: dict[InodeNumber, Difference] = {}
        self._below: dict[str, list[str]] = {}  # the changed keys of each arriving directory
        self._synced: list[tuple[int, str]] = []  # the times and keys of closed files, in order
        self._notes: set[str] = set()  # those of them that are no part of a save
        self._former: dict[str, list[int]] = {}  # node ids that a directory has had
        self._seen: set[str] = set()
        self._placing: set[str] = set()
        self._vacated: set[str] = set()
        self._vacating: dict[str, MoveGroup] = {}  # the rename from each directory
        self._moved_ns: dict[str, int] = {}  # of all keys in `groups`
        self._above_moved: set[str] = set()

    async def plan(self, *, may_hide: bool) -> None:
        """*may_hide*: whether hidden directories are possible, which need an intent."""
        self._may_hide, files = may_hide, []
        async for key, found in in_slices(self.changes.items()):
            if found.new is not None and found.has_new_contents:
                self._arrivals[self._number_of(found.new.attr.ino)] = found
                if key.endswith("/"):
                    self._below[key] = []
                elif stat.S_ISREG(found.new.attr.mode):
                    files.append(key)
                if found.is_synced and FileUse.OUTPUT not in found.new.usage:
                    self._synced.append((found.new.attr.ctime_ns, key))
                    if found.is_stepwise:
                        self._synced.append((found.since_ns, key))
                    if not (found.checkpoint or found.is_data):
                        self._notes.add(key)
        self._synced.sort()
        async for key in in_slices(files if self._job.into else ()):
            self._add_returned(self.changes[key])
        async for key in in_slices(self.changes if self._below else ()):
            for top in self._below.keys() & prefixes_above(key):
                self._below[top].append(key)
        for key in sorted(self._below.keys() & self._job.into.keys()):
            self._recognize(key)
        # a directory can be renamed into a new one, which is then not free
        async for key in in_slices(tops := sorted(self._below, key=self._outer_and_early_first)):
            if key in self.changes and (self._source_of(key) or self._objects.has_below(key)):
                await self._place(key)
        async for key in in_slices(tops):
            await self._place(key)
        for key in self._vacating.keys() & self._job.into.keys() & self._job.out_of.keys():
            # The cut lies between `mv last prev` and `mv tmp last`, so last/ stays until prev/ has come.
            group, due_ns = self._vacating[key], self._moved_ns.get(self._job.out_of[key].key, 0)
            if group.at_ns < due_ns and not self._is_refilled(key):
                self.groups.remove(group)
                self.groups.append(group._replace(at_ns=due_ns))
        await self._rename_files(files)

    def _outer_and_early_first(self, key: str) -> tuple[int, int, str]:
        renamed = self._job.into.get(key)
        return key.count("/"), self._job.rank[renamed.source] if renamed else 0, key

    def _add(self, group: MoveGroup) -> None:
        keys = [key for move in group.moves for key in (move.source, move.key)]
        at_ns = max([group.at_ns, *(self._moved_ns.get(key, 0) for key in keys)])
        for key in self._vacating.keys() & keys:
            # After skipped saves, last/ moves to older/ early. It must stay until its successor is due.
            self.groups.remove(earlier := self._vacating.pop(key))
            self._add(earlier._replace(at_ns=at_ns))
        self.groups.append(group._replace(at_ns=at_ns))
        self._moved_ns.update(dict.fromkeys(keys, at_ns))
        self._above_moved.update(top for key in keys for top in prefixes_above(parent_of(key)))
        for move in group.moves:
            self._vacated.add(move.source)
            self._vacated.discard(move.key)

    def _is_moved(self, key: str) -> bool:
        """Returns whether a planned rename changes something at, above or below a key."""
        return key in self._above_moved or bool(self._moved_ns.keys() & {key, *prefixes_above(key)})

    async def _is_free(self, key: str) -> bool:
        if key in self._vacated:
            return True
        if self._is_moved(key) or self._objects.has_below(key.rstrip("/") + "/"):
            return False
        return not (any(map(self._objects.get, paths_above(key))) or await self._store.ino_of(key))

    def _source_of(self, key: str) -> StoredObject | None:
        """Returns the object that has the new contents of a key, under a name that it loses."""
        found = self.changes.get(key)
        if found is None or found.new is None or not found.has_new_contents:
            return None
        attr, nodes = found.new.attr, [found.new.attr.ino]
        if key.endswith("/"):  # in a cluster, its rename has given it another node id
            nodes += self._transfer.index.node_ids.older(self._number_of(attr.ino))
            nodes += self._former.get(key, ())
        for row in (row for node in nodes for row in self._objects.of(node) if row.key != key):
            is_source = row.version == attr.version and not row.key.startswith(SPARE)
            if is_source and self._is_leaving(row) and not self._is_moved(row.key):
                return row
        return None

    def _is_leaving(self, row: StoredObject) -> bool:
        if (found := self.changes.get(row.key)) is None:
            is_known = self._store.is_obsolete(row)
        else:
            is_known = found.old == row and (found.new is None or found.has_new_contents)
        return is_known and self._store.may_move(row.key)

    def _is_refilled(self, key: str) -> bool:
        return key in self.changes and self.changes[key].new is not None

    def _vacate(self, row: StoredObject) -> Difference | None:
        left = self.changes.pop(row.key, None)
        if left is not None and left.new is not None:
            self.changes[row.key] = left._replace(old=None)
        return left

    def _note_rename(self, source: str, top: str, rows: Iterable[StoredObject]) -> None:
        for row in rows:
            left, moved = self._vacate(row), moved_row(row, source, top)
            found = self.changes.pop(key := moved.key, None)
            if found is None or found.new is None:
                if left is not None and not self._store.is_staying(key):
                    self.changes[key] = left._replace(key=key, old=moved, new=None)
            elif not (
                moved.has_contents_of(found.new.attr) and moved.has_attributes_of(found.new.attr)
            ):
                self.changes[key] = found._replace(old=moved)

    # directories

    def _add_returned(self, found: Difference) -> None:
        """Adds the directory above a file that the job has renamed, rewritten, and given its name again."""
        for key in self._job.into.keys() & prefixes_above(found.key):
            row, at_ns = self._objects.get(key), self._job.into[key].began_ns
            if row is None or key in self._below or found.old is None or found.new is None:
                continue
            attr = self._transfer.index.attr(row.ino)
            if attr and found.old.mtime_ns < found.new.attr.mtime_ns <= at_ns + TICK_NS:
                self.changes.setdefault(key, found._replace(key=key, old=row, new=Version(attr)))
                self._below[key] = []

    def _recognize(self, key: str) -> None:
        """Finds a directory by one of its files. After two renames, a cluster has forgotten its stored node id."""
        files = (name for name in self._below[key] if not name.endswith("/"))
        name = next(files, "") if self._transfer.remote and not self._source_of(key) else ""
        if (file := self._source_of(name)) is None:
            return
        top = file.key.removesuffix(name.removeprefix(key))
        old = self.changes[top].old if top in self.changes and top.endswith("/") else None
        if old and top in self._job.out_of and self._number_of(old.ino) not in self._arrivals:
            self._arrivals[self._number_of(old.ino)] = self.changes[key]
            self._former[key] = [old.ino]

    async def _place(self, key: str) -> None:
        """Plans how a directory of the cut gets its name. Without a plan, it changes file by file."""
        if key in self._seen or len(self.groups) >= MAX_DIRECTORIES or key not in self.changes:
            return
        self._seen.add(key)
        old, is_exchanged = self._objects.get(key), self._job.is_exchanged(key)
        heir = self._arrivals.get(self._number_of(old.ino)) if old else None
        if is_exchanged and key in self._job.into:
            heir = None  # last/ changes first, and in one step
        if heir and heir.key != key and not self._is_recycled(heir.key):
            self._placing.add(key)
            await self._place(heir.key)  # `mv last prev` comes before `mv tmp last`
            self._placing.remove(key)
            if key not in self._vacated and not {heir.key} & {*self._placing, *self.fills}:
                return
        top = self.changes.get(key)
        if top is None or top.new is None or not self._store.may_move(key):
            return
        renamed = self._job.into.get(key)
        if renamed and renamed.began_ns < (old.mtime_ns if old else 0):
            renamed = None
        source = self._source_of(key)
        if source and (source.key.startswith(key) or key.startswith(source.key)):
            return
        replaced = None
        if not await self._is_free(key):
            replaced = await self._discardable(key, is_swapped=bool(renamed or source))
            if replaced is None:
                return
        at_ns = top.new.attr.ctime_ns
        if renamed and renamed.ino == self._number_of(top.new.attr.ino):
            # a later entry has changed its ctime, or else that is the more exact time
            at_ns = at_ns if 0 <= at_ns - renamed.began_ns < TICK_NS else renamed.began_ns
        contents = self._contents(key)
        if source is not None:
            files = [one.new.attr for one in contents if one.new and not one.is_output]
            files = [attr for attr in files if stat.S_ISREG(attr.mode)]
            unstored = [attr for attr in files if not self._objects.copy_of(attr)]
            # The store has half of tmp/, which the job has completed and then renamed.
            was_changed = (renamed or old) and any(
                attr.mtime_ns <= max(at_ns, renamed.began_ns if renamed else 0) for attr in unstored
            )
            stale = (was_changed or is_exchanged) and await self._discardable(
                source.key, is_swapped=True
            )
            if not stale and await self._rename_directory(source.key, key, at_ns, replaced):
                return
            # The new directory has links to these files, so the two must not be visible together.
            is_linked = len(unstored) < len(files) and (unstored or (is_exchanged and renamed))
            if stale and (is_linked or not self._is_refilled(source.key)):
                self._add(MoveGroup(at_ns, [self._discard(source.key, source.key, stale)]))
            at_ns += not (unstored or (is_exchanged and renamed))
        elif not (renamed or old):
            if (due_ns := self._time_of_new(top, contents)) is None:
                return
            at_ns = due_ns
        temporary = renamed.source if renamed and not is_exchanged else ""
        await self._make_directory(key, at_ns, replaced, temporary)

    def _time_of_new(self, top: Difference, contents: list[Difference]) -> int | None:
        """Returns when a directory appears that the job has filled in its place. None: no single time is right."""
        times_ns = {one.key: one.new.attr.ctime_ns for one in contents if one.new}
        at_ns, end_ns = min(times_ns.values()), max(times_ns.values())
        synced = self._synced[bisect(self._synced, (at_ns,)) : bisect(self._synced, (end_ns,))]
        is_interleaved = any(key not in times_ns for _, key in synced)
        if top.checkpoint and (weights := [one for one in contents if one.is_data]):
            # step_2/ follows all that was synced before its last weights.
            last_ns = max(times_ns[one.key] for one in weights)
            first_ns = min((ns for ns, key in synced if key in times_ns), default=last_ns)
            notes_ns = (ns for ns, key in synced if key in self._notes and key not in times_ns)
            if any(first_ns <= ns < last_ns for ns in notes_ns):
                return None  # done_0 has come between iter_7/part_0.h5 and iter_7/part_1.h5
            return last_ns if is_interleaved else at_ns
        if any(one.is_stepwise for one in contents):
            # Each file elsewhere may rely on a part of out/traj.xtc.
            others = (one for one in self._arrivals.values() if one.key not in times_ns)
            is_interleaved |= any(one.key[-1] != "/" and not is_plain_log(one) for one in others)
        return None if is_interleaved else at_ns  # done/2 must not come with done/1, before data/2

    def _is_recycled(self, key: str) -> bool:
        """Returns whether the job has overwritten all files of an old directory, and then swapped it in."""
        files = (one.new.attr for one in self._contents(key) if one.new and one.key[-1] != "/")
        is_swapped = key in self._job.into and self._objects.has_below(key)
        return is_swapped and not any(map(self._objects.copy_of, files))

    def _contents(self, key: str) -> list[Difference]:
        return [self.changes[name] for name in self._below[key] if self._is_refilled(name)]

    async def _rename_directory(
        self, source: str, key: str, at_ns: int, replaced: list[StoredObject] | None
    ) -> bool:
        rows = list(self._objects.below(source))
        is_rotation = bool(replaced) or self._is_refilled(source)
        if is_rotation:
            await self._add_linked(source, rows)
        async for row in in_slices(rows):
            if not self._may_leave(row) or (not is_rotation and self._transfer.holds(row.key)):
                return False
        move = Move(source, key, tuple(row.key.removeprefix(source) for row in rows))
        self._add(MoveGroup(at_ns, await self._replacing(move, replaced)))
        self._vacating[source] = self.groups[-1]
        self._note_rename(source, key, rows)
        return True

    async def _make_directory(
        self, key: str, at_ns: int, replaced: list[StoredObject] | None, temporary: str
    ) -> None:
        contents = self._contents(key)
        if not self._may_hide or len(contents) < 2:
            return
        if not temporary and any(
            one.key in self._job.into and self._source_of(one.key) for one in contents
        ):
            return  # mkdir step_4; mv last.pt step_4/
        hidden = self._store.hidden_name(key, "new")
        names = tuple(one.key.removeprefix(key) for one in contents)
        moves = [Move(hidden, key, names)]
        if (replaced or key in self._vacated) and await self._make_way(temporary, key, at_ns):
            moves = [Move(hidden, temporary, names), Move(temporary, key, names)]
        self._add(MoveGroup(at_ns, moves[:-1] + await self._replacing(moves[-1], replaced)))
        self.fills[key] = hidden, [self.changes.pop(one.key) for one in contents]

    async def _replacing(self, move: Move, rows: list[StoredObject] | None) -> list[Move]:
        """Returns a rename, with those that take the old directory out of its way."""
        if rows is None:
            return [move]
        key, renamed = move.key, self._job.out_of.get(move.key)
        if (
            renamed
            and renamed.key != move.source
            and not self._job.is_exchanged(key)
            and await self._make_way(renamed.key, key, renamed.began_ns)
        ):
            discard = self._discard(key, renamed.key, rows)
            return [Move(key, renamed.key, discard.names), move, discard]
        return [self._discard(key, key, rows), move]

    async def _make_way(self, name: str, key: str, at_ns: int) -> bool:
        """Returns whether the directory *key* can have another name for a moment."""
        if not name or name.startswith(key) or key.startswith(name):
            return False
        row = self._objects.get(name)
        if name in self._vacating or (
            row
            and name in self._job.into
            and name not in self._vacated
            and self._number_of(row.ino) in self._arrivals
        ):
            return False  # it is a link of a chain, such as last/ before prev/
        if parent_of(name) != parent_of(key) and not await self._store.ino_of(parent_of(name)):
            return False
        is_stale = name in self.changes and not any(
            self._is_refilled(row.key) for row in self._objects.below(name)
        )
        if is_stale and (rows := await self._discardable(name, is_swapped=True)):
            self._add(MoveGroup(at_ns, [self._discard(name, name, rows)]))
        return await self._is_free(name)

    def _may_leave(self, row: StoredObject) -> bool:
        found = self.changes.get(row.key)
        is_known = found.old == row if found else self._store.is_obsolete(row)
        return is_known and self._store.may_move(row.key)

    async def _add_linked(self, key: str, rows: list[StoredObject]) -> None:
        """Adds the files that the job has linked from an old directory into its successor: they are no differences."""
        async for row in in_slices(rows if key in self._below and key in self.changes else ()):
            attr = None if row.key in self.changes else self._transfer.paths.find(row.key)
            if attr and not stat.S_ISLNK(attr.mode) and row.has_contents_of(attr):
                new = Version(attr, row.named_keys)
                self.changes[row.key] = self.changes[key]._replace(key=row.key, old=row, new=new)
                self._arrivals.setdefault(self._number_of(attr.ino), self.changes[row.key])
                self._below[key].append(row.key)

    async def _discardable(self, key: str, *, is_swapped: bool) -> list[StoredObject] | None:
        """Returns the objects of a directory, if all of them can go at once."""
        if not self._may_hide or self._is_moved(key) or not self._objects.has_below(key):
            return None
        rows = list(self._objects.below(key))
        await self._add_linked(key, rows)
        async for row in in_slices(rows):
            # After `rm -r run; mkdir run`, the last safe checkpoint keeps its name.
            if not self._may_leave(row) or not (is_swapped or row.key in self.changes):
                return None
            if row.key not in self.changes and self._store.is_staying(row.key):
                return None
            elsewhere = self._transfer.paths.current_keys(row.ino)
            is_stored = any(one.key in elsewhere for one in self._objects.of(row.ino) if one != row)
            if (
                elsewhere
                and row.key[-1] != "/"
                and not (is_stored or self._number_of(row.ino) in self._arrivals)
            ):
                return None  # another round has yet to store it under its new name
        return rows if await self._store.has_exactly(key, rows) else None

    def _discard(self, key: str, source: str, rows: list[StoredObject]) -> Move:
        """Returns the last rename of the directory *key*, which then has the name *source*."""
        self.lost += rows
        for row in rows:
            self._vacate(row)
        names = tuple(row.key.removeprefix(key) for row in rows)
        hidden = self._store.hidden_name(key, "old")
        return Move(source, hidden, names, etags=tuple(row.etag for row in rows))

    # files

    async def _rename_files(self, keys: list[str]) -> None:
        sources = {key: row async for key in in_slices(keys) if (row := self._source_of(key))}
        pointers = self._objects.pointers() if sources else []
        named = PathSet(key for pointer in pointers for key in pointer.named_keys)
        rotated = (self.changes[key].new for key in sources if self._is_refilled(sources[key].key))
        began_ns = min((new.attr.ctime_ns for new in rotated if new), default=0)
        heirs = {row.key: key for key, row in sources.items()}
        async for first in in_slices(sorted(heirs, key=lambda key: self._job.rank.get(key, 0))):
            chain, source = [], first
            while source in heirs:  # `mv b c` comes before `mv a b`
                chain.append(source := heirs.pop(source))
            for key in reversed(chain):
                new = self.changes[key].new
                if new and self._is_renamed(sources[key], key, named):
                    await self._rename_file(sources[key], key, new.attr.ctime_ns, began_ns)
        await self._rotate_unstored(keys)

    def _is_renamed(self, row: StoredObject, key: str, named: PathSet) -> bool:
        """Returns whether the store is to rename a file. Otherwise it makes a copy, and deletes the file last."""
        if row.key not in self.changes:
            return False
        is_refilled, is_recorded = self._is_refilled(row.key), row.key in self._job.out_of
        if is_refilled and is_recorded:
            return True
        if key in self._job.linked or row.names or named.overlaps(row.key):
            if row.names and key not in self._job.linked and row.size <= SMALL_BYTES:
                self.copies.append(key)  # the next latest.tmp must not overwrite `latest`
            return False
        if last_name(row.key) == last_name(key) and not is_recorded:
            folder = self._objects.get(parent_of(row.key))
            if parent_of(row.key) and (folder is None or self._may_leave(folder)):
                return False  # its directory moves file by file, and stays whole until then
        if is_refilled and row.size <= SMALL_BYTES:
            self.copies.append(key)  # this is right after both `ln` and `mv`
            return False
        return not self._transfer.holds(row.key)

    async def _rename_file(self, row: StoredObject, key: str, at_ns: int, began_ns: int) -> None:
        """*began_ns*: the time of the first rename of a file that is written anew."""
        old = self.changes[key].old if key in self.changes else None
        if not self._store.may_move(key) or self._is_moved(row.key):
            return
        if not await self._store.has_exactly(row.key, [row]):
            return
        if old is None and not await self._is_free(key):
            return
        if old is not None:
            if self._is_moved(key) or self._number_of(old.ino) in self._arrivals:
                return
            if not await self._store.has_exactly(key, [old]):
                return
            is_freed = key in self._job.into and not self._job.is_replaced(key)
            if is_freed and self._may_hide:
                # After `rm prev.*`, the job has never shown backups of two saves.
                is_rewritten = self._is_refilled(row.key)
                await self._discard_files(key, old, (began_ns if is_rewritten else at_ns) - 1)
                old = None
            else:
                self.lost.append(old)
        move = Move(row.key, key, ("",), etags=(row.etag,), replaces=old.etag if old else ABSENT)
        self._add(MoveGroup(at_ns, [move]))
        self._note_rename(row.key, key, [row])

    async def _discard_files(self, key: str, old: StoredObject, at_ns: int) -> None:
        """Removes an object, and the others whose files the job has deleted in a row with its own."""
        rows = [old]
        for other in dict.fromkeys(self._job.deleted_with.get(key, ())):
            row = self._objects.get(other) if other != key else None
            if row is None or self._is_moved(other) or not self._is_leaving(row):
                continue
            if other not in self.changes and self._store.is_staying(other):
                continue
            is_deleted = not self._transfer.paths.current_keys(row.ino)
            if is_deleted and await self._store.has_exactly(other, [row]):
                rows.append(row)
        for row in rows:
            hidden = self._store.hidden_name(row.key, "old").rstrip("/")
            self._add(MoveGroup(at_ns, [Move(row.key, hidden, ("",), etags=(row.etag,))]))
            self.lost.append(row)
            self._vacate(row)

    async def _rotate_unstored(self, keys: list[str]) -> None:
        """Frees the names that the job has freed before its save, although the cut lacks the files that had them.

        The store has skipped a save, or the job has deleted its backup. Replacing the files would mix two saves.
        """
        job, heads = self._job, []
        async for key in in_slices(sorted(job.out_of.keys() & keys, key=job.rank.__getitem__)):
            found, renamed, before = self.changes.get(key), job.out_of[key], job.into.get(key)
            if found is None or found.old is None or found.new is None or self._is_moved(key):
                continue
            is_backup = before is not None and self._objects.get(before.source) is not None
            is_gone = not self._transfer.paths.current_keys(found.old.ino)
            if (
                is_gone
                and found.old.mtime_ns <= renamed.began_ns
                and not is_backup
                and self._is_leaving(found.old)
            ):
                at_ns = min(renamed.began_ns, found.new.attr.ctime_ns)
                heads.append((found, found.old, renamed.key, at_ns))
        at_ns = min((head[-1] for head in heads), default=0)
        async for found, old, name, _ in in_slices(heads if len(heads) > 1 else ()):
            if not self._is_refilled(name):
                await self._rename_file(old, name, at_ns, at_ns)
            elif await self._store.has_exactly(old.key, [old]):
                self._add(MoveGroup(at_ns, [], found))
        self.backups = {
            key
            for key in job.into.keys() & self.changes.keys()
            if self._objects.get(job.into[key].source) and self._is_refilled(job.into[key].source)
        }


def moved_row(row: StoredObject, source: str, key: str) -> StoredObject:
    """Returns the record of an object after it, or its directory, has moved from *source* to *key*."""
    if not source.endswith("/"):
        return row._replace(key=key)

    def moved(path: str) -> str:
        return key + path.removeprefix(source) if path.startswith(source) else path

    return row._replace(key=moved(row.key), names=SEPARATOR.join(map(moved, row.named_keys)))
