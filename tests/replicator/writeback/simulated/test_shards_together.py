"""The synced shards of one save get their names side by side, and other synced files in their order."""

import json
import random

import pytest

from tests.support.nodes.store_faults import FaultPlan
from tests.support.virtual import processes
from tests.support.virtual.cluster import run
from tests.support.virtual.writer import Process

FILES = 6


def requests_of(names, *, writers, index="", nodes=1):
    """Returns the starts and ends of the requests that create the files. *writers*: one, ranks or successors."""
    events = []

    async def story(cluster):
        def note(call, when):
            if call.operation in ("put", "complete") and call.key in (*names, index):
                events.append((when, call.key))
                if when == "before":
                    processes.block_on(cluster.sleep, 0.075)

        cluster.store.plan = FaultPlan(note)
        mounts = [await cluster.add() for _ in range(nodes)]
        ranks = [Process(mounts[number % nodes]) for number in range(FILES)]
        await cluster.sleep(5)
        for number, name in enumerate(names):
            writer = Process(mounts[0]) if writers == "successors" else ranks[0]
            writer = ranks[number] if writers == "ranks" else writer
            await writer.write_and_sync(name, random.Random(name).randbytes(100_000))
            await cluster.sleep(0.002)
        if index:
            listed = {name: name.rpartition("/")[2] for name in names}
            await ranks[0].write_and_sync(index, json.dumps({"weight_map": listed}).encode())
        await cluster.sleep(60)

    rules = [{"path": "**", "fsync": "local"}]  # otherwise each file is stored before the next
    run(story, has_store=True, rules=rules, **({"cluster": ""} if nodes == 1 else {}))
    assert {key for _, key in events} >= set(names)
    return events


def are_side_by_side(events):
    """The last small file of a directory may be a marker, so it waits."""
    return all(when == "before" for when, _ in events[: FILES - 1])


@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.parametrize("directory", ["run/step_1", "run/last"])
def test_the_files_of_ranks_switch_together(directory, nodes):
    names = [f"{directory}/model_rank{rank}.bin" for rank in range(FILES)]
    assert are_side_by_side(requests_of(names, writers="ranks", nodes=nodes))


def test_the_files_of_an_index_switch_together_before_it():
    names = [f"run/last/model-0000{n + 1}-of-0000{FILES}.bin" for n in range(FILES)]
    index = "run/last/pytorch_model.bin.index.json"
    events = requests_of(names, writers="one", index=index)
    assert are_side_by_side(events)
    assert events[-2:] == [("before", index), ("after", index)]


@pytest.mark.parametrize(
    ("name", "writers"), [("shard", "one"), ("shard", "successors"), ("result", "ranks")]
)
def test_other_synced_files_keep_their_order(name, writers):
    names = [f"run/data/{name}_{number}.bin" for number in range(FILES)]
    expected = [(when, key) for key in names for when in ("before", "after")]
    assert requests_of(names, writers=writers) == expected
