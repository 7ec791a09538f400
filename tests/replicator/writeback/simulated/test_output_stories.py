"""Ordinary jobs whose outputs look like saves, or whose saves look like outputs. On the virtual clock."""

import json
import os
import pickle

import pytest

from tests.replicator.replicas.simulated.test_lost_versions import read, start
from tests.replicator.replicas.simulated.test_sync_order import LARGE, SLOW, lose
from tests.replicator.writeback.simulated.test_open_outputs import FULL, NEW, archive, noise, play
from tests.support.virtual.cluster import run
from tests.support.virtual.commands import status_of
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


@pytest.mark.parametrize(
    "path", ["features_epoch3.dat", "features.dat.partial", "iter_7/a.npy", "rows.csv"]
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


@pytest.mark.parametrize("beside", ["job.log", "progress"])
@pytest.mark.parametrize("is_mapped", [False, True])
def test_a_stalled_save_is_stored_only_for_a_later_change(request, tmp_path, is_mapped, beside):
    """Its synced half may be what the progress counts. A new mount still resumes from the save before."""

    async def story(job):
        for step in 1, 2:
            for name in "a.bin", "b.bin":
                await job.process.write_and_sync(f"step_{step}/{name}", noise(200_000))
            await job.sleep(60)
        await job.process.write_and_sync("step_3/a.bin", noise(200_000))
        await job.files.open(3, "step_3/b.bin", NEW_AND_READABLE if is_mapped else NEW)
        if is_mapped:
            await job.files.truncate(3, 200_000)
        await (job.files.store if is_mapped else job.files.write)(3, 0, noise(100_000))
        await job.sleep(2)
        await job.process.write(beside, b"half of the rows are done\n")
        if is_mapped:  # otherwise it would show that the descriptor has leaked
            await job.process.write("latest", b"step_3")
        await job.sleep(150)
        assert job.stored(beside) and not job.stored("latest")
        assert (job.stored("step_3/a.bin") is not None) == (beside == "progress")
        job.node.power_off()
        node = await job.cluster.add()
        await job.sleep(150)
        if is_mapped and beside == "progress":
            if not (status := await status_of(node, ".")).unproven and not status.problems:
                pytest.fail(f"half a save is called safe: {status}")
            reason = "as without ckptfs, half of a mapped file has the size of a whole one"
            request.applymarker(
                pytest.mark.xfail(reason=reason, strict=True, raises=AssertionError)
            )
        assert max((await node.ask("checkpoints")).whole) == "step_2"

    play(tmp_path, story, rules=[{"path": "**", "fsync": "local"}])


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


@pytest.mark.parametrize(
    ("name", "step_s", "nodes"),
    [("scores.json", 10, 1), ("scores.json", 10, 3), ("score", 0.3, 1), ("scores.csv", 2, 1)],
)
def test_a_file_that_is_rewound_for_each_step_is_stored(tmp_path, name, step_s, nodes):
    """The job calls seek(0), truncate(), json.dump() and flush() on one open file."""

    async def story(job):
        await job.files.open(3, name, NEW)
        for step in range(int(130 / step_s)):
            await job.files.truncate(3, 0)
            await job.files.write(3, 0, b'{"step": %d}\n' % step)
            await job.sleep(step_s)
            stored = job.stored(name)
            assert step - (0 if stored is None else json.loads(stored)["step"]) < 60 / step_s

    play(tmp_path, story, nodes)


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


def test_a_resumed_job_need_not_save_the_output_that_it_has_read(tmp_path):
    async def story(job):
        earlier = Process(job.node)
        await earlier.write("last.npz", archive())
        await earlier.write("tokens.bin", noise(100_000))
        await earlier.exit()
        await job.sleep(30)
        process = Process(job.node)
        for name in "last.npz", "tokens.bin":
            await process.read(name)
        fh = await process.open("tokens.bin", os.O_APPEND)
        for step in range(35):
            job.node.append(fh, b"tokens")
            await job.node._call(lambda: job.node.parts.vfs.fsync(fh))
            if step == 10:
                await process.write("last.npz", archive())
            await process.write("progress.json", b'{"step": %d}' % step)
            await job.sleep(1)
        assert json.loads(job.stored("progress.json") or '{"step": 0}')["step"] > 25

    play(tmp_path, story)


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
