"""A large directory of a cluster is read in small steps of the event loop, and its listing is still right."""

import os
from collections.abc import Iterable
from pathlib import Path

import pytest
import trio

from replicator.cluster.names.cache import listings
from replicator.cluster.names.lookup import name_reader
from tests.replicator.cluster.names.test_catalog import in_cluster
from tests.support.nodes.offline_nodes import Node

AT_ONCE = 8
FILES = 5 * AT_ONCE


@pytest.fixture(autouse=True)
def small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (listings, name_reader):
        monkeypatch.setattr(module, "LEARNED_AT_ONCE", AT_ONCE)


class StepCosts(trio.abc.Instrument):
    """Counts the SQL statements of *node* in each step of the event loop."""

    def __init__(self, node: Node) -> None:
        self.most = self._count = 0
        node.index.db.set_trace_callback(self._add)

    def _add(self, statement: str) -> None:
        self._count += 1
        self.most = max(self.most, self._count)

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        self._count = 0


async def create(node: Node, directory: str, numbers: Iterable[int]) -> None:
    await node.mkdir(directory, 0o755)
    for number in numbers:
        await node.write_file(f"{directory}/{number:03}", b"%d" % number)


async def names_in(node: Node, directory: str) -> set[str]:
    ino = (await node.find(directory)).ino
    await node.catalog.open_directory(ino)
    return {os.fsdecode(entry.name) for entry in node.catalog.scan(ino, 0, 1 << 20)}


def test_no_step_grows_with_the_directory(tmp_path: Path) -> None:
    async def scenario(one: Node, two: Node) -> None:
        costs = StepCosts(two)
        trio.lowlevel.add_instrument(costs)
        most = []
        for directory, count in (("small", FILES), ("large", 4 * FILES)):
            await create(one, directory, range(count))
            costs.most = 0
            assert len(await names_in(two, directory)) == count
            assert len(await names_in(two, directory)) == count
            for number in range(1, count):
                await one.unlink(f"{directory}/{number:03}")
            assert await names_in(two, directory) == {"000"}
            assert two.metadata.cache.is_listed((await two.find(directory)).ino)
            most.append(costs.most)
        assert most[1] < 1.5 * most[0]

    in_cluster(tmp_path, scenario)


def test_names_are_not_trimmed_during_a_listing(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("replicator.cluster.names.cache.trimming.MAX_NAMES", 0)

    async def scenario(one: Node, two: Node) -> None:
        async def trim() -> None:
            while True:
                await two.metadata.trimmer.trim()

        await create(one, "d", range(FILES))
        ino = (await two.find("d")).ino
        found = await two.metadata.transactions.read([name_reader.names_head(ino)], lists=True)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trim)
            await two.catalog.access.listings.learn(found)
            nursery.cancel_scope.cancel()
        assert len(two.catalog.scan(ino, 0, 2 * FILES)) == FILES

    in_cluster(tmp_path, scenario)


def test_older_listing_brings_back_no_deleted_name(tmp_path: Path) -> None:
    async def scenario(one: Node, two: Node) -> None:
        await create(one, "d", range(FILES))
        ino = (await two.find("d")).ino
        read, keys = two.metadata.transactions.read, [name_reader.names_head(ino)]
        older = await read(keys, lists=True)
        for number in range(1, FILES):
            await one.unlink(f"d/{number:03}")
        newer = await read(keys, lists=True)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(two.catalog.access.listings.learn, older)
            while not two.catalog.scan(ino, 0, 1):
                await trio.lowlevel.checkpoint()
            await two.catalog.access.listings.learn(newer)
        assert [entry.name for entry in two.catalog.scan(ino, 0, FILES)] == [b"000"]

    in_cluster(tmp_path, scenario)


@pytest.mark.parametrize("how", ["listing", "lookups"])
def test_cached_file_survives_a_rotation_of_names(tmp_path: Path, how: str) -> None:
    async def scenario(one: Node, two: Node) -> None:
        await create(one, "d", range(FILES))
        last = f"d/{FILES - 1:03}"
        await one.write_file("d/000", b"0" * 100_000)
        await names_in(two, "d")
        assert await two.read_file("d/000") == b"0" * 100_000
        await one.rename("d/000", last, 0)
        await one.write_file("d/000", b"new")
        if how == "listing":
            await names_in(two, "d")
        assert await two.read_file("d/000") == b"new"
        assert await two.read_file(last) == b"0" * 100_000

    in_cluster(tmp_path, scenario)
