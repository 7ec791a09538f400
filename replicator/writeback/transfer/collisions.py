"""Remembers the files that both the mount and another program have changed, for the warnings of `ckptfs status`.

Invariant: the latest ones are in the index, so they outlast the worker.
"""

import time
from collections.abc import Callable, Collection

import msgspec

from fs.metadata.database import Index
from fs.metadata.object_table import ObjectTable
from fs.metadata.paths import paths_above
from fs.storage.directory.updated_files import SUFFIXES, belongs_to_fork

NOTE = "collisions"
MAX_KEPT, MAX_SHOWN = 50, 5
SHOWN_S = 86_400.0

OVERWRITTEN = "was also written by another program, whose version is kept beside it"
OF_COLLEAGUE = "belonged to another user, whose version is kept beside it"
NOT_DELETED = (
    "is not deleted in the store, because another program has changed it; check and delete it there"
)
PROTECTED = "is not deleted in the store, because it is protected; ask its owner"
LEFT_BY_KILL = "has changed since a job was killed, whose version is kept beside it"
# These fail a job.
SPLIT = (
    "was written outside the mount, and the job has renamed its directory without seeing it, so that save may be "
    "incomplete; check it, and start each rank with `ckptfs run`"
)
DISPLACED = "lacks changes of another program, which has written it too"
FORKED = "lacks changes of this job, because another program updates it too"
INTERLEAVED = (
    "has records that this job and another program have added at the same time; check their order"
)
SHARING_REMEDY = "the mount's locks do not hold for other jobs, so keep a shared file outside the directory of --over"


class Collision(msgspec.Struct):
    """The *outcome* for a key. *kept*: the name of the other version, in the same directory."""

    key: str
    outcome: str
    kept: str = ""
    at_s: float = msgspec.field(default_factory=time.time)

    @property
    def fails_job(self) -> bool:
        return self.outcome in (SPLIT, DISPLACED, FORKED, INTERLEAVED)

    def text(self, *, with_names: bool = True) -> str:
        if not with_names:
            return f"conflict: a file {self.outcome}"
        if self.fails_job and self.outcome != SPLIT:
            whose = "this job's" if self.outcome == FORKED else "its"
            kept = f"; {whose} version is {self.kept}" if self.kept else ""
            return f"conflict: {self.key} {self.outcome}{kept}; {SHARING_REMEDY}"
        remedy = f" as {self.kept}; compare the two" if self.kept else ""
        return f"conflict: {self.key} {self.outcome}{remedy}"


def _recorded(index: Index) -> list[Collision]:
    return msgspec.json.decode(index.note(NOTE) or b"[]", type=list[Collision])


def record_collisions(index: Index, collisions: Collection[Collision]) -> None:
    """Adds collisions, in the caller's transaction."""
    recorded, objects = _recorded(index), ObjectTable(index)
    for new in collisions:
        if new.outcome == FORKED and all(new.kept != old.kept for old in recorded):
            # the fork also needs the parts that have no pending change
            for key in (new.key + suffix for suffix in SUFFIXES):
                row = None if objects.is_unsure(key) else objects.get(key)
                if row and belongs_to_fork(new.key, key, row.etag):
                    objects.mark_unsure(key, None)
    latest = {(one.key, one.fails_job): one for one in (*recorded, *collisions)}
    kept = sorted(latest.values(), key=lambda one: (one.fails_job, one.at_s))[-MAX_KEPT:]
    index.set_note(NOTE, msgspec.json.encode(kept))


def lost_updates(index: Index, is_shared: Callable[[str], bool]) -> list[Collision]:
    """Returns the collisions after which a file lacks commits. *is_shared*: whether a key has had any."""
    # Two jobs have created results.json. Only its next update has shown what it is.
    return [
        msgspec.structs.replace(one, outcome=DISPLACED) if one.outcome == OVERWRITTEN else one
        for one in _recorded(index)
        if one.fails_job or (one.outcome == OVERWRITTEN and is_shared(one.key))
    ]


def collision_warnings(index: Index, may_see: Callable[[str], bool], run: str = "") -> list[str]:
    """Returns the recent collisions at or below the key *run*. They name only the files that the user *may_see*."""
    recent = [
        one
        for one in _recorded(index)
        if time.time() < one.at_s + SHOWN_S and run in paths_above(one.key)
    ]
    lines = [one.text(with_names=may_see(one.key)) for one in recent[-MAX_SHOWN:]]
    if len(recent) > MAX_SHOWN:
        lines.append("further files had conflicts with other programs; the mount's log names them")
    return list(dict.fromkeys(lines))
