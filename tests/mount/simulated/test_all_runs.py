"""The table of runs has each run, the endangered first. Each save that it calls safe survives."""

import random

import pytest

from fs.storage.base import StoreRefused
from fs.types import Op
from mount.monitoring import metrics
from mount.node.elected import runs
from replicator.writeback.manifests import idle_series
from tests.support.virtual.cluster import LEASE_S, run
from tests.support.virtual.network import ETCD, PEERS, STORE
from tests.support.virtual.writer import Process

SIZE = 70_000
ALICE, BOB = 1001, 1002
LAYOUTS = (
    lambda step: [f"step_{step}/model.pt", f"step_{step}/optimizer.pt"],
    lambda step: [f"epoch_{step}.pt"],
    lambda step: ["last.ckpt"],
    lambda step: [f"rank_{rank}/step_{step}.pt" for rank in (0, 1)],
)
KINDS = pytest.mark.parametrize("nodes", [1, 2], ids=["single", "cluster"])


async def mounts(cluster, count):
    return [await cluster.add(**({"cluster": ""} if count == 1 else {})) for _ in range(count)]


async def save(node, top, names):
    job, files = Process(node), {f"{top}/{name}": random.randbytes(SIZE) for name in names}
    for path, data in files.items():
        await job.write(path, data)
    await job.exit()
    return files


async def table(node, uid=0):
    answer = await node.ask("runs", uid=uid, confirms=True)
    return {report.run: report for report in answer.runs}, answer.remarks


def names_of(report):
    return [save and save.name for save in (report.newest, report.survives_node, report.in_store)]


async def samples_of(node):
    collector = metrics.Metrics(node.parts, None)
    await node._call(collector.refresh)
    families = metrics._run_metrics(collector._runs, has_store=True)
    return [sample for family in families for sample in family.samples]


@KINDS
def test_the_endangered_run_is_first(nodes):
    async def story(cluster):
        members = await mounts(cluster, nodes)
        node = members[-1]
        for name in ("done", "stuck"):
            await save(node, name, LAYOUTS[0](1))
        await save(node, "done", ["model.pt", "best.pt"])
        await node.ask("wait")
        for member in members:
            member.cut(STORE)
        await save(node, "stuck", LAYOUTS[0](2))
        await save(node, "new", ["last.ckpt"])
        await cluster.sleep(20)
        for member in members:
            rows, _ = await table(member)
            assert list(rows) == ["new", "stuck", "done"]
            assert names_of(rows["stuck"]) == ["step_2", f"step_{nodes}", "step_1"]
            assert names_of(rows["done"]) == ["step_1"] * 3
            assert rows["new"].in_store is None
            assert [row.pending_bytes for row in rows.values()] == [SIZE, 2 * SIZE, 0]
            assert rows["new"].memory_bytes // SIZE == nodes

    run(story, has_store=True)


@KINDS
def test_a_new_mount_lists_the_runs_of_the_store_that_one_may_see(nodes):
    async def story(cluster):
        old = await cluster.add(cluster="")
        for name in ("open", "secret", "closed_later", "half", "gone"):
            await old.makedirs(name, 0o700 if name == "secret" else 0o755, Op(ALICE, ALICE))
            await save(old, f"{name}/run", LAYOUTS[0](1))
        await old.ask("wait")
        await old.chmod("closed_later", 0o711)
        await old.ask("wait")
        await old.umount()
        await cluster.sleep(7200)
        members = await mounts(cluster, nodes)
        rows, remarks = await table(members[-1], BOB)
        assert sorted(rows) == ["gone/run", "half/run", "open/run"]
        assert remarks == ["runs in directories that you may not list: 2"]
        assert all(names_of(row) == ["step_1"] * 3 for row in rows.values())
        assert len((await table(members[-1], ALICE))[0]) == 5
        samples = [sample for member in members for sample in await samples_of(member)]
        assert {sample.labels["run"] for sample in samples} == {*rows, "(hidden)"}
        store = members[0].parts.core.resources.store
        for key in ("half/run/step_1/optimizer.pt", *(f"gone/run/{one}" for one in LAYOUTS[0](1))):
            await members[0]._call(lambda key=key: runs.run_in_thread(store.delete, key))
        rows, _ = await table(members[-1], BOB)
        assert list(rows) == ["half/run", "open/run"]
        assert names_of(rows["half/run"]) == ["step_1", None, None]

    run(story, has_store=True)


@KINDS
@pytest.mark.parametrize("is_new_mount", [False, True], ids=["active", "idle"])
def test_the_table_follows_removals_renames_and_rewinds(nodes, is_new_mount, monkeypatch):
    async def story(cluster):
        members = await mounts(cluster, 1 if is_new_mount else nodes)
        for name in ("removed", "renamed", "rewound"):
            for step in (1, 2):
                await save(members[-1], name, [f"step_{step}.pt"])
                await members[-1].ask("wait")
        if is_new_mount:
            await members[-1].umount()
            await cluster.sleep(7200)
            members = await mounts(cluster, nodes)
        node = members[-1]
        assert len((await table(node))[0]) == 3
        monkeypatch.setattr(idle_series, "RECHECKED", 0)
        for path in ("removed/step_1.pt", "removed/step_2.pt", "rewound/step_2.pt"):
            await node.remove(path)
        await node.rmdir("removed")
        await node.rename("renamed", "moved")
        for member in members:
            member.cut(STORE)
        rows, remarks = await table(node)
        if "rewound" in rows:
            assert "step_2" not in names_of(rows.pop("rewound"))
        else:  # only the store knows its other save
            assert is_new_mount and remarks
        assert [(name, row.is_newest_durable) for name, row in rows.items()] == [("moved", False)]
        for member in members:
            member.heal()
        await node.ask("wait")
        await cluster.sleep(10)
        assert {name: names_of(row) for name, row in (await table(node))[0].items()} == {
            "moved": ["step_2"] * 3,
            "rewound": ["step_1"] * 3,
        }

    run(story, has_store=True)


def test_an_older_save_counts_when_the_store_loses_a_part_of_the_newest():
    async def story(cluster):
        node = await cluster.add(cluster="")
        for step in (1, 2):
            await save(node, "run", LAYOUTS[0](step))
            await node.ask("wait")
        await node.ask("evict", "run", recursive=True)
        cluster.store.delete("run/step_2/optimizer.pt")
        await node.ask("status", confirms=True)
        assert names_of((await table(node))[0]["run"])[1:] == ["step_1", "step_1"]

    run(story, has_store=True)


def test_labels_are_bounded_and_rules_leave_nothing_to_upload(monkeypatch):
    async def story(cluster):
        node = await cluster.add(cluster="")
        for name in ("a", "b", "c", "scratch"):
            await save(node, name, ["step_1.pt"])
            await cluster.sleep(10)
        samples = await samples_of(node)
        assert {sample.labels["run"] for sample in samples} == {"scratch", "c", "(other)"}
        assert not any(sample.value for sample in samples if "undurable" in sample.name)

    monkeypatch.setattr(metrics, "MAX_RUNS", 2)
    run(story, has_store=True, rules=[{"path": "scratch", "persist": "never"}])


def test_a_node_without_etcd_says_that_it_cannot_tell():
    async def story(cluster):
        _, node = await mounts(cluster, 2)
        await save(node, "run", ["step_1.pt"])
        node.cut(ETCD)
        await cluster.sleep(3 * LEASE_S)
        assert await table(node) == ({}, [runs.NO_KEEPER])

    run(story, has_store=True)


def trial(seed):
    """Runs jobs into a fault, reads the table, destroys nodes, and reads each save that was said to survive."""
    rng, saved = random.Random(seed), {}
    loses_all = rng.random() < 0.5

    async def story(cluster):
        nodes = await mounts(cluster, 3)
        writer, other, asked = rng.sample(nodes, 3)
        layouts, fault_at = {f"run{name}": rng.choice(LAYOUTS) for name in "abc"}, rng.randrange(10)
        for step in range(9):
            if step == fault_at:
                for node, link in rng.choice([[(one, STORE) for one in nodes], [(writer, PEERS)]]):
                    node.cut(link)
            top = rng.choice(list(layouts))
            saved.setdefault(top, []).append(await save(writer, top, layouts[top](step)))
            await cluster.sleep(rng.choice([0, 2, 8, 100]))
        rows, remarks = await table(asked)
        assert remarks or rows.keys() == saved.keys()
        for node in nodes if loses_all else [writer]:
            node.power_off()
        for node in () if loses_all else (other, asked):
            node.heal()
        await cluster.sleep(3 * LEASE_S)
        reader = await cluster.add(cluster="", read_only=True) if loses_all else asked
        checked = 0
        for top, row in rows.items():
            kept = row.in_store if loses_all else row.survives_node
            is_newest = row.is_newest_durable if loses_all else row.is_newest_safe
            saves = [one for one in saved[top] if kept and kept.name in min(one)]
            if not remarks and is_newest:
                assert saved[top][-1] in saves
            if saves and (is_newest or len(saves) == 1):
                assert {path: await reader.read(path) for path in saves[-1]} == saves[-1]
                checked += 1
        return checked

    return run(story, seed=seed, has_store=True, bytes_per_s=2 * SIZE)


def test_a_save_survives_if_the_table_says_so():
    assert sum(map(trial, range(2))) >= 3


@pytest.mark.long
@pytest.mark.parametrize("seed", range(2, 40))
def test_a_save_survives_in_further_trials(seed):
    trial(seed)


def test_a_new_keeper_knows_what_its_predecessor_has_missed_in_the_store(monkeypatch):
    async def story(cluster):
        members = await mounts(cluster, 3)
        first = await cluster.elected()
        writer = next(node for node in members if node is not first)
        for step in (1, 2):
            await save(writer, "run", LAYOUTS[0](step))
            await writer.ask("wait")
        await cluster.sleep(10)
        put = cluster.store.put

        def put_outside_run(key, *args, **options):
            if key.startswith("run/"):
                raise StoreRefused("quota exceeded")
            return put(key, *args, **options)

        monkeypatch.setattr(cluster.store, "put", put_outside_run)
        cluster.store.delete("run/step_2/optimizer.pt")
        await first.ask("status", confirms=True)
        await cluster.sleep(10)
        first.kill()
        await cluster.sleep(5 * LEASE_S)
        answer = await writer.ask("checkpoints", "run", timeout_s=0.0, with_tiers=True)
        assert [kept.stored.key for kept in answer.kept] == [""]

    run(story, has_store=True)
