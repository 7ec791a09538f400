"""A request that the store refuses holds back only its own file, and the pointers to it."""

import random

import pytest
import trio

from fs.storage.base import StoreRefused
from replicator.writeback.context import TransferSizes
from replicator.writeback.planning.differences import Version
from tests.support.nodes.discovery_node import DiscoveryNode
from tests.support.nodes.durable_node import contents, run
from tests.support.nodes.memory_store import MemoryStore

SMALL, LARGE = (random.Random(size).randbytes(size) for size in (5000, 25_000))


@pytest.fixture
def memory():
    return MemoryStore(min_part_bytes=1)


def start(directory, store):
    node = DiscoveryNode(directory, store)
    node.transfer.sizes = TransferSizes(part_bytes=10_000, single_put_bytes=10_000)
    return node


def refuse(store, operation, key=None):
    store.plan.fail(operation, key=key, times=-1, error=StoreRefused("AccessDenied"))


async def until(condition):
    while not condition():  # noqa: ASYNC110
        await trio.sleep(0.01)


async def save(node, step, data):
    await node.mkdir(f"run/step_{step}")
    await node.write(f"run/step_{step}/model", data)
    await node.write("run/latest", b"step_%d" % step)


@pytest.mark.parametrize("operation", ["put", "start", "put_part", "complete"])
def test_refused_file_holds_back_only_its_pointer(tmp_path, memory, operation) -> None:
    data, key = SMALL if operation == "put" else LARGE, "run/step_2/model"

    async def main() -> None:
        node = start(tmp_path, memory)
        troubles = node.transfer.caller.troubles
        async with node.running():
            await node.mkdir("run")
            await save(node, 1, data)
            await node.drained()
            refuse(memory, operation, key)
            await save(node, 2, data)
            await until(lambda: key in troubles)
            await node.write("run/notes", SMALL)
            await until(lambda: node.objects.get("run/notes"))
            assert contents(memory)["run/latest"] == b"step_1"
            await save(node, 3, data)
            await until(lambda: contents(memory).get("run/latest") == b"step_3")
            assert list(troubles) == [key] and troubles[key].permanent
            memory.plan.clear()
            node.publisher.retry_now()
            await node.drained()
            assert contents(memory)[key] == data and not troubles
        node.close()

    run(main)


def test_store_that_deletes_nothing_gets_new_checkpoints(tmp_path, memory) -> None:
    async def main() -> None:
        node = start(tmp_path, memory)
        refuse(memory, "delete")
        async with node.running():
            await node.mkdir("run")
            for step in range(1, 5):
                await save(node, step, SMALL)
                if step > 1:
                    await node.unlink(f"run/step_{step - 1}/model")
                    await node.rmdir(f"run/step_{step - 1}")
                await until(
                    lambda step=step: contents(memory).get("run/latest") == b"step_%d" % step
                )
            await until(lambda: "run/step_1/model" in node.transfer.caller.troubles)
        node.close()

    run(main)


@pytest.mark.parametrize("data", [b"", SMALL, LARGE], ids=len)
@pytest.mark.parametrize("is_cached", [True, False])
def test_refused_copy_becomes_an_upload(tmp_path, memory, data, is_cached) -> None:
    async def main() -> None:
        node = start(tmp_path / "first", memory)
        await node.write("a", data)
        async with node.running():
            await node.drained()
        refuse(memory, "copy")
        if not is_cached:
            node.close()
            node = start(tmp_path / "second", memory)
        elif data:
            refuse(memory, "read_into")  # as for an archived object
        blocks = memory.head("a").meta["ckptfs-blocks"]
        async with node.running():
            await node.chmod("a", 0o400)
            await node.drained()
            assert memory.head("a").meta["ckptfs-mode"] == "0400"
            await node.rename("a", "b")
            await node.drained()
        memory.plan.clear()
        assert contents(memory) == {"b": data} and not memory.uploads()
        assert memory.head("b").meta["ckptfs-blocks"] == blocks
        node.close()

    run(main)


def test_renamed_object_stays_if_it_cannot_be_read(tmp_path, memory) -> None:
    memory.put("archived", LARGE, {})

    async def main() -> None:
        node = start(tmp_path, memory)
        refuse(memory, "copy")
        refuse(memory, "read_into")
        await node.rename("archived", "moved")
        async with node.running():
            await until(lambda: "moved" in node.transfer.caller.troubles)
            await node.mkdir("step_1")
            await node.write("step_1/model", SMALL)
            await until(lambda: node.objects.get("step_1/model"))
            assert memory.head("archived").size == len(LARGE)
            await node.rename("moved", "archived")
            await until(lambda: not node.transfer.caller.troubles)
        node.close()

    run(main)


def test_late_retry_does_not_undo_a_newer_version(tmp_path, memory) -> None:
    async def main() -> None:
        node = start(tmp_path, memory)
        writer = node.publisher.writer
        memory.plan.fail("put", when="after")
        async with trio.open_nursery() as nursery:
            for data in (b"old", b"new"):
                await node.write("f", data)
                nursery.start_soon(
                    writer.put, "f", Version(await node.find("f")), data, lambda: None
                )
                await until(lambda: memory.history)
        assert contents(memory) == {"f": b"new"}
        node.close()

    run(main)
