"""Another program deletes or replaces objects. `status`, `ls` and `latest` follow the bucket. On the virtual clock."""

from functools import partial

import pytest
import trio

from fs.storage.base import MANIFESTS
from mount.cli.checkpoints import latest
from mount.cli.checkpoints.run_text import headline
from mount.cli.status import report_lines
from replicator.writeback.others import checkpoint_check
from tests.support.virtual import commands
from tests.support.virtual.cluster import run
from tests.support.virtual.commands import rows_of, status_of
from tests.support.virtual.network import STORE
from tests.support.virtual.writer import Process

pytestmark = pytest.mark.slow

SHARDS = ("a.pt", "b.pt")
MOUNTS = pytest.mark.parametrize("nodes", [1, 3], ids=["one mount", "cluster"])


def play(story, nodes, objects=()):
    async def start(cluster):
        for key in objects:
            cluster.store.put(key, b"old", {})
        members = [await cluster.add() for _ in range(nodes)]
        if nodes > 1:  # the last one neither writes nor is elected
            elected = await cluster.elected()
            members.sort(key=lambda node: node is not elected)
        await story(cluster, members)

    run(start, has_store=True, **({} if nodes > 1 else {"cluster": ""}))


async def save(node, *directories, names=SHARDS):
    for directory in directories:
        job = Process(node)
        for name in names:
            size = 1 << 20 if name.endswith(".blob") else 70_000  # its size shows unknown weights
            await job.write(f"{directory}/{name}", f"{directory}/{name}".encode().ljust(size))
        await job.exit()
        await node.ask("wait")
        await trio.sleep(20)


def keys_in(cluster, prefix):
    return [one.key for one in cluster.store.list(prefix, deep=True).objects if one.size]


async def newest(node, tier=None, path="run"):
    find = partial(latest._find_newest, commands.RUN_DIR, path, tier, quiet=True)
    checkpoint = (await commands._run(node, find)).checkpoint
    return checkpoint and checkpoint.paths[0].rpartition("/")[2]


async def lines_of(node):
    status = (await node.ask("status", confirms=True)).status
    return "\n".join(text for text, _ in report_lines(status | {"state": "mounted"}))


async def row_of(node, path):
    directory, _, name = path.rpartition("/")
    return next(row for row in await rows_of(node, directory) if row.name == name)


def test_a_check_that_is_cut_short_keeps_its_findings():
    async def story(cluster, nodes):
        await save(nodes[0], "run/step_1", names=[f"rank_{rank}.pt" for rank in range(200)])
        await nodes[0].ask("evict", "run", recursive=True)
        for key in keys_in(cluster, "run/"):
            cluster.store.delete(key)
        cluster.network.delays_s[STORE] = 0.01  # all HEAD requests together take too long
        assert await newest(nodes[0], "durable") is None

    play(story, 1)


async def _status_claims(node):
    status = await status_of(node, "run")
    return bool(status.in_store and status.in_store.name == "step_2")


async def _ls_claims(node):
    return (await row_of(node, "run/step_2")).safety.store == "durable"


async def _latest_claims(node):
    return await newest(node, "durable") == "step_2"


async def _mount_claims(node):
    return "every closed file is uploaded" in await lines_of(node)


CLAIMS = {
    "status": _status_claims,
    "ls": _ls_claims,
    "latest": _latest_claims,
    "mount": _mount_claims,
}


@MOUNTS
@pytest.mark.parametrize("command", CLAIMS)
def test_a_deleted_object_is_not_durable_until_it_is_back(command, nodes):
    async def story(cluster, members):
        await save(members[len(members) // 2], "run/step_1", "run/step_2")
        assert await CLAIMS[command](members[-1])
        cluster.store.delete("run/step_2/b.pt")
        cluster.store.plan.fail("put", times=-1)
        assert not await CLAIMS[command](members[-1])
        assert await newest(members[-1]) == "step_2"
        cluster.store.plan.clear()
        await cluster.until(lambda: "run/step_2/b.pt" in keys_in(cluster, "run/"))
        await cluster.sleep(1)
        assert await CLAIMS[command](members[-1])

    play(story, nodes)


@MOUNTS
@pytest.mark.parametrize("command", CLAIMS)
def test_an_evicted_file_without_its_object_is_lost(command, nodes):
    async def story(cluster, members):
        await save(members[0], "run/step_1", "run/step_2")
        for node in members:
            await node.ask("evict", "run", recursive=True)
        await cluster.sleep(5)
        data, info = cluster.store.read("run/step_2/b.pt", 1 << 20)
        cluster.store.delete(info.key)
        assert not await CLAIMS[command](members[-1])
        for node in members:
            assert "lost" in (await row_of(node, "run/step_2")).problem
            assert await newest(node) == "step_1"
        cluster.store.put(info.key, data, info.meta)
        assert await CLAIMS[command](members[-1])

    play(story, nodes)


@MOUNTS
@pytest.mark.parametrize("is_read", [False, True])
def test_a_replaced_file_of_another_program_is_not_durable(is_read, nodes):
    async def story(cluster, members):
        node = members[-1]
        assert await _ls_claims(node)
        if is_read:
            await node.ask("prefetch", "run")
        cluster.store.put("run/step_2/a.pt", b"other", {})
        for claims in CLAIMS.values():
            assert not await claims(node)
        await cluster.sleep(100)
        assert cluster.store.read("run/step_2/a.pt", 9)[0] == b"other"

    play(story, nodes, ("run/step_1/a.pt", "run/step_2/a.pt"))


def test_the_status_forgets_a_lost_file_after_its_deletion():
    async def story(cluster, members):
        await save(node := members[0], "run/step_1", "run/step_2")
        await node.ask("evict", "run", recursive=True)
        cluster.store.delete("run/step_1/a.pt")
        assert "1 file is no longer durable" in await lines_of(node)
        await node.remove("run/step_1")
        await node.ask("wait")
        assert await _mount_claims(node)

    play(story, 1)


def test_a_replaced_object_is_not_durable_and_stays():
    async def story(cluster, members):
        await save(node := members[0], "run/step_1", "run/step_2")
        cluster.store.put("run/step_2/a.pt", b"other", {})
        for claims in CLAIMS.values():
            assert not await claims(node)
        await cluster.sleep(100)
        assert cluster.store.read("run/step_2/a.pt", 9)[0] == b"other"

    play(story, 1)


def test_latest_falls_back_only_to_a_confirmed_checkpoint(monkeypatch):
    monkeypatch.setattr(checkpoint_check, "OBJECTS_AT_ONCE", len(SHARDS))

    async def story(cluster, members):
        await save(node := members[0], *(f"run/step_{step}" for step in range(1, 6)))
        await node.ask("evict", "run", recursive=True)
        for step in (3, 4, 5):
            cluster.store.delete(f"run/step_{step}/a.pt")
        assert await newest(node) == "step_2"

    play(story, 1)


def test_one_listing_confirms_a_checkpoint_and_nothing_is_sent():
    async def story(cluster, members):
        await save(node := members[0], "run/step_1", names=[f"{n}.pt" for n in range(40)])
        await cluster.sleep(300)
        cluster.store.plan.calls.clear()
        changes = len(cluster.store.history)
        async with trio.open_nursery() as nursery:
            for _ in range(20):
                nursery.start_soon(node.ask, "confirm", "run")
        assert [call.operation for call in cluster.store.plan.calls] in (["list"], ["list"] * 2)
        assert await newest(node, "durable") == "step_1"
        await cluster.sleep(5)
        assert all(MANIFESTS not in one.key for one in cluster.store.history[changes:])
        assert not [one for one in cluster.store.history[changes:] if one.key.startswith("run")]

    play(story, 1)


@MOUNTS
def test_a_silent_store_delays_an_answer_only_briefly(nodes):
    async def story(cluster, members):
        await save(members[0], "run/step_2")
        members[0].cut(STORE)
        began_s = trio.current_time()
        assert "the store has not confirmed" in await lines_of(members[-1])
        assert headline(await status_of(members[-1], "run"))[0].startswith("safe")
        assert trio.current_time() - began_s < 4 * checkpoint_check.CONFIRM_S
        members[0].heal()
        await cluster.sleep(100)
        assert "the store has not confirmed" not in await lines_of(members[-1])

    play(story, nodes)


def test_a_new_worker_uploads_a_missing_file_unasked():
    async def story(cluster, members):
        await save(node := members[0], "run/last", "run/last", names=(*SHARDS, ".metadata"))
        cluster.store.delete("run/last/.metadata")
        node.kill()
        await node.worker.ended.wait()
        await node.mount()
        await cluster.sleep(100)
        assert "run/last/.metadata" in keys_in(cluster, "run/")
        assert "damaged" not in await lines_of(node)

    play(story, 1)
