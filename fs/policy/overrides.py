"""The extended attribute user.ckptfs.persist, with which users override the rules for a file or directory."""

from __future__ import annotations

from functools import cached_property
from typing import Literal

from fs.metadata.database import Index
from fs.types import ROOT_INO

PERSIST = b"user.ckptfs.persist"

Override = Literal["always", "never"]
OVERRIDES: dict[bytes, Override] = {b"always": "always", b"never": "never"}


class Overrides:
    """The overrides in *index*, cached in memory."""

    def __init__(self, index: Index) -> None:
        self._index = index

    @cached_property
    def _overrides(self) -> dict[int, Override]:
        # inode numbers are never reused, so entries of deleted inodes do no harm
        rows = self._index.db.execute("SELECT ino,value FROM xattr WHERE name=?", (PERSIST,))
        found = ((ino, _parse(value)) for ino, value in rows)
        return {ino: override for ino, override in found if override is not None}

    def set(self, ino: int, value: bytes | None) -> None:
        """Notes that the attribute of an inode was set, or removed (*value* is None)."""
        override = None if value is None else _parse(value)
        if override is None:
            self._overrides.pop(ino, None)
        else:
            self._overrides[ino] = override

    def of(self, ino: int) -> Override | None:
        """Returns the nearest override: that of the file, or of a directory above it."""
        if not self._overrides or ino in self._overrides:
            return self._overrides.get(ino)
        found = {self._inherited(parent) for parent, _ in self._index.names(ino)}
        return "always" if "always" in found else "never" if "never" in found else None

    def _inherited(self, directory: int) -> Override | None:
        while directory not in self._overrides and directory != ROOT_INO:
            directory = self._index.parent(directory)
        return self._overrides.get(directory)


def _parse(value: bytes) -> Override | None:
    return OVERRIDES.get(value.rstrip(b"\n\0"))
