"""The elected node counts the files that lack copies without reading the whole cluster again."""

import contextlib

import pytest

from replicator.replicas.report import INTERVAL_S, summarize
from tests.support.nodes.etcd_model import EtcdModel
from tests.support.virtual.cluster import LEASE_S, run
from tests.support.virtual.network import PEERS

RULES = [{"path": "scratch/**", "persist": "never"}, {"path": "scratch/b/**", "replicas": 0}]


async def checked_summary(cluster, node):
    """Returns the report that a node shows, which equals a count of everything in etcd."""
    member = node.parts.cluster
    report = member.replicas.report
    await node.ask("status")
    await cluster.sleep(2 * LEASE_S - 1)
    count = None
    while count != (count := len([line for line in cluster.log if "were lost" in line])):
        # An old version that returns now is in the next report, which other nodes read an interval later.
        await cluster.sleep(2 * INTERVAL_S)
    files, live = await node.worker.call(report.read), member.names.membership.arenas
    assert report.summary == await summarize(files, live, member.replicas.rules.replicas_of_path)
    return report.summary


@pytest.mark.parametrize(
    "seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 30))]
)
def test_the_report_equals_a_full_count(seed):
    async def story(cluster):
        rng, summaries = cluster.rng, []
        nodes = [await cluster.add(name) for name in "cba"]
        paths = [f"{top}/{name}" for top in ("kept", "scratch/a", "scratch/b") for name in "xyz"]
        await nodes[0].write("scratch/old", b"x")
        for fault in ("none", "cut", "power_off", "power_off"):
            victim = rng.choice(nodes)
            if fault == "cut":
                victim.cut(PEERS)
            for _ in range(8):
                await rng.choice(nodes).write(rng.choice(paths), bytes(rng.randrange(5000)))
                with contextlib.suppress(OSError):  # the file may not exist
                    await rng.choice(nodes).rename(*rng.sample(paths, 2))
            await rng.choice(nodes).remove(rng.choice(paths))
            if fault == "power_off":
                await cluster.sleep(3)
                victim.power_off()
                nodes.remove(victim)
            summaries.append(await checked_summary(cluster, rng.choice(nodes)))
            for node in nodes:
                node.heal()
        assert any(summary.few_files or summary.lost_files for summary in summaries)

    run(story, seed=seed, has_store=bool(seed % 2), rules=RULES[::-1] if seed % 2 else RULES[1:])


def test_a_save_reads_no_key_of_other_files(monkeypatch):
    keys_in, read = EtcdModel._range, []

    def counting(*arguments):
        read.extend(found := list(keys_in(*arguments)))
        return found

    async def story(cluster):
        writer, _ = await cluster.add(), await cluster.add()
        for number in range(20):
            await writer.write(f"data/old_{number}", b"x")
        await cluster.sleep(5)
        monkeypatch.setattr(EtcdModel, "_range", counting)
        await writer.write("run/step_1.pt", b"weights")
        await cluster.sleep(5)
        assert not [key for key in read if b"old_" in key]
        assert len({key for key in read if key.startswith(b"copy/")}) == 1

    run(story)
