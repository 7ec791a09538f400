"""Lists, restores and erases deleted files for a user: those in the trash, and those that the store still has.

Invariants:
- A user sees, restores and erases only their own files, in directories that they may enter, or could before.
- A restore takes one deletion, the latest. It replaces nothing, and adds nothing to a checkpoint that was saved again.
- An entry leaves the trash only after the mount shows its file.
"""

import contextlib
import stat
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Iterable
from functools import partial

import trio

from fs.checkpoints.completeness import objection
from fs.errors import CkptfsError
from fs.metadata.object_table import UNKNOWN_MTIME_NS, StoredObject
from fs.metadata.paths import directory_of
from fs.policy.series import UploadAction
from fs.storage.base import ABSENT, HIDDEN, KeyTaken, ObjectInfo, as_directory
from fs.storage.nested_stores import prefixes_above
from fs.storage.object_metadata import PREFIX, name_of_part, rights_as_metadata
from fs.storage.trash import TrashEntry, copy_object, upload_again
from fs.threads import for_each, in_slices, run_in_thread
from fs.types import ROOT_INO, Attr
from mount.node.commands.owners import is_reachable
from mount.node.node import Node
from mount.protocol.answers import RetainedAnswer, RetainedReport
from mount.protocol.permissions import SEARCH, caller
from replicator.writeback.others.bucket_watch import BucketWatch
from replicator.writeback.planning.retention import PAGE_OBJECTS
from replicator.writeback.planning.trash_contents import deletions_in
from replicator.writeback.transfer.proof import head_or_none
from replicator.writeback.transfer.stages import ObjectStep, in_stages
from replicator.writeback.transfer.trash import REQUESTS

POLL_S, KEEPER_S = 0.1, 3.0
SHOW_ATTEMPTS = 600
OTHER_READERS = 0o055
LISTED_NAMES = 20  # more deleted names of one directory share a line


def is_below(key: str, path: str) -> bool:
    return not path or f"{key}/".startswith(f"{path}/")


def _stands_for(entry: TrashEntry, attr: Attr | None) -> bool:
    """Returns whether a file in the mount is that of an entry."""
    if attr is None or stat.S_IFMT(attr.mode) != (stat.S_IFMT(entry.mode) or stat.S_IFREG):
        return False
    has_size = attr.size == entry.size or not stat.S_ISREG(attr.mode)
    return entry.is_directory or (has_size and entry.mtime_ns in (attr.mtime_ns, UNKNOWN_MTIME_NS))


class UserTrash:
    """The deleted files at or below *path*, for the caller. All methods raise CkptfsError."""

    def __init__(self, node: Node, path: str) -> None:
        self._node = node
        self._path = path
        uploads = node.require_uploads()
        self._transfer, self._differences = uploads.transfer, uploads.differences
        self._publisher, self.trash = uploads.publisher, uploads.publisher.writer.trash
        self._directories: defaultdict[str, list[TrashEntry]] = defaultdict(list)

    async def look_up(self, key: str) -> Attr | None:
        """Returns the file of a key, or the one that is in its way. A single mount may have to ask the store."""
        attr: Attr | None = self._node.vfs.getattr(ROOT_INO)
        for part in filter(None, key.split("/")):
            if attr is None or not stat.S_ISDIR(attr.mode):
                break
            attr = await self._node.vfs.lookup(attr.ino, name_of_part(part))
        return attr

    async def settle(self) -> None:
        """Waits until the files that have just been deleted are in the trash."""
        differences, path, trash = self._differences, self._path, self.trash
        with differences.book.awaiting(path):
            await self._publisher.wait_until(self._transfer.may_commit)
            await differences.update()
            with trio.move_on_after(KEEPER_S):  # it may be about to give up the last save
                await self._publisher.wait_until(lambda: differences.book.is_settled(path))
            while await self._is_moving() or any(is_below(one.key, path) for one in trash.intended):
                self._publisher.wake()
                await trio.sleep(POLL_S)

    async def _is_moving(self) -> bool:
        differences, is_moving = self._differences, False
        await differences.update()
        async for found in differences.below(self._path):
            decision = differences.decisions.get(found.key)
            if found.old is None or (decision and decision.action is UploadAction.SKIP):
                continue
            if caller.get().acts_for(found.old.uid) and (
                not found.new or self.trash.wants(found.old)
            ):
                if reason := self._transfer.caller.refusal(found.key):
                    raise CkptfsError(f"the store has not finished its deletion: {reason}")
                is_moving = True
        return is_moving

    async def entries(self) -> list[TrashEntry]:
        """Returns all entries, also of other users and of objects that are still under their keys."""
        await self._differences.update()
        await self.trash.load()
        transfer, deleted = self._transfer, self._differences.retention.deleted
        entries = {}
        async for entry in in_slices(self.trash):
            if entry.is_directory:
                self._directories[entry.key].append(entry)
            if is_below(entry.key, self._path):
                entries[entry.key, entry.etag, entry.stored_ns] = entry
        async for row in self._rows():
            if transfer.paths.find(row.key) or row.key.startswith(HIDDEN + "/"):
                continue
            if deleted.is_deleted(row) or not transfer.paths.current_keys(row.ino):
                entries.setdefault((row.key, row.etag, row.at_ns), self.trash.describe(row))
        for directory in sorted({directory_of(entry.key) for entry in entries.values()}):
            await self.look_up(directory)
        return list(entries.values())

    async def _rows(self) -> AsyncIterator[StoredObject]:
        """Yields the objects that may have lost their files. The top of a mount can have millions of others."""
        objects = self._transfer.objects
        async for row in in_slices(objects.at_or_below(self._path) if self._path else ()):
            yield row
        position, has_more = "", not self._path
        while has_more:
            position, rows = objects.deleted_page(position, PAGE_OBJECTS)
            has_more = bool(position)
            await trio.lowlevel.checkpoint()
            for row in rows:
                yield row

    def former_directory(self, key: str, entry: TrashEntry) -> TrashEntry | None:
        """Returns a directory above an entry as it was when it was deleted."""
        later = (
            one for one in self._directories.get(key, ()) if one.deleted_ns >= entry.deleted_ns
        )
        return min(later, key=lambda one: one.deleted_ns, default=None)

    def is_own(self, entry: TrashEntry) -> bool:
        user = caller.get()
        if user.is_manager:
            return True
        above = [self.former_directory(key, entry) for key in prefixes_above(entry.key)]
        top = next(filter(None, above), entry)  # another user may have taken its name
        if entry.uid != user.uid or not is_reachable(self._transfer.index, top.key):
            return False
        root = self._node.vfs.getattr(ROOT_INO)
        attrs = (root._replace(mode=one.mode, uid=one.uid, gid=one.gid) for one in above if one)
        return all(user.may(attr, SEARCH) for attr in attrs)

    def has_returned(self, entry: TrashEntry, key: str = "") -> bool:
        return _stands_for(entry, self._transfer.paths.find(key or entry.key))

    # ls --store

    async def reports(self) -> RetainedAnswer:
        """Returns the checkpoints that only the store has, and the topmost other paths of each deletion."""
        answer, entries = RetainedAnswer(), await self.entries()
        entries = [
            one
            async for one in in_slices(entries)
            if one.is_directory or not self.has_returned(one)
        ]
        checkpoints = defaultdict[tuple[str, int | None], list[TrashEntry]](list)
        async for number, deletion in in_slices(enumerate(deletions_in(entries))):
            async for entry in in_slices(one for one in deletion if one.checkpoint):
                if entry.record_key:
                    checkpoints[entry.checkpoint, number].append(entry)
                elif name := self._staying_checkpoint(entry):
                    checkpoints[name, None].append(entry)
            own = [one async for one in in_slices(deletion) if self.is_own(one)]
            lines = await _by_topmost_path([one for one in own if not one.is_rotated])
            answer.deleted += filter(None, (_report([path], some) for path, some in lines.items()))
        async for (_, place), some in in_slices(checkpoints.items()):
            files = [one for one in some if not one.is_directory]
            # A user cannot restore a checkpoint that has a file of another one.
            if (report := _report(sorted({one.checkpoint for one in some}), files)) and all(
                map(self.is_own, files)
            ):
                report.problem = objection(one.key for one in files)
                report.deleted_ns *= place is not None
                answer.retained.append(report)
        return answer

    def _staying_checkpoint(self, entry: TrashEntry) -> str:
        """Returns the checkpoint of an entry that stays under its key. It may have model_5.pt and optim_5.pt."""
        row = self._transfer.objects.get(entry.key)
        group = row and self._differences.retention.group_of(row)
        is_changing = self._differences.is_pending(entry.key)
        return (
            "" if not group or is_changing or self._transfer.paths.find(group.entry) else group.name
        )

    # restore

    def require_same_places(self, deletion: list[TrashEntry], free: Iterable[TrashEntry]) -> None:
        """Raises CkptfsError if a deleted directory has a successor to which some entries must not return."""
        paths, book = self._transfer.paths, self._differences.book
        checkpoints = {entry.checkpoint for entry in deletion}
        # one entry of each directory and checkpoint
        for entry in {(directory_of(one.key), one.checkpoint): one for one in free}.values():
            for key in prefixes_above(directory_of(entry.key)):
                former, now = self.former_directory(key, entry), paths.find(key)
                if former is None or now is None:
                    continue
                if now.uid != former.uid or now.mode & ~former.mode & OTHER_READERS:
                    text = "has another owner or more readers than the deleted directory"
                    raise CkptfsError(f"{key} {text}; restore it elsewhere with --to")
                group = book.group_of(entry.key)
                if (
                    group is None
                    or key != directory_of(group.entry)
                    or is_below(self._path, group.entry)
                ):
                    continue
                groups = (book.group_of(other) for other, _ in paths.entries_in(key))
                others = (one for one in groups if one and one.series == group.series)
                numbers = [one.numbers for one in others if one.entry not in checkpoints]
                if numbers and max(numbers) < group.numbers:
                    text = f"has a new run, whose job would resume from {group.label}"
                    raise CkptfsError(f"{key} {text}; restore it elsewhere with --to")

    async def require_copies(self, entries: list[TrashEntry]) -> dict[TrashEntry, ObjectInfo]:
        """Returns the objects of some entries. Only a directory may lack one."""
        store, infos = self._transfer.store, {}

        async def head(entry: TrashEntry) -> None:
            if info := await run_in_thread(head_or_none, store, entry.copy, abandon_on_cancel=True):
                infos[entry] = info
                if not (entry.record_key or entry.is_directory) and info.etag != entry.etag:
                    raise CkptfsError(
                        f"the store does not have all of it: {entry.key} was replaced there"
                    )
            elif not entry.is_directory:
                raise CkptfsError(
                    f"the store does not have all of it: {entry.key} is missing there"
                )

        await for_each(entries, head, REQUESTS)
        return infos

    async def copy_back(
        self, keys: dict[TrashEntry, str], infos: dict[TrashEntry, ObjectInfo]
    ) -> None:
        """Gives each entry an object and a name: directories from the top, and markers after their weights."""
        store = self._transfer.store

        def copy(entry: TrashEntry) -> None:
            if keys[entry] == entry.copy:
                return  # it is still under its key
            # The object of another program has no attributes, and would inherit other ones now.
            meta = rights_as_metadata(entry.mode, entry.uid, entry.gid)
            if entry.mtime_ns != UNKNOWN_MTIME_NS:
                meta[PREFIX + "mtime-ns"] = str(entry.mtime_ns)
            with contextlib.suppress(KeyTaken):  # by an interrupted restore, or by a newer file
                info, is_copy = (
                    infos.get(entry),
                    keys[entry] != entry.key and not entry.is_directory,
                )
                if (
                    info and is_copy and as_directory(store)
                ):  # a hard link would follow changes of the original
                    upload_again(store, info, keys[entry], meta | info.meta, ABSENT)
                elif info:
                    copy_object(store, info, keys[entry], meta | info.meta, ABSENT)
                else:
                    store.put(keys[entry], b"", meta | {PREFIX + "kind": "directory"}, ABSENT)

        def step(entry: TrashEntry) -> ObjectStep:
            run = partial(run_in_thread, copy, entry, limiter=self.trash.limiter)
            return ObjectStep(keys[entry], entry.size, entry.is_pointer, (), run)

        levels = defaultdict(list)
        for entry, key in keys.items():
            if entry.is_directory:
                levels[key.count("/")].append(step(entry))
        large_bytes = self._transfer.sizes.single_put_bytes
        files = sorted(
            (entry for entry in keys if not entry.is_directory),
            key=lambda one: (
                one.is_pointer,
                one.size <= large_bytes,
                -one.key.count("/"),
                one.mtime_ns,
            ),
        )
        stages = [levels[depth] for depth in sorted(levels)]
        stages += in_stages(list(map(step, files)), large_bytes)
        for stage in stages:
            await for_each(stage, lambda one: one.run(), REQUESTS)
        for stage in stages:
            await for_each((one.key for one in stage), self._show, REQUESTS)
        async for key in in_slices(keys.values()):  # the run needs a safe save again
            if attr := self._transfer.paths.find(key):
                self._differences.book.note(self._transfer.index.node_ids.ino(attr.ino))
        if isinstance(watch := self._node.store_watch, BucketWatch):
            watch.copies.accept(set(keys.values()))

    async def _show(self, key: str) -> None:
        """Gives a new object its name. A pending change of a directory above it can delay that."""
        assert self._node.arrivals is not None
        for attempts_left in reversed(range(SHOW_ATTEMPTS)):
            try:
                await self.look_up(key)  # in a directory that is not listed yet, this finds it
                await self._node.arrivals.add_all([key])
                return
            except CkptfsError:
                if not attempts_left:
                    raise
                await trio.sleep(POLL_S)

    # restore --erase

    async def erase(self) -> list[TrashEntry]:
        """Erases the caller's entries, and keeps their objects that are still leaving out of the trash."""
        user = caller.get()
        own = [one async for one in in_slices(await self.entries()) if self.is_own(one)]
        own = [one async for one in in_slices(own) if one.record_key or not one.is_rotated]
        async for entry in in_slices(own):
            self.trash.forgo(entry)
        await self.trash.erase(entry for entry in own if entry.record_key)
        for path in {
            one.checkpoint or one.key for one in own if not (one.record_key or one.is_directory)
        }:
            await self._publisher.keeper.accept(
                path, None if user.is_manager else user.uid
            )  # it has kept them
        self._publisher.retry_now()
        self._publisher.reconsider()
        await self.settle()
        return own


async def _by_topmost_path(deletion: list[TrashEntry]) -> dict[str, list[TrashEntry]]:
    """Returns the entries of each deleted path that is no checkpoint."""
    directories = {entry.key for entry in deletion if entry.is_directory}
    by_top, lines = defaultdict(list), defaultdict[str, list[TrashEntry]](list)
    async for entry in in_slices(deletion):
        above = (key for key in prefixes_above(entry.key) if key in directories)
        by_top[next(above, entry.checkpoint or entry.key).rstrip("/")].append(entry)
    tops = [top for top, some in by_top.items() if top != some[0].checkpoint]
    crowded = Counter(map(directory_of, tops))
    for top in tops:
        home = directory_of(top)
        lines[home + "*" if crowded[home] > LISTED_NAMES else top] += by_top[top]
    return lines


def _report(paths: list[str], entries: list[TrashEntry]) -> RetainedReport | None:
    if not (files := [entry for entry in entries if not entry.is_directory]):
        return None
    size_bytes, stored_ns = sum(one.size for one in files), max(one.stored_ns for one in files)
    deleted_ns = max(entry.deleted_ns for entry in entries)
    return RetainedReport(paths, len(files), size_bytes, stored_ns, "", deleted_ns)
