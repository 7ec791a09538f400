"""Records the running merges of replicator.cluster.locks.merging in the index, for the next worker.

Invariant: if etcd has published a union whose worker has died, the next worker keeps its bytes, and does not append
its lines again.
"""

from collections.abc import Mapping

import msgspec

from fs.metadata.database import Index
from fs.types import Attr, InodeNumber

NOTE = "union/"


class _Merge(msgspec.Struct, frozen=True):
    """The *version* of a union that is being published; 0 before that. The rest describes the merged edit."""

    version: int = 0
    node: int = 0
    base_version: int = 0
    size: int = 0
    blocks: int = 0
    mtime_ns: int = 0


class Unions:
    """The unions in *index*, by their node ids."""

    def __init__(self, index: Index) -> None:
        self._index = index
        rows = index.db.execute("SELECT key,value FROM note WHERE key GLOB ?", (NOTE + "*",))
        self._earlier = {
            int(key.removeprefix(NOTE)): msgspec.msgpack.decode(value, type=_Merge)
            for key, value in rows
        }

    def of_earlier_workers(self) -> set[int]:
        return set(self._earlier)

    def begin(self, node: int) -> None:
        self._index.set_note(f"{NOTE}{node}", msgspec.msgpack.encode(_Merge()))

    def is_running(self, node: int) -> bool:
        return self._index.note(f"{NOTE}{node}") is not None

    def note_publishing(self, union: Attr, edit: Attr) -> None:
        """Precedes the publication of a union with appended lines. *edit*: as the index must have it afterwards."""
        merge = _Merge(union.version, edit.ino, edit.version, edit.size, edit.blocks, edit.mtime_ns)
        self._index.set_note(f"{NOTE}{union.ino}", msgspec.msgpack.encode(merge))

    def end(self, node: int) -> None:
        self._index.db.execute("DELETE FROM note WHERE key=?", (f"{NOTE}{node}",))

    def take_published(self, versions: Mapping[InodeNumber, int]) -> list[Attr]:
        """Ends the merges of earlier workers. Returns the edits that are in their published *versions*."""
        edits = []
        for node, merge in self._earlier.items():
            edit = self._index.attr(merge.node) if self.is_running(node) else None
            if edit and 0 < merge.version <= versions.get(self._index.node_ids.ino(node), 0):
                contents = {"size": merge.size, "blocks": merge.blocks, "mtime_ns": merge.mtime_ns}
                edits.append(edit._replace(version=merge.base_version, **contents))
            self.end(node)
        return edits
