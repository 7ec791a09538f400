"""An object store in memory for tests. It behaves like S3 and can inject faults.

Invariants:
- Each visible change is atomic and is recorded in `history`, in order.
- A `FaultPlan` decides about faults before and after each call. After an error "before", nothing has happened. After an
  error "after", the call was executed although the client got an error.
- It refuses what S3 refuses (too small parts, too long keys and metadata), so that code which works here also works
  with S3.
- By default it follows Amazon's user guide where Ceph differs. Writes to a key are ordered by their start, so a
  multipart upload is void once its key has changed. Each write gives a new ETag, as with SSE-KMS.
"""

import bisect
import functools
import hashlib
import itertools
import threading
import time
from collections.abc import Callable
from typing import Any, NamedTuple

from fs.storage.base import (
    ABSENT,
    HIDDEN,
    Body,
    BodyReader,
    Limits,
    ListedObject,
    Meta,
    ObjectChanged,
    ObjectInfo,
    ObjectMissing,
    Page,
    PendingUpload,
    StoreRefused,
    TransferDamaged,
    UploadedPart,
    UploadMissing,
    require_etag,
)
from fs.storage.object_metadata import foreign_metadata, is_symlink
from fs.storage.range_sink import RangeSink
from tests.support.nodes.store_faults import Call, FaultPlan

MAX_META_BYTES = 2048
BODY_ARGUMENT = {"put": 0, "put_part": 2}  # after the key
LAST_CHARACTER = "\U0010ffff"  # prefix + this character is greater than every key below the prefix


class Change(NamedTuple):
    """One change visible to readers: "put", "complete", "copy" or "delete" (with an empty *etag*)."""

    operation: str
    key: str
    etag: str


class _Object(NamedTuple):
    data: bytes
    meta: dict[str, str]
    etag: str
    modified_ns: int


class _Upload(NamedTuple):
    key: str
    meta: dict[str, str]
    started_ns: int
    parts: dict[int, _Object]
    overtaken_by: list[str]  # the operations that have changed its key since its start


def _with_faults[Method: Callable[..., Any]](method: Method) -> Method:
    """Lets the fault plan see each call of a method, and executes one call at a time."""

    @functools.wraps(method)
    def call(self: MemoryStore, key: str = "", *args: Any, **options: Any) -> Any:
        changed = args[0] if method.__name__ == "copy" else key
        made = Call(method.__name__, changed, next(self._calls))
        self.plan.before(made)
        if (at := BODY_ARGUMENT.get(made.operation)) is not None:
            # not under the lock: a body may wait, and on a virtual clock all calls share one thread
            args = (*args[:at], _all_of(args[at]), *args[at + 1 :])
        with self._lock:
            result = method(self, key, *args, **options)
        self.plan.after(made, args[1] if method.__name__ == "read_into" else None)
        return result

    return call  # type: ignore[return-value]


class MemoryStore:
    """Stores objects in a dictionary. Tests can lower *limits* and *page_size* to reach them with little data."""

    def __init__(
        self,
        plan: FaultPlan | None = None,
        *,
        min_part_bytes: int = 5 << 20,
        page_size: int = 1000,
        now_ns: Callable[[], int] = time.time_ns,
        is_like_ceph: bool = False,
    ) -> None:
        self.limits = Limits(min_part_bytes, 10_000, 5 << 30, 1024)
        self.plan = plan or FaultPlan()
        self.page_size = page_size
        self.is_like_ceph = is_like_ceph
        self.void_completions: list[str] = []  # the keys, also if a condition has refused it
        self.history: list[Change] = []
        self._now_ns = now_ns
        self._lock = threading.Lock()
        self._numbers = itertools.count(1)
        self._calls = itertools.count(1)
        self._writes = itertools.count(1)
        self._objects: dict[str, _Object] = {}
        self._sorted: list[str] | None = []
        self._uploads: dict[str, _Upload] = {}

    def describe(self) -> str:
        return "memory:"

    def url(self, key: str) -> str:
        return f"memory:{key}"

    @_with_faults
    def check(self, key: str = "") -> None:
        pass

    def owners_above(self) -> dict[str, tuple[bytes, int]]:
        return {}

    # whole objects

    @_with_faults
    def put(self, key: str, data: bytes, meta: Meta, expect: str | None = None) -> str:
        self._require(key, expect)
        return self._set("put", key, data, meta, self._etag_of(data))

    @_with_faults
    def head(self, key: str) -> ObjectInfo:
        return _info(key, self._get(key))

    @_with_faults
    def delete(self, key: str, expect: str | None = None) -> None:
        if key in self._objects:
            self._require(key, expect)
            del self._objects[key]
            self._sorted = None
            self.history.append(Change("delete", key, ""))
        self._overtake("delete", key)

    @_with_faults
    def read(self, key: str, max_bytes: int) -> tuple[bytes, ObjectInfo]:
        found = self._get(key)
        if len(found.data) > max_bytes:
            size = len(found.data)
            raise TransferDamaged(f"{self.url(key)}: it has {size} bytes, more than {max_bytes}")
        return found.data, _info(key, found)

    @_with_faults
    def read_into(self, key: str, offset: int, buffer: memoryview, etag: str | None) -> None:
        if not len(buffer):
            return
        found = self._get(key, etag)
        data = found.data[offset : offset + len(buffer)]
        if len(data) != len(buffer):
            raise TransferDamaged(
                f"{self.url(key)}: {len(buffer)} bytes from {offset} wanted, it has {len(found.data)}"
            )
        buffer.cast("B")[:] = data

    def stream(self, key: str, offset: int, sink: RangeSink, etag: str | None) -> None:
        self.read_into(key, offset, data := memoryview(bytearray(sink.size_bytes)), etag)
        for view in sink.windows():
            view[:], data = data[: len(view)], data[len(view) :]

    # multipart uploads

    @_with_faults
    def start(self, key: str, meta: Meta, part_bytes: int) -> str:
        self._check(key, meta)
        upload_id = f"upload-{next(self._numbers)}"
        self._uploads[upload_id] = _Upload(key, dict(meta), self._now_ns(), {}, [])
        return upload_id

    @_with_faults
    def put_part(self, key: str, upload_id: str, number: int, data: bytes) -> str:
        if not 1 <= number <= self.limits.max_parts:
            raise StoreRefused(f"{self.url(key)}: there is no part {number}")
        etag = self._etag_of(data)
        self._upload(key, upload_id).parts[number] = _Object(data, {}, etag, self._now_ns())
        return etag

    @_with_faults
    def complete(
        self, key: str, upload_id: str, parts: list[tuple[int, str]], expect: str | None = None
    ) -> str:
        upload = self._upload(key, upload_id)
        self._require(key, expect)
        if upload.overtaken_by:
            self.void_completions.append(key)
            if expect is not None:
                raise UploadMissing(f"{self.url(key)}: ConditionalRequestConflict (HTTP 409)")
        numbers = [number for number, _ in parts]
        if numbers != sorted(set(numbers)) or not numbers:
            raise UploadMissing(f"{self.url(key)}: the parts are not in order")
        found = [upload.parts.get(number) for number in numbers]
        chosen = [part for part in found if part is not None]
        if [part.etag for part in chosen] != [etag for _, etag in parts]:
            raise UploadMissing(f"{self.url(key)}: some of these parts do not exist")
        if any(len(part.data) < self.limits.min_part_bytes for part in chosen[:-1]):
            raise StoreRefused(f"{self.url(key)}: a part is too small")
        etag = f"{_md5(''.join(part.etag for part in chosen).encode())}-{len(chosen)}"
        data = b"".join(part.data for part in chosen)
        del self._uploads[upload_id]
        if upload.overtaken_by:
            return etag  # with status 200, and without an object
        return self._set("complete", key, data, upload.meta, etag)

    @_with_faults
    def abort(self, key: str, upload_id: str) -> None:
        upload = self._uploads.get(upload_id)
        if upload is not None and upload.key == key:
            del self._uploads[upload_id]

    @_with_faults
    def uploads(self, key: str = "") -> list[PendingUpload]:
        return [
            PendingUpload(upload_id, upload.started_ns)
            for upload_id, upload in self._uploads.items()
            if key in ("", upload.key)
        ]

    @_with_faults
    def begun_keys(self, prefix: str) -> dict[str, int]:
        uploads = self._uploads.values()
        return {one.key: one.started_ns for one in uploads if one.key.startswith(prefix)}

    @_with_faults
    def parts(self, key: str, upload_id: str) -> list[UploadedPart]:
        found = sorted(self._upload(key, upload_id).parts.items())
        return [UploadedPart(number, len(part.data), part.etag) for number, part in found]

    @_with_faults
    def copy(
        self, source: str, key: str, meta: Meta, etag: str | None, expect: str | None = None
    ) -> str:
        found = self._get(source, etag)
        self._require(key, expect)
        etag = found.etag if self.is_like_ceph else self._etag_of(b"")
        return self._set("copy", key, found.data, {**foreign_metadata(found.meta), **meta}, etag)

    def start_copy(self, source: str, key: str, meta: Meta, etag: str) -> str:
        return self.start(key, {**foreign_metadata(self._get(source, etag).meta), **meta}, 0)

    @_with_faults
    def copy_part(
        self, key: str, upload_id: str, number: int, source: str, etag: str, span: range
    ) -> str:
        data = self._get(source, etag).data[span.start : span.stop]
        part = _Object(data, {}, self._etag_of(data), self._now_ns())
        self._upload(key, upload_id).parts[number] = part
        return part.etag

    # listings

    @_with_faults
    def list(
        self, prefix: str, *, deep: bool = False, token: str | None = None, after: str = ""
    ) -> Page:
        return self._page(prefix, deep, token or after)

    def _page(self, prefix: str, deep: bool, token: str | None) -> Page:
        if self._sorted is None:
            self._sorted = sorted(self._objects)
        keys = self._sorted
        objects: list[ListedObject] = []
        prefixes: list[str] = []
        # the next page contains the keys greater than the token
        last = token if token is not None else ""
        position = max(bisect.bisect_left(keys, prefix), bisect.bisect_right(keys, last))
        while position < len(keys) and keys[position].startswith(prefix):
            if len(objects) + len(prefixes) == self.page_size:
                return Page(objects, prefixes, last)
            key = keys[position]
            slash = -1 if deep else key.find("/", len(prefix))
            if not prefix and key.startswith(HIDDEN + "/"):
                last = key
            elif slash >= 0:
                prefixes.append(key[: slash + 1])
                last = key[: slash + 1] + LAST_CHARACTER
            else:
                found = self._objects[key]
                objects.append(
                    ListedObject(
                        key, len(found.data), found.etag, found.modified_ns, is_symlink(found.meta)
                    )
                )
                last = key
            position = bisect.bisect_right(keys, last)
        return Page(objects, prefixes, None)

    # helpers

    def _etag_of(self, data: bytes) -> str:
        return _md5(data if self.is_like_ceph else b"%d" % next(self._writes))

    def _overtake(self, operation: str, key: str) -> None:
        for upload in () if self.is_like_ceph else self._uploads.values():
            if upload.key == key:
                upload.overtaken_by.append(operation)

    def _require(self, key: str, expect: str | None) -> None:
        require_etag(
            self.url(key), self._objects[key].etag if key in self._objects else ABSENT, expect
        )

    def _check(self, key: str, meta: Meta) -> None:
        if not key or len(key.encode(errors="surrogatepass")) > self.limits.max_key_bytes:
            raise StoreRefused(f"{self.url(key)}: the key is empty or too long")
        text = "".join(itertools.chain.from_iterable(meta.items()))
        if not text.isascii() or len(text) > MAX_META_BYTES:
            raise StoreRefused(f"{self.url(key)}: the metadata are not ASCII, or too long")

    def _set(self, operation: str, key: str, data: bytes, meta: Meta, etag: str) -> str:
        self._check(key, meta)
        if key not in self._objects:
            self._sorted = None
        self._objects[key] = _Object(data, dict(meta), etag, self._now_ns())
        self.history.append(Change(operation, key, etag))
        self._overtake(operation, key)
        return etag

    def _get(self, key: str, etag: str | None = None) -> _Object:
        found = self._objects.get(key)
        if found is None:
            raise ObjectMissing(f"{self.url(key)}: there is no such object")
        if etag not in (None, found.etag):
            raise ObjectChanged(f"{self.url(key)}: its ETag is {found.etag}, not {etag}")
        return found

    def _upload(self, key: str, upload_id: str) -> _Upload:
        found = self._uploads.get(upload_id)
        if found is None or found.key != key:
            raise UploadMissing(f"{self.url(key)}: there is no upload {upload_id}")
        return found


def _info(key: str, found: _Object) -> ObjectInfo:
    return ObjectInfo(key, len(found.data), found.etag, found.modified_ns, dict(found.meta))


def _md5(data: bytes) -> str:
    return hashlib.md5(data, usedforsecurity=False).hexdigest()


def _all_of(body: Body | bytes) -> bytes:
    sending = BodyReader(body)
    return b"".join(bytes(piece) for piece in iter(sending.read, b""))
