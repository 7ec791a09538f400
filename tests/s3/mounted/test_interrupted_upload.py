"""The last mount has died inside a switch. The next one shows no name before it has finished that switch."""

import os

import pytest

from fs.storage.base import StoreRefused
from fs.storage.intents import INTENTS, Intent, NameChange, finish_intents
from fs.storage.manifests import write_record
from replicator.writeback.transfer.remains import UPLOADS_KEY
from tests.support.services import s3_faults

META = {"ckptfs-generation": "2"}


@pytest.fixture
def interrupted(store):
    """The bucket has the new `weights`, the old `step` and no `index`."""
    etags = {key: store.put(key, b"old", {}) for key in ("index", "weights", "step")}
    changes = [NameChange("index", etags["index"])]
    upload_id = store.start("step", META, 5 << 20)
    store.put_part("step", upload_id, 1, b"new")
    write_record(store, UPLOADS_KEY, {upload_id: "step"})
    changes += [
        NameChange("weights", etags["weights"], META, b"new"),
        NameChange("step", etags["step"], META, upload_id=upload_id),
        NameChange("index", etags["index"], META, b"new"),
    ]
    write_record(store, f"{INTENTS}run.json", Intent.of((), changes, is_whole=True))
    store.delete("index")
    store.put("weights", b"new", META)


@pytest.mark.parametrize("loses_worker", [pytest.param(False, marks=pytest.mark.long), True])
def test_mount_during_an_outage_finishes_the_switch(interrupted, own, proxy, bucket, loses_worker):
    proxy.refuse()
    node = own(bucket=bucket)
    if loses_worker:
        node.mount.wait_new_worker(node.mount.kill_worker())
    proxy.listen()
    found = {name: (node.path / name).read_bytes() for name in os.listdir(node.path)}
    assert found == bucket.objects() == dict.fromkeys(("index", "weights", "step"), b"new")


def test_start_fails_while_the_switch_is_refused(interrupted, store, proxy, bucket):
    proxy.inject(s3_faults.access_denied(), operation="put_object", times=None)
    with pytest.raises(StoreRefused, match=r"interrupted upload.*AccessDenied"):
        finish_intents(store, lambda: None)
    proxy.heal()
    finish_intents(store, lambda: None)
    assert set(bucket.objects().values()) == {b"new"}
