"""The S3 store against Ceph: refused calls, replaced credentials, wrong clocks."""

import datetime
import logging
import re
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest import mock

import botocore.auth
import pytest
import urllib3

from fs.storage.base import ABSENT, KeyTaken, ObjectMissing, StoreError, StoreRefused
from fs.storage.options import S3Options, open_store
from fs.storage.s3 import boto3_client
from fs.storage.s3 import credentials as keys
from fs.storage.s3.credential_chain import CredentialChain
from fs.storage.s3.store import S3Store
from tests.fs.storage.lib import MIB, listed, random_bytes, read, s3_options, s3_store

pytestmark = [pytest.mark.services, pytest.mark.usefixtures("credentials")]


def calls(store: S3Store) -> list[Any]:
    """Returns one call of each kind."""
    return [
        store.check,
        lambda: store.put("a/file", b"x", {}),
        lambda: store.head("a/file"),
        lambda: store.read("a/file", 10),
        lambda: store.read_into("a/file", 0, memoryview(bytearray(1)), None),
        lambda: store.list("a/"),
        lambda: store.copy("a/file", "b", {}, None),
        lambda: store.delete("a/file"),
        lambda: store.start("a/file", {}, 5 * MIB),
        lambda: store.uploads("a/file"),
    ]


def test_missing_bucket_is_not_a_missing_object(rgw: Any) -> None:
    store = s3_store(rgw, bucket="no-such-bucket")
    for call in calls(store):
        with pytest.raises(StoreRefused, match=r"s3://no-such-bucket/ckpt.*NoSuchBucket.*create"):
            call()


def test_wrong_credentials_are_refused_and_not_shown(
    rgw: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "wrong-and-secret")
    store = s3_store(rgw)
    for call in calls(store):
        with pytest.raises(StoreRefused, match=r"SignatureDoesNotMatch.*credentials") as caught:
            call()
        assert "wrong-and-secret" not in str(caught.value)
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "AKIAUNKNOWN")
    for call in calls(s3_store(rgw)):
        with pytest.raises(StoreRefused, match=r"InvalidAccessKeyId.*credentials"):
            call()


def test_missing_credentials_error_names_the_file(
    rgw: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    with pytest.raises(StoreRefused, match=r"~/\.aws/credentials"):
        s3_store(rgw).check()


def test_replaced_credentials_are_loaded(
    rgw: Any, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    file = tmp_path / "credentials"

    def write(secret: str) -> None:
        file.write_text(
            f"[training]\naws_access_key_id={rgw.access_key}\naws_secret_access_key={secret}\n"
        )

    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(file))
    monkeypatch.setattr(keys, "RENEW_EVERY_S", 0.0)
    write(rgw.secret_key)
    store = S3Store(rgw.new_bucket(), "", s3_options(rgw, profile="training"))
    store.put("file", b"x", {})
    write("of-somebody-else")
    store.put("file", b"y", {})  # the old credentials are used until they are refused
    store = S3Store(rgw.new_bucket(), "", s3_options(rgw, profile="training"))
    with pytest.raises(StoreRefused):
        store.put("file", b"z", {})
    write(rgw.secret_key)
    with pytest.raises(StoreRefused):
        store.put("file", b"z", {})
    store.put("file", b"z", {})
    file.write_text("[training]\n")
    assert read(store, "file") == b"z"


def test_refused_calls_load_credentials_only_once(
    rgw: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "wrong")
    monkeypatch.setattr(keys, "RENEW_EVERY_S", 600.0)
    made = []
    load = CredentialChain.load
    monkeypatch.setattr(CredentialChain, "load", lambda self: (made.append(1), load(self))[1])
    store = s3_store(rgw)
    made.clear()
    store._client._credentials._loaded_s -= 601

    def refused(_: int) -> None:
        with pytest.raises(StoreRefused):
            store.head("file")

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(refused, range(8)))
    assert len(made) == 1


@pytest.mark.parametrize("off_s", [3600, -5400])
def test_requests_adapt_to_a_wrong_local_clock(
    rgw: Any, monkeypatch: pytest.MonkeyPatch, off_s: int, caplog: pytest.LogCaptureFixture
) -> None:
    store = s3_store(rgw)
    store.put("before", b"x", {})

    class Clock:
        def __getattr__(self, name: str) -> Any:
            return getattr(time, name)

        def time(self) -> float:
            return time.time() + off_s

    monkeypatch.setattr(boto3_client, "time", Clock())
    monkeypatch.setattr(
        botocore.auth,
        "get_current_datetime",
        lambda: datetime.datetime.now(datetime.UTC) + datetime.timedelta(seconds=off_s),
    )
    with caplog.at_level(logging.WARNING), pytest.raises(StoreError, match="clock") as caught:
        store.put("file", b"x", {})
    assert type(caught.value) is StoreError
    warning = re.search(r"clock is ([+-]\d+) s off", caplog.text)
    assert warning and abs(int(warning[1]) - off_s) < 60
    store.put("file", random_bytes(MIB), {"ckptfs-a": "b"})
    assert store.head("file").meta == {"ckptfs-a": "b"}
    assert listed(store)[0] == ["before", "file"]
    monkeypatch.undo()  # the clock is corrected: one call is refused
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", rgw.access_key)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", rgw.secret_key)
    with pytest.raises(StoreError):
        store.head("file")
    assert store.head("file").size == MIB


def test_prefix_matches_whole_directory_names(rgw: Any) -> None:
    bucket = rgw.new_bucket()
    stores = {
        prefix: s3_store(rgw, prefix, bucket) for prefix in ("", "ckpt", "ckpt/", "ckpt2", "a b/c")
    }
    assert stores["ckpt"].url("x") == stores["ckpt/"].url("x") == f"s3://{bucket}/ckpt/x"
    for prefix in ("ckpt", "ckpt2", "a b/c"):
        stores[prefix].put("file", prefix.encode(), {})
        started = stores[prefix].start("upload", {}, 5 * MIB)
        assert listed(stores[prefix], deep=True) == (["file"], [])
        assert [found.upload_id for found in stores[prefix].uploads("upload")] == [started]
    assert listed(stores[""]) == ([], ["a b/", "ckpt/", "ckpt2/"])
    assert len(stores[""].uploads("ckpt/upload")) == 1
    stores[""].put("ckpt/", b"", {})  # web consoles create "folders" like this
    assert listed(stores["ckpt"]) == (["file"], [])
    stores["ckpt"].delete("file")
    with pytest.raises(ObjectMissing):
        stores["ckpt"].head("file")
    assert read(stores["ckpt2"], "file") == b"ckpt2"


def test_symlink_markers_are_listed_and_deleted(rgw: Any) -> None:
    bucket = rgw.new_bucket()
    symlink = {"ckptfs-kind": "symlink"}
    s3_store(rgw, "ckpt", bucket).put("link", b"target", symlink)
    store = s3_store(rgw, "ckpt", bucket)  # a new process
    store.put("other", b"target", symlink)
    assert [found.maybe_symlink for found in store.list("").objects] == [True, True]
    for _ in range(2):
        store.delete("link")
        store.delete("other")
    assert "Contents" not in rgw.owner.list_objects_v2(Bucket=bucket)


def test_failed_copy_in_parts_aborts_its_upload(rgw: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    store = s3_store(rgw)
    store.limits = store.limits._replace(max_copy_bytes=MIB)
    store.copy_part_bytes = 5 * MIB
    etag = store.put("file", random_bytes(12 * MIB), {})
    call = boto3_client.S3Client.call

    def failing(self: Any, operation: str, key: str, **parameters: Any) -> Any:
        if operation == "upload_part_copy" and parameters["PartNumber"] == 2:
            raise StoreError("injected")
        return call(self, operation, key, **parameters)

    monkeypatch.setattr(boto3_client.S3Client, "call", failing)
    with pytest.raises(StoreError, match="injected"):
        store.copy("file", "copy", {}, etag)
    assert store.uploads("copy") == []
    with pytest.raises(ObjectMissing):
        store.head("copy")


def test_transfers_work_with_optional_checksums(rgw: Any) -> None:
    options = s3_options(
        rgw,
        request_checksum_calculation="when_supported",
        response_checksum_validation="when_supported",
    )
    store = open_store(f"s3://{rgw.new_bucket()}/a/b", options)
    data = random_bytes(5 * MIB + 3)
    store.put("file", data, {})
    assert read(store, "file") == data
    upload_id = store.start("parts", {}, 5 * MIB)
    parts = [(n, store.put_part("parts", upload_id, n, data)) for n in (1, 2)]
    store.complete("parts", upload_id, parts)
    assert read(store, "parts") == data * 2


def test_refused_connection_fails_without_retries(rgw: Any) -> None:
    connections = urllib3.util.connection
    with socket.socket() as not_listening:
        not_listening.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{not_listening.getsockname()[1]}"
        store = S3Store("bucket", "", S3Options(endpoint_url=f"http://{address}"))
        for call in calls(store):
            with (
                mock.patch.object(
                    connections, "create_connection", wraps=connections.create_connection
                ) as connect,
                pytest.raises(StoreError, match=f"s3://bucket.*{address}") as caught,
            ):
                call()
            assert type(caught.value) is StoreError
            assert connect.call_count == 1


def test_unknown_profile_is_refused(rgw: Any) -> None:
    with pytest.raises(StoreRefused, match="no-such-profile"):
        S3Store("bucket", "", s3_options(rgw, profile="no-such-profile"))


def test_a_completion_replaces_no_object_of_another_program(rgw):
    store = s3_store(rgw)
    store._conditions.checks_absence = True  # Ceph 16 does that only for a PUT
    upload_id = store.start("taken", {}, 5 * MIB)
    parts = [(1, store.put_part("taken", upload_id, 1, b"ours"))]
    store.put("taken", b"theirs", {})
    with pytest.raises(KeyTaken):
        store.complete("taken", upload_id, parts, ABSENT)
    assert store.read("taken", 9)[0] == b"theirs"
