"""Large objects are copied in parts, side by side."""

import os
import threading

import pytest

from fs.storage.base import StoreRefused
from fs.storage.s3.copied_parts import MAX_REQUESTS, PartCopier
from tests.s3.bucket import MIB, PREFIX
from tests.support.services import s3_faults
from tests.support.waiting import DEADLINE_S


def test_default_copies_a_large_object_in_parts_at_once(store, proxy, bucket):
    data, together = os.urandom(MIB) * 65, threading.Barrier(3)

    def meet(exchange):
        together.wait(DEADLINE_S)
        exchange.relay(exchange.forward())

    proxy.inject(meet, operation="upload_part_copy", times=None)
    store.copy("small", "its copy", {}, bucket.put("small"))
    store.copy("large", "copy", {}, bucket.put("large", data))
    assert (proxy.count("copy_object"), proxy.count("upload_part_copy")) == (1, 3)
    assert bucket.objects()["copy"] == data


def test_only_the_failed_part_is_copied_again(make_store, proxy, bucket):
    data = os.urandom(12 * MIB)
    proxy.inject(s3_faults.slow_down(), operation="upload_part_copy")
    make_store(max_copy_bytes=5 * MIB).copy("f", "copy", {}, bucket.put("f", data))
    assert proxy.count("upload_part_copy") == 4 and bucket.objects()["copy"] == data


def test_object_with_tags_is_copied_whole(make_store, proxy, bucket):
    """Amazon S3 copies the tags then. Ceph 16 drops them with the old metadata."""
    client, name = bucket.client, bucket.name
    client.put_object(Bucket=name, Key=f"{PREFIX}/f", Body=bytes(6 * MIB), Tagging="keep=yes")
    store = make_store(max_copy_bytes=5 * MIB)
    assert not store.start_copy("f", "copy", {}, store.head("f").etag)
    store.copy("f", "copy", {}, None)
    assert (proxy.count("copy_object"), proxy.count("upload_part_copy")) == (1, 0)


def test_another_client_copies_the_parts_of_a_copy(make_store, bucket):
    store, other, data = make_store(), make_store(), os.urandom(6 * MIB)
    etag = store.put("f", data, {"author": "lab"})
    upload_id = store.start_copy("f", "copy", {"ckptfs-kind": "file"}, etag)
    spans = enumerate((range(5 * MIB), range(5 * MIB, 6 * MIB)), 1)
    parts = [(n, other.copy_part("copy", upload_id, n, "f", etag, span)) for n, span in spans]
    assert "copy" not in bucket.objects()
    store.complete("copy", upload_id, parts)
    assert bucket.objects()["copy"] == data
    assert store.head("copy").meta == {"author": "lab", "ckptfs-kind": "file"}


def test_refusal_ends_a_copy_and_frees_its_requests():
    copier, asked = PartCopier(), []

    def refuse(number):
        asked.append(number)
        raise StoreRefused("AccessDenied")

    with pytest.raises(StoreRefused):
        copier.run(refuse, 10_000)
    assert len(asked) == len(set(asked)) <= MAX_REQUESTS + 1
    together = threading.Barrier(MAX_REQUESTS)
    parts = copier.run(lambda number: str(together.wait(DEADLINE_S) * 0), MAX_REQUESTS)
    assert parts == [(number, "0") for number in range(1, MAX_REQUESTS + 1)]
