"""The object store as the keeper sees it (replicator.saves.site.StoreSide): reads and writes the manifests.

Invariants:
- A series is marked as unfinished before an object of it changes, and until the store has only whole saves of it. A
  new mount reads only these series at once, and any other before it replaces or deletes one of its objects.
- A target becomes safe when its manifest is written. Only then can the objects of its predecessor be deleted.
- The manifests of the parts of one save (replicator.saves.evidence.parts) are written when all parts are uploaded.
- A store that refuses manifests stops no upload. `problem` says so.
"""

import contextlib
import logging
from collections.abc import AsyncIterator, Callable, Collection, Iterable
from dataclasses import dataclass, field
from functools import partial
from weakref import WeakKeyDictionary

import trio

from fs.checkpoints.kinds import WEIGHTS, kind_of
from fs.checkpoints.records import (
    Restoration,
    SavedFile,
    SeriesRecord,
    TierRecord,
    WholeSave,
    replace,
)
from fs.checkpoints.saves import PATIENCE_NS
from fs.metadata.object_table import StoredObject
from fs.metadata.paths import directory_of, paths_above
from fs.storage import manifests
from fs.storage.base import (
    SPARE,
    ObjectMissing,
    StoreError,
    StoreRefused,
    as_directory,
    lacks_space,
)
from fs.storage.local_ids import local_uid
from fs.storage.manifests import LESSONS_KEY, ListedFile, Manifest, manifest_key, unfinished_key
from fs.storage.object_metadata import ALL_READERS, MAX_VERSION, parse_metadata, readers_of
from fs.threads import in_slices, run_in_thread
from fs.types import NO_INODE, ROOT_INO, InodeNumber
from replicator.saves.batches import in_batches
from replicator.saves.book import KeptSeries
from replicator.saves.evidence.begun_saves import files_without_weights
from replicator.saves.evidence.companions import fixed_companions
from replicator.saves.evidence.habits import MAX_LESSONS
from replicator.saves.evidence.parts import conclude_upload, older_part, parts_of
from replicator.saves.proofs import files_beside, series_in_step
from replicator.saves.site import Names
from replicator.writeback.context import TransferContext
from replicator.writeback.manifests.found_saves import FoundSaves
from replicator.writeback.manifests.outside_work import find_outside_work
from replicator.writeback.planning.differences import Difference
from replicator.writeback.planning.scheduler import Schedule
from replicator.writeback.planning.targets import StoreTargets

log = logging.getLogger("ckptfs.keeper")

PERMISSION_POLL_S = 0.1
MAX_PLAIN_DIRECTORIES = 10_000


@dataclass
class _Written:
    """The records of a series in the store. None: unknown."""

    has_manifest: bool | None = None
    is_marked: bool | None = None
    facts: object = None  # those in the mark
    rounds: int = 0
    found_times_ns: frozenset[int] = (
        frozenset()
    )  # of the weights in the manifest of an earlier mount
    lock: trio.Lock = field(default_factory=trio.Lock)


class SafeStore(StoreTargets):
    """The safe checkpoints in the store of *transfer*. *replan* plans all waiting differences again."""

    def __init__(
        self,
        transfer: TransferContext,
        schedule: Schedule,
        names: Names,
        replan: Callable[[], None],
    ) -> None:
        super().__init__(transfer, schedule)
        self._book = schedule.book
        self._names = names
        self._replan = replan
        self._found = FoundSaves(transfer, self._book, names)
        self._written: WeakKeyDictionary[KeptSeries, _Written] = WeakKeyDictionary()
        self._lessons: set[str] = set()  # as they were written
        self._writing_lessons = trio.Lock()
        self._without_manifest: set[str] = set()  # names of series that the book does not have
        self.recent_history: dict[str, bytes] = {}  # by directory; manifests take it along

    def is_full(self) -> bool:
        return self._transfer.is_full()

    def retains(self) -> bool:
        return self._differences.retention.promises.may_exist

    def has(self, file: SavedFile) -> bool:
        return bool(self.objects_of(file))

    def stored_version(self, key: str) -> SavedFile | None:
        return self._found.stored_version(key)

    async def manifest_of(self, name: str) -> Manifest | None:
        return await self._read(manifest_key(name))

    def reader(self, file: SavedFile) -> Callable[[int, int], bytes] | None:
        found = self.objects_of(file)

        def read(offset: int, length: int) -> bytes:
            buffer = bytearray(max(0, min(length, file.size - offset)))
            if buffer:
                self._transfer.store.read_into(
                    found[0].key, offset, memoryview(buffer), found[0].etag
                )
            return bytes(buffer)

        return read if found else None

    def outside_work(self, series: KeptSeries, plan: Restoration) -> str:
        if as_directory(self._transfer.store) is None:
            return ""
        saves, times_ns = series.history.current.values(), self._state(series).found_times_ns
        weights = (file for save in saves for file in save.data())
        return find_outside_work(self._objects, plan, weights, times_ns)

    def _sure_objects_of(self, file: SavedFile) -> list[StoredObject]:
        return [each for each in self.objects_of(file) if not self._objects.is_unsure(each.key)]

    def is_in_doubt(self, file: SavedFile) -> bool:
        may_have = self.has(file) or self._objects.is_unsure(file.key)
        return may_have and not self._sure_objects_of(file)

    async def reassign(self, file: SavedFile, ino: InodeNumber) -> None:
        found, node = self._sure_objects_of(file), self._node_ids.node(ino)
        with self._transfer.index.transaction():
            for before in found:
                digests = self._objects.digests(before.ino, before.version)
                self._objects.put(before._replace(ino=node))
                if digests is not None:
                    self._objects.set_digests(node, before.version, digests)
                self._differences.recheck(before.ino, node)
        for before in found:
            await self._transfer.announce(before, self._objects.get(before.key))

    def spared_keys(self, series: KeptSeries) -> dict[str, InodeNumber]:
        return {
            row.key: ino
            for ino in series.spared
            for row in self._objects.of(self._node_ids.node(ino))
            if not (row.key.startswith(SPARE) or row.key.endswith("/"))
        }

    def forget(self, name: str) -> None:
        self._schedule.forget(name)

    async def deleted_below(self, directories: Iterable[str]) -> set[InodeNumber]:
        nodes = {each.ino for key in directories if key for each in self._objects.below(key)}
        keys_of = self._transfer.paths.current_keys
        return {self._node_ids.ino(node) async for node in in_slices(nodes) if not keys_of(node)}

    async def on_change(self, series: KeptSeries, inos: Collection[InodeNumber]) -> None:
        series.begin_recording()
        ids = self._node_ids
        async for batch in in_batches(list(inos)):
            nodes = (each for ino in batch for each in (ids.node(ino), *ids.older(ino)))
            with self._transfer.index.transaction():
                self._differences.recheck(*filter(self._objects.of, nodes))
        self._replan()

    # requests

    async def _call[T](self, key: str, action: str, request: Callable[[], T]) -> T | None:
        """Retries a request until the store answers. None: it has refused."""

        def once() -> T | None:
            try:
                return request()
            except StoreError as error:
                if not (isinstance(error, StoreRefused) or lacks_space(error)):
                    raise
                if not self.problem:
                    log.warning("%s %s: %s", action, key, error)
                self.problem = f"a new mount may not find the last safe checkpoint: {error}"
                return None

        return await self._transfer.caller.call(key, action, once)

    async def _read(self, key: str) -> Manifest | None:
        read = partial(manifests.read_record, self._transfer.store, key, Manifest)
        return await self._call(key, "reading", read)

    def _mode_of(self, manifest: Manifest) -> int:
        """Returns the mode of a manifest in a directory. It shows names and texts only to their readers."""
        named = (
            *manifest.homes,
            *map(directory_of, manifest.rotated + manifest.companions + manifest.beside),
            *(directory_of(name) for name, _ in manifest.in_step),
        )
        paths = {path for key in named for path in paths_above(key) if path}
        texts = [file for file in (*manifest.files, *manifest.pointers) if file.text]
        files: list[SavedFile | ListedFile] = [*texts, *manifest.directories]
        files += filter(None, map(self._names.find, paths))
        bits, top = ALL_READERS, self._transfer.index.attr(ROOT_INO)
        for file in files:
            bits &= readers_of(file.mode, has_group=top is not None and file.gid == top.gid)
        return 0o600 | bits

    async def _write(self, key: str, manifest: Manifest | None) -> bool:
        mode = self._mode_of(manifest) if manifest and as_directory(self._transfer.store) else 0

        def write() -> bool:
            manifests.write_record(self._transfer.store, key, manifest, mode)
            self.problem = ""
            return True

        while not self._transfer.may_commit():  # noqa: ASYNC110 (no event to wait for)
            await trio.sleep(PERMISSION_POLL_S)
        return bool(await self._call(key, "writing", write))

    # writing

    def _manifest(self, record: SeriesRecord) -> Manifest:
        notes = self._book.notes
        return Manifest(
            1, record.name, record.is_fixed, record.homes, accepted_ns=record.accepted_ns,
            outlived_ns=record.outlived_ns, parts=record.parts, whole_ns=record.whole_ns,
            rotated=tuple({record.name}.intersection(notes.rotated)),
            rewritten=tuple(each for each in notes.rewritten if directory_of(each) in record.homes),
            joined=tuple(each for each, whole in notes.joined.items() if whole == record.name),
        )  # fmt: skip

    async def _manifest_of(self, series: KeptSeries, checkpoint: WholeSave) -> Manifest:
        record = series.record
        files = [
            ListedFile.of(each) async for batch in in_batches(checkpoint.files) for each in batch
        ]
        runs = sorted({*record.homes, *map(directory_of, record.homes)})
        return replace(
            self._manifest(record),
            history=tuple(filter(None, map(self.recent_history.get, runs))),
            label=checkpoint.label,
            saved_ns=checkpoint.saved_ns,
            pause_ns=record.pause_ns,
            files=tuple(files),
            pointers=tuple(map(ListedFile.of, checkpoint.pointers)),
            directories=tuple(map(ListedFile.of, checkpoint.directories)),
            carried=checkpoint.carried,
            habit=checkpoint.habit,
            doubt=checkpoint.doubt,
            beside=files_beside(self._book, series, checkpoint),
            in_step=series_in_step(self._book, series),
            companions=fixed_companions(self._book, record),
        )

    def _state(self, series: KeptSeries) -> _Written:
        return self._written.setdefault(series, _Written())

    def series_of(self, keys: Iterable[str]) -> set[KeptSeries]:
        return set(filter(None, map(self._book.series_of, keys)))

    async def open_series(self, changes: Collection[Difference]) -> bool:
        """Adds the series whose objects these changes would destroy. Returns whether there were new ones.

        A resumed job may begin with state.json. Only the manifest shows that this name belongs to weights.
        """
        book, is_new = self._book, False
        replaced = [each.old async for each in in_slices(changes) if each.old is not None]
        async for old in in_slices(replaced):
            place = None if book.series_of(old.key) else book.locate(old.key)
            if place is None or place.series in self._without_manifest:
                continue
            if place.home and self._names.find(place.home) is None:
                continue
            if await self._read(manifest_key(place.series)) is not None:
                is_new |= book.series_of(old.key, is_evidence=True) is not None
            elif place.series not in book.series:
                if len(self._without_manifest) >= MAX_PLAIN_DIRECTORIES:
                    self._without_manifest.clear()
                self._without_manifest.add(place.series)
        if is_new:
            with self._transfer.index.transaction():
                self._differences.recheck(*(old.ino for old in replaced if old.ino))
        return is_new

    @contextlib.asynccontextmanager
    async def changing(self, found: set[KeptSeries]) -> AsyncIterator[None]:
        """Prepares series for new objects, and reviews them afterwards."""
        for series in found:
            self._state(series).rounds += 1
        try:
            for series in found:
                while not series.is_loaded:
                    await series.reviewed.next.wait()
                await self._mark(series, is_unfinished=True)
            yield
        finally:
            for series in found:
                self._state(series).rounds -= 1
            self.review(found)

    def review(self, found: Iterable[KeptSeries] = ()) -> None:
        """Asks the keeper to look at series, and at all that have a target, because objects have changed."""
        waiting = (each for each in self._book.series.values() if each.record.store.target)
        for series in (*found, *waiting):
            series.begin_recording()
            series.wake()

    def review_outdated(self) -> None:
        """Asks the keeper to look at the targets that a later save could replace."""
        for series in self._book.series.values():
            target, saves = series.record.store.target, series.history.saves
            if target and any(
                save.checkpoint and save.checkpoint.saved_ns > target.saved_ns for save in saves
            ):
                series.wake()

    async def _mark(self, series: KeptSeries, *, is_unfinished: bool) -> None:
        state = self._state(series)
        async with state.lock:
            is_outdated = state.is_marked is not is_unfinished or self._has_old_mark(series)
            if is_outdated and (is_unfinished or not state.rounds):
                state.is_marked, state.facts = None, _facts_of_mark(series)
                manifest = replace(self._manifest(series.record), habit=series.history.habit)
                manifest = replace(manifest, begun_ns=series.begun_ns, outputs=_outputs_of(series))
                mark = manifest if is_unfinished else None
                if await self._write(unfinished_key(series.record.name), mark) or not mark:
                    state.is_marked = is_unfinished

    def _has_old_mark(self, series: KeptSeries) -> bool:
        state = self._state(series)
        return bool(state.is_marked) and state.facts != _facts_of_mark(series)

    async def tend(self, series: KeptSeries) -> None:
        state, key = self._state(series), manifest_key(series.record.name)
        self._without_manifest.discard(series.record.name)
        while True:
            series.begin_recording()
            target, reviewed = series.record.store.target, series.reviewed.next
            if not series.is_loaded:
                await self._load(series)
            elif not self._lessons.issuperset(self._book.notes.rotated):
                await self._write_lessons()
            elif target is not None and await self._has_all_parts(series, target):
                await self._write(key, await self._manifest_of(series, target))
                state.has_manifest = True
                series.note_manifest_written(target)
            elif _has_no_checkpoint(series) and state.has_manifest is not False:
                await self._write(key, None)
                state.has_manifest = False
            elif state.is_marked is not False and await self._is_at_rest(series):
                await self._mark(series, is_unfinished=False)
            elif self._has_old_mark(series):
                await self._mark(series, is_unfinished=True)
            else:
                series.end_recording(was_reviewed=reviewed.is_set())
                self._book.progress.send()
                await reviewed.wait()

    async def _has_all_parts(self, series: KeptSeries, target: WholeSave) -> bool:
        """Returns whether a target is uploaded, and so is the rest of its save in other series."""
        if not await self.is_uploaded(target):
            return False
        if not series.record.parts or target.saved_ns <= series.record.whole_ns:
            return True
        uploaded = {series: target}
        for part in parts_of(self._book, series):
            if part is not series and (theirs := part.record.store.target) is not None:
                if not await self.is_uploaded(theirs):
                    return False
                uploaded[part] = theirs
        return conclude_upload(self._book, series, uploaded, self._names.now_ns())

    async def _write_lessons(self) -> None:
        """Stores the learned series. A new mount cannot find the manifest of a series before it knows its name."""
        async with self._writing_lessons:
            if self._lessons.issuperset(self._book.notes.rotated):
                return
            await self._read_lessons()
            lessons = tuple(self._book.notes.rotated)
            await self._write(LESSONS_KEY, Manifest(1, "", False, (), rotated=lessons))
            self._lessons = set(lessons)

    async def _is_at_rest(self, series: KeptSeries) -> bool:
        """Returns whether the job has stopped, and the store has each of its saves as a whole or not at all."""
        record = series.record
        is_idle = self._names.now_ns() - series.changed_ns >= PATIENCE_NS
        is_busy = series.needs_listing or record.store.target or self._state(series).rounds
        doubted = series.history.doubted()
        is_outlived = doubted and all(each.touched_ns <= record.outlived_ns for each in doubted)
        if is_busy or not (is_idle or is_outlived or 0 < series.changed_ns <= record.accepted_ns):
            return False
        if series.history.stale_names(record.accepted_ns) or older_part(self._book, series):
            return False  # a new mount must warn of them
        if files_without_weights(series):
            return False
        for save in list(series.history.current.values()):
            stored: set[bool] = set()
            async for batch in in_batches(list(save.written.values())):
                stored.update(map(self._is_in_place, batch))
            if True in stored and (False in stored or (save.problem and not is_outlived)):
                return False
        return series.record == record and not series.needs_listing

    # reading

    async def find_unfinished(self) -> list[SeriesRecord]:
        request = partial(manifests.list_unfinished, self._transfer.store)
        records = []
        await self._read_lessons()
        for key in await run_in_thread(request, abandon_on_cancel=True):
            mark = await self._read(key)
            found = mark and (await self._read(manifest_key(mark.series)) or mark)
            if mark is not None and found is not None:
                self._book.learn_from_manifest(found)
                homes = tuple(dict.fromkeys(found.homes + mark.homes))
                records.append(SeriesRecord(found.series, found.is_fixed, homes))
        return records

    async def _read_lessons(self) -> None:
        if (stored := await self._read(LESSONS_KEY)) is not None:
            known = set(rotated := self._book.notes.rotated)
            older = [lesson for lesson in stored.rotated if lesson not in known]
            self._book.learn_rotated([*older, *rotated][-MAX_LESSONS:])
            self._lessons = set(stored.rotated)

    async def _load(self, series: KeptSeries) -> None:
        """Takes over the safe checkpoint of an earlier mount."""
        manifest = await self._read(manifest_key(series.record.name))
        mark = manifest and await self._read(unfinished_key(series.record.name))
        if manifest and mark and (outputs := set(mark.outputs)):
            files = tuple(file for file in manifest.files if file.path not in outputs)
            manifest = replace(manifest, files=files)
            # The next mark will lack them.
            await self._write(manifest_key(series.record.name), manifest)
        if not series.changed_ns:
            await series.reviewed.next.wait()
        manifest = manifest or await self._write_first_manifest(series)
        self._state(series).has_manifest = manifest is not None
        self._state(series).found_times_ns = frozenset(
            file.mtime_ns
            for file in (manifest.files if manifest else ())
            if kind_of(file.path, file.size, in_save=True) is WEIGHTS
        )
        async with series.lock:
            safe = None if manifest is None else await self._find_objects(series, manifest)
            if manifest is not None and safe is not None:
                self._book.learn_from_manifest(manifest)
                if mark is not None and not safe.habit.names:
                    # The save that was being uploaded has shown the habit.
                    safe = replace(safe, habit=mark.habit)
                accepted_ns = self._newest_stored_ns(series) if mark is None else mark.accepted_ns
                now_ns = self._names.now_ns()
                self._book.adopt_manifest(series, safe, manifest, mark, accepted_ns, now_ns)
            series.note_loaded()

    async def _write_first_manifest(self, series: KeptSeries) -> Manifest | None:
        """Makes a checkpoint that was written without ckptfs the safe one."""
        checkpoint, name = await self._found.checkpoint_of(series), series.record.name
        if checkpoint is None or await self._read(unfinished_key(name)):
            return None  # with a mark, the objects may be half of a first save
        manifest = await self._manifest_of(series, checkpoint)
        await self._write(manifest_key(name), manifest)
        return manifest

    def _newest_stored_ns(self, series: KeptSeries) -> int:
        files = (each for save in series.history.current.values() for each in save.written.values())
        return max((file.mtime_ns for file in files if self._is_in_place(file)), default=0)

    async def _find_objects(self, series: KeptSeries, manifest: Manifest) -> WholeSave | None:
        """Returns the checkpoint of a manifest with the inodes of this mount; None: the store lacks a part of it."""
        listed = *manifest.files, *manifest.pointers
        paths, carried = {file.path for file in listed}, set(manifest.carried)
        for directory in sorted(set(map(directory_of, paths))):
            entries = await self._names.entries(directory)
            await self._names.complete([each for each in entries if each.key in paths])
        files = []
        async for file in in_slices(manifest.files):
            found = self._as_stored(file)
            if found.has_bytes and not found.ino:
                found = await self._find_spare(series, file)
            if found.ino or not found.has_bytes:
                files.append(found)
            elif file.path not in carried:
                return None
        directories = map(self._as_directory, manifest.directories)
        pointers = tuple(map(self._as_stored, manifest.pointers))
        parts = tuple(files), pointers, tuple(directories), manifest.carried, manifest.habit
        return (
            WholeSave(manifest.label, manifest.saved_ns, *parts, manifest.doubt) if files else None
        )

    def _as_directory(self, listed: ListedFile) -> SavedFile:
        """Returns a directory with its inode, or with 0 if it is missing or belongs to another user now."""
        now = self._names.find(listed.path)
        return listed.as_file(
            now.ino if now is not None and now.uid == local_uid(listed.uid) else NO_INODE
        )

    def _as_stored(self, file: ListedFile) -> SavedFile:
        """Returns a file with the inode of its object, or with 0."""
        for found in filter(None, map(self._objects.get, (file.path, file.spare))):
            # a new mount does not take over the version numbers of a cluster
            is_other = file.generation < MAX_VERSION and found.version != file.generation
            if found.mtime_ns == file.mtime_ns and found.size in (0, file.size) and not is_other:
                return replace(file.as_file(self._node_ids.ino(found.ino)), version=found.version)
        return file.as_file(NO_INODE)

    async def _find_spare(self, series: KeptSeries, file: ListedFile) -> SavedFile:
        info = None
        with contextlib.suppress(ObjectMissing):
            head = partial(self._transfer.store.head, file.spare)
            info = await self._call(file.spare, "asking for", head) if file.spare else None
        if info is None or info.size != file.size:
            return file.as_file(NO_INODE)
        saved = file.as_file(*self._names.new_inos(1))
        saved = saved if saved.version < MAX_VERSION else replace(saved, version=1)
        found = StoredObject(
            file.spare, int(saved.ino), saved.version, saved.size, info.etag, info.modified_ns,
            saved.mode, saved.uid, saved.gid, saved.mtime_ns,
        )  # fmt: skip
        self._book.keep(series, series.kept | {saved.id})
        with self._transfer.index.transaction():
            self._objects.put(found)
            if (digests := parse_metadata(info.meta, info.size).digests) is not None:
                self._objects.set_digests(found.ino, saved.version, digests)
        await self._transfer.announce(None, found)
        return saved


def _has_no_checkpoint(series: KeptSeries) -> bool:
    is_empty = series.is_bare and not series.needs_review and series.record.store == TierRecord()
    return series.is_released or is_empty


def _outputs_of(series: KeptSeries) -> tuple[str, ...]:
    """Returns the files of the safe checkpoint that are outputs now. A new mount cannot see how they were written."""
    safe, save = series.record.store.safe, series.history.current.get("")
    if safe is None or save is None or not save.listing.outputs:
        return ()
    return tuple(file.key for file in safe.files if file.key in save.listing.outputs)


def _facts_of_mark(series: KeptSeries) -> object:
    """Returns the facts whose change makes the mark of a series outdated."""
    record, names = series.record, series.history.habit.names
    of_fixed_names = names, record.outlived_ns, record.parts, _outputs_of(series)
    return record.accepted_ns, series.begun_ns, record.is_fixed and of_fixed_names
