"""The mount follows the objects that other programs add, replace or delete in its bucket. On the virtual clock."""

import random

import pytest
import trio

from fs.errors import CkptfsError
from fs.fuse.operations import FuseOps
from fs.fuse.request_stats import RequestStats
from fs.storage.base import HIDDEN, MANIFESTS, StoreRefused
from fs.types import ROOT_INO
from mount.node.others.store_looks import WAIT_S
from replicator.writeback.others.store_watch import INTERVAL_S
from tests.replicator.writeback.others.simulated.test_deleted_objects import (
    keys_in,
    lines_of,
    newest,
    row_of,
    save,
)
from tests.support.tiers import mostly_long
from tests.support.virtual.cluster import run
from tests.support.virtual.commands import status_of
from tests.support.virtual.network import STORE
from tests.support.virtual.node import ROOT
from tests.support.virtual.writer import Process

pytestmark = pytest.mark.slow

MOUNTS = pytest.mark.parametrize(
    "nodes",
    [pytest.param(1, id="one mount"), pytest.param(3, id="cluster", marks=pytest.mark.long)],
)
ALSO_IN_A_CLUSTER = pytest.mark.parametrize("nodes", [1, 3], ids=["one mount", "cluster"])
MINUTE_S = 60
WEIGHTS = bytes(70_000)
PAGE_KEYS = 10
LARGE = [f"data/{folder}/{number}" for folder in "abcd" for number in range(25)]  # ten pages


def play(story, nodes, objects=(), seed=0):
    async def start(cluster):
        cluster.store.page_size = PAGE_KEYS
        for key in objects:
            cluster.store.put(key, b"old", {})
        members = [await cluster.add() for _ in range(nodes)]
        if nodes > 1:  # the last one is not elected
            elected = await cluster.elected()
            members.sort(key=lambda node: node is not elected)
        await story(cluster, members)

    run(start, seed=seed, has_store=True, **({} if nodes > 1 else {"cluster": ""}))


async def files_of(node):
    paths = [path for path in await node.walk() if not path.endswith("/")]
    return {path: await node.read(path) for path in paths}


def objects_of(cluster):
    objects = cluster.store._objects.items()
    return {key: one.data for key, one in objects if key[-1] != "/" and HIDDEN not in key}


async def requests_in(cluster, seconds):
    requests = []
    cluster.on_store_request = lambda: requests.append(None)
    await cluster.sleep(seconds)
    return len(requests)


async def look(node, path):
    """Sends the kernel's requests for a path, and opens it if it ends in "/". Returns whether it exists."""
    ops = FuseOps(node.parts.vfs, RequestStats(), outside=node.parts.store_looks)

    async def send():
        ino = ROOT_INO
        for name in path.rstrip("/").encode().split(b"/"):
            ino = ino and (await ops.lookup(ino, name, None)).st_ino
        if ino and path.endswith("/"):
            await ops.opendir(ino, None)
        return bool(ino)

    return await node._call(send)


@pytest.fixture(autouse=True)
def requests_of_root(monkeypatch):
    monkeypatch.setattr("fs.fuse.operations._op", lambda context: ROOT)


THEIRS = ["STOP", "run/STOP", "run/step_1/eval.json", "base/model.safetensors", "base/config.json"]
THEIRS += ["new/deep/step_7/a.pt", "new/deep/step_7/b.pt", "new/deep/latest", "x y/ü+%.dat"]
OURS = ["notes.txt", "run/last.pt", "run/step_1/a.pt", "base/mine.txt"]
SEEDS = mostly_long(range(40), 0)


@ALSO_IN_A_CLUSTER
@pytest.mark.parametrize("seed", SEEDS)
def test_mount_and_bucket_agree_after_a_minute(seed, nodes):
    rng = random.Random(seed)

    async def step(cluster, members, expected, data):
        node, is_ours = rng.choice(members), rng.random() < 0.3
        key = rng.choice(OURS if is_ours else THEIRS)
        if not is_ours and key in expected and rng.random() < 0.5:
            cluster.store.delete(key)
            del expected[key]
        elif is_ours:
            await node.write(key, expected.setdefault(key, data))
        else:
            cluster.store.put(key, data, {})
            expected[key] = data

    async def story(cluster, members):
        expected = objects_of(cluster)
        for number in range(4):
            for count in range(rng.randrange(1, 12)):
                data = f"{number}.{count}".encode().ljust(rng.choice((5, 5, 70_000)))
                await step(cluster, members, expected, data)
                await cluster.sleep(rng.choice((0, 0, 3, 12)))
            if nodes > 1 and number == seed % 6:
                try:
                    await members[0].ask("wait")
                except CkptfsError as error:  # a save lacks a file, whose name has not gone yet
                    key, verdict, _ = str(error).split(": ")
                    assert verdict == "lost" and key in {*THEIRS} - {*expected}
                members.remove(elected := await cluster.elected())
                elected.power_off()
                members.append(await cluster.add())
            await cluster.sleep(MINUTE_S)
            assert await files_of(rng.choice(members)) == expected == objects_of(cluster)
        assert "ALARM" not in await lines_of(members[-1])

    play(story, nodes, rng.sample(THEIRS, 4), seed)


@MOUNTS
def test_a_deleted_run_goes_with_its_directories(nodes):
    keys = [f"old/step_{step}/{name}" for step in (1, 2) for name in ("a.pt", "config.json")]

    async def story(cluster, members):
        await files_of(members[-1])
        await members[0].ask("wait")
        for key in list(cluster.store._objects):
            if key.startswith("old/"):
                cluster.store.delete(key)
        await members[0].ask("status", confirms=True)  # a command finds it first
        await cluster.sleep(MINUTE_S)
        assert await members[-1].walk() == []
        assert cluster.store.list("", deep=True).objects == []
        assert not cluster.alarms

    play(story, nodes, keys)


@ALSO_IN_A_CLUSTER
@pytest.mark.parametrize("is_evicted", [False, True], ids=["in RAM", "evicted"])
@pytest.mark.parametrize("name", ["replaced.txt", "replaced.pt"])
def test_only_replaced_weights_are_kept_while_a_node_has_them(nodes, is_evicted, name):
    async def story(cluster, members):
        for key in ("deleted.txt", name):
            await members[-1].write(key, b"ours")
        await members[0].ask("wait")
        for node in members if is_evicted else ():
            await node.ask("evict", "", recursive=True)
        cluster.store.delete("deleted.txt")
        for text in (b"theirs", b"again"):
            cluster.store.put(name, text, {})
            await cluster.sleep(MINUTE_S)
            assert objects_of(cluster) == {name: text}
            for node in members:
                shown = text if is_evicted or name == "replaced.txt" else b"ours"
                assert await files_of(node) == {name: shown}
            assert "deleted files: 1," in await lines_of(members[-1])

    play(story, nodes)


async def _looks(cluster, members, rng):
    """Does what may find a missing object before the watch."""
    for _ in range(rng.randrange(3)):
        node, command = rng.choice(members), rng.choice(("status", "evict"))
        await (lines_of(node) if command == "status" else node.ask("evict", "run", recursive=True))
        await cluster.sleep(rng.choice((0, 4)))


@ALSO_IN_A_CLUSTER
@pytest.mark.parametrize("seed", mostly_long(range(24), 0, 1, 2, 3))
def test_deleted_checkpoints_stay_deleted(seed, nodes):
    rng = random.Random(seed)
    prefix = ("run/step_3/", "run/step_1/", "run/", "run/notes")[seed % 4]

    async def story(cluster, members):
        job = Process(members[-1])
        await job.write("run/notes.txt", b"ours")
        for step in (1, 2, 3):
            for name in ("a.pt", "b.pt", "config.json"):
                await job.write(f"run/step_{step}/{name}", rng.randbytes(70_000))
            await members[-1].ask("wait")
            await cluster.sleep(20 + 10 * rng.random())
        for key in sorted(key for key in cluster.store._objects if key.startswith(prefix)):
            cluster.store.delete(key)
            await cluster.sleep(rng.choice((0, 0, 1)))
        expected = objects_of(cluster)
        await _looks(cluster, members, rng)
        await cluster.sleep(MINUTE_S)
        await job.kill()  # no recovery brings them back either
        await cluster.sleep(MINUTE_S)
        await members[0].ask("wait")
        assert await files_of(members[-1]) == expected == objects_of(cluster)
        assert [path for path in await members[0].walk() if path.startswith(prefix)] == []

    play(story, nodes, LARGE * (seed // 4 % 2), seed)


@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.parametrize("command", ["wait", "drain"])
@pytest.mark.parametrize("prefix", ["run/step_1/", "run/", "notes", "run/step_2/b.pt"])
def test_wait_and_unmount_decide_like_the_watch(prefix, command, nodes, monkeypatch):
    monkeypatch.setattr("replicator.writeback.others.bucket_watch.INTERVAL_S", 1e6)

    async def story(cluster, members):
        await members[-1].write("notes.txt", b"ours")
        await save(members[-1], "run/step_1", "run/step_2")
        before = objects_of(cluster)
        for key in [key for key in cluster.store._objects if key.startswith(prefix)]:
            cluster.store.delete(key)
        expected = before if prefix.endswith(".pt") else objects_of(cluster)
        for node in reversed(members):
            if command == "wait":
                await node.ask("wait")
            else:
                await node.ask("drain", confirm=True)
                await node.umount()
        assert objects_of(cluster) == expected

    play(story, nodes)


def test_wait_fails_for_a_file_that_was_deleted_in_the_bucket():
    async def story(cluster, members):
        await members[0].write("notes.txt", b"ours")
        await members[0].ask("wait")
        await cluster.sleep(MINUTE_S)
        cluster.store.delete("notes.txt")
        with pytest.raises(CkptfsError):
            await members[0].ask("wait", "notes.txt")
        assert not objects_of(cluster)

    play(story, 1)


@ALSO_IN_A_CLUSTER
@pytest.mark.parametrize("prefix", ["run/step_2/b.pt", ""], ids=["a shard", "the whole bucket"])
@pytest.mark.parametrize("seed", mostly_long(range(6), 0))
def test_damage_of_the_bucket_is_repaired(seed, prefix, nodes):
    async def story(cluster, members):
        await members[-1].write("notes.txt", b"ours")
        await save(members[-1], "run/step_1", "run/step_2")
        await cluster.sleep(5 * seed)
        expected = objects_of(cluster)
        for key in [key for key in cluster.store._objects if key.startswith(prefix)]:
            cluster.store.delete(key)
        await cluster.sleep(2 * MINUTE_S)
        assert await files_of(members[-1]) == expected == objects_of(cluster)

    play(story, nodes, seed=seed)


@ALSO_IN_A_CLUSTER
def test_a_file_of_an_earlier_mount_follows_its_object(nodes):
    async def story(cluster, members):
        first = await cluster.add("first", cluster="")
        await first.write("config.yaml", b"first")
        await first.umount()
        members = [
            await cluster.add(**({} if nodes > 1 else {"cluster": ""})) for _ in range(nodes)
        ]
        for text in (b"first", b"second"):
            for node in members:
                assert await node.read("config.yaml") == text
            cluster.store.put("config.yaml", b"second", {})
            await members[0].ask("status", confirms=True)
            await cluster.sleep(MINUTE_S)

    run(lambda cluster: story(cluster, []), has_store=True)


@MOUNTS
def test_a_torn_safe_checkpoint_keeps_its_names(nodes):
    async def story(cluster, members):
        await save(members[-1], "run/step_1", "run/step_2")
        for node in members:
            await node.ask("evict", "run", recursive=True)
        data, info = cluster.store.read("run/step_2/b.pt", 1 << 20)
        for key in ("run/step_1/b.pt", "run/step_2/b.pt"):
            cluster.store.delete(key)
        await cluster.sleep(MINUTE_S)
        assert await members[-1].listdir("run/step_1") == ["a.pt"]
        assert "lost" in (await row_of(members[-1], "run/step_2")).problem
        assert await requests_in(cluster, MINUTE_S) <= 12
        cluster.store.put(info.key, data, info.meta)
        await cluster.sleep(MINUTE_S)
        assert "lost" not in await lines_of(members[0])
        for key in keys_in(cluster, "run/step_2/"):
            cluster.store.delete(key)
        await cluster.sleep(MINUTE_S)
        assert await members[-1].listdir("run/step_2") == []

    play(story, nodes)


@MOUNTS
def test_no_file_that_the_job_has_deleted_returns(nodes):
    async def story(cluster, members):
        await members[-1].write("run/mine", b"ours")
        await members[0].ask("wait")
        cluster.store.plan.fail("delete", error=StoreRefused("AccessDenied"), times=-1)
        await members[-1].remove("run")
        await cluster.sleep(3 * MINUTE_S)
        assert await members[-1].walk() == []
        assert keys_in(cluster, "run/") == ["run/mine", "run/theirs"]

    play(story, nodes, ["run/theirs"])


@ALSO_IN_A_CLUSTER
def test_a_file_that_is_being_overwritten_keeps_its_name(nodes):
    async def story(cluster, members):
        handle = await members[-1].open("last.pt")
        members[-1].append(handle, WEIGHTS)
        cluster.store.delete("last.pt")
        await cluster.sleep(25)
        await members[-1].close_file(handle)
        await members[0].ask("wait")
        assert objects_of(cluster) == await files_of(members[0]) == {"last.pt": WEIGHTS}

    play(story, nodes, ["last.pt"])


def test_new_objects_leave_room_for_the_names_of_jobs():
    async def story(cluster, members):
        index = members[0].parts.core.index
        await members[0].walk()
        index.free_bytes = lambda: 10_000 - sum(use.bytes for use in index.use())
        for number in range(100):
            cluster.store.put(f"sample_{number}", b"", {})
        await cluster.sleep(MINUTE_S)
        assert 0 < len(await members[0].walk()) < 100
        assert index.files_left(0) > 0
        assert sum("room for names" in line for line in cluster.log) == 1

    play(story, 1)


# half-copied checkpoints


async def is_called_complete(node, path):
    directory, _, name = path.rpartition("/")
    status = await status_of(node, directory)
    return (await row_of(node, path)).complete or bool(
        status.in_store and status.in_store.name == name
    )


@MOUNTS
def test_a_checkpoint_counts_when_no_more_files_arrive(nodes):
    async def story(cluster, members):
        await members[-1].walk()
        for rank in range(5):
            cluster.store.put(f"run/step_1/rank_{rank}.pt", WEIGHTS, {})
            await cluster.sleep(20)
            assert not await is_called_complete(members[-1], "run/step_1")
        await cluster.sleep(MINUTE_S - 20)
        assert await newest(members[-1]) == "step_1"

    play(story, nodes)


@MOUNTS
@pytest.mark.parametrize("is_mounted", [True, False], ids=["mounted", "new mount"])
def test_an_unfinished_upload_holds_its_checkpoint_back(nodes, is_mounted):
    async def story(cluster):
        async def mount():
            return [await cluster.add() for _ in range(nodes)][-1]

        node = await mount() if is_mounted else None
        cluster.store.put("run/step_1/a.pt", WEIGHTS, {})
        await cluster.sleep(2)
        upload = cluster.store.start("run/step_1/b.pt", {}, 5 << 20)
        node = node or await mount()
        await node.walk()
        await cluster.sleep(5 * MINUTE_S * is_mounted)
        assert not (is_mounted and keys_in(cluster, MANIFESTS))
        assert "b.pt" in (await row_of(node, "run/step_1")).problem
        cluster.store.abort("run/step_1/b.pt", upload)  # Ctrl-C
        await cluster.sleep(MINUTE_S)
        assert not await is_called_complete(node, "run/step_1")
        cluster.store.put("run/step_1/b.pt", WEIGHTS, {})
        await cluster.sleep(MINUTE_S)
        assert await newest(node) == "step_1"

    run(story, has_store=True, **({} if nodes > 1 else {"cluster": ""}))


@MOUNTS
def test_additions_do_not_hold_back_a_save_of_the_job(nodes):
    async def story(cluster, members):
        await save(members[-1], "run/step_1")
        cluster.store.put("run/step_1/predictions.pt", 2 * WEIGHTS, {})
        cluster.store.start("run/step_1/more.pt", {}, 5 << 20)
        cluster.store.put("base/step_2/a.pt", WEIGHTS, {})
        await cluster.sleep(15)
        assert "predictions.pt" in await members[-1].listdir("run/step_1")
        assert await newest(members[-1]) == "step_1"

    play(story, nodes)


def test_no_recovery_touches_a_half_copied_checkpoint():
    async def story(cluster, members):
        job = Process(members[-1])
        for step in (1, 2):
            for name in ("a.pt", "b.pt"):
                await job.write(f"run/step_{step}/{name}", WEIGHTS)
            await cluster.sleep(20)
        cluster.store.put("run/step_3/a.pt", b"theirs".ljust(len(WEIGHTS)), {})
        await cluster.sleep(15)
        members[-1].power_off()
        await cluster.sleep(2 * MINUTE_S)
        assert await members[0].listdir("run/step_3") == ["a.pt"]
        assert keys_in(cluster, "run/step_3/") == ["run/step_3/a.pt"]

    play(story, 3)


# large buckets


@MOUNTS
def test_an_idle_mount_sends_few_requests(nodes):
    async def story(cluster, members):
        await save(members[-1], *(f"runs/{name}/step_1" for name in "abcde"))
        for folder in "abcd":
            await look(members[-1], f"data/{folder}/")
        cluster.store.put("bad//name", b"", {})
        cluster.store.put("private", b"", {})
        cluster.store.plan.fail("head", error=StoreRefused("AccessDenied"), times=-1, key="private")
        await cluster.sleep(3 * MINUTE_S)
        assert 6 <= await requests_in(cluster, 2 * MINUTE_S) / 2 <= 26  # versioning adds two

    play(story, nodes, LARGE)


@pytest.mark.parametrize("seed", mostly_long(range(4), 0))
def test_one_listing_brings_all_objects_of_new_directories(seed):
    async def story(cluster, members):
        await members[0].walk()
        cluster.store.page_size = 1000
        names = "-a", "-b", "-c", "/0", "/1", "/2"
        added = [f"{n:02}{rest}" for n in range(40) for rest in names[n % 3 :]]
        for key in added:
            cluster.store.put(key, b"new", {})
        with trio.fail_after(MINUTE_S):
            while not await members[0].stat(added[0]):
                await cluster.sleep(0.5)
        await cluster.sleep(0.8 * INTERVAL_S)
        assert [key for key in added if not await members[0].stat(key)] == []

    play(story, 3, seed=seed)


@MOUNTS
def test_a_large_bucket_is_followed_where_it_is_used(nodes):
    async def story(cluster, members):
        node = members[-1]
        await node.walk()
        await save(node, "zone/run/step_1")
        await look(node, "zone/watched/")
        await cluster.sleep(2 * MINUTE_S)
        added = ["STOP", "zone/run/STOP", "zone/watched/new", *(f"top/{n}/x" for n in range(25))]
        for key in added:
            cluster.store.put(key, b"new", {})
        cluster.store.delete("zone/watched/old")
        await cluster.sleep(MINUTE_S)
        assert all([await node.stat(key) for key in added])
        assert await node.listdir("zone/watched") == ["new"]
        cluster.store.put("data/c/later", b"new", {})  # only the sweep finds it
        await cluster.sleep(4 * MINUTE_S)
        assert await files_of(node) == objects_of(cluster)

    play(story, nodes, [*LARGE, "zone/watched/old"])


@ALSO_IN_A_CLUSTER
@pytest.mark.parametrize("path", ["users/me/", "users/me/run"], ids=["listing", "lookup"])
def test_the_first_look_into_a_large_bucket_finds_a_run(nodes, path):
    async def story(cluster, members):
        await members[-1].walk()
        await cluster.sleep(2 * MINUTE_S + 5)
        keys = [f"users/me/run/step_{step}/a.pt" for step in range(15)]
        for key in keys:
            cluster.store.put(key, WEIGHTS, {})
        assert await look(members[-1], path)
        assert all([await members[-1].stat(key) for key in keys])

    play(story, nodes, [*LARGE, "users/me/old"])


@MOUNTS
def test_the_first_command_in_a_large_bucket_hears_of_a_copy(nodes):
    async def story(cluster, members):
        await members[-1].walk()
        await cluster.sleep(2 * MINUTE_S + 5)
        cluster.store.put("users/me/step_1/a.pt", WEIGHTS, {})
        assert "more may follow" in (await row_of(members[-1], "users/me/step_1")).problem

    play(story, nodes, [*LARGE, "users/me/old"])


@MOUNTS
def test_no_save_waits_for_a_listing(nodes):
    async def story(cluster, members):
        node = members[-1]
        await node.walk()
        await save(node, "run/step_1")
        await cluster.sleep(2 * MINUTE_S)
        cluster.network.delays_s[STORE] = 15.0

        async def time_of(*paths):
            began_s = trio.current_time()
            for path in paths:
                await look(node, path)
            return trio.current_time() - began_s

        await cluster.sleep(2 * MINUTE_S)
        assert await time_of("run/step_2") < 0.1
        await node.write("run/step_2/a.pt", WEIGHTS)
        assert await time_of("run/step_2/b.pt", "run/", "run/step_1/") < 0.1
        assert WAIT_S / 2 < await time_of("data/a/", "data/b/") < 4 * WAIT_S  # timers are late
        assert await time_of("data/c/", "data/d/") < 0.1

    play(story, nodes, LARGE)


# restore


@MOUNTS
@pytest.mark.parametrize("path", ["", "base"], ids=["top", "directory"])
@pytest.mark.parametrize("pause_s", [0, 15], ids=["before the watch", "after it"])
def test_restore_imports_the_upload_of_a_user(nodes, path, pause_s):
    async def story(cluster, members):
        node = members[-1]
        await node.makedirs("private", 0o700)
        await node.ask("wait")
        for key in ("base/step_1/a.pt", "base/step_1/b.pt", "private/secret"):
            cluster.store.put(key, WEIGHTS, {})
        await cluster.sleep(pause_s)
        await (node.walk() if pause_s else node.listdir(""))
        assert (await node.ask("restore", path, uid=1000, imports=True)).files == 2
        assert await newest(node, path="base") == "step_1"
        with pytest.raises(CkptfsError, match="exists already"):
            await node.ask("restore", "base/step_1/a.pt", imports=True)

    play(story, nodes)
