"""Finds the files that a pointer names. fs.checkpoints.pointers decides which files are pointers.

Invariants:
- Only files and directories that exist count. They lie beside the pointer, or its text contains a path to them.
- The index of a checkpoint (`.metadata`, `*.index.json`) names all files beside it, whatever its size.
- A pointer with only a number names the checkpoints with this number, as in Megatron's tracker file.
- A tracker without a whole path (TensorFlow's "ckpt-7") names the entries of that checkpoint, also one level below.
"""

from __future__ import annotations

import itertools
import re
import stat

from fs.cache.arena import Arena
from fs.checkpoints.names import is_temporary, recognise
from fs.checkpoints.pointers import (
    MAX_TRACKER_BYTES,
    is_index,
    is_tracker,
    may_point,
    mentions,
    paths_in,
)
from fs.metadata.database import Index
from fs.metadata.paths import ObjectKeys
from fs.storage.object_metadata import key_part, name_of_part
from fs.types import ROOT_INO, Attr

MAX_SIBLINGS = 2000  # reading more would delay requests
_NUMBER = re.compile(r"\d{1,255}")  # no longer than a name
MAX_DIRECTORIES = 16  # searched below a tracker
_LAST_NUMBER = re.compile(r"(\d+)\D*$")


class PointerFiles:
    """Reads pointers of the filesystem in *index*, whose contents are in *arena*."""

    def __init__(self, index: Index, paths: ObjectKeys, arena: Arena) -> None:
        self._index = index
        self._paths = paths
        self._arena = arena

    def names_of(self, key: str, attr: Attr, text: str | None = None) -> tuple[str, ...]:
        """Returns the keys that the file or symlink under *key* names, without "/" at the end.

        *text*: its contents, if they are not in the arena.
        """
        directory, _, name = key.rpartition("/")
        # a pointer may be uploaded before it is renamed into place
        role = "latest" if is_temporary(name) else key
        is_link = stat.S_ISLNK(attr.mode)
        if stat.S_ISDIR(attr.mode) or not (is_link or is_index(key) or may_point(role, attr.size)):
            return ()
        parent = self._find_directory(directory)
        if parent is None:
            return ()
        if is_index(key):
            found = {each for each, is_file in self._siblings(parent) if is_file}
            return tuple(sorted(_join(directory, each) for each in found - {name}))
        text = self._text(attr) if text is None else text
        paths = [text] if is_link else paths_in(role, text)
        if len(paths) == 1 and _NUMBER.fullmatch(paths[0]):
            number = int(paths[0])
            named = {each for each, _ in self._siblings(parent) if _number(each) == number}
            keys = {_join(directory, each) for each in named - {name}}
        else:
            keys = {self._resolve(directory, path) for path in paths} - {"", key}
        if paths and not keys and is_tracker(role):
            keys = self._mentioned(_join(directory, role.rpartition("/")[2]), text, parent)
        return tuple(sorted(keys))

    def _mentioned(self, tracker: str, text: str, parent: int) -> set[str]:
        """Returns the entries of the checkpoints that a tracker in the directory *parent* names."""
        numbers = _numbers(" ".join(paths_in(tracker, text)))
        directory = tracker.rpartition("/")[0]
        siblings = [(_join(directory, name), is_file) for name, is_file in self._siblings(parent)]
        others = (key for key, is_file in siblings if not (is_file or recognise(key + "/")))
        for other in list(itertools.islice(others, MAX_DIRECTORIES)):
            ino = self._find_directory(other)
            below = [] if ino is None else self._siblings(ino)
            if not any(is_tracker(name) for name, _ in below):  # else it is another job's
                siblings += [(_join(other, name), is_file) for name, is_file in below]
        groups = (
            recognise(key if is_file else key + "/")
            for key, is_file in siblings
            if numbers & _numbers(key.rpartition("/")[2])
        )
        return {group.entry for group in groups if group and mentions(tracker, text, group)}

    def _find_directory(self, key: str) -> int | None:
        if not key:
            return ROOT_INO
        attr = self._paths.find(key)
        return None if attr is None else attr.ino

    def _siblings(self, directory: int) -> list[tuple[str, bool]]:
        """Returns (name, whether it is a file) of the entries of a directory."""
        entries = self._index.children(directory, 0, MAX_SIBLINGS)
        return [(key_part(entry.name), not stat.S_ISDIR(entry.attr.mode)) for entry in entries]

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


def _numbers(text: str) -> set[int]:
    return set(map(int, _NUMBER.findall(text)))


def _number(name: str) -> int | None:
    found = _LAST_NUMBER.search(name)
    return None if found is None else int(found[1])
