"""Object store in an S3 bucket.

Invariants:
- A read returns all requested bytes of the requested version, also if the service ignores If-Match.
- Keys are relative to the prefix, which ends in "/". Objects outside it are never listed or changed.
- The store's own objects have the default storage class, except for the probes of `ckptfs doctor`.
- A versioned bucket keeps only the newest owner record.
"""

import contextlib
import logging
from contextlib import closing
from typing import Any

from fs.storage.base import (
    HIDDEN,
    OWNER_BYTES,
    OWNER_KEY,
    PROBES,
    Body,
    BodyReader,
    KeyTaken,
    Limits,
    Meta,
    ObjectChanged,
    ObjectInfo,
    ObjectMissing,
    Page,
    StoreError,
    StoreRefused,
    TransferDamaged,
    UploadMissing,
)
from fs.storage.nested_stores import prefixes_above
from fs.storage.object_metadata import foreign_metadata, is_symlink
from fs.storage.range_sink import RangeSink
from fs.storage.s3.boto3_client import S3Client, content_range, etag_text
from fs.storage.s3.conditions import COMPLETE, ConditionalRequests
from fs.storage.s3.copied_parts import PartCopier
from fs.storage.s3.listing import AFTER, S3Listing, nanoseconds
from fs.storage.s3.minio_versions import existing_prefixes, move_old_versions
from fs.storage.s3.options import COPY_PART_BYTES, MAX_COPY_BYTES, S3Options
from fs.storage.s3.symlink_markers import SymlinkMarkers
from fs.storage.s3.unmarked_symlinks import UnmarkedSymlinks

log = logging.getLogger("ckptfs.tier")

LIMITS = Limits(
    min_part_bytes=5 << 20,
    max_parts=10_000,
    max_copy_bytes=MAX_COPY_BYTES,
    max_key_bytes=1024,
    reads_per_block=4,  # one connection needs longer for 8 MiB than for its first byte
)
# a copy with new metadata loses these unless the request repeats them
_KEPT_HEADERS = """CacheControl ContentDisposition ContentEncoding ContentLanguage ContentType Expires
    WebsiteRedirectLocation StorageClass""".split()
_ENCRYPTION_HEADERS = ["ServerSideEncryption", "SSEKMSKeyId"]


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
        self._symlinks = SymlinkMarkers(self._client, self._headers(OWNER_KEY))
        self._conditions = ConditionalRequests(self._client)
        self._copier = PartCopier()
        self._owner_version = ""  # of the owner record that was last read or written
        self._unmarked = UnmarkedSymlinks(self.head)
        self._is_owner = self._is_versioned_minio = False

    def _headers(self, key: str) -> dict[str, Any]:
        """Returns the parameters of a request that creates an object."""
        headers = dict(self._extra)
        if key.startswith(HIDDEN + "/") and not key.startswith(PROBES):
            headers.pop("StorageClass", None)
        return headers

    def describe(self) -> str:
        return self.url("").rstrip("/")

    def url(self, key: str) -> str:
        return self._client.url + key

    def check(self) -> None:
        self._client.call("list_objects_v2", "", MaxKeys=1)

    def owners_above(self) -> dict[str, tuple[bytes, int]]:
        records = {}
        for prefix in ["", *prefixes_above(self._client.prefix)][:-1]:
            client = self._client.at(prefix)
            with contextlib.suppress(ObjectMissing, StoreRefused, TransferDamaged):
                data, answer = self._read(client, OWNER_KEY, OWNER_BYTES)
                records[client.url.rstrip("/")] = data, self._info(OWNER_KEY, answer).modified_ns
        return records

    # whole objects

    def put(self, key: str, body: Body | bytes, meta: Meta, expect: str | None = None) -> str:
        if is_symlink(meta):
            self._symlinks.add(key)
        if key == OWNER_KEY:
            meta = {**meta, **self._unmarked.owner_metadata()}
        request = self._headers(key) | {"Body": _request_body(body), "Metadata": dict(meta)}
        answer = self._conditions.send("put_object", key, expect, **request)
        if key == OWNER_KEY:
            self._drop_previous_owner(answer)
            if self._conditions.checks_absence is None:
                answer = self._conditions.probe(key, **request) or answer
                self._drop_previous_owner(answer)
            self._is_owner = True
        elif key.endswith("/") and self._is_versioned_minio:
            move_old_versions(self._client, key[:-1])
        return self._etag(key, answer)

    def _drop_previous_owner(self, answer: Any) -> None:
        """Deletes the version of the owner record that a PUT has replaced, if the bucket allows that."""
        previous = self._owner_version
        self._note_owner_version(answer)
        if previous and self._owner_version not in ("", previous):
            with contextlib.suppress(StoreError):
                self.delete_version(OWNER_KEY, previous)

    def _note_owner_version(self, answer: Any) -> None:
        self._owner_version = answer.get("VersionId", "")
        server = _header(answer, "server")
        self._is_versioned_minio = bool(self._owner_version) and server.startswith("MinIO")

    def version_of(self, key: str) -> str:
        """Returns the ID of an object's current version; "" if the bucket has no versions."""
        return str(self._client.call("head_object", key).get("VersionId", ""))

    def delete_version(self, key: str, version_id: str) -> None:
        self._client.call("delete_object", key, VersionId=version_id)

    def checks_conditions(self, *, awaits_cleanup: bool = True) -> bool:
        """Returns whether the service has conditional writes. See `ConditionalRequests.probe_puts`."""
        headers = self._headers(OWNER_KEY)
        return self._conditions.probe_puts(awaits_cleanup=awaits_cleanup, **headers)

    def next_hop(self) -> tuple[str, int] | None:
        return self._client.next_hop()

    def head(self, key: str) -> ObjectInfo:
        return self._info(key, self._client.call("head_object", key))

    def delete(self, key: str, expect: str | None = None) -> None:
        with contextlib.suppress(ObjectMissing):
            try:
                self._conditions.send("delete_object", key, expect)
            except KeyTaken:
                self.head(key)  # no error if it does not exist
                raise
        with contextlib.suppress(StoreRefused):  # a marker without a symlink is harmless
            self._symlinks.discard(key)
        if self._is_versioned_minio and not key.endswith("/") and self.page(key + "/").objects:
            move_old_versions(self._client, key)

    def read(self, key: str, max_bytes: int) -> tuple[bytes, ObjectInfo]:
        data, answer = self._read(self._client, key, max_bytes)
        if key == OWNER_KEY:
            self._note_owner_version(answer)
            self._unmarked.learn(self._info(key, answer))
        return data, self._info(key, answer)

    def _read(self, client: S3Client, key: str, max_bytes: int) -> tuple[bytes, Any]:
        answer = client.call("get_object", key)
        with closing(answer["Body"]):
            info = self._info(key, answer)
            if info.size > max_bytes:
                raise TransferDamaged(
                    f"reading {self.url(key)}: the object has {info.size} bytes, more than {max_bytes}"
                )
            data = bytearray(info.size)
            client.receive(key, answer["Body"], memoryview(data))
        return bytes(data), answer

    def read_into(self, key: str, offset: int, buffer: memoryview, etag: str | None) -> None:
        view = buffer.cast("B")
        if len(view):
            self.stream(key, offset, RangeSink(len(view), view), etag)

    def stream(self, key: str, offset: int, sink: RangeSink, etag: str | None) -> None:
        """Like `read_into`, but passes a range that is not empty to *sink*."""
        size_bytes = sink.size_bytes
        parameters: dict[str, Any] = {} if etag is None else {"IfMatch": f'"{etag}"'}
        wanted = f"bytes={offset}-{offset + size_bytes - 1}"
        answer = self._client.call("get_object", key, Range=wanted, **parameters)
        with closing(answer["Body"]):
            found = etag_text(answer.get("ETag", ""))
            if etag is not None and found != etag:
                raise ObjectChanged(
                    f"reading {self.url(key)}: the object was replaced: its ETag is {found or 'missing'}, not {etag}"
                )
            start, length = content_range(answer.get("ContentRange"), answer.get("ContentLength"))
            if (start, length) != (offset, size_bytes):
                raise TransferDamaged(
                    f"reading {self.url(key)}: requested {size_bytes} bytes from {offset},"
                    f" received {length} from {start}"
                )
            for view in sink.windows():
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
        return self._start_upload(key, self._headers(key) | {"Metadata": dict(meta)})

    def _start_upload(self, key: str, headers: dict[str, Any]) -> str:
        answer = self._client.call("create_multipart_upload", key, **headers)
        if not answer.get("UploadId"):
            raise StoreError(f"{self.url(key)}: the answer has no UploadId")
        return str(answer["UploadId"])

    def put_part(self, key: str, upload_id: str, number: int, body: Body | bytes) -> str:
        body = _request_body(body)
        answer = self._client.call(
            "upload_part", key, UploadId=upload_id, PartNumber=number, Body=body
        )
        return self._etag(key, answer)

    def complete(
        self, key: str, upload_id: str, parts: list[tuple[int, str]], expect: str | None = None
    ) -> str:
        listed = [{"PartNumber": number, "ETag": f'"{etag}"'} for number, etag in parts]
        try:
            answer = self._conditions.send(
                COMPLETE, key, expect, UploadId=upload_id, MultipartUpload={"Parts": listed}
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

    def copy(
        self, source: str, key: str, meta: Meta, etag: str | None, expect: str | None = None
    ) -> str:
        info, headers, has_tags = self._describe_copy(source, key, meta, etag)
        if is_symlink(meta):
            self._symlinks.add(key)
        try:
            if info.size > (MAX_COPY_BYTES if has_tags else self.limits.max_copy_bytes):
                return self._copy_in_parts(info, key, headers, expect)
            return self._copy_whole(info, key, headers, expect)
        except (ObjectChanged, ObjectMissing) as error:
            if isinstance(error, KeyTaken) or self.head(source).etag != info.etag:
                raise
            # SeaweedFS compares another ETag than it shows for objects that were uploaded in parts
            raise StoreRefused(f"{error}, although the source has not changed") from error

    def start_copy(self, source: str, key: str, meta: Meta, etag: str) -> str:
        info, headers, has_tags = self._describe_copy(source, key, meta, etag)
        return "" if has_tags and info.size <= MAX_COPY_BYTES else self._start_upload(key, headers)

    def copy_part(
        self, key: str, upload_id: str, number: int, source: str, etag: str, span: range | None
    ) -> str:
        answer = self._client.call(
            "upload_part_copy",
            key,
            UploadId=upload_id,
            PartNumber=number,
            **self._source(source, etag, span),
        )
        return self._etag(key, answer.get("CopyPartResult", {}))

    def _describe_copy(
        self, source: str, key: str, meta: Meta, etag: str | None
    ) -> tuple[ObjectInfo, dict[str, Any], bool]:
        """Returns the source, the parameters of the request that creates its copy, and whether it has tags."""
        answer = self._client.call("head_object", source)
        info = self._info(source, answer)
        if etag is not None and info.etag != etag:
            raise ObjectChanged(
                f"copying {self.url(source)}: the object was replaced: its ETag is {info.etag}, not {etag}"
            )
        headers = self._headers(key)
        kept = _KEPT_HEADERS + ([] if "ServerSideEncryption" in headers else _ENCRYPTION_HEADERS)
        headers = {name: answer[name] for name in kept if answer.get(name)} | headers
        headers["Metadata"] = {**foreign_metadata(info.meta), **meta}
        # Only a whole copy keeps the tags, on which lifecycle rules can depend.
        return info, headers, _header(answer, "x-amz-tagging-count") not in ("", "0")

    def _copy_whole(
        self, info: ObjectInfo, key: str, headers: dict[str, Any], expect: str | None
    ) -> str:
        if (key, expect) == (info.key, info.etag):
            expect = None  # the condition on the source says the same
        source = self._source(info.key, info.etag)
        answer = self._conditions.send(
            "copy_object", key, expect, **source, MetadataDirective="REPLACE", **headers
        )
        return self._etag(key, answer.get("CopyObjectResult", {}))

    def _source(self, key: str, etag: str, span: range | None = None) -> dict[str, Any]:
        location = {"Bucket": self._client.bucket, "Key": self._client.prefix + key}
        part = {"CopySourceRange": f"bytes={span[0]}-{span[-1]}"} if span else {}
        return {"CopySource": location, "CopySourceIfMatch": f'"{etag}"', **part}

    def _copy_in_parts(
        self, info: ObjectInfo, key: str, headers: dict[str, Any], expect: str | None
    ) -> str:
        self._conditions.require(key, expect)
        part_bytes = max(self.copy_part_bytes, -(-info.size // self.limits.max_parts))
        upload_id = self._start_upload(key, headers)

        def copy_part(number: int) -> str:
            span = range((number - 1) * part_bytes, min(number * part_bytes, info.size))
            is_whole = info.size <= part_bytes  # AWS refuses ranges of small objects
            return self.copy_part(
                key, upload_id, number, info.key, info.etag, None if is_whole else span
            )

        try:
            parts = self._copier.run(copy_part, -(-info.size // part_bytes))
            return self.complete(key, upload_id, parts, expect)
        except BaseException as failure:
            try:
                self.abort(key, upload_id)
            except StoreError as error:
                log.warning("%s; the parts stay in the bucket until that upload is aborted", error)
            if isinstance(failure, UploadMissing):  # a retry begins another upload
                raise StoreError(str(failure)) from failure
            raise

    def list(
        self, prefix: str, *, deep: bool = False, token: str | None = None, after: str = ""
    ) -> Page:
        if token is None and after:
            token = AFTER + after
        page = self.page(prefix, deep=deep, token=token)
        if not (deep or self._is_owner):
            self._symlinks.refresh(page.objects)
        objects, prefixes = self._symlinks.mark(page.objects), page.prefixes
        if not deep:  # the users of deep listings read all metadata, or none
            objects = self._unmarked.mark(objects, prefixes)
        if self._is_versioned_minio:
            prefixes = existing_prefixes(self, prefix, prefixes)
        return Page(objects, prefixes, page.next_token)


def _header(answer: Any, name: str) -> str:
    return str(answer.get("ResponseMetadata", {}).get("HTTPHeaders", {}).get(name, ""))


def _request_body(body: Body | bytes) -> BodyReader | bytes:
    reader = BodyReader(body)
    return reader if len(reader) else b""
