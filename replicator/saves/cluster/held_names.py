"""Tells a node the keys of the checkpoint files that it holds. A replica itself has only an inode number.

They serve only to name, free and rescue files without etcd (replicator.writeback.leftover_files).
"""

import contextlib
from collections.abc import Iterable, Mapping

from fs.checkpoints.records import VersionId, pack, replace, unpack
from fs.errors import CkptfsError
from fs.metadata.database import Index
from replicator.saves.cluster.keys import Hold

NOTE = "held-names"
ORDER_BYTES = 10_000  # of the keys for one node: 50 orders share a request to etcd
MAX_NAMES = 2048


def with_names(holds: list[Hold], keys: Mapping[VersionId, str]) -> list[Hold]:
    """Adds the keys of the largest files to one node's order. Pure."""
    named, left_bytes = list(holds), ORDER_BYTES
    for at, hold in sorted(enumerate(holds), key=lambda pair: -pair[1].size):
        key = keys.get(hold.id, "")
        if (left_bytes := left_bytes - len(key.encode(errors="replace"))) < 0:
            break
        named[at] = replace(hold, key=key)
    return named


def read_names(index: Index) -> dict[VersionId, str]:
    """Returns the latest keys, also of versions that are no longer held. Raises UnreadableRecord."""
    note = index.note(NOTE)
    return {} if note is None else dict(unpack(list[tuple[VersionId, str]], note))


def record_names(index: Index, holds: Iterable[Hold]) -> None:
    if not (new := {hold.id: hold.key for hold in holds if hold.key}):
        return
    with contextlib.suppress(CkptfsError, OSError):  # a full index must not stop the holds
        if not new.items() <= (known := read_names(index)).items():
            with index.transaction():
                index.set_note(NOTE, pack(list((known | new).items())[-MAX_NAMES:]))
