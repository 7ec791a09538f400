"""Tests the in-memory store that other tests use, and its planned faults."""

import time

import pytest

from fs.storage.base import ObjectMissing, StoreError, StoreRefused
from tests.fs.storage.lib import MIB, read
from tests.support.nodes.memory_store import Change, MemoryStore
from tests.support.nodes.store_faults import Call, FaultError, FaultPlan


def test_history_has_all_changes_in_order() -> None:
    store = MemoryStore(min_part_bytes=1)
    first = store.put("a", b"x", {})
    upload_id = store.start("b", {}, 5 * MIB)
    part = store.put_part("b", upload_id, 1, b"y")
    second = store.complete("b", upload_id, [(1, part)])
    third = store.copy("a", "c", {}, None)
    store.delete("a")
    store.delete("a")
    store.read("b", 10)
    assert store.history == [
        Change("put", "a", first),
        Change("complete", "b", second),
        Change("copy", "c", third),
        Change("delete", "a", ""),
    ]


def test_calls_can_fail_before_or_after_the_change() -> None:
    store = MemoryStore()
    store.plan.fail("put", times=2)
    for _ in range(2):
        with pytest.raises(FaultError):
            store.put("a", b"x", {})
    assert store.history == []
    store.plan.fail("put", when="after", error=StoreRefused("denied"))
    with pytest.raises(StoreRefused, match="denied"):
        store.put("a", b"x", {})
    assert read(store, "a") == b"x"  # stored, although the call failed
    store.put("a", b"y", {})


def test_faults_can_match_a_key_or_the_nth_call() -> None:
    store = MemoryStore()
    store.plan.fail("put", key="b", times=-1)
    store.plan.fail("head", skip=2)
    store.put("a", b"x", {})
    for _ in range(3):
        with pytest.raises(StoreError):
            store.put("b", b"x", {})
    store.head("a")
    store.head("a")
    with pytest.raises(FaultError):
        store.head("a")
    store.head("a")
    store.plan.clear()
    store.put("b", b"x", {})


def test_a_plan_can_corrupt_reads() -> None:
    store = MemoryStore()
    store.put("a", b"\x00\x01\x02", {})
    store.plan.flip(0, 2)
    assert read(store, "a") == b"\xff\x01\xfd"
    assert read(store, "a") == b"\x00\x01\x02"


def test_a_plan_can_delay_calls() -> None:
    store = MemoryStore()
    store.plan.delay(0.05, "put", times=1)
    started_s = time.monotonic()
    store.put("a", b"x", {})
    assert time.monotonic() - started_s >= 0.05
    assert [call.operation for call in store.plan.calls] == ["put"]


def test_a_function_can_decide_which_calls_fail() -> None:
    seen: list[tuple[Call, str]] = []

    def decide(call: Call, when: str) -> None:
        seen.append((call, when))
        if call.number == 2 and when == "before":
            raise StoreError("the second call")

    store = MemoryStore(FaultPlan(decide))
    store.put("a", b"x", {})
    with pytest.raises(StoreError, match="second"):
        store.delete("a")
    store.delete("a")
    with pytest.raises(ObjectMissing):
        store.head("a")
    assert [(call.operation, when) for call, when in seen] == [
        ("put", "before"),
        ("put", "after"),
        ("delete", "before"),
        ("delete", "before"),
        ("delete", "after"),
        ("head", "before"),
    ]


def test_limits_are_those_of_s3() -> None:
    store = MemoryStore()
    upload_id = store.start("a", {}, 5 * MIB)
    parts = [(n, store.put_part("a", upload_id, n, b"too small")) for n in (1, 2)]
    for call in (
        lambda: store.complete("a", upload_id, parts),
        lambda: store.put("x" * 1025, b"", {}),
        lambda: store.put("a", b"", {"ckptfs-a": "x" * 2048}),
        lambda: store.put("a", b"", {"ckptfs-a": "ü"}),
        lambda: store.put_part("a", upload_id, 10_001, b""),
    ):
        with pytest.raises(StoreRefused):
            call()
    assert store.history == []
