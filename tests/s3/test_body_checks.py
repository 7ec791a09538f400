"""Large bodies over https are not signed, unless the service or the user wants that."""

import base64
import zlib

import pytest

from fs.storage.base import StoreRefused, TransferDamaged
from tests.s3.bucket import DATA, META, PART
from tests.s3.test_s3_https import make_secure, secure
from tests.support.services import s3_faults

_ = make_secure, secure  # fixtures
CRC = "x-amz-checksum-crc32"


def is_unsigned(request):
    return request.headers["x-amz-content-sha256"] == "UNSIGNED-PAYLOAD"


def forms(proxy, operation="put_object"):
    return [
        "crc" if CRC in each.headers else "unsigned" if is_unsigned(each) else "signed"
        for each in proxy.seen(operation)
    ]


def test_large_bodies_are_unsigned_and_lose_an_ignored_crc(make_secure, secure, bucket):
    store = make_secure()
    upload = store.start("parts", META, len(PART))
    parts = [(number, store.put_part("parts", upload, number, PART)) for number in (1, 2)]
    store.complete("parts", upload, parts)
    store.put("small", DATA, META)
    assert forms(secure, "upload_part") == ["crc", "unsigned"]  # Ceph 16 confirms no CRC32
    first = secure.seen("upload_part")[0]
    assert is_unsigned(first)
    assert base64.b64decode(first.headers[CRC]) == zlib.crc32(PART).to_bytes(4, "big")
    assert forms(secure) == ["signed"]
    assert bucket.objects() == {"parts": PART * 2, "small": DATA}


def test_crc_stays_while_the_service_confirms_it(make_secure, secure):
    store = make_secure()
    store._client._client.meta.events.register(
        "after-call.s3.PutObject", lambda parsed, **_: parsed.update(ChecksumCRC32="AAAAAA==")
    )
    for name in "ab":
        store.put(name, PART, META)
    assert forms(secure) == ["crc", "crc"]


@pytest.mark.parametrize(
    ("status", "code", "refuses", "expected"),
    [
        (403, "AccessDenied", is_unsigned, ["crc", "signed", "signed"]),
        (400, "InvalidRequest", lambda each: CRC in each.headers, ["crc", "unsigned", "unsigned"]),
        (400, "ExcessHeaderValues", is_unsigned, ["crc", "unsigned", "signed", "signed"]),
        (403, "SignatureDoesNotMatch", lambda r: CRC in r.headers, ["crc", "unsigned", "unsigned"]),
        (501, "NotImplemented", is_unsigned, ["crc", "unsigned", "signed", "signed"]),
    ],
)
def test_refused_form_is_replaced(make_secure, secure, bucket, status, code, refuses, expected):
    secure.inject(s3_faults.answer(status, code), when=refuses, times=None)
    store = make_secure()
    for name in "ab":
        store.put(name, PART, META)
    assert forms(secure) == expected
    assert bucket.objects() == {"a": PART, "b": PART}


@pytest.mark.parametrize(
    ("status", "code", "error"),
    [
        (403, "AccessDenied", StoreRefused),
        (403, "SignatureDoesNotMatch", StoreRefused),
        (400, "BadDigest", TransferDamaged),
    ],
)
def test_other_errors_change_no_form(make_secure, secure, status, code, error):
    store = make_secure()
    with secure.inject(s3_faults.answer(status, code), times=None), pytest.raises(error):
        store.put("a", PART, META)
    store.put("a", PART, META)
    assert forms(secure)[-1] == "crc"


def test_bodies_are_signed_without_tls_and_on_request(make_store, make_secure, secure, proxy):
    make_store().put("a", PART, META)
    secure.inject(s3_faults.flip_byte_of_request(len(PART) // 2))
    with pytest.raises(TransferDamaged):
        make_secure(sign_bodies=True).put("a", PART, META)
    assert forms(proxy) == forms(secure) == ["signed"]
