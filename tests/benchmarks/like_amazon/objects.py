"""The objects of a bucket in RAM, and the S3 operations on them. It checks no signature or checksum, and takes no time.

Contents are lists of views, so that a copy or a completed upload costs no CPU time. ETags are random, as under SSE-KMS.
"""

import bisect
import re
import secrets
import time
from email.utils import formatdate
from typing import NamedTuple
from urllib.parse import quote, unquote

from tests.support.services.s3_requests import Request

Contents = list[memoryview]
NOT_IMPLEMENTED = 501


class Refusal(Exception):
    """Its arguments are the HTTP status and the error code of S3."""


class Answer(NamedTuple):
    status: int
    headers: dict[str, str]
    contents: Contents


class Blob(NamedTuple):
    """An object, or a part of an upload."""

    contents: Contents
    metadata: dict[str, str]
    etag: str
    written_s: float


class OpenUpload(NamedTuple):
    key: str
    metadata: dict[str, str]
    began_s: float
    parts: dict[int, Blob]


def size_of(contents: Contents) -> int:
    return sum(map(len, contents))


def xml(name: str, *children: str, **fields: object) -> str:
    inside = "".join(f"<{field}>{value}</{field}>" for field, value in fields.items())
    return f"<{name}>{inside}{''.join(children)}</{name}>"


def xml_answer(text: str, status: int = 200) -> Answer:
    return Answer(status, {}, [memoryview(text.encode())])


def _slice(contents: Contents, first: int, end: int) -> Contents:
    views = []
    for view in contents:
        if first < len(view) and end > 0:
            views.append(view[max(0, first) : end])
        first, end = first - len(view), end - len(view)
    return views


def _date(time_s: float) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%S.000Z", time.gmtime(time_s))


def _metadata_of(request: Request) -> dict[str, str]:
    return {name: text for name, text in request.headers.items() if name.startswith("x-amz-meta-")}


def _new_blob(contents: Contents, metadata: dict[str, str]) -> Blob:
    return Blob(contents, metadata, f'"{secrets.token_hex(16)}"', time.time())


def _require_etag(blob: Blob, etag: str | None) -> None:
    if etag and etag.strip('"') != blob.etag.strip('"'):
        raise Refusal(412, "PreconditionFailed")


class Objects:
    """Has a method for each operation, with boto3's name. They raise Refusal, and are not thread-safe."""

    def __init__(self, blobs: dict[str, Blob]) -> None:
        self.blobs = blobs  # by key
        self._uploads: dict[str, OpenUpload] = {}

    def execute(self, request: Request, contents: Contents) -> Answer:
        """*contents*: the body of the request, or the source of a copy."""
        if not hasattr(self, request.operation):
            raise Refusal(NOT_IMPLEMENTED, "NotImplemented")
        return getattr(self, request.operation)(request, contents)

    def fill(self, keys: list[str]) -> None:
        self.blobs |= dict.fromkeys(keys, _new_blob([memoryview(bytes(5000))], {}))

    def source_of_copy(self, request: Request) -> Contents:
        path = unquote(request.headers["x-amz-copy-source"])
        blob = self._existing(path.lstrip("/").partition("/")[2])
        _require_etag(blob, request.headers.get("x-amz-copy-source-if-match"))
        if span := re.findall(r"\d+", request.headers.get("x-amz-copy-source-range", "")):
            return _slice(blob.contents, int(span[0]), int(span[1]) + 1)
        return blob.contents

    def _existing(self, key: str) -> Blob:
        if key not in self.blobs:
            raise Refusal(404, "NoSuchKey")
        return self.blobs[key]

    def _check_conditions(self, request: Request) -> None:
        if "if-none-match" in request.headers and request.key in self.blobs:
            raise Refusal(412, "PreconditionFailed")
        if etag := request.headers.get("if-match"):
            _require_etag(self._existing(request.key), etag)

    def _write(self, request: Request, contents: Contents, metadata: dict[str, str]) -> str:
        self._check_conditions(request)
        blob = self.blobs[request.key] = _new_blob(contents, metadata)
        return blob.etag

    def _upload_of(self, request: Request) -> OpenUpload:
        if request.query["uploadId"] not in self._uploads:
            raise Refusal(404, "NoSuchUpload")
        return self._uploads[request.query["uploadId"]]

    def head_bucket(self, request: Request, _: Contents) -> Answer:
        return Answer(200, {}, [])

    def put_object(self, request: Request, contents: Contents) -> Answer:
        return Answer(200, {"ETag": self._write(request, contents, _metadata_of(request))}, [])

    def copy_object(self, request: Request, contents: Contents) -> Answer:
        etag = self._write(request, contents, _metadata_of(request))
        return xml_answer(xml("CopyObjectResult", ETag=etag, LastModified=_date(time.time())))

    def delete_object(self, request: Request, _: Contents) -> Answer:
        self._check_conditions(request)
        self.blobs.pop(request.key, None)
        return Answer(204, {}, [])

    def get_object(self, request: Request, _: Contents) -> Answer:
        blob = self._existing(request.key)
        self._check_conditions(request)
        modified = formatdate(blob.written_s, usegmt=True)
        headers = blob.metadata | {"ETag": blob.etag, "Last-Modified": modified}
        if not (span := re.match(r"bytes=(\d+)-(\d*)", request.headers.get("range", ""))):
            return Answer(200, headers, blob.contents)
        size = size_of(blob.contents)
        first, last = int(span[1]), min(int(span[2] or size), size - 1)
        if first > last:
            raise Refusal(416, "InvalidRange")
        headers["Content-Range"] = f"bytes {first}-{last}/{size}"
        return Answer(206, headers, _slice(blob.contents, first, last + 1))

    head_object = get_object  # the server leaves out the body

    def list_objects_v2(self, request: Request, _: Contents) -> Answer:
        query, entries = request.query, {}
        prefix, after = query.get("prefix", ""), query.get("start-after", "")
        if token := query.get("continuation-token"):
            after = bytes.fromhex(token).decode()
        limit = int(query.get("max-keys", 1000))
        keys, at = sorted(key for key in self.blobs if key.startswith(prefix)), 0
        while at < len(keys) and len(entries) <= limit:
            blob = self.blobs[key := keys[at]]
            name, slash, _ = key.removeprefix(prefix).partition("/")
            at += 1
            if slash and query.get("delimiter"):
                folder = f"{prefix}{name}/"
                at = bisect.bisect(keys, folder + "\U0010ffff")
                if folder > after:
                    entries[folder] = xml("CommonPrefixes", Prefix=quote(folder))
            elif key > after:
                size, date = size_of(blob.contents), _date(blob.written_s)
                entries[key] = xml(
                    "Contents", Key=quote(key), Size=size, ETag=blob.etag, LastModified=date
                )
        page = list(entries)[:limit]
        fields = {"EncodingType": "url", "IsTruncated": "false"}
        if len(page) < len(entries):
            fields |= {"IsTruncated": "true", "NextContinuationToken": page[-1].encode().hex()}
        return xml_answer(xml("ListBucketResult", *map(entries.get, page), **fields))

    def create_multipart_upload(self, request: Request, _: Contents) -> Answer:
        upload_id = secrets.token_hex(32)
        self._uploads[upload_id] = OpenUpload(request.key, _metadata_of(request), time.time(), {})
        return xml_answer(xml("InitiateMultipartUploadResult", UploadId=upload_id))

    def upload_part(self, request: Request, contents: Contents) -> Answer:
        part = _new_blob(contents, {})
        self._upload_of(request).parts[int(request.query["partNumber"])] = part
        return Answer(200, {"ETag": part.etag}, [])

    def upload_part_copy(self, request: Request, contents: Contents) -> Answer:
        etag = self.upload_part(request, contents).headers["ETag"]
        return xml_answer(xml("CopyPartResult", ETag=etag))

    def list_parts(self, request: Request, _: Contents) -> Answer:
        parts = [
            xml("Part", PartNumber=number, ETag=part.etag, Size=size_of(part.contents))
            for number, part in sorted(self._upload_of(request).parts.items())
            if number > int(request.query.get("part-number-marker", 0))
        ]
        return xml_answer(xml("ListPartsResult", *parts, IsTruncated="false"))

    def list_multipart_uploads(self, request: Request, _: Contents) -> Answer:
        uploads = [
            xml("Upload", Key=quote(upload.key), UploadId=name, Initiated=_date(upload.began_s))
            for name, upload in self._uploads.items()
            if upload.key.startswith(request.query.get("prefix", ""))
        ]
        return xml_answer(xml("ListMultipartUploadsResult", *uploads, IsTruncated="false"))

    def abort_multipart_upload(self, request: Request, _: Contents) -> Answer:
        self._upload_of(request)
        del self._uploads[request.query["uploadId"]]
        return Answer(204, {}, [])

    def complete_multipart_upload(self, request: Request, contents: Contents) -> Answer:
        upload = self._upload_of(request)
        numbers = map(int, re.findall(rb"<PartNumber>(\d+)", b"".join(contents)))
        whole = [view for number in numbers for view in upload.parts[number].contents]
        etag = self._write(request, whole, upload.metadata)
        del self._uploads[request.query["uploadId"]]
        return xml_answer(xml("CompleteMultipartUploadResult", ETag=etag))
