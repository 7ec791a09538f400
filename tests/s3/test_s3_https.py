"""S3 over HTTPS: the same faults as over HTTP, and the check of the certificate."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from fs.storage.base import StoreError, StoreRefused, TransferDamaged
from fs.storage.s3 import authorities, boto3_client
from fs.storage.s3.store import S3Store
from tests.s3.bucket import DATA, META, MIB, PART, Bucket
from tests.s3.cases import SHORT_S, filled
from tests.support.services import s3_faults
from tests.support.services.certificates import server_context, write_bundle
from tests.support.services.fault_proxy import FaultProxy
from tests.support.services.rgw import Rgw
from tests.support.waiting import wait_until

BLACK_HOLE, STALL = s3_faults.black_hole(), s3_faults.stall_in_answer(MIB // 2)


def time_limits(fault):
    """Returns short limits if the call must time out. That for connecting also limits each write."""
    return (
        {"connect_timeout_s": 3.0, "read_timeout_s": SHORT_S}
        if fault in (BLACK_HOLE, STALL)
        else {}
    )


@pytest.fixture
def secure(rgw: Rgw) -> Iterator[FaultProxy]:
    """The fault proxy with HTTPS."""
    with FaultProxy(rgw.port, tls=server_context()) as proxy:
        yield proxy
    assert proxy.errors == []


@pytest.fixture
def make_secure(
    make_store: Callable[..., S3Store], secure: FaultProxy, tmp_path: Path
) -> Callable[..., S3Store]:
    """Returns a function that creates object stores that trust the certificate of the proxy."""

    def make(**changes: object) -> S3Store:
        defaults = {"endpoint_url": secure.url, "ca_bundle": write_bundle(tmp_path)}
        return make_store(**(defaults | changes))

    return make


def test_all_calls_work_over_https(
    make_secure: Callable[..., S3Store], secure: FaultProxy, bucket: Bucket
) -> None:
    store = make_secure()
    etag = store.put("file", DATA, META)
    upload = store.start("parts", META, 5 * MIB)
    sent = [(number, store.put_part("parts", upload, number, PART)) for number in (1, 2)]
    store.complete("parts", upload, sent)
    store.copy("file", "copy", META, etag)
    assert bucket.objects() == {"file": DATA, "copy": DATA, "parts": PART * 2}
    assert filled(store, "parts", 5, len(PART), None) == (PART * 2)[5 : len(PART) + 5]
    assert secure.count("upload_part") == 2


def test_unknown_certificate_is_refused(
    make_secure: Callable[..., S3Store], secure: FaultProxy
) -> None:
    store = make_secure(ca_bundle="")
    for call in (store.check, lambda: store.put("file", DATA, META)):
        with pytest.raises(StoreRefused, match=r"(?i)certificate.*ca_bundle"):
            call()
    assert secure.requests == []


@pytest.fixture
def public_bundle(monkeypatch: pytest.MonkeyPatch) -> str:
    """The authorities of botocore. No variable names others."""
    for name in ("AWS_CA_BUNDLE", "REQUESTS_CA_BUNDLE", "SSL_CERT_FILE"):
        monkeypatch.delenv(name, raising=False)
    return boto3_client.get_cert_path(True)


@pytest.mark.parametrize("variable", ["AWS_CA_BUNDLE", "REQUESTS_CA_BUNDLE", "SSL_CERT_FILE"])
def test_machine_is_trusted_unless_a_bundle_is_chosen(
    make_secure, public_bundle, tmp_path, monkeypatch, variable
):
    bundles = str(tmp_path / "missing"), write_bundle(tmp_path)
    monkeypatch.setattr(authorities, "MACHINE_BUNDLES", bundles)
    make_secure(ca_bundle="").check()
    monkeypatch.setenv(variable, public_bundle)
    with pytest.raises(StoreRefused, match="CERTIFICATE_VERIFY_FAILED"):
        make_secure(ca_bundle="").check()


@pytest.mark.parametrize("is_damaged", [False, True])
def test_authorities_of_botocore_stay_trusted(
    make_secure, public_bundle, tmp_path, monkeypatch, is_damaged
):
    text = Path(public_bundle).read_text()
    (tmp_path / "machine.pem").write_text(text.replace("\nMII", "\nAAA") if is_damaged else text)
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "machine.pem"))
    monkeypatch.setattr(boto3_client, "get_cert_path", lambda _: write_bundle(tmp_path))
    make_secure(ca_bundle="").check()


def test_unsupported_checksums_error_names_the_option(
    make_secure: Callable[..., S3Store], secure: FaultProxy, bucket: Bucket
) -> None:
    """Trailing checksums are boto3's default. The proxy refuses them as Ceph 16 does, whichever Ceph is behind it."""
    secure.inject(
        s3_faults.answer(411, "MissingContentLength", ""),
        when=lambda request: "x-amz-trailer" in request.headers,
        times=None,
    )
    store = make_secure(request_checksum_calculation="when_supported")
    with pytest.raises(StoreRefused, match=r"MissingContentLength.*when_required"):
        store.put("file", DATA, META)
    assert make_secure().put("file", DATA, META)
    assert bucket.objects() == {"file": DATA}


@pytest.mark.parametrize(
    "fault",
    [
        s3_faults.slow_down(early=True),
        s3_faults.reset_before_body(),
        s3_faults.reset_in_body(MIB // 8),
        s3_faults.reset_after_body(),
        s3_faults.truncate_request(MIB // 8),
        s3_faults.truncate_request(MIB // 8, consistent=True),
        s3_faults.flip_byte_of_request(MIB // 8),
        BLACK_HOLE,
    ],
)
def test_failed_upload_over_https_stores_nothing(
    make_secure: Callable[..., S3Store], secure: FaultProxy, bucket: Bucket, fault: s3_faults.Fault
) -> None:
    rule = secure.inject(fault)
    with pytest.raises(StoreError) as caught:
        make_secure(**time_limits(fault)).put("file", DATA, META)
    assert type(caught.value) in (StoreError, TransferDamaged)
    wait_until(lambda: rule.hits, "the proxy to read the request")
    assert bucket.objects() == {}
    make_secure().put("file", DATA, META)
    assert bucket.objects() == {"file": DATA}


@pytest.mark.parametrize(
    "fault",
    [
        s3_faults.truncate_answer(MIB // 2),
        s3_faults.truncate_answer(MIB // 2, consistent=True),
        s3_faults.reset_in_answer(MIB // 2),
        STALL,
        BLACK_HOLE,
    ],
)
def test_truncated_download_over_https_fails(
    make_secure: Callable[..., S3Store], secure: FaultProxy, bucket: Bucket, fault: s3_faults.Fault
) -> None:
    etag = bucket.put("file")
    rule = secure.inject(fault)
    with pytest.raises(StoreError) as caught:
        hasty = make_secure(**time_limits(fault))
        filled(hasty, "file", 0, MIB, etag)
    assert type(caught.value) in (StoreError, TransferDamaged)
    wait_until(lambda: rule.hits, "the proxy to read the request")
    assert filled(make_secure(), "file", 0, MIB, etag) == DATA
