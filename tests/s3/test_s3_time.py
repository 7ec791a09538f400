"""Outages of S3, expired credentials and wrong clocks: uploads continue without help."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
import trio
from trio.testing import MockClock

from fs.storage.base import StoreError
from fs.storage.retry import StoreCaller
from fs.storage.s3.credentials import KeysPending
from fs.storage.s3.store import S3Store
from tests.s3.bucket import DATA, META, MIB, PART, Bucket
from tests.s3.cases import (
    CALLS,
    Maker,
    filled,
    is_expected,
)
from tests.support.services import s3_faults
from tests.support.services.fault_proxy import FaultProxy
from tests.support.services.rgw import Rgw, User
from tests.support.waiting import DEADLINE_S


def test_503_is_retried_and_reported(store: S3Store, bucket: Bucket, proxy: FaultProxy) -> None:
    """While uploads are retried, reason and number of attempts are visible."""
    etag = bucket.put("there", DATA)
    proxy.inject(s3_faults.slow_down(), times=3, operation="put_object")
    proxy.inject(s3_faults.internal_error(), times=2, operation="head_object")
    troubles = []

    async def watch(caller: StoreCaller) -> None:
        while True:
            troubles.extend(caller.troubles.values())
            await trio.sleep(0.005)

    async def main() -> None:
        caller = StoreCaller(trio.CapacityLimiter(4))
        with trio.fail_after(DEADLINE_S):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(watch, caller)
                stored = await caller.call("new", "storing", partial(store.put, "new", DATA, META))
                info = await caller.call("there", "reading", partial(store.head, "there"))
                nursery.cancel_scope.cancel()
        assert (stored, info.etag) == (etag, etag)
        assert (caller.retries, caller.troubles) == (5, {})

    trio.run(main)
    seen = {trouble.attempts for trouble in troubles if trouble.key == "new"}
    assert seen
    assert seen <= {1, 2, 3}
    assert all("SlowDown" in trouble.reason for trouble in troubles if trouble.key == "new")
    assert all(not trouble.permanent for trouble in troubles)
    assert bucket.objects()["new"] == DATA


def test_upload_succeeds_after_ten_minutes_of_503(
    store: S3Store, bucket: Bucket, proxy: FaultProxy
) -> None:
    """With a simulated clock: retries become rarer, and the upload succeeds soon after the outage."""
    clock = MockClock(autojump_threshold=0.05)
    ten_minutes_s = 600.0
    begun_s = clock.current_time()
    tried_s: list[float] = []

    def is_down(_: object) -> bool:
        tried_s.append(clock.current_time() - begun_s)
        return tried_s[-1] < ten_minutes_s

    proxy.inject(s3_faults.slow_down(), times=None, operation="put_object", when=is_down)

    async def main() -> None:
        caller = StoreCaller(trio.CapacityLimiter(4))
        await caller.call("new", "storing", partial(store.put, "new", DATA, META))

    trio.run(main, clock=clock)
    assert ten_minutes_s <= tried_s[-1] <= ten_minutes_s + 31
    assert 15 < len(tried_s) < 150
    assert bucket.objects() == {"new": DATA}


# credentials and clocks


def test_credentials_expire_during_multipart_upload(
    credentials_file: Callable[[User], None],
    make_store: Callable[..., S3Store],
    bucket: Bucket,
    proxy: FaultProxy,
    rgw: Rgw,
) -> None:
    old, new = User(rgw.access_key, rgw.secret_key), rgw.second_key()
    credentials_file(old)
    store = make_store()
    upload = store.start("file", META, 5 * MIB)
    parts = [(1, store.put_part("file", upload, 1, PART))]
    proxy.inject(s3_faults.expired_token(), when=s3_faults.signed_by(old.access_key), times=None)
    numbers = range(2, 6)

    def put_part(number: int) -> tuple[int, str]:
        return number, store.put_part("file", upload, number, PART)

    with ThreadPoolExecutor(4) as pool:
        for number in numbers:
            with pytest.raises(StoreError, match=r"ExpiredToken.*loading new ones") as caught:
                put_part(number)
            assert type(caught.value) is KeysPending
        credentials_file(new)
        with pytest.raises(StoreError, match="ExpiredToken"):
            put_part(2)  # refused once more; then the new credentials are loaded
        parts += pool.map(put_part, numbers)
    store.complete("file", upload, parts)
    assert bucket.objects() == {"file": PART * 5}
    assert {request.access_key for request in proxy.requests[-5:]} == {new.access_key}


@pytest.mark.parametrize("make", CALLS)
def test_every_call_loads_new_credentials(
    credentials_file: Callable[[User], None],
    make_store: Callable[..., S3Store],
    bucket: Bucket,
    proxy: FaultProxy,
    rgw: Rgw,
    make: Maker,
) -> None:
    old, new = User(rgw.access_key, rgw.secret_key), rgw.second_key()
    credentials_file(old)
    store = make_store()
    case = make(store, bucket)
    proxy.inject(s3_faults.expired_token(), when=s3_faults.signed_by(old.access_key), times=None)
    credentials_file(new)
    with pytest.raises(StoreError, match=r"ExpiredToken|HTTP 400") as caught:
        case.call(store)
    assert type(caught.value) is StoreError
    assert is_expected(case, case.call(store))


@pytest.mark.parametrize("ahead_s", [20 * 60, -20 * 60])
def test_calls_succeed_after_a_clock_skew_error(
    store: S3Store, bucket: Bucket, proxy: FaultProxy, rgw: Rgw, ahead_s: int
) -> None:
    fault = s3_faults.clock_skew(ahead_s, rgw.access_key, rgw.secret_key)
    rule = proxy.inject(fault, times=None)
    with pytest.raises(StoreError, match=r"RequestTimeTooSkewed.*clock") as caught:
        store.put("dir/a b", DATA, META)
    assert type(caught.value) is StoreError
    store.put("dir/a b", DATA, META)
    upload = store.start("file", META, 5 * MIB)
    with ThreadPoolExecutor(4) as pool:
        etags = list(pool.map(lambda n: store.put_part("file", upload, n, PART), range(1, 4)))
    store.complete("file", upload, list(enumerate(etags, 1)))
    assert filled(store, "file", 7, 3 * len(PART) - 7, None) == (PART * 3)[7:]
    assert [found.key for found in store.list("", deep=True).objects] == ["dir/a b", "file"]
    assert [request.status for request in proxy.requests].count(403) == 1
    rule.remove()  # the clock is corrected: Ceph refuses one request
    with pytest.raises(StoreError, match="RequestTimeTooSkewed"):
        store.head("file")
    assert store.head("file").size == 3 * len(PART)
