"""Adds the targets of the object store to the snapshots of rounds, and says when they are uploaded.

Invariants:
- A target is uploaded as it was saved, whatever has happened to its names since, unless a cut has passed it: the job
  had saved again, and then deleted it. After `mv last prev; mv tmp last`, it is uploaded only as prev/.
- A milestone is a further target, which no cut passes.
- No object is replaced by an older version of a target.
- A deleted target is uploaded with its directories, and never to a place where more users could read it.
"""

from collections.abc import Mapping
from functools import partial
from itertools import filterfalse

from fs.checkpoints.names import Group
from fs.checkpoints.pointers import is_index, named_by_index
from fs.checkpoints.records import SavedFile, WholeSave, replace
from fs.metadata.object_table import StoredObject
from fs.metadata.paths import paths_above
from fs.policy.series import UploadAction
from replicator.saves.batches import in_batches, is_true_of_all, keep_if
from replicator.saves.local_site import attr_of
from replicator.writeback.context import TransferContext
from replicator.writeback.planning.deletions import ReplacedObjects, follows_successor
from replicator.writeback.planning.differences import RECORDED, Difference, Version
from replicator.writeback.planning.followers import Followers
from replicator.writeback.planning.plan import is_private_directory
from replicator.writeback.planning.scheduler import Schedule


class StoreTargets:
    """Compares the checkpoints of the book of *schedule* with the objects of *transfer*."""

    def __init__(self, transfer: TransferContext, schedule: Schedule) -> None:
        self.problem = ""  # why the store refuses manifests
        self._transfer = transfer
        self._objects = transfer.objects
        self._node_ids = transfer.index.node_ids
        self._schedule = schedule
        self._differences = schedule.differences
        self._passed: set[SavedFile] = set()  # the largest file of each passed target

    # single files

    def objects_of(self, file: SavedFile) -> list[StoredObject]:
        """Returns the objects that have a version."""
        nodes = {self._node_ids.node(file.ino), *self._node_ids.older(file.ino)}
        return [
            each
            for node in nodes
            for each in self._objects.of(node)
            if each.version == file.version
        ]

    def _is_version(self, node: int, version: int, file: SavedFile) -> bool:
        return (self._node_ids.ino(node), version) == file.id

    def _has_name(self, file: SavedFile) -> bool:
        attr = self._transfer.paths.find(file.key)
        return attr is not None and self._is_version(attr.ino, attr.version, file)

    def _is_in_place(self, file: SavedFile) -> bool:
        found = self._objects.get(file.key)
        return found is not None and self._is_version(found.ino, found.version, file)

    def _is_overtaken(self, file: SavedFile) -> bool:
        """Returns whether the store has a later version under the key of a file."""
        found = self._objects.get(file.key)
        if found is None or self._is_in_place(file) or self._has_name(file):
            return False
        return found.mtime_ns >= file.mtime_ns

    def _is_done(self, file: SavedFile) -> bool:
        return self._is_in_place(file) or self._is_overtaken(file)

    # checkpoints

    async def select(self, checkpoint: WholeSave) -> WholeSave:
        def is_wanted(file: SavedFile) -> bool:
            is_excluded = self._schedule.is_excluded(file.key, self._node_ids.node(file.ino))
            return not is_excluded or self._is_in_place(file)

        files = tuple(await keep_if(is_wanted, checkpoint.files))
        return replace(
            checkpoint, files=files, pointers=tuple(filter(is_wanted, checkpoint.pointers))
        )

    def is_milestone(self, checkpoint: WholeSave) -> bool:
        is_milestone = self._differences.retention.is_milestone
        return any(is_milestone(file.key) for file in checkpoint.files[:1])

    async def is_due(self, checkpoint: WholeSave, safe: WholeSave | None) -> bool:
        now_ns = self._transfer.now_ns()

        def is_sent(file: SavedFile) -> bool:
            found = self._differences.at(file.key)
            if found is None or self._is_in_place(file):
                return self._is_in_place(file)
            return self._schedule.decide(found, now_ns).action is UploadAction.UPLOAD

        if not checkpoint.label:  # the rules decide about each fixed name, but they go together
            old = set() if safe is None else {file.id for file in safe.files}
            if new := await keep_if(
                lambda file: file.is_data and file.id not in old, checkpoint.files
            ):
                if await self._only_follow(new):
                    return False
                return not await is_true_of_all(lambda file: not is_sent(file), new)
        return bool(checkpoint.files) and await is_true_of_all(is_sent, checkpoint.files)

    async def _only_follow(self, files: list[SavedFile]) -> bool:
        """Returns whether all these files wait for the weights of another series, as latest_state.pt does."""
        pending = [found for file in files if (found := self._differences.at(file.key))]
        return len(await Followers(self._transfer, self._schedule, pending).find()) == len(files)

    async def can_upload(self, checkpoint: WholeSave) -> bool:
        carried, paths = set(checkpoint.carried), self._transfer.paths
        directories = {each.key.rstrip("/"): each for each in checkpoint.directories}

        is_passed = self._passed and not self._passed.isdisjoint(checkpoint.files)

        def can_send(file: SavedFile) -> bool:
            if self._is_in_place(file):
                return True
            if is_passed:
                return False
            if self._is_overtaken(file):
                return not file.has_bytes or file.key in carried or bool(self.objects_of(file))
            problem = self._transfer.caller.troubles.get(file.key)
            is_moved = paths.find(file.key) is None and paths.keys(self._node_ids.node(file.ino))
            return not (
                is_moved
                or (problem and problem.permanent and not self._refuses_all())
                or self._transfer.is_path_taken(file.key)
                or (not self._has_name(file) and self._is_exposed(file, directories))
            )

        return await is_true_of_all(can_send, (*checkpoint.files, *checkpoint.pointers))

    def _is_exposed(self, file: SavedFile, directories: Mapping[str, SavedFile]) -> bool:
        """Returns whether another user has the path of a deleted file, or the store has missed a chmod above it."""
        above = filter(None, map(directories.get, paths_above(file.key)))
        for old in (file, *above):
            named, stored = self._transfer.paths.find(old.key), self._objects.get(old.key)
            owners = [(named.ino, named.uid)] if named else []
            owners += [(stored.ino, stored.uid)] if stored and stored.ino else []
            if any(uid != old.uid and self._node_ids.ino(node) != old.ino for node, uid in owners):
                return True
            is_open = stored is not None and not is_private_directory(stored.mode)
            if named is None and is_open and is_private_directory(old.mode):
                return True
        return False

    def _refuses_all(self) -> bool:
        """Returns whether the store refuses more than single keys, so that another target would fail too."""
        return bool(self.problem) and self._transfer.is_failing()

    async def is_uploaded(self, checkpoint: WholeSave) -> bool:
        files = *checkpoint.files, *checkpoint.pointers
        return await is_true_of_all(self._is_done, files) and await self.can_upload(checkpoint)

    def replaces_safe(self, found: Difference) -> bool:
        """Returns whether one request replaces all data of the safe checkpoint by those of the target."""
        series = self._schedule.book.series_of(found.key)
        if series is None or found.new is None or series.record.store.target is None:
            return False
        record = series.record
        if record.parts:
            return False
        keys = (file.key for file in record.files() if file.is_data or not record.is_fixed)
        if next(keys, None) != found.key or any(key != found.key for key in keys):
            return False
        now = self._objects.get(found.key)
        if now is not None and self._schedule.book.is_kept_by_other(
            series, (self._node_ids.ino(now.ino), now.version)
        ):
            return False
        attr, files = found.new.attr, series.record.store.target.files
        return any(self._is_version(attr.ino, attr.version, each) for each in files)

    # rounds

    def _targets(self) -> list[WholeSave]:
        # After the recovery of another series, a target may be the very save that was undone.
        records = [
            one.record for one in self._schedule.book.series.values() if not one.foreign_plans
        ]
        return [save for one in records for save in (*one.milestones, one.store.target) if save]

    def target_object(self, key: str) -> StoredObject | None:
        """Returns the object that a target needs under a key: the previous publishing node may have created it."""
        series = self._schedule.book.series_of(key)
        target = None if series is None else series.record.store.target
        for file in () if target is None else target.files:
            if file.key == key and file.is_data and not is_index(key):
                return StoredObject.of_version(
                    key, attr_of(file, self._node_ids.node(file.ino)), ()
                )
        return None

    def units(self) -> set[str]:
        """Returns the units in which targets have files."""
        return {unit for target in self._targets() for unit in self._units_of(target).values()}

    def _units_of(self, target: WholeSave) -> dict[str, str]:
        """Returns the unit of each directory with files of a target, and that of each of its pointers."""
        samples = {_parent(file): file.key for file in target.files}
        samples |= {pointer.key: pointer.key for pointer in target.pointers}
        return {path: self._differences.unit_of(key) for path, key in samples.items()}

    async def add_to(self, changes: dict[str, Difference], unit: str, *, is_exact: bool) -> None:
        """Makes the snapshot of a unit show its targets as they were saved. *is_exact*: only those that it has."""
        unit_of, place = self._differences.unit_of, self._schedule.place
        for target in self._targets():
            units = self._units_of(target)
            if unit not in units.values() or not await self.can_upload(target):
                continue
            files = [file for file in target.files if units[_parent(file)] == unit]
            pointers = [file for file in target.pointers if units[file.key] == unit]
            may_be_passed = is_exact and not self.is_milestone(target)
            if may_be_passed and not await is_true_of_all(
                partial(self._is_in, changes), (*files, *pointers)
            ):
                continue
            if not target.label and await self._is_rotated(changes, target):
                continue
            if target.label and not is_exact and not await is_true_of_all(self._has_name, files):
                await self._leave_out_next_save(changes, target)
            # a.h5.new leaves as a.h5 arrives, but step_5/ must not arrive without a file that step_6/ has linked
            saved = *target.files, *target.pointers
            if not target.label or await is_true_of_all(self._is_done, saved):
                files = await keep_if(lambda file: not self._is_leaving(changes, file), files)
            beside: dict[str, list[str]] = {}
            for file in files:
                beside.setdefault(_parent(file), []).append(file.key)
            async for batch in in_batches(files):
                for file in batch:
                    siblings = beside[_parent(file)] if is_index(file.key) else ()
                    self._add(changes, file, named_by_index(file.key, siblings))
            for each in target.directories:
                is_missing = each.key not in changes and self._objects.get(each.key) is None
                is_wanted = place(each.key)[1] is not None or is_private_directory(each.mode)
                if is_missing and unit_of(each.key) == unit and is_wanted:
                    self._add(changes, replace(each, mtime_ns=target.saved_ns), ())
            others = [file for file in target.files if units[_parent(file)] != unit]
            if pointers and await is_true_of_all(self._is_done, others):
                entries = {group.entry for group in await self._groups_of(target)}
                # A pointer that has passed the target goes on with the cut, which may delete what it names now.
                for pointer in filterfalse(self._is_overtaken, pointers):
                    self._add(changes, pointer, tuple(sorted(entries)))

    def note_cut(self, unit: str, at_ns: int, replaced: ReplacedObjects) -> None:
        """Gives up the targets that a published cut with a whole save has passed."""
        leaving = {row.key for rows in replaced.values() for row in rows}
        writers = self._schedule.book.writers
        targets = filterfalse(self.is_milestone, self._targets())
        files = {target.largest(): target for target in targets if target.files}
        self._passed.intersection_update(files)
        for file, target in files.items():
            if leaving and any(one.key in leaving for one in target.files):
                self._passed.add(file)  # its .metadata would arrive while its shards leave
            deletion = writers.deletion_of(file.ino)
            if deletion is None or deletion.began_ns > at_ns or self._has_name(file):
                continue
            is_of_unit = self._differences.unit_of(file.key) == unit
            if is_of_unit and follows_successor(writers, deletion, target.saved_ns, file.size):
                self._passed.add(file)

    def _is_in(self, changes: Mapping[str, Difference], file: SavedFile) -> bool:
        if (found := changes.get(file.key)) is None:
            return self._is_in_place(file)
        return found.new is not None and self._is_version(
            found.new.attr.ino, found.new.attr.version, file
        )

    async def _is_rotated(self, changes: Mapping[str, Difference], target: WholeSave) -> bool:
        """Returns whether a snapshot has weights of a target under their next names."""
        carried = set(target.carried)
        weights = await keep_if(lambda one: one.is_data and one.key not in carried, target.files)
        return bool(await keep_if(partial(self._is_renamed, changes), weights))

    def _is_renamed(self, changes: Mapping[str, Difference], file: SavedFile) -> bool:
        keys = self._transfer.paths.keys(self._node_ids.node(file.ino))
        return file.key not in keys and any(key in changes for key in keys)

    def _is_leaving(self, changes: Mapping[str, Difference], file: SavedFile) -> bool:
        found = changes.get(file.key)
        return found is not None and found.new is None and self._is_renamed(changes, file)

    async def is_replaceable(self, target: WholeSave) -> bool:
        is_uncut = self._schedule.uncut.issuperset(self._units_of(target).values())
        is_retained = self._differences.retention.is_used  # then each save is worth its upload
        if self._transfer.caller.troubles or self._transfer.is_failing():
            return False  # a round has taken it, and will try again
        return is_uncut and not is_retained and not await self.is_uploaded(target)

    async def _groups_of(self, target: WholeSave) -> set[Group]:
        place = self._schedule.place
        return {
            group
            async for batch in in_batches(target.files)
            for file in batch
            if (group := place(file.key)[1])
        }

    async def _leave_out_next_save(self, changes: dict[str, Difference], target: WholeSave) -> None:
        """Removes the files of another save under the names of a target."""
        keys = {file.key for file in target.files}
        names = {group.name for group in await self._groups_of(target)}
        for key, found in list(changes.items()):
            if found.checkpoint in names and found.new is not None and key not in keys:
                del changes[key]

    def _add(self, changes: dict[str, Difference], file: SavedFile, names: tuple[str, ...]) -> None:
        found = changes.pop(file.key, None)
        new = None if found is None else found.new
        if found is not None and new and self._is_version(new.attr.ino, new.attr.version, file):
            changes[file.key] = found._replace(
                forced=True, new=new._replace(names=new.names or names, text=new.text or file.text)
            )
        elif not self._is_done(file):
            _, group = self._schedule.place(file.key)
            changes[file.key] = Difference(
                file.key,
                "" if group is None else group.name,
                self._differences.unit_of(file.key),
                self._objects.get(file.key),
                Version(attr_of(file, self._node_ids.node(file.ino)), names, file.text),
                since_ns=file.mtime_ns,
                number=RECORDED,
                forced=True,
            )


def _parent(file: SavedFile) -> str:
    return file.key[: file.key.rfind("/") + 1]
