"""Lists the directory in key order, page by page.

Invariants:
- A page continues where the previous one ended, also when files were created or deleted in between: its token is the
  last key, and the next page has the keys after it.
- Regular files, directories and symlinks are listed. Symlinks are never followed.
"""

import contextlib
import os
import re
from collections.abc import Iterator

from fs.storage.base import HIDDEN, ListedObject, Page
from fs.storage.directory.attributes import AttributeTable, object_info
from fs.storage.directory.directories import STAGING
from fs.storage.directory.outside_changes import is_foreign
from fs.storage.directory.tree import MISSING, Tree
from fs.storage.object_metadata import is_symlink, is_usable_part, key_part

LAST_CHARACTER = "\U0010ffff"  # prefix + LAST_CHARACTER sorts after all keys below the prefix
SCRATCH = f"{HIDDEN}.bench-"  # begins the name of a temporary directory of `ckptfs bench`
# NFS gives such a name to a deleted file that is still open
_NO_OBJECT = re.compile(rf"(?:\.nfs|{re.escape(STAGING)}|{re.escape(SCRATCH)})[0-9a-f]{{16,}}")


class DirectoryListing:
    """Lists the objects in *tree*. Raises OSError."""

    def __init__(self, tree: Tree, attributes: AttributeTable) -> None:
        self._tree = tree
        self._attributes = attributes

    def page(self, prefix: str, size: int, *, deep: bool, token: str | None) -> Page:
        """Returns the page after *token*, with up to *size* entries. *prefix* is empty or ends in "/"."""
        objects: list[ListedObject] = []
        prefixes: list[str] = []
        last = token or ""
        for key, is_prefix in self._walk(prefix, deep, last):
            if len(objects) + len(prefixes) == size:
                return Page(objects, prefixes, last)
            if is_prefix:
                prefixes.append(key)
                last = key + LAST_CHARACTER
                continue
            found = self._object(key)
            if found is not None:
                objects.append(found)
                last = key
        return Page(objects, prefixes, None)

    def _walk(self, prefix: str, deep: bool, after: str) -> Iterator[tuple[str, bool]]:
        """Yields the keys after *after* in order, each with whether it is a prefix that is not opened."""
        if prefix and prefix > after:
            yield prefix, False
        open_directories = [iter(self.keys_in(prefix))]
        while open_directories:
            key = next(open_directories[-1], None)
            if key is None:
                open_directories.pop()
            elif not key.endswith("/"):
                if key > after:
                    yield key, False
            elif key + LAST_CHARACTER > after:
                if not deep:
                    yield key, True
                    continue
                if key > after:
                    yield key, False
                open_directories.append(iter(self.readable_keys_in(key)))

    def readable_keys_in(self, prefix: str, limit: int | None = None) -> list[str]:
        """A colleague's private directory must not keep a cluster from reading the others."""
        try:
            return self.keys_in(prefix, limit)
        except PermissionError:
            if is_foreign(self._tree, prefix):
                return []
            raise

    def keys_in(self, prefix: str, limit: int | None = None) -> list[str]:
        """Returns the keys in a directory in order; those of directories end in "/"."""
        keys: list[str] = []
        try:
            with self._tree.directory(prefix) as path, os.scandir(path) as entries:
                for entry in entries:
                    if len(keys) == limit:
                        break
                    part = key_part(entry.name)
                    if (
                        not is_usable_part(part)
                        or _NO_OBJECT.fullmatch(part)
                        or (not prefix and part == HIDDEN)
                    ):
                        continue
                    if entry.is_dir(follow_symlinks=False):
                        keys.append(f"{prefix}{part}/")
                    elif entry.is_file(follow_symlinks=False) or entry.is_symlink():
                        keys.append(prefix + part)
        except MISSING:
            return []
        return sorted(keys)

    def _object(self, key: str) -> ListedObject | None:
        info = None
        with contextlib.suppress(*MISSING), self._tree.entry(key) as path:
            try:
                info = self._attributes.describe(path, key)
            except PermissionError:  # one private file must not hide its directory
                info = object_info(key, os.lstat(path), None)
        return None if info is None else ListedObject(*info[:4], is_symlink(info.meta))
