"""Races between the filesystem and its uploads that random histories (test_histories.py) have found."""

import functools
import itertools
from pathlib import Path

import pytest
import trio

from fs.storage.base import HIDDEN
from replicator.writeback.context import TransferSizes
from tests.support.nodes.durable_node import DurableNode, contents, run
from tests.support.nodes.memory_store import MemoryStore
from tests.support.nodes.simulation import Simulation
from tests.support.nodes.store_faults import Call, FaultPlan


@pytest.fixture
def store() -> MemoryStore:
    return MemoryStore(min_part_bytes=1)


def test_a_file_deleted_during_its_upload_leaves_no_object(tmp_path: Path) -> None:
    """The worker dies after the upload, and before it can delete the object."""

    async def delete() -> None:
        await node.unlink("f")
        while not node.differences.is_current:  # noqa: ASYNC110 (no event for it)
            await trio.sleep(0.01)
        node.transfer.may_commit = lambda: False

    def decide(call: Call, when: str) -> None:
        if (call.operation, call.key, when) == ("put", "f", "after"):
            trio.from_thread.run(delete)

    async def main() -> None:
        nonlocal node
        await node.write("f", b"data")
        async with node.running():
            while not node.objects.get("f"):  # noqa: ASYNC110
                await trio.sleep(0.01)
        node.close()
        node = DurableNode(tmp_path, store)
        async with node.running():
            await node.drained()
        node.close()

    store = MemoryStore(FaultPlan(decide))
    node = DurableNode(tmp_path, store)
    run(main)
    assert contents(store) == {}


def test_chmod_does_not_change_the_order_of_uploads(tmp_path: Path, store: MemoryStore) -> None:
    async def main() -> None:
        node = DurableNode(tmp_path, store)
        await node.write("a", b"data")
        await node.write("b", b"data")
        await node.chmod("a", 0o600)
        async with node.running():
            await node.drained()
            await node.chmod("a", 0o640)
            await node.drained()
        await node.unlink("a")
        await node.unlink("b")
        async with node.running():
            await node.drained()
        node.close()

    run(main)
    changes = [change for change in store.history if not change.key.startswith(HIDDEN)]
    assert [(change.operation, change.key) for change in changes] == [
        ("put", "a"), ("put", "b"), ("copy", "a"), ("delete", "b"), ("delete", "a"),
    ]  # fmt: skip


def test_a_rewritten_pointer_waits_for_another_directory(
    tmp_path: Path, store: MemoryStore
) -> None:
    """The pointer was first written before the file that it names now."""

    async def main() -> None:
        node = DurableNode(tmp_path, store)
        await node.mkdir("run")
        await node.write("best", b"nothing yet")
        await node.write("run/step_1", b"data")
        await node.write("best", b"run/step_1")
        store.plan.fail("put", key="run/step_1", times=-1)
        async with node.running():
            await node.settled()
            assert "best" not in contents(store)
            store.plan.clear()
            node.publisher.retry_now()
            await node.drained()
        assert contents(store) == await node.tree()
        node.close()

    run(main)


def test_files_stay_until_the_pointer_to_them_has_moved(tmp_path: Path, store: MemoryStore) -> None:
    async def main() -> None:
        node = DurableNode(tmp_path, store)
        await node.mkdir("old")
        await node.mkdir("new")
        await node.write("old/data", b"data")
        await node.write("old/index", b"data")
        async with node.running():
            await node.drained()
        await node.rename("old/index", "new/index")
        await node.unlink("old/data")
        store.plan.fail("copy", key="new/index", times=-1)
        async with node.running():
            await node.settled()
            assert {"old/index", "old/data"} <= contents(store).keys()
            store.plan.clear()
            node.publisher.retry_now()
            await node.drained()
        assert contents(store) == await node.tree()
        node.close()

    run(main)


def test_a_cancelled_upload_reports_no_error(
    tmp_path: Path, store: MemoryStore, caplog: pytest.LogCaptureFixture
) -> None:
    """A node can lose the role of the publisher at any moment, which cancels its uploads."""

    async def main(seed: int, steps: int) -> None:
        sizes = TransferSizes(single_put_bytes=1)
        node = DurableNode(tmp_path / f"{seed}-{steps}", store, sizes=sizes)
        await node.write("f", b"data")
        async with node.running():
            for _ in range(steps):
                await trio.lowlevel.checkpoint()
        node.close()

    for seed, steps in itertools.product(range(4), range(15)):
        Simulation(seed).run(functools.partial(main, seed, steps))
    assert not caplog.records
