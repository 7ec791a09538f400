"""Truncated, empty and contradictory answers of S3 are errors."""

import itertools
import os
import re
import time
from collections.abc import Callable
from typing import Any

import pytest

from fs.storage.base import ObjectChanged, StoreError, TransferDamaged, UploadMissing
from fs.storage.s3.store import S3Store
from tests.s3.bucket import DATA, META, MIB, Bucket
from tests.s3.cases import (
    READ_ONLY,
    Maker,
    complete,
    complete_again,
    copy,
    filled,
    head,
    is_expected,
    list_page,
    read,
    read_into,
)
from tests.support.services import s3_faults
from tests.support.services.exchange import Exchange
from tests.support.services.fault_proxy import FaultProxy
from tests.support.services.http_wire import Head
from tests.support.waiting import wait_until

# truncated answers


@pytest.mark.parametrize("make", READ_ONLY[1:])
def test_truncated_answer_is_an_error(
    store: S3Store, bucket: Bucket, proxy: FaultProxy, subtests: pytest.Subtests, make: Maker
) -> None:
    case = make(store, bucket)
    for count, consistent in itertools.product((0, 1, 60), (False, True)):
        with subtests.test(f"{count} bytes, {consistent=}"):
            fault = s3_faults.truncate_answer(count, consistent=consistent)
            proxy.inject(fault, operation=case.operation)
            if make is read and consistent:
                # the length header was changed too; only the checksums of the file can show this
                assert case.call(store) == DATA[:count]
            else:
                with pytest.raises(StoreError, match=r"s3://bucket-\d+/ckpt") as caught:
                    case.call(store)
                assert type(caught.value) in (StoreError, TransferDamaged)
            assert case.call(store) == case.expected


@pytest.mark.parametrize("make", [read, read_into, list_page])
@pytest.mark.parametrize("kind", [s3_faults.reset_in_answer, s3_faults.stall_in_answer])
def test_reset_or_stall_in_answer_is_an_error(
    hasty: S3Store, store: S3Store, bucket: Bucket, proxy: FaultProxy, make: Maker, kind: Any
) -> None:
    case = make(store, bucket)
    stalls = kind is s3_faults.stall_in_answer
    rule = proxy.inject(kind(40 if make is list_page else MIB // 2), operation=case.operation)
    with pytest.raises(StoreError, match=r"s3://bucket-\d+/ckpt") as caught:
        case.call(hasty if stalls else store)
    assert type(caught.value) in (StoreError, TransferDamaged)
    assert bool(re.search(r"time(d )?out", str(caught.value), re.IGNORECASE)) == stalls
    wait_until(lambda: rule.hits, "the proxy to read the request")
    assert case.call(store) == case.expected


@pytest.mark.parametrize("make", [head, read, read_into, list_page])
def test_truncated_refusal_is_temporary(
    hasty: S3Store,
    store: S3Store,
    bucket: Bucket,
    proxy: FaultProxy,
    subtests: pytest.Subtests,
    make: Maker,
) -> None:
    """Half of a "no such key" must not count as a missing object."""
    case = make(store, bucket)
    body = s3_faults.error_xml("NoSuchKey", "x" * 500)

    def refuse_in_part(exchange: Exchange) -> None:
        head = Head("HTTP/1.1 404 Not Found", [("Content-Length", str(len(body)))])
        exchange.relay(head, [] if exchange.request.method == "HEAD" else [body[:99]])
        if exchange.request.method != "HEAD":
            time.sleep(0.02)
            {"reset": exchange.reset, "cut": exchange.end, "stall": exchange.hang}[spoil]()

    for spoil in ("reset", "cut", "stall") if make is read else ("reset", "cut"):
        with subtests.test(spoil):
            with proxy.inject(refuse_in_part, times=None), pytest.raises(StoreError) as caught:
                case.call(hasty if spoil == "stall" else store)
            assert type(caught.value) is StoreError
            assert case.call(store) == case.expected


# successful status, but no success


@pytest.mark.parametrize("keepalive", [False, True])
@pytest.mark.parametrize("stored", [False, True])
@pytest.mark.parametrize("make", [complete, copy])
def test_error_in_successful_answer_is_an_error(
    store: S3Store, bucket: Bucket, proxy: FaultProxy, make: Maker, stored: bool, keepalive: bool
) -> None:
    case = make(store, bucket)
    assert case.happened is not None
    proxy.inject(
        s3_faults.error_in_success(stored=stored, keepalive=keepalive), operation=case.operation
    )
    with pytest.raises(StoreError) as caught:
        case.call(store)
    assert case.happened() is stored
    if make is complete and stored:
        assert type(caught.value) is UploadMissing
        complete_again(store, case)
    else:
        assert type(caught.value) is StoreError
        assert is_expected(case, case.call(store))
    assert case.happened()


def test_failed_copy_in_parts_leaves_no_upload(
    store: S3Store, bucket: Bucket, proxy: FaultProxy
) -> None:
    store.limits = store.limits._replace(max_copy_bytes=MIB)
    store.copy_part_bytes = 5 * MIB
    data = os.urandom(12 * MIB)
    etag = bucket.put("there", data)
    for operation in ("upload_part_copy", "complete_multipart_upload"):
        fault = s3_faults.error_in_success(stored=False)
        with (
            proxy.inject(fault, operation=operation, times=None),
            pytest.raises(StoreError) as caught,
        ):
            store.copy("there", "new", META, etag)
        assert type(caught.value) is StoreError
        assert bucket.uploads() == []
        assert "new" not in bucket.objects()
    store.copy("there", "new", META, etag)
    assert bucket.objects()["new"] == data


def test_empty_success_is_an_error(store: S3Store, bucket: Bucket, proxy: FaultProxy) -> None:
    etag = bucket.put("there")

    def empty(exchange: Exchange) -> None:
        exchange.relay(Head("HTTP/1.1 200 OK", [("Connection", "close")]), [])
        exchange.end()

    calls: list[Callable[[], Any]] = [
        lambda: store.head("there"),
        lambda: store.read("there", MIB),
        lambda: filled(store, "there", 0, MIB, etag),
        lambda: store.put("there", DATA, META),
        lambda: store.copy("there", "new", META, etag),
        lambda: store.start("parts", META, 5 * MIB),
    ]
    for call in calls:
        with proxy.inject(empty, times=None), pytest.raises(StoreError) as caught:
            call()
        # without an ETag the object counts as replaced
        assert type(caught.value) in (StoreError, TransferDamaged, ObjectChanged)
    assert store.head("there").etag == etag
