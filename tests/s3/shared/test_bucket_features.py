"""Buckets with versions, Object Lock, missing permissions, and objects from other writers."""

import json

import pytest

from fs.storage.base import ABSENT, OWNER_KEY, KeyTaken, StoreError, StoreRefused
from fs.storage.options import InvalidStoreOption, S3Options
from fs.storage.owner import Owner
from fs.storage.ownership import Ownership
from fs.storage.s3.minio_versions import existing_prefixes
from fs.storage.s3.unmarked_symlinks import BATCH_OBJECTS
from mount.config.settings import Settings
from mount.doctor.store import check_store
from tests.s3.bucket import META, MIB, PREFIX
from tests.support.services import s3_faults

SYMLINK = {"ckptfs-kind": "symlink"}


def put(bucket, key, data, **parameters):
    bucket.client.put_object(Bucket=bucket.name, Key=f"{PREFIX}/{key}", Body=data, **parameters)


def enable_versions(bucket):
    bucket.client.put_bucket_versioning(
        Bucket=bucket.name, VersioningConfiguration={"Status": "Enabled"}
    )


def symlinks(store):
    return [listed.key for listed in store.list("").objects if listed.maybe_symlink]


@pytest.mark.parametrize("size", [10, 6 * MIB])
def test_chmod_keeps_the_headers_of_an_object(make_store, bucket, size) -> None:
    headers = {"ContentType": "application/json", "CacheControl": "max-age=5"}
    put(bucket, "f", bytes(size), Metadata={"author": "lab"}, **headers)
    make_store(max_copy_bytes=5 * MIB).copy("f", "f", META, None)
    answer = bucket.client.head_object(Bucket=bucket.name, Key=f"{PREFIX}/f")
    assert {name: answer[name] for name in headers} == headers
    assert answer["Metadata"] == {"author": "lab"} | META


def test_store_without_conditional_writes_is_asked_first(store, proxy, bucket) -> None:
    proxy.inject(
        s3_faults.answer(501, "NotImplemented", "no conditions"),
        when=lambda request: bool({"if-match", "if-none-match"} & request.headers.keys()),
        times=None,
    )
    Ownership(store, Owner("a", "a")).claim()
    store.put("f", b"second", {}, store.put("f", b"first", {}, ABSENT))
    with pytest.raises(KeyTaken):
        store.put("f", b"third", {}, ABSENT)
    assert bucket.get("f") == b"second"


def test_new_object_needs_one_request(store, proxy) -> None:
    Ownership(store, Owner("a", "a")).claim()
    proxy.requests.clear()
    store.put("f", b"data", {}, ABSENT)
    assert [request.headers.get("if-none-match") for request in proxy.requests] == ["*"]


def test_versioned_bucket_keeps_one_owner_record(store, bucket) -> None:
    enable_versions(bucket)
    ownership = Ownership(store, Owner("a", "a"))
    for _ in range(4):
        ownership.claim()
    versions = bucket.client.list_object_versions(Bucket=bucket.name)["Versions"]
    assert [version["Key"] for version in versions] == [f"{PREFIX}/{OWNER_KEY}"]


def test_uploads_get_the_checksum_that_object_lock_needs(store, proxy, bucket) -> None:
    text = "Content-MD5 OR x-amz-checksum- HTTP header is required with Object Lock parameters"
    proxy.inject(
        s3_faults.answer(400, "InvalidRequest", text),
        operation=("put_object", "upload_part"),
        when=lambda request: "content-md5" not in request.headers,
        times=None,
    )
    store.put("small", b"1", {}, ABSENT)
    upload_id = store.start("large", {}, 5 * MIB)
    store.complete("large", upload_id, [(1, store.put_part("large", upload_id, 1, b"2"))])
    assert bucket.objects() == {"small": b"1", "large": b"2"}


def test_archive_storage_class_is_refused() -> None:
    with pytest.raises(InvalidStoreOption, match="lifecycle rule"):
        S3Options(storage_class="DEEP_ARCHIVE")


def test_archived_owner_record_is_replaced(store, proxy, bucket) -> None:
    bucket.put(OWNER_KEY, b"old")
    proxy.inject(s3_faults.answer(403, "InvalidObjectState", "archived"), operation="get_object")
    Ownership(store, Owner("a", "a")).claim()
    assert json.loads(bucket.get(OWNER_KEY))["id"] == "a"


def test_source_of_expired_credentials_is_asked_again(
    credentials_file, make_store, rgw, tmp_path
) -> None:
    def issue(year):
        keys = {"Version": 1, "AccessKeyId": rgw.access_key, "SecretAccessKey": rgw.secret_key}
        (tmp_path / "keys").write_text(json.dumps(keys | {"Expiration": f"{year}-01-01T00:00:00Z"}))

    (tmp_path / "credentials").write_text(f"[default]\ncredential_process = cat {tmp_path}/keys\n")
    issue(2001)
    store = make_store()
    with pytest.raises(StoreError, match="expired") as raised:
        store.check()
    assert not isinstance(raised.value, StoreRefused)  # a refusal would fail reads at once
    issue(2201)
    store.check()


def test_credentials_may_come_from_a_file_with_crlf(make_store, rgw, monkeypatch) -> None:
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", rgw.access_key + "\r")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", rgw.secret_key + "\r")
    assert make_store().list("").objects == []


def test_error_does_not_show_a_wrapped_token(make_store, monkeypatch) -> None:
    monkeypatch.setenv("AWS_SESSION_TOKEN", "private\ntoken")
    with pytest.raises(StoreError, match="line break") as raised:
        make_store().check()
    assert "private" not in str(raised.value)


def test_symlinks_without_markers_are_listed_as_symlinks(store, bucket) -> None:
    for number in range(BATCH_OBJECTS + 1):
        put(bucket, f"f{number}", b"1", Metadata=META | {"ckptfs-xxh3-128": "0"})
    put(bucket, "latest", b"step_1", Metadata=SYMLINK)
    ownership = Ownership(store, Owner("a", "a"))
    for _ in range(3):
        ownership.claim()
        assert symlinks(store) == ["latest"]


def test_search_for_old_symlinks_is_bounded(store, bucket, proxy) -> None:
    for number in range(2 * BATCH_OBJECTS):
        put(bucket, f"f{number}", b"1")
    assert symlinks(store) == symlinks(store) == []
    assert proxy.count("head_object") == BATCH_OBJECTS


def test_reader_sees_new_symlinks(store, make_store, bucket) -> None:
    put(bucket, OWNER_KEY, b"{}", Metadata={"ckptfs-marked-since-ns": "1"})
    store.read(OWNER_KEY, 10)
    bucket.put("f", b"1")
    assert symlinks(store) == []
    make_store().put("latest", b"f", SYMLINK)
    assert symlinks(store) == ["latest"]


def test_prefixes_without_objects_are_recognised(store, bucket) -> None:
    for key in ("a/1", "a/2", "a/3", "c.1", "c.2", "c.3", "c/", "e/f/g"):
        bucket.put(f"r/{key}", b"")
    for store.page_size in (1, 2, 1000):
        listed = [f"r/{name}/" for name in "abcdef"]
        assert existing_prefixes(store, "r/", listed) == ["r/a/", "r/c/", "r/e/"]


@pytest.fixture
def doctor(environment, proxy, bucket):
    url, s3 = f"s3://{bucket.name}/{PREFIX}", {"endpoint_url": proxy.url}
    return lambda **settings: check_store(Settings(durable=url, s3=s3, **settings))


def test_doctor_leaves_nothing_in_the_store(doctor, bucket, proxy) -> None:
    bucket.put("f")
    assert "can list, read" in doctor(read_only=True)[0].found
    assert {request.method for request in proxy.requests} == {"GET"}
    proxy.inject(s3_faults.slow_down(), operation="put_object")
    assert [finding.level for finding in doctor()] == ["ok"]
    assert (bucket.keys(), bucket.uploads()) == (["f"], [])


@pytest.mark.parametrize(
    ("operation", "permission", "level"),
    [
        ("list_objects_v2", "s3:ListBucket", "fail"),
        ("put_object", "s3:PutObject", "fail"),
        ("get_object", "s3:GetObject", "fail"),
        ("upload_part", "kms:Decrypt", "fail"),
        ("upload_part_copy", "s3:PutObject", "warn"),
        ("list_parts", "s3:ListMultipartUploadParts", "warn"),
        ("list_multipart_uploads", "s3:ListBucketMultipartUploads", "warn"),
        ("abort_multipart_upload", "s3:AbortMultipartUpload", "warn"),
        ("delete_object", "s3:DeleteObject", "warn"),
    ],
)
def test_doctor_names_the_missing_permission(doctor, proxy, operation, permission, level) -> None:
    text = f"not authorized to perform {permission}" if "kms" in permission else "Access Denied"
    proxy.inject(s3_faults.answer(403, "AccessDenied", text), operation=operation, times=None)
    (finding,) = doctor()
    assert finding.level == level and permission in finding.advice


def test_doctor_tries_the_storage_class(environment, proxy, bucket) -> None:
    s3 = {"endpoint_url": proxy.url, "storage_class": "STANDRAD_IA"}
    (finding,) = check_store(Settings(durable=f"s3://{bucket.name}/{PREFIX}", s3=s3))
    assert finding.level == "fail" and "cannot upload" in finding.found


@pytest.mark.parametrize("has_owner", [False, True])
def test_links_of_other_mounts_are_listed_as_symlinks(store, bucket, proxy, has_owner) -> None:
    if has_owner:  # the links are newer than the first mount
        put(bucket, OWNER_KEY, b"{}", Metadata={"ckptfs-marked-since-ns": "1"})
        store.read(OWNER_KEY, 10)
    for number in range(5 * BATCH_OBJECTS):
        put(bucket, f"best_{number}.json", b"1", Metadata={"mode": str(0o100644)})
    put(bucket, "step=20.ckpt", bytes(5000))
    for name, target in ("last.ckpt", b"/elsewhere"), ("resume", b"step=20.ckpt"):
        put(bucket, name, target, Metadata={"mode": str(0o120777)})
    put(bucket, "latest", b"", Metadata={"--symlink-target": "step=20.ckpt"})
    assert symlinks(store) == symlinks(store) == ["last.ckpt", "latest", "resume"]
    assert proxy.count("head_object") <= 3 * BATCH_OBJECTS
