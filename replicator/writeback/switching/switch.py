"""Step 4 of a round: changes the names of a cut together, once the store has its contents.

Invariants:
- The order is: new directories are filled under hidden names, the intent is whole (fs.storage.intents), and the names
  change (replicator.writeback.switching.moves, replicator.writeback.switching.switch_order).
- The checkpoint that a cut replaces leaves after the new manifest (replicator.writeback.planning.deletions). The intent
  stays until then.
- An object in a hidden directory has no record, so its file does not count as stored.
- A directory that cannot be filled or moved changes file by file in the next round.
"""

import contextlib
import dataclasses
import logging
import stat
from collections.abc import Iterator, Sequence
from functools import partial
from typing import NamedTuple

import trio

from fs.checkpoints.kinds import SMALL_BYTES
from fs.checkpoints.records import replace, series_id
from fs.metadata.object_table import UNKNOWN_MTIME_NS, StoredObject
from fs.policy.series import UploadDecision
from fs.storage.base import (
    HIDDEN,
    SPARE,
    Move,
    PlainDirectory,
    StoreError,
    as_directory,
    is_silence,
)
from fs.storage.checksums import Digests
from fs.storage.directory.directories import STAGING, is_staged
from fs.storage.directory.renames import Origins
from fs.storage.directory.tree import last_name, parent_of
from fs.storage.directory.updated_files import updates_of
from fs.storage.intents import INTENTS, Intent, NameChange, remove_intent
from fs.storage.manifests import spare_key, write_record
from fs.storage.object_metadata import metadata_of
from fs.threads import for_each, in_slices, run_in_thread
from fs.writers.writes import Writer
from replicator.saves.book import KeptSeries
from replicator.writeback.context import CutOutdated, Events, TransferContext
from replicator.writeback.cutting.cutter import Cut
from replicator.writeback.cutting.open_outputs import OpenOutputs
from replicator.writeback.manifests.store_side import SafeStore
from replicator.writeback.planning.deletions import EarlyDeletions, ReplacedObjects
from replicator.writeback.planning.differences import Difference, Differences
from replicator.writeback.planning.plan import Plan, make_plan
from replicator.writeback.planning.scheduler import KEPT
from replicator.writeback.planning.synced_order import is_plain_log
from replicator.writeback.staging.contents import CutContents
from replicator.writeback.staging.parts import Parts
from replicator.writeback.switching.moves import JobRenames, MovePlanner, moved_row
from replicator.writeback.switching.objects import ObjectChanges
from replicator.writeback.switching.spare_copies import SpareCopies
from replicator.writeback.switching.switch_order import SwitchStep, order_steps, shards_of
from replicator.writeback.transfer.lost_updates import replaces_unread
from replicator.writeback.transfer.object_writer import PERMISSION_POLL_S, MovedObject, ObjectWriter
from replicator.writeback.transfer.remains import Remains

log = logging.getLogger("ckptfs.upload")

MAX_CHANGES = 20_000  # of an intent
MAX_OUTPUT_BYTES = 4 << 20  # of synced files in an intent, beside those that the round has read


class Switched(NamedTuple):
    """*spared*: deleted inodes whose objects stay for the keeper. *replaced*: those that the new save replaces."""

    has_changed: bool
    spared: set[int]
    replaced: ReplacedObjects


@dataclasses.dataclass
class Switch:
    """Takes *unit* to one cut. All rounds share *unmovable*. Raises CutOutdated, KeyRefused."""

    unit: str
    transfer: TransferContext
    differences: Differences
    writer: ObjectWriter
    safe: SafeStore
    outputs: OpenOutputs
    deletions: EarlyDeletions
    remains: Remains
    contents: CutContents
    parts: Parts
    spares: SpareCopies
    changes: ObjectChanges
    unmovable: set[str]
    events: Events

    def __post_init__(self) -> None:
        transfer = self.transfer
        self._objects = transfer.objects
        self._id = self._key = ""  # of the intent
        self._directory = as_directory(transfer.store)
        self._requests = int(transfer.caller.limiter.total_tokens)
        self._moves: list[Move] = []
        self._filled: dict[str, MovedObject] = {}  # by their hidden keys
        self._stays: dict[str, UploadDecision] = {}
        self._moving: dict[str, Difference] = {}  # the uploads that the moves make
        self._lost: dict[str, StoredObject] = {}  # the objects that the moves remove
        self._appended: dict[str, int] = {}  # the stored bytes of the outputs that grow in place
        self._spare_bytes = MAX_OUTPUT_BYTES
        self._new_keys: dict[tuple[int, int], str] = {}  # the first name of each new version
        self._replaced: ReplacedObjects = {}
        self._leaving: list[tuple[KeptSeries, StoredObject]] = []  # those of them in the intent
        self._written: Intent | None = None

    async def to_cut(self, cut: Cut, plan: Plan, series: set[KeptSeries]) -> Switched:
        """Carries out a staged plan. *series*: those that get new objects."""
        spared = cut.spared | self.deletions.spared_since(cut.changes, plan.stays)
        self._replaced = await self.deletions.replaced_by(
            spared, plan.uploads, is_whole=cut.has_whole_save
        )
        if plan.uploads or plan.first or plan.last:
            self.changes.follow(cut)
            # The old .metadata leaves first, so the intent needs an object from which to copy the new one.
            await self.parts.complete_temporary(plan.uploads)
            # After a crash, a new mount checks only the series that are marked as unfinished.
            async with self.safe.changing(series):
                if any(one.recovered_s >= cut.at_s for one in series):
                    raise CutOutdated  # the cut may have the torn step_2/ that was just undone
                # last.pt is the only safe checkpoint until its successor has a manifest.
                await self.spares.save_kept(plan.uploads, self.changes.require_unchanged)
                await self.run(plan)
        return Switched(self.changes.has_changed, spared, self._replaced)

    async def run(self, plan: Plan) -> None:
        """Changes the names."""
        self._id = series_id(f"{self.unit}/{self.transfer.now_ns()}")
        self._key = f"{INTENTS}{self._id}.json"
        self.remains.running.add(self._key)
        goes_on = False
        try:
            await self._run(plan)
            goes_on = bool(self._leaving and self._written and self._written.is_whole)
        finally:
            if goes_on:
                self.events.start_task(self._end_after_deletions)
            else:
                await self._end()

    async def _end_after_deletions(self) -> None:
        try:
            async for series, row in in_slices(self._leaving):
                while self.deletions.is_leaving(series, row):
                    await self.events.next_progress()
        finally:
            await self._end()
        self.events.report_progress()

    async def _end(self) -> None:
        try:  # after a cancellation, the next publisher removes it
            if self._written is not None:
                await run_in_thread(remove_intent, self.transfer.store, self._key, self._written)
        except StoreError as error:
            log.info("cannot remove the intent of an upload: %s", error)
            self.remains.has_intents = True
        finally:
            self.remains.running.discard(self._key)

    async def _run(self, plan: Plan) -> None:
        self._stays = plan.stays
        steps = await self._prepare(plan)
        later = await self._later_deletions(plan)
        if (intent := await self._intent_for(steps, later)) is not None:
            await self._write(intent)
        for step in steps:
            await (self.changes.publish(step) if isinstance(step, Plan) else self._move(step))

    async def _write(self, intent: Intent) -> bool:
        """Writes the intent, and retries while the store is silent or busy. Returns False after any other error."""
        store = self.transfer.store

        def write() -> bool:
            try:
                write_record(store, self._key, intent, 0o600 if as_directory(store) else 0)
            except StoreError as error:
                self.remains.has_intents = True
                if is_silence(error):
                    raise
                log.info("cannot record the intent of an upload: %s", error)
                return False
            return True

        while not self.transfer.may_commit():  # noqa: ASYNC110 (no event to wait for)
            await trio.sleep(PERMISSION_POLL_S)
        self._written = intent
        return await self.transfer.caller.call(self._key, "writing", write)

    # replicator.writeback.switching.moves.StoreFacts

    def hidden_name(self, key: str, purpose: str) -> str:
        return f"{parent_of(key)}{STAGING}{series_id(self._id + key + purpose)[:16]}/"

    def is_obsolete(self, row: StoredObject) -> bool:
        """Returns whether an object can be discarded with its directory."""
        return self._is_unwanted(row) and not self.writer.trash.wants(row)

    def _is_unwanted(self, row: StoredObject) -> bool:
        """Returns whether an object has neither a file under its key, nor a rule that retains it there."""
        retention = self.differences.retention
        may_be_retained = retention.promises.problem or retention.is_retained(row)
        return not may_be_retained and self.transfer.paths.find(row.key) is None

    def is_staying(self, key: str) -> bool:
        """Returns whether the cut leaves a key out. An output may be uploaded beside it."""
        found = self.differences.at(key)
        return self._stays.get(key, KEPT) is not KEPT or bool(found and found.new)

    def may_move(self, key: str) -> bool:
        updates = updates_of(self.transfer.store)
        if updates and (file := updates.find(key)):
            old = self._objects.get(key) if self.transfer.paths.find(key) else None
            is_updated = old is not None and file.may_commit_after(old.mtime_ns)
            if is_updated or file.is_certain or updates.fork_of(key):
                return False  # its upload looks for the commits of other jobs
        if replaces_unread(updates, self._objects.get(key)):
            return False  # its upload keeps the version of another program
        return key not in self.unmovable and not self._objects.is_unsure(key)

    async def ino_of(self, key: str) -> int:
        """Returns the inode of a key in the store, or 0."""
        assert self._directory is not None
        request = partial(self._directory.status, key)
        status = await self.transfer.caller.attempt(key, "reading", request)
        return 0 if status is None else status.st_ino

    async def has_exactly(self, key: str, rows: list[StoredObject]) -> bool:
        assert self._directory is not None
        etags = {row.key.removeprefix(key): row.etag for row in rows}
        request = partial(self._directory.has_exactly, key, etags)
        return await self.transfer.caller.attempt(key, "reading", request)

    # moves

    async def _prepare(self, plan: Plan) -> list[SwitchStep]:
        """Finds the moves, fills the new directories, and returns all steps."""
        job, rest = JobRenames(), plan
        if self._directory and len(plan.uploads) > 1:
            await self._check_appends(self._directory, plan.uploads)
        planner = MovePlanner(self.transfer, {}, job, self)
        if self._directory and plan.uploads and len(plan.uploads + plan.first + plan.last) > 1:
            await job.read(self.differences.book.writers)
            planner = await self._plan_moves(plan, job)
            await self._stage(self._directory, planner)
        if planner.groups or planner.copies:
            large_bytes = self.transfer.sizes.single_put_bytes
            rest = await run_in_thread(make_plan, planner.changes, {}, large_bytes)
            left = {found.key for found in rest.uploads if found.has_new_contents}
            self._moving = {found.key: found for found in plan.uploads if found.key not in left}
        deleted, renamed, syncing = {found.key for found in rest.first}, set(), set()
        async for found in in_slices(rest.uploads):
            if found.size and self._has_new_name(found):
                renamed.add(found.key)
            if found.is_synced and found.key in self.differences.forced:
                syncing.add(found.key)
            if found.new and found.old and found.is_output and found.key not in deleted:
                offset = self.writer.append_offset(found.key, found.new.attr)
                if offset is not None and found.old == self._objects.get(found.key):
                    self._appended[found.key] = offset
        open_keys = self.outputs.open_keys()
        saves = await run_in_thread(shards_of, rest.uploads, await self._writers_of(rest.uploads))
        order = partial(
            order_steps,
            backups=planner.backups,
            open_keys=open_keys,
            saves=saves,
            renamed=renamed,
            syncing=syncing,
        )
        return await run_in_thread(order, rest, planner.groups, job)

    async def _writers_of(self, uploads: list[Difference]) -> dict[str, Writer]:
        """Returns the processes that have written the synced files, by key."""
        known, writers = self.differences.book.writers, {}
        async for found in in_slices(uploads):
            if found.new and found.is_synced:
                write = known.last_write(self.transfer.index.node_ids.ino(found.new.attr.ino))
                if write and (writer := known.get(write.writer)):
                    writers[found.key] = writer
        return writers

    async def _check_appends(self, directory: PlainDirectory, uploads: list[Difference]) -> None:
        """Finds the outputs that were edited unseen. Their appends would fail when other names have changed already."""
        writer, edited_sizes = self.writer, [0]

        async def check(found: Difference) -> None:
            key, old, new = found.key, found.old, found.new
            if not (old and new and writer.append_offset(key, new.attr) == old.size):
                return
            if found.size <= SMALL_BYTES or found.size - old.size > MAX_OUTPUT_BYTES:
                return  # the intent has all of its bytes, or none

            def is_edited() -> bool:
                with contextlib.suppress(StoreError, OSError):  # the append deals with all errors
                    file = directory.open_object(key)
                    return file.info.etag == old.etag and not file.is_beginning(lines.tail, digests)
                return False

            with contextlib.suppress(CutOutdated):
                lines, digests = await self.contents.new_lines(key, new, old.size)
                if await self.transfer.caller.attempt(key, "reading", is_edited):
                    writer.note_rewritten(key)
                    edited_sizes.append(found.size)

        outputs = [
            one async for one in in_slices(uploads) if one.is_output and not is_plain_log(one)
        ]
        await for_each(outputs, check, self._requests)
        if max(edited_sizes) > self.transfer.sizes.single_put_bytes:
            raise CutOutdated("an output must be sent in parts")

    async def _plan_moves(
        self, plan: Plan, job: JobRenames, *, may_hide: bool = True
    ) -> MovePlanner:
        changes = {found.key: found for found in (*plan.first, *plan.last, *plan.uploads)}
        planner = MovePlanner(self.transfer, changes, job, self)
        await planner.plan(may_hide=may_hide)
        moves = (move for group in planner.groups for move in group.moves)
        hidden = [move for move in moves if is_staged(move.source) or is_staged(move.key)]
        if hidden and not await self._write(Intent.of(hidden, (), is_whole=False)):
            return await self._plan_moves(plan, job, may_hide=False)
        return planner

    async def _stage(self, directory: PlainDirectory, planner: MovePlanner) -> None:
        """Does all work that the moves need beforehand, and completes them with their inodes."""
        inos, origins = {}, Origins()
        for key, (hidden, below) in planner.fills.items():
            move = Move(hidden, key, tuple(found.key.removeprefix(key) for found in below))
            with self._or_file_by_file([move], below):
                inos[hidden] = await self._fill(directory, move, below)
        for key in planner.copies:
            found = planner.changes[key]
            assert found.new is not None
            source = self._objects.copy_of(found.new.attr)
            if source and await self.has_exactly(source.key, [source]):
                text = await self.contents.read(key, found.new.attr)
                planner.changes[key] = found._replace(new=found.new._replace(text=text))
        self._lost = {row.key: row for row in planner.lost}
        needed = [row async for row in in_slices(planner.lost) if self.spares.is_needed(row)]
        for group in planner.groups:
            for position, move in enumerate(group.moves):
                origin, etags = origins.of(move.source) or "", move.etags
                origins.add(move)
                if origin not in inos:
                    inos[origin] = await self.ino_of(origin)
                    needed += await self._needed_in_place(move)
                if is_staged(origin) and origin != move.source:  # there a job could change it
                    etags = tuple(self._filled[origin + name].now.etag for name in move.names)
                group.moves[position] = dataclasses.replace(move, ino=inos[origin], etags=etags)
            self._moves += group.moves
        await for_each(list(dict.fromkeys(needed)), self.changes.keep_copy, self._requests)

    async def _needed_in_place(self, move: Move) -> list[StoredObject]:
        """Returns the objects of a move that a reader or a manifest would not find under their new keys."""
        is_backup = self.differences.retention.is_backup
        return [
            row
            async for row in in_slices(self._rows_at(move.source))
            if self.transfer.holds(row.key)
            or (not move.is_directory and is_backup(row._replace(key=move.key), row))
        ]

    def _rows_at(self, key: str) -> list[StoredObject]:
        return list(
            self._objects.below(key) if key[-1] == "/" else filter(None, [self._objects.get(key)])
        )

    def _has_changed(self, found: Difference) -> bool:
        """Returns whether another file or directory has taken a name since the cut."""
        now = self.transfer.paths.find(found.key)
        return bool(now and found.new and now.ino != found.new.attr.ino and not found.is_recorded)

    @contextlib.contextmanager
    def _or_file_by_file(
        self, moves: list[Move], contents: Sequence[Difference] = ()
    ) -> Iterator[None]:
        try:
            yield
        except (StoreError, CutOutdated) as error:
            if isinstance(error, CutOutdated) and any(map(self._has_changed, contents)):
                raise  # the job has gone on, and its next cut may do better
            log.info("%s goes to the store file by file: %s", moves[-1].key, error)
            self.unmovable.update(move.key for move in moves)
            raise CutOutdated from error

    async def _fill(self, directory: PlainDirectory, move: Move, below: list[Difference]) -> int:
        """Makes a hidden directory. Returns its inode in the store."""
        put = partial(self._put_hidden, directory, move)
        await self.changes.put_private_directories(parent_of(move.key))
        files, links, ino = [], [], 0
        async for found in in_slices(sorted(below, key=lambda one: one.key)):
            assert found.new is not None
            if found.key.endswith("/"):
                await put(found)
                ino = ino or await self.ino_of(move.source)
            elif found.new.attr.nlink > 1 and not await self.parts.parts_of(found):
                links.append(found)
            else:
                files.append(found)
        await for_each(files, put, self._requests)
        await for_each(links, put, 1)
        if await self.ino_of(move.source) != ino:
            raise CutOutdated("another program has moved a directory above it")
        return ino

    async def _put_hidden(self, directory: PlainDirectory, move: Move, found: Difference) -> None:
        assert found.new is not None
        store, key, attr = self.transfer.store, found.key, found.new.attr
        hidden, version = move.source + key.removeprefix(move.key), (attr.ino, attr.version)
        row, entry_id = StoredObject.of_version(key, attr, found.new.names), None
        source, digests = self._objects.copy_of(attr), self._objects.digests(*version)
        if (first := self._filled.get(self._new_keys.get(version, ""))) is not None:
            source, digests = first.now._replace(key=first.source), first.digests
        if source is not None and source.etag and not stat.S_ISLNK(attr.mode):
            request = partial(
                store.copy, source.key, hidden, metadata_of(attr, digests), source.etag
            )
        elif ready := await self.parts.parts_of(found):
            request = partial(directory.complete_as, key, ready.upload_id, ready.parts, hidden)
            digests, entry_id = ready.digests, ready.entry_id
            row = row._replace(mtime_ns=UNKNOWN_MTIME_NS) if ready.is_resumed else row
        elif attr.size > self.transfer.sizes.single_put_bytes and stat.S_ISREG(attr.mode):
            raise CutOutdated(f"{key} is uploaded under another name")
        else:
            data, meta, digests = await self._small(found)
            request = partial(store.put, hidden, data, meta)
        send = self.writer.predecessors.sender(hidden, attr.ino, request)
        etag = await self.transfer.caller.attempt(key, "uploading", send)
        row = row._replace(etag=etag, at_ns=self.transfer.now_ns())
        self._filled[hidden] = MovedObject(hidden, row, digests, entry_id)
        self._new_keys.setdefault(version, hidden)

    async def _small(self, found: Difference) -> tuple[bytes, dict[str, str], Digests | None]:
        assert found.new is not None
        attr, data = found.new.attr, found.new.text
        if data is None:
            data = await self.contents.read(found.key, attr) if stat.S_ISREG(attr.mode) else b""
        return await self.writer.describe(found.key, attr, data)

    async def _move(self, moves: list[Move]) -> None:
        at: dict[str, list[MovedObject]] = {}  # the objects of each name, after the moves so far
        wanted: dict[str, StoredObject | None] = {}
        async for move in in_slices(moves):
            await self.changes.put_private_directories(parent_of(move.key))
            if is_staged(move.source):
                moved = [self._filled[move.source + name] for name in move.names]
            elif move.source in at:
                moved = at.pop(move.source)
            else:
                moved = [MovedObject(row.key, row) for row in self._rows_at(move.source)]
                wanted.update((one.source, None) for one in moved)
            if moved and not is_staged(move.key):
                # the records of a hidden directory have their final keys; the shortest is its own
                top = min(one.now.key for one in moved) if is_staged(move.source) else move.source
                at[move.key] = [
                    one._replace(now=moved_row(one.now, top, move.key))
                    async for one in in_slices(moved)
                ]
                wanted.update((one.now.key, one.now) for one in at[move.key])
        arrived = {one.now.key: one for moved in at.values() for one in moved}
        async for key in in_slices(wanted.keys() & self._lost.keys()):
            self.changes.require_unchanged(key, self._lost.pop(key))
        with self._or_file_by_file(moves):
            await self.writer.move(self.unit, moves, wanted, arrived)
        async for key in in_slices(arrived):
            if key in self._moving:
                self.changes.note_moved(self._moving.pop(key))

    # the intent

    async def _intent_for(
        self, steps: list[SwitchStep], later: tuple[NameChange, ...]
    ) -> Intent | None:
        """Returns the intent of some steps; None if it is needless or impossible."""
        plans = [step for step in steps if isinstance(step, Plan)]
        logs = (found for plan in plans for found in plan.uploads if is_plain_log(found))
        if not _needs_intent(
            len(self._moves), plans, len(later) + sum(map(self._is_renamed, logs))
        ):
            return None
        moves, changes = list[Move](), list[NameChange]()
        named = {found.key for plan in plans for found in plan.uploads} | self._moving.keys()
        for step in steps:
            if not isinstance(step, Plan):
                moves += (dataclasses.replace(move, after=len(changes)) for move in step)
                continue
            changes += map(self._deletion, step.first)
            async for found in in_slices(step.uploads):
                may_be_lost = _may_be_lost(found) and not self._is_renamed(found)
                # Slurm may add to a log, and the next owner would take that for a user's change
                if not found.has_new_contents or (may_be_lost and is_plain_log(found)):
                    continue
                if (change := await self._creation(found)) is not None:
                    changes.append(change)
                elif may_be_lost:
                    continue
                elif found.is_output:
                    changes.append(self._without_contents(found))
                else:
                    return None
            async for found in in_slices(step.last):
                assert found.old is not None
                others = self.differences.of(found.old.ino)
                is_moving = any(one.new and one.key not in named for one in others)
                if not (is_moving or found.key.startswith(HIDDEN + "/")):
                    changes.append(self._deletion(found))
        return Intent.of(moves, (*changes, *later), is_whole=True)

    def _is_renamed(self, found: Difference) -> bool:
        """Returns whether the store has the beginning of an output under another name, which the cut may remove."""
        assert found.new is not None
        return any(row.key != found.key for row in self._objects.of(found.new.attr.ino))

    def _has_new_name(self, found: Difference) -> bool:
        """Returns whether a stored file was renamed itself. Those of a renamed directory keep the order of the plan."""
        assert found.new is not None
        keys = (row.key for row in self._objects.of(found.new.attr.ino))
        return any(
            last_name(key) != last_name(found.key) and not key.startswith(SPARE) for key in keys
        )

    async def _later_deletions(self, plan: Plan) -> tuple[NameChange, ...]:
        """Returns the steps that remove the replaced checkpoints, pointers first."""
        staying = (key for key, why in plan.stays.items() if why is not KEPT)
        differences = map(self.differences.at, staying)
        if not self._replaced or not all(
            one and one.is_output and not one.old_names for one in differences
        ):
            return ()  # a pointer that stays may name them
        planned = {found.key for found in (*plan.first, *plan.last, *plan.uploads)}
        moved = Origins(self._moves)
        for series, rows in self._replaced.items():
            async for row in in_slices(rows):
                is_free = row.key not in planned and moved.of(row.key) == row.key
                if is_free and self._is_unwanted(row) and not self.transfer.paths.keys(row.ino):
                    self._leaving.append((series, row))
        if len(planned) + len(self._leaving) > MAX_CHANGES:
            self._leaving = []
        trash = self.writer.trash
        wanted = [row async for _, row in in_slices(self._leaving) if trash.wants(row)]
        copies = {one.key: one.copy for one in await trash.record(wanted)} if wanted else {}
        self._leaving.sort(key=lambda one: (bool(one[1].names), one[1].key), reverse=True)
        return tuple(
            [
                NameChange(
                    row.key, row.etag, spare=copies.get(row.key, ""), series=series.record.name
                )
                async for series, row in in_slices(self._leaving)
            ]
        )

    def _deletion(self, found: Difference) -> NameChange:
        if (old := found.old) is None:
            return NameChange(found.key)
        is_needed = found.new is not None and self.spares.is_needed(old)
        spare = spare_key(old.size, old.mtime_ns, old.key) if is_needed else ""
        return NameChange(found.key, old.etag, spare=spare)

    async def _creation(self, found: Difference) -> NameChange | None:
        assert found.new is not None
        attr, change = found.new.attr, self._deletion(found)
        version, is_file = (attr.ino, attr.version), stat.S_ISREG(attr.mode)
        if earlier := self.writer.predecessors.find(found.key, attr.ino):
            change = replace(change, predecessor=(earlier.key, earlier.etag))
        if is_file and found.new.text is None and (source := self.parts.source_of(found)):
            sources: tuple[str, ...] = (
                source.key,
                spare_key(source.size, source.mtime_ns, source.key),
            )
            for move in self._moves:
                if source.key == move.source or (
                    move.is_directory and source.key.startswith(move.source)
                ):
                    sources = moved_row(source, move.source, move.key).key, *sources
            meta = metadata_of(attr, self._objects.digests(*version))
            return replace(change, meta=meta, sources=sources, source_etag=source.etag)
        if ready := await self.parts.parts_of(found):
            return replace(change, meta=metadata_of(attr, ready.digests), upload_id=ready.upload_id)
        offset = self._appended.get(found.key)
        if offset is not None and attr.size > SMALL_BYTES and self._has_room(attr.size - offset):
            lines, digests = await self.contents.new_lines(found.key, found.new, offset)
            return replace(change, meta=metadata_of(attr, digests), data=lines.tail, offset=offset)
        is_read = (
            not is_file or not attr.size or found.new.text or self.contents.has_read(found.key)
        )
        if is_read or ((found.is_synced or found.is_output) and self._has_room(attr.size)):
            data, meta, _ = await self._small(found)
            return replace(change, meta=meta, data=data)
        return None

    def _without_contents(self, found: Difference) -> NameChange:
        assert found.new is not None
        meta = metadata_of(found.new.attr, None)
        offset = found.size if found.key in self._appended else None
        return replace(self._deletion(found), meta=meta, offset=offset, has_contents=False)

    def _has_room(self, size_bytes: int) -> bool:
        """Reserves room in the intent, if it has that much."""
        if size_bytes > min(self._spare_bytes, self.transfer.sizes.single_put_bytes):
            return False
        self._spare_bytes -= size_bytes
        return True


def _may_be_lost(found: Difference) -> bool:
    """Returns whether a cut can do without the new bytes of a file, which the job has not synced."""
    return found.is_output and not found.is_synced


def _needs_intent(moves: int, plans: list[Plan], later: int) -> bool:
    """Returns whether a kill between two requests could leave a part of a save, or a change without synced bytes."""
    uploads = (found for plan in plans for found in plan.uploads)
    files = [found for found in uploads if found.has_new_contents and not found.key.endswith("/")]
    files = [found for found in files if not is_plain_log(found)]
    deleted = sum(
        not one.key.startswith(SPARE) for plan in plans for one in (*plan.first, *plan.last)
    )
    is_save = moves or any(
        one.old or one.is_synced or one.is_data for one in files if not _may_be_lost(one)
    )
    return bool(is_save) and 1 < moves + len(files) + deleted + later <= MAX_CHANGES
