"""Tests of fs.storage.ownership: a job that has lost its claim by silence returns."""

import json

import pytest

from fs.safety_times import EXPIRED_S
from fs.storage import ownership
from fs.storage.base import OWNER_BYTES, OWNER_KEY, StoreRefused
from fs.storage.owner import Owned, Owner, OwnerUnknown, last_owner, release_ended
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


def silent_job(store):
    claim = job(store, "old")
    assert release_ended(store, "old")
    return claim


@pytest.mark.parametrize("successor", ["job", "warm start", "take-over", "mount"])
def test_job_that_was_replaced_stays_out(store, successor):
    old = silent_job(store)
    if successor == "warm start":
        release_ended(store, "old", "new")
    new = job(store, "new", takes_over=successor == "take-over", is_job=successor != "mount")
    with pytest.raises(StoreRefused, match="taken over"):
        write(store, old)
    write(store, new)
    assert (old.successor, new.successor) == ("new", "")
    release_ended(store, "new")
    for claim in (old.claim, lambda: job(store, "old", knows=True)):
        with pytest.raises(Owned):
            claim()


def test_job_that_returns_before_its_successor_mounts_goes_on(store):
    (old := silent_job(store)).claim()
    with pytest.raises(Owned):
        job(store, "new")
    write(store, old)


def test_age_of_a_claim_alone_ends_no_job(store, monkeypatch):
    """The store may just have returned from an outage."""
    job(store, "old")
    monkeypatch.setattr(Owner, "age_s", lambda _: EXPIRED_S + 1)
    with pytest.raises(OwnerUnknown):
        job(store, "new")


def test_record_with_sharers_of_0_9_0_opens(store):
    silent_job(store)
    record = json.loads(bytes(store.read(OWNER_KEY, OWNER_BYTES)[0]))
    store.put(OWNER_KEY, json.dumps(record | {"sharers": {"old": 1}}).encode(), {})
    assert last_owner(store) == "old"
    write(store, job(store, "new"))
