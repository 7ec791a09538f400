"""A user edits the directory store of `ckptfs mount`, which does not cover it."""

import os

import pytest

from fs.storage.directory.store import DirectoryStore
from tests.support.tiers import mostly_long
from tests.support.virtual.cluster import run

pytestmark = pytest.mark.slow
NAMES = "run/config.yaml", "run/notes", "run/step_1/model.pt", "run/untouched.json"


def play(story, top, count):
    async def with_files(cluster):
        cluster.store = DirectoryStore(str(top))
        nodes = [await cluster.add() for _ in range(count)]
        for name in NAMES:
            await nodes[-1].write(name, b"ours")
        await nodes[-1].ask("wait")
        await cluster.sleep(20)
        assert [await node.read(NAMES[0]) for node in nodes] == [b"ours"] * count
        await story(cluster, nodes)

    run(with_files, has_store=True, **({} if count > 1 else {"cluster": ""}))


@pytest.mark.parametrize("count", mostly_long([1, 3], 1))
def test_mount_follows_edits_beside_its_saves(tmp_path, count):
    async def story(cluster, nodes):
        for text in b"theirs", b"theirs again":
            (tmp_path / "run/config.yaml").write_bytes(text)
            (tmp_path / "new").write_bytes(text)
            os.replace(tmp_path / "new", tmp_path / "run/notes")
            await cluster.sleep(60)
            for node in nodes:
                assert [await node.read(name) for name in NAMES] == [text, text, b"ours", b"ours"]
        await nodes[-1].write("run/notes", b"ours again")
        assert not (await nodes[-1].ask("wait")).unsaved
        assert (tmp_path / "run/notes").read_bytes() == b"ours again"

    play(story, tmp_path, count)


def test_file_that_both_sides_change_keeps_both_versions(tmp_path):
    async def story(cluster, nodes):
        (tmp_path / "run/config.yaml").write_bytes(b"theirs")
        await nodes[0].write("run/config.yaml", b"ours, later")
        await cluster.sleep(60)
        assert await nodes[0].read("run/config.yaml") == b"ours, later"
        assert b"theirs" in [path.read_bytes() for path in tmp_path.glob("run/*config.yaml*")]

    play(story, tmp_path, 1)


def test_deleted_file_neither_returns_nor_leaves_ram(tmp_path):
    async def story(cluster, nodes):
        (tmp_path / "run/notes").unlink()
        await cluster.sleep(60)
        assert not (tmp_path / "run/notes").exists()
        assert await nodes[0].read("run/notes") == b"ours"

    play(story, tmp_path, 1)


@pytest.mark.long
@pytest.mark.xfail(strict=True, raises=AssertionError, reason="a save in RAM counts more")
def test_mount_follows_replaced_weights(tmp_path):
    async def story(cluster, nodes):
        (tmp_path / NAMES[2]).write_bytes(b"theirs")
        await cluster.sleep(60)
        assert await nodes[0].read(NAMES[2]) == b"theirs"

    play(story, tmp_path, 1)
