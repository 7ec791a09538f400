"""The rules of Amazon's user guide in which S3 differs from Ceph, for tests.support.services.fault_proxy.

`WriteOrder` is the default of the proxy. `AmazonBucket` adds the rules that need the secret key of the store.
"""

import hashlib
import json
import random
import re
import sys
import threading
import time
import uuid
from collections.abc import Iterable
from pathlib import Path
from urllib.parse import unquote, unquote_plus

from botocore.credentials import Credentials

from tests.support.services.exchange import CHANGES, Exchange
from tests.support.services.http_wire import Head
from tests.support.services.rgw import REGION
from tests.support.services.s3_faults import error_xml, resigned

COMPLETE = "complete_multipart_upload"
COPIES = "copy_object", "upload_part_copy"
COPY_BYTES_PER_S = 70e6
_ETAG = re.compile(rb"[0-9a-f]{32}(?:-\d+)?(?=(?:\"|&quot;)?</ETag>)")


class WriteOrder:
    """Orders the writes to a key by their start ("Concurrent multipart upload operations", "Conditional writes").

    *void_completions*: the keys of the void uploads that a client has tried to complete. *swallowed*: those of them
    that had no condition, and got status 200 without an object.
    """

    def __init__(self) -> None:
        self.void_completions: list[str] = []
        self.swallowed: list[str] = []
        self._uploads: dict[str, str] = {}  # their paths, by ID
        self._overtaken_by: dict[str, str] = {}  # the last operation, by the ID of the upload

    def forward(self, exchange: Exchange, head: Head, body: Iterable[bytes] | None) -> Head:
        request = exchange.request
        upload_id, path = request.query.get("uploadId", ""), unquote(request.path)
        if request.operation == COMPLETE and upload_id in self._overtaken_by:
            return self._complete_void(exchange, self._overtaken_by[upload_id])
        answer = exchange.send_upstream(head, body)
        if answer.status() >= 300:
            return answer
        if request.operation in (COMPLETE, "abort_multipart_upload"):
            self._uploads.pop(upload_id, None)
            self._overtaken_by.pop(upload_id, None)
        if request.operation == "create_multipart_upload":
            text = exchange.read_answer(answer)
            self._uploads[re.findall(r"<UploadId>(.*?)<", text.decode())[0]] = path
            return exchange.replace_answer(answer, text)
        if request.operation in CHANGES and "versionId" not in request.query:
            others = [one for one, its_path in self._uploads.copy().items() if its_path == path]
            self._overtaken_by.update(dict.fromkeys(others, request.operation))
        return answer

    def _complete_void(self, exchange: Exchange, overtaken_by: str) -> Head:
        headers, is_deleted = exchange.request.headers, overtaken_by == "delete_object"
        self.void_completions.append(exchange.request.key)
        if "if-none-match" in headers and is_deleted:
            return refusal(exchange, 409, "ConditionalRequestConflict")
        if "if-match" in headers and is_deleted:
            return refusal(exchange, 404, "NoSuchKey")
        if headers.keys() & {"if-match", "if-none-match"}:
            return refusal(exchange, 412, "PreconditionFailed")
        self.swallowed.append(exchange.request.key)
        result = f'<ETag>"{uuid.uuid4().hex}-1"</ETag>'
        text = f"<CompleteMultipartUploadResult>{result}</CompleteMultipartUploadResult>"
        exchange.drain()
        return exchange.replace_answer(Head("HTTP/1.1 200 OK", []), text.encode())


def refusal(exchange: Exchange, status: int, code: str) -> Head:
    exchange.drain()
    return exchange.replace_answer(Head(f"HTTP/1.1 {status} {code}", []), error_xml(code, code))


class AmazonBucket(WriteOrder):
    """Also has Amazon's ETags, errors, speed of copies and tokens. It signs each request again with the keys of *rgw*.

    - An ETag is no MD5, and is new after each write, as with SSE-KMS.
    - The share *errors* of all requests gets SlowDown. Twice as many long answers have an error after status 200.
    - The tokens of `credentials` expire.
    """

    def __init__(self, rgw, seed=0, *, errors=0.02, copy_bytes_per_s=COPY_BYTES_PER_S) -> None:
        super().__init__()
        self.errors, self.copy_bytes_per_s = errors, copy_bytes_per_s
        self._rgw, self._signer = rgw, Credentials(rgw.access_key, rgw.secret_key)
        self._rng, self._lock = random.Random(f"bucket {seed}"), threading.Lock()
        self._writes: dict[str, int] = {}  # the number of the last request that has written a path
        self._real: dict[bytes, bytes] = {}  # Ceph's ETags, by those that clients have seen

    @staticmethod
    def credentials(directory: Path, token_s: float) -> dict[str, str]:
        """Returns the variables of a profile whose program hands out tokens that last *token_s*."""
        keys = json.dumps(
            {"Version": 1, "AccessKeyId": "a", "SecretAccessKey": "s", "SessionToken": "%f"}
        )
        program, config = directory / "token.py", directory / "aws-config"
        program.write_text(f"import time\nprint({keys!r} % (time.time() + {token_s}))\n")
        config.write_text(f"[default]\ncredential_process = {sys.executable} -IS {program}\n")
        return {
            "AWS_CONFIG_FILE": str(config),
            "AWS_ACCESS_KEY_ID": "",
            "AWS_SECRET_ACCESS_KEY": "",
        }

    def _fails(self, share: float) -> bool:
        with self._lock:
            return self._rng.random() < share

    def forward(self, exchange: Exchange, head: Head, body: Iterable[bytes] | None) -> Head:
        request, path = exchange.request, unquote(exchange.request.path)
        is_long = request.operation in (COMPLETE, *COPIES)
        if float(request.headers.get("x-amz-security-token", "inf")) < time.time():
            return refusal(exchange, 400, "ExpiredToken")
        if self._fails(self.errors):
            return refusal(exchange, 503, "SlowDown")
        if is_long and self._fails(self.errors):
            return refusal(exchange, 200, "InternalError")
        source = "/" + unquote(head.get("x-amz-copy-source")).lstrip("/")
        for name, of in (("if-match", path), ("x-amz-copy-source-if-match", source)):
            if shown := head.get(name).strip('"').encode():
                real = self._real.get(shown, b"")
                is_current = self._shown(of, real) == shown
                head = head.plus(**{name: real.decode() if is_current else "0" * 32})
        if request.operation in COPIES:
            exchange.pause(self._copied_bytes(head, source) / self.copy_bytes_per_s)
        if request.operation == COMPLETE:
            text = b"".join(exchange.body() if body is None else body)
            body = [_ETAG.sub(lambda match: self._real.get(match[0], match[0]), text)]
            head = head.plus(X_Amz_Content_SHA256=hashlib.sha256(body[0]).hexdigest())
        answer = super().forward(exchange, self._signed(head), body)
        if request.operation in CHANGES and answer.status() < 300 and request.upstream_status:
            self._writes[path] = request.number
        answer = self._with_own_etags(exchange, answer, path)
        if is_long and self._fails(self.errors):
            return refusal(exchange, 200, "InternalError")
        return answer

    def _signed(self, head: Head) -> Head:
        named = head.get("authorization").replace(";x-amz-security-token", "")
        head = head.without("x-amz-security-token").plus(Authorization=named)
        return resigned(head, self._signer, REGION)

    def _copied_bytes(self, head: Head, source: str) -> int:
        if span := re.findall(r"\d+", head.get("x-amz-copy-source-range")):
            return int(span[1]) - int(span[0]) + 1
        _, bucket, key = source.split("/", 2)
        listed = self._rgw.owner.list_objects_v2(Bucket=bucket, Prefix=key, MaxKeys=1)
        return sum(one["Size"] for one in listed.get("Contents", ()))

    def _shown(self, path: str, real: bytes) -> bytes:
        salt = b"%s %d " % (path.encode(), self._writes.get(path, 0))
        shown = hashlib.sha256(salt + real[:32]).hexdigest()[:32].encode() + real[32:]
        self._real[shown] = real
        return shown

    def _with_own_etags(self, exchange: Exchange, answer: Head, path: str) -> Head:
        request = exchange.request
        is_part = request.operation in ("upload_part", "upload_part_copy", "list_parts")
        path = "part" if is_part else path
        if real := answer.get("etag").strip('"'):
            answer = answer.plus(ETag=f'"{self._shown(path, real.encode()).decode()}"')
        if request.operation not in (COMPLETE, *COPIES, "list_parts", "list_objects_v2"):
            return answer

        def in_entry(entry: bytes) -> bytes:
            keys = re.findall(rb"^<Key>(.*?)<", entry)
            of = f"/{request.bucket}/{unquote_plus(keys[0].decode())}" if keys else path
            return _ETAG.sub(lambda match: self._shown(of, match[0]), entry)

        entries = exchange.read_answer(answer).split(b"<Contents>")
        return exchange.replace_answer(answer, b"<Contents>".join(map(in_entry, entries)))
