"""Classification of S3 error answers."""

import pytest

from fs.storage.base import (
    ObjectChanged,
    ObjectMissing,
    StoreError,
    StoreRefused,
    TransferDamaged,
    UploadMissing,
)
from fs.storage.s3.boto3_client import clean_xml, content_range, etag_text
from fs.storage.s3.error_codes import S3Error, explain, has_no_reason, kind_of, needs_credentials

TEMPORARY = [
    (503, "SlowDown"),
    (503, "ServiceUnavailable"),
    (500, "InternalError"),
    (500, ""),
    (502, "502"),
    (504, "504"),
    (507, "XMinioStorageFull"),
    (503, "XMinioServerNotInitialized"),
    (429, "TooManyRequests"),
    (429, "429"),
    (408, "408"),
    (400, "RequestTimeout"),
    (409, "OperationAborted"),
    (409, "ConditionalRequestConflict"),
    (400, "ExpiredToken"),
    (403, "ExpiredToken"),
    (400, "InvalidToken"),
    (400, "TokenRefreshRequired"),
    (403, "RequestExpired"),
    (403, "RequestTimeTooSkewed"),
    (400, "ThrottlingException"),
    (200, "InternalError"),  # an error in a successful answer
    (200, "SlowDown"),
    (307, "TemporaryRedirect"),
]
PERMANENT = [
    (403, "AccessDenied"),
    (403, "403"),
    (403, "AllAccessDisabled"),
    (403, "InvalidAccessKeyId"),
    (403, "SignatureDoesNotMatch"),
    (403, "InvalidObjectState"),
    (403, "QuotaExceeded"),
    (404, "NoSuchBucket"),
    (404, "404"),  # no body: missing bucket, wrong endpoint or page of a proxy
    (404, ""),
    (404, "NotFound"),
    (301, "PermanentRedirect"),
    (301, "301"),
    (400, "InvalidBucketName"),
    (400, "AuthorizationHeaderMalformed"),
    (400, "KMS.DisabledException"),
    (400, "KeyTooLongError"),
    (400, "EntityTooLarge"),
    (400, "EntityTooSmall"),
    (400, "MetadataTooLarge"),
    (400, "SomethingNew"),
    (405, "MethodNotAllowed"),
    (411, "MissingContentLength"),
    (501, "NotImplemented"),
    (501, "501"),
    (507, "QuotaExceeded"),
]
OTHERS = [
    (404, "NoSuchKey", ObjectMissing),
    (404, "NoSuchVersion", ObjectMissing),
    (404, "NoSuchUpload", UploadMissing),
    (400, "InvalidPart", UploadMissing),
    (400, "InvalidPartOrder", UploadMissing),
    (412, "PreconditionFailed", ObjectChanged),
    (412, "412", ObjectChanged),
    (416, "InvalidRange", TransferDamaged),
    (416, "416", TransferDamaged),
    (400, "BadDigest", TransferDamaged),
    (400, "XAmzContentSHA256Mismatch", TransferDamaged),
    (400, "IncompleteBody", TransferDamaged),
]


@pytest.mark.parametrize(("status", "code"), TEMPORARY)
def test_temporary_codes_become_store_error(status: int, code: str) -> None:
    assert kind_of(S3Error(status, code, "")) is StoreError


@pytest.mark.parametrize(("status", "code"), PERMANENT)
def test_permanent_codes_become_store_refused(status: int, code: str) -> None:
    assert issubclass(kind_of(S3Error(status, code, "")), StoreRefused)


@pytest.mark.parametrize(("status", "code", "kind"), OTHERS)
def test_codes_about_objects_have_their_own_errors(
    status: int, code: str, kind: type[StoreError]
) -> None:
    assert kind_of(S3Error(status, code, "")) is kind


def test_only_nosuchkey_means_a_missing_object() -> None:
    for status in range(200, 600):
        for code in ("", str(status), "Unknown", "NotFound", "NoSuchBucket", "NoSuchHost"):
            assert kind_of(S3Error(status, code, "")) is not ObjectMissing


@pytest.mark.parametrize(
    ("answer", "words"),
    [
        (
            S3Error(403, "AccessDenied", "Access Denied."),
            ["Access Denied.", "HTTP 403", "policies"],
        ),
        (S3Error(404, "NoSuchBucket", ""), ["create the bucket", "endpoint_url"]),
        (S3Error(301, "301", "Moved Permanently"), ["region"]),
        (S3Error(404, "404", "Not Found"), ["endpoint_url"]),
        (S3Error(400, "KMS.NotFoundException", "Key 'x' does not exist"), ["sse_kms_key_id"]),
        (S3Error(411, "MissingContentLength", ""), ["request_checksum_calculation"]),
        (S3Error(503, "SlowDown", "Reduce your request rate"), ["Reduce your request rate"]),
        (S3Error(500, "", ""), ["no reason"]),
    ],
)
def test_messages_say_what_to_do(answer: S3Error, words: list[str]) -> None:
    text = explain("storing s3://bucket/a/file", answer)
    for word in ["storing s3://bucket/a/file", *words]:
        assert word in text
    assert "None" not in text


def test_answers_without_a_code_have_no_reason() -> None:
    for status in (400, 403, 404):
        assert has_no_reason(S3Error(status, str(status), "Not Found"))
    for answer in (S3Error(404, "NoSuchKey", ""), S3Error(503, "503", ""), S3Error(429, "429", "")):
        assert not has_no_reason(answer)


def test_codes_that_need_new_credentials() -> None:
    for code in ("ExpiredToken", "InvalidToken", "InvalidAccessKeyId", "SignatureDoesNotMatch"):
        assert needs_credentials(code)
    for code in ("AccessDenied", "NoSuchBucket", "SlowDown", ""):
        assert not needs_credentials(code)


@pytest.mark.parametrize(
    ("header", "length", "expected"),
    [
        ("bytes 5-9/20", 5, (5, 5)),
        ("bytes 5-9/*", 5, (5, 5)),
        ("bytes 0-0/1", None, (0, 1)),
        ("bytes 5-9/20", 7, (5, -1)),  # the two headers contradict each other
        (None, 20, (0, 20)),
        (None, None, (0, -1)),
        ("nonsense", 20, (0, 20)),
    ],
)
def test_content_range_is_parsed(
    header: str | None, length: int | None, expected: tuple[int, int]
) -> None:
    assert content_range(header, length) == expected


def test_quotes_are_removed_from_etags() -> None:
    assert {etag_text(text) for text in ('"abc-2"', "abc-2", 'W/"abc-2"')} == {"abc-2"}


@pytest.mark.parametrize(
    ("body", "cleaned"),
    [
        (b"<a>\t\r\n x&amp;&#13;&#x0D;&#10;&#9;&#x20;</a>", None),
        ("<a>ü\ue000\U0001f642</a>".encode(), None),
        (b"<a>\x01\x1f</a>", b"<a>??</a>"),
        (b"<a>&#x01;&#x1F;&#1;&#31;&#x0;&#0;&#xFFFE;&#65535;</a>", b"<a>????????</a>"),
        ("<a>\ufffe\uffff</a>".encode(), b"<a>??</a>"),
        (b"<a>\xff</a>", "<a>\ufffd</a>".encode()),
    ],
)
def test_invalid_xml_characters_are_replaced(body: bytes, cleaned: bytes | None) -> None:
    assert clean_xml(body) == (body if cleaned is None else cleaned)
