"""Plans how the objects of deleted files leave a path that another user has taken.

Invariants:
- Nothing of a new directory is uploaded while the store has another user's deleted files below its path. A new mount
  would show them there.
- Other uploads do not wait.
"""

from collections.abc import Mapping

from fs.metadata.object_table import ObjectTable, StoredObject
from fs.metadata.paths import paths_above
from fs.policy.series import UploadAction, UploadDecision
from replicator.writeback.planning.differences import Difference, Differences
from replicator.writeback.planning.plan import PathSet

_DISPLACING = UploadDecision(
    UploadAction.HOLD, "deleted files of another user leave this path in the store first"
)


class Displacement:
    """The displaced objects of *differences* at one moment."""

    def __init__(self, differences: Differences, objects: ObjectTable) -> None:
        self._differences = differences
        self._objects = objects
        self._displaced = [
            (change, change.old, taken)
            for key, taken in differences.displaced.items()
            if (change := differences.at(key)) is not None and change.old is not None
        ]
        self._staying: set[str] = set()
        if differences.retention.promises.problem:  # an earlier rule may retain any of them
            self._staying = {old.key for _, old, _ in self._displaced}
        blocked = [(one, taken) for one, old, taken in self._displaced if self._blocks(old, taken)]
        self._paths = {taken or change.key for change, taken in blocked}
        self._checkpoints = {change.checkpoint for change, _ in blocked} - {""}
        self._above = {path + "/" for key in self._staying for path in paths_above(key)}

    def _blocks(self, old: StoredObject, taken: str) -> bool:
        if old.key.endswith("/"):
            return bool(taken) and self._can_leave(old)
        return bool(taken) or old.key in self._staying

    def hold(self, changes: Mapping[str, Difference]) -> list[str]:
        """Returns the keys that have to wait for the displaced objects, and records the reason for users."""
        keys = [
            key for key in (changes if self._displaced else ()) if self._must_wait(changes[key])
        ]
        for found in filter(None, map(self._differences.at, keys)):
            self._differences.decide(found, _DISPLACING)
        return keys

    def _must_wait(self, change: Difference) -> bool:
        return (
            not self._paths.isdisjoint(paths_above(change.key))
            or change.checkpoint in self._checkpoints
            or (change.new is None and change.key in self._above)
        )

    def deletions(self, unit: str) -> dict[str, Difference]:
        """Returns the objects of a unit that can leave another user's directory now, and the pointers to them."""
        leaving = {
            old.key: change._replace(new=None)
            for change, old, taken in self._displaced
            if taken and change.unit == unit and self._can_leave(old)
        }
        paths = PathSet(key for key in leaving if not key.endswith("/"))
        for pointer in self._differences.pointers.values() if leaving else ():
            if any(map(paths.overlaps, pointer.old_names)):
                leaving[pointer.key] = pointer._replace(new=None)
        return leaving

    def _can_leave(self, found: StoredObject) -> bool:
        if found.key in self._staying:
            return False
        if found.key.endswith("/"):
            return not self._objects.has_entries(found.key)
        # a renamed file reaches its new key first, unless that upload has to wait
        return not any(
            each.new is not None
            and each.has_new_contents
            and found.has_contents_of(each.new.attr)
            and each.key not in self._differences.decisions
            for each in self._differences.of(found.ino)
        )
