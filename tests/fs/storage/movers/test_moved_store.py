"""Parts and ranges that a mover transfers to and from a real S3 service."""

import random
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest

from fs.storage.base import ObjectChanged, ObjectMissing, UploadMissing
from fs.storage.body import FileBody
from fs.storage.checksums import digest
from fs.storage.movers.buffers import new_buffer
from fs.storage.options import S3Options, open_store
from fs.storage.range_sink import RangeSink
from fs.storage.request_metrics import MeteredStore
from fs.storage.s3.mover_store import MovedStore, store_movers
from tests.fs.storage.conftest import credentials  # noqa: F401
from tests.fs.storage.movers.lib import pool_of, start_mover
from tests.support.harness import kill_pid
from tests.support.services.rgw import Rgw
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.services, pytest.mark.usefixtures("credentials")]

MIB = 1 << 20
DATA = random.Random(1).randbytes(3 * MIB)


@pytest.fixture
def site(rgw: Rgw) -> Iterator[SimpleNamespace]:
    """`moved` wraps `here`, which counts the requests that the worker sends itself."""
    bucket = rgw.new_bucket()
    options = S3Options(endpoint_url=rgw.endpoint_url, addressing_style="path")
    here = MeteredStore(open_store(f"s3://{bucket}/prefix", options))
    with pool_of(store_movers(bucket, "prefix", options)) as pool:
        yield SimpleNamespace(here=here, pool=pool, moved=MovedStore(here, pool))


def read(store: MovedStore, key: str, offset: int, etag: str | None) -> bytes:
    view = memoryview(new_buffer(len(DATA)))[offset:]
    store.read_into(key, offset, view, etag)
    return bytes(view)


def test_mover_gives_the_results_and_errors_of_the_store(
    site: SimpleNamespace, tmp_path: Path
) -> None:
    store = site.moved
    start_mover(site.pool)
    (tmp_path / "file").write_bytes(b"head" + DATA + b"tail")
    with (tmp_path / "file").open("rb") as file:
        body = FileBody(file.fileno(), 4, len(DATA))
        upload_id = store.start("a", {}, 5 * MIB)
        etag = store.complete("a", upload_id, [(1, store.put_part("a", upload_id, 1, body))])
        assert body.digest() == digest(DATA)
        with pytest.raises(UploadMissing):
            store.put_part("a", upload_id, 1, body)
    assert read(store, "a", 77, etag) == DATA[77:]
    with pytest.raises(ObjectChanged):
        read(store, "a", 0, "another")
    with pytest.raises(ObjectMissing):
        read(store, "b", 0, None)
    assert not {"put_part", "read_into"} & {name for name, _ in site.here.calls}


@pytest.mark.parametrize("mover", ["none", "working", "killed", "abandoned"])
def test_a_range_passes_through_a_small_window(site: SimpleNamespace, mover: str) -> None:
    etag, pid = site.here.put("a", DATA, {}), 0 if mover == "none" else start_mover(site.pool)
    received, window = bytearray(len(DATA) - 77), memoryview(new_buffer(MIB))

    def take(position: int, data: memoryview) -> None:
        received[position : position + len(data)] = data
        if mover == "killed" and not position:
            kill_pid(pid, signal.SIGKILL)

    if mover == "abandoned":
        with pytest.raises(ZeroDivisionError):
            site.moved.stream("a", 0, RangeSink(len(DATA), window, lambda *_: 1 / 0), etag)
    site.moved.stream("a", 77, RangeSink(len(received), window, take), etag)
    assert received == DATA[77:]
    if mover != "killed":  # it may have sent the next window
        assert site.here.received_bytes == len(received) * (mover == "none")


def test_worker_repeats_the_request_of_a_killed_mover(site: SimpleNamespace) -> None:
    etag, pid = site.here.put("a", DATA, {}), start_mover(site.pool)
    kill_pid(pid, signal.SIGSTOP)
    (mover,) = site.pool._movers
    with ThreadPoolExecutor(1) as threads:
        reading = threads.submit(read, site.moved, "a", 0, etag)
        wait_until(lambda: mover.working or reading.done(), "the order")
        kill_pid(pid, signal.SIGKILL)
        assert reading.result() == DATA
    assert site.here.calls["read_into", "ok"] == 1


def test_worker_repeats_a_request_that_is_refused_to_a_mover(
    site: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    etag = site.here.put("a", DATA, {})
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "wrong")
    start_mover(site.pool)
    assert read(site.moved, "a", 0, etag) == DATA
    assert site.here.calls["read_into", "ok"] == 1
