"""Finds files of an unmounted arena that have no other copy, by reading its database. Slow to import.

Invariants:
- The run directory is locked meanwhile, so no mount changes the database.
- Writes that were not recorded, because the mount was killed, count as pending too.
"""

import contextlib
import math
import os
import stat
import time
from collections.abc import Callable, Iterator
from typing import NamedTuple

from fs.cache.arena import Arena
from fs.cache.open_files import OpenFiles
from fs.errors import CkptfsError
from fs.metadata.database import Index
from fs.metadata.object_table import ObjectTable
from fs.metadata.paths import ObjectKeys
from fs.metadata.store_identity import is_only_a_cache, recorded_store
from fs.policy.rules import Policy
from fs.policy.series import UploadAction
from fs.storage.base import ObjectMissing, StoreError
from fs.storage.options import S3Options, open_store
from mount.config import active
from mount.config.settings import ConfigError
from mount.protocol.answers import UnsavedReport
from mount.system.run_dir import RunDir
from replicator.cluster.cluster_state import ClusterState, belongs_to_cluster
from replicator.writeback.others.object_check import (
    OBJECTS_AT_ONCE,
    find_changed,
    has_same_contents,
    is_updated_by_its_owner,
)
from replicator.writeback.planning.scheduler import Schedule
from replicator.writeback.rescue import recorded_versions

_SQL_IN_MEMORY = f"""
SELECT ino,size,mtime_ns,version FROM inode
WHERE nlink>0 AND cached=1 AND mode & {0o170000} = {stat.S_IFREG}"""


class PendingUploads(NamedTuple):
    """Changes that are not in the object store *store*. *skipped*: files that rules keep out of it.

    On a node of a cluster, *store* is "" and *unsaved* contains the files that neither another node nor the store has.
    """

    store: str
    unsaved: list[UnsavedReport]
    skipped: list[UnsavedReport]

    @property
    def problem(self) -> str:
        """Returns the problem of the files in *unsaved*, for messages."""
        return f"not durable in {self.store}" if self.store else "on no other node"


def find_pending_uploads(run: RunDir, *, confirm: bool = False) -> PendingUploads | None:
    """Returns the pending uploads of an arena; None if it has neither an object store nor a cluster.

    *confirm*: ask the object store whether it still has the objects of files in memory. Missing ones count as pending.
    Raises StoreError if the store does not answer, IndexDamaged, and CkptfsError if the arena is mounted.
    """
    if not run.has_data():
        return None
    lock_fd = run.lock()
    if lock_fd is None:
        raise CkptfsError(f"{run.name}: mounted again in the meantime")
    try:
        index = Index(run.index / "index.sqlite", check=False)
        try:
            return pending_in(run, index, confirm=confirm)
        finally:
            index.close()
    finally:
        os.close(lock_fd)


def pending_in(run: RunDir, index: Index, *, confirm: bool = False) -> PendingUploads | None:
    """Like `find_pending_uploads`, for a caller that has locked the run directory and opened its *index*."""
    store, in_cluster = recorded_store(index), belongs_to_cluster(index)
    if store is None and not in_cluster:
        return None
    if is_only_a_cache(index):
        return PendingUploads(store or "", [], [])
    index.index_names()
    objects, paths = ObjectTable(index), ObjectKeys(index)
    skipped: dict[str, UnsavedReport] = {}
    if in_cluster:
        unsaved = _unreplicated(run, index, objects, paths)
    else:
        unsaved, skipped = _differences(run, index, objects, paths)
        for ino, size, mtime_ns in _without_other_copy(run, index, objects.is_durable):
            for key in set(paths.keys(ino)) - skipped.keys():
                reason = "open when the mount ended"
                unsaved.setdefault(key, UnsavedReport(key, size, mtime_ns, "writing", reason))
    if confirm and store is not None and not unsaved:
        unsaved = _missing_objects(run, index, objects)
    store_name = "" if in_cluster else store or ""
    return PendingUploads(store_name, list(unsaved.values()), list(skipped.values()))


def _without_other_copy(
    run: RunDir, index: Index, is_elsewhere: Callable[[int, int], bool]
) -> Iterator[tuple[int, int, int]]:
    """Yields (inode, size, mtime in ns) of the files in memory whose current version is nowhere else."""
    for ino, size, mtime_ns, version in index.db.execute(_SQL_IN_MEMORY).fetchall():
        state = size, mtime_ns
        with contextlib.suppress(FileNotFoundError):
            status = os.stat(run.arena / "data" / str(ino))
            state = status.st_size, status.st_mtime_ns  # a file without a close has grown since
        if state != (size, mtime_ns) or not is_elsewhere(ino, version):
            yield ino, *state


def _differences(
    run: RunDir, index: Index, objects: ObjectTable, paths: ObjectKeys
) -> tuple[dict[str, UnsavedReport], dict[str, UnsavedReport]]:
    """Returns the recorded changes that are not in the object store: those to upload, and files that rules exclude."""
    try:
        rules = active.read(run).settings.at(run.mountpoint()).rules
    except ConfigError:
        rules = []
    open_files = OpenFiles(Arena(run.arena))
    schedule = Schedule(index, open_files, objects, paths, Policy(rules))
    schedule.differences.update_slice(math.inf)
    unsaved: dict[str, UnsavedReport] = {}
    skipped: dict[str, UnsavedReport] = {}
    for found in schedule.differences:
        if schedule.decide(found, time.time_ns()).action is not UploadAction.SKIP:
            unsaved[found.key] = UnsavedReport(
                found.key, found.size, found.since_ns, "local", found.problem
            )
        elif not found.key.endswith("/"):  # an empty directory is no loss
            reason = "a rule keeps it out of the store"
            skipped[found.key] = UnsavedReport(
                found.key, found.size, found.since_ns, "skipped", reason
            )
    open_files.arena.close()
    return unsaved, skipped


def _unreplicated(
    run: RunDir, index: Index, objects: ObjectTable, paths: ObjectKeys
) -> dict[str, UnsavedReport]:
    """Returns the files in memory without a copy elsewhere, as far as this node knew when it was unmounted."""
    from replicator.replicas.locations import replicated_versions  # slow to import

    state = ClusterState(index)
    identity = state.identity()
    assert identity is not None
    others = {
        record.arena
        for name, record in state.members().items()
        if not record.leaving and name != identity.node
    }
    if (safe := recorded_versions(index)) is None:  # otherwise no node is known to have stayed
        safe = set(replicated_versions(index, identity.number, others).items())

    def is_elsewhere(ino: int, version: int) -> bool:
        return (ino, version) in safe or objects.is_durable(ino, version)

    reason = "no other node has this version"
    return {
        key: UnsavedReport(key, size, mtime_ns, "local", reason)
        for ino, size, mtime_ns in _without_other_copy(run, index, is_elsewhere)
        if size
        for key in paths.keys(ino)[:1]
    }


def _missing_objects(run: RunDir, index: Index, objects: ObjectTable) -> dict[str, UnsavedReport]:
    """Finds files in memory whose objects are missing from the store, and lets the next mount upload them again."""
    settings = active.read(run).settings
    store = open_store(settings.durable, S3Options(**settings.s3))
    known = [
        found
        for ino, _, _, version in index.db.execute(_SQL_IN_MEMORY).fetchall()
        for found in objects.of(ino)
        if found.version == version
    ]
    missing = {}
    for start in range(0, len(known), OBJECTS_AT_ONCE):
        by_key = {found.key: found for found in known[start : start + OBJECTS_AT_ONCE]}
        for key, answer in find_changed(store, list(by_key.values())).items():
            found = by_key[key]
            if isinstance(answer, StoreError) and not isinstance(answer, ObjectMissing):
                raise StoreError(f"cannot confirm that the store has the files: {answer}")
            if is_updated_by_its_owner(objects, found, answer):
                continue
            if not has_same_contents(objects, found, answer):
                reason = "object missing from the store"
                if not isinstance(answer, ObjectMissing):
                    reason = "object replaced by another program"
                    with index.transaction():
                        objects.mark_replaced(found)
                missing[key] = UnsavedReport(key, found.size, found.at_ns, "local", reason)
    with index.transaction():
        for found in known:
            if found.key in missing:
                objects.drop(found.key)
                query = "INSERT OR IGNORE INTO changed VALUES(?,?,0,0)"
                index.db.execute(query, (found.ino, found.at_ns))
    return missing
