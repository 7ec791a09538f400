"""Shows the symlinks and directories that other programs keep under another key than their path.

Such an object is an *alias*:

    latest.rclonelink   the symlink `latest`, as `rclone --links` writes it
    run_$folder$        the directory `run/`, as Hadoop and older tools write it
    run                 the same, if it is empty and has the mode of a directory, as early releases of s3fs write it

Invariants:
- Reading changes nothing in the bucket. An alias is deleted only with its name, or after a new object has replaced it.
- An object under the path itself comes first. A listing reports a symlink that it hides as `shadowed`.
- The ETag of such a symlink says that it is an alias. So any later process finds the right object for a change.
- A directory with only an alias has no ETag, like one without any object.
- A file that was saved through ckptfs is never a symlink. One HEAD request for each `.rclonelink` shows that.
- An alias sorts after its path, so it can appear on a later page of a listing than its neighbours.
"""

import bisect
import contextlib
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, NamedTuple, cast

from fs.storage.base import (
    ABSENT,
    HIDDEN,
    Body,
    KeyTaken,
    Limits,
    ListedObject,
    Meta,
    ObjectInfo,
    ObjectMissing,
    ObjectStore,
    Page,
    StoreRefused,
    require_etag,
)
from fs.storage.object_metadata import (
    DIRECTORY,
    PREFIX,
    SYMLINK,
    is_symlink,
    key_bytes,
    parse_metadata,
)
from fs.storage.range_sink import RangeSink, RangeStreamer
from fs.types import SYMLINK_MAX_BYTES

LINK_SUFFIX, FOLDER_SUFFIX = ".rclonelink", "_$folder$"
LINK_ETAG = "rclonelink:"  # is put before the ETag of the object
MAX_REMEMBERED = 100_000
HEADS_AT_ONCE = 16

Parts = list[tuple[int, str]]


class _Examined(NamedTuple):
    """An object whose key ends in LINK_SUFFIX."""

    etag: str
    is_link: bool


class AliasedStore:
    """Wraps *bucket*, so that each symlink and directory has its path as its key."""

    def __init__(self, bucket: ObjectStore) -> None:
        self.bucket = bucket
        self._lock = threading.Lock()
        self._examined: dict[str, _Examined] = {}  # by the path of the symlink
        self._markers: dict[str, str] = {}  # key of a directory -> key of its alias

    def __getattr__(self, name: str) -> Any:
        return getattr(self.bucket, name)

    @property
    def limits(self) -> Limits:
        return self.bucket.limits._replace(has_aliases=True)

    @limits.setter
    def limits(self, limits: Limits) -> None:
        self.bucket.limits = limits

    # reading

    def head(self, key: str) -> ObjectInfo:
        try:
            info = self.bucket.head(key)
        except ObjectMissing:
            alias = self._head_marker(key) if key.endswith("/") else self._head_link(key)
            if alias is None:
                raise
            return alias
        if _is_bare_marker(info):
            # No listing shows the mode. The next one has the directory in place of this object.
            self._remember(self._markers, key + "/", key)
            raise ObjectMissing(f"{self.bucket.url(key)} stands for a directory")
        return info

    def read(self, key: str, max_bytes: int) -> tuple[bytes, ObjectInfo]:
        try:
            return self.bucket.read(key, max_bytes)
        except ObjectMissing:
            if self._may_have(key, LINK_SUFFIX):
                with contextlib.suppress(ObjectMissing):
                    data, info = self.bucket.read(key + LINK_SUFFIX, max_bytes)
                    if (link := self._as_link(key, info)) is not None:
                        return data, link
            raise

    def read_into(self, key: str, offset: int, buffer: memoryview, etag: str | None) -> None:
        key, etag = _object_of(key, etag)
        self.bucket.read_into(key, offset, buffer, etag)

    def stream(self, key: str, offset: int, sink: RangeSink, etag: str | None) -> None:
        key, etag = _object_of(key, etag)
        cast(RangeStreamer, self.bucket).stream(key, offset, sink, etag)

    def _may_have(self, path: str, suffix: str) -> bool:
        names = path.split("/")
        fits = key_bytes(path + suffix) <= self.bucket.limits.max_key_bytes
        return fits and bool(names[-1]) and HIDDEN not in names

    def _head_or_none(self, key: str) -> ObjectInfo | None:
        try:
            return self.bucket.head(key)
        except ObjectMissing:
            return None

    def _head_link(self, key: str) -> ObjectInfo | None:
        info = self._head_or_none(key + LINK_SUFFIX) if self._may_have(key, LINK_SUFFIX) else None
        return None if info is None else self._as_link(key, info)

    def _as_link(self, key: str, info: ObjectInfo) -> ObjectInfo | None:
        """Returns the symlink *key*, given the object of its alias. None: that is a plain file."""
        is_link = 0 < info.size <= SYMLINK_MAX_BYTES and PREFIX + "kind" not in info.meta
        self._remember(self._examined, key, _Examined(info.etag, is_link))
        meta = info.meta | {PREFIX + "kind": SYMLINK}
        return info._replace(key=key, etag=LINK_ETAG + info.etag, meta=meta) if is_link else None

    def _head_marker(self, key: str) -> ObjectInfo | None:
        """Asks only for an alias that this process has seen, because most directories have no object at all."""
        if (alias := self._markers.get(key)) is None:
            return None
        info = self._head_or_none(alias)
        if info is None or not (_is_bare_marker(info) or _is_folder_marker(alias, info.size)):
            self._forget(self._markers, key)
            return None
        return ObjectInfo(key, 0, ABSENT, info.modified_ns, {})

    def _remember[T](self, table: dict[str, T], key: str, value: T) -> None:
        with self._lock:
            table[key] = value
            if len(table) > MAX_REMEMBERED:
                del table[next(iter(table))]

    def _forget[T](self, table: dict[str, T], key: str) -> None:
        with self._lock:
            table.pop(key, None)

    # listing

    def list(
        self, prefix: str, *, deep: bool = False, token: str | None = None, after: str = ""
    ) -> Page:
        page = self.bucket.list(prefix, deep=deep, token=token, after=after)
        self._examine(page)
        keys = [listed.key for listed in page.objects]
        first = min([*keys[:1], *page.prefixes[:1]], default="") if token or after else ""
        objects = {listed.key: listed for listed in page.objects}
        directories, shadowed = set(), []
        for listed in page.objects:
            if (path := self._link_of(listed)) is not None:
                del objects[listed.key]
                if path in objects or (path < first and self._head_or_none(path) is not None):
                    shadowed.append(listed.key)
                elif path != after:
                    etag = LINK_ETAG + listed.etag
                    objects[path] = listed._replace(key=path, etag=etag, maybe_symlink=True)
            elif (directory := self._directory_of(listed)) is not None:
                del objects[listed.key]
                self._remember(self._markers, directory, listed.key)
                position = bisect.bisect_left(keys, directory)
                is_evident = "".join(keys[position : position + 1]).startswith(directory)
                if not deep:
                    directories.add(directory)
                elif not is_evident and directory != after:
                    objects[directory] = listed._replace(key=directory, etag=ABSENT)
        if objects.keys() == set(keys):
            return page
        prefixes = sorted({*page.prefixes, *directories})
        return Page(sorted(objects.values()), prefixes, page.next_token, tuple(shadowed))

    def _examine(self, page: Page) -> None:
        """Finds out which objects are symlinks, unless that is known. Raises StoreError."""

        def examine(path: str, etag: str) -> None:
            try:
                self._head_link(path)
            except StoreRefused:  # it stays a file that cannot be read
                self._remember(self._examined, path, _Examined(etag, False))

        unknown = {}
        for listed in page.objects:
            if listed.key.endswith(LINK_SUFFIX) and 0 < listed.size <= SYMLINK_MAX_BYTES:
                path = listed.key.removesuffix(LINK_SUFFIX)
                if (known := self._examined.get(path)) is None or known.etag != listed.etag:
                    unknown[path] = listed.etag
        if len(unknown) > HEADS_AT_ONCE:
            # RuntimeError: the system cannot start another thread
            with contextlib.suppress(RuntimeError):
                with ThreadPoolExecutor(HEADS_AT_ONCE, "ckptfs-aliases") as pool:
                    for _ in pool.map(examine, unknown, unknown.values()):
                        pass
                return
        for path, etag in unknown.items():
            examine(path, etag)

    def _link_of(self, listed: ListedObject) -> str | None:
        """Returns the path of the symlink that an object stands for."""
        path = listed.key.removesuffix(LINK_SUFFIX)
        is_candidate = path != listed.key and 0 < listed.size <= SYMLINK_MAX_BYTES
        known = self._examined.get(path) if is_candidate else None
        return path if known is not None and known.is_link else None

    def _directory_of(self, listed: ListedObject) -> str | None:
        """Returns the key of the directory that an object stands for."""
        if _is_folder_marker(listed.key, listed.size):
            return listed.key.removesuffix(FOLDER_SUFFIX) + "/"
        is_marker = not listed.size and self._markers.get(listed.key + "/") == listed.key
        return listed.key + "/" if is_marker else None

    # changes

    def put(self, key: str, body: Body | bytes, meta: Meta, expect: str | None = None) -> str:
        return self._replace(key, expect, partial(self.bucket.put, key, body, meta))

    def complete(self, key: str, upload_id: str, parts: Parts, expect: str | None = None) -> str:
        return self._replace(key, expect, partial(self.bucket.complete, key, upload_id, parts))

    def copy(
        self, source: str, key: str, meta: Meta, etag: str | None, expect: str | None = None
    ) -> str:
        source, etag = _object_of(source, etag)
        request = partial(self.bucket.copy, source, key, meta, etag)
        return request(expect) if source == key else self._replace(key, expect, request)

    def _replace(self, key: str, expect: str | None, request: Callable[[str | None], str]) -> str:
        """Sends a *request* that creates the object *key*. The alias goes afterwards, so the name is never missing."""
        if expect is not None and expect.startswith(LINK_ETAG):
            link = self._head_link(key)
            require_etag(self.bucket.url(key), ABSENT if link is None else link.etag, expect)
            expect = ABSENT
        if self._markers.get(key + "/") == key:  # a file takes the name of an empty directory
            self._delete_markers(key + "/")
        if key.endswith(LINK_SUFFIX):  # a file may get the ETag that a symlink has had
            self._forget(self._examined, key.removesuffix(LINK_SUFFIX))
        etag = request(expect)
        with contextlib.suppress(StoreRefused):  # then listings report it
            self._delete_link(key)
        return etag

    def delete(self, key: str, expect: str | None = None) -> None:
        if key.endswith("/"):
            self._delete_markers(key)
            if expect != ABSENT:
                self.bucket.delete(key, expect)
        elif expect is not None and expect.startswith(LINK_ETAG):
            try:
                self.bucket.delete(*_object_of(key, expect))
            finally:
                self._forget(self._examined, key)
        else:
            self._delete_link(key)  # first, or it would appear in place of the object
            self.bucket.delete(key, expect)

    def _delete_link(self, key: str) -> None:
        """Deletes the alias of a symlink if this process has seen it, and it has not changed since."""
        if (known := self._examined.get(key)) is not None and known.is_link:
            with contextlib.suppress(KeyTaken):
                self.bucket.delete(key + LINK_SUFFIX, known.etag)
            self._forget(self._examined, key)

    def _delete_markers(self, key: str) -> None:
        """Deletes the empty objects that would bring a directory back, or leave a file in its place."""
        path = key.removesuffix("/")
        for alias in (path + FOLDER_SUFFIX, path) if self._may_have(path, FOLDER_SUFFIX) else ():
            with contextlib.suppress(KeyTaken, StoreRefused):
                info = self._head_or_none(alias)
                if info is None or info.size or not info.etag:
                    continue
                if alias != path or not (PREFIX + "kind" in info.meta or is_symlink(info.meta)):
                    self.bucket.delete(alias, info.etag)
        self._forget(self._markers, key)


def _object_of(key: str, etag: str | None) -> tuple[str, str | None]:
    """Returns the key and the ETag that an object has in the bucket."""
    if etag is None or not etag.startswith(LINK_ETAG):
        return key, etag
    return key + LINK_SUFFIX, etag.removeprefix(LINK_ETAG)


def _is_folder_marker(key: str, size: int) -> bool:
    name = key.rpartition("/")[2]
    return not size and name.endswith(FOLDER_SUFFIX) and name != FOLDER_SUFFIX


def _is_bare_marker(info: ObjectInfo) -> bool:
    """Returns whether an object without "/" at the end of its key says that it is a directory."""
    if info.size or info.key.endswith("/") or PREFIX + "kind" in info.meta:
        return False
    return parse_metadata(info.meta, 0).kind == DIRECTORY
