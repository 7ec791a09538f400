"""Asks the judge about a save, and adds the proof that only its predecessor gives. Pure."""

import posixpath
from collections.abc import Mapping

from fs.checkpoints.completeness import rank_metadata_of, role_of
from fs.checkpoints.judge import FileVerdict, Objection, is_examined, judge
from fs.checkpoints.records import VersionId
from fs.checkpoints.save import Save


def examine_save(
    save: Save, before: Save | None, verdicts: Mapping[VersionId, FileVerdict]
) -> None:
    """Sets what the files of a save say against it. *before*: its predecessor."""
    examined = [
        file for key, file in save.written.items() if is_examined(key) or file.id in verdicts
    ]
    known = {file.key: verdicts[file.id] for file in examined if file.id in verdicts}
    found = _objection(save, before, known)
    save.flaw = found.describe() if found and found.is_proof else ""
    save.is_doubted = found is not None
    save.is_spotless = found is None and len(known) == len(examined)
    save.is_flaw_foreign = False
    if save.flaw and not save.label and before is not None and before.habit.names:
        # A `cp` to copy.pt was killed beside the job's model.pt.
        usual = set(map(role_of, before.habit.names))
        own = _objection(save, before, {key: known[key] for key in known if role_of(key) in usual})
        save.is_flaw_foreign = not (own and own.is_proof)


def _objection(
    save: Save, before: Save | None, verdicts: Mapping[str, FileVerdict]
) -> Objection | None:
    files = (*save.listing.files.values(), *save.listing.temporary)
    found = judge({file.key: file.size for file in files}, verdicts)
    if before is not None and not (found and found.is_proof):
        flaw = _empty_weights(save, before) or _old_metadata(save, before)
        return Objection(flaw, is_proof=True) if flaw else found
    return found


def _empty_weights(save: Save, before: Save) -> str:
    """Names an empty file of weights. Some jobs always write one, and DCP does for ranks without tensors."""
    empty = [file.key for file in save.data() if not file.size]
    if not empty or save.markers():
        return ""
    usual = {role_of(file.key) for file in before.data() if not file.size}
    return next((f"{key}: it is empty" for key in empty if role_of(key) not in usual), "")


def _old_metadata(save: Save, before: Save) -> str:
    """Names a shard of DCP that has replaced another after its .metadata, or that of its rank, was written."""
    if not (before.checkpoint and save.is_rewrite):
        return ""
    files, old = save.listing.files, {file.key: file for file in before.checkpoint.files}
    for shard in save.data():
        directory, name = posixpath.split(shard.key)
        if not name.endswith(".distcp"):
            continue
        names = filter(None, (".metadata", rank_metadata_of(name)))
        indexes = [key for index in names if (key := posixpath.join(directory, index)) in files]
        if indexes and all(
            key in old and files[key].id == old[key].id and shard.mtime_ns > old[key].mtime_ns
            for key in indexes
        ):
            return f"{shard.key}: it is newer than {posixpath.basename(indexes[0])}, which DCP writes last"
    return ""
