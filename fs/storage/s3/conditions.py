"""Sends requests that change an object only if its key has the expected ETag.

Invariants:
- Services differ: they check a condition, ignore it, refuse it, or want the ETag without quotes (Ceph). So a HEAD
  request compares the ETag first. The condition closes the gap between the two requests where the service checks it.
- Only a PUT goes without the HEAD request, after the service has shown that it checks that condition. Ceph 16 checks
  If-None-Match for a PUT, but not when it completes a multipart upload.
- A weaker form of a condition is remembered only after a request has succeeded with it.
- A completion that fails although its condition holds is void (fs.storage.base), and is not repeated without the
  condition. Only a service that does this to `MAX_VOID` uploads in a row is taken to check conditions wrongly.
"""

import contextlib
import secrets
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, wait
from functools import partial
from typing import Any

from fs.storage.base import (
    ABSENT,
    PROBES,
    ObjectChanged,
    ObjectMissing,
    RequestUnsupported,
    StoreError,
    StoreRefused,
    UploadMissing,
    is_silence,
    require_etag,
)
from fs.storage.s3.boto3_client import S3Client, etag_text

COMPLETE = "complete_multipart_upload"
MAX_VOID = 3
PROBE_S, RETRY_S = 10.0, 0.2


class ConditionalRequests:
    """The requests of *client* that change objects."""

    def __init__(self, client: S3Client) -> None:
        self._client = client
        self._forms: dict[tuple[str, bool], int] = {}  # (operation, creates) -> first form to try
        self._void_in_a_row = 0
        self.checks_absence: bool | None = None  # None: not tried yet
        self._checks_puts: bool | None = None  # for both conditions; None: not tried yet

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
        is_proven = self._checks_puts or (expect == ABSENT and not first and self.checks_absence)
        if operation != "put_object" or not is_proven:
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

    def probe_puts(self, *, awaits_cleanup: bool, **parameters: Any) -> bool:
        """Returns whether the service checks both If-None-Match and If-Match in a PUT. Raises StoreError.

        Each trial has an object of its own, so trials run in parallel, also beside those of other nodes.
        *awaits_cleanup*: otherwise a positive result returns while these objects are still being deleted.
        """
        if self._checks_puts is not None:
            return self._checks_puts
        keys: list[str] = []

        def overwrite(key: str, header: str, value: str) -> str:
            put: Any = partial(self._client.call, "put_object", key, Body=b"", **parameters)
            etag = etag_text(put().get("ETag", ""))
            try:
                put(**{header: value.format(etag=etag)})
            except (ObjectChanged, StoreRefused) as error:
                return "failed" if isinstance(error, ObjectChanged) else "unsupported"
            return "written"

        def start_trial(header: str, value: str) -> Future[str]:
            keys.append(key := PROBES + secrets.token_hex(8))
            return _start(partial(overwrite, key, header, value))

        taken = start_trial("IfNoneMatch", "*")
        for quote in '"', "":  # the first two forms of `send`
            current = start_trial("IfMatch", f"{quote}{{etag}}{quote}")
            outdated = start_trial("IfMatch", f"{quote}{'0' * 32}{quote}")
            wait([taken, current, outdated])
            if current.exception() or current.result() == "written":
                break
        # The credentials may not allow deletions, which changes no result.
        deletions = [_start(partial(self._client.call, "delete_object", key)) for key in keys]
        try:
            results = taken.result(), current.result(), outdated.result()
            self._checks_puts = results == ("failed", "written", "failed")
        finally:
            if awaits_cleanup or not self._checks_puts:
                wait(deletions)
        if self._checks_puts:
            self.checks_absence, self._forms["put_object", False] = True, 0 if quote else 1
        return self._checks_puts


def _start[T](request: Callable[[], T]) -> Future[T]:
    """Sends a request in a thread, and repeats it for PROBE_S while the service is busy or silent."""
    future, deadline_s = Future[T](), time.monotonic() + PROBE_S

    def repeat() -> None:
        while not future.done():
            try:
                future.set_result(request())
            except Exception as error:
                is_passing = isinstance(error, StoreError) and is_silence(error)
                if not is_passing or time.monotonic() > deadline_s:
                    future.set_exception(error)
                time.sleep(RETRY_S)

    # the threads of an executor would delay the exit after a signal until the service answers
    threading.Thread(target=repeat, daemon=True).start()
    return future
