"""One case for each call of an object store, for tests that inject a fault into it."""

import os
from collections.abc import Callable
from typing import Any, NamedTuple

from fs.storage.base import ObjectStore, UploadMissing
from tests.s3.bucket import DATA, META, MIB, Bucket
from tests.support.services import s3_faults

SMALL_PART = os.urandom(MIB // 4)
# Timeout of calls that must time out. All others get as long as a busy machine may need.
SHORT_S = 0.4


class Case(NamedTuple):
    """A call and its expected result. *happened*: whether it took effect; None for calls that change nothing."""

    operation: str  # the request that gets the fault
    call: Callable[[ObjectStore], Any]
    expected: Any
    happened: Callable[[], bool] | None = None


ANY = object()
Maker = Callable[[ObjectStore, Bucket], Case]


def put(store: ObjectStore, bucket: Bucket) -> Case:
    etag = bucket.put("there")
    return Case(
        "put_object",
        lambda store: store.put("new", DATA, META),
        etag,
        lambda: bucket.objects().get("new") == DATA,
    )


def delete(store: ObjectStore, bucket: Bucket) -> Case:
    bucket.put("there")
    return Case(
        "delete_object", lambda store: store.delete("there"), None, lambda: not bucket.objects()
    )


def copy(store: ObjectStore, bucket: Bucket) -> Case:
    etag = bucket.put("there")
    return Case(
        "copy_object",
        lambda store: store.copy("there", "new", META, etag),
        etag,
        lambda: bucket.objects().get("new") == DATA,
    )


def head(store: ObjectStore, bucket: Bucket) -> Case:
    etag = bucket.put("there")
    return Case("head_object", lambda store: store.head("there").etag, etag)


def read(store: ObjectStore, bucket: Bucket) -> Case:
    bucket.put("there")
    return Case("get_object", lambda store: store.read("there", MIB)[0], DATA)


def read_into(store: ObjectStore, bucket: Bucket) -> Case:
    etag = bucket.put("there")
    return Case(
        "get_object", lambda store: filled(store, "there", 5, MIB - 9, etag), DATA[5 : MIB - 4]
    )


def list_page(store: ObjectStore, bucket: Bucket) -> Case:
    bucket.put("there")
    return Case(
        "list_objects_v2", lambda store: [found.key for found in store.list("").objects], ["there"]
    )


def check(store: ObjectStore, bucket: Bucket) -> Case:
    return Case("list_objects_v2", lambda store: store.check(), None)


def start(store: ObjectStore, bucket: Bucket) -> Case:
    return Case(
        "create_multipart_upload",
        lambda store: store.start("parts", META, 5 * MIB),
        ANY,
        lambda: bool(bucket.uploads()),
    )


def begin_upload(store: ObjectStore) -> tuple[str, list[tuple[int, str]]]:
    upload = store.start("parts", META, 5 * MIB)
    return upload, [(1, store.put_part("parts", upload, 1, SMALL_PART))]


def put_part(store: ObjectStore, bucket: Bucket) -> Case:
    upload, _ = begin_upload(store)
    store_etag = bucket.put("same", SMALL_PART)
    return Case(
        "upload_part", lambda store: store.put_part("parts", upload, 2, SMALL_PART), store_etag
    )


def parts(store: ObjectStore, bucket: Bucket) -> Case:
    upload, sent = begin_upload(store)
    return Case(
        "list_parts",
        lambda store: [(part.number, part.etag) for part in store.parts("parts", upload)],
        sent,
    )


def uploads(store: ObjectStore, bucket: Bucket) -> Case:
    upload, _ = begin_upload(store)
    return Case(
        "list_multipart_uploads",
        lambda store: [found.upload_id for found in store.uploads("parts")],
        [upload],
    )


def abort(store: ObjectStore, bucket: Bucket) -> Case:
    upload, _ = begin_upload(store)
    return Case(
        "abort_multipart_upload",
        lambda store: store.abort("parts", upload),
        None,
        lambda: not bucket.uploads(),
    )


def complete(store: ObjectStore, bucket: Bucket) -> Case:
    upload, sent = begin_upload(store)
    return Case(
        "complete_multipart_upload",
        lambda store: store.complete("parts", upload, sent),
        ANY,
        lambda: bucket.objects().get("parts") == SMALL_PART,
    )


READ_ONLY: tuple[Maker, ...] = (head, read, read_into, list_page, check, parts, uploads)
CALLS: tuple[Maker, ...] = (*READ_ONLY, put, delete, copy, start, put_part, abort, complete)


def is_expected(case: Case, result: Any) -> bool:
    return bool(result) if case.expected is ANY else bool(result == case.expected)


def complete_again(store: ObjectStore, case: Case) -> None:
    """Repeats a `complete` that took effect: it succeeds, or reports that the upload does not exist."""
    info = store.head("parts")
    assert (info.size, info.meta) == (len(SMALL_PART), META)
    try:
        assert case.call(store) == info.etag
    except UploadMissing:
        assert store.head("parts") == info


def filled(store: ObjectStore, key: str, offset: int, length: int, etag: str | None) -> bytes:
    buffer = bytearray(length)
    store.read_into(key, offset, memoryview(buffer), etag)
    return bytes(buffer)


NOT_STORED = {
    "SlowDown": s3_faults.slow_down(),
    "SlowDown-early": s3_faults.slow_down(early=True),
    "InternalError": s3_faults.internal_error(),
    "reset-before": s3_faults.reset_before_body(),
    "reset-after": s3_faults.reset_after_body(),
}
STORED = {
    "then-503": s3_faults.stored_then(503, "SlowDown"),
    "then-500": s3_faults.stored_then(500, "InternalError"),
    "then-reset": s3_faults.reset_when_stored(),
}
SILENT = {"black-hole": s3_faults.black_hole(), "then-nothing": s3_faults.black_hole_when_stored()}
