"""Renames files and directories of a directory store, with no other work between the renames.

Invariants:
- No name changes unless all renames look possible, and all that they replace is as the caller has recorded it.
- Inodes show how far an interrupted series has come, so it can be repeated.
- A directory takes the place of another in one step where the filesystem can. NFS and Lustre get the single renames.
"""

import contextlib
import errno
import os
import stat
from collections.abc import Mapping, Sequence

from fs.storage.base import ABSENT, KeyTaken, Move, ObjectMissing
from fs.storage.directory.attributes import AttributeTable
from fs.storage.directory.directories import SILLY_NAME, Directories, is_staged
from fs.storage.directory.tree import MISSING, Tree, descriptor, last_name, parent_of, sync_parent
from fs.storage.nested_stores import prefixes_above
from fs.storage.object_metadata import key_part
from fs.syscalls import exchange_names

_IMPOSSIBLE = errno.EXDEV, errno.EBUSY, errno.EACCES, errno.EPERM, errno.ENOTEMPTY, errno.EEXIST
_NO_EXCHANGE = errno.EINVAL, errno.ENOSYS, errno.ENOTSUP, *_IMPOSSIBLE


class Origins:
    """Says where the objects lie now that some renames will bring to a key. Pure."""

    def __init__(self, moves: Sequence[Move] = ()) -> None:
        self._origins: dict[str, str | None] = {}
        for move in moves:
            self.add(move)

    def add(self, move: Move) -> None:
        self._origins[move.key], self._origins[move.source] = self.of(move.source), None

    def of(self, key: str) -> str | None:
        """None: the renames leave the key free."""
        for top in (key, *reversed(prefixes_above(key))):
            if top in self._origins:
                return (origin := self._origins[top]) and origin + key.removeprefix(top)
        return key


class Renames:
    """Implements the methods of fs.storage.base.PlainDirectory for renames. They raise OSError too."""

    def __init__(self, tree: Tree, attributes: AttributeTable, directories: Directories) -> None:
        self._tree = tree
        self._attributes = attributes
        self._directories = directories

    def _ino_of(self, key: str | None) -> int:
        with contextlib.suppress(*MISSING), self._tree.entry(key or "") as path:
            return os.lstat(path).st_ino if key else 0
        return 0

    def _etag_of(self, key: str) -> str:
        with contextlib.suppress(*MISSING), self._tree.entry(key) as path:
            with contextlib.suppress(OSError), descriptor(path):
                pass  # this makes NFS ask its server
            return info.etag if (info := self._attributes.describe(path, key)) else ABSENT
        return ABSENT

    def has_exactly(self, key: str, etags: Mapping[str, str]) -> bool:
        if not key.endswith("/"):
            return self._etag_of(key) == etags[""]
        waiting, files = [""], set()
        while waiting:
            folder = waiting.pop()
            with self._tree.directory(key + folder) as path, os.scandir(path) as entries:
                mode = os.stat(path).st_mode
                if mode & stat.S_ISVTX or not (mode & stat.S_IWUSR and os.access(path, os.W_OK)):
                    return False
                for entry in entries:
                    name = folder + key_part(entry.name)
                    if entry.is_dir(follow_symlinks=False):
                        waiting.append(name + "/")
                    elif not SILLY_NAME.fullmatch(entry.name):
                        if name not in etags or self._etag_of(key + name) != etags[name]:
                            return False
                        files.add(name)
        return all(name in files or name[-1:] in ("", "/") for name in etags)

    def _has_arrived(self, move: Move) -> bool:
        if not move.ino or self._ino_of(move.key) != move.ino:
            return False
        # a later file can have the same inode number
        return move.is_directory or is_staged(move.key) or self._etag_of(move.key) == move.etags[0]

    def count_done(self, moves: Sequence[Move]) -> int:
        done = len(moves)
        while done and not self._has_arrived(moves[done - 1]):
            done -= 1
        # an exchange has left the old directory under another hidden name
        while 0 < done < len(moves) and is_staged(moves[done].key):
            if self._ino_of(moves[done].source):
                break
            done += 1
        for move in {move.ino: move for move in moves[:done]}.values():
            if not (is_staged(move.key) or self._has_arrived(move)):
                raise ObjectMissing(f"another program has removed {move.key}")
        origins = Origins()
        for move in moves[done:]:
            source, taken = origins.of(move.source), origins.of(move.key)
            if source is None or not move.ino or self._ino_of(source) != move.ino:
                raise ObjectMissing(f"another program has removed {move.source}")
            etags = dict(zip(move.names, move.etags, strict=False))
            if etags and not (is_staged(source) or self.has_exactly(source, etags)):
                raise KeyTaken(f"another program has changed {source}")
            is_replaced = taken and move.replaces and self._etag_of(taken) == move.replaces
            if not is_replaced and self._ino_of(taken):
                raise KeyTaken(f"{move.key} exists")
            origins.add(move)
        return done

    def rename(self, moves: Sequence[Move]) -> None:
        left = moves[self.count_done(moves) :]
        with self._attributes.moving(left) as sidecars, self._directories.lock:
            position = 0
            while position < len(left):
                count = self._exchange(left[position : position + 4]) if sidecars.are_ready else 0
                for move in left[position : position + count]:
                    sidecars.prepare(move, b"")
                if not count:
                    move = left[position]
                    with (
                        self._tree.entry(move.source) as old,
                        self._tree.entry(move.key, self._directories.make_implicit) as new,
                    ):
                        sidecars.prepare(move, new)
                        _rename(old, new, move.key)
                position += count or 1
            arrivals = {parent_of(move.key): move.key for move in moves}
            for key in arrivals.values():
                with self._tree.entry(key) as path:
                    sync_parent(path)
            for parent, key in {parent_of(move.source): move.source for move in moves}.items():
                if parent not in arrivals:
                    with contextlib.suppress(*MISSING), self._tree.entry(key) as path:
                        self._directories.prune(path, key)

    def _exchange(self, moves: Sequence[Move]) -> int:
        """Makes the first renames in one step, if they replace a directory by a hidden one. Returns their number."""
        ways: dict[int, tuple[str, str]] = {}  # the first and the last name of each directory
        for count, move in enumerate(moves, 1):
            ways[move.ino] = ways.get(move.ino, (move.source,))[0], move.key
            if len(ways) != 2 or any(later.ino in ways for later in moves[count:]):
                continue
            (old, end), (new, key) = sorted(ways.values(), key=lambda way: is_staged(way[0]))
            if old == key and is_staged(new) and is_staged(end):
                try:
                    with self._tree.directory(parent_of(key)) as parent:
                        exchange_names(parent + last_name(new), parent + last_name(key))
                except OSError as error:
                    if error.errno not in _NO_EXCHANGE:
                        raise
                    return 0
                return count
        return 0


def _rename(old: bytes, new: bytes, key: str) -> None:
    try:
        os.rename(old, new)
    except OSError as error:
        if error.errno in _IMPOSSIBLE:
            raise KeyTaken(f"it cannot move to {key}: {error.strerror}") from error
        raise
