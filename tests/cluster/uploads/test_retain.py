"""Deleted checkpoints that the object store of a cluster retains, and their restore."""

import json
import os
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.cluster.conftest import NodeMaker
from tests.support.harness import Mount
from tests.support.tiers import by_tier
from tests.support.waiting import DEADLINE, wait_until

RULE = """
[[rules]]
path = "run"
retain = "all"
"""


def wait(mount: Mount) -> None:
    mount.cli("wait", str(mount.path), "--timeout", DEADLINE, "-q")


def in_store(mount: Mount) -> list[str]:
    result = json.loads(mount.cli("ls", "--store", str(mount.path), "--json").stdout)
    return [key for each in result["retained"] for key in each["keys"]]


@pytest.mark.long
def test_restored_checkpoint_appears_on_every_node(nodes: NodeMaker, store: Path) -> None:
    nodes.settings = RULE
    nodes.options = ("--durable", f"file://{store}")
    one, two = map(nodes.add, "ab")
    contents = {f"shard{number}.pt": bytes([number]) * 100_000 for number in range(20)}
    for mount, step in ((one, "step_1"), (two, "step_2")):
        (mount.path / "run" / step / "deep").mkdir(parents=True)
        for name, data in contents.items():
            (mount.path / "run" / step / "deep" / name).write_bytes(data)
    wait(one)
    for step in ("step_1", "step_2"):
        shutil.rmtree(two.path / "run" / step)
    for mount in (one, two):  # one of them publishes, the other does not
        wait(mount)
        assert in_store(mount) == ["run/step_1", "run/step_2"]
    for mount, step in ((one, "step_1"), (two, "step_2")):
        mount.cli("restore", str(mount.path / "run" / step))
        for name in ("shard1.pt", "shard2.pt"):  # as if the first attempt had been interrupted
            (mount.path / "run" / step / "deep" / name).unlink()
        mount.cli("restore", str(mount.path / "run" / step))
    for mount in (one, two):
        for step in ("step_1", "step_2"):
            deep = mount.path / "run" / step / "deep"
            assert {path.name: path.read_bytes() for path in deep.iterdir()} == contents
        wait(mount)
        wait_until(lambda mount=mount: in_store(mount) == [], "restore of all checkpoints")
    for step in ("step_1", "step_2"):
        found = {path.name: path.read_bytes() for path in (store / "run" / step).rglob("*.pt")}
        assert found == contents


@pytest.mark.timed
def test_restore_can_be_repeated_after_the_publishing_node_died(
    nodes: NodeMaker, store: Path
) -> None:
    nodes.settings = RULE
    nodes.options = ("--durable", f"file://{store}")
    publisher, other = map(nodes.add, "ab")
    step = other.path / "run/step_1"
    contents = {f"{number}.pt": b"%d" % number for number in range(by_tier(40, 200))}
    step.mkdir(parents=True)
    for name, data in contents.items():
        (step / name).write_bytes(data)
    wait(other)
    shutil.rmtree(step)
    wait(other)

    def is_restored() -> bool:
        other.cli("restore", str(step), check=False)
        return step.exists() and len(os.listdir(step)) == len(contents)

    with ThreadPoolExecutor() as pool:
        first = pool.submit(is_restored)
        wait_until(lambda: step.exists() and os.listdir(step), "the first names")
        publisher.kill_supervisor()
        first.result()
    wait_until(is_restored, "the other names")
    assert {path.name: path.read_bytes() for path in step.iterdir()} == contents
    wait(other)
