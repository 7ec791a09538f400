"""Translates between inode numbers and node ids, the numbers by which the kernel knows inodes.

They differ only in a cluster, and only for some inodes (replicator.cluster.names.cache.inodes). An inode can have
several node ids, one of which is current.

- Node ids (`int`) are valid on one node: `Attr.ino`, file handles, backing files, and the rows of inodes and objects.
- Inode numbers (`InodeNumber`) are valid on all nodes: records in etcd, messages to peers, the keeper's records, and
  st_ino. The entries of a directory are stored under its inode number.

mypy refuses one in the place of the other. Prefer the queries that translate for you: `attr_by_number`,
`current_attr`, `version_id`, `child`, `children` and `parents` of Index, and those of ObjectKeys.
"""

import sqlite3

from fs.types import InodeNumber

MAX_OLDER = 16  # checksums and objects of held versions can still refer to a deleted row


class NodeIds:
    """The node ids in a database. Call the methods that change them inside a transaction, and `load` if it fails."""

    def __init__(self, db: sqlite3.Connection) -> None:
        self._db = db
        db.execute("DELETE FROM node WHERE node NOT IN (SELECT ino FROM inode)")
        self.load()

    def load(self) -> None:
        rows = self._db.execute("SELECT node,ino,is_current FROM node").fetchall()
        self._ino_of: dict[int, InodeNumber] = {node: ino for node, ino, _ in rows}
        self._node_of: dict[InodeNumber, int] = {
            ino: node for node, ino, is_current in rows if is_current
        }
        # older versions of files that may still be open
        self._older: dict[InodeNumber, set[int]] = {}
        for node, ino, is_current in rows:
            if not is_current:
                self._older.setdefault(ino, set()).add(node)
            elif node != ino:
                self._older.setdefault(ino, set()).add(ino)

    def ino(self, node: int) -> InodeNumber:
        """Returns the inode number behind a node id. This is also its st_ino."""
        while node in self._ino_of:  # several steps if a merged directory is merged again
            node = int(self._ino_of[node])
        return InodeNumber(node)

    def node(self, ino: InodeNumber) -> int:
        """Returns the node id to which the names of an inode lead."""
        return self._node_of.get(ino, int(ino))

    def current(self, node: int) -> int:
        """Returns the node id that has the names now: another node may have rewritten or moved the inode."""
        return self.node(self.ino(node))

    def older(self, ino: InodeNumber) -> set[int]:
        """Returns the other node ids of an inode."""
        return self._older.get(ino, set()) - {self.node(ino)}

    def was_replaced(self, ino: InodeNumber) -> bool:
        """Returns whether an inode has had several node ids."""
        return ino in self._older

    def is_replacement(self, node: int) -> bool:
        """Returns whether a node id differs from its inode number."""
        return node in self._ino_of

    def are_inode_numbers(self) -> bool:
        """Returns whether every node id is the inode number."""
        return not self._ino_of

    def replace(self, ino: InodeNumber, node: int) -> None:
        """Gives an inode a new node id. The old one stays valid."""
        self.set_current(node, ino)

    def set_current(self, node: int, ino: InodeNumber) -> None:
        """Lets the names of an inode lead to one of its node ids."""
        self._older.setdefault(ino, set()).add(self.node(ino))
        self._db.execute("UPDATE node SET is_current=0 WHERE ino=?", (ino,))
        self._node_of.pop(ino, None)
        if node != int(ino):
            self._db.execute("INSERT OR REPLACE INTO node VALUES(?,?,1)", (node, ino))
            self._ino_of[node], self._node_of[ino] = ino, node

    def forget(self, node: int) -> None:
        """Forgets the node id of an older version of a file, when its row is deleted, if the file has many."""
        ino = self.ino(node)
        if len(older := self.older(ino)) > MAX_OLDER and node in older:
            self._db.execute("DELETE FROM node WHERE node=?", (node,))
            self._ino_of.pop(node, None)
            self._older[ino].discard(node)

    def merge(self, deleted_ino: InodeNumber, ino: InodeNumber) -> None:
        """Makes the number of a deleted inode refer to the inode *ino*."""
        self._db.execute("INSERT OR REPLACE INTO node VALUES(?,?,0)", (deleted_ino, ino))
        self._ino_of[int(deleted_ino)] = ino
