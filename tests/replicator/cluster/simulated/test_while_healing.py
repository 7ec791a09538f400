"""Jobs start or save while their cluster heals itself, and replaced machines return."""

import errno

import pytest
import trio

from fs.types import Op
from mount.node.cluster import names
from tests.support.virtual.cluster import LEASE_S, run
from tests.support.virtual.network import ETCD

DATA = bytes(range(256)) * 300
OUTAGE_S = 110


@pytest.fixture(autouse=True)
def _own_etcd(monkeypatch):
    monkeypatch.setattr(names, "runs_etcd", lambda settings: True)


async def lose_quorum(cluster, dead, survivors, for_s=OUTAGE_S):
    async def heal():
        await trio.sleep(for_s)
        for node in survivors:
            node.heal()

    for node in dead:
        node.power_off()
    for node in survivors:
        node.cut(ETCD)
    cluster.nursery.start_soon(heal)
    await cluster.sleep(LEASE_S)


async def duration_s(call):
    began_s = trio.current_time()
    await call
    return trio.current_time() - began_s


def test_a_node_that_has_never_seen_the_run_finds_it():
    """Python takes EIO for a missing file, so the job would start from step 0."""

    async def story(cluster):
        a, b, c = [await cluster.add() for _ in range(3)]
        await a.write("run/step_5/model.pt", DATA)
        await a.write("run/latest", b"step_5")
        await a.ask("wait")
        await lose_quorum(cluster, [a, b], [c])
        assert await c.read("run/latest") == b"step_5"

    run(story, has_store=True)


@pytest.mark.parametrize("seed", range(3))
def test_the_ranks_of_a_save_share_its_directory(seed):
    async def story(cluster):
        a, b, c, d = [await cluster.add() for _ in range(4)]
        for node in (c, d):
            await node.write(f"run/step_1/{node.name}.pt", DATA)
        await lose_quorum(cluster, [a, b], [c, d])
        for step in (2, 3):
            async with trio.open_nursery() as ranks:
                for node in (c, d):
                    ranks.start_soon(node.write, f"run/step_{step}.tmp/{node.name}.pt", DATA)
            await c.rename(f"run/step_{step}.tmp", f"run/step_{step}")
        await c.remove("run/step_2")
        await cluster.sleep(OUTAGE_S)
        assert sorted(await d.listdir("run")) == ["step_1/", "step_3/"]
        assert sorted(await d.listdir("run/step_3")) == ["n02.pt", "n03.pt"]

    run(story, seed=seed, has_store=True)


@pytest.mark.parametrize("fault", ["cut", "freeze"])
def test_a_machine_that_returns_does_not_disable_its_replacement(fault):
    async def story(cluster):
        a, old, _ = [await cluster.add(name) for name in "abc"]
        await old.write("run/step_1/model.pt", DATA)
        await old.ask("wait")
        getattr(old, fault)()
        await cluster.sleep(2 * LEASE_S)
        new = await cluster.add("b")
        old.heal()
        for step in range(2, 12):
            await cluster.sleep(LEASE_S)
            await new.write(f"run/step_{step}/model.pt", DATA)
        await new.ask("wait")
        assert await a.read("run/step_11/model.pt") == DATA
        with trio.move_on_after(60), pytest.raises(OSError, match=f"Errno {errno.EIO}"):
            await old.makedirs("other")
        assert await a.listdir("") == ["run/"]
        for node in (old, new):
            warnings = str(node.parts.cluster.health.warnings())
            assert ("has replaced node b" in warnings) == (node is old)

    run(story, has_store=True)


def test_a_mkdir_whose_reply_was_lost_with_the_quorum_succeeds():
    async def story(cluster):
        def answer_and_cut(path, body):
            result = answer(path, body)
            keys = cluster.etcd.model.keys
            if not is_cut.is_set() and any(key.endswith(b"/step_2") for key in keys):
                c.cut(ETCD)
                is_cut.set()
            return result

        async def fail():
            await is_cut.wait()
            await lose_quorum(cluster, [a, b], [c, d])

        a, b, c, d = [await cluster.add() for _ in range(4)]
        await c.makedirs("run")
        run_ino = (await c.stat("run")).ino
        is_cut, answer, cluster.etcd.answer = trio.Event(), cluster.etcd.answer, answer_and_cut
        cluster.nursery.start_soon(fail)
        mkdir = c._call(lambda: c._vfs.mkdir(run_ino, b"step_2", 0o755, Op(0, 0)))
        assert await duration_s(mkdir) >= OUTAGE_S
        assert await d.listdir("run") == ["step_2/"]

    run(story, has_store=True)
