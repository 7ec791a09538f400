"""Files that stay open: what they cost, what they hold up, and what must not be taken for one."""

import errno
import io
import os
import random
import zipfile
from pathlib import Path

import pytest
import trio

from fs.storage.base import StoreError, StoreRefused
from fs.storage.directory import appending, atomic_files, parts
from fs.storage.directory.store import DirectoryStore
from mount.node.reports.status import store_status
from tests.support.tiers import only_long
from tests.support.virtual.cluster import run
from tests.support.virtual.descriptors import Descriptors
from tests.support.virtual.writer import Process

NEW = os.O_WRONLY | os.O_CREAT | os.O_TRUNC
on_one_and_three_nodes = pytest.mark.parametrize("nodes", [1, only_long(3)])


def noise(size, seed=0):
    return random.Random(seed).randbytes(size)


def archive():
    with zipfile.ZipFile(buffer := io.BytesIO(), "w") as file:
        file.writestr("weights.npy", noise(100_000))
    return buffer.getvalue()


class RefusingDirectory(DirectoryStore):
    """Takes no contents below `side/` while it has an *error*."""

    error = None

    def _check(self, key):
        if self.error and key.startswith("side/") and key != "side/":
            raise self.error

    def put(self, key, *arguments):
        self._check(key)
        return super().put(key, *arguments)

    def put_part(self, key, *arguments):
        self._check(key)
        return super().put_part(key, *arguments)


class OutputJob:
    """A process on a node that is not elected, if there is one."""

    def __init__(self, cluster, node, top):
        self.cluster, self.node, self.top, self.sleep = cluster, node, top, cluster.sleep
        self.process = Process(node)
        self.files = Descriptors(self.process, has_passthrough=True)

    def stored(self, path):
        return Path(self.top, path).read_bytes() if Path(self.top, path).exists() else None

    async def save(self, step):
        await self.process.write(f"step_{step}/model.npz", archive())
        await self.process.write("latest", b"step_%d" % step)

    async def begin(self, path, data, flags=NEW):
        await self.files.open(3, path, flags)
        await self.files.write(3, 0, data)


def play(tmp_path, story, nodes=1, rules=()):
    async def main(cluster):
        cluster.is_job = cluster.covers_store = True
        cluster.store = RefusingDirectory(str(tmp_path))
        mounts = [await cluster.add() for _ in range(nodes)]
        if nodes > 1:
            mounts.remove(await cluster.elected())
        job = OutputJob(cluster, mounts[0], tmp_path)
        try:
            await story(job)
        finally:
            job.node.kill()
            await job.files.close_by_death()

    (tmp_path / "side").mkdir()
    run(main, has_store=True, rules=list(rules), **({"cluster": ""} if nodes == 1 else {}))


@pytest.fixture
def small_copies(monkeypatch):
    """Makes files above 100 kB large."""
    for module in (
        "fs.cache.pins",
        "fs.posix.snapshots",
        "replicator.writeback.cutting.open_outputs",
    ):
        monkeypatch.setattr(f"{module}.COPY_BYTES", 100_000)


@on_one_and_three_nodes
@pytest.mark.parametrize("syncs", [False, True])
def test_a_growing_file_costs_its_new_bytes(tmp_path, monkeypatch, small_copies, nodes, syncs):
    sent, write_all, data = [], atomic_files.write_all, noise(30 * 100_000)

    def counted(fd, body, *more):
        sent.append(len(body))
        write_all(fd, body, *more)

    for module in appending, atomic_files, parts:
        monkeypatch.setattr(module, "write_all", counted)
    monkeypatch.setattr("replicator.writeback.switching.objects.MAX_APPEND_BYTES", 150_000)
    monkeypatch.setattr("replicator.writeback.switching.switch.MAX_OUTPUT_BYTES", 150_000)
    monkeypatch.setattr("fs.storage.long_tail.MIN_BLOCK_BYTES", 70_001)

    async def story(job):
        await job.files.open(3, "md.xtc", os.O_RDWR | os.O_CREAT | os.O_TRUNC)
        for offset in range(0, len(data), 100_000):
            await job.files.write(3, offset, data[offset : offset + 100_000])
            if syncs:
                await job.files.fsync(3)
            await job.sleep(4)
        await job.sleep(40)
        assert job.stored("md.xtc") == data
        assert len(data) <= sum(sent) < 1.2 * len(data)

    play(tmp_path, story, nodes)


@pytest.mark.parametrize("name", ["last.pt", "state.dat", "last.npz"])
def test_half_a_save_replaces_no_whole_one(tmp_path, name):
    whole = archive() if name == "last.npz" else noise(100_000)

    async def story(job):
        await job.process.write(name, whole)
        await job.sleep(30)
        await job.files.open(3, name, os.O_RDWR | os.O_TRUNC)
        for offset in range(0, 60_000, 4000):
            await job.files.write(3, offset, whole[offset : offset + 4000])
            await job.process.write("status", b"%d" % offset)
            await job.sleep(10)
            assert job.stored(name) == whole

    play(tmp_path, story)


@on_one_and_three_nodes
@pytest.mark.parametrize(
    ("data", "has_marker", "is_stored"),
    [
        pytest.param(archive(), False, True, id="whole"),
        pytest.param(archive()[:-30], True, False, id="torn"),
        pytest.param(noise(100_000), True, True, id="marked"),
        pytest.param(noise(100_000), False, False, id="unknown"),
    ],
)
def test_a_leaked_save_is_stored_if_it_is_whole(tmp_path, nodes, data, has_marker, is_stored):
    async def story(job):
        await job.begin("global_step1/states.npz", data)
        if has_marker:
            await job.process.write("latest", b"global_step1")
        await job.sleep(55)
        assert job.stored("global_step1/states.npz") == (data if is_stored else None)

    play(tmp_path, story, nodes)


@pytest.mark.parametrize("nodes", [only_long(1), 3])
def test_a_busy_database_is_stored_as_of_one_commit(tmp_path, small_copies, nodes):
    async def commit(job):
        for number in range(1, 256):
            for offset in 0, 300_000, 600_000:
                await job.files.write(3, offset, bytes([number]))
            await job.files.fsync(3)
            await job.sleep(0.4)

    async def story(job):
        async def slowly(link, size_bytes):
            await job.sleep(size_bytes / 300_000 * (link == "store"))

        job.cluster.network.transfer = slowly
        await job.begin("metrics", bytes(600_001), os.O_RDWR | os.O_CREAT)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(commit, job)
            for step in 1, 2:
                await job.sleep(5)
                await job.save(step)
                await job.sleep(20)
                assert job.stored("latest") == b"step_%d" % step
                (number,) = set(job.stored("metrics")[::300_000])
                # On a single mount, each fsync waits 2 s for the store.
                assert number > (5 if nodes == 1 else 10) * step
            nursery.cancel_scope.cancel()

    play(tmp_path, story, nodes)


FULL, DENIED = StoreError(os.strerror(errno.EDQUOT)), StoreRefused("Permission denied")
LOCAL_FSYNC = [{"path": "side", "fsync": "local"}]


@on_one_and_three_nodes
@pytest.mark.parametrize(("error", "size"), [(FULL, 9000), (FULL, 2 << 20), (DENIED, 9000)])
def test_a_side_file_holds_up_no_checkpoint(tmp_path, nodes, error, size):
    async def story(job):
        await job.process.write("table.dat", b"rows")
        await job.sleep(5)
        job.cluster.store.error = error
        await job.process.write("side/table.dat.gz", noise(size))
        await job.process.remove("table.dat")
        for step in 1, 2:
            for number in range(5):
                write = job.process.write_and_sync if number % 2 else job.process.write
                await write(f"side/{step}-{number}.png", noise(9000))
            await job.save(step)
            await job.sleep(20)
            assert job.stored("latest") == b"step_%d" % step
        assert job.stored("table.dat") == b"rows"
        job.cluster.store.error = None
        await job.sleep(70)
        assert (job.stored("table.dat"), job.stored("side/table.dat.gz")) == (None, noise(size))

    play(tmp_path, story, nodes, LOCAL_FSYNC)


@pytest.mark.parametrize(("error", "code"), [(FULL, errno.ENOSPC), (DENIED, errno.EIO)])
def test_a_refused_fsync_fails_and_holds_up_no_checkpoint(tmp_path, error, code):
    async def story(job):
        job.cluster.store.error = error
        with trio.fail_after(100), pytest.raises(OSError) as failure:
            await job.process.write_and_sync("side/plot.png", noise(9000))
        assert failure.value.errno == code
        await job.process.exit()
        job.process = Process(job.node)
        await job.save(1)
        await job.sleep(90)
        assert job.stored("latest") == b"step_1"

    play(tmp_path, story)


def test_later_changes_wait_for_a_refused_synced_file(tmp_path):
    async def story(job):
        job.cluster.store.error = DENIED
        await job.begin("side/results", b"1")
        await job.files.fsync(3)
        await job.files.close(3)
        await job.process.write("done", b"1")
        await job.process.write("job.log", b"line\n")
        await job.sleep(40)
        assert (job.stored("done"), job.stored("job.log")) == (None, b"line\n")
        reasons = {one.key: one.reason for one in (await job.node.ask("unsaved")).unsaved}
        assert "side/results" in reasons["done"]
        job.cluster.store.error = None
        await job.sleep(70)
        assert job.stored("done") == job.stored("side/results") == b"1"

    play(tmp_path, story, rules=LOCAL_FSYNC)


def test_status_counts_the_open_bytes_that_are_not_stored(tmp_path):
    async def story(job):
        def at_risk():
            status = store_status(job.node.parts)
            return status["open_files"], status["open_bytes"]

        await job.begin("dump", noise(5000))
        assert at_risk() == (1, 5000)
        await job.sleep(30)
        await job.files.write(3, 5000, noise(700))
        assert at_risk() == (1, 700)
        await job.files.close(3)
        assert at_risk() == (0, 0)

    play(tmp_path, story)
