"""Object store in an S3 bucket.

Invariants:
- A read returns all requested bytes of the requested version, also if the service ignores If-Match.
- Keys are relative to the prefix, which ends in "/". Objects outside it are never listed or changed.
"""

from __future__ import annotations

import contextlib
import logging
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any

from fs.storage.base import (
    Body,
    BodyReader,
    Limits,
    Meta,
    ObjectChanged,
    ObjectInfo,
    ObjectMissing,
    Page,
    StoreError,
    TransferDamaged,
    UploadMissing,
)
from fs.storage.object_metadata import is_symlink
from fs.storage.options import MAX_COPY_BYTES, S3Options
from fs.storage.s3.boto3_client import S3Client, content_range, etag_text
from fs.storage.s3.listing import AFTER, S3Listing, nanoseconds
from fs.storage.s3.symlink_markers import SymlinkMarkers

log = logging.getLogger("ckptfs.tier")

LIMITS = Limits(
    min_part_bytes=5 << 20,
    max_parts=10_000,
    max_copy_bytes=MAX_COPY_BYTES,
    max_key_bytes=1024,
)
COPY_PART_BYTES = 512 << 20
COPY_THREADS = 8


class S3Store(S3Listing):
    """An `ObjectStore` below a prefix of a bucket.

    Raises StoreRefused for invalid boto3 settings, such as a profile that does not exist.
    """

    def __init__(self, bucket: str, prefix: str, options: S3Options) -> None:
        prefix = prefix.strip("/") + "/" if prefix.strip("/") else ""
        super().__init__(S3Client(bucket, prefix, options))
        self.limits = LIMITS._replace(
            max_key_bytes=LIMITS.max_key_bytes - len(prefix.encode()),
            max_copy_bytes=options.max_copy_bytes,
        )
        self.copy_part_bytes = min(COPY_PART_BYTES, options.max_copy_bytes)
        extra = {
            "ServerSideEncryption": options.sse,
            "SSEKMSKeyId": options.sse_kms_key_id,
            "StorageClass": options.storage_class,
        }
        self._extra = {name: value for name, value in extra.items() if value}
        self._symlinks = SymlinkMarkers(self._client, self._extra)

    def describe(self) -> str:
        return self.url("").rstrip("/")

    def url(self, key: str) -> str:
        return self._client.url + key

    def check(self) -> None:
        self._client.call("list_objects_v2", "", MaxKeys=1)

    # whole objects

    def put(self, key: str, body: Body | bytes, meta: Meta) -> str:
        if is_symlink(meta):
            self._symlinks.add(key)
        body = _request_body(body)
        answer = self._client.call("put_object", key, Body=body, Metadata=dict(meta), **self._extra)
        return self._etag(key, answer)

    def head(self, key: str) -> ObjectInfo:
        return self._info(key, self._client.call("head_object", key))

    def delete(self, key: str) -> None:
        with contextlib.suppress(ObjectMissing):
            self._client.call("delete_object", key)
        self._symlinks.discard(key)

    def read(self, key: str, max_bytes: int) -> tuple[bytes, ObjectInfo]:
        answer = self._client.call("get_object", key)
        with closing(answer["Body"]):
            info = self._info(key, answer)
            if info.size > max_bytes:
                raise TransferDamaged(
                    f"reading {self.url(key)}: the object has {info.size} bytes, more than {max_bytes}"
                )
            data = bytearray(info.size)
            self._client.receive(key, answer["Body"], memoryview(data))
        return bytes(data), info

    def read_into(self, key: str, offset: int, buffer: memoryview, etag: str | None) -> None:
        view = buffer.cast("B")
        if not len(view):
            return
        parameters = {} if etag is None else {"IfMatch": f'"{etag}"'}
        wanted = f"bytes={offset}-{offset + len(view) - 1}"
        answer = self._client.call("get_object", key, Range=wanted, **parameters)
        with closing(answer["Body"]):
            found = etag_text(answer.get("ETag", ""))
            if etag is not None and found != etag:
                raise ObjectChanged(
                    f"reading {self.url(key)}: the object was replaced: its ETag is {found or 'missing'}, not {etag}"
                )
            start, length = content_range(answer.get("ContentRange"), answer.get("ContentLength"))
            if (start, length) != (offset, len(view)):
                raise TransferDamaged(
                    f"reading {self.url(key)}: requested {len(view)} bytes from {offset},"
                    f" received {length} from {start}"
                )
            self._client.receive(key, answer["Body"], view)

    def _etag(self, key: str, answer: Any) -> str:
        etag = etag_text(answer.get("ETag", ""))
        if not etag:
            raise StoreError(f"{self.url(key)}: the answer has no ETag")
        return etag

    def _info(self, key: str, answer: Any) -> ObjectInfo:
        if "ContentLength" not in answer:
            raise StoreError(f"{self.url(key)}: the answer has no length")
        return ObjectInfo(
            key=key,
            size=answer["ContentLength"],
            etag=etag_text(answer.get("ETag", "")),
            modified_ns=nanoseconds(answer.get("LastModified")) or 0,
            meta=dict(answer.get("Metadata", {})),
        )

    # multipart uploads

    def start(self, key: str, meta: Meta, part_bytes: int) -> str:
        answer = self._client.call(
            "create_multipart_upload", key, Metadata=dict(meta), **self._extra
        )
        if not answer.get("UploadId"):
            raise StoreError(f"{self.url(key)}: the answer has no UploadId")
        return str(answer["UploadId"])

    def put_part(self, key: str, upload_id: str, number: int, body: Body | bytes) -> str:
        body = _request_body(body)
        answer = self._client.call(
            "upload_part", key, UploadId=upload_id, PartNumber=number, Body=body
        )
        return self._etag(key, answer)

    def complete(self, key: str, upload_id: str, parts: list[tuple[int, str]]) -> str:
        listed = [{"PartNumber": number, "ETag": f'"{etag}"'} for number, etag in parts]
        try:
            answer = self._client.call(
                "complete_multipart_upload",
                key,
                UploadId=upload_id,
                MultipartUpload={"Parts": listed},
            )
        except StoreError as error:
            if type(error) is StoreError:
                # Ceph always answers 500 if the upload does not exist, for example after a lost answer to this call.
                # Listing the parts raises UploadMissing then.
                self.parts(key, upload_id)
            raise
        # Ceph 16 returns an empty ETag
        return etag_text(answer.get("ETag", "")) or self.head(key).etag

    def abort(self, key: str, upload_id: str) -> None:
        with contextlib.suppress(UploadMissing):
            self._client.call("abort_multipart_upload", key, UploadId=upload_id)

    # copies

    def copy(self, source: str, key: str, meta: Meta, etag: str | None) -> str:
        info = self.head(source)
        if etag is not None and info.etag != etag:
            raise ObjectChanged(
                f"copying {self.url(source)}: the object was replaced: its ETag is {info.etag}, not {etag}"
            )
        if info.size > self.limits.max_copy_bytes:
            return self._copy_in_parts(info, key, meta)
        if is_symlink(meta):
            self._symlinks.add(key)
        answer = self._client.call(
            "copy_object",
            key,
            **self._source(info),
            MetadataDirective="REPLACE",
            Metadata=dict(meta),
            **self._extra,
        )
        return self._etag(key, answer.get("CopyObjectResult", {}))

    def _source(self, info: ObjectInfo) -> dict[str, Any]:
        location = {"Bucket": self._client.bucket, "Key": self._client.prefix + info.key}
        return {"CopySource": location, "CopySourceIfMatch": f'"{info.etag}"'}

    def _copy_in_parts(self, info: ObjectInfo, key: str, meta: Meta) -> str:
        part_bytes = max(self.copy_part_bytes, -(-info.size // self.limits.max_parts))
        upload_id = self.start(key, meta, part_bytes)

        def copy_part(number: int) -> tuple[int, str]:
            first = (number - 1) * part_bytes
            answer = self._client.call(
                "upload_part_copy",
                key,
                UploadId=upload_id,
                PartNumber=number,
                CopySourceRange=f"bytes={first}-{min(first + part_bytes, info.size) - 1}",
                **self._source(info),
            )
            return number, self._etag(key, answer.get("CopyPartResult", {}))

        numbers = range(1, -(-info.size // part_bytes) + 1)
        with ThreadPoolExecutor(COPY_THREADS, thread_name_prefix="ckptfs-copy") as pool:
            try:
                return self.complete(key, upload_id, list(pool.map(copy_part, numbers)))
            except BaseException:
                pool.shutdown(cancel_futures=True)
                try:
                    self.abort(key, upload_id)
                except StoreError as error:
                    log.warning(
                        "%s; the parts stay in the bucket until that upload is aborted", error
                    )
                raise

    def list(
        self, prefix: str, *, deep: bool = False, token: str | None = None, after: str = ""
    ) -> Page:
        if token is None and after:
            token = AFTER + after
        page = self.page(prefix, deep=deep, token=token)
        return page._replace(objects=self._symlinks.mark(page.objects))


def _request_body(body: Body | bytes) -> BodyReader | bytes:
    reader = BodyReader(body)
    return reader if len(reader) else b""
