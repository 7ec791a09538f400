"""A new mount shows no deleted name beside a file that was synced after the deletion. NFS would not either."""

import os

import pytest

from fs.storage.directory.store import DirectoryStore
from tests.support.virtual.cluster import run
from tests.support.virtual.writer import Process

pytestmark = pytest.mark.slow


def weights(step):
    return b"%d" % step * 200_000


def files_after_loss(program, top=None):
    """Returns the first byte of each file of a new mount. *top*: a directory store, in place of a bucket."""

    async def story(cluster):
        if top is not None:
            cluster.store = DirectoryStore(str(top))
        await program(cluster, Process(node := await cluster.add()))
        node.power_off()
        await (node := await cluster.add()).walk()
        await cluster.sleep(20)
        paths = [path for path in await node.walk() if path[-1] != "/" and path[0] != "."]
        return {path: (await node.read(path))[:1] for path in paths}

    return run(story, has_store=True, cluster="")


@pytest.mark.parametrize("is_bucket", [True, False])
def test_new_weights_do_not_meet_a_deleted_shard(tmp_path, is_bucket):
    async def program(cluster, job):
        for step in 1, 2, 3:
            await job.write_and_sync("run/a.pt", weights(step))
            await job.write_and_sync("run/b.pt", weights(step))
            await cluster.sleep(100)
            await job.remove("run/a.pt")
            await job.remove("run/b.pt")
        await job.write_and_sync("run/a.pt", weights(4))

    files = files_after_loss(program, None if is_bucket else tmp_path)
    assert files in ({"run/a.pt": b"4"}, {"run/a.pt": b"3", "run/b.pt": b"3"})


@pytest.mark.parametrize("lock", ["run/saving.lock", "run/RUNNING.txt"])
@pytest.mark.parametrize("synced", ["run/out.db", "run/result.json"])
def test_a_removed_lock_does_not_return_beside_a_later_fsync(lock, synced):
    async def program(cluster, job):
        for step in 1, 2, 3:
            await cluster.sleep(100)
            await job.write(lock, b"pid")
            await job.write("run/model.pt", weights(step))
            await cluster.sleep(10)
            await job.remove(lock)
        await job.write_and_sync(synced, b"x")

    assert files_after_loss(program) == {"run/model.pt": b"3", synced: b"x"}


@pytest.mark.parametrize("is_bucket", [True, False])
@pytest.mark.parametrize("name", ["model.pt", "step_#/model.pt"])
def test_a_deleted_checkpoint_stays_deleted(tmp_path, name, is_bucket):
    async def program(cluster, job):
        for step in 1, 2, 3:
            await job.write(f"run/{name}".replace("#", str(step)), weights(step))
            await job.remove(f"run/step_{step - 1}")
            await cluster.sleep(100)
        await job.remove("run/" + name.replace("#/model.pt", "3"))
        await job.write_and_sync("run/out.db", b"x")

    assert files_after_loss(program, None if is_bucket else tmp_path) == {"run/out.db": b"x"}


@pytest.mark.parametrize("sign", ["habit", "next save", "first save"])
def test_weights_that_make_room_stay_beside_a_synced_log(sign):
    async def program(cluster, job):
        for step in [3] if sign == "first save" else [1, 2, 3]:
            if sign == "habit":
                await job.remove("run/model.pt")
                await cluster.sleep(1)
            await job.write("run/model.pt", weights(step))
            await cluster.sleep(100)
        await job.remove("run/model.pt")
        if sign == "next save":
            await job.begin("run/model.pt", weights(4))
        await job.write_and_sync("run/out.db", b"x")

    assert files_after_loss(program) == {"run/model.pt": b"3", "run/out.db": b"x"}


def test_a_changed_and_renamed_file_has_one_name():
    async def program(cluster, job):
        await job.write_and_sync("run/frames.xtc", b"a")
        await cluster.sleep(100)
        job.node.append(fh := await job.open("run/frames.xtc", os.O_APPEND), b"b")
        await job.close(fh)
        await job.rename("run/frames.xtc", "run/first.xtc")
        await job.write_and_sync("run/result.json", b"x")

    assert files_after_loss(program) == {"run/first.xtc": b"a", "run/result.json": b"x"}
