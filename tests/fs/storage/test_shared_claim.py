"""Tests of fs.storage.ownership: a job that has lost its claim by silence alone may return."""

import msgspec
import pytest

from fs.safety_times import EXPIRED_S
from fs.storage import ownership
from fs.storage.base import OWNER_BYTES, OWNER_KEY, StoreError, StoreRefused
from fs.storage.owner import MAX_SHARERS, Owned, Owner, release_ended
from fs.storage.ownership import OwnedStore, Ownership
from tests.support.nodes.memory_store import MemoryStore


@pytest.fixture
def store(monkeypatch):
    monkeypatch.setattr(ownership, "FENCE_S", -1)
    return MemoryStore()


def job(store, name, **options):
    claim = Ownership(store, Owner(name, name), **{"is_job": True} | options)
    claim.claim()
    return claim


def write(store, claim):
    OwnedStore(store, claim).put("file", b"", {})


def record(store):
    return msgspec.json.decode(store.read(OWNER_KEY, OWNER_BYTES)[0], type=Owner)


def silent_job(store, name="old"):
    claim = job(store, name)
    assert release_ended(store, name, may_return=True)
    return claim


def require_sharing(store, old, new):
    for claim in (old, new, old, new):
        claim.claim()
        write(store, claim)
        assert record(store).id == "old"
    assert old.is_shared() and new.is_shared() and old.has_company() and new.has_company()
    assert "the other is old" in new.warnings()[0]


def test_job_shows_its_return_before_it_writes(store):
    old, new = silent_job(store), job(store, "new")
    assert new.expects_return() and not (new.is_shared() or new.has_company() or new.warnings())
    with pytest.raises(StoreError, match="taking the ownership lease back") as error:
        write(store, old)
    assert not isinstance(error.value, StoreRefused)
    require_sharing(store, old, new)
    assert "the other is new" in old.warnings()[0]
    release_ended(store, "old")
    new.claim()
    assert (record(store).id, new.has_company(), new.expects_return()) == ("new", False, False)


def test_new_worker_takes_the_claim_back_after_many_jobs(store):
    silent_job(store)
    for number in range(2 * MAX_SHARERS):
        job(store, str(number))
        release_ended(store, str(number))
    write(store, job(store, "old", knows=True))
    assert list(record(store).sharers) == ["old"]


def test_job_returns_just_before_its_successor_mounts(store):
    (old := silent_job(store)).claim()
    require_sharing(store, old, job(store, "new"))


def test_renewal_from_before_the_pause_ends_no_successor(store):
    old = job(store, "old")
    late = msgspec.json.encode(record(store))
    release_ended(store, "old", may_return=True)
    new = job(store, "new")
    store.put(OWNER_KEY, late, {})
    require_sharing(store, old, new)


def test_expired_claim_is_no_proof(store, monkeypatch):
    old = job(store, "old")
    with monkeypatch.context() as patch:
        patch.setattr(Owner, "age_s", lambda _: EXPIRED_S + 1)
        new = job(store, "new")
    require_sharing(store, old, new)


@pytest.mark.parametrize("successor", ["warm start", "take-over", "mount"])
def test_job_that_was_replaced_on_purpose_stays_out(store, successor):
    old = silent_job(store)
    if successor == "warm start":
        release_ended(store, "old", "new")
    job(store, "new", takes_over=successor == "take-over", is_job=successor != "mount")
    with pytest.raises(StoreRefused, match="taken over"):
        write(store, old)
    release_ended(store, "new")
    with pytest.raises(Owned):
        job(store, "old", knows=True)


def test_dead_jobs_neither_fill_the_record_nor_open_the_store(store):
    for number in range(200):
        silent_job(store, f"{number:040}")
    job(store, "live")
    with pytest.raises(Owned, match="belongs to live"):
        job(store, "third")
