"""Tells an interrupted upload from the work of other programs in a directory store.

Invariant: a new mount moves or replaces only files that ckptfs has uploaded, and only of a save after the manifest's.
"""

from collections.abc import Collection, Iterable

from fs.checkpoints.records import Restoration, SavedFile
from fs.metadata.object_table import ObjectTable
from fs.storage.directory.attributes import is_plain


def find_outside_work(
    objects: ObjectTable, plan: Restoration, weights: Iterable[SavedFile], safe_ns: Collection[int]
) -> str:
    """Returns a key that speaks against a plan, or "".

    *weights*: all that the series has now. *safe_ns*: the times of those in its manifest.
    """
    aside = [row for entry in plan.aside for row in objects.at_or_below(entry.key.rstrip("/"))]
    replaced = [
        row
        for file, _ in plan.restored
        if (row := objects.get(file.key)) and row.mtime_ns != file.mtime_ns
    ]
    back, oldest_ns = plan.back, min(safe_ns, default=0)
    usual = {file.key for file in back.files}
    later = (file for file in weights if file.mtime_ns > back.saved_ns)
    successors = [
        row
        for file in later
        if (back.label or file.key in usual) and (row := objects.get(file.key))
    ]
    # The job may link or copy one old file into each save.
    repeated_ns = {file.mtime_ns for file in back.files}
    for row in aside + replaced + successors:
        if is_plain(row.etag) and not row.key.endswith("/") and row.mtime_ns not in repeated_ns:
            return row.key  # step_5/model.pt was saved without ckptfs, or `latest` was edited
    moved = [row for row in aside if row.is_data]
    for row in moved:
        is_old = row.mtime_ns in safe_ns or row.mtime_ns < oldest_ns
        if is_old and row.mtime_ns not in repeated_ns:
            return row.key.rpartition("/")[0] or row.key  # whole until `rm step_4/optimizer.pt`
    etags = {row.etag for row in map(objects.get, usual) if row}
    if back.label and moved and all(row.etag in etags for row in moved):
        return moved[0].key  # cp -a step_4/model.pt step_5/
    for row in replaced:
        if row.is_data and row.mtime_ns < oldest_ns:
            return row.key  # cp -a backup/model.pt .
    for file, _ in plan.restored:
        if file.is_data and not back.label and objects.get(file.key) is None:
            return file.key  # rm model.pt
    return ""
