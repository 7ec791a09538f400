"""Lists the directory in key order, page by page.

Invariants:
- A page continues where the previous one ended, also when files were created or deleted in between: its token is the
  last key, and the next page has the keys after it.
- Only regular files and directories are listed. Symbolic links are never followed.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator

from fs.storage.base import HIDDEN, ListedObject, Page
from fs.storage.directory.attributes import AttributeTable, object_info
from fs.storage.object_metadata import is_symlink, is_usable_part, key_part, name_of_part

LAST_CHARACTER = "\U0010ffff"  # prefix + LAST_CHARACTER sorts after all keys below the prefix
_ATTEMPTS = 3


class DirectoryListing:
    """Lists the objects below *root*. Raises OSError."""

    def __init__(self, root: bytes, attributes: AttributeTable) -> None:
        self._root = root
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
        open_directories = [iter(self._names(prefix))]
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
                open_directories.append(iter(self._names(key)))

    def _names(self, prefix: str) -> list[str]:
        """Returns the keys in a directory in order; those of directories end in "/"."""
        keys = []
        try:
            with os.scandir(self._path(prefix)) as entries:
                for entry in entries:
                    part = key_part(entry.name)
                    if not is_usable_part(part) or (not prefix and part == HIDDEN):
                        continue
                    if entry.is_dir(follow_symlinks=False):
                        keys.append(f"{prefix}{part}/")
                    elif entry.is_file(follow_symlinks=False):
                        keys.append(prefix + part)
        except (FileNotFoundError, NotADirectoryError):
            return []
        return sorted(keys)

    def _object(self, key: str) -> ListedObject | None:
        path = self._path(key)
        try:
            found = os.lstat(path)
            for _ in range(_ATTEMPTS):
                attributes = self._attributes.load(path, key, found)
                again = os.lstat(path)
                if (again.st_ino, again.st_mtime_ns) == (found.st_ino, found.st_mtime_ns):
                    break
                found = again  # the file was replaced after the first lstat
        except (FileNotFoundError, NotADirectoryError):
            return None
        except PermissionError:  # one private file must not hide its directory
            found, attributes = os.lstat(path), None
        is_directory = stat.S_ISDIR(found.st_mode)
        if is_directory != key.endswith("/") or (is_directory and attributes is None):
            return None
        info = object_info(key, found, attributes)
        return ListedObject(key, info.size, info.etag, info.modified_ns, is_symlink(info.meta))

    def _path(self, key: str) -> bytes:
        parts = [name_of_part(part) for part in key.split("/") if part]
        return os.path.join(self._root, *parts)
