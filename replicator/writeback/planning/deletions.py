"""Finds the deletions that need not wait for the next cut of their unit.

Invariants:
- A deletion goes early if a published cut had it, and only the keeper has kept the object until then.
- So does a checkpoint that a user has removed while the next save is open, once the keeper has let it go.
- The keeper cannot keep an object under its name once a cut has brought a whole save like it, or as many bytes of
  numbered weights that were written beside it before its deletion. It then gets a spare key.
- Nor can it keep a fixed name beside newer weights of that save. Beside a later fsync, it keeps only a checkpoint
  that has made room for the next one.
- While the store is full, old checkpoints go early, and what the job had deleted before it wrote the waiting files.
  Without ckptfs it would not have come to its later deletions: `gzip` fails, and leaves the original.
- No object of a file that still has a name goes early.
"""

import posixpath
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from collections.abc import Set as AbstractSet

from fs.checkpoints.kinds import WEIGHTS, kind_of
from fs.checkpoints.names import is_best, is_staged
from fs.metadata.object_table import StoredObject
from fs.policy.series import UploadAction, UploadDecision
from fs.storage.base import SPARE
from fs.threads import in_slices
from fs.writers.known import KnownWriters
from fs.writers.writes import Write, role_in_job
from replicator.saves.book import KeptSeries
from replicator.writeback.context import TransferContext
from replicator.writeback.planning.differences import Difference
from replicator.writeback.planning.plan import PathSet
from replicator.writeback.planning.scheduler import KEPT, Schedule

ALIKE = 0.99  # of the size of a save
ReplacedObjects = Mapping[KeptSeries, list[StoredObject]]


def follows_successor(writers: KnownWriters, deletion: Write, saved_ns: int, size: int) -> bool:
    """Returns whether a process had saved weights of that size again before it deleted a file. An export is no save."""
    deleter, home = writers.get(deletion.writer), posixpath.dirname(deletion.key)
    original = writers.last_write(deletion.ino) or deletion  # it may have been renamed
    return deleter is not None and any(
        one.role == original.role
        or (posixpath.dirname(one.key) == home and "#" in posixpath.basename(one.role))
        for one in deleter.writes
        if saved_ns < one.began_ns < deletion.began_ns
        and one.is_data
        and one.size >= ALIKE * size
        and not is_best(one.key)
    )


class EarlyDeletions:
    """Looks at the differences of *schedule*."""

    def __init__(self, transfer: TransferContext, schedule: Schedule) -> None:
        self._transfer = transfer
        self._schedule = schedule
        self._differences = schedule.differences
        self.replaced: dict[KeptSeries, set[int]] = {}  # inodes that the keeper is to let go
        self._overdue: dict[str, set[int]] = {}  # by unit: inodes that its last cut lacked

    def clear(self) -> None:
        """Forgets the cuts of an earlier term."""
        self.replaced.clear()
        self._overdue.clear()

    def spared_in(self, unit: str) -> set[int]:
        """Returns the deleted inodes whose objects stay for the keeper."""
        node, unit_of = self._transfer.index.node_ids.node, self._differences.unit_of
        return {
            node(ino)
            for series in self._schedule.book.series.values()
            if series.spared and unit in map(unit_of, series.record.homes)
            for ino in series.spared
        }

    def spared_since(
        self, changes: Mapping[str, Difference], stays: Mapping[str, UploadDecision]
    ) -> set[int]:
        """Returns the deleted inodes of a snapshot whose series the keeper has learned only after their deletion."""
        kept = (changes[key] for key, decision in stays.items() if decision is KEPT)
        return {found.old.ino for found in kept if found.old and not found.new}

    def would_be_passed(self, unit: str) -> bool:
        """Returns whether the store still has a deleted file that the next round with a synced one removes."""
        rows = (row for ino in self.spared_in(unit) for row in self._transfer.objects.of(ino))
        return any(map(self._leaves_before_fsync, rows))

    def _leaves_before_fsync(self, row: StoredObject) -> bool:
        book = self._schedule.book
        if (series := book.series_of(row.key)) is None or self._transfer.paths.find(row.key):
            return False
        if not (row.is_data or book.group_of(row.key)):
            return True  # saving.lock
        # After a first save, nothing shows yet whether the job deletes before it saves.
        if any(
            one.habit.deletes_first or not one.habit.names for one in series.record.checkpoints()
        ):
            return False
        # The keeper may not have seen the first file of the next save yet.
        for home in series.record.homes:
            for key, attr in self._transfer.paths.entries_in(home):
                is_saved = book.group_of(key) or kind_of(key, attr.size) is WEIGHTS
                if is_staged(key) or (is_saved and book.series_of(key) is series):
                    return False
        return True

    async def replaced_by(
        self, spared: set[int], uploads: list[Difference], *, is_whole: bool
    ) -> ReplacedObjects:
        """Returns the objects among *spared* (see `spared_in`) that uploads replace. *is_whole*: they are a save."""
        book, new_bytes, replaced = self._schedule.book, Counter[str](), defaultdict(list)
        home_bytes, closed_ns = Counter[str](), Counter[str]()
        overwritten_ns, has_synced = Counter[KeptSeries | None](), False
        async for found in in_slices(uploads if spared else ()):
            has_synced |= found.is_synced
            if found.new and found.size and found.old and found.old.is_data and not found.is_output:
                series = book.series_of(found.key)
                overwritten_ns[series] = max(overwritten_ns[series], found.new.attr.mtime_ns)
            if not is_whole:
                continue
            new_bytes[role_in_job(found.key)] += found.size
            is_weights = found.is_data and not is_best(found.key)
            place = book.locate(found.key) if is_weights else None
            if found.new and place and "#" in role_in_job(found.key.removeprefix(place.home)):
                home_bytes[place.home] += found.size
                mtime_ns = found.new.attr.mtime_ns
                closed_ns[place.home] = min(closed_ns[place.home] or mtime_ns, mtime_ns)
        checkpoints = defaultdict(list)
        async for ino in in_slices(spared if uploads else ()):
            for row in self._transfer.objects.of(ino):
                if (series := book.series_of(row.key)) and (place := book.locate(row.key)):
                    checkpoints[series, place.label or row.key].append(row)
        for (series, name), rows in checkpoints.items():
            old_bytes = Counter[str]()
            for row in [row for row in rows if row.is_data] or rows:
                old_bytes[role_in_job(row.key)] += row.size
            is_alike = all(
                role in new_bytes and new_bytes[role] >= ALIKE * old_bytes[role]
                for role in old_bytes
            )
            # The job has written base_4.pt, and then deleted delta_3.pt.
            deletion = book.writers.deletion_of(self._transfer.index.node_ids.ino(rows[0].ino))
            is_superseded = deletion is not None and any(
                rows[0].mtime_ns < closed_ns[home]
                and home_bytes[home] >= ALIKE * old_bytes.total()
                and (
                    closed_ns[home] < deletion.began_ns
                    or follows_successor(book.writers, deletion, rows[0].mtime_ns, rows[0].size)
                )
                for home in series.record.homes
            )
            # After `rm a.pt b.pt`, a new a.pt beside the old b.pt would load without an error.
            is_fixed = name == rows[0].key and not (name.endswith("/") or book.group_of(name))
            is_mixed = overwritten_ns[series] >= (deletion.began_ns if deletion else 1)
            is_passed = has_synced and self._leaves_before_fsync(rows[0])
            if is_alike or is_superseded or (is_fixed and is_mixed) or is_passed:
                replaced[series].extend(rows)
        return replaced

    def note_published(self, unit: str, spared: set[int], replaced: ReplacedObjects) -> None:
        """*spared*: the result of `spared_in` at the instant of the cut."""
        self._overdue.pop(unit, None)
        if spared:
            self._overdue[unit] = spared
        for series, rows in replaced.items():
            self.replaced.setdefault(series, set()).update(row.ino for row in rows)

    def is_leaving(self, series: KeptSeries, row: StoredObject) -> bool:
        """Returns whether a replaced object is about to be deleted."""
        transfer, differences = self._transfer, self._differences
        if transfer.objects.get(row.key) != row or transfer.paths.find(row.key) is not None:
            return False
        is_due = differences.is_changing(row.key) and row.key not in differences.decisions
        return is_due or series in self.replaced or not differences.is_examined(row.ino)

    def release_replaced(self) -> bool:
        """Turns replaced objects into differences, after the manifests that make their spare copies unnecessary."""
        index, objects = self._transfer.index, self._transfer.objects
        ids = index.node_ids
        due = [series for series in self.replaced if not series.is_recording]
        for series in due:
            inos = list(filter(objects.of, self.replaced.pop(series)))
            series.note_replaced(map(ids.ino, inos), lambda ino: objects.of(ids.node(ino)))
            with index.transaction():
                self._differences.recheck(*inos)
        return bool(due)

    def may_be_due(self, units: AbstractSet[str]) -> bool:
        """Returns whether there is anything to look at. *units*: those with a round."""
        if self.replaced or self._schedule.book.rejected or not units.isdisjoint(self._overdue):
            return True
        return bool(units) and (self._differences.count(SPARE) > 0 or self._transfer.is_full())

    async def find(self, units: Iterable[str]) -> dict[str, Difference]:
        """Returns the early deletions of some units, whose rounds are busy."""
        transfer, differences = self._transfer, self._differences
        for ino in map(transfer.index.node_ids.node, self._schedule.book.take_rejected()):
            for row in transfer.objects.of(ino):
                self._overdue.setdefault(differences.unit_of(row.key), set()).add(row.ino)
        if not (units := set(units)):
            return {}
        if transfer.is_full():
            sent = (
                one.since_ns
                async for one in in_slices(differences)
                if one.size and not one.is_output
            )
            first_ns = min([since_ns async for since_ns in sent], default=transfer.now_ns())
            found = [
                one
                async for one in in_slices(differences)
                if not one.new and (one.since_ns < first_ns or self._is_old_checkpoint(one))
            ]
        else:
            inos = [ino for unit in units for ino in self._overdue.get(unit, ())]
            inos += [row.ino for row in transfer.objects.below(SPARE)]
            found = [one async for ino in in_slices(inos) for one in differences.of(ino)]
            pointers = transfer.objects.pointers() if found else []
            keys = {one.key for one in found if one.new is None}
            named = PathSet(
                key for row in pointers if row.key not in keys for key in row.named_keys
            )
            found = [one for one in found if not named.overlaps(one.key.rstrip("/"))]
        return {
            one.key: one
            async for one in in_slices(found)
            if one.unit in units and one.old and not one.new and self._is_due(one, one.old)
        }

    def _is_old_checkpoint(self, found: Difference) -> bool:
        if (series := self._schedule.book.series_of(found.key)) is None:
            return found.key.startswith(SPARE)
        return bool(found.checkpoint and (series.is_bare or series.record.store.safe))

    def _is_due(self, found: Difference, old: StoredObject) -> bool:
        transfer = self._transfer
        if transfer.objects.is_unsure(found.key) or transfer.caller.refusal(found.key):
            return False
        attr = transfer.index.attr(old.ino)
        if attr and attr.nlink and (old.has_contents_of(attr) or not old.key.startswith(SPARE)):
            return False
        is_displaced = found.key in self._differences.displaced
        decision = self._schedule.decide(found, transfer.now_ns())
        return not is_displaced and decision.action is UploadAction.UPLOAD
