"""Lists objects, multipart uploads and parts.

Invariants:
- Keys are returned exactly as they were stored, also if XML cannot contain them.
- Only keys below the prefix are returned.
- A service that returns the same page again and again causes an error, not an endless loop.
"""

from datetime import datetime
from typing import Any
from urllib.parse import unquote, unquote_plus

from fs.storage.base import HIDDEN, ListedObject, Page, PendingUpload, StoreError, UploadedPart
from fs.storage.s3.boto3_client import CLEANED, S3Client, etag_text

LAST_CHARACTER = "\U0010ffff"  # prefix + LAST_CHARACTER sorts after all keys below the prefix
AFTER = "\0after:"  # marks tokens that contain the key to continue after, instead of a token of the service
_NS = 1_000_000_000


class S3Listing:
    """Lists the objects below *folder* ("", or ending in "/"), with keys relative to it."""

    page_size = 1000

    def __init__(self, client: S3Client, folder: str = "") -> None:
        self._client = client
        self._folder = folder
        self._start = client.prefix + folder

    def uploads(self, key: str) -> list[PendingUpload]:
        """Returns the unfinished uploads to a key."""
        answer = self._client.call(
            "list_multipart_uploads", key, MaxUploads=self.page_size, EncodingType="url"
        )
        found = []
        for upload in answer.get("Uploads", ()):  # those to longer keys come last
            listed = upload.get("Key", "")
            # Ceph encodes keys differently, and other services may ignore the request to encode them
            is_same = self._start + key in (listed, unquote(listed), unquote_plus(listed))
            if is_same and upload.get("UploadId"):
                started_ns = nanoseconds(upload.get("Initiated"))
                found.append(PendingUpload(upload["UploadId"], started_ns))
        return found

    def begun_keys(self, prefix: str) -> dict[str, int]:
        answer = self._client.call("list_multipart_uploads", prefix, MaxUploads=self.page_size)
        begun: dict[str, int] = {}
        for upload in answer.get("Uploads", ()):
            if self._is_below(upload.get("Key"), prefix):
                key = upload["Key"][len(self._start) :]
                begun[key] = max(begun.get(key, 0), nanoseconds(upload.get("Initiated")) or 0)
        return begun

    def parts(self, key: str, upload_id: str) -> list[UploadedPart]:
        """Returns the parts that an upload has."""
        found: dict[int, UploadedPart] = {}
        marker = 0
        while True:
            answer = self._client.call(
                "list_parts",
                self._folder + key,
                UploadId=upload_id,
                PartNumberMarker=marker,
                MaxParts=self.page_size,
            )
            for part in answer.get("Parts", ()):
                if part.keys() >= {"PartNumber", "Size", "ETag"}:
                    number = part["PartNumber"]
                    found[number] = UploadedPart(number, part["Size"], etag_text(part["ETag"]))
            last = max(found, default=0)
            if not answer.get("IsTruncated") or last == marker:
                return [found[number] for number in sorted(found)]
            marker = last

    def page(self, prefix: str, *, deep: bool = False, token: str | None = None) -> Page:
        """Returns one page of the objects whose keys begin with *prefix*."""
        parameters: dict[str, Any] = {} if deep else {"Delimiter": "/"}
        if token is not None and token.startswith(AFTER):
            parameters["StartAfter"] = self._start + token.removeprefix(AFTER)
        elif token is not None:
            parameters["ContinuationToken"] = token
        answer = self._client.call(
            "list_objects_v2", self._folder + prefix, MaxKeys=self.page_size, **parameters
        )
        objects = [
            ListedObject(
                found["Key"][len(self._start) :],
                found["Size"],
                etag_text(found.get("ETag", "")),
                nanoseconds(found.get("LastModified")) or 0,
            )
            for found in answer.get("Contents", ())
            if self._is_below(found.get("Key"), prefix) and "Size" in found
        ]
        prefixes = [
            found["Prefix"][len(self._start) :]
            for found in answer.get("CommonPrefixes", ())
            if self._is_below(found.get("Prefix"), prefix)
        ]
        if not answer.get("IsTruncated"):
            return Page(objects, prefixes, None)
        last_key = "".join(found.get("Key", "") for found in answer.get("Contents", ())[-1:])
        after_hidden = f"{AFTER}{HIDDEN}/{LAST_CHARACTER}"
        if not prefix and token != after_hidden and last_key.startswith(f"{self._start}{HIDDEN}/"):
            # The trash can have millions of objects, and this listing shows none of them.
            rest = self.page(prefix, deep=deep, token=after_hidden)
            return Page(objects + rest.objects, prefixes + rest.prefixes, rest.next_token)
        following = answer.get("NextContinuationToken")
        if answer.get(CLEANED) or "\ufffd" in (following or ""):
            # the token of Ceph and SeaweedFS is the last key, whose characters XML could not contain
            last = [found["Key"] for found in answer.get("Contents", ())]
            last += [found["Prefix"] + LAST_CHARACTER for found in answer.get("CommonPrefixes", ())]
            following = AFTER + max(last)[len(self._start) :] if last else None
        if following in (None, "", token):
            url = f"{self._client.url}{self._folder}{prefix}"
            raise StoreError(
                f"listing {url}: the answer is truncated, but has no token for the next page"
            )
        return Page(objects, prefixes, str(following))

    def _is_below(self, key: str | None, prefix: str) -> bool:
        if key is None or not key.startswith(self._start):
            return False
        rest = key[len(self._start) :]
        return bool(rest) and (bool(prefix) or not rest.startswith(HIDDEN + "/"))


def nanoseconds(moment: datetime | None) -> int | None:
    """Converts a time in an answer to ns since the epoch."""
    return None if moment is None else int(moment.timestamp()) * _NS + moment.microsecond * 1000
