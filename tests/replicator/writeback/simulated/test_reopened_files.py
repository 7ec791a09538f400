"""Files that are opened again for appending: logs, saves in several parts, and leaked descriptors."""

import os
from pathlib import Path

import pytest
import trio

from fs.storage.directory.store import DirectoryStore
from tests.replicator.writeback.simulated.test_open_outputs import archive, noise
from tests.support.tiers import only_long
from tests.support.virtual.cluster import run
from tests.support.virtual.descriptors import Descriptors
from tests.support.virtual.writer import Process

APPEND = os.O_WRONLY | os.O_CREAT | os.O_APPEND
EVENTS = "run/version_0/events.out.tfevents.1700000000.host.70.0"
METRIC = "run/mlruns/0/6f1c09b7a2d34e58b1f0c3d4e5a6b7c8/metrics/loss"
LINE = b"1700000000123 0.4711 30\n"
CAUSES = "save", "marker", "fsync", "wait"
on_one_and_three_nodes = pytest.mark.parametrize("nodes", [1, only_long(3)])


class ReopeningJob:
    """A process on a node that is not elected, if there is one."""

    def __init__(self, cluster, node):
        self.node, self.store, self.sleep = node, cluster.store, cluster.sleep
        self.network, self.process = cluster.network, Process(node)
        self.files = Descriptors(self.process, has_passthrough=True)
        self.written = {}

    def stored(self, key):
        if isinstance(self.store, DirectoryStore):
            path = Path(self.store.url(key).removeprefix("file://"))
            return path.read_bytes() if path.exists() else None
        return self.store._objects[key].data if key in self.store._objects else None

    def is_stored(self, key):
        return self.stored(key) == self.written[key]

    def uploads(self, key):
        return sum(change.key == key for change in self.store.history)

    async def append(self, path, data, *, syncs=False):
        before = self.written.get(path, b"")
        await self.files.open(3, path, APPEND)
        await self.files.write(3, len(before), data)
        if syncs:
            await self.files.fsync(3)
        await self.files.close(3)
        self.written[path] = before + data

    async def log_until_held(self, path):
        """Returns just after an upload, with a line that waits for the next one."""
        for _ in range(8):
            await self.append(path, LINE)
            await self.sleep(1)
        while not self.is_stored(path):
            await self.sleep(1)
        await self.append(path, LINE)
        await self.sleep(2)
        assert not self.is_stored(path)

    async def save_and_leak(self, path, data):
        """Writes a file as DeepSpeed's FastFileWriter does."""
        self.written[path] = data[: len(data) // 4096 * 4096]
        await self.process.write(path, self.written[path])
        await self.append(path, data[len(self.written[path]) :])
        await self.files.open(object(), path, APPEND)

    async def whole_saves(self):
        return (await self.node.ask("checkpoints", "run")).whole


def play(story, nodes=1, directory=None):
    async def main(cluster):
        if directory:
            cluster.is_job = cluster.covers_store = True
            cluster.store = DirectoryStore(str(directory))
        mounts = [await cluster.add() for _ in range(nodes)]
        if nodes > 1:
            mounts.remove(await cluster.elected())
        job = ReopeningJob(cluster, mounts[0])
        try:
            await story(job)
        finally:
            job.node.kill()
            await job.files.close_by_death()

    run(main, has_store=True, **({"cluster": ""} if nodes == 1 else {}))


# logs


@on_one_and_three_nodes
def test_uploads_of_a_reopened_log_are_bounded_by_time(nodes):
    logs = {EVENTS: noise(50), METRIC: LINE, "run/a.csv": LINE, "run/trace.q7": noise(50)}

    async def story(job):
        for step in range(50):
            for path, record in logs.items():
                await job.append(path, record)
            await job.process.write("run/status", b"busy %d" % step)
            await job.sleep(1)
            if step == 9:
                before = {path: job.uploads(path) for path in logs}
        assert {job.uploads(path) - before[path] for path in logs} <= {2, 3}
        await job.sleep(20)
        assert all(map(job.is_stored, logs))

    play(story, nodes)


@on_one_and_three_nodes
def test_age_of_a_busy_log_falls_with_each_upload(nodes):
    async def story(job):
        async def slowly(link, size_bytes):  # each upload ends after the next line
            await job.sleep(link == "store")

        job.network.transfer = slowly
        ages_s = []
        for _ in range(100):
            await job.append(METRIC, LINE)
            await job.sleep(0.5)
            ages_s.append((await job.node.ask("status")).status["durable"]["oldest_age_s"] or 0)
        assert job.uploads(METRIC) > 2
        assert 10 < max(ages_s) < 30

    play(story, nodes)


@pytest.mark.parametrize("path", [EVENTS, METRIC], ids=["events", "metric"])
@pytest.mark.parametrize(
    ("cause", "nodes"),
    [
        *((cause, 1) for cause in (*CAUSES, "umount")),
        *(pytest.param(cause, 3, marks=pytest.mark.long) for cause in CAUSES),
    ],
)
def test_waiting_lines_go_at_once_when_they_are_needed(nodes, path, cause):
    async def story(job):
        await job.log_until_held(path)
        assert path in [one.key for one in (await job.node.ask("unsaved")).unsaved]
        began_s = trio.current_time()
        if cause == "wait":
            assert not (await job.node.ask("wait", "run", timeout_s=5.0)).unsaved
        elif cause == "umount":
            assert not (await job.node.umount(force=False)).unsaved
        else:
            if cause == "fsync":
                await job.append(path, LINE, syncs=True)
            later = {"save": archive(), "marker": b"", "fsync": b"half"}[cause]
            await job.append(key := "run/step_1/a.npz" if cause == "save" else "run/note", later)
            while not job.is_stored(key):
                await job.sleep(0.5)
            await job.sleep(0.5)
        assert job.is_stored(path)
        assert trio.current_time() < began_s + 10  # so it was not due

    play(story, nodes)


@on_one_and_three_nodes
@pytest.mark.parametrize(
    ("path", "parts"),
    [
        ("run/state.dat", [noise(100_000)] * 4 + [b"end"] * 2),
        ("run/last.pt", [b"weights"] * 6),
        ("run/latest", [b"step_1\n"] * 6),
    ],
    ids=["chunks", "weights", "pointer"],
)
def test_a_save_in_several_appends_is_no_log(nodes, path, parts):
    async def story(job):
        await job.process.write("run/step_1/a.npz", archive())
        await job.sleep(30)
        for part in parts:
            await job.append(path, part)
            while not job.is_stored(path):
                unsaved = (await job.node.ask("unsaved")).unsaved
                assert not any("log" in one.reason for one in unsaved)
                await job.sleep(1)
            await job.sleep(1)

    play(story, nodes)


# leaked descriptors

FORMATS = {
    "archive": ("states.npz", archive()),
    "unknown": ("states.bin", noise(100_000)),
    "slice": ("states.pt-0.2", archive()[:90_000]),
}
in_each_format = pytest.mark.parametrize(("name", "data"), FORMATS.values(), ids=FORMATS)


async def save_three_times(job, name, data, *, has_pointer=True):
    for step in 1, 2, 3:
        await job.save_and_leak(f"run/global_step{step}/{name}", data)
        if has_pointer:
            await job.process.write("run/latest", b"global_step%d" % step)
        await job.sleep(2)


@on_one_and_three_nodes
@in_each_format
@pytest.mark.parametrize("has_pointer", [only_long(True), False])
def test_a_reopened_leak_is_safe_within_a_minute(tmp_path, nodes, name, data, has_pointer):
    async def story(job):
        await save_three_times(job, name, data, has_pointer=has_pointer)
        await job.sleep(50)
        assert job.is_stored(f"run/global_step3/{name}")
        assert not (await job.node.ask("checkpoints", "run")).writing
        assert "run/global_step3" in await job.whole_saves()

    play(story, nodes, tmp_path)


@on_one_and_three_nodes
@in_each_format
def test_a_reopened_leak_stays_after_an_early_crash(tmp_path, nodes, name, data):
    async def story(job):
        await save_three_times(job, name, data)
        await job.files.close_by_death()
        await job.process.kill()
        await job.sleep(40)
        assert job.is_stored(f"run/global_step3/{name}")
        assert job.stored("run/latest") == b"global_step3"

    play(story, nodes, tmp_path)


@on_one_and_three_nodes
@in_each_format
@pytest.mark.parametrize("crashes", [False, True])
def test_half_a_reopened_file_is_never_safe(tmp_path, nodes, name, data, crashes):
    async def story(job):
        await save_three_times(job, name, data)
        await job.sleep(50)
        await job.save_and_leak(path := f"run/global_step4/{name}", data[:-10])
        if crashes:
            await job.files.close_by_death()
            await job.process.kill()
        await job.sleep(100)
        assert "run/global_step4" not in await job.whole_saves()
        # In a cluster, the upload of the closed file may begin before it is opened again.
        assert job.stored(path) is None or (nodes > 1 and job.is_stored(path))
        assert job.stored("run/latest") == b"global_step3"
        assert job.is_stored(f"run/global_step3/{name}")

    play(story, nodes, tmp_path)


@pytest.mark.parametrize("form", ["unknown", "slice"])
def test_a_pointer_ends_a_first_reopened_leak(tmp_path, form):
    async def story(job):
        name, data = FORMATS[form]
        await job.save_and_leak(path := f"run/global_step1/{name}", data)
        await job.process.write("run/latest", b"global_step1")
        await job.sleep(50)
        assert job.is_stored(path) and "run/global_step1" in await job.whole_saves()

    play(story, directory=tmp_path)


def test_stalled_shards_do_not_vouch_for_each_other(tmp_path):
    async def story(job):
        for shard in 0, 1:
            await job.save_and_leak(f"run/global_step1/shard_{shard}.bin", noise(100_000))
        await job.sleep(100)
        assert len((await job.node.ask("checkpoints", "run")).writing) == 2
        assert not await job.whole_saves()

    play(story, directory=tmp_path)


@pytest.mark.parametrize(
    ("path", "beside"),
    [
        ("run/exp_3/events.out.tfevents.1700000000.host.70.0", ""),
        ("run/checkpoint-5/eval/events.out.tfevents.1700000000.host.70.0", ""),
        ("run/mlruns/0/6f1c/metrics/recall_at_10", ""),
        ("run/mlruns/0/6f1c/metrics/epoch", ""),
        ("run/mlruns/0/6f1c/metrics/layer_3/grad_norm", ""),
        (EVENTS, "run/samples/%d.png"),
        (EVENTS, "run/rollouts/batch_%d.npy"),
    ],
)
def test_a_reopened_log_is_paced(path, beside):
    async def story(job):
        for step in range(50):
            await job.append(path, LINE)
            if beside:
                await job.process.write(beside % step, noise(100_000))
            await job.sleep(1)
            if step == 9:
                before = job.uploads(path)
        assert job.uploads(path) - before <= 4

    play(story)


@pytest.mark.parametrize("case", ["first save", "smaller save"])
def test_a_whole_leaked_save_with_its_pointer_survives_a_crash(tmp_path, case):
    async def story(job):
        sizes = [100_000] if case == "first save" else [100_000, 100_000, 99_990]
        for step, size in enumerate(sizes, 1):
            await job.save_and_leak(path := f"run/global_step{step}/states.bin", noise(size))
            await job.process.write("run/latest", b"global_step%d" % step)
            await job.sleep(2)
        await job.files.close_by_death()
        await job.process.kill()
        await job.sleep(60)
        assert await job.node.stat(path), await job.node.read("run/latest")
        assert job.stored("run/latest") == b"global_step%d" % step

    play(story, 1, tmp_path)


def test_a_growing_save_without_its_tail_is_not_safe(tmp_path):
    """Each save is 0.5% larger. The writer dies after the open that would append the tail."""

    async def story(job):
        for step, size in (1, 1_000_000), (2, 1_005_000):
            await job.save_and_leak(f"run/global_step{step}/states.bin", noise(size))
            await job.sleep(50)
        await job.process.write(path := "run/global_step3/states.bin", noise(1_010_000)[:1_007_616])
        await job.files.open(object(), path, APPEND)
        await job.files.close_by_death()
        await job.process.kill()
        await job.sleep(100)
        assert "run/global_step3" not in await job.whole_saves()

    play(story, 1, tmp_path)
