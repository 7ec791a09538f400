"""Validates the options of stores in S3.

Invariants:
- An S3Options object is always valid. boto3 finds the values of empty options itself (environment, ~/.aws/config,
  instance metadata). Credentials always come from there; they are never options.
"""

import re
from typing import Annotated

import msgspec

from fs.errors import CkptfsError

# CopyObject copies at most MAX_COPY_BYTES; the parts of a larger copy have at least MIN_COPY_BYTES.
# https://docs.aws.amazon.com/AmazonS3/latest/API/API_CopyObject.html
MIN_COPY_BYTES, MAX_COPY_BYTES = 5 << 20, 5 << 30
COPY_PART_BYTES = 32 << 20  # half a second of one request to Amazon S3
_WHEN = "when_required|when_supported"

# Allowed values of the options: a regular expression, and its description for the error message.
_FORMATS = {
    "endpoint_url": (r"(https?://[^\s/?#]+/?)?", "http://HOST[:PORT] or https://HOST[:PORT]"),
    "region": (r"[A-Za-z0-9-]*", "letters, digits and '-'"),
    "storage_class": (r"[A-Z0-9_]*", "in capitals, for example STANDARD"),
    "addressing_style": ("auto|path|virtual", "one of 'auto', 'path', 'virtual'"),
    "sse": ("(AES256|aws:kms|aws:kms:dsse)?", "'AES256', 'aws:kms', 'aws:kms:dsse' or empty"),
    "request_checksum_calculation": (_WHEN, "'when_required' or 'when_supported'"),
    "response_checksum_validation": (_WHEN, "'when_required' or 'when_supported'"),
}
_RANGES = {
    "connect_timeout_s": (0.1, 3600, " seconds"),
    "read_timeout_s": (0.1, 3600, " seconds"),
    "max_connections": (1, 512, ""),
    "max_copy_bytes": (MIN_COPY_BYTES, MAX_COPY_BYTES, ""),
}


def _doc(description: str) -> msgspec.Meta:
    return msgspec.Meta(description=description)


class InvalidStoreOption(CkptfsError, ValueError):
    """An invalid URL or option of an object store. The message names the allowed values."""


class S3Options(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Options of `s3://` stores. Raises InvalidStoreOption (a ValueError) for invalid values."""

    endpoint_url: Annotated[
        str,
        _doc(
            "URL of an S3 service other than AWS: `https://HOST[:PORT]`, without user or password"
        ),
    ] = ""
    region: Annotated[str, _doc("region of the bucket")] = ""
    profile: Annotated[str, _doc("profile in `~/.aws/config`")] = ""
    ca_bundle: Annotated[
        str, _doc("file with the CA certificates that sign the certificate of the service")
    ] = ""
    addressing_style: Annotated[
        str,
        _doc("position of the bucket name in URLs: `path`, `virtual`, or `auto` for the profile's"),
    ] = "auto"
    sse: Annotated[
        str,
        _doc("server-side encryption: `AES256`, `aws:kms` or `aws:kms:dsse`"),
    ] = ""
    sse_kms_key_id: Annotated[str, _doc("ID of the key for `aws:kms`")] = ""
    storage_class: Annotated[
        str,
        _doc("storage class of uploaded objects; `STANDARD_IA` bills a deleted one for 30 days"),
    ] = ""
    request_checksum_calculation: Annotated[
        str,
        _doc(
            "`when_required` works with every service; `when_supported` adds a CRC to uploads, which some "
            "S3-compatible services refuse"
        ),
    ] = "when_required"
    response_checksum_validation: Annotated[str, _doc("the same for downloads")] = "when_required"
    sign_bodies: Annotated[
        bool,
        _doc("sign the contents of large uploads over https too, which costs a SHA-256 of each"),
    ] = False
    connect_timeout_s: Annotated[
        float,
        _doc("timeout for connecting and for sending one chunk (128 KiB to 1 MiB); 0.1 to 3600"),
    ] = 10.0
    read_timeout_s: Annotated[float, _doc("timeout for an answer; 0.1 to 3600")] = 60.0
    max_connections: Annotated[
        int,
        _doc(
            "size of the connection pool; a mount's default is at least its `transfers`; "
            "further concurrent requests open extra connections; 1 to 512"
        ),
    ] = 32
    max_copy_bytes: Annotated[
        int,
        _doc("copy larger objects in parallel parts; 5 MiB to 5 GiB"),
    ] = COPY_PART_BYTES

    def boto3_addressing(self) -> dict[str, str]:
        """Returns the parameter `s3` of botocore's Config. Any style in it overrides the profile, also "auto"."""
        style = self.addressing_style
        return {} if style == "auto" else {"addressing_style": style}

    def __post_init__(self) -> None:
        if "@" in self.endpoint_url:
            # do not show the URL, which may contain a password
            raise InvalidStoreOption(
                "endpoint_url must not contain a user or password: credentials come from the standard AWS chain"
                " (environment, ~/.aws/credentials, instance role)"
            )
        for field, (pattern, allowed) in _FORMATS.items():
            if not re.fullmatch(pattern, getattr(self, field)):
                raise InvalidStoreOption(f"{field} {getattr(self, field)!r}: must be {allowed}")
        for field, (lowest, highest, unit) in _RANGES.items():
            if not lowest <= getattr(self, field) <= highest:
                raise InvalidStoreOption(
                    f"{field} = {getattr(self, field)}: must be {lowest} to {highest}{unit}"
                )
        for field in ("profile", "sse_kms_key_id", "ca_bundle"):
            if not getattr(self, field).isprintable():
                raise InvalidStoreOption(f"{field}: must have printable characters only")
        if self.storage_class in ("GLACIER", "DEEP_ARCHIVE"):
            raise InvalidStoreOption(
                f"storage_class {self.storage_class!r}: a job cannot resume from archived objects: "
                "leave storage_class empty, and archive old checkpoints with a lifecycle rule"
            )
        if self.sse_kms_key_id and not self.sse.startswith("aws:kms"):
            raise InvalidStoreOption(
                f"sse_kms_key_id is set, but sse is {self.sse!r}: set it to 'aws:kms'"
            )
