"""Plans one round of changes of the object store. Pure.

Invariants:
- Each checkpoint, and each file outside of one, is published as a whole or stays as the object store has it.
- A pointer stays if it names something that stays. If a pointer stays, everything that it names stays too.
- New objects appear in this order: private directories from the top, files, then pointers; among each, large ones,
  then small ones from the deepest directory up, then in the order in which they were closed. Objects disappear in the
  opposite order. So no file is in the store without the directory that hides it from other users.
  replicator.writeback.transfer.stages runs steps side by side where their order does not matter.
- No store replaces several objects at once. So pointers to replaced objects are deleted first, if they change as
  well, and so is the sidecar of a database. An object also disappears before a directory of its name appears,
  and the reverse.
"""

import heapq
import os
import stat
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

from fs.metadata.paths import paths_above
from fs.metadata.sidecars import database_of
from fs.policy.series import UploadAction, UploadDecision
from replicator.writeback.planning.differences import Difference

SORTED_AT_ONCE = 1000
_OPEN_TO_ALL = 0o055
_Order = tuple[int, bool, int, int, str]

RENAMED = UploadDecision(UploadAction.HOLD, "its file is not uploaded under its new name yet")
_NAME_STAYS = UploadDecision(UploadAction.HOLD, "the new name of its file waits")


class Plan(NamedTuple):
    """The steps of a round: delete *first*, create *uploads*, delete *last*. *stays*: why other keys do not change."""

    first: list[Difference]
    uploads: list[Difference]
    last: list[Difference]
    stays: dict[str, UploadDecision]


class PathSet:
    """Keys, searched by path: a path overlaps a key if one of them contains the other."""

    def __init__(self, keys: Iterable[str]) -> None:
        self._keys = {key.rstrip("/") for key in keys}
        self._above = {above for key in self._keys for above in paths_above(key)}

    def overlaps(self, path: str) -> bool:
        """Returns whether a key is at, above or below a path."""
        return path in self._above or any(above in self._keys for above in paths_above(path))

    def overlaps_file(self, key: str) -> bool:
        """Returns whether *key* is a file and overlaps one of the keys."""
        return not key.endswith("/") and self.overlaps(key)


def is_private_directory(mode: int) -> bool:
    """Returns whether a mode is that of a directory which some users cannot list or enter."""
    return stat.S_ISDIR(mode) and mode & _OPEN_TO_ALL != _OPEN_TO_ALL


def database_key(key: str) -> str:
    """Returns mlflow.db for mlflow.db-wal, and "" for a key that is no sidecar's."""
    return os.fsdecode(database_of(os.fsencode(key)) or b"")


def make_plan(
    changes: Mapping[str, Difference], held: Mapping[str, UploadDecision], large_bytes: int
) -> Plan:
    """Plans a round for *changes*. *held*: why some of them must wait. Files larger than *large_bytes* come first."""
    groups = _find_staying(changes, held)
    if former := {
        key: one.old for key, one in changes.items() if one.old and held.get(key) is RENAMED
    }:
        # train.log leaves in the cut that brings train.log.1, or a new mount would show both.
        going = {
            one.new.attr.ino for one in changes.values() if one.new and one.group not in groups
        }
        leaving = {key for key, old in former.items() if old.ino in going}
        groups = _find_staying(changes, {key: held[key] for key in held.keys() - leaving})
    stays = {key: groups[found.group] for key, found in changes.items() if found.group in groups}
    published = [found for key, found in changes.items() if key not in stays]

    def order(mode: int, size: int, key: str, at_ns: int, names: tuple[str, ...]) -> _Order:
        depth = key.rstrip("/").count("/")
        if is_private_directory(mode):
            return -1, False, depth, at_ns, key
        # a file that a pointer names can be newer than the pointer
        return bool(names), size <= large_bytes, -depth, at_ns, key

    def order_new(found: Difference) -> _Order:
        assert found.new is not None
        attr = found.new.attr
        return order(attr.mode, attr.size, found.key, attr.mtime_ns, found.new_names)

    def order_old(found: Difference) -> _Order:
        assert found.old is not None
        return order(found.old.mode, found.old.size, found.key, found.old.at_ns, found.old_names)

    uploads = sort_in_pages([found for found in published if found.new is not None], order_new)
    obsolete = sort_in_pages([found for found in published if found.old is not None], order_old)[
        ::-1
    ]
    first = _find_first(uploads, obsolete)
    last = [found for found in obsolete if found.new is None and found.key not in first]
    return Plan([found for found in obsolete if found.key in first], uploads, last, stays)


def sort_in_pages[T](items: list[T], key: Callable[[T], Any]) -> list[T]:
    """Sorts in pages: during one call for 50,000 items, which takes 90 ms, no other thread could run."""
    starts = range(0, len(items), SORTED_AT_ONCE)
    pages = [sorted(items[start : start + SORTED_AT_ONCE], key=key) for start in starts]
    return list(heapq.merge(*pages, key=key))


def _find_first(uploads: list[Difference], obsolete: list[Difference]) -> set[str]:
    """Returns the keys that must disappear before anything is created."""
    new = [found for found in uploads if found.has_new_contents]
    new_files = {found.key for found in new if not found.key.endswith("/")}
    new_above = {above for found in new for above in paths_above(found.key)} - new_files
    replaced = {found.key for found in new if found.old is not None}
    if blank := {found.key for found in new if _has_no_bytes(found)}:
        files = PathSet([*(new_files - blank), *(one.key for one in obsolete if one.new is None)])
        replaced -= {key for key in blank if not files.overlaps(key.rstrip("/"))}
    blocking = set()
    for found in obsolete:
        above = (path for path in paths_above(found.key) if path != found.key)
        if found.key in new_above or any(path in new_files for path in above):
            blocking.add(found.key)
    first = set(blocking)
    if not replaced | blocking:
        return first
    # an output goes on, so the old pointer to it stays true
    changing = PathSet(replaced - {found.key for found in new if found.is_output} | blocking)
    for found in obsolete:
        is_outdated = database_key(found.key) in replaced or any(
            map(changing.overlaps, found.old_names)
        )
        if is_outdated and (found.new is None or found.has_new_contents):
            first.add(found.key)
    return first


def _has_no_bytes(found: Difference) -> bool:
    """Returns whether a directory or an empty file replaces one. A recovery creates those of a deleted save again."""
    return found.old is not None and (found.key.endswith("/") or found.old.size == found.size == 0)


def former_names(
    files: Iterable[Difference], changes: Mapping[str, Difference]
) -> list[Difference]:
    """Returns the deletions that would remove the stored bytes of synced *files* before these have their new names."""
    inos = {found.new.attr.ino for found in files if found.new and found.is_synced}
    deletions = (found for found in changes.values() if found.new is None) if inos else ()
    return [found for found in deletions if found.old and found.old.ino in inos]


def _find_staying(
    changes: Mapping[str, Difference], held: Mapping[str, UploadDecision]
) -> dict[str, UploadDecision]:
    """Returns the groups that stay, and why."""
    stays = {changes[key].group: decision for key, decision in held.items() if key in changes}
    waiting = [
        found
        for found in (changes.values() if stays else ())
        if found.group in stays and stays[found.group].action is UploadAction.HOLD
    ]
    for found in former_names(waiting, changes):
        stays.setdefault(found.group, _NAME_STAYS)
    pointers = [found for found in changes.values() if found.old_names or found.new_names]
    while stays and pointers:
        more: dict[str, UploadDecision] = {}
        live = {
            key: found
            for key, found in changes.items()
            if found.new is not None and found.group in stays and not key.endswith("/")
        }
        staying = PathSet(live)
        for pointer in pointers:
            if pointer.group not in stays:
                named = next(filter(staying.overlaps, pointer.new_names), None)
                if named is not None:
                    more[pointer.group] = _explain(named, live, stays)
            elif pointer.old_names:
                reason = f"stays with {pointer.key}, which names it in the store"
                names = PathSet(pointer.old_names)
                for found in changes.values():
                    if found.group not in stays and names.overlaps_file(found.key):
                        more[found.group] = UploadDecision(UploadAction.HOLD, reason)
        if not more:
            break
        stays |= more
    return stays


def _explain(
    named: str, live: Mapping[str, Difference], stays: Mapping[str, UploadDecision]
) -> UploadDecision:
    """Returns why a pointer to *named* stays: it is held or skipped like its target."""
    cause = next(found for key, found in live.items() if PathSet([key]).overlaps(named))
    action = stays[cause.group].action
    return UploadDecision(action, f"it names {named}, which is not uploaded")
