"""A version that is lost with its node costs only its changes, and never makes a mixture."""

import errno
import os

import pytest

from fs.types import Op
from tests.support.virtual.cluster import LEASE_S, run
from tests.support.virtual.network import PEERS, STORE
from tests.support.virtual.writer import Process

LARGE = 100_000


async def start(cluster):
    """Returns a writer and the elected node."""
    elected, writer = await cluster.add("a"), await cluster.add("b")
    await writer.makedirs("run", 0o777)
    return writer, elected


async def edit(node, path, data):
    fh = await node.open(path, 0)
    node.append(fh, data)
    await node.close_file(fh)


async def overwrite(node, path, data):
    await node.write(path, data)


async def redirect(node, path, data):
    """Writes as a shell does, which closes a duplicate first."""
    fh = await node.open(path)
    await node.worker.call(node.parts.vfs.flush, fh)
    node.append(fh, data)
    await node.close_file(fh)


async def replace(node, path, data):
    await node.write(path + ".tmp", data)
    await node.rename(path + ".tmp", path)


async def fsync(node, fh):
    await node.worker.call(node.parts.vfs.fsync, fh)


async def stop_copies(cluster, writer):
    await cluster.sleep(20)
    writer.cut(PEERS, STORE)


async def lose(cluster, writer):
    await cluster.sleep(2)
    writer.power_off()
    await cluster.sleep(4 * LEASE_S)


async def read(node, path):
    try:
        return await node.read(path)
    except OSError as error:
        return error.errno


def warnings(node, run="run"):
    return "\n".join(node.parts.cluster.names.metadata.inodes.lost_lines.warnings(bool, run))


def previous_copies(cluster):
    return [
        name for node in cluster.reachable() for name in os.listdir(node.run_dir / "arena/logs")
    ]


WAYS = {f"run/{way.__name__}": way for way in (edit, overwrite, redirect, replace)}


async def with_lost_versions(cluster):
    writer, other = await start(cluster)
    for path in WAYS:
        await writer.write(path, b"old")
    await stop_copies(cluster, writer)
    for path, way in [*WAYS.items()] * 2:
        await way(writer, path, b"newer")
    return writer, other


@pytest.mark.parametrize("settings", [{}, {"has_store": True, "replicas": 0}], ids=str)
def test_a_lost_version_falls_back(settings):
    async def story(cluster):
        writer, _ = await with_lost_versions(cluster)
        reader = await cluster.add("c")
        writer.power_off()
        for path in WAYS:
            assert await reader.read(path) == b"old"
            assert (await reader.stat(path)).rdev == 0
            assert f"changes of {path} were lost" in warnings(reader)
        assert not warnings(reader, "another")
        await cluster.sleep(60)
        assert not previous_copies(cluster)
        if settings:
            await reader.ask("wait")

    run(story, **settings)


def test_on_loss_fail_keeps_a_lost_version():
    async def story(cluster):
        writer, other = await with_lost_versions(cluster)
        await lose(cluster, writer)
        assert {await read(other, path) for path in WAYS} == {errno.EIO}

    run(story, rules=[{"path": "run", "on_loss": "fail"}])


def test_nothing_falls_back_or_stays_while_the_writer_lives():
    async def story(cluster):
        writer, other = await with_lost_versions(cluster)
        await cluster.sleep(60)
        writer.heal()
        await cluster.sleep(60)
        assert not previous_copies(cluster)
        assert not warnings(other)
        assert {(await other.read(path))[-5:] for path in WAYS} == {b"newer"}

    run(story)


def test_a_lost_version_returns_unless_the_file_is_in_use():
    async def story(cluster):
        writer, other = await with_lost_versions(cluster)
        await lose(cluster, writer)
        assert {await other.read(path) for path in WAYS} == {b"old"}
        await other.write("run/overwrite", b"restarted")
        await other.open("run/edit", 0)
        await writer.mount()
        await cluster.sleep(30)
        for node in (writer, other):
            found = [await node.read(path) for path in WAYS]
            assert found == [b"old", b"restarted", b"newer", b"newer"]

    run(story)


@pytest.mark.parametrize("is_taken", [False, True])
def test_a_frozen_writer_goes_on_unless_another_has_its_file(is_taken):
    async def story(cluster):
        writer, other = await start(cluster)
        await writer.write("run/db", b"1")
        await stop_copies(cluster, writer)
        writer.append(fh := await writer.open("run/db", 0), b"2")
        await fsync(writer, fh)
        writer.freeze()
        await cluster.sleep(4 * LEASE_S)
        assert await other.read("run/db") == b"1"
        if is_taken:
            await other.open("run/db", 0)
        writer.append(fh, b"3")
        writer.heal()
        await cluster.sleep(30)
        if is_taken:
            with pytest.raises(OSError, match="another node has changed"):
                await fsync(writer, fh)
        else:
            await fsync(writer, fh)
        assert await other.read("run/db") == (b"1" if is_taken else b"123")

    run(story, rules=[{"path": "**", "fsync": "local"}])


@pytest.mark.long
def test_a_former_holder_keeps_its_copy_for_a_new_writer():
    async def story(cluster):
        first, other = await start(cluster)
        for path in ("run/overwrite", "run/replace"):
            await first.write(path, b"old")
        await cluster.sleep(5)
        writer = await cluster.add("c", replicas=0)
        for path in ("run/overwrite", "run/replace") * 3:
            await WAYS[path](writer, path, b"new")
        await lose(cluster, writer)
        assert await other.read("run/overwrite") == await other.read("run/replace") == b"old"

    run(story)


def test_no_file_gets_contents_that_its_name_never_had():
    async def story(cluster):
        writer, other = await start(cluster)
        for name in ("secret", "deleted"):
            await writer.write(f"run/{name}", b"old")
        writer.append(fh := await writer.open("run/staged"), b"half")
        await fsync(writer, fh)
        await stop_copies(cluster, writer)
        writer.append(fh, b" and the rest")
        await writer.close_file(fh)
        await writer.rename("run/staged", "run/result")
        await writer.write("run/mine", b"new", Op(1000, 1000))
        await writer.rename("run/mine", "run/secret")
        await writer.remove("run/deleted")
        await writer.write("run/deleted", b"new")
        await lose(cluster, writer)
        for name in ("secret", "deleted", "result"):
            assert await read(other, f"run/{name}") == errno.EIO

    run(story, has_store=True)


@pytest.mark.parametrize("way", [overwrite, replace])
@pytest.mark.parametrize("copied", [0, 1])
def test_the_files_of_a_save_go_back_together_or_not_at_all(way, copied):
    sizes = {"run/actor.npy": LARGE, "run/critic.npy": LARGE, "run/step.json": 1}

    async def story(cluster):
        writer, other = await start(cluster)
        for path, size in sizes.items():
            await way(writer, path, b"1" * size)
        await cluster.sleep(20)
        for number, (path, size) in enumerate(sizes.items()):
            if number == copied:
                await cluster.sleep(1)
                writer.cut(PEERS)
            await way(writer, path, b"2" * size)
        await lose(cluster, writer)
        found = [await read(other, path) for path in sizes]
        steps = [each if each == errno.EIO else each[:1] for each in found]
        assert steps == [b"1"] * 3 or (copied and steps == [b"2", errno.EIO, errno.EIO])

    run(story)


def test_a_database_goes_back_without_its_newer_journal():
    async def story(cluster):
        writer, other = await start(cluster)
        await writer.write("run/a.db", b"1")
        await stop_copies(cluster, writer)
        await edit(writer, "run/a.db", b"2")
        await writer.write("run/a.db-shm", b"index")
        for name in ("a.db-journal", "a.db-wal"):
            await other.write(f"run/{name}", b"pages of 2")
        await lose(cluster, writer)
        found = [await other.read(f"run/a.db{end}") for end in ("", "-journal", "-wal", "-shm")]
        assert found == [b"1", b"", b"", b""]

    run(story)


def test_a_file_that_never_rests_loses_less_than_a_minute():
    async def story(cluster):
        writer, other = await start(cluster)
        writer.append(fh := await writer.open("run/a.db", 0), bytes(LARGE))
        for _ in range(100):
            await fsync(writer, fh)
            writer.append(fh, b"x")
            await cluster.sleep(1)
        await lose(cluster, writer)
        assert (await other.read("run/a.db")).count(b"x") > 60

    run(story)


@pytest.mark.parametrize("has_store", [False, pytest.param(True, marks=pytest.mark.long)])
def test_files_beside_a_checkpoint_go_back_without_it(has_store):
    ways = {"run/mlflow.db": edit, "run/results.h5": edit, "run/status.json": replace}

    async def story(cluster):
        writer, other = await start(cluster)
        for step in (b"1", b"2", b"3"):
            await writer.write("run/model.bin", step * LARGE)
            await cluster.sleep(70)
            for path, way in ways.items():
                await way(writer, path, step)
            await cluster.sleep(70)
        before = {path: await writer.read(path) for path in (*ways, "run/model.bin")}
        await stop_copies(cluster, writer)
        for path, way in ways.items():
            await way(writer, path, b"4")
        await lose(cluster, writer)
        assert [path for path in before if await read(other, path) != before[path]] == []

    run(story, has_store=has_store)


@pytest.mark.long
@pytest.mark.parametrize("name", ["results.h5", "cache.npz", "state.pkl"])
@pytest.mark.parametrize("way", [overwrite, replace])
def test_a_single_file_with_the_suffix_of_weights_goes_back(name, way):
    async def story(cluster):
        writer, other = await start(cluster)
        await way(writer, f"run/{name}", b"1" * LARGE)
        await stop_copies(cluster, writer)
        await way(writer, f"run/{name}", b"2" * LARGE)
        await lose(cluster, writer)
        assert await read(other, f"run/{name}") == b"1" * LARGE

    run(story)


@pytest.mark.parametrize("suffix", [".tmp", pytest.param("", marks=pytest.mark.long)])
@pytest.mark.parametrize("is_one_job", [True, False])
def test_a_save_in_two_directories_becomes_no_mixture(suffix, is_one_job):
    async def save(process, path, step):
        await process.write(path + suffix, bytes([step]) * LARGE)
        if suffix:
            await process.rename(path + suffix, path)

    async def story(cluster):
        writer, other = await start(cluster)
        actor = Process(writer)
        critic = actor if is_one_job else Process(writer)
        paths = ("run/actor/p.npy", "run/critic/p.npy") if is_one_job else ("a/p.npy", "b/p.npy")
        for step in (1, 2):
            await cluster.sleep(20)
            await save(actor, paths[0], step)
            await cluster.sleep(0.5)
            if step == 2:
                writer.cut(PEERS)
            await save(critic, paths[1], step)
        await lose(cluster, writer)
        found = [await read(other, path) for path in paths]
        steps = [None if each == errno.EIO else each[0] for each in found]
        assert steps in (([1, 1], [2, None]) if is_one_job else ([2, 1],))

    run(story)


def test_many_files_go_back_from_the_store_after_their_run_has_moved():
    ways = {"a.db": edit} | {f"{letter}.parquet": overwrite for letter in "abcdefg"}

    async def story(cluster):
        writer, other = await start(cluster)
        for name in ways:
            await writer.write(f"run/{name}", b"1" * LARGE)
        await stop_copies(cluster, writer)
        for name, way in ways.items():
            await way(writer, f"run/{name}", b"2" * LARGE)
        await writer.rename("run", "done")
        await lose(cluster, writer)
        assert [name for name in ways if await read(other, f"done/{name}") != b"1" * LARGE] == []
        await cluster.sleep(20)
        assert not cluster.store.list("run/", deep=True).objects

    run(story, has_store=True, replicas=0)


@pytest.mark.long
@pytest.mark.parametrize("is_lost", [True, False])
def test_holders_get_snapshots_of_a_file_that_is_closed_often(is_lost):
    async def story(cluster):
        writer, other = await start(cluster)
        fh = await writer.open("run/table", 0)
        writer.append(fh, bytes(20 << 20))
        for _ in range(70):
            await writer.close_file(fh)
            writer.append(fh := await writer.open("run/table", 0), b"x")
            await cluster.sleep(1)
        if is_lost:
            await lose(cluster, writer)
            assert (await other.read("run/table")).count(b"x") > 30
        else:
            await writer.close_file(fh)
            await cluster.sleep(30)
            assert not writer.parts.vfs.open_files.pins.snapshots

    run(story, bytes_per_s=10 << 20)
