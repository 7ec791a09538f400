"""Invalid answers of S3 services: no call hangs or returns wrong data."""

import datetime
import io
from collections.abc import Callable
from typing import Any

import botocore.exceptions
import pytest

from fs.storage.base import (
    ListedObject,
    ObjectChanged,
    StoreError,
    StoreRefused,
    TransferDamaged,
    UploadMissing,
)
from fs.storage.options import S3Options
from fs.storage.s3.boto3_client import S3Client
from fs.storage.s3.store import S3Store
from tests.fs.storage.lib import MIB

NOW = datetime.datetime(2026, 1, 1, 0, 0, 0, 123000, tzinfo=datetime.UTC)


@pytest.fixture
def answered(monkeypatch: pytest.MonkeyPatch) -> Callable[..., S3Store]:
    """Returns a function that creates a store whose requests are answered by a function of (operation, parameters)."""
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setenv("AWS_CONFIG_FILE", "/nonexistent")

    def make(answer: Callable[[str, dict[str, Any]], Any]) -> S3Store:
        def call(self: Any, operation: str, key: str, **parameters: Any) -> Any:
            return answer(operation, parameters)

        monkeypatch.setattr(S3Client, "call", call)
        return S3Store("bucket", "ckpt", S3Options(endpoint_url="http://127.0.0.1:1"))

    return make


def body(data: bytes, **fields: Any) -> dict[str, Any]:
    return {"Body": io.BytesIO(data), "ContentLength": len(data), **fields}


def test_upload_listing_skips_foreign_and_broken_entries(answered: Callable[..., S3Store]) -> None:
    store = answered(
        lambda *_: {
            "Uploads": [
                {"Key": "ckpt/a b"},
                {"UploadId": "1"},
                {},
                {"Key": "ckpt/a%20b", "UploadId": "2"},
                {"Key": "ckpt/a+b", "UploadId": "3", "Initiated": NOW},
                {"Key": "ckpt/a b/c", "UploadId": "4"},
            ]
        }
    )
    assert [tuple(found) for found in store.uploads("a b")] == [
        ("2", None),
        ("3", 1767225600_123000000),
    ]


def test_listing_without_next_token_fails(answered: Callable[..., S3Store]) -> None:
    for token in (None, "", "same"):
        page = {"IsTruncated": True, "NextContinuationToken": token}
        with pytest.raises(StoreError, match="s3://bucket/ckpt/a/"):
            answered(lambda *_, page=page: page).list("a/", token="same")


def test_listing_skips_foreign_and_broken_entries(answered: Callable[..., S3Store]) -> None:
    page = {
        "Contents": [
            {"Key": "ckpt/", "Size": 0},
            {"Key": "ckpt2", "Size": 1},
            {"Key": "ckpt/no size"},
            {"Size": 1},
            {"Key": "ckpt/a", "Size": 1},
        ],
        "CommonPrefixes": [{"Prefix": "ckpt/"}, {}, {"Prefix": "ckpt2/"}, {"Prefix": "ckpt/d/"}],
    }
    found = answered(lambda *_: page).list("")
    assert found.objects == [ListedObject("a", 1, "", 0)]
    assert found.prefixes == ["d/"]


def test_endless_part_listing_ends(answered: Callable[..., S3Store]) -> None:
    part = {"PartNumber": 1, "Size": 5, "ETag": '"e"'}
    store = answered(lambda *_: {"IsTruncated": True, "Parts": [part, {"PartNumber": 2}]})
    assert [tuple(found) for found in store.parts("a", "1")] == [(1, 5, "e")]


@pytest.mark.parametrize(
    ("answer", "error"),
    [
        (body(b"12345", ContentRange="bytes 10-14/20", ETag='"other"'), ObjectChanged),
        (body(b"12345", ContentRange="bytes 10-14/20"), ObjectChanged),
        (body(b"12345", ContentRange="bytes 9-13/20", ETag='"e"'), TransferDamaged),
        (body(b"1234", ContentRange="bytes 10-13/14", ETag='"e"'), TransferDamaged),
        (body(b"123456", ContentRange="bytes 10-15/20", ETag='"e"'), TransferDamaged),
        (body(b"x" * 20, ETag='"e"'), TransferDamaged),  # the service ignored the range
        (
            {
                "Body": io.BytesIO(b"123"),
                "ContentLength": 5,
                "ContentRange": "bytes 10-14/20",
                "ETag": '"e"',
            },
            TransferDamaged,
        ),
    ],
)
def test_answer_with_other_bytes_than_requested_fails(
    answered: Callable[..., S3Store], answer: Any, error: type[StoreError]
) -> None:
    store = answered(lambda *_: answer)
    with pytest.raises(error, match=r"s3://bucket/ckpt/file"):
        store.read_into("file", 10, memoryview(bytearray(5)), "e")
    assert answer["Body"].closed


def test_answers_without_required_fields_fail(answered: Callable[..., S3Store]) -> None:
    store = answered(
        lambda operation, _: {"ContentLength": 1, "ETag": "e"} if "head" in operation else {}
    )
    for call in (
        lambda: store.put("file", b"x", {}),
        lambda: store.start("file", {}, 5 * MIB),
        lambda: store.put_part("file", "1", 1, b"x"),
        lambda: store.copy("file", "copy", {}, None),
    ):
        with pytest.raises(StoreError, match=r"s3://bucket/ckpt/.* has no"):
            call()
    assert store.complete("file", "1", [(1, "e")]) == "e"  # from a HEAD request


def test_complete_maps_500_to_missing_upload(answered: Callable[..., S3Store]) -> None:
    def answer(operation: str, _: dict[str, Any]) -> Any:
        if operation == "list_parts":
            raise UploadMissing("no such upload")
        raise StoreError("500")

    with pytest.raises(UploadMissing):
        answered(answer).complete("file", "1", [(1, "e")])


def test_complete_with_500_and_existing_upload_is_temporary(
    answered: Callable[..., S3Store],
) -> None:
    def answer(operation: str, _: dict[str, Any]) -> Any:
        if operation == "list_parts":
            return {}
        raise StoreError("500")

    with pytest.raises(StoreError, match="500") as caught:
        answered(answer).complete("file", "1", [(1, "e")])
    assert type(caught.value) is StoreError


@pytest.mark.parametrize(
    ("error", "kind"),
    [
        (
            botocore.exceptions.EndpointConnectionError(endpoint_url="http://x", error="e"),
            StoreError,
        ),
        (botocore.exceptions.ConnectTimeoutError(endpoint_url="http://x", error="e"), StoreError),
        (botocore.exceptions.ReadTimeoutError(endpoint_url="http://x", error="e"), StoreError),
        (botocore.exceptions.ConnectionClosedError(endpoint_url="http://x"), StoreError),
        (botocore.exceptions.ProxyConnectionError(proxy_url="http://x", error="e"), StoreError),
        (botocore.exceptions.SSLError(endpoint_url="http://x", error="e"), StoreError),
        (botocore.exceptions.ResponseStreamingError(error="e"), StoreError),
        (botocore.exceptions.HTTPClientError(error="e"), StoreError),
        (botocore.exceptions.IncompleteReadError(actual_bytes=1, expected_bytes=2), StoreError),
        (ConnectionResetError("reset"), StoreError),
        (TypeError("string indices must be integers"), StoreError),
        (botocore.exceptions.FlexibleChecksumError(error_msg="e"), TransferDamaged),
        (botocore.exceptions.HTTPClientError(error=TransferDamaged("ended")), TransferDamaged),
        (TransferDamaged("ended"), TransferDamaged),
        (botocore.exceptions.ParamValidationError(report="r"), StoreRefused),
        (botocore.exceptions.NoRegionError(), StoreRefused),
    ],
)
def test_botocore_errors_are_classified(
    monkeypatch: pytest.MonkeyPatch, error: Exception, kind: type[StoreError]
) -> None:
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "AKIATEST")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "secret")
    client = S3Client("bucket", "", S3Options(endpoint_url="http://127.0.0.1:1"))

    class Failing:
        def put_object(self, **_: Any) -> None:
            raise error

    monkeypatch.setattr(client, "_client", Failing())
    with pytest.raises(StoreError, match=r"PutObject s3://bucket/a/file") as caught:
        client.call("put_object", "a/file")
    assert type(caught.value) is kind


def test_new_objects_get_encryption_and_storage_class(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    sent: dict[str, dict[str, Any]] = {}

    def call(self: Any, operation: str, key: str, **parameters: Any) -> Any:
        sent[operation] = parameters
        return {
            "ETag": '"e"',
            "UploadId": "1",
            "ContentLength": 1,
            "CopyObjectResult": {"ETag": '"e"'},
        }

    monkeypatch.setattr(S3Client, "call", call)
    options = S3Options(
        endpoint_url="http://127.0.0.1:1",
        sse="aws:kms",
        sse_kms_key_id="key",
        storage_class="STANDARD_IA",
    )
    store = S3Store("bucket", "ckpt", options)
    store.put("file", b"x", {})
    store.copy("file", "copy", {}, None)
    store.start("file", {}, 5 * MIB)
    for operation in ("put_object", "copy_object", "create_multipart_upload"):
        kept = {n: v for n, v in sent[operation].items() if isinstance(v, str)}
        assert kept.items() >= {
            ("ServerSideEncryption", "aws:kms"),
            ("SSEKMSKeyId", "key"),
            ("StorageClass", "STANDARD_IA"),
        }, operation
