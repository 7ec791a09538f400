"""Tries each kind of request that a mount sends to its object store.

Invariant: it changes only its own objects below `.ckptfs-tier/probes/`, and nothing for a read-only mount.
"""

import secrets
import time
from collections.abc import Callable
from typing import Any

from fs.errors import CkptfsError
from fs.storage.aliases import AliasedStore
from fs.storage.base import PROBES, ObjectStore, StoreError, StoreRefused
from fs.storage.options import S3Options, open_store
from fs.storage.s3.store import S3Store
from mount.config.settings import Settings
from mount.doctor.findings import DoctorFinding, fail, ok, warn

NAME = "object store"
DATA = b"written by ckptfs doctor\n"
TIMEOUT_S = 10.0
RETRIES, RETRY_S = 2, 0.5
_UPLOADED_AGAIN = "renamed files are uploaded again"
_PARTS_STAY = "parts of interrupted uploads stay in the bucket"


def _with_retries[T](request: Callable[[], T]) -> T:
    for _ in range(RETRIES):
        try:
            return request()
        except StoreRefused:
            raise
        except StoreError:
            time.sleep(RETRY_S)
    return request()


class StoreTrial:
    """Sends requests to *store*, and collects a finding for each that it refuses."""

    def __init__(self, store: ObjectStore) -> None:
        self._store = store
        self._key = PROBES + secrets.token_hex(8)
        self.accepted: list[str] = []
        self.findings: list[DoctorFinding] = []

    def _try[T](
        self, action: str, permission: str, request: Callable[[], T], effect: str = ""
    ) -> T | None:
        """Returns the result of a request, or None. *effect*: of a refusal, if a mount works nevertheless."""
        try:
            result = _with_retries(request)
        except StoreRefused as error:
            text = str(error)
            advice = "correct the store or its settings"
            if "kms" in text.rpartition(self._store.describe())[2].lower():
                advice = "allow kms:GenerateDataKey and kms:Decrypt on the key"
            elif "AccessDenied" in text:
                advice = f"allow {permission}"
            if effect:
                self.findings.append(
                    warn(NAME, f"cannot {action}: {text}", f"{advice}; until then, {effect}")
                )
            else:
                self.findings.append(fail(NAME, f"cannot {action}: {text}", advice))
            return None
        self.accepted.append(action)
        return result

    def run(self, *, read_only: bool) -> None:
        """Raises StoreError if the store does not answer."""
        store, key = self._store, self._key
        page = self._try("list", "s3:ListBucket", lambda: store.list("", deep=True))
        if page is None:
            return  # other requests fail as well without it
        if read_only:
            files = [listed.key for listed in page.objects if listed.size]
            if files:
                self._read(files[0])
            return
        if self._try("upload", "s3:PutObject", lambda: store.put(key, DATA, {})) is None:
            return
        try:
            self._read(key)
            self._upload_in_parts()
            self._try(
                "copy",
                "s3:GetObject and s3:PutObject",
                lambda: store.copy(key, key + "-copy", {}, None),
                _UPLOADED_AGAIN,
            )
            if isinstance(store, S3Store):
                self._try_s3(store)
        finally:
            self._try("delete", "s3:DeleteObject", self._delete, "deleted files stay in the store")

    def _read(self, key: str) -> None:
        buffer = memoryview(bytearray(1))
        self._try("read", "s3:GetObject", lambda: self._store.read_into(key, 0, buffer, None))

    def _delete(self) -> None:
        for key in (self._key, self._key + "-copy"):
            self._store.delete(key)

    def _upload_in_parts(self) -> None:
        store, key = self._store, self._key
        upload_id = self._try(
            "start an upload", "s3:PutObject", lambda: store.start(key, {}, len(DATA))
        )
        if upload_id is None:
            return
        etag = self._try(
            "upload a part", "s3:PutObject", lambda: store.put_part(key, upload_id, 1, DATA)
        )
        self._try(
            "list uploads", "s3:ListBucketMultipartUploads", lambda: store.uploads(key), _PARTS_STAY
        )
        self._try(
            "list parts",
            "s3:ListMultipartUploadParts",
            lambda: store.parts(key, upload_id),
            "resumed uploads cannot check their parts",
        )
        is_complete = etag and self._try(
            "complete an upload",
            "s3:PutObject",
            lambda: store.complete(key, upload_id, [(1, etag)]),
        )
        unused_id = store.start(key, {}, len(DATA)) if is_complete else upload_id
        self._try(
            "abort an upload",
            "s3:AbortMultipartUpload",
            lambda: store.abort(key, unused_id),
            _PARTS_STAY,
        )

    def _try_s3(self, store: S3Store) -> None:
        key = self._key
        store.limits = store.limits._replace(max_copy_bytes=0)
        self._try(
            "copy in parts",
            "s3:GetObject and s3:PutObject",
            lambda: store.copy(key, key + "-copy", {}, None),
            f"large {_UPLOADED_AGAIN}",
        )
        if not store.checks_conditions():
            advice = "start one mount at a time, without --cluster auto; let no other program write below the prefix"
            self.findings.append(
                warn(NAME, f"{store.describe()} has no conditional writes", advice)
            )
        if "read" in self.accepted and (version_id := store.version_of(key)):
            effect = "the bucket gains 2,880 versions of the owner record a day; a lifecycle rule can expire them"
            self._try(
                "delete a version",
                "s3:DeleteObjectVersion",
                lambda: store.delete_version(key, version_id),
                effect,
            )


def check_store(settings: Settings) -> list[DoctorFinding]:
    """Checks the object store of *settings* with the credentials of this process."""
    findings: list[DoctorFinding] = []
    options: dict[str, Any] = settings.s3 | {"read_timeout_s": TIMEOUT_S}
    try:
        store = open_store(settings.durable, S3Options(**options))
        trial = StoreTrial(store.bucket if isinstance(store, AliasedStore) else store)
        findings = trial.findings
        trial.run(read_only=settings.read_only)
    except CkptfsError as error:
        return [
            *findings,
            fail(NAME, str(error), "check the URL, the endpoint, the credentials and the network"),
        ]
    return findings or [ok(NAME, f"{store.describe()}: can {', '.join(trial.accepted)}")]
