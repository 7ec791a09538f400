"""A tiny new file that stays open shows its bytes on the other nodes of a virtual cluster, and is not finished."""

import os

import pytest

from fs.posix.unclosed import LOG_INTERVAL_S
from fs.types import FH_INO_MASK
from tests.replicator.cluster.names.test_log_rights import stored
from tests.replicator.cluster.simulated.test_barriers import counting, mounted
from tests.support.virtual.cluster import run

HOLDER = b"4711\nb\n"
CREATIONS = pytest.mark.parametrize("flags", [os.O_EXCL, os.O_TRUNC], ids=["exclusive", "plain"])


async def state_of(node, path):
    return node.parts.copies.state_of(await node.stat(path))


async def hold(cluster, node, path, flags=os.O_EXCL, data=HOLDER, after_s=0.0):
    """Creates a file, writes it after a pause, and returns its handle a second later."""
    await node.makedirs(path.rpartition("/")[0])
    fh = await node.open(path, flags)
    await cluster.sleep(after_s)
    node.append(fh, data)
    await cluster.sleep(1)
    return fh


@CREATIONS
def test_an_open_lock_file_shows_its_bytes_within_a_second(flags):
    async def story(cluster):
        a, b, c = await mounted(cluster)
        names = ["save.lock", "last.ckpt.lock", "step_5/worker.pid", "RUNNING"]
        for name, after_s in zip(names, (0, 0.3, 1.1, 4), strict=True):
            fh = await hold(cluster, b, path := f"run/{name}", flags, after_s=after_s)
            assert await a.read(path) == await c.read(path) == HOLDER
            b.append(fh, b"more\n")
            await cluster.sleep(1)
            assert await c.read(path) == HOLDER + b"more\n"
            await b.remove(path)
            await b.close_file(fh)
            assert await c.stat(path) is None

    run(story, has_store=True)


@CREATIONS
def test_a_shown_file_is_not_finished_before_its_close(flags):
    async def story(cluster):
        nodes = _, b, _ = await mounted(cluster)
        fh = await hold(cluster, b, path := "run/note.txt", flags)
        await cluster.sleep(LOG_INTERVAL_S - 3)
        assert [await state_of(node, path) for node in nodes] == ["writing"] * 3
        assert stored(cluster, path) is None
        await b.close_file(fh)
        assert not (await b.ask("wait")).unsaved
        assert stored(cluster, path) == HOLDER
        assert "writing" not in [await state_of(node, path) for node in nodes]

    run(story, has_store=True)


def test_half_of_a_new_pointer_does_not_replace_the_stored_one():
    async def story(cluster):
        _, b, _ = await mounted(cluster)
        await b.write("run/step_1/model.pt", b"weights")
        await b.write("run/latest", b"step_1")
        assert not (await b.ask("wait")).unsaved
        await b.remove("run/latest")
        await hold(cluster, b, "run/latest", os.O_TRUNC, b"step_")
        await cluster.sleep(2 * LOG_INTERVAL_S)
        assert stored(cluster, "run/latest") in (None, b"step_1")

    run(story, has_store=True)


def test_a_shown_file_replaces_a_stored_one_by_a_rename():
    async def story(cluster):
        _, b, _ = await mounted(cluster)
        await b.write("run/state.txt", b"old")
        assert not (await b.ask("wait")).unsaved
        fh = await hold(cluster, b, "run/next.txt", os.O_TRUNC)
        await b.rename("run/next.txt", "run/state.txt")
        for _ in range(10):
            await cluster.sleep(1)
            assert stored(cluster, "run/state.txt") in (b"old", HOLDER)
        await b.close_file(fh)
        assert not (await b.ask("wait")).unsaved
        assert stored(cluster, "run/state.txt") == HOLDER

    run(story, has_store=True)


@pytest.mark.parametrize("is_remounted", [False, True])
def test_a_shown_file_that_is_never_closed_is_stored_later(is_remounted):
    async def story(cluster):
        _, b, _ = await mounted(cluster)
        await hold(cluster, b, "run/result.dat", os.O_TRUNC)
        if is_remounted:
            b.kill()
            await b.worker.ended.wait()
            await b.mount()
        await cluster.until(lambda: stored(cluster, "run/result.dat") == HOLDER)

    run(story, has_store=True)


def test_other_open_files_cause_no_request():
    async def story(cluster):
        a, b = await mounted(cluster, "ab")
        await b.makedirs("run")
        handles = []
        for name, data in {
            "model.pt": b"header",
            "tmp4711": b"PK\3\4" + bytes(60),
            "model.safetensors.index.json": b"{",
            "large.txt": b"line\n" * 1000,
            "train.log": b"line\n",
            "runs.db-journal": b"header",
            "empty": b"",
        }.items():
            handles.append(await b.open(f"run/{name}"))
            b.append(handles[-1], data)
        await cluster.sleep(0.1)
        with counting(b) as requests:
            await cluster.sleep(3)
        assert not [txn for txn in requests if "request_put" in str(txn.as_request())]
        assert not any(b.parts.vfs.getattr(fh & FH_INO_MASK).version for fh in handles)
        assert await a.listdir("run") == []

    run(story)


def test_a_shown_file_counts_as_closed_when_its_node_is_lost():
    async def story(cluster):
        nodes = await mounted(cluster)
        elected = await cluster.elected()
        writer = next(node for node in nodes if node is not elected)
        await hold(cluster, writer, "run/train.pid", os.O_TRUNC)
        await hold(cluster, writer, "run/latest", os.O_TRUNC, b"step_")
        await cluster.sleep(5)
        assert stored(cluster, "run/train.pid") is None
        writer.power_off()
        await cluster.sleep(300)
        assert stored(cluster, "run/train.pid") == HOLDER
        assert await elected.stat("run/latest") is None

    run(story, has_store=True)
