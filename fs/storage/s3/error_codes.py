"""Maps S3 error codes and HTTP statuses to exceptions. Pure.

Invariants:
- ObjectMissing is raised only for NoSuchKey and NoSuchVersion. A 404 without a code may also be a missing bucket, a
  wrong endpoint or the page of a proxy, so the caller sends another request to find out.
- Unknown codes are classified by their HTTP status. 5xx, 408, 425 and 429 are temporary. Any other 4xx means that
  the request itself is wrong. A retry would fail in the same way, so it is reported as refused and retried rarely.
"""

from typing import NamedTuple

from fs.storage.base import (
    ObjectArchived,
    ObjectChanged,
    ObjectMissing,
    RequestUnsupported,
    StoreError,
    StoreRefused,
    TransferDamaged,
    UploadMissing,
)

# For these two groups, the keys are loaded again. fs.storage.s3.credentials decides whether an expiry is a refusal.
EXPIRED = (
    "ExpiredToken ExpiredTokenException InvalidToken RequestExpired TokenRefreshRequired".split()
)
WRONG_CREDENTIALS = "InvalidAccessKeyId SignatureDoesNotMatch InvalidClientTokenId"
SKEWED = "RequestTimeTooSkewed"

# Codes whose HTTP status would be misleading. botocore reports 500 for each error in the body of a 200.
_CODES: dict[type[StoreError], str] = {
    StoreError: f"""{" ".join(EXPIRED)} {SKEWED} SlowDown InternalError TemporaryRedirect
        Throttling ThrottlingException ThrottledException KMS.ThrottlingException
        RequestThrottled RequestThrottledException RequestLimitExceeded BandwidthLimitExceeded
        RequestTimeout RequestTimeoutException PriorRequestNotComplete ConditionalRequestConflict
        OperationAborted TooManyRequests TooManyRequestsException ServiceUnavailable""",
    TransferDamaged: """BadDigest IncompleteBody InvalidDigest InvalidRange
        XAmzContentChecksumMismatch XAmzContentSHA256Mismatch""",
    ObjectMissing: "NoSuchKey NoSuchVersion",
    # InvalidPart: the stored parts are not the recorded ones, so the upload has to start again
    UploadMissing: "NoSuchUpload InvalidPart InvalidPartOrder",
    ObjectChanged: "PreconditionFailed",
    StoreRefused: f"""{WRONG_CREDENTIALS} QuotaExceeded AccessDenied AllAccessDisabled AccountProblem
        NoSuchBucket EntityTooSmall EntityTooLarge KMS.AccessDeniedException KMS.DisabledException
        KMS.KMSInvalidStateException KMS.NotFoundException""",
    RequestUnsupported: "NotImplemented InvalidArgument InvalidRequest UnsupportedHeader",
    ObjectArchived: "InvalidObjectState",
}
_KINDS = {code: kind for kind, codes in _CODES.items() for code in codes.split()}
_TRANSIENT_4XX = frozenset((408, 425, 429))

_HINTS = {
    "AccessDenied": "the credentials do not allow this: check the policies of the user and the bucket",
    "AllAccessDisabled": "ask the owner of the bucket to enable access",
    "AccountProblem": "ask the owner of the AWS account",
    "NoSuchBucket": "create the bucket, or correct the URL of the store (and region or endpoint_url)",
    "InvalidBucketName": "correct the URL of the store",
    "PermanentRedirect": "the bucket is in another region: set region (or endpoint_url)",
    "AuthorizationHeaderMalformed": "the bucket is in another region: set region",
    "IllegalLocationConstraintException": "the bucket is in another region: set region",
    "InvalidObjectState": "the object is archived: restore it first",
    "MissingContentLength": "the service does not support trailing checksums:"
    " set request_checksum_calculation to when_required",
    "NotImplemented": "the service does not support this: check sse, storage_class and the checksum options",
    "QuotaExceeded": "free space in the bucket or raise its quota",
    "InvalidStorageClass": "correct storage_class",
    "KeyTooLongError": "prefix and path together are too long for an S3 key",
    SKEWED: "this machine's clock is wrong; requests are signed with the time of the service from now on",
}


class S3Error(NamedTuple):
    """An error answer. *code* is empty or the HTTP status if the body had no code."""

    status: int
    code: str
    message: str


def kind_of(answer: S3Error, operation: str = "") -> type[StoreError]:
    """Returns the exception type for an answer. *operation*: its name in boto3."""
    if (operation, answer.code) == ("complete_multipart_upload", "ConditionalRequestConflict"):
        return (
            UploadMissing  # the key has changed since the upload began, and AWS never completes it
        )
    known = _KINDS.get(answer.code)
    if known is not None:
        return known
    if answer.status == 412:
        return ObjectChanged
    if answer.status == 416:
        return TransferDamaged
    if answer.status >= 500 or answer.status < 300 or answer.status in _TRANSIENT_4XX:
        # below 300: an error in the body of a successful answer
        return StoreError if answer.status != 501 else RequestUnsupported
    return StoreRefused


def is_temporary(answer: S3Error) -> bool:
    """Returns whether the same request may succeed later, with the same keys. Also serves for other AWS services."""
    return kind_of(answer) is StoreError and not needs_credentials(answer.code)


def has_no_reason(answer: S3Error) -> bool:
    """Returns whether the answer has no error code, as for HEAD, so that a GET may give a better one."""
    has_code = not answer.code.isdigit() and answer.code not in ("", "Unknown")
    return not has_code and 400 <= answer.status < 500 and answer.status not in _TRANSIENT_4XX


def needs_checksum(answer: S3Error) -> bool:
    """Returns whether the service wants a checksum of the body, as for a bucket with Object Lock."""
    return answer.status == 400 and (
        answer.code == "MissingContentMD5"
        or (answer.code == "InvalidRequest" and "content-md5" in answer.message.lower())
    )


def needs_credentials(code: str) -> bool:
    """Returns whether loading the credentials again may help."""
    return code in EXPIRED or code in WRONG_CREDENTIALS.split()


def explain(action: str, answer: S3Error) -> str:
    """Returns the error message: the failed *action*, the answer, and a hint."""
    reason = " ".join(text for text in (answer.code, answer.message) if text) or "no reason given"
    text = f"{action}: {reason} (HTTP {answer.status})"
    hint = _HINTS.get(answer.code if answer.status != 301 else "PermanentRedirect")
    if hint is None and answer.code.startswith("KMS."):
        hint = "check sse_kms_key_id and the key's policy"
    if hint is None and answer.status == 404 and kind_of(answer) is StoreRefused:
        hint = "this is not an answer of S3: check endpoint_url"
    return f"{text}; {hint}" if hint else text
