"""A bucket with Amazon's rules: no void upload is completed, and a file is durable only once the store shows it."""

import copy
import json
import random
import threading
from collections import Counter

import pytest

from fs.storage.base import MANIFESTS, TEMPORARY, StoreRefused
from fs.storage.intents import finish_intents
from fs.storage.manifests import list_records
from replicator.writeback.context import TransferSizes
from tests.support.nodes.durable_node import contents
from tests.support.nodes.store_faults import FaultPlan
from tests.support.tiers import mostly_long
from tests.support.virtual import processes
from tests.support.virtual.cluster import run
from tests.support.virtual.writer import Process

INDEXES = {".metadata": "__{}_0.distcp", "model.safetensors.index.json": "model-{}.bin"}
MEDIUM, LARGE = 70_000, 8_400_000  # below and above the size of a single PUT


def play(story, nodes=1):
    async def with_nodes(cluster):
        for _ in range(nodes):
            await cluster.add()
        await story(cluster, await cluster.elected() if nodes > 1 else cluster.nodes[0])
        assert not cluster.store.void_completions

    run(with_nodes, has_store=True, **({} if nodes > 1 else {"cluster": ""}))


def save_of(step, index, index_bytes):
    shards = {f"last/{INDEXES[index].format(rank)}": b"%d" % step * MEDIUM for rank in (0, 1)}
    return shards | {f"last/{index}": b"%d" % step * index_bytes}


async def write_all(node, files):
    process = Process(node)
    for path, data in files.items():
        await process.write(path, data)


async def wait(node):
    assert not (await node.ask("wait", "", timeout_s=600.0)).timed_out


def files_in(store):
    objects = store._objects.items()
    return {key: one.data for key, one in objects if key[0] != "." and key[-1] != "/"}


def temporary_keys(store):
    return [key for key in store._objects if key.startswith(TEMPORARY)]


def frozen(store):
    """Returns the bucket as a loss of all nodes would leave it."""
    other = copy.copy(store)
    other.plan, other._lock, other._sorted = FaultPlan(), threading.Lock(), None
    other._objects, other._uploads = dict(store._objects), copy.deepcopy(store._uploads)
    other.history, other.void_completions = [], []
    return other


CASES = [(index, size, nodes) for index in INDEXES for size in (MEDIUM, LARGE) for nodes in (1, 3)]


@pytest.mark.parametrize(("index", "size", "nodes"), mostly_long(CASES, CASES[0], CASES[-1]))
def test_overwritten_index_survives_a_loss_at_any_request(index, size, nodes):
    saves = [save_of(step, index, size) for step in (1, 2)]

    async def story(cluster, elected):
        store, states = cluster.store, {}
        writer = next((node for node in cluster.nodes if node is not elected), elected)
        await write_all(writer, saves[0])
        await wait(writer)
        cluster.on_store_request = lambda: states.setdefault(len(store.history), frozen(store))
        await write_all(writer, saves[1])
        await cluster.sleep(60)
        assert files_in(store) == saves[1]
        assert not temporary_keys(store) and not store._uploads
        assert any(f"last/{index}" not in files_in(state) for state in states.values())
        for state in states.values():
            assert f"last/{index}" not in files_in(state) or files_in(state) in saves
            finish_intents(state, lambda: None)
            assert files_in(state) in saves and not state.void_completions

    play(story, nodes)


def test_only_a_deleted_key_gets_a_temporary_object():
    async def story(cluster, node):
        for step in (1, 2):
            await write_all(node, save_of(step, ".metadata", MEDIUM))
            await wait(node)
        created = [one.key for one in cluster.store.history if one.operation == "complete"]
        assert [key.endswith(".metadata") for key in created if key.startswith(TEMPORARY)] == [True]

    play(story)


def test_next_mount_removes_the_temporary_object_after_using_it():
    saves = [save_of(step, ".metadata", MEDIUM) for step in (1, 2)]

    async def story(cluster, node):
        await write_all(node, saves[0])
        await wait(node)
        store = cluster.store

        def lose_in_the_switch():
            if node.is_alive and "last/.metadata" not in store._objects:
                node.power_off()

        cluster.on_store_request = lose_in_the_switch
        await write_all(node, saves[1])
        await cluster.until(lambda: not node.is_alive)
        assert temporary_keys(store)
        await cluster.sleep(200)
        await cluster.add()
        await cluster.sleep(10)
        assert files_in(store) == saves[1] and not temporary_keys(store)

    play(story)


@pytest.mark.parametrize("is_in_habit", [True, False])
def test_previous_index_returns_if_the_uploads_of_a_switch_have_expired(is_in_habit):
    saves = [save_of(step, ".metadata", MEDIUM) for step in (1, 2, 3)]

    async def story(cluster, node):
        store, shard = cluster.store, "last/__0_0.distcp"
        for files in saves[:2]:
            await write_all(node, files)
            await wait(node)
        store.plan.fail("complete", key="last/__1_0.distcp", times=-1)
        await write_all(node, saves[2])
        await cluster.until(lambda: files_in(store)[shard] == saves[2][shard])
        node.power_off()
        store.plan.clear()
        store._uploads.clear()
        for key in () if is_in_habit else list_records(store, MANIFESTS):
            if "habit" in (record := json.loads(store._objects[key].data)):
                record["habit"][0] = [name for name in record["habit"][0] if "distcp" in name]
                store.put(key, json.dumps(record).encode(), {})
        await cluster.sleep(200)
        await wait(await cluster.add())
        assert files_in(store) == saves[1]

    play(story)


def test_index_is_uploaded_to_a_store_that_refuses_copies():
    async def story(cluster, node):
        cluster.store.plan.fail("copy", times=-1, error=StoreRefused("AccessDenied"))
        for step in (1, 2):
            await write_all(node, files := save_of(step, ".metadata", MEDIUM))
            await wait(node)
            assert files_in(cluster.store) == files

    play(story)


def test_temporary_objects_do_not_pile_up_if_deletions_are_refused():
    async def story(cluster, node):
        await write_all(node, save_of(1, ".metadata", MEDIUM))
        await wait(node)
        rule = cluster.store.plan.fail("delete", times=-1, error=StoreRefused("AccessDenied"))
        await write_all(node, files := save_of(2, ".metadata", MEDIUM))
        await cluster.sleep(600)
        assert len(temporary_keys(cluster.store)) <= 2
        rule.times = 0
        await cluster.sleep(200)
        assert files_in(cluster.store) == files and not temporary_keys(cluster.store)

    play(story)


def swallow(store, key):
    """Lets the store answer each write of a key without keeping it. Returns the function that ends this."""
    keep = store._set
    store._set = lambda operation, its_key, data, meta, etag: (
        etag if its_key == key else keep(operation, its_key, data, meta, etag)
    )
    return lambda: setattr(store, "_set", keep)


@pytest.mark.parametrize("name", ["state.json", "chunk_7", "model.bin", "base.bin"])
def test_nothing_relies_on_an_object_that_is_not_shown(name):
    """These files are a single PUT, one of many, a completion and a copy."""

    async def save(node, step):
        files = {"model.bin": b"%d" % step * LARGE, "state.json": b"{}"}
        files |= {f"chunk_{number}": b"%d" % number * 2000 for number in range(12)}
        await write_all(node, {f"step_{step}/{key}": data for key, data in files.items()})
        await node.rename("ab"[step - 1], f"step_{step}/base.bin")
        await node.write("latest", b"step_%d" % step)

    async def story(cluster, node):
        await write_all(node, {"a": b"a" * MEDIUM, "b": b"b" * MEDIUM})
        await save(node, 1)
        await wait(node)
        first, heal = files_in(cluster.store), swallow(cluster.store, key := f"step_2/{name}")
        del first["b"]  # it moves into the next save
        await save(node, 2)
        await node.remove("step_1")
        await cluster.sleep(120)
        durable = node.parts.uploads.durability
        assert durable.state_of(await node.stat(key)) != "durable"
        assert "does not show it" in durable.troubles()[0].reason
        assert files_in(cluster.store).items() >= first.items()
        heal()
        await cluster.sleep(120)
        assert files_in(cluster.store) == {
            path: await node.read(path) for path in await node.walk() if path[-1] != "/"
        }
        assert not durable.troubles()

    play(story)


@pytest.mark.long
def test_hard_link_of_a_deleted_checkpoint_leaves_the_bucket():
    async def save(node, step):
        await write_all(node, {f"step_{step}/model.bin": b"%d" % step * MEDIUM})
        await node.link("base.bin", f"step_{step}/base.bin")
        await node.write(f"step_{step}/state.json", b"{}")
        await node.write("latest", b"step_%d" % step)

    async def story(cluster, node):
        await node.write("base.bin", b"0" * MEDIUM)
        await save(node, 1)
        await wait(node)
        heal = swallow(cluster.store, "step_2/state.json")
        await save(node, 2)
        await node.remove("step_1")
        await cluster.sleep(120)
        heal()
        await cluster.sleep(120)
        assert "step_1/base.bin" not in files_in(cluster.store)

    play(story)


def test_one_listing_confirms_the_small_files_of_a_checkpoint():
    async def story(cluster, node):
        files = {f"step_1/chunk_{number}": b"%d" % number * 2000 for number in range(200)}
        await write_all(node, files)
        before = len(cluster.store.plan.calls)
        await cluster.until(lambda: node.parts.uploads.durability.is_saved(""))
        asked = Counter(call.operation for call in cluster.store.plan.calls[before:])
        assert asked["put"] >= 200 and asked["head"] + asked["list"] < 10
        assert contents(cluster.store).items() >= files.items()

    play(story)


def slow_parts(cluster):
    """Lets each part take a second. Returns the list of the keys of those that have arrived."""
    arrived = []

    def on_request(call, when):
        if call.operation == "put_part" and when == "before":
            processes.block_on(cluster.sleep, 1.0)
            arrived.append(call.key)

    cluster.store.plan = FaultPlan(on_request)
    cluster.store.limits = cluster.store.limits._replace(min_part_bytes=1)
    for node in cluster.nodes:
        node.parts.uploads.transfer.sizes = TransferSizes(8 << 10, 8 << 10)
    return arrived


@pytest.mark.parametrize("nodes", [1, 3])
def test_change_of_a_key_aborts_its_upload_and_no_other(nodes):
    data = random.Random(0).randbytes(2 << 20)

    async def story(cluster, elected):
        store, arrived = cluster.store, slow_parts(cluster)
        writer = next((node for node in cluster.nodes if node is not elected), elected)
        await writer.write("a/model", data)
        await writer.write("b/model", data)
        await cluster.until(lambda: {"a/model", "b/model"} <= set(arrived))
        open_at_change = []

        def note():
            if "a/model" in store._objects and not open_at_change:
                open_at_change.append([upload.key for upload in store._uploads.values()])

        cluster.on_store_request = note
        await writer.write("a/model", b"short")
        await writer.ask("persist", "a/model")
        await wait(writer)
        assert open_at_change == [["b/model"]]
        assert files_in(store) == {"a/model": b"short", "b/model": data}
        assert arrived.count("b/model") == len(data) // (8 << 10)

    play(story, nodes)


def test_upload_begins_again_if_another_program_deletes_its_key():
    data = random.Random(0).randbytes(200_000)

    async def story(cluster, node):
        store, arrived = cluster.store, slow_parts(cluster)
        await node.write("model", b"old")
        await wait(node)
        await node.write("model", data)
        await cluster.until(lambda: arrived)
        store.delete("model")
        await cluster.sleep(120)
        assert files_in(store) == {"model": data}
        assert store.void_completions.pop() == "model"  # its condition has refused it

    play(story)
