"""Remembers the objects of a bucket that the mount cannot show, for the warnings of `ckptfs status`.

Invariants:
- It sends no request: the listings of replicator.writeback.others.bucket_watch bring the objects, and end them.
- An empty object beside a directory of its name only marks that directory, so it is no loss.
"""

import stat

from fs.metadata.bucket_entries import path_of_key
from fs.storage.base import HIDDEN, ListedObject
from fs.storage.nested_stores import prefixes_above
from fs.threads import in_slices
from replicator.writeback.others.listed_changes import Listing
from replicator.writeback.publisher import Publisher

MAX_REMEMBERED = 10_000

NO_PATH = "its key is not a valid path; rename the object"
BESIDE_DIRECTORY = "a directory has the same name; rename the object"
BELOW_FILE = "a file has the name of its directory; rename or delete that file"
SHADOWED = "it is a symlink of rclone, and another object has its name; delete one of the two"
REFUSED = "the store refuses to describe it; check the permissions and its key of KMS"
NO_ROOM = "the room for names is running out; move data sets out of this prefix, or raise --size and --etcd-quota"


class UnshownObjects:
    """The objects that *publisher* has listed, and that have no name in the mount."""

    def __init__(self, publisher: Publisher) -> None:
        self._transfer = publisher.transfer
        self._differences = publisher.differences
        self._hidden: dict[str, str] = {}  # key -> reason, as the last listing has shown it
        self._failed: dict[str, str] = {}  # the same, as the last attempt to add it has

    async def note(self, listing: Listing) -> None:
        """Replaces the objects in the range of a deep listing."""
        if not listing.is_deep:
            return
        keys = {listed.key for listed in listing.objects}
        directories = {prefix for key in keys for prefix in prefixes_above(key)}
        hidden = dict.fromkeys(listing.shadowed, SHADOWED)
        async for listed in in_slices(listing.objects):
            if self._transfer.objects.get(listed.key) is not None:
                self._failed.pop(listed.key, None)
            elif reason := self._why_hidden(listed, directories):
                hidden[listed.key] = reason
        self._hidden = {key: why for key, why in self._hidden.items() if not listing.covers(key)}
        self._failed = {
            key: why for key, why in self._failed.items() if key in keys or not listing.covers(key)
        }
        for key, reason in hidden.items():
            _add(self._hidden, key, reason)

    def note_failure(self, key: str, reason: str) -> None:
        """Notes why a new object did not get its name."""
        _add(self._failed, key, reason)

    def _why_hidden(self, listed: ListedObject, directories: set[str]) -> str | None:
        key, find = listed.key, self._transfer.paths.find
        if HIDDEN in key.split("/") or self._differences.is_changing(key):
            return None
        if path_of_key(key) is None:
            return NO_PATH
        for prefix in prefixes_above(key):
            if (above := find(prefix)) is None:
                break
            if not stat.S_ISDIR(above.mode):
                is_data = not key.endswith("/") and not self._differences.is_changing(prefix[:-1])
                return BELOW_FILE if is_data and not self._is_marker(prefix[:-1]) else None
        if not listed.size or key.endswith("/"):
            return None
        # A single mount has no name yet in a directory that nobody has used.
        attr = find(key)
        is_directory = key + "/" in directories if attr is None else stat.S_ISDIR(attr.mode)
        return BESIDE_DIRECTORY if is_directory else None

    def _is_marker(self, key: str) -> bool:
        row = self._transfer.objects.get(key)
        return row is not None and row.may_mark_directory

    def warnings(self, path: str, *, with_name: bool) -> list[str]:
        """Returns a warning for each reason that applies at or below a key. *with_name*: it names the first object."""
        below, keys_by_reason = f"{path}/".lstrip("/"), dict[str, list[str]]()
        for key, reason in (self._failed | self._hidden).items():
            if f"{key}/".startswith(below):
                keys_by_reason.setdefault(reason, []).append(key)
        lines = []
        for reason, keys in sorted(keys_by_reason.items()):
            first = self._transfer.store.url(min(keys))
            name = f", such as {first if first.isprintable() else repr(first)}" * with_name
            lines.append(f"objects that the mount cannot show: {len(keys)}{name}: {reason}")
        return lines


def _add(table: dict[str, str], key: str, reason: str) -> None:
    if len(table) < MAX_REMEMBERED:
        table[key] = reason
