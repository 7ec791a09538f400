"""Finds the files that a pointer names, in the index of a mount.

Invariants:
- Only files and directories that exist count.
- A whole path names the file or directory that it leads to. For any other text ("500", "ckpt-7"), this module only
  collects candidates: fs.checkpoints.pointers.mentions decides, as it does for the keeper and for commands.
- Candidates are grouped by the mount's rules and learned names. The size of their directory does not matter.
"""

import posixpath
import re
import stat
from collections.abc import Iterator
from typing import Any

from fs.cache.arena import Arena
from fs.checkpoints.names import Group, guess, is_temporary, recognise
from fs.checkpoints.pointers import (
    MAX_INDEXED,
    MAX_TRACKER_BYTES,
    is_index,
    may_point,
    mentions,
    named_by_index,
    paths_in,
    shards_of_rank,
    targets_of,
)
from fs.checkpoints.vocabulary import is_tracker
from fs.metadata.database import Index
from fs.metadata.paths import ObjectKeys
from fs.policy.grouping import Grouping
from fs.storage.object_metadata import key_part, name_of_part
from fs.types import ROOT_INO, Attr

ALL = -1  # as a limit in SQL
# A data set can have a million tiny files such as 0001.txt. Each of them searches only the newest entries.
NEWEST_ENTRIES = 200
_NUMBER = re.compile(r"[0-9]{1,255}")  # no longer than a name
_LAST_NUMBER = re.compile(r"(\d+)[^\d/]*/?$")
_IS_DIRECTORY = f"mode&{stat.S_IFMT(0xFFFF)}={stat.S_IFDIR}"
_SQL_OF_KIND = f"SELECT name FROM dentry d JOIN inode USING(ino) WHERE d.parent=? AND ({_IS_DIRECTORY})=? LIMIT ?"
_SQL_MATCHING = f"""
SELECT name,{_IS_DIRECTORY} FROM (SELECT name,ino FROM dentry WHERE parent=? ORDER BY cookie DESC LIMIT ?)
CROSS JOIN inode USING(ino) WHERE '/'||CAST(name AS TEXT)||'/' GLOB ?"""


class PointerFiles:
    """Reads pointers of the filesystem in *index*, whose contents are in *arena*."""

    def __init__(self, index: Index, paths: ObjectKeys, arena: Arena, grouping: Grouping) -> None:
        self._index = index
        self._paths = paths
        self._arena = arena
        self._grouping = grouping

    def names_of(self, key: str, attr: Attr, text: str | None = None) -> tuple[str, ...]:
        """Returns the keys that the file or symlink under *key* names, without "/" at the end.

        *text*: its contents, if they are not in the arena.
        """
        directory, _, name = key.rpartition("/")
        # a pointer may be uploaded before it is renamed into place
        role = _join(directory, "latest") if is_temporary(name) else key
        is_link = stat.S_ISLNK(attr.mode)
        if stat.S_ISDIR(attr.mode) or not (is_link or is_index(key) or may_point(role, attr.size)):
            return ()
        if (shards := shards_of_rank(key, self._paths.find)) is not None:
            return shards
        if is_index(key):
            limit = MAX_INDEXED + 1 if directory else ALL
            return named_by_index(key, self._entries(directory, are_directories=False, limit=limit))
        text = self._text(attr) if text is None else text
        keys: set[str] = set()
        for path in [text] if is_link else paths_in(role, text):
            reached = self._resolve(directory, path)
            is_whole = posixpath.basename(reached) == posixpath.basename(path.rstrip("./"))
            mentioned = set() if is_whole else self._mentioned(role, text, path)
            keys |= mentioned or {reached}
            # A directory above the pointer is no save, and would make it wait for all of its run.
            if not key.startswith((far := self._from_the_top(path)) + "/"):
                keys.add(far)
        return tuple(sorted(keys - {"", key}))

    def _from_the_top(self, path: str) -> str:
        """Returns the key that an absolute path has below the unknown mountpoint, or "".

        A last name alone is no evidence: /data/final need not be `final` at the top of the mount.
        """
        parts = posixpath.normpath(path).split("/") if path.startswith("/") else []
        tails = ("/".join(parts[start:]) for start in range(2, len(parts) - 1))
        return next((tail for tail in tails if self._paths.find(tail)), "")

    def _mentioned(self, pointer: str, text: str, path: str) -> set[str]:
        """Returns the entries of the nearest checkpoints that one *path* in the text of a pointer names."""
        for groups in self._candidates(pointer, path):
            entries = {group.entry for group in groups if group and mentions(pointer, text, group)}
            if entries:
                return entries
        return set()

    def _candidates(self, pointer: str, path: str) -> Iterator[list[Group | None]]:
        """Yields the checkpoints that share a number with *path*, the likeliest first."""
        directory, name = posixpath.split(pointer)
        if not _NUMBER.search(path):
            return
        numbers = set(map(int, _NUMBER.findall(posixpath.basename(path.rstrip("/")))))
        limit = NEWEST_ENTRIES if _NUMBER.search(name) and not is_tracker(pointer) else ALL
        homes = {posixpath.dirname(target) for target in targets_of(pointer, path)}
        near = [key for home in homes for key in self._numbered(home, numbers, limit)]
        near += [home + "/" for home in homes if self._paths.find(home)]  # step_5/model.pt
        yield list(map(self._group_of, near))
        if is_tracker(pointer):
            yield list(map(self._group_of, self._numbered_below(directory, name, numbers)))
        # the first saves under unknown names come before their series is learned
        unknown = (key for key in near if self._group_of(key) is None)
        yield [group for key in unknown for group in (guess(key), recognise(key, _LAST_NUMBER))]

    def _group_of(self, key: str) -> Group | None:
        return self._grouping.place(key)[1]

    def _numbered_below(self, directory: str, tracker: str, numbers: set[int]) -> Iterator[str]:
        """Yields the keys with one of *numbers* one level below a tracker, such as model/step_30."""
        for below in self._entries(directory, are_directories=True):
            # a directory with such a tracker of its own is another job's
            if self._group_of(below + "/") is None and not self._paths.find(_join(below, tracker)):
                yield from self._numbered(below, numbers, ALL)

    def _numbered(self, directory: str, numbers: set[int], limit: int) -> list[str]:
        """Returns the keys among the newest *limit* of a directory whose names contain one of *numbers*."""
        keys = []
        for number in numbers:
            pattern = f"*[^1-9]{number}[^0-9]*"
            for raw, is_directory in self._select(_SQL_MATCHING, directory, limit, pattern):
                if number in map(int, _NUMBER.findall(name := key_part(raw))):
                    keys.append(_join(directory, name + "/" if is_directory else name))
        return keys

    def _entries(self, directory: str, *, are_directories: bool, limit: int = ALL) -> list[str]:
        rows = self._select(_SQL_OF_KIND, directory, are_directories, limit)
        return [_join(directory, key_part(name)) for (name,) in rows]

    def _select(self, query: str, directory: str, *values: int | str) -> list[Any]:
        """Runs a query about the entries of a directory, if that exists."""
        parent = self._find_directory(directory)
        if parent is None:
            return []
        return self._index.db.execute(query, (self._index.node_ids.ino(parent), *values)).fetchall()

    def _find_directory(self, key: str) -> int | None:
        if not key:
            return ROOT_INO
        attr = self._paths.find(key)
        return None if attr is None else attr.ino

    def _resolve(self, directory: str, path: str) -> str:
        """Returns the longest existing key that a path leads to from *directory*; "" if it leads nowhere.

        Absolute paths contain the mountpoint, which is unknown here. So a path is also tried from each of its parts.
        """
        parts = [part for part in path.rstrip(".").split("/") if part not in ("", ".")]
        base = directory.split("/") if directory else []
        while parts and parts[0] == "..":
            if not base:
                return ""
            base.pop()
            parts = parts[1:]
        parent = self._find_directory("/".join(base))
        if parent is None:
            return ""
        for start in range(len(parts)):
            above, found = parent, []
            for part in parts[start:]:
                attr = self._index.child(above, name_of_part(part))
                if attr is None:
                    break
                above = attr.ino
                found.append(part)
            if found:
                return "/".join([*base, *found])
        return ""

    def _text(self, attr: Attr) -> str:
        if stat.S_ISLNK(attr.mode):
            return (self._index.target(attr.ino) or b"").decode(errors="replace")
        if not is_small_file(attr) or not attr.cached:
            return ""
        try:
            return self._arena.read(attr.ino, attr.size).decode(errors="replace")
        except FileNotFoundError:
            return ""


def is_small_file(attr: Attr) -> bool:
    """Returns whether a file may be a pointer."""
    return stat.S_ISREG(attr.mode) and 0 < attr.size <= MAX_TRACKER_BYTES


def _join(directory: str, name: str) -> str:
    return f"{directory}/{name}" if directory else name
