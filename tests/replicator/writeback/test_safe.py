"""The object store keeps the last safe checkpoint until a newer one is complete there."""

import json
import os

import pytest
import trio

from fs.policy.rules import Rule
from fs.storage.base import SPARE, StoreRefused
from fs.storage.manifests import Manifest, manifest_key, read_record
from tests.replicator.writeback.planning.test_retention import (
    has_steps,
    remove,
    save,
    until,
    with_node,
)
from tests.support.nodes.durable_node import OP, contents
from tests.support.nodes.memory_store import MemoryStore
from tests.support.nodes.store_faults import FaultPlan


@pytest.fixture
def store():
    return MemoryStore()


def safe_label(store):
    manifest = read_record(store, manifest_key("step_#"), Manifest)
    return manifest and manifest.label


def spares(store):
    return [store.read(each.key, 100)[0] for each in store.list(SPARE, deep=True).objects]


@pytest.mark.parametrize("rules", [[], [Rule("**", "latest")]], ids=["no rule", "latest"])
def test_the_safe_checkpoint_outlives_half_a_successor(tmp_path, store, rules):
    async def delete_first(node):
        await save(node, "step_1")
        await node.drained()
        await remove(node, "step_1")
        await node.settled()
        await save(node, "step_2", parts=1)
        await node.drained()
        assert {"step_1/part0", "step_1/part1", "step_2/part0"} <= set(contents(store))

    async def after_a_restart(node):
        fh, attr = await node.vfs.create(*await node._place("step_2/part1"), 0o644, os.O_WRONLY, OP)
        node.store_bytes(attr.ino, b"as large as before")
        await node.vfs.fsync(fh)
        await node.drained()
        assert safe_label(store) == "step_1", "a file is still open"
        await node.vfs.release(fh)
        await until(lambda: has_steps(store, 2))
        assert safe_label(store) == "step_2"

    with_node(tmp_path, store, rules, delete_first)
    with_node(tmp_path, store, rules, after_a_restart)


def test_a_deleted_target_is_uploaded_after_a_restart(tmp_path, store):
    async def outage(node):
        await save(node, "step_1")
        await node.drained()
        store.plan.fail("put", times=-1)
        await save(node, "step_2")
        await node.write("latest", b"step_2")
        await until(lambda: (target := node.schedule.book.target_of("step_#")) and target.pointers)
        await node.publisher.keeper.until_reviewed("")
        for step in (1, 2):
            await remove(node, f"step_{step}")

    async def later(node):
        await until(lambda: safe_label(store) == "step_2" and "step_1/" not in contents(store))
        assert contents(store)["step_2/part1"] == b"step_2 1 "
        assert contents(store)["latest"] == b"step_2"
        await until(lambda: not node.own_files.held.retired_bytes())

    with_node(tmp_path, store, [], outage)
    store.plan.clear()
    with_node(tmp_path, store, [], later)


def test_deleting_the_newest_checkpoint_makes_an_older_one_safe(tmp_path, store):
    async def body(node):
        for step in (1, 2):
            await save(node, f"step_{step}")
            await node.drained()
        await remove(node, "step_2")
        await until(lambda: has_steps(store, 1))
        assert safe_label(store) == "step_1"
        await remove(node, "step_1")
        await node.drained()
        assert not contents(store) and safe_label(store) is None

    with_node(tmp_path, store, [], body)


def test_replaced_objects_of_the_safe_checkpoint_have_spares(tmp_path, store):
    async def body(node):
        for name in ("model.pt", "optim.pt"):
            await node.write(name, b"first " + name.encode())
        await node.drained()
        await node.write("model.pt", b"second model")
        await node.drained()
        assert spares(store) == [b"first model.pt"]
        await node.write("optim.pt", b"second optim")
        await node.drained()
        assert spares(store) == []

    with_node(tmp_path, store, [], body)


@pytest.mark.parametrize("when", ["before", "after"])
@pytest.mark.parametrize("operation", ["copy", "put"])
def test_a_recovery_during_an_upload_loses_nothing(tmp_path, operation, when):
    first = {"model.pt": b"first model", "optim.pt": b"first optim"}
    armed, reports = [], []

    async def recover(node):
        reports.append(await node.publisher.keeper.bring_back("model.pt", is_dry_run=False))

    def decide(call, now):
        is_about_model = call.key == "model.pt" or call.key.startswith(SPARE)
        if armed and is_about_model and (call.operation, now) == (operation, when):
            trio.from_thread.run(recover, armed.pop())

    async def body(node):
        for name, data in first.items():
            await node.write(name, data)
        await node.drained()
        await trio.sleep(0.02)  # the clock of files ticks coarsely
        armed.append(node)
        await node.write("model.pt", b"second model")
        await until(lambda: reports)
        await node.drained()
        assert reports[0].paths == ("model.pt",)
        assert first.items() <= contents(store).items()
        assert node.objects.get("model.pt").ino == (await node.find("model.pt")).ino
        assert spares(store) == []

    store = MemoryStore(FaultPlan(decide))
    with_node(tmp_path, store, [], body)


@pytest.mark.parametrize("name", ["{}", "snap{}"])
def test_unknown_numbered_names_are_retained_from_the_start(tmp_path, store, name):
    async def body(node):
        for step in (1, 2):
            await node.mkdir(name.format(step))
            await node.write(f"{name.format(step)}/model.pt", b"weights")
        await node.drained()
        await node.unlink(f"{name.format(1)}/model.pt")
        await node.rmdir(name.format(1))
        await node.drained()
        assert f"{name.format(1)}/model.pt" in contents(store)

    with_node(tmp_path, store, [Rule("**", retain="all")], body)


def test_a_pointer_waits_for_files_that_a_user_has_asked_for(tmp_path, store):
    async def body(node):
        store.plan.fail("put", times=-1, key="step_1/part1")
        await save(node, "step_1")
        await node.write("latest", b"step_1")
        await node.durable.persist("")
        await until(lambda: "step_1/part0" in contents(store))
        await node.settled()
        assert "latest" not in contents(store)
        store.plan.clear()
        node.publisher.retry_now()
        await until(lambda: "latest" in contents(store))

    with_node(tmp_path, store, [Rule("**", "every 100th")], body)


def test_a_file_under_a_temporary_name_completes_no_save(tmp_path, store):
    async def body(node):
        await save(node, "step_1", parts=1)
        await node.drained()
        await node.mkdir("step_2")
        await node.write("step_2/part0.tmp", b"as large as before")
        await node.drained()
        assert safe_label(store) == "step_1"
        await node.rename("step_2/part0.tmp", "step_2/part0")
        await until(lambda: safe_label(store) == "step_2")

    with_node(tmp_path, store, [], body)


def test_retention_counts_saves_and_not_uploads(tmp_path, store):
    async def body(node):
        for step in range(1, 5):
            await save(node, f"step_{step}")
            await trio.sleep(0.02)  # the clock of files ticks coarsely
        for step in range(4, 0, -1):
            await node.durable.persist(f"step_{step}")
            await until(lambda step=step: node.durable.is_saved(f"step_{step}"))
        for step in range(1, 4):
            await remove(node, f"step_{step}")
        await node.drained()
        assert has_steps(store, 3, 4)

    with_node(tmp_path, store, [Rule("**", "every 100th", retain="last 2")], body)


@pytest.mark.parametrize(
    "change",
    [{"path": "other/x"}, {"path": "run/../x"}, {"spare": "other/x"}, {"uid": -1}, {"size": "1"}],
)
def test_a_manifest_cannot_name_other_objects(store, change):
    def read(file):
        manifest = {"format": 1, "series": "run/*", "is_fixed": True, "homes": ["run/"]}
        store.put(manifest_key("run/*"), json.dumps(manifest | {"files": [file]}).encode(), {})
        return read_record(store, manifest_key("run/*"), Manifest)

    file = {"path": "run/x"} | dict.fromkeys("size generation mtime_ns mode uid gid".split(), 1)
    assert read(file).files[0].path == "run/x"
    with pytest.raises(StoreRefused, match="damaged"):
        read(file | change)
