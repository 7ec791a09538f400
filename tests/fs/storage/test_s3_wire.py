"""The S3 store and boto3 against a local HTTP server with prepared replies."""

import hashlib
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from multiprocessing import connection
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from fs.storage.base import (
    KeyTaken,
    ObjectChanged,
    ObjectMissing,
    StoreError,
    StoreRefused,
    TransferDamaged,
)
from fs.storage.options import S3Options
from fs.storage.s3 import boto3_client, credentials
from fs.storage.s3.copied_parts import RETRY_BOUNDS_S
from fs.storage.s3.store import S3Store
from tests.fs.storage.lib import MIB
from tests.support.waiting import wait_until


class Reply(NamedTuple):
    """A prepared reply. *length*: the Content-Length, if it differs from that of the body."""

    status: int = 200
    body: bytes = b""
    headers: dict[str, str] = {}  # noqa: RUF012 (never changed)
    length: int | None = None
    is_silent: bool = False


def error(status: int, code: str, message: str = "a message") -> Reply:
    body = f"<?xml version='1.0'?><Error><Code>{code}</Code><Message>{message}</Message></Error>"
    return Reply(status, body.encode())


class ReplyServer:
    """An HTTP server that sends `replies` in order, then repeats the last one, and records `requests`."""

    def __init__(self) -> None:
        self.replies: list[Reply] = []
        self.requests: list[tuple[str, str, dict[str, str]]] = []
        outer = self

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def answer(self) -> None:
                self.rfile.read(int(self.headers.get("Content-Length", 0)))
                outer.requests.append((self.command, self.path, dict(self.headers)))
                reply = outer.replies.pop(0) if len(outer.replies) > 1 else outer.replies[0]
                # silent until the client gives up; one that ignores its time limit gets the reply
                if reply.is_silent and connection.wait([self.connection], 10):
                    return
                self.send_response(reply.status)
                for name, value in reply.headers.items():
                    self.send_header(name, value)
                length = len(reply.body) if reply.length is None else reply.length
                self.send_header("Content-Length", str(length))
                self.end_headers()
                if self.command != "HEAD":
                    self.wfile.write(reply.body)
                # keep the connection after a HEAD: closing it without notice would break the next request
                self.close_connection = self.command != "HEAD" and length != len(reply.body)

            do_GET = do_PUT = do_POST = do_HEAD = do_DELETE = answer  # noqa: N815

            def log_message(self, *_: Any) -> None:
                pass

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self._server.daemon_threads = True
        self.url = f"http://127.0.0.1:{self._server.server_address[1]}"
        self._thread = threading.Thread(target=self._server.serve_forever, args=(0.01,))
        self._thread.start()

    def close(self) -> None:
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[ReplyServer]:
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "AKIATEST")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "secret")
    monkeypatch.setenv("AWS_CONFIG_FILE", "/nonexistent")
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", "/nonexistent")
    server = ReplyServer()
    yield server
    server.close()


@pytest.fixture
def store(server: ReplyServer) -> S3Store:
    options = S3Options(endpoint_url=server.url, addressing_style="path")
    return S3Store("bucket", "ckpt", options)


HEAD = Reply(headers={"ETag": '"e"', "Last-Modified": "Thu, 01 Jan 2026 00:00:00 GMT"}, length=1)
INSIDE = error(200, "InternalError", "We encountered an internal error")


@pytest.mark.parametrize("operation", ["complete", "copy", "part", "start"])
def test_error_in_successful_answer_is_an_error(
    server: ReplyServer, store: S3Store, operation: str
) -> None:
    with pytest.raises(StoreError, match="internal error") as caught:
        if operation == "complete":
            server.replies = [INSIDE, Reply(body=b"<ListPartsResult></ListPartsResult>")]
            store.complete("file", "1", [(1, "e")])
        elif operation == "copy":
            server.replies = [HEAD, INSIDE]
            store.copy("file", "copy", {}, None)
        elif operation == "start":
            server.replies = [INSIDE]
            store.start("file", {}, 5 * MIB)
        else:
            store.limits = store.limits._replace(max_copy_bytes=0)
            begun = b"<R><UploadId>1</UploadId></R>"
            attempts = [INSIDE] * (len(RETRY_BOUNDS_S) + 1)
            server.replies = [HEAD, Reply(body=begun), *attempts, Reply(204)]
            store.copy("file", "copy", {}, None)
    assert type(caught.value) is StoreError
    if operation == "part":
        assert server.requests[-1][0] == "DELETE"  # the upload is aborted


@pytest.mark.parametrize(
    "operation", ["complete_multipart_upload", "copy_object", "upload_part_copy"]
)
@pytest.mark.parametrize(
    ("status", "code", "kind"),
    [
        (200, "SlowDown", StoreError),
        (200, "SomethingNew", StoreError),
        (200, "AccessDenied", StoreRefused),
        (200, "KMS.DisabledException", StoreRefused),
        (200, "PreconditionFailed", ObjectChanged),
        (400, "RequestTimeout", StoreError),
        (409, "OperationAborted", StoreError),
    ],
)
def test_code_of_an_error_counts_and_not_its_status(server, store, operation, status, code, kind):
    parameters = {
        "complete_multipart_upload": {"UploadId": "1"},
        "copy_object": {"CopySource": "bucket/a"},
        "upload_part_copy": {"CopySource": "bucket/a", "UploadId": "1", "PartNumber": 1},
    }
    # S3 sends spaces until it knows the result
    server.replies = [Reply(status, error(status, code).body.replace(b"?>", b"?>\n   "))]
    with pytest.raises(StoreError, match=code) as caught:
        store._client.call(operation, "file", **parameters[operation])
    assert type(caught.value) is kind


def test_404_for_if_match_means_that_the_key_has_changed(server, store):
    """Another program has deleted the object between the HEAD and the PUT."""
    server.replies = [HEAD, error(404, "NoSuchKey")]
    with pytest.raises(KeyTaken):
        store.put("file", b"x", {}, expect="e")
    assert [headers["If-Match"] for method, _, headers in server.requests if method == "PUT"] == [
        '"e"'
    ]


@pytest.mark.parametrize("body", [b"<CopyObjectResult><ETag>e</ET", b"   ", b""])
def test_truncated_success_is_an_error(server: ReplyServer, store: S3Store, body: bytes) -> None:
    server.replies = [HEAD, Reply(body=body)]
    with pytest.raises(StoreError) as caught:
        store.copy("file", "copy", {}, None)
    assert type(caught.value) is StoreError


@pytest.mark.parametrize("sent", [0, 1, 70_000])
def test_truncated_body_is_an_error(server: ReplyServer, store: S3Store, sent: int) -> None:
    headers = {"ETag": '"e"', "Content-Range": "bytes 0-99999/100000"}
    server.replies = [Reply(206, b"x" * sent, headers, length=100_000)]
    with pytest.raises(StoreError, match=r"s3://bucket/ckpt/file"):
        store.read_into("file", 0, memoryview(bytearray(100_000)), "e")


@pytest.mark.timed
def test_silent_server_times_out(server: ReplyServer) -> None:
    options = S3Options(endpoint_url=server.url, addressing_style="path", read_timeout_s=0.5)
    store = S3Store("bucket", "ckpt", options)
    server.replies = [Reply(is_silent=True)]
    with pytest.raises(StoreError, match=r"[Tt]ime") as caught:
        store.list("")
    assert type(caught.value) is StoreError
    wait_until(lambda: server.requests, "the request")
    assert len(server.requests) == 1


@pytest.mark.parametrize("status", [404, 403, 400])
def test_404_page_of_a_proxy_is_not_a_missing_object(
    server: ReplyServer, store: S3Store, status: int
) -> None:
    server.replies = [Reply(status, b"<html><body>Not Found</body></html>")]
    for call in (
        lambda: store.head("file"),
        lambda: store.read("file", 10),
        lambda: store.read_into("file", 0, memoryview(bytearray(1)), None),
        lambda: store.copy("file", "copy", {}, None),
        lambda: store.list(""),
    ):
        with pytest.raises(StoreRefused, match=f"HTTP {status}"):
            call()


@pytest.mark.parametrize("status", [500, 502, 503, 504])
def test_5xx_page_of_a_proxy_is_temporary(server: ReplyServer, store: S3Store, status: int) -> None:
    server.replies = [Reply(status, b"<html><body><hr>Bad Gateway</body></html>")]
    for call in (
        lambda: store.put("file", b"x", {}),
        lambda: store.head("file"),
        lambda: store.read("file", 10),
        lambda: store.delete("file"),
        lambda: store.list(""),
        lambda: store.uploads("file"),
    ):
        before = len(server.requests)
        with pytest.raises(StoreError, match=f"HTTP {status}") as caught:
            call()
        assert type(caught.value) is StoreError
        assert len(server.requests) == before + 1  # no retries


def test_failed_head_is_followed_by_get(server: ReplyServer, store: S3Store) -> None:
    server.replies = [Reply(404), error(404, "NoSuchKey")]
    with pytest.raises(ObjectMissing):
        store.head("file")
    server.replies = [Reply(404), error(404, "NoSuchBucket")]
    with pytest.raises(StoreRefused, match="NoSuchBucket"):
        store.head("file")
    server.replies = [Reply(404), error(416, "InvalidRange"), HEAD]  # empty, and created just now
    assert store.head("file").etag == "e"


def test_expired_credentials_are_replaced(
    server: ReplyServer, store: S3Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(credentials, "RENEW_EVERY_S", 0.0)
    for code, status in (("ExpiredToken", 400), ("InvalidToken", 400), ("RequestExpired", 403)):
        monkeypatch.setenv("AWS_ACCESS_KEY_ID", f"AKIA{code}")
        server.replies = [error(status, code), Reply(headers={"ETag": '"e"'})]
        with pytest.raises(StoreError, match=code) as caught:
            store.put_part("file", "1", 1, b"x")
        assert type(caught.value) is StoreError
        assert store.put_part("file", "1", 1, b"x") == "e"
        assert f"Credential=AKIA{code}/" in server.requests[-1][2]["Authorization"]


def test_expired_credentials_are_replaced_after_head(
    server: ReplyServer, store: S3Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(credentials, "RENEW_EVERY_S", 0.0)
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "AKIANEW")
    # botocore requests the region of the bucket in between
    server.replies = [Reply(400), Reply(400), error(400, "ExpiredToken"), HEAD]
    with pytest.raises(StoreError, match="ExpiredToken"):
        store.head("file")
    assert store.head("file").etag == "e"
    assert "Credential=AKIANEW/" in server.requests[-1][2]["Authorization"]


def test_bad_digest_is_a_damaged_transfer(server: ReplyServer, store: S3Store) -> None:
    server.replies = [error(400, "BadDigest")]
    with pytest.raises(TransferDamaged, match="BadDigest"):
        store.put("file", b"x", {})


def test_errors_and_log_contain_no_secrets(
    server: ReplyServer, store: S3Store, caplog: pytest.LogCaptureFixture, tmp_path: Path
) -> None:
    caplog.set_level("INFO")
    server.replies = [error(403, "SignatureDoesNotMatch"), error(403, "AccessDenied")]
    for _ in range(2):
        with pytest.raises(StoreRefused) as caught:
            store.put("file", b"x", {})
        assert "secret" not in str(caught.value)
    assert "secret" not in caplog.text


def test_small_bodies_wait_for_permission_too(server: ReplyServer, store: S3Store) -> None:
    """Otherwise MinIO closes the connection after a refusal, and the next request may fail."""
    server.replies = [Reply(headers={"ETag": '"e"'})]
    store.put("file", b"x", {})
    headers = server.requests[-1][2]
    assert headers["Expect"] == "100-continue"
    assert headers["X-Amz-Content-SHA256"] == hashlib.sha256(b"x").hexdigest()


@pytest.mark.parametrize(
    ("name", "size", "waits"),
    [("AmazonS3", 1, False), ("AmazonS3", 1 << 17, True), ("MinIO", 1, True)],
)
def test_small_bodies_go_at_once_to_other_services(server, store, monkeypatch, name, size, waits):
    monkeypatch.setattr(BaseHTTPRequestHandler, "version_string", lambda handler: name)
    server.replies = [Reply(headers={"ETag": '"e"'})]
    for _ in range(2):
        store.put("file", bytes(size), {})
    assert ("Expect" in server.requests[-1][2]) == waits


def test_option_region_replaces_that_of_the_environment(
    server: ReplyServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("AWS_DEFAULT_REGION", "us-west-2")
    server.replies = [HEAD]
    for option, used in ("", "us-west-2"), ("eu-north-1", "eu-north-1"):
        S3Store("bucket", "", S3Options(endpoint_url=server.url, region=option)).head("file")
        assert f"/{used}/s3/" in server.requests[-1][2]["Authorization"]


def test_clients_for_credentials_can_be_created() -> None:
    """Roles and single sign-on use other services than S3."""
    loader = boto3_client._loader(None)
    for service in "sts", "sso", "sso-oidc":
        for kind in "service-2", "endpoint-rule-set-1":
            assert loader.load_service_model(service, kind)
