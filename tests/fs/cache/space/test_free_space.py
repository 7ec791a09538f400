"""statfs counts the copies that can be evicted as free, and no others."""

import os
import shutil

import pytest
import trio

from fs.cache.space import free_space
from fs.types import SpaceUse
from tests.support.disk import Disk, MakeMount, durable_mount
from tests.support.virtual.clock import LATENESS
from tests.support.virtual.cluster import ARENA_BYTES, run
from tests.support.virtual.network import ETCD, STORE
from tests.support.waiting import DEADLINE, wait_until

MIB = 1 << 20
RULES = [
    {"path": "pinned/**", "pin": True},
    {"path": "never/**", "persist": "never"},
    {"path": "kept", "keep": 1},
]


def test_df_shows_the_room_that_a_writer_gets(make_mount: MakeMount, disk: Disk) -> None:
    mount = durable_mount(make_mount, disk, size="96MiB")

    def is_empty() -> bool:
        return shutil.disk_usage(mount.path).free > 88 * MIB

    for name in "abc":
        (mount.path / name).write_bytes(bytes(20 * MIB))
    mount.cli("wait", str(mount.path), "--timeout", DEADLINE)
    wait_until(is_empty, "uploaded files count as free")
    assert mount.status()["arena"]["used_bytes"] >= 60 * MIB
    with open(mount.path / "a", "rb"):
        wait_until(lambda: shutil.disk_usage(mount.path).used >= 20 * MIB, "an open file counts")
    wait_until(is_empty, "the closed file counts as free")
    (mount.path / "large").write_bytes(bytes(80 * MIB))
    mount.cli("wait", str(mount.path), "--timeout", DEADLINE)
    mount.cli("evict", "--recursive", str(mount.path))
    with open(mount.path / "large", "rb") as partly_read:
        partly_read.read(10 * MIB)
        assert not is_empty()
    wait_until(is_empty, "downloaded blocks count as free")
    assert mount.status()["arena"]["used_bytes"] >= 10 * MIB


@pytest.fixture(autouse=True)
def measured_virtual_arena(monkeypatch) -> None:
    def space(arena) -> SpaceUse:
        return SpaceUse(ARENA_BYTES, arena._measure_used_bytes(), arena.reserved_bytes)

    monkeypatch.setattr("tests.support.virtual.cluster._Arena.space", space)


async def freed_mib(node) -> int:
    """Returns how much of the used RAM statfs shows as free."""
    shown = await node._call(node.parts.vfs.space)
    return round((node.parts.vfs.arena.space().used_bytes - shown.used_bytes) / MIB)


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [1, 2], ids=["one mount", "cluster"])
def test_only_files_that_may_go_count_as_free(nodes) -> None:
    async def story(cluster):
        members = [await cluster.add() for _ in range(nodes)]
        writer = await cluster.elected() if nodes > 1 else members[0]
        for key in ("plain/a", "plain/b", "pinned/a", "never/a", "kept/step_1/model.pt"):
            await writer.write(key, bytes(MIB))
        for node in members:  # a rule applies on the nodes that know the name
            await node.stat("pinned/a")
            await node.stat("kept/step_1/model.pt")
        await cluster.sleep(120)
        for node in members:  # the other node has replicas, and has never heard of their upload
            assert await freed_mib(node) == 2
        handle = await writer.open("plain/a", os.O_RDONLY)
        assert await freed_mib(writer) == 1
        await writer.close_file(handle)
        for node in members:
            node.cut(STORE)
        await writer.write("plain/b", bytes(3 * MIB))
        await cluster.sleep(10)
        for node in members:
            assert await freed_mib(node) == 1
        members[-1].cut(ETCD)
        await cluster.sleep(2)
        began_s = trio.current_time()
        assert await freed_mib(members[-1]) == 1
        assert trio.current_time() - began_s <= (1 + LATENESS) * free_space.WAIT_S

    run(story, has_store=True, rules=RULES, **({} if nodes > 1 else {"cluster": ""}))


@pytest.mark.long
@pytest.mark.xfail(strict=True, reason="a node applies no rule to a replica whose name it lacks")
def test_a_pinned_replica_counts_as_used() -> None:
    async def story(cluster):
        writer, other = [await cluster.add() for _ in range(2)]
        await writer.write("pinned/a", bytes(MIB))
        await cluster.sleep(120)
        assert await freed_mib(other) == 0

    run(story, has_store=True, rules=RULES)


@pytest.mark.slow
def test_replicas_without_a_store_count_as_used() -> None:
    async def story(cluster):
        members = [await cluster.add() for _ in range(2)]
        await members[0].write("a", bytes(MIB))
        await cluster.sleep(30)
        for node in members:
            assert node.parts.vfs.arena.space().used_bytes >= MIB
            assert await freed_mib(node) == 0

    run(story)


@pytest.mark.slow
def test_a_long_search_is_reused_without_the_space_freed_since(monkeypatch) -> None:
    async def story(cluster):
        node, searches = await cluster.add(), []
        evictor = node.parts.cache.manager.evictor
        find = evictor.find_candidates

        async def slow_search(is_wanted):
            searches.append(await trio.sleep(0.1))
            return await find(is_wanted)

        for key in "abc":
            await node.write(key, bytes(MIB))
        await node.ask("wait")
        monkeypatch.setattr(evictor, "find_candidates", slow_search)
        assert await freed_mib(node) == 3
        await node.ask("evict", "a")
        node.cut(STORE)
        await node.write("new", bytes(2 * MIB))
        assert [await freed_mib(node) for _ in range(50)] == [2] * 50
        assert len(searches) == 1

    run(story, has_store=True, cluster="")
