"""Helpers for the tests of object stores."""

import os
from collections.abc import Iterator

from fs.storage.base import ObjectStore
from fs.storage.options import S3Options
from fs.storage.s3.store import S3Store

MIB = 1 << 20


def s3_options(rgw: object, **changes: object) -> S3Options:
    """Returns options for the test gateway."""
    return S3Options(endpoint_url=rgw.endpoint_url, region="us-east-1", **changes)  # type: ignore


def s3_store(rgw: object, prefix: str = "ckpt/run 1", bucket: str | None = None) -> S3Store:
    """Returns a store in a new bucket."""
    return S3Store(bucket or rgw.new_bucket(), prefix, s3_options(rgw))  # type: ignore


def read(store: ObjectStore, key: str, offset: int = 0, length: int | None = None) -> bytes:
    """Reads bytes of the current version of an object."""
    info = store.head(key)
    buffer = bytearray(info.size - offset if length is None else length)
    store.read_into(key, offset, memoryview(buffer), info.etag)
    return bytes(buffer)


def listed(
    store: ObjectStore, prefix: str = "", *, deep: bool = False
) -> tuple[list[str], list[str]]:
    """Returns (keys, prefixes) of all pages. Fails if the listing does not end."""
    keys: list[str] = []
    prefixes: list[str] = []
    for page in pages(store, prefix, deep):
        keys += page[0]
        prefixes += page[1]
    return keys, prefixes


def pages(store: ObjectStore, prefix: str, deep: bool) -> Iterator[tuple[list[str], list[str]]]:
    """Yields the pages of a listing as (keys, prefixes)."""
    token: str | None = None
    for _ in range(1000):
        page = store.list(prefix, deep=deep, token=token)
        yield [found.key for found in page.objects], page.prefixes
        token = page.next_token
        if token is None:
            return
    raise AssertionError("the listing does not end")


def random_bytes(size: int) -> bytes:
    """Returns random bytes, so that no mistake can produce equal contents."""
    return os.urandom(size)


def let_attempts_finish(monkeypatch):
    """Makes a short time limit end the retries of a call, but never an attempt that a busy machine has delayed."""

    async def run_here(call, **_):
        return call()

    monkeypatch.setattr("fs.storage.single_flight.run_in_thread", run_here)
