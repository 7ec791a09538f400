"""Tests the fault proxy and the real object store behind it with an unmodified boto3."""

import datetime
import os
import subprocess
import sys
import threading
from pathlib import Path
from typing import Any

import botocore.auth
import pytest
from botocore.exceptions import (
    ClientError,
    ConnectionClosedError,
    EndpointConnectionError,
    IncompleteReadError,
    ReadTimeoutError,
    ResponseStreamingError,
)

from tests.support import harness
from tests.support.services import s3_faults
from tests.support.services.exchange import Exchange
from tests.support.services.fault_proxy import FaultProxy
from tests.support.services.rgw import Rgw, User
from tests.support.waiting import DEADLINE_S, wait_until

MIB = 1 << 20
DATA = os.urandom(3 * MIB)
CLOSED = (ConnectionClosedError, ConnectionResetError)


@pytest.fixture
def bucket(rgw: Rgw) -> str:
    return rgw.new_bucket()


@pytest.fixture
def client(rgw: Rgw, proxy: FaultProxy) -> Any:
    """Creates a client for the proxy with one attempt per call."""
    return plain_client(rgw, proxy.url)


def plain_client(
    rgw: Rgw, url: str, secret_key: str | None = None, read_timeout_s: float = 30
) -> Any:
    return rgw.client(
        url,
        secret_key and User(rgw.access_key, secret_key),
        retries={"total_max_attempts": 1},
        connect_timeout=30,
        read_timeout=read_timeout_s,
    )


def stored(rgw: Rgw, bucket: str, key: str = "key") -> bytes | None:
    """Returns the contents of an object in the store, bypassing the proxy; None if there is none."""
    try:
        return bytes(rgw.owner.get_object(Bucket=bucket, Key=key)["Body"].read())
    except ClientError as error:
        assert error.response["Error"]["Code"] == "NoSuchKey"
        return None


def test_requests_without_faults_are_unchanged(
    rgw: Rgw, proxy: FaultProxy, client: Any, bucket: str
) -> None:
    key = "dir/a b+ü%~!*'()"
    client.put_object(Bucket=bucket, Key=key, Body=DATA, Metadata={"ckptfs-a": "b c"})
    assert stored(rgw, bucket, key) == DATA
    answer = client.get_object(Bucket=bucket, Key=key, Range="bytes=7-99")
    assert answer["Body"].read() == DATA[7:100]
    assert client.head_object(Bucket=bucket, Key=key)["Metadata"] == {"ckptfs-a": "b c"}
    upload = client.create_multipart_upload(Bucket=bucket, Key="parts")["UploadId"]
    of_upload = {"Bucket": bucket, "Key": "parts", "UploadId": upload}
    etag = client.upload_part(**of_upload, PartNumber=1, Body=DATA)["ETag"]
    assert len(client.list_parts(**of_upload)["Parts"]) == 1
    parts = {"Parts": [{"PartNumber": 1, "ETag": etag}]}
    client.complete_multipart_upload(**of_upload, MultipartUpload=parts)
    client.copy_object(Bucket=bucket, Key="copy", CopySource={"Bucket": bucket, "Key": "parts"})
    assert stored(rgw, bucket, "copy") == DATA
    found = client.list_objects_v2(Bucket=bucket)["Contents"]
    assert [entry["Key"] for entry in found] == ["copy", key, "parts"]
    client.delete_object(Bucket=bucket, Key="copy")
    assert stored(rgw, bucket, "copy") is None
    expected = (
        "put_object get_object head_object create_multipart_upload upload_part list_parts"
        " complete_multipart_upload copy_object list_objects_v2 delete_object"
    )
    assert [request.operation for request in proxy.requests] == expected.split()
    first = proxy.requests[0]
    assert (first.bucket, first.key, first.body_bytes) == (bucket, key, len(DATA))
    assert (first.status, first.upstream_status, first.fault) == (200, 200, None)
    assert {request.access_key for request in proxy.requests} == {rgw.access_key}


def test_store_checks_signatures_through_the_proxy(
    rgw: Rgw, proxy: FaultProxy, bucket: str
) -> None:
    with pytest.raises(ClientError, match="SignatureDoesNotMatch"):
        plain_client(rgw, proxy.url, secret_key="wrong").put_object(
            Bucket=bucket, Key="key", Body=DATA
        )
    other = rgw.client(proxy.url, rgw.add_user())
    with pytest.raises(ClientError, match="AccessDenied"):
        other.put_object(Bucket=bucket, Key="key", Body=DATA)
    assert stored(rgw, bucket) is None


@pytest.mark.parametrize("early", [False, True])
def test_refusals_come_as_often_as_requested(
    rgw: Rgw, proxy: FaultProxy, client: Any, bucket: str, early: bool
) -> None:
    rule = proxy.inject(s3_faults.slow_down(early=early), operation="put_object", nth=2, times=2)

    def put() -> str:
        try:
            client.put_object(Bucket=bucket, Key="key", Body=DATA)
        except ClientError as error:
            return str(error.response["Error"]["Code"])
        return "stored"

    assert [put() for _ in range(5)] == ["stored", "SlowDown", "SlowDown", "stored", "stored"]
    assert [request.fault for request in proxy.seen("put_object")] == [
        *(None, "SlowDown", "SlowDown", None, None)
    ]
    assert rule.hits == 2
    sent = [request.body_bytes for request in proxy.seen("put_object", status=503)]
    assert sent == ([0, 0] if early else [len(DATA)] * 2)
    client.head_object(Bucket=bucket, Key="key")


def test_rules_with_time_limit_predicate_and_heal(
    proxy: FaultProxy, client: Any, bucket: str
) -> None:
    def put(key: str) -> None:
        client.put_object(Bucket=bucket, Key=key, Body=b"x")

    rule = proxy.inject(s3_faults.internal_error(), times=None, for_s=600)
    for _ in range(2):
        with pytest.raises(ClientError, match="InternalError"):
            put("a")
    rule.until_s -= 600  # the time has passed
    put("a")
    with proxy.inject(s3_faults.access_denied(), when=lambda r: r.key == "b", times=None):
        put("a")
        for _ in range(3):
            with pytest.raises(ClientError, match="AccessDenied"):
                put("b")
    put("b")
    proxy.inject(s3_faults.no_such_bucket(), operation=("put_object", "head_object"), times=None)
    with pytest.raises(ClientError, match="NoSuchBucket"):
        put("a")
    proxy.heal()
    put("a")


@pytest.mark.parametrize(
    ("fault", "arrived"),
    [
        (s3_faults.reset_before_body(), False),
        (s3_faults.reset_in_body(MIB), False),
        (s3_faults.reset_after_body(), False),
        (s3_faults.reset_when_stored(), True),
        (s3_faults.truncate_request(MIB), False),
    ],
)
def test_connections_reset_during_uploads(
    rgw: Rgw, proxy: FaultProxy, client: Any, bucket: str, fault: Any, arrived: bool
) -> None:
    proxy.inject(fault)
    with pytest.raises(CLOSED):
        client.put_object(Bucket=bucket, Key="key", Body=DATA)
    assert stored(rgw, bucket) == (DATA if arrived else None)
    request = proxy.requests[0]
    assert (request.status, request.upstream_status) == (None, 200 if arrived else None)
    client.put_object(Bucket=bucket, Key="key", Body=DATA)
    assert stored(rgw, bucket) == DATA


@pytest.mark.parametrize(
    ("fault", "errors"),
    [
        (s3_faults.reset_in_answer(MIB), (ResponseStreamingError, ConnectionError)),
        (s3_faults.truncate_answer(MIB), (IncompleteReadError, ResponseStreamingError)),
        (s3_faults.stall_in_answer(MIB), (ReadTimeoutError,)),
        (s3_faults.black_hole(), (ReadTimeoutError,)),
        (s3_faults.slow(delay_s=60.0), (ReadTimeoutError,)),
    ],
)
def test_truncated_responses(
    rgw: Rgw, proxy: FaultProxy, client: Any, bucket: str, fault: Any, errors: Any
) -> None:
    rgw.owner.put_object(Bucket=bucket, Key="key", Body=DATA)
    rule = proxy.inject(fault)
    failing = (
        plain_client(rgw, proxy.url, read_timeout_s=0.5) if ReadTimeoutError in errors else client
    )
    with pytest.raises(errors):
        failing.get_object(Bucket=bucket, Key="key")["Body"].read()
    wait_until(lambda: rule.hits, "the proxy to read the request")
    assert client.get_object(Bucket=bucket, Key="key")["Body"].read() == DATA


def test_bytes_corrupted_in_transit(rgw: Rgw, proxy: FaultProxy, client: Any, bucket: str) -> None:
    rgw.owner.put_object(Bucket=bucket, Key="key", Body=DATA)
    damaged = bytearray(DATA)
    damaged[MIB + 5] ^= 1
    proxy.inject(s3_faults.flip_byte_of_answer(MIB + 5), operation="get_object")
    assert client.get_object(Bucket=bucket, Key="key")["Body"].read() == damaged
    proxy.inject(s3_faults.truncate_answer(MIB, consistent=True), operation="get_object")
    assert client.get_object(Bucket=bucket, Key="key")["Body"].read() == DATA[:MIB]
    # over http, the signature covers the hash of the body, and Ceph checks it
    for fault in (
        s3_faults.flip_byte_of_request(5),
        s3_faults.truncate_request(9, consistent=True),
    ):
        proxy.inject(fault, operation="put_object")
        with pytest.raises(ClientError, match="XAmzContentSHA256Mismatch"):
            client.put_object(Bucket=bucket, Key="other", Body=DATA)
    assert stored(rgw, bucket, "other") is None


@pytest.mark.parametrize("happened", [False, True])
@pytest.mark.parametrize("keepalive", [False, True])
def test_error_inside_a_200_response(
    rgw: Rgw, proxy: FaultProxy, client: Any, bucket: str, happened: bool, keepalive: bool
) -> None:
    of_upload = {"Bucket": bucket, "Key": "key"}
    upload = client.create_multipart_upload(**of_upload)["UploadId"]
    etag = client.upload_part(**of_upload, UploadId=upload, PartNumber=1, Body=DATA)["ETag"]
    proxy.inject(s3_faults.error_in_success(stored=happened, keepalive=keepalive))
    with pytest.raises(ClientError, match="InternalError"):
        client.complete_multipart_upload(
            **of_upload,
            UploadId=upload,
            MultipartUpload={"Parts": [{"PartNumber": 1, "ETag": etag}]},
        )
    assert proxy.requests[-1].status == 200
    assert stored(rgw, bucket) == (DATA if happened else None)


def test_stored_but_reported_as_failed(
    rgw: Rgw, proxy: FaultProxy, client: Any, bucket: str
) -> None:
    proxy.inject(s3_faults.stored_then())
    with pytest.raises(ClientError, match="SlowDown"):
        client.put_object(Bucket=bucket, Key="key", Body=DATA)
    assert stored(rgw, bucket) == DATA


def test_store_clock_is_ahead(
    rgw: Rgw, proxy: FaultProxy, client: Any, bucket: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    proxy.inject(s3_faults.clock_skew(20 * 60, rgw.access_key, rgw.secret_key), times=None)
    began = datetime.datetime.now(datetime.UTC).replace(microsecond=0)
    with pytest.raises(ClientError, match="RequestTimeTooSkewed") as caught:
        client.put_object(Bucket=bucket, Key="a b", Body=DATA)
    ahead = datetime.timedelta(minutes=20)
    date = caught.value.response["ResponseMetadata"]["HTTPHeaders"]["date"]
    answered = datetime.datetime.strptime(date.replace("GMT", "+0000"), "%a, %d %b %Y %H:%M:%S %z")
    assert began <= answered - ahead <= datetime.datetime.now(datetime.UTC)
    monkeypatch.setattr(
        botocore.auth, "get_current_datetime", lambda: datetime.datetime.now(datetime.UTC) + ahead
    )
    client.put_object(Bucket=bucket, Key="a b", Body=DATA, Metadata={"ckptfs-a": "b"})
    assert client.get_object(Bucket=bucket, Key="a b")["Body"].read() == DATA
    assert client.list_objects_v2(Bucket=bucket, Prefix="a b")["KeyCount"] == 1
    proxy.heal()
    with pytest.raises(ClientError, match="RequestTimeTooSkewed"):  # Ceph itself uses the real time
        client.list_objects_v2(Bucket=bucket)


def test_expired_credentials(rgw: Rgw, proxy: FaultProxy, client: Any, bucket: str) -> None:
    proxy.inject(s3_faults.expired_token(), when=s3_faults.signed_by(rgw.access_key), times=None)
    for _ in range(2):
        with pytest.raises(ClientError, match="ExpiredToken"):
            client.put_object(Bucket=bucket, Key="key", Body=DATA)
    new = rgw.client(proxy.url, rgw.second_key())
    new.put_object(Bucket=bucket, Key="key", Body=DATA)
    assert stored(rgw, bucket) == DATA


def test_store_is_down_for_a_while(proxy: FaultProxy, client: Any, bucket: str) -> None:
    client.head_bucket(Bucket=bucket)
    url = proxy.url
    proxy.refuse()
    for _ in range(2):
        with pytest.raises((EndpointConnectionError, *CLOSED)):
            client.head_bucket(Bucket=bucket)
    proxy.listen()
    assert proxy.url == url
    client.head_bucket(Bucket=bucket)


def test_close_while_requests_hang(rgw: Rgw, bucket: str) -> None:
    before = threading.active_count()
    with FaultProxy(rgw.port) as proxy:
        proxy.inject(s3_faults.black_hole(), when=lambda r: r.key == "hangs", times=None)
        client = plain_client(rgw, proxy.url, read_timeout_s=30)

        def put(key: str) -> None:
            try:
                client.put_object(Bucket=bucket, Key=key, Body=DATA[:MIB])
            except CLOSED:
                assert key == "hangs"

        keys = [*(f"{n}" for n in range(8)), "hangs"]
        threads = [threading.Thread(target=put, args=(key,)) for key in keys]
        for thread in threads:
            thread.start()
        for thread in threads[:-1]:
            thread.join(DEADLINE_S)
        assert proxy.count("put_object") == 9
        assert threads[-1].is_alive()
    threads[-1].join(DEADLINE_S)
    assert not threads[-1].is_alive()
    wait_until(lambda: threading.active_count() <= before, "the end of all threads")
    assert stored(rgw, bucket, "hangs") is None
    assert stored(rgw, bucket, "7") == DATA[:MIB]


def test_custom_fault(proxy: FaultProxy, client: Any, bucket: str) -> None:
    def teapot(exchange: Exchange) -> None:
        exchange.answer(418, s3_faults.error_xml("Teapot", exchange.request.key))

    proxy.inject(teapot, operation="put_object")
    with pytest.raises(ClientError, match=r"Teapot.*some key"):
        client.put_object(Bucket=bucket, Key="some key", Body=DATA)
    assert proxy.requests[0].fault == "test_custom_fault"


@pytest.mark.parametrize("end", ["close", "kill"])
def test_store_exits_with_the_test_process(end: str, tmp_path: Path, rgw: Rgw) -> None:
    script = (
        "import pathlib, sys; from tests.support.services.rgw import Rgw; rgw = Rgw.start(pathlib.Path(sys.argv[1]))\n"
        "print(*(process.pid for process in rgw._processes), flush=True); sys.stdin.read(); rgw.close()"
    )
    base = tmp_path / "rgw"
    process = subprocess.Popen(
        [sys.executable, "-c", script, str(base)],
        cwd=harness.REPO_ROOT,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    try:
        assert process.stdin and process.stdout
        pids = [int(pid) for pid in process.stdout.readline().split()]
        assert len(pids) == 3
        if end == "kill":
            process.kill()
        process.stdin.close()
        process.wait(DEADLINE_S)
        wait_until(lambda: not any(map(harness.pid_alive, pids)), f"the end of {pids}")
        assert base.exists() is (end == "kill")
    finally:
        process.kill()
        process.wait(DEADLINE_S)
