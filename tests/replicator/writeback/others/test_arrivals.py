"""Files that other programs put into the store of a running single mount."""

import os
import random

import pytest

from fs.storage.directory.store import DirectoryStore
from replicator.writeback.others import store_watch
from replicator.writeback.others.store_watch import StoreWatch
from tests.fs.storage.test_directory import names_below
from tests.support.nodes.discovery_node import DiscoveryNode
from tests.support.nodes.durable_node import OP, run


class WatchingNode(DiscoveryNode):
    def __init__(self, base, **options):
        self.top = base / "store"
        (self.top / "run").mkdir(parents=True)
        super().__init__(base / "node", DirectoryStore(str(self.top), **options))
        self.check = self.parts.uploads.object_check.check
        self.watch = StoreWatch(self.store, self.transfer, self.parts.arrivals, self.check)

    async def look(self, passes=3):
        for _ in range(passes):
            await self.watch.look()

    def play(self, story):
        async def running():
            async with self.running():
                await self.names()
                await story()

        run(running)


@pytest.fixture
def node(tmp_path):
    node = WatchingNode(tmp_path)
    yield node
    node.close()


@pytest.mark.parametrize("name", ["STOP", "run/STOP", "run/slurm-7.out"])
def test_mount_follows_a_file_of_another_program(node, name):
    async def story():
        for _ in range(2):
            assert await node.find(name) is None
            for text in (b"", b"one", b"one two"):
                (node.top / name).write_bytes(text)
                await node.look(1)
                assert await node.read(name) == text
            (node.top / name).unlink()
            assert not (await node.parts.uploads.object_check.check(node.objects.all())).missing
            await node.look()
        await node.drained()
        assert node.publisher.writer.written_objects == 0

    node.play(story)


def test_weights_appear_when_their_copy_has_ended(node):
    async def story():
        for size in (1, 2, 3):
            (node.top / "base.pt").write_bytes(bytes(size))
            await node.look(1)
            assert await node.find("base.pt") is None
        await node.look(1)
        assert await node.read("base.pt") == bytes(3)
        (node.top / "base.pt").unlink()
        assert (await node.parts.uploads.object_check.check(node.objects.all())).missing

    node.play(story)


def test_growing_output_moves_with_its_directory(node):
    async def story():
        (node.top / "run/slurm-7.out").write_bytes(b"one")
        await node.everything()
        fh = await node.vfs.open(ino := (await node.find("run/slurm-7.out")).ino, os.O_RDONLY, OP)
        (node.top / "run/slurm-7.out").write_bytes(b"one two")
        await node.fetcher.ensure_cached(ino)
        await node.vfs.release(fh)
        assert await node.read("run/slurm-7.out") == b"one"
        await node.rename("run", "done")
        await node.drained()
        await node.look()
        assert await node.read("done/slurm-7.out") == b"one two"

    node.play(story)


@pytest.mark.parametrize("is_closed", [True, False])
def test_file_that_the_job_writes_is_never_taken_away(node, is_closed):
    async def story():
        (node.top / "notes").write_bytes(b"theirs")
        await node.look()
        ino = (await node.find("notes")).ino
        fh = await node.vfs.open(ino, os.O_WRONLY, OP)
        node.store_bytes(ino, b"the job's")
        if is_closed:
            await node.vfs.release(fh)
            await node.drained()
        (node.top / "notes").write_bytes(b"changed")
        await node.look()
        assert await node.read("notes") == (b"changed" if is_closed else b"the job's")
        if is_closed:
            await node.write("notes", b"the job's")
            await node.drained()
        os.unlink(node.top / "notes")
        await node.look()
        assert await node.read("notes") == b"the job's"

    node.play(story)


def test_deleted_directory_stays_deleted_and_keeps_their_file(node):
    async def story():
        await node.mkdir("old")
        await node.write("old/ours", b"1")
        await node.drained()
        (node.top / "old/theirs").touch()
        await node.unlink("old/ours")
        await node.rmdir("old")
        await node.look()
        await node.drained()
        await node.look()
        assert await node.names() == ["run"]
        assert names_below(node.top) == ["old", "old/theirs", "run"]

    node.play(story)


def test_every_directory_of_a_large_store_has_its_turn(node, monkeypatch):
    monkeypatch.setattr(store_watch, "WATCHED", 2)
    monkeypatch.setattr(store_watch, "PAGE_ROWS", 5)

    async def story():
        for name in "abcdefghijkl":
            (node.top / "run" / name).mkdir()
        await node.everything()
        for path in (node.top / "run").iterdir():
            (path / "STOP").touch()
        await node.look(12)
        assert sorted(await node.everything()) == names_below(node.top)

    node.play(story)


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 6))]
)
def test_changes_on_both_sides_all_arrive(node, seed):
    rng, expected = random.Random(seed), {}

    async def story():
        await node.everything()
        for step in range(80):
            is_ours, text = rng.random() < 0.5, bytes(step)
            name = rng.choice(("", "run/")) + rng.choice("abc" if is_ours else "xyz")
            if name in expected and rng.random() < 0.5:
                del expected[name]
                await node.unlink(name) if is_ours else (node.top / name).unlink()
            else:
                expected[name] = text
                await node.write(name, text) if is_ours else (node.top / name).write_bytes(text)
            await node.look(rng.randrange(3))
        await node.drained()
        await node.look()
        assert (
            sorted(await node.everything()) == names_below(node.top) == sorted([*expected, "run"])
        )
        for name, text in expected.items():
            assert await node.read(name) == (node.top / name).read_bytes() == text

    node.play(story)
