"""Changes the names of a cut together, once the store has its contents.

Invariants:
- The order is: new directories are filled under hidden names, the intent is whole (fs.storage.intents), directories
  move, and the other keys change as fs.upload.plan says.
- The checkpoint that a cut replaces leaves after the new manifest (fs.upload.deletions). The intent stays until then.
- An object in a hidden directory has no record, so its file does not count as stored.
- A directory that cannot be filled or moved changes file by file in the next round.
"""

from __future__ import annotations

import contextlib
import logging
import stat
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import Protocol

from fs.checkpoints.names import is_log
from fs.checkpoints.records import may_hold_weights, replace, series_id
from fs.keeper.book import KeptSeries
from fs.metadata.object_table import UNKNOWN_MTIME_NS, StoredObject
from fs.storage.base import HIDDEN, SPARE, PlainDirectory, StoreError, as_directory
from fs.storage.checksums import Digests
from fs.storage.directory.directories import STAGING
from fs.storage.directory.tree import parent_of
from fs.storage.intents import INTENTS, DirectoryMove, Intent, NameChange, remove_intent
from fs.storage.manifests import spare_key, write_record
from fs.storage.object_metadata import metadata_of
from fs.storage.ownership import is_shared
from fs.threads import for_each, in_slices, run_in_thread
from fs.types import Attr
from fs.upload.context import SnapshotOutdated, TransferContext
from fs.upload.deletions import EarlyDeletions, ReplacedObjects
from fs.upload.differences import Difference, Differences
from fs.upload.moves import MovePlanner, moved_row
from fs.upload.multipart import CompletedParts
from fs.upload.object_writer import MovedObject, ObjectWriter
from fs.upload.plan import Plan, make_plan
from fs.upload.remains import Remains
from fs.upload.scheduler import KEPT

log = logging.getLogger("ckptfs.upload")

MAX_CHANGES = 20_000  # of an intent


class SwitchOwner(Protocol):
    """The parts of fs.upload.publisher that a switch uses."""

    transfer: TransferContext
    writer: ObjectWriter
    differences: Differences
    remains: Remains
    deletions: EarlyDeletions
    unmovable: set[str]

    def start_task(self, task: Callable[[], Awaitable[None]]) -> None: ...

    def report_progress(self) -> None: ...

    async def next_progress(self) -> None: ...


class StagedRound(Protocol):
    """fs.upload.round describes the methods."""

    async def publish(self, plan: Plan) -> None: ...

    async def read(self, key: str, attr: Attr) -> bytes: ...

    def has_read(self, key: str) -> bool: ...

    async def parts_of(self, found: Difference) -> CompletedParts | None: ...

    async def put_private_directories(self, key: str) -> None: ...

    def is_needed(self, found: StoredObject) -> bool: ...

    def note_moved(self, found: Difference) -> None: ...


class Switch:
    """Takes *unit* to the cut of *own_round*. Raises SnapshotOutdated, KeyRefused."""

    def __init__(
        self, publisher: SwitchOwner, own_round: StagedRound, unit: str, replaced: ReplacedObjects
    ) -> None:
        self._publisher = publisher
        self._round = own_round
        self._unit = unit
        self._transfer = transfer = publisher.transfer
        self._objects = transfer.objects
        self._id = series_id(f"{unit}/{transfer.now_ns()}")
        self._key = f"{INTENTS}{self._id}.json"
        self._moves: list[DirectoryMove] = []
        self._filled: dict[str, MovedObject] = {}  # by their final keys
        self._new_keys: dict[tuple[int, int], str] = {}  # the first name of each new version
        self._replaced = replaced
        self._leaving: list[tuple[KeptSeries, StoredObject]] = []  # those of them in the intent
        self._written: Intent | None = None

    async def run(self, plan: Plan) -> None:
        self._publisher.remains.running.add(self._key)
        goes_on = False
        try:
            await self._run(plan)
            goes_on = bool(self._leaving and self._written and self._written.is_whole)
        finally:
            if goes_on:
                self._publisher.start_task(self._end_after_deletions)
            else:
                await self._end()

    async def _end_after_deletions(self) -> None:
        try:
            async for series, row in in_slices(self._leaving):
                while self._publisher.deletions.is_leaving(series, row):
                    await self._publisher.next_progress()
        finally:
            await self._end()
        self._publisher.report_progress()

    async def _end(self) -> None:
        try:  # after a cancellation, the next publisher removes it
            if self._written is not None:
                store = self._transfer.store
                await self._call(partial(remove_intent, store, self._key, self._written))
        finally:
            self._publisher.remains.running.discard(self._key)

    async def _run(self, plan: Plan) -> None:
        directory, rest = as_directory(self._transfer.store), plan
        if directory is not None and any(found.key.endswith("/") for found in plan.uploads):
            rest = await self._prepare_directories(directory, plan)
        later = await self._later_deletions(plan)
        if (
            _needs_intent(len(self._moves), rest, len(later))
            and (changes := await self._changes_of(rest)) is not None
        ):
            await self._write(Intent(1, tuple(self._moves), changes + later, is_whole=True))
        for move in self._moves:
            await self._move(move)
        if self._moves:
            left = {found.key for found in rest.uploads if found.has_new_contents}
            async for found in in_slices(plan.uploads):
                if found.key not in left:
                    self._round.note_moved(found)
        await self._round.publish(rest)

    async def _call(self, request: Callable[[], None]) -> bool:
        """Sends a request about the intent once. A store that fails it still gets the files."""
        try:
            await run_in_thread(request)
        except StoreError as error:
            log.info("cannot record the intent of an upload: %s", error)
            self._publisher.remains.has_intents = True
            return False
        return True

    async def _write(self, intent: Intent) -> bool:
        if not self._transfer.may_commit():
            return False
        self._written, store = intent, self._transfer.store
        mode = 0o600 if as_directory(store) else 0
        return await self._call(partial(write_record, store, self._key, intent, mode))

    # directories

    async def _prepare_directories(self, directory: PlainDirectory, plan: Plan) -> Plan:
        """Finds the moves, and fills the new directories. Returns the plan for all other keys."""
        transfer, unmovable = self._transfer, self._publisher.unmovable
        changes = {found.key: found for found in (*plan.first, *plan.last, *plan.uploads)}
        planner = MovePlanner(self._objects, changes, self._is_obsolete)
        planner.find_renames(
            lambda key: key not in unmovable and not transfer.holds(key),
            lambda key: key in plan.stays or (is_log(key) and transfer.paths.find(key) is not None),
        )
        for move in planner.renames:
            self._moves.append(replace(move, ino=await self._ino_of(directory, move.source)))
        vacated, new = {move.source for move in self._moves}, {}
        for top, below in planner.new_directories().items():
            if top in unmovable or any(one.new is None or one.old for one in below):
                continue
            if top in vacated or not await self._ino_of(directory, top):
                hidden = f"{parent_of(top)}{STAGING}{series_id(self._id + top)[:16]}/"
                names = tuple(found.key.removeprefix(top) for found in below)
                new[DirectoryMove(hidden, top, names)] = below
        if new and await self._write(Intent(1, tuple(new), (), is_whole=False)):
            for move, below in new.items():
                with self._or_file_by_file(move):
                    self._moves.append(replace(move, ino=await self._fill(directory, move, below)))
                for found in below:
                    del changes[found.key]
        if not self._moves:
            return plan
        return await run_in_thread(make_plan, changes, {}, transfer.sizes.single_put_bytes)

    def _is_obsolete(self, row: StoredObject) -> bool:
        retention = self._publisher.differences.retention
        may_be_retained = retention.promises.problem or retention.retained_as(row)
        return not may_be_retained and self._transfer.paths.find(row.key) is None

    async def _ino_of(self, directory: PlainDirectory, key: str) -> int:
        status = await self._transfer.caller.attempt(key, "reading", partial(directory.status, key))
        return 0 if status is None else status.st_ino

    @contextlib.contextmanager
    def _or_file_by_file(self, move: DirectoryMove) -> Iterator[None]:
        try:
            yield
        except (StoreError, SnapshotOutdated) as error:
            log.info("%s goes to the store file by file: %s", move.key, error)
            self._publisher.unmovable.add(move.key)
            raise SnapshotOutdated from error

    async def _fill(
        self, directory: PlainDirectory, move: DirectoryMove, below: list[Difference]
    ) -> int:
        """Makes a hidden directory. Returns its inode in the store."""
        put = partial(self._put_hidden, directory, move)
        await self._round.put_private_directories(parent_of(move.key))
        files, links, ino = [], [], 0
        async for found in in_slices(sorted(below, key=lambda one: one.key)):
            assert found.new is not None
            if found.key.endswith("/"):
                await put(found)
                ino = ino or await self._ino_of(directory, move.source)
            elif found.new.attr.nlink > 1 and not await self._round.parts_of(found):
                links.append(found)
            else:
                files.append(found)
        await for_each(files, put, int(self._transfer.caller.limiter.total_tokens))
        await for_each(links, put, 1)
        if await self._ino_of(directory, move.source) != ino:
            raise SnapshotOutdated("another program has moved a directory above it")
        # Another job may have removed it during a pause. Later files then make it again, even with the same inode.
        asking = partial(is_shared, self._transfer.store)
        if await self._transfer.caller.attempt(move.key, "reading", asking):
            for name in move.names:
                if not await self._ino_of(directory, move.source + name):
                    raise SnapshotOutdated("another job has removed a part of it")
        return ino

    async def _put_hidden(
        self, directory: PlainDirectory, move: DirectoryMove, found: Difference
    ) -> None:
        assert found.new is not None
        store, key, attr = self._transfer.store, found.key, found.new.attr
        hidden, version = move.source + key.removeprefix(move.key), (attr.ino, attr.version)
        row, entry_id = StoredObject.of_version(key, attr, found.new.names), None
        source, digests = self._objects.copy_of(attr), self._objects.digests(*version)
        if (first := self._filled.get(self._new_keys.get(version, ""))) is not None:
            source, digests = first.now._replace(key=first.source), first.digests
        if source is not None and source.etag and not stat.S_ISLNK(attr.mode):
            request = partial(
                store.copy, source.key, hidden, metadata_of(attr, digests), source.etag
            )
        elif ready := await self._round.parts_of(found):
            request = partial(directory.complete_as, key, ready.upload_id, ready.parts, hidden)
            digests, entry_id = ready.digests, ready.entry_id
            row = row._replace(mtime_ns=UNKNOWN_MTIME_NS) if ready.is_resumed else row
        elif attr.size > self._transfer.sizes.single_put_bytes and stat.S_ISREG(attr.mode):
            raise SnapshotOutdated(f"{key} is uploaded under another name")
        else:
            data, meta, digests = await self._small(found)
            request = partial(store.put, hidden, data, meta)
        etag = await self._transfer.caller.attempt(key, "uploading", request)
        row = row._replace(etag=etag, at_ns=self._transfer.now_ns())
        self._filled[key] = MovedObject(hidden, row, digests, entry_id)
        self._new_keys.setdefault(version, key)

    async def _small(self, found: Difference) -> tuple[bytes, dict[str, str], Digests | None]:
        assert found.new is not None
        attr, data = found.new.attr, found.new.text
        if data is None:
            data = await self._round.read(found.key, attr) if stat.S_ISREG(attr.mode) else b""
        return await self._publisher.writer.describe(found.key, attr, data)

    async def _move(self, move: DirectoryMove) -> None:
        await self._round.put_private_directories(parent_of(move.key))
        if move.is_new:
            moved = [self._filled[move.key + name] for name in move.names]
        else:
            moved = [
                MovedObject(row.key, moved_row(row, move.source, move.key))
                async for row in in_slices(list(self._objects.below(move.source)))
            ]
        with self._or_file_by_file(move):
            await self._publisher.writer.move(self._unit, move, moved)

    # the intent

    async def _changes_of(self, plan: Plan) -> tuple[NameChange, ...] | None:
        """Returns the steps of a plan; None if the store lacks contents for them."""
        changes = [self._deletion(found) for found in plan.first]
        async for found in in_slices(plan.uploads):
            if found.has_new_contents and not is_log(found.key):
                if (change := await self._creation(found)) is None:
                    return None
                changes.append(change)
        named = {change.key for change in changes} | self._filled.keys()
        async for found in in_slices(plan.last):
            assert found.old is not None
            later = self._publisher.differences.of(found.old.ino)
            is_moving = any(one.new and one.key not in named for one in later)
            if not (is_moving or found.key.startswith(HIDDEN + "/")):
                changes.append(self._deletion(found))
        return tuple(changes)

    async def _later_deletions(self, plan: Plan) -> tuple[NameChange, ...]:
        """Returns the steps that remove the replaced checkpoints, pointers first."""
        if not self._replaced or any(
            why is not KEPT and not is_log(key) for key, why in plan.stays.items()
        ):
            return ()  # a pointer that stays may name them
        planned = {found.key for found in (*plan.first, *plan.last, *plan.uploads)}
        moved = tuple(key for move in self._moves for key in (move.source, move.key))
        for series, rows in self._replaced.items():
            async for row in in_slices(rows):
                is_free = row.key not in planned and not row.key.startswith(moved)
                if is_free and self._is_obsolete(row) and not self._transfer.paths.keys(row.ino):
                    self._leaving.append((series, row))
        if len(planned) + len(self._leaving) > MAX_CHANGES:
            self._leaving = []
        self._leaving.sort(key=lambda one: (bool(one[1].names), one[1].key), reverse=True)
        return tuple(
            [
                NameChange(row.key, row.etag, series=series.record.name)
                async for series, row in in_slices(self._leaving)
            ]
        )

    def _deletion(self, found: Difference) -> NameChange:
        if (old := found.old) is None:
            return NameChange(found.key)
        is_needed = found.new is not None and self._round.is_needed(old)
        spare = spare_key(old.size, old.mtime_ns, old.key) if is_needed else ""
        return NameChange(found.key, old.etag, spare=spare)

    async def _creation(self, found: Difference) -> NameChange | None:
        assert found.new is not None
        attr, change = found.new.attr, self._deletion(found)
        version, is_file = (attr.ino, attr.version), stat.S_ISREG(attr.mode)
        if is_file and (source := self._objects.copy_of(attr)) is not None:
            for move in self._moves:
                if source.key.startswith(move.source):
                    source = moved_row(source, move.source, move.key)
                    break
            sources = source.key, spare_key(source.size, source.mtime_ns, source.key)
            meta = metadata_of(attr, self._objects.digests(*version))
            return replace(change, meta=meta, sources=sources, source_etag=source.etag)
        if ready := await self._round.parts_of(found):
            self._new_keys.setdefault(version, found.key)
            return replace(change, meta=metadata_of(attr, ready.digests), upload_id=ready.upload_id)
        if not is_file or not attr.size or found.new.text or self._round.has_read(found.key):
            data, meta, _ = await self._small(found)
            return replace(change, meta=meta, data=data)
        return None


def _needs_intent(moves: int, plan: Plan, later: int) -> bool:
    """Returns whether a kill between two requests could leave a part of a save."""
    files = [
        found for found in plan.uploads if found.has_new_contents and not found.key.endswith("/")
    ]
    files = [found for found in files if not is_log(found.key)]
    deleted = [found for found in (*plan.first, *plan.last) if not found.key.startswith(SPARE)]
    is_save = moves or any(one.old or may_hold_weights(one.key, one.size) for one in files)
    return bool(is_save) and 1 < moves + len(files) + len(deleted) + later <= MAX_CHANGES
