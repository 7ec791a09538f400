"""The extended attribute user.ckptfs.persist, with which users override the rules for a file or directory."""

from typing import Literal

from fs.metadata.database import Index
from fs.types import ROOT_INO

PERSIST = b"user.ckptfs.persist"

Override = Literal["always", "never"]
OVERRIDES: dict[bytes, Override] = {b"always": "always", b"never": "never"}

_NAME = f"x'{PERSIST.hex()}'"
_ADD = "INSERT INTO override VALUES(new.ino,new.value);"
_REMOVE = "DELETE FROM override WHERE ino=old.ino;"
_TRIGGERS = {"INSERT": ("new", _ADD), "UPDATE": ("old", _REMOVE + _ADD), "DELETE": ("old", _REMOVE)}


class Overrides:
    """The overrides in *index*.

    Triggers copy them to a small temporary table, so it is current whichever node has set an attribute.
    """

    def __init__(self, index: Index) -> None:
        self._index = index
        self._db = db = index.db
        db.execute("CREATE TEMP TABLE IF NOT EXISTS override(ino INTEGER PRIMARY KEY, value BLOB)")
        db.execute(
            f"INSERT OR REPLACE INTO override SELECT ino,value FROM xattr WHERE name={_NAME}"
        )
        for event, (row, action) in _TRIGGERS.items():
            db.execute(
                f"CREATE TEMP TRIGGER IF NOT EXISTS override_{event} AFTER {event} ON main.xattr"
                f" WHEN {row}.name={_NAME} BEGIN {action} END"
            )

    def of(self, ino: int) -> Override | None:
        """Returns the nearest override: that of the file, or of a directory above it."""
        if self._db.execute("SELECT 1 FROM override LIMIT 1").fetchone() is None:
            return None
        if own := self._own(ino):
            return own
        found = {self._inherited(parent) for parent, _ in self._index.parents(ino)}
        return "always" if "always" in found else "never" if "never" in found else None

    def _inherited(self, directory: int) -> Override | None:
        seen = {ROOT_INO}  # a node that knows only some moves of other nodes can see a cycle
        while not (override := self._own(directory)) and directory not in seen:
            seen.add(directory)
            directory = self._index.node_ids.current(self._index.parent(directory))
        return override

    def _own(self, ino: int) -> Override | None:
        row = self._db.execute("SELECT value FROM override WHERE ino=?", (ino,)).fetchone()
        return None if row is None else OVERRIDES.get(row[0].rstrip(b"\n\0"))
