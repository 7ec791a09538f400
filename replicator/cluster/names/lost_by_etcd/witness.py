"""Detects that etcd has lost changes, whatever its revision is.

The revision alone does not show a restore: `etcdutl snapshot restore --bump-revision` raises it, and so do other
users of etcd. But a restored key keeps the revision of its last change. So each node rewrites its witness, the key
`_witness/<node>`, after it has learned something, and stores the revision of that write in its database.

Invariants:
- A witness is never deleted. If it is older in etcd than the node has recorded, etcd has lost data.
- A witness that shows a loss is not rewritten before the node has accepted another history of etcd.
"""

from collections.abc import Callable

import msgspec

from fs.metadata.database import Index
from replicator.cluster.etcd import Etcd, Txn

_NOTE = "etcd_witness"
MAX_HISTORIES = 100


class WitnessNote(msgspec.Struct, frozen=True):
    """The last write of a witness: its *revision* in the *history* of that name (cluster.schema.HistoryRecord).

    *knew_names*: the node followed all names then. *earlier*: the histories in which it wrote before.
    *names_upto*: the node has a row for each name that was written up to this revision and is not deleted.
    """

    history: str = ""
    revision: int = 0
    knew_names: bool = False
    earlier: tuple[str, ...] = ()
    names_upto: int = 0


def read_note(index: Index) -> WitnessNote:
    value = index.note(_NOTE)
    return WitnessNote() if value is None else msgspec.json.decode(value, type=WitnessNote)


class Witness:
    """The witness of *node*, and the note about it in *index*."""

    def __init__(self, index: Index, node: str) -> None:
        self._index = index
        self._key = b"_witness/" + node.encode()
        self.note = read_note(index)

    def revision(self, history: str | None) -> int:
        """Returns the revision of the last write in a history; 0: none."""
        return self.note.revision if history == self.note.history else 0

    async def is_intact(self, etcd: Etcd, history: str | None) -> bool:
        """Returns whether etcd still has the last write. Raises EtcdError."""
        revision = self.revision(history)
        return not revision or (await etcd.get(self._key))[0].revision >= revision

    async def seen_upto(self, etcd: Etcd, history: str | None) -> int:
        """Returns a revision of a restored etcd up to which this node has seen all its names. Raises EtcdError.

        Later names may have been written after the restore. Those that are older than the witness were not.
        """
        if history != self.note.history:
            return 0
        return min(self.note.names_upto, (await etcd.get(self._key))[0].revision)

    async def renew(
        self, etcd: Etcd, history: str, *, knows_names: bool, followed: Callable[[], int]
    ) -> bool:
        """Rewrites the witness. Returns False if etcd has lost the last write. Raises EtcdError, FsError.

        *followed* returns the revision up to which this node knows all names.
        """
        revision = recorded = self.revision(history)
        while True:
            txn = Txn().require_revision(self._key, revision).put(self._key, b"")
            result = await etcd.txn(txn.get(self._key, on_failure=True))
            if result.succeeded:
                break
            # it is newer after a lost reply, or if another arena had this node's name
            revision = max((kv.revision for kv in result.found[0]), default=0)
            if revision < recorded:
                return False
        earlier = [name for name in (*self.note.earlier, self.note.history) if name != history]
        note = WitnessNote(
            history,
            result.revision,
            knows_names,
            tuple(earlier[-MAX_HISTORIES:]),
            min(followed(), result.revision),
        )
        with self._index.transaction():
            row = _NOTE, msgspec.json.encode(note)
            self._index.db.execute("INSERT OR REPLACE INTO note VALUES(?,?)", row)
        self.note = note
        return True
