"""Stores the state of checkpoint series in the metadata database.

Invariant: a decision is stored in the same transaction in which it is made.
"""

import msgspec

from fs.metadata.database import Index
from fs.policy.series import Series

NOTE = "series:"


class SeriesTable:
    """Checkpoint series by name, loaded on first use."""

    def __init__(self, index: Index) -> None:
        self._index = index
        self._known: dict[str, Series] = {}

    def get(self, name: str) -> Series:
        """Returns a series, which is empty if its name is new."""
        if name not in self._known:
            value = self._index.note(NOTE + name)
            self._known[name] = (
                Series() if value is None else msgspec.json.decode(value, type=Series)
            )
        return self._known[name]

    def save(self, name: str) -> None:
        """Stores a changed series. Must be called inside a transaction."""
        self._index.set_note(NOTE + name, msgspec.json.encode(self._known[name]))

    def forget(self, name: str) -> None:
        """Deletes a series. Must be called inside a transaction."""
        self._known.pop(name, None)
        self._index.db.execute("DELETE FROM note WHERE key=?", (NOTE + name,))
