"""Chooses how the service checks the body of an upload. A signed body costs a SHA-256, which is more than all else.

Invariants:
- Without TLS, and for small bodies, the signature covers the body.
- A large body over TLS is unsigned. It has a CRC32 for as long as the service confirms it in its answers.
- A refused request is repeated in the next form. That form is remembered only after a request has succeeded with it.
"""

import base64
import enum
import hashlib
import zlib

from fs.storage.base import BodyReader
from fs.storage.s3.error_codes import SKEWED, S3Error, needs_credentials

MIN_UNSIGNED_BYTES = (1 << 20) + 1  # below, the hash takes less time than the request
_UNKNOWN_HEADER = "InvalidRequest", "InvalidArgument", "Unsupported", "NotImplemented", "BadRequest"
# Google Cloud Storage has no header x-amz-checksum-crc32. A wrong key fails in the last form too.
_FOREIGN_CHECKSUM = "ExcessHeaderValues", "SignatureDoesNotMatch"


class BodyCheck(enum.Enum):
    """The forms of a request with a body."""

    CRC32 = "unsigned, with a CRC32"
    TLS = "unsigned"
    SIGNATURE = "signed"


def after_refusal(check: BodyCheck, answer: S3Error) -> BodyCheck | None:
    """Returns the form that may succeed after this answer; None if the form cannot be its cause."""
    if check is BodyCheck.SIGNATURE or answer.code == SKEWED:
        return None
    following = BodyCheck.TLS if check is BodyCheck.CRC32 else BodyCheck.SIGNATURE
    if answer.code in _FOREIGN_CHECKSUM:
        return following
    if needs_credentials(answer.code):
        return None
    if answer.status == 403 or answer.code == "XAmzContentSHA256Mismatch":
        return BodyCheck.SIGNATURE  # a policy, or a service that knows no unsigned bodies
    if answer.status == 501 or (answer.status == 400 and answer.code.startswith(_UNKNOWN_HEADER)):
        return following
    return None


def crc32_of(body: BodyReader | bytes) -> str:
    """Returns the value of the header x-amz-checksum-crc32."""
    crc, reader = 0, BodyReader(body)
    while piece := reader.read():
        crc = zlib.crc32(piece, crc)
    return base64.b64encode(crc.to_bytes(4, "big")).decode()


def md5_of(body: BodyReader | bytes) -> str:
    """Returns the value of the header Content-MD5."""
    md5, reader = hashlib.md5(usedforsecurity=False), BodyReader(body)
    while piece := reader.read():
        md5.update(piece)
    return base64.b64encode(md5.digest()).decode()
