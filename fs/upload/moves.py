"""Finds the directories that a cut renames or adds. Each becomes one rename(2) in a directory store.

Invariant: a directory moves only if none of its objects has to stay, and nothing lies at its new path.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping

from fs.metadata.object_table import SEPARATOR, ObjectTable, StoredObject
from fs.metadata.paths import paths_above
from fs.storage.intents import DirectoryMove
from fs.upload.differences import Difference

MAX_MOVES = 64  # of each kind in one cut; further directories change file by file


class MovePlanner:
    """Plans for the *changes* of a cut, and updates them to those that remain after the moves.

    *is_obsolete*: whether an object has neither a file under its key, nor a rule that retains it.
    """

    def __init__(
        self,
        objects: ObjectTable,
        changes: dict[str, Difference],
        is_obsolete: Callable[[StoredObject], bool],
    ) -> None:
        self._is_obsolete = is_obsolete
        self.changes = changes
        self.renames: list[DirectoryMove] = []
        self._objects = objects

    def _directories(self) -> list[Difference]:
        found = (one for key, one in self.changes.items() if key.endswith("/"))
        return sorted((one for one in found if one.has_new_contents), key=lambda one: one.key)

    def _is_free(self, key: str) -> bool:
        if any(move.source == key for move in self.renames):
            return True
        has_file = any(map(self._objects.get, paths_above(key)))
        return not (has_file or self._objects.has_below(key) or _overlaps(key, self._moved()))

    def _moved(self) -> list[str]:
        return [key for move in self.renames for key in (move.source, move.key)]

    def find_renames(
        self, may_move: Callable[[str], bool], is_staying: Callable[[str], bool]
    ) -> None:
        """*is_staying*: whether a key has a file that the cut leaves out."""
        count = -1
        while count < len(self.renames):  # `mv b c; mv a b` needs two passes
            count = len(self.renames)
            for found in self._directories():
                assert found.new is not None
                source = self._objects.copy_of(found.new.attr)
                if source is None or len(self.renames) == MAX_MOVES or not may_move(found.key):
                    continue
                if _overlaps(source.key, [found.key, *self._moved()]) or not self._is_free(
                    found.key
                ):
                    continue
                rows = list(self._objects.below(source.key))
                if all(self._is_leaving(row) and may_move(row.key) for row in rows):
                    self._rename(source.key, found, rows, is_staying)

    def _is_leaving(self, row: StoredObject) -> bool:
        found = self.changes.get(row.key)
        is_known = self._is_obsolete(row) if found is None else found.old == row
        return is_known and not self._objects.is_unsure(row.key)

    def _rename(
        self,
        source: str,
        top: Difference,
        rows: list[StoredObject],
        is_staying: Callable[[str], bool],
    ) -> None:
        changes, names = self.changes, tuple(row.key.removeprefix(source) for row in rows)
        self.renames.append(DirectoryMove(source, top.key, names))
        for row, name in zip(rows, names, strict=True):
            left, key = changes.pop(row.key, None), top.key + name
            if left is not None and left.new is not None:
                changes[row.key] = left._replace(old=None)
            moved, found = moved_row(row, source, top.key), changes.pop(key, None)
            if found is None or found.new is None:
                if left is not None and not is_staying(key):
                    changes[key] = left._replace(key=key, old=moved, new=None)
            elif not (
                moved.has_contents_of(found.new.attr) and moved.has_attributes_of(found.new.attr)
            ):
                changes[key] = found._replace(old=moved)

    def new_directories(self) -> Mapping[str, list[Difference]]:
        """Returns the outermost new directories that have files, each with all its changes."""
        tops: dict[str, list[Difference]] = {}
        for found in self._directories():
            is_new = found.old is None and len(tops) < MAX_MOVES
            if is_new and not _overlaps(found.key, tops) and self._is_free(found.key):
                tops[found.key] = []
        for key, found in self.changes.items() if tops else ():
            for path in paths_above(key):
                if path + "/" in tops:
                    tops[path + "/"].append(found)
        return {top: below for top, below in tops.items() if len(below) > 1}


def moved_row(row: StoredObject, source: str, key: str) -> StoredObject:
    """Returns the record of an object after its directory *source* has become *key*."""

    def moved(path: str) -> str:
        return key + path.removeprefix(source) if path.startswith(source) else path

    return row._replace(key=moved(row.key), names=SEPARATOR.join(map(moved, row.named_keys)))


def _overlaps(directory: str, others: Iterable[str]) -> bool:
    return any(directory.startswith(one) or one.startswith(directory) for one in others)
