"""Tests of fs.storage.ownership: only one mount or cluster at a time may change an object store."""

import os
import subprocess
import time
from collections.abc import Iterator

import msgspec.structs
import pytest
import trio

from fs.safety_times import EXPIRED_S
from fs.storage import nested_stores, ownership
from fs.storage.base import OWNER_KEY, StoreError, StoreRefused
from fs.storage.directory.store import DirectoryStore
from fs.storage.liveness import judge_life
from fs.storage.owner import Owned, Owner
from fs.storage.ownership import OwnedStore, Ownership
from fs.storage.process import Process
from tests.fs.storage.lib import s3_store
from tests.support.nodes.memory_store import MemoryStore
from tests.support.waiting import DEADLINE_S


@pytest.fixture
def process() -> Iterator[subprocess.Popen[bytes]]:
    """A process that stands for the supervisor of another mount."""
    with subprocess.Popen(["sleep", "60"]) as process:
        yield process
        process.kill()


def claimed(
    store: MemoryStore, me: Owner, *, knows: bool = False, take_over: bool = False
) -> Ownership:
    made = Ownership(store, me, knows=knows, takes_over=take_over)
    made.claim()
    return made


def test_store_can_be_taken_only_from_a_dead_owner(process: subprocess.Popen[bytes]) -> None:
    store = MemoryStore()
    me = Owner.of_mount("mine", "/run/a", os.getpid())
    other = Owner.of_mount("other", "/run/b", process.pid)
    claimed(store, other)
    with pytest.raises(Owned, match=r"/run/b on .* --take-over.* without --new-cluster"):
        claimed(store, me)
    claimed(store, other)  # the same mount after a restart
    process.kill()
    process.wait()
    claimed(store, me)
    with pytest.raises(Owned, match="belongs to mount /run/a"):
        claimed(store, msgspec.structs.replace(other, process=Process.of(1)))


def test_claim_of_another_machine_expires() -> None:
    now_ns = time.time_ns()
    mine = Process.of(os.getpid())
    me = Owner("mine", "mount /run/a on one", mine, now_ns)
    elsewhere = msgspec.structs.replace(mine, boot_id="another")
    other = Owner("other", "mount /run/a on two", elsewhere, now_ns)
    expired = msgspec.structs.replace(other, renewed_ns=now_ns - int(EXPIRED_S * 1e9) - 1)

    def is_over(owner: Owner, judge: Owner = me) -> bool:
        return judge_life(owner.evidence_for(judge)).is_over

    assert not is_over(other) and is_over(expired)
    assert is_over(msgspec.structs.replace(other, released=True))
    # a machine with the same host name
    assert not is_over(msgspec.structs.replace(other, name=me.name))
    cluster = Owner("c", "cluster c", None, now_ns)
    assert not is_over(cluster) and not is_over(me, cluster)


def test_arena_older_than_the_store_is_refused() -> None:
    store = MemoryStore()
    me = Owner.of_mount("mine", "/run/a", os.getpid())
    trio.run(claimed(store, me).release)
    trio.run(claimed(store, Owner("other", "mount /run/b on two")).release)
    with pytest.raises(Owned, match=r"changed by mount /run/b .* --set-aside"):
        claimed(store, me, knows=True)
    claimed(store, me, knows=True, take_over=True)


def test_replaced_owner_stops_uploading(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ownership, "RENEW_S", 0.01)
    store = MemoryStore()
    first = claimed(store, Owner.of_mount("first", "/run/a", os.getpid()))
    owned = OwnedStore(store, first)
    owned.put("f", b"1", {})
    claimed(store, Owner("second", "mount /run/b on two"), take_over=True)

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(first.run)
            with trio.fail_after(DEADLINE_S):
                while not first.warnings():  # noqa: ASYNC110
                    await trio.sleep(0.01)
            nursery.cancel_scope.cancel()

    trio.run(main)
    for call in (
        lambda: owned.put("f", b"2", {}),
        lambda: owned.delete("f"),
        lambda: owned.copy("f", "g", {}, None),
        lambda: owned.complete("f", "id", []),
    ):
        with pytest.raises(StoreRefused, match="taken over by mount /run/b"):
            call()
    assert owned.read("f", 10)[0] == b"1"


def test_no_change_before_the_store_is_claimed() -> None:
    made = Ownership(MemoryStore(), Owner("mine", "mount /run/a"))
    with pytest.raises(StoreError, match="no ownership lease yet"):
        OwnedStore(MemoryStore(), made).put("f", b"1", {})


def test_one_of_two_simultaneous_claims_wins(store, monkeypatch) -> None:
    put = store.put

    def put_late(*args):
        monkeypatch.setattr(store, "put", put)
        claimed(store, Owner("fast", "fast"))
        return put(*args)

    monkeypatch.setattr(store, "put", put_late)
    with pytest.raises(Owned, match="belongs to fast"):
        claimed(store, Owner("slow", "slow"))


def test_release_keeps_the_claim_of_a_successor() -> None:
    store = MemoryStore()
    first = claimed(store, Owner("first", "first"))
    claimed(store, Owner("second", "second"), take_over=True)
    trio.run(first.release)
    with pytest.raises(Owned, match="for second, which owns"):
        claimed(store, Owner("third", "third"))


@pytest.fixture(params=["directory", pytest.param("s3", marks=pytest.mark.services)])
def store_at(request, tmp_path):
    """Returns a function that opens a prefix of one bucket or directory."""
    if request.param == "s3":
        request.getfixturevalue("credentials")
        rgw = request.getfixturevalue("rgw")
        bucket = rgw.new_bucket()
        return lambda prefix: s3_store(rgw, prefix, bucket)

    def open_directory(prefix):
        (tmp_path / prefix).mkdir(parents=True, exist_ok=True)
        return DirectoryStore(str(tmp_path / prefix))

    return open_directory


@pytest.mark.parametrize(("first", "second"), [("a", "a/b/c"), ("a/b/c", "a")])
def test_second_writer_on_a_nested_prefix_is_refused(store_at, first, second) -> None:
    owner = claimed(store_at(first), Owner("first", "first"))
    claimed(store_at("ab"), Owner("beside", "beside"))
    with pytest.raises(Owned, match=f"overlaps .*/{first}, which belongs to first"):
        claimed(store_at(second), Owner("second", "second"), take_over=True)
    trio.run(owner.release)
    claimed(store_at(second), Owner("second", "second"))


def test_nested_store_that_the_search_misses_is_not_changed(store_at, monkeypatch) -> None:
    monkeypatch.setattr(nested_stores, "MAX_LISTINGS", 1)
    claimed(store_at("a/b/c"), Owner("inner", "inner"))
    outer = store_at("a")
    outer.page_size = 1
    outer.put("0", b"", {})
    owned = OwnedStore(outer, claimed(outer, Owner("outer", "outer")))
    owned.put("b/file", b"", {})
    with pytest.raises(StoreRefused, match="belongs to inner"):
        owned.copy("b/file", "b/c/d/latest", {}, None)


def test_store_with_a_newer_format_is_refused() -> None:
    store = MemoryStore()
    store.put(OWNER_KEY, b'{"format": 2}', {})
    with pytest.raises(Owned, match="has format 2"):
        claimed(store, Owner("mine", "mine"), take_over=True)
    assert len(store.history) == 1
