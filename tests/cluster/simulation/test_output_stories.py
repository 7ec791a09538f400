"""Ordinary jobs whose outputs look like saves, or whose saves look like outputs. On the virtual clock."""

import os
import pickle

import pytest

from fs.posix import written_files
from replicator.fallback import pieces
from tests.cluster.simulation.test_lost_versions import read, start
from tests.cluster.simulation.test_open_outputs import FULL, NEW, archive, noise, play
from tests.cluster.simulation.test_sync_order import LARGE, SLOW, SyncedFile, lose
from tests.support.virtual.cluster import run
from tests.support.virtual.writer import Process

pytestmark = pytest.mark.long

NEW_AND_READABLE = os.O_RDWR | os.O_CREAT | os.O_TRUNC
ROW_BYTES, ROWS = 4096, 40


async def write_slowly(job, path, data, duration_s):
    """Writes a file at an even pace, and leaves it open."""
    fh, size = await job.process.open(path), len(data) // duration_s + 1
    for offset in range(0, len(data), size):
        job.node.append(fh, data[offset : offset + size])
        await job.sleep(1)
    return fh


async def fill_array(job, path):
    """Maps a new array, syncs each row, and counts it. The store must have all rows that it counts."""
    await job.files.open(3, path, NEW_AND_READABLE)
    await job.files.truncate(3, ROWS * ROW_BYTES)
    for row in range(ROWS):
        await job.files.store(3, row * ROW_BYTES, b"n" * ROW_BYTES)
        await job.files.msync(3)
        await job.process.write_and_sync("rows_done", b"%d" % (row + 1))
        await job.sleep(5)
        stored_rows = (job.stored(path) or b"").count(b"n") // ROW_BYTES
        assert stored_rows >= int(job.stored("rows_done") or 0)
    assert job.stored("rows_done")


# synced bytes


def test_a_rewritten_array_holds_up_no_checkpoint(tmp_path):
    """A second run empties the array of the first, and maps it."""

    async def story(job):
        await job.process.write("features.dat", b"o" * ROWS * ROW_BYTES)
        await job.sleep(30)
        await job.files.open(3, "features.dat", NEW_AND_READABLE)
        await job.files.truncate(3, ROWS * ROW_BYTES)
        for step in 1, 2, 3:
            await job.files.store(3, step * ROW_BYTES, b"n" * ROW_BYTES)
            await job.files.msync(3)
            await job.save(step)
            await job.sleep(60)
        assert job.stored("latest") == b"step_3"
        assert job.stored("features.dat").count(b"n") == 3 * ROW_BYTES

    play(tmp_path, story)


@pytest.mark.parametrize("path", ["features_epoch3.dat", "features.dat.partial"])
@pytest.mark.xfail(
    strict=True, raises=AssertionError, reason="a mapped part of a save waits for its close"
)
def test_a_synced_array_is_stored_whatever_its_name(tmp_path, path):
    play(tmp_path, lambda job: fill_array(job, path))


def test_a_lost_node_leaves_a_file_or_its_synced_archive():
    """The job runs `gzip --synchronous table.dat`."""

    async def story(cluster):
        writer, other = await start(cluster)
        await Process(writer).write("run/table.dat", noise(LARGE))
        await cluster.sleep(60)
        gzip = Process(writer)
        await gzip.write_and_sync("run/table.dat.gz", noise(LARGE, 1))
        await gzip.remove("run/table.dat")
        await gzip.exit()
        await lose(cluster, writer)
        await cluster.sleep(90)
        files = [await read(other, f"run/table.{suffix}") for suffix in ("dat", "dat.gz")]
        assert any(data in (noise(LARGE), noise(LARGE, 1)) for data in files)

    run(story, has_store=True, bytes_per_s=SLOW)


def test_a_lost_node_leaves_each_batch_that_is_listed():
    async def story(cluster):
        writer, other = await start(cluster)
        process = Process(writer)
        listing = await process.open("run/done.jsonl", os.O_APPEND)
        for name in "anna", "bert", "cleo":
            await cluster.sleep(20)
            await process.write_and_sync(f"run/{name}.parquet", noise(LARGE))
            writer.append(listing, f"{name}\n".encode())
            await writer._call(lambda: writer.parts.vfs.fsync(listing))
        await lose(cluster, writer)
        names = (await read(other, "run/done.jsonl")).decode().split()
        lost = [name for name in names if await read(other, f"run/{name}.parquet") != noise(LARGE)]
        assert not lost

    run(story, has_store=True, bytes_per_s=SLOW)


# slow saves


@pytest.mark.parametrize("name", ["replay_buffer.pkl", "state.pkl.gz"])
def test_half_of_a_grown_save_replaces_no_whole_one(tmp_path, name):
    old, new = (pickle.dumps(noise(size)) for size in (100_000, 300_000))

    async def story(job):
        await job.process.write(name, old)
        await job.sleep(60)
        await write_slowly(job, name, new[:200_000], 40)
        assert len(job.stored(name)) == len(old)

    play(tmp_path, story)


def test_a_slow_numbered_save_appears_only_when_whole(tmp_path):
    state = pickle.dumps(noise(300_000))

    async def story(job):
        for step in 1, 2:
            await job.process.write(f"step_{step}/state.pkl", state)
            await job.sleep(60)
        await write_slowly(job, "step_3/state.pkl", state[:200_000], 50)
        assert not (tmp_path / "step_3/state.pkl").exists()

    play(tmp_path, story)


def test_slow_saves_under_fixed_names_stay_together(tmp_path):
    async def story(job):
        for step in 1, 2, 3:
            for name in "model.bin", "optim.bin":
                fh = await write_slowly(job, f"{name}.tmp", bytes([step]) * 100_000, 35)
                if step > 1:
                    assert job.stored("model.bin")[0] == job.stored("optim.bin")[0]
                await job.process.close(fh)
                await job.process.rename(f"{name}.tmp", name)
            await job.sleep(100)

    play(tmp_path, story)


# flushed bytes


@pytest.mark.xfail(strict=True, raises=AssertionError, reason="each truncation may begin a save")
def test_a_file_that_is_rewound_for_each_step_is_stored(tmp_path):
    """The job calls seek(0), truncate(), json.dump() and flush() on one open file."""

    async def story(job):
        await job.files.open(3, "scores.json", NEW)
        for step in range(70):
            await job.files.truncate(3, 0)
            await job.files.write(3, 0, b'{"step": %d}\n' % step)
            await job.sleep(10)
        assert job.stored("scores.json")

    play(tmp_path, story)


def test_one_flush_of_a_resumed_job_is_stored(tmp_path):
    async def story(job):
        await job.process.write("energies.dat", b"old\n" * 100)
        await job.sleep(30)
        await job.files.open(3, "energies.dat", NEW)
        await job.files.write(3, 0, b"new\n" * 50)
        await job.sleep(700)
        assert job.stored("energies.dat").count(b"new") == 50

    play(tmp_path, story)


def test_an_open_zip_of_samples_is_stored(tmp_path):
    async def story(job):
        await job.begin("samples.zip", member := archive()[:1000])
        for step in range(1, 70):
            await job.files.write(3, step * 1000, member)
            await job.sleep(10)
        assert job.stored("samples.zip")

    play(tmp_path, story)


# delays


@pytest.mark.parametrize("is_extended", [False, True])
def test_an_unsynced_export_holds_up_no_checkpoint(tmp_path, is_extended):
    """HDF5 opens its files with O_RDWR, and may extend them with ftruncate(2). This one exceeds the quota."""

    async def story(job):
        job.cluster.store.error = FULL
        await job.begin("side/fields.nc", noise(9000), NEW_AND_READABLE)
        if is_extended:
            await job.files.truncate(3, 10_000)
        await job.files.close(3)
        for step in 1, 2:
            await job.save(step)
            await job.sleep(90)
        assert job.stored("latest") == b"step_2"

    play(tmp_path, story)


@pytest.mark.xfail(
    strict=True, raises=AssertionError, reason="each change looks for an unseen msync"
)
def test_small_files_cost_no_reads_of_an_idle_array(tmp_path, monkeypatch):
    sizes, hash_file = [], written_files.hash_file

    def counted(fd, size):
        sizes.append(size)
        return hash_file(fd, size)

    monkeypatch.setattr(written_files, "hash_file", counted)

    async def story(job):
        await job.begin("frames.h5", noise(LARGE), NEW_AND_READABLE)
        await job.files.fsync(3)
        await job.sleep(40)
        sizes.clear()
        for number in range(50):
            await job.process.write(f"images/{number}.png", b"pixels")
        assert sum(sizes) // LARGE < 10

    play(tmp_path, story, nodes=3)


@pytest.mark.xfail(
    strict=True, raises=AssertionError, reason="passthrough hides which bytes are new"
)
def test_an_fsync_reads_only_the_new_frames(monkeypatch):
    sizes, digest = [], pieces.xxh3_64_digest

    def counted(data):
        sizes.append(len(data))
        return digest(data)

    monkeypatch.setattr(pieces, "xxh3_64_digest", counted)

    async def story(cluster):
        writer, _ = await start(cluster)
        file = await SyncedFile(writer, "traj.xtc", has_passthrough=True).begin(NEW, 2 * LARGE)
        for step in range(25):
            if step == 5:
                sizes.clear()
            await file.write(100)
            await file.sync()
        assert sum(sizes) // len(file.data) < 5

    run(story, has_store=True)
