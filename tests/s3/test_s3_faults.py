"""Every call of the S3 store with every fault of the network and the service.

Each call ends in time with the right type of error, which names the object. Repeating it gives the result that the
first call would have had. No call wrongly reports an object as stored, read or missing.
"""

import os
import random
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from fs.storage.base import (
    ObjectMissing,
    ObjectStore,
    StoreError,
    StoreRefused,
    TransferDamaged,
    UploadMissing,
)
from fs.storage.s3.store import S3Store
from tests.s3.bucket import DATA, META, MIB, PART, Bucket
from tests.s3.cases import (
    CALLS,
    NOT_STORED,
    SHORT_S,
    SILENT,
    SMALL_PART,
    STORED,
    Case,
    Maker,
    begin_upload,
    complete,
    complete_again,
    filled,
    is_expected,
    start,
)
from tests.support.services import s3_faults
from tests.support.services.exchange import Fault
from tests.support.services.fault_proxy import FaultProxy
from tests.support.services.rgw import Rgw
from tests.support.waiting import DEADLINE_S
from tests.support.workloads import seeds


@pytest.mark.parametrize("make", CALLS)
def test_retry_after_temporary_error_gives_same_result(
    store: S3Store, bucket: Bucket, proxy: FaultProxy, subtests: pytest.Subtests, make: Maker
) -> None:
    for name, fault in (NOT_STORED | STORED).items():
        bucket.clear()
        case = make(store, bucket)
        with subtests.test(name):
            before = proxy.count(case.operation)
            rule = proxy.inject(fault, operation=case.operation)
            with pytest.raises(StoreError, match=r"s3://bucket-\d+/ckpt") as caught:
                case.call(store)
            # no retries
            assert (rule.hits, proxy.count(case.operation)) == (1, before + 1)
            check_next_try(store, bucket, make, case, caught.value, name in STORED)


@pytest.mark.long
@pytest.mark.parametrize("fault", SILENT)
def test_calls_without_an_answer_time_out(
    make_store: Callable[..., S3Store],
    rgw: Rgw,
    proxy: FaultProxy,
    subtests: pytest.Subtests,
    fault: str,
) -> None:
    """All calls run concurrently, each in its own bucket."""
    buckets = [Bucket(rgw) for _ in CALLS]
    stores = [make_store(bucket.name) for bucket in buckets]
    cases = [
        make(store, bucket) for make, store, bucket in zip(CALLS, stores, buckets, strict=True)
    ]
    waited_for = {
        (bucket.name, case.operation) for bucket, case in zip(buckets, cases, strict=True)
    }

    def fails_in_time(bucket: Bucket, store: S3Store, case: Case) -> StoreError:
        hasty = make_store(bucket.name, connect_timeout_s=SHORT_S, read_timeout_s=SHORT_S)
        started_s = time.monotonic()
        with pytest.raises(StoreError, match=r"s3://bucket-\d+/ckpt") as caught:
            case.call(hasty)
        assert time.monotonic() - started_s < DEADLINE_S
        return caught.value

    with (
        proxy.inject(
            SILENT[fault], when=lambda r: (r.bucket, r.operation) in waited_for, times=None
        ) as rule,
        ThreadPoolExecutor(len(CALLS)) as pool,
    ):
        errors = list(pool.map(fails_in_time, buckets, stores, cases))
    assert rule.hits == len(CALLS)
    for make, store, bucket, case, error in zip(CALLS, stores, buckets, cases, errors, strict=True):
        with subtests.test(make.__name__):
            check_next_try(store, bucket, make, case, error, fault == "then-nothing")


def check_next_try(
    store: ObjectStore, bucket: Bucket, make: Maker, case: Case, error: StoreError, stored: bool
) -> None:
    if make is complete and stored:
        # the call has checked that the upload does not exist any more
        assert type(error) is UploadMissing
        complete_again(store, case)
    else:
        assert type(error) is StoreError
        if case.happened is not None:
            assert case.happened() is stored
        assert is_expected(case, case.call(store))
    if make is start and stored:
        assert len(bucket.uploads()) == 2  # AbandonedUploads aborts the first one later
    assert case.happened is None or case.happened()


@pytest.mark.parametrize("make", CALLS)
def test_refused_call_succeeds_once_the_cause_is_fixed(
    store: S3Store, bucket: Bucket, proxy: FaultProxy, make: Maker
) -> None:
    case = make(store, bucket)
    for refusal, hint in (
        (s3_faults.access_denied(), "AccessDenied.*check the policies"),
        (s3_faults.no_such_bucket(), "NoSuchBucket.*create the bucket"),
    ):
        with proxy.inject(refusal, times=None):
            for _ in range(2):
                with pytest.raises(StoreRefused, match=rf"s3://bucket-\d+/ckpt.*{hint}"):
                    case.call(store)
    assert is_expected(case, case.call(store))
    assert case.happened is None or case.happened()


BODY_FAULTS = [
    (s3_faults.reset_in_body(MIB // 8), StoreError),
    (s3_faults.truncate_request(MIB // 8), StoreError),
    (s3_faults.truncate_request(MIB // 8, consistent=True), TransferDamaged),
    (s3_faults.flip_byte_of_request(MIB // 8), TransferDamaged),
]


@pytest.mark.parametrize(("fault", "kind"), BODY_FAULTS)
def test_damaged_body_is_not_stored(
    store: S3Store, bucket: Bucket, proxy: FaultProxy, fault: Fault, kind: type[StoreError]
) -> None:
    etag = bucket.put("file", b"as it was")
    proxy.inject(fault, operation="put_object")
    with pytest.raises(StoreError) as caught:
        store.put("file", DATA, META)
    assert type(caught.value) is kind
    assert store.head("file").etag == etag
    store.put("file", DATA, META)
    assert bucket.objects() == {"file": DATA}


@pytest.mark.parametrize(("fault", "kind"), BODY_FAULTS)
def test_damaged_part_is_not_stored(
    store: S3Store, bucket: Bucket, proxy: FaultProxy, fault: Fault, kind: type[StoreError]
) -> None:
    upload, sent = begin_upload(store)
    proxy.inject(fault, operation="upload_part")
    with pytest.raises(StoreError) as caught:
        store.put_part("parts", upload, 1, os.urandom(len(SMALL_PART)))
    assert type(caught.value) is kind
    assert [(part.number, part.etag) for part in store.parts("parts", upload)] == sent
    store.complete("parts", upload, sent)
    assert bucket.objects() == {"parts": SMALL_PART}


@pytest.mark.parametrize("body_bytes", [0, 64 * MIB])
def test_silent_store_times_out_during_upload(
    hasty: S3Store, store: S3Store, proxy: FaultProxy, body_bytes: int
) -> None:
    """Also in the middle of a body that the service does not read: each chunk has the timeout of a connect."""
    rule = proxy.inject(s3_faults.black_hole(), times=None)
    body = bytes(body_bytes)
    started_s = time.monotonic()
    with ThreadPoolExecutor(3) as pool:
        waiting = [pool.submit(hasty.put, f"{n}", body, META) for n in range(3)]
        errors = [future.exception() for future in waiting]
    assert time.monotonic() - started_s < DEADLINE_S
    assert [type(error) for error in errors] == [StoreError] * 3
    rule.remove()
    store.put("0", b"x", META)


def test_slow_answer_is_not_a_timeout(
    make_store: Callable[..., S3Store], bucket: Bucket, proxy: FaultProxy
) -> None:
    """read_timeout_s bounds silence, not the whole transfer."""
    etag = bucket.put("file")
    proxy.inject(s3_faults.slow(bytes_per_s=0.3 * MIB), times=None)
    started_s = time.monotonic()
    assert filled(make_store(read_timeout_s=3.0), "file", 0, MIB, etag) == DATA
    assert time.monotonic() - started_s > 3.0


def test_random_faults_do_not_change_results(
    make_store: Callable[..., S3Store], bucket: Bucket, proxy: FaultProxy
) -> None:
    """Four threads with random faults: if each call is retried until it succeeds, the bucket is as without faults."""
    seed = seeds.seed()
    rng = random.Random(seed)
    faults = [
        *NOT_STORED.values(),
        *STORED.values(),
        *SILENT.values(),
        s3_faults.reset_in_body(9000),
        s3_faults.truncate_request(9000),
        s3_faults.truncate_request(9000, consistent=True),
        s3_faults.flip_byte_of_request(9000),
        s3_faults.truncate_answer(9),
        s3_faults.reset_in_answer(9),
    ]
    for fault in faults:
        proxy.inject(fault, when=lambda _: rng.random() < 0.025, times=None)
    store = make_store(connect_timeout_s=0.7, read_timeout_s=0.7)
    part = PART

    def insist(function: Callable[[], Any]) -> Any:
        for _ in range(60):
            try:
                return function()
            except ObjectMissing, UploadMissing:
                raise
            except StoreError as error:
                assert not isinstance(error, StoreRefused), error
        raise AssertionError("the call failed 60 times")

    def one(number: int) -> None:
        small, large = f"small-{number}", f"large-{number}"
        insist(lambda: store.put(small, DATA[number:], META))
        with pytest.raises(ObjectMissing):
            insist(lambda: store.head(f"nothing-{number}"))
        upload = insist(lambda: store.start(large, META, 5 * MIB))
        etags = [insist(lambda n=n: store.put_part(large, upload, n, part)) for n in range(1, 3)]
        try:
            insist(lambda: store.complete(large, upload, list(enumerate(etags, 1))))
        except UploadMissing:
            assert insist(lambda: store.head(large)).size == 2 * len(part)
        etag = insist(lambda: store.head(large)).etag
        found = insist(lambda: filled(store, large, number, 2 * len(part) - number, etag))
        assert found == (part * 2)[number:]
        insist(lambda: store.copy(small, f"copy-{number}", META, None))
        insist(lambda: store.delete(small))

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(one, range(8)))
    proxy.heal()
    expected = {f"copy-{n}": DATA[n:] for n in range(8)}
    expected |= {f"large-{n}": part * 2 for n in range(8)}
    assert bucket.objects() == expected
    assert len([request for request in proxy.requests if request.fault]) > 20
