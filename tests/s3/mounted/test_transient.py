"""The store fails for a while: local work continues, commands show the cause, and all files are uploaded later."""

import os
import re
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from fs.storage.base import HIDDEN
from tests.s3.bucket import Bucket
from tests.s3.mounted.lib import LARGE_BYTES, MIB, SMALL_BYTES, S3Mount, below, files, use
from tests.support.services import s3_faults
from tests.support.services.exchange import Fault
from tests.support.services.fault_proxy import FaultProxy
from tests.support.services.rgw import Rgw, User
from tests.support.waiting import DEADLINE_S, wait_until

PUT, PART = "put_object", "upload_part"
BEGIN, COMPLETE = "create_multipart_upload", "complete_multipart_upload"
TRANSFER_ERRORS = (
    "reset|closed|broken pipe|aborted|IncompleteBody|ContentSHA256Mismatch|BadDigest|RequestTimeout"
)

# the request that fails, how it fails, and a pattern for the reported reason
FAULTS: dict[str, tuple[str, Fault, str]] = {
    "reset": (PUT, s3_faults.reset_before_body(), TRANSFER_ERRORS),
    "reset-in-body": (PUT, s3_faults.reset_in_body(100_000), TRANSFER_ERRORS),
    "stored-then-reset": (PUT, s3_faults.reset_when_stored(), TRANSFER_ERRORS),
    "503": (PUT, s3_faults.slow_down(), "SlowDown"),
    "503-before-body": (PUT, s3_faults.slow_down(early=True), "SlowDown"),
    "500": (PUT, s3_faults.internal_error(), "InternalError"),
    "stored-then-503": (PUT, s3_faults.stored_then(503, "SlowDown"), "SlowDown"),
    "body-truncated": (PUT, s3_faults.truncate_request(1000), TRANSFER_ERRORS),
    "body-shortened": (PUT, s3_faults.truncate_request(1000, consistent=True), TRANSFER_ERRORS),
    "byte-changed": (PUT, s3_faults.flip_byte_of_request(1000), TRANSFER_ERRORS),
    "black-hole": (PUT, s3_faults.black_hole(), "[Tt]imed? ?out|timeout"),
    "stored-without-answer": (PUT, s3_faults.black_hole_when_stored(), "[Tt]imed? ?out|timeout"),
    "create-503": (BEGIN, s3_faults.slow_down(), "SlowDown"),
    "created-then-503": (BEGIN, s3_faults.stored_then(503, "SlowDown"), "SlowDown"),
    "created-answer-truncated": (BEGIN, s3_faults.truncate_answer(60), "."),
    "part-503": (PART, s3_faults.slow_down(), "SlowDown"),
    "part-reset": (PART, s3_faults.reset_in_body(2 * MIB), TRANSFER_ERRORS),
    "part-shortened": (PART, s3_faults.truncate_request(MIB, consistent=True), TRANSFER_ERRORS),
    "complete-200-with-error": (
        COMPLETE,
        s3_faults.error_in_success(stored=False),
        "InternalError",
    ),
    "complete-200-with-late-error": (
        COMPLETE,
        s3_faults.error_in_success(stored=False, keepalive=True),
        "InternalError",
    ),
    "complete-503": (COMPLETE, s3_faults.slow_down(), "SlowDown"),
}
# the store carries out the request, but the client gets an error or no answer
LOST_ANSWERS: dict[str, tuple[str, Fault]] = {
    "put-then-503": (PUT, s3_faults.stored_then(503, "SlowDown")),
    "completed-then-503": (COMPLETE, s3_faults.stored_then(503, "SlowDown")),
    "completed-then-reset": (COMPLETE, s3_faults.reset_when_stored()),
    "completed-200-with-error": (COMPLETE, s3_faults.error_in_success(stored=True)),
    "completed-answer-truncated": (COMPLETE, s3_faults.truncate_answer(40)),
    "completed-without-answer": (COMPLETE, s3_faults.black_hole_when_stored()),
}


def is_about_a_file(request) -> bool:
    return HIDDEN not in request.key


@pytest.mark.parametrize("name", FAULTS)
def test_failing_upload_is_reported_and_loses_nothing(
    node: S3Mount, directory: Path, name: str
) -> None:
    operation, fault, reason = FAULTS[name]
    data = os.urandom(SMALL_BYTES if operation == PUT else LARGE_BYTES)
    model = directory / "model"
    node.proxy.inject(fault, operation=operation, when=is_about_a_file, times=None)
    model.write_bytes(data)
    kept = use(directory)

    trouble = node.trouble(reason)
    assert trouble["key"].startswith(directory.name)
    assert not trouble["permanent"]
    assert trouble["attempts"] >= 1 and trouble["age_s"] >= 0
    line = rf"retrying {directory.name}/\S+: .*({reason}).*\(for \d+\S*, \d+ attempts?\)"
    # not shown during a new attempt
    wait_until(lambda: re.search(line, node.cli_status()), f"{line} in the status")
    exit_status, output = node.cli_wait(model)
    assert exit_status == 5, node.log()[-2000:]
    assert f"{model}: timed out" in output and node.key(model) in output
    assert re.search(reason, output)

    assert node.stored(model) in (None, data)  # never an incomplete object
    assert files(directory) == {"model": data} | kept
    assert os.getxattr(model, "user.ckptfs.state") in (b"local", b"uploading")
    node.proxy.heal()
    node.wait_durable()
    assert {
        key: node.stored(directory / key) for key in below(node.bucket.keys(), directory.name)
    } == ({"model": data} | kept)
    assert os.getxattr(model, "user.ckptfs.state") == b"durable"


@pytest.mark.parametrize("name", LOST_ANSWERS)
def test_upload_succeeds_after_lost_answer(node: S3Mount, directory: Path, name: str) -> None:
    operation, fault = LOST_ANSWERS[name]
    data = os.urandom(SMALL_BYTES if operation == PUT else LARGE_BYTES)
    rule = node.proxy.inject(fault, operation=operation, when=is_about_a_file)
    (directory / "model").write_bytes(data)
    (directory / "marker").write_bytes(b"model")
    node.wait_durable()
    assert rule.hits == 1
    assert node.stored(directory / "model") == data
    assert node.stored(directory / "marker") == b"model"


def test_uploads_resume_after_refused_connections(node: S3Mount, directory: Path) -> None:
    node.proxy.refuse()
    try:
        kept = use(directory)
        node.trouble("[Cc]onnect")
        assert node.cli_wait(directory)[0] == 5
    finally:
        node.proxy.listen()
    node.wait_durable()
    assert {name: node.stored(directory / name) for name in kept} == kept


def test_upload_succeeds_after_a_long_outage(node: S3Mount, directory: Path) -> None:
    """As many attempts as in ten minutes, without the pauses: like `ckptfs wait`, `is_durable` retries at once."""
    model, data = directory / "model", os.urandom(SMALL_BYTES)
    node.proxy.inject(s3_faults.slow_down(), times=None)
    model.write_bytes(data)
    first = node.trouble("SlowDown")

    def tried(times: int) -> bool:
        node.is_durable()
        return any(each["attempts"] >= times for each in node.troubles())

    wait_until(lambda: tried(60), "60 attempts", interval_s=0.005)
    now = node.trouble("SlowDown")
    assert now["since_ns"] == first["since_ns"]  # still the same failure
    oldest_s = node.durable_status()["oldest_age_s"]
    assert oldest_s >= now["age_s"] > first["age_s"]
    assert node.durable_status()["retries"] >= 60
    node.mount.wait_new_worker(node.mount.kill_worker())
    assert model.read_bytes() == data
    wait_until(lambda: tried(3), "retries by the next worker")
    assert node.durable_status()["oldest_age_s"] > oldest_s  # since the file was closed
    assert node.stored(model) is None
    node.proxy.heal()
    node.wait_durable()
    assert node.stored(model) == data


def test_uploads_work_if_the_clock_is_an_hour_off(node: S3Mount, directory: Path, rgw: Rgw) -> None:
    """The first request is refused. From then on, the time of the store is used."""
    keys = (rgw.access_key, rgw.secret_key)
    node.proxy.inject(s3_faults.clock_skew(3600, *keys), times=None)
    data = {"model": os.urandom(SMALL_BYTES), "large": os.urandom(LARGE_BYTES)}
    for name, each in data.items():
        (directory / name).write_bytes(each)
    node.wait_durable(directory)
    assert {name: node.stored(directory / name) for name in data} == data
    assert re.search(r"this machine.s clock is [-+]3\d{3} s off", node.log()), node.log()[-2000:]
    node.proxy.heal()
    (directory / "model").write_bytes(data["large"][:SMALL_BYTES])  # with a correct clock again
    node.wait_durable(directory)
    assert node.stored(directory / "model") == data["large"][:SMALL_BYTES]


@pytest.mark.parametrize("source", ["keys", "process"])
def test_credentials_expire_during_a_multipart_upload(
    node: S3Mount, directory: Path, rgw: Rgw, source: str
) -> None:
    """New ones are read from the same file or program. Uploaded parts are not sent again."""
    old, new = rgw.second_key(), User(rgw.access_key, rgw.secret_key)
    if node.proxy.requests[-1].access_key != old.access_key:
        old, new = new, old
    write = {"keys": node.credentials.write_keys, "process": node.credentials.write_process}[source]
    model, data = directory / "model", os.urandom(LARGE_BYTES)
    with_old = s3_faults.signed_by(old.access_key)
    node.proxy.inject(s3_faults.expired_token(), operation=PART, when=with_old, nth=2, times=None)
    model.write_bytes(data)
    trouble = node.trouble("ExpiredToken")
    assert not trouble["permanent"] and "loading new ones" in trouble["reason"]
    exit_status, output = node.cli_wait(model)
    assert exit_status == 5 and "ExpiredToken" in output
    # all other requests fail, too
    node.proxy.inject(s3_faults.expired_token(), when=with_old, times=None)
    write(new)
    node.wait_durable()
    assert node.stored(model) == data
    assert node.proxy.count(BEGIN) == 1
    sent = node.proxy.seen(PART, status=200)
    assert len(sent) == 3 and len({each.access_key for each in sent}) == 2


@pytest.mark.timed
def test_a_timeout_fails_calls_that_need_the_store(
    own: Callable[..., S3Mount], rgw: Rgw, proxy: FaultProxy
) -> None:
    bucket = Bucket(rgw)
    bucket.put("latest", b"run/step_1")
    bucket.put("run/step_1/model", b"older")
    proxy.refuse()
    node = own(bucket=bucket, read_timeout_s=1.0)
    began_s = time.monotonic()
    with pytest.raises(OSError, match="Input/output error"):  # never "no such file"
        (node.path / "latest").read_bytes()
    with pytest.raises(OSError, match="Input/output error"):
        open(node.path / "latest", "a")  # noqa: SIM115
    with pytest.raises(OSError, match="Input/output error"):
        (node.path / "run").mkdir()
    assert time.monotonic() - began_s < DEADLINE_S
    proxy.listen()
    node.wait_durable()
    assert (node.path / "latest").read_bytes() == b"run/step_1"
    assert sorted(os.listdir(node.path / "run")) == ["step_1"]
    assert (node.path / "run" / "step_1" / "model").read_bytes() == b"older"
