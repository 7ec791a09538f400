"""Finds what the formats of a save's files say against it. Pure."""

from __future__ import annotations

import posixpath
from collections.abc import Mapping
from typing import NamedTuple

from fs.checkpoints.completeness import objection, role_of
from fs.checkpoints.keeping.records import VersionId
from fs.checkpoints.keeping.save import Save


class FileVerdict(NamedTuple):
    """The contents of a version. *problem*: why it is cut off. *names*: the files beside it that it refers to."""

    problem: str = ""
    names: tuple[str, ...] = ()


def flaw_of(save: Save, before: Save | None, verdicts: Mapping[VersionId, FileVerdict]) -> str:
    """Returns why no program could load a save, or "". *before*: its predecessor."""
    files = save.listing.files
    for key, file in save.written.items():
        verdict = verdicts.get(file.id, FileVerdict())
        if verdict.problem:
            return f"{key}: {verdict.problem}"
        for name in verdict.names:
            if posixpath.normpath(posixpath.join(posixpath.dirname(key), name)) not in files:
                return f"{key}: it refers to {name}, which does not exist"
    if before is not None and (flaw := _empty_weights(save, before) or _old_metadata(save, before)):
        return flaw
    return objection(list(files))


def _empty_weights(save: Save, before: Save) -> str:
    """Names an empty file of weights. Some jobs always write one, and DCP does for ranks without tensors."""
    empty = [file.key for file in save.data() if not file.size]
    if not empty or save.markers():
        return ""
    usual = {role_of(file.key) for file in before.data() if not file.size}
    return next((f"{key}: it is empty" for key in empty if role_of(key) not in usual), "")


def _old_metadata(save: Save, before: Save) -> str:
    """Names a shard of DCP that has replaced another after the .metadata of its directory was written."""
    for old in before.checkpoint.files if before.checkpoint and save.is_rewrite else ():
        directory, name = posixpath.split(old.key)
        if name == ".metadata" and (now := save.listing.files.get(old.key)) and now.id == old.id:
            for file in save.data():
                is_shard = file.key.endswith(".distcp") and posixpath.dirname(file.key) == directory
                if is_shard and file.mtime_ns > old.mtime_ns:
                    return f"{file.key}: it is newer than .metadata, which DCP writes last"
    return ""
