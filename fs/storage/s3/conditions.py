"""Sends requests that change an object only if its key has the expected ETag.

Invariants:
- Services differ: they check a condition, ignore it, refuse it, or want the ETag without quotes (Ceph). So a HEAD
  request compares the ETag first. The condition closes the gap between the two requests where the service checks it.
- The HEAD request is left out only for new objects, after the service has shown that it checks If-None-Match
  for that operation. Ceph 16 checks it for a PUT, but not when it completes a multipart upload.
- A weaker form of a condition is remembered only after a request has succeeded with it.
- A completion that fails although its condition holds is void (fs.storage.base), and is not repeated without the
  condition. Only a service that does this to `MAX_VOID` uploads in a row is taken to check conditions wrongly.
"""

import contextlib
from typing import Any

from fs.storage.base import (
    ABSENT,
    ObjectChanged,
    ObjectMissing,
    RequestUnsupported,
    StoreError,
    StoreRefused,
    UploadMissing,
    require_etag,
)
from fs.storage.s3.boto3_client import S3Client, etag_text

COMPLETE = "complete_multipart_upload"
MAX_VOID = 3


class ConditionalRequests:
    """The requests of *client* that change objects."""

    def __init__(self, client: S3Client) -> None:
        self._client = client
        self._forms: dict[tuple[str, bool], int] = {}  # (operation, creates) -> first form to try
        self._void_in_a_row = 0
        self.checks_absence: bool | None = None  # None: not tried yet
        self.checks_completions = False

    def require(self, key: str, expect: str | None) -> None:
        """Raises KeyTaken unless the key has the expected ETag."""
        if expect is None:
            return
        try:
            answer = self._client.call("head_object", key, expects_missing=expect == ABSENT)
            etag = etag_text(answer.get("ETag", "")) or "missing"
        except ObjectMissing:
            etag = ABSENT
        require_etag(self._client.url + key, etag, expect)

    def send(self, operation: str, key: str, expect: str | None, **parameters: Any) -> Any:
        """Sends one request and returns its answer. Raises KeyTaken, UploadMissing."""
        if expect is None:
            return self._client.call(operation, key, **parameters)
        kind = operation, expect == ABSENT
        first = self._forms.get(kind, 0)
        checks = {"put_object": self.checks_absence, COMPLETE: self.checks_completions}
        if expect != ABSENT or first or not checks.get(operation):
            self.require(key, expect)
        forms: list[dict[str, Any]] = [{"IfMatch": f'"{expect}"'}, {"IfMatch": expect}, {}]
        if expect == ABSENT:
            forms = [{"IfNoneMatch": "*"}, {}]
        for number, form in enumerate(forms[first:], first):
            try:
                answer = self._client.call(operation, key, **(parameters | form))
            except (ObjectChanged, ObjectMissing, RequestUnsupported) as error:
                if not form:
                    raise
                self.require(key, expect)
                is_last = operation == COMPLETE and not forms[number + 1]
                if is_last and isinstance(error, ObjectChanged):
                    self._void_in_a_row += 1
                    if self._void_in_a_row <= MAX_VOID:
                        raise UploadMissing(
                            f"{error}; the key changed during the upload"
                        ) from error
            else:
                self._forms[kind] = number
                if operation == COMPLETE and form:
                    self._void_in_a_row = 0
                break
        return answer

    def probe(self, key: str, **parameters: Any) -> Any:
        """Repeats a PUT with If-None-Match, to see whether the service checks it. Returns the answer if it does not."""
        with contextlib.suppress(StoreError):
            try:
                answer = self._client.call("put_object", key, IfNoneMatch="*", **parameters)
            except (ObjectChanged, StoreRefused) as error:
                self.checks_absence = isinstance(error, ObjectChanged)
            else:
                self.checks_absence = False
                return answer
        return None

    def probe_completion(self, key: str, **parameters: Any) -> None:
        """Completes an upload over an existing object, to see whether the service refuses that. Raises StoreError."""
        try:
            self._client.call(COMPLETE, key, IfNoneMatch="*", **parameters)
        except ObjectChanged:
            self.checks_completions = True
