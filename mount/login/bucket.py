"""Answers the requests of commands from a bucket, in place of a worker.

Invariants:
- It only lists and reads. A request that gets no answer is an error, never a missing file.
- Each request is slow, so those that will probably be needed are sent early and at once.
- A listing has the times of uploads, and shows no symlinks. Only the metadata have both. They are fetched for a sample
  of the names that differ only in their numbers, and no other one of these counts as newer than the sample.
"""

import contextlib
import errno
import os
import posixpath
import re
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, cast

from fs.checkpoints.completeness import role_of
from fs.checkpoints.names import is_rank_directory
from fs.checkpoints.vocabulary import is_tracker
from fs.storage.base import (
    HIDDEN,
    ListedObject,
    ObjectInfo,
    ObjectMissing,
    ObjectStore,
    StoreError,
    StoreRefused,
    is_silence,
)
from fs.storage.intents import INTENTS
from fs.storage.manifests import LESSONS_KEY, UNFINISHED, Manifest, read_record
from fs.storage.nested_stores import prefixes_above
from fs.storage.object_metadata import (
    is_symlink,
    is_usable_part,
    key_part,
    name_of_part,
    parse_metadata,
)
from fs.storage.options import S3Options, S3Url, open_store, parse_url
from fs.storage.owner import read_record as read_owner
from fs.storage.s3.store import S3Store
from fs.types import SYMLINK_MAX_BYTES
from mount.config.loader import load_all
from mount.login.job import JobSight
from mount.login.store import UnmountedStore
from mount.protocol.answers import Answer, FileReport, PeekAnswer
from mount.protocol.calls import path_of
from mount.protocol.errors import Denied, NoSuchFile
from mount.protocol.requests import PeekRequest, Request

SAMPLE = 3  # a checkpoint is compared with its two predecessors
MAX_SAMPLED = 64  # of one page


class _Listing(NamedTuple):
    """One page of a directory. *sampled*: the metadata of some entries, by key."""

    entries: list[ListedObject]
    sampled: dict[str, Future[ObjectInfo]]
    next_token: str | None
    exists: bool


class BucketStore(UnmountedStore):
    """The store that contains the path *url*; the whole bucket if there is none. Raises CkptfsError."""

    def __init__(self, url: str) -> None:
        bucket, asked = cast(S3Url, parse_url(url))
        self._options = S3Options(**load_all(None, {}).settings.s3)
        self._bucket = S3Store(bucket, "", self._options)
        self._pool = ThreadPoolExecutor(self._options.max_connections)
        self._started: dict[tuple[Any, ...], Future[Any]] = {}
        self._seen: set[str] = set()  # the prefixes whose listing was started
        folder = asked + "/" if asked else ""
        self._list_ahead(folder)
        jobs, self._is_foreign = {}, True
        for prefix, owner in [
            (prefix, self._start(read_owner, self._bucket, prefix))
            for prefix in ("", *prefixes_above(folder))
        ]:
            try:
                jobs[prefix] = JobSight(owner.result()[0])
            except StoreRefused:  # a key may be valid for a part of the bucket
                self._is_foreign = False
        owned = [prefix for prefix, job in jobs.items() if job.owner]
        # without a record, the highest folder that this key may read
        highest = min(jobs, default=folder)
        self._root = max(owned, key=lambda prefix: jobs[prefix].recency, default=highest)
        super().__init__(Path("/"), jobs.get(self._root, JobSight()))
        self._is_foreign &= not owned
        self._asked = folder.removeprefix(self._root).rstrip("/")
        parent, name = posixpath.split(self._asked)
        self._scope = parent if is_rank_directory(name) else self._asked
        self._start(read_record, self._bucket, self._root + LESSONS_KEY, Manifest)
        for prefix in (INTENTS, UNFINISHED):
            self._start(self._list_records, prefix)

    def mountpoint(self) -> str:
        return self._bucket.url(self._root).rstrip("/")

    def local_path(self, relative: str) -> str:
        return self._bucket.url(self._key(relative)).rstrip("/")

    def relative(self, path: str) -> str:
        return path_of(self._asked) or "."

    def was_never_mounted(self) -> bool:
        return self._is_foreign

    def open_objects(self) -> ObjectStore:
        return open_store(self.mountpoint(), self._options)

    def _key(self, relative: str) -> str:
        names = os.fsencode(posixpath.normpath(relative)).split(b"/")
        return self._root + "/".join(key_part(name) for name in names if name != b".")

    def _start[T](self, call: Callable[..., T], *arguments: Any) -> Future[T]:
        """Starts a call, unless it was started before."""
        if (key := (call, *arguments)) not in self._started:
            self._started[key] = self._pool.submit(_repeated, partial(call, *arguments))
        return self._started[key]

    # names

    def _list_ahead(self, prefix: str) -> None:
        if prefix not in self._seen:
            self._seen.add(prefix)
            self._start(self._page, prefix, None)

    def _page(self, prefix: str, token: str | None) -> _Listing:
        """Lists a page, and starts to fetch the metadata of its sample."""
        page = self._bucket.page(prefix, token=token)
        listed = [*page.objects, *(ListedObject(key, 0, "", 0) for key in page.prefixes)]
        exists = bool(listed or token or page.next_token or not prefix)
        names = ((one, _name(one.key, prefix)) for one in listed)
        listed = [one for one, name in names if is_usable_part(name) and name != HIDDEN]
        sampled = {one.key: self._start(self._head_of, one) for one in _sample(listed, prefix)}
        return _Listing(listed, sampled, page.next_token, exists)

    def _head_of(self, listed: ListedObject) -> ObjectInfo:
        """Returns the metadata. A directory without an object has the time of the last upload into it."""
        with contextlib.suppress(ObjectMissing, StoreRefused):
            return self._bucket.head(listed.key)
        with contextlib.suppress(StoreRefused):
            below = self._bucket.page(listed.key, deep=True).objects if not listed.etag else []
            listed = max(below, key=lambda one: one.modified_ns, default=listed)
        return ObjectInfo(listed.key, listed.size, listed.etag, listed.modified_ns, {})

    def _listing(self, relative: str, token: str | None = None) -> tuple[str, _Listing]:
        prefix = (self._key(relative).rstrip("/") + "/").lstrip("/")
        self._seen.add(prefix)
        try:
            return prefix, self._start(self._page, prefix, token).result()
        except StoreRefused as error:
            raise Denied(str(error)) from None

    def entries(self, relative: str) -> Iterator[FileReport]:
        token = None
        while True:
            prefix, listing = self._listing(relative, token)
            self._started.pop((self._page, prefix, token), None)  # the next listing is a new one
            if not listing.exists:
                if (itself := self._status(prefix.removeprefix(self._root)[:-1])) is None:
                    raise NoSuchFile(f"no such file: {relative}")
                yield itself
            for key in listing.sampled:
                if key.endswith("/"):
                    self._list_ahead(key)
            yield from _reports(listing, prefix)
            if (token := listing.next_token) is None:
                return

    def kind_at(self, relative: str) -> str:
        if self._listing(relative)[1].exists:
            return "directory"
        with contextlib.suppress(NoSuchFile):
            return next(self.entries(relative)).kind
        return ""

    # contents

    def read_start(self, relative: str, limit_bytes: int) -> bytes:
        with _as_os_error():
            return _repeated(partial(self._bucket.read, self._key(relative), limit_bytes))[0]

    def read_link(self, relative: str) -> str:
        return os.fsdecode(self.read_start(relative, SYMLINK_MAX_BYTES))

    def exists(self, relative: str) -> bool:
        return not posixpath.normpath(relative).startswith("../") and bool(self.kind_at(relative))

    def answer[AnswerT: Answer](self, request: Request[AnswerT]) -> AnswerT:
        if not isinstance(request, PeekRequest):
            return super().answer(request)
        key, data = self._key(os.fsdecode(request.path)), memoryview(bytearray(request.length))
        with _as_os_error():
            _repeated(partial(self._bucket.read_into, key, request.offset, data, None))
        return cast("AnswerT", PeekAnswer(data=bytes(data)))

    # records

    def _concerns(self, keys: Iterable[str]) -> bool:
        return any(key.startswith(self._scope) or self._scope.startswith(key) for key in keys)

    def _map[T, R](self, call: Callable[[T], R], values: Iterable[T]) -> Iterable[R]:
        with ThreadPoolExecutor(self._options.max_connections) as pool:
            return list(pool.map(call, values))

    def _head(self, key: str) -> ObjectInfo:
        return self._start(self._bucket.head, self._root + key).result()

    def _status(self, key: str) -> FileReport | None:
        with contextlib.suppress(ObjectMissing):
            return _report(self._head(key))
        return None

    def _record[T](self, key: str, kind: type[T]) -> T | None:
        with contextlib.suppress(StoreRefused):
            return self._start(read_record, self._bucket, self._root + key, kind).result()
        return None

    def _list_records(self, prefix: str) -> list[str]:
        listed = self._bucket.page(self._root + prefix, deep=True).objects
        return [one.key.removeprefix(self._root) for one in listed if one.key.endswith(".json")]

    def _record_keys(self, prefix: str) -> list[str]:
        with contextlib.suppress(StoreRefused):
            return self._start(self._list_records, prefix).result()
        return []


def _repeated[T](request: Callable[[], T]) -> T:
    try:
        return request()
    except StoreError as error:
        if not is_silence(error):
            raise
    from fs.storage.retry import until_answered  # slow to import

    return until_answered(request, 0, lambda: None)


@contextlib.contextmanager
def _as_os_error() -> Iterator[None]:
    try:
        yield
    except StoreError as error:
        code = errno.ENOENT if isinstance(error, ObjectMissing) else errno.EIO
        raise OSError(code, str(error)) from error


def _name(key: str, prefix: str) -> str:
    return key.removeprefix(prefix).removesuffix("/")


def _sample(listed: list[ListedObject], prefix: str) -> list[ListedObject]:
    """Chooses pointers, and among like names those with the highest numbers and the last uploads."""
    by_role: dict[str, list[ListedObject]] = {}
    for one in listed:
        by_role.setdefault(role_of(_name(one.key, prefix)), []).append(one)
    chosen: list[ListedObject] = []
    for alike in by_role.values():
        alike.sort(key=lambda one: list(map(int, re.findall(r"\d+", one.key))))
        chosen += {*alike[-SAMPLE:], *sorted(alike, key=lambda one: one.modified_ns)[-SAMPLE:]}
    chosen.sort(key=lambda one: (not is_tracker(one.key), bool(one.etag), -one.size))
    return chosen[:MAX_SAMPLED]


def _reports(listing: _Listing, prefix: str) -> Iterator[FileReport]:
    known = {key: _report(info.result()._replace(key=key)) for key, info in listing.sampled.items()}
    newest_ns: dict[str, int] = {}
    for key, report in sorted(known.items(), key=lambda pair: pair[1].mtime_ns):
        newest_ns[role_of(_name(key, prefix))] = report.mtime_ns
    for one in listing.entries:
        times_ns = one.modified_ns, newest_ns.get(role_of(_name(one.key, prefix)))
        at_ns = min(filter(None, times_ns), default=0)
        yield known.get(one.key) or _report(ObjectInfo(one.key, one.size, one.etag, at_ns, {}))


def _report(info: ObjectInfo) -> FileReport:
    kind = "directory" if info.key.endswith("/") else "symlink" if is_symlink(info.meta) else "file"
    mtime_ns, is_file = parse_metadata(info.meta, info.size).mtime_ns, kind == "file"
    return FileReport(
        name=name_of_part(posixpath.basename(info.key.removesuffix("/"))),
        kind=kind,
        ino=0,
        size_bytes=info.size,
        memory_bytes=0,
        generation=0,
        mtime_ns=info.modified_ns if mtime_ns is None else mtime_ns,
        links=1,
        state="remote" * is_file,
        durable=is_file,
        store="durable" * is_file,
    )
